//! Normalized v2 key paths.

use alloc::vec::Vec;
use core::borrow::Borrow;
use core::fmt;
use core::ops::Deref;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::value::Value;
use crate::work;

/// A normalized v2 path: `/`, or `/name/name…` without a trailing slash or an empty, `.` or `..`
/// segment. A segment may contain any byte except the slash.
///
/// Three limits apply:
/// - [`NAMES_MAX`](Self::NAMES_MAX) segments, because trees are walked and dropped level by level.
/// - [`BYTES_MAX`](Self::BYTES_MAX) bytes, because the tables on disk limit the length of a key.
/// - [`WAY_MAX`](Self::WAY_MAX) for their product. Every ancestor directory stores its own path,
///   and a small request must not create a large amount of data.
///
/// The constructors enforce these rules. So does decoding, so a peer cannot violate them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Path(Value);

impl Path {
    /// The maximum number of segments.
    pub const NAMES_MAX: usize = 512;

    /// The maximum length in bytes.
    pub const BYTES_MAX: usize = 32 << 10;

    /// The maximum product of the number of segments and the length in bytes.
    pub const WAY_MAX: usize = 512 << 10;

    /// The root directory, which always exists.
    #[must_use]
    pub fn root() -> Self {
        Self(Value::new(b"/"))
    }

    /// Copies `bytes` into a path, or returns `None` if they are not a valid normalized path.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Option<Self> {
        is_clean(bytes).then(|| Self(Value::new(bytes)))
    }

    /// Converts `key` without copying, or returns `None` if it is not a valid normalized path.
    #[must_use]
    pub fn from_key(key: Value) -> Option<Self> {
        is_clean(&key).then_some(Self(key))
    }

    /// Wraps a v3 key without validating it, because the events stored in history hold their key as
    /// a `Path`. If the key is not a valid path, the caller must hide that event from v2.
    pub(crate) const fn unchecked(key: Value) -> Self {
        Self(key)
    }

    pub(crate) fn can_name_key(name: &[u8]) -> bool {
        name.len() > 1 && is_clean(name)
    }

    /// Returns the child `name`, or `None` if that is not a valid segment or exceeds a limit.
    #[must_use]
    pub fn try_child(&self, name: &[u8]) -> Option<Self> {
        let mut bytes = Vec::with_capacity(self.0.len() + 1 + name.len());
        if !self.is_root() {
            bytes.extend_from_slice(&self.0);
        }
        bytes.push(b'/');
        bytes.extend_from_slice(name);
        // The parent differs if `name` is empty or contains a slash.
        Self::new(&bytes).filter(|child| child.parent().as_ref() == Some(self))
    }

    /// Returns the child `name`.
    ///
    /// # Panics
    /// If [`try_child`](Self::try_child) would return `None`.
    #[must_use]
    pub fn child(&self, name: &[u8]) -> Self {
        self.try_child(name)
            .expect("a valid name, and a path within the length limit")
    }

    /// Whether this is `/`.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.0.len() == 1
    }

    /// Returns the parent directory, or `None` for the root.
    #[must_use]
    pub fn parent(&self) -> Option<Self> {
        self.ancestors().next()
    }

    /// Iterates over the ancestors, from the parent up to the root.
    pub fn ancestors(&self) -> impl Iterator<Item = Self> + '_ {
        // Each slash ends an ancestor. The root's own slash does not, because it has no parent.
        let slashes = self.0.iter().enumerate().rev().filter(|&(_, &b)| b == b'/');
        slashes.filter(|_| !self.is_root()).map(|(at, _)| {
            if at == 0 {
                Self::root()
            } else {
                Self(Value::new(&self.0[..at]))
            }
        })
    }

    /// Returns this path relative to `ancestor`, or `None` if it is not a strict descendant. For
    /// example, `/foobar` is not below `/foo`.
    #[must_use]
    pub fn below<'a>(&'a self, ancestor: &[u8]) -> Option<&'a [u8]> {
        below(self, ancestor)
    }

    /// The last segment, which is empty for the root.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        self.0.rsplit(|&b| b == b'/').next().unwrap_or_default()
    }

    /// The path as a shared byte string.
    #[must_use]
    pub fn as_key(&self) -> &Value {
        &self.0
    }
}

/// [`Path::below`] for a path that is only borrowed.
pub(crate) fn below<'a>(path: &'a [u8], ancestor: &[u8]) -> Option<&'a [u8]> {
    if ancestor == b"/" {
        return path.get(1..).filter(|names| !names.is_empty());
    }
    path.strip_prefix(ancestor)?.strip_prefix(b"/")
}

fn is_clean(bytes: &[u8]) -> bool {
    let Some(names) = bytes.strip_prefix(b"/") else {
        return false;
    };
    if names.is_empty() {
        return true;
    }
    // Only a segment that is empty or starts with a dot can be invalid. The search for one has no
    // branches, so that it compiles to vector instructions: listings call this for every node.
    let is_suspect = |(&a, &b): (&u8, &u8)| (a == b'/') & matches!(b, b'/' | b'.');
    let pairs = bytes.iter().zip(names);
    let has_suspect = pairs.fold(names.ends_with(b"/"), |has, pair| has | is_suspect(pair));
    let count = work::count_slashes(bytes);
    let is_short = count <= Path::NAMES_MAX && bytes.len() <= Path::BYTES_MAX;
    is_short
        && count * bytes.len() <= Path::WAY_MAX
        && (!has_suspect || names.split(|&byte| byte == b'/').all(is_name))
}

const fn is_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..")
}

/// Whether any `/`-separated segment of `names` starts with `_`, which hides a v2 node.
#[must_use]
pub fn hidden(names: &[u8]) -> bool {
    names
        .split(|&b| b == b'/')
        .any(|name| name.first() == Some(&b'_'))
}

impl Deref for Path {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// Allows map lookups by bytes without constructing a `Path`. Both have the same order.
impl Borrow<[u8]> for Path {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl Serialize for Path {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Path {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = Value::deserialize(deserializer)?;
        Self::new(&bytes).ok_or_else(|| de::Error::custom("not a clean path"))
    }
}

#[cfg(feature = "arbitrary")]
impl<'a> arbitrary::Arbitrary<'a> for Path {
    fn arbitrary(u: &mut arbitrary::Unstructured<'a>) -> arbitrary::Result<Self> {
        let mut path = Self::root();
        for _ in 0..u.int_in_range(0..=4)? {
            path = path.child(u.choose(&[b"a".as_slice(), b"b", b"ab", b"_h", b"a!"])?);
        }
        Ok(path)
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    fn path(text: &str) -> Path {
        Path::new(text.as_bytes()).expect("a clean path")
    }

    #[test]
    fn only_normalized_absolute_paths_are_valid() {
        for bad in ["", "a", "//", "/a/", "/a//b", "/.", "/a/..", "/../a"] {
            assert_eq!(Path::new(bad.as_bytes()), None, "{bad}");
        }
        for good in ["/", "/a", "/a/b", "/...", "/.a", "/a b"] {
            assert!(Path::new(good.as_bytes()).is_some(), "{good}");
        }
    }

    #[test]
    fn paths_are_neither_too_deep_nor_too_long() {
        let parse = |text: &str| Path::new(text.as_bytes());
        let deep = parse(&"/a".repeat(Path::NAMES_MAX)).expect("the maximum depth is valid");
        assert_eq!(deep.try_child(b"b"), None);
        assert_eq!(parse(&"/a".repeat(Path::NAMES_MAX + 1)), None);
        let with_length = |bytes| parse(&["/", &"a".repeat(bytes - 1)].concat());
        assert!(with_length(Path::BYTES_MAX).is_some());
        assert_eq!(with_length(Path::BYTES_MAX + 1), None);
        let with_long_names = |names| parse(&["/", &"a".repeat(1_023)].concat().repeat(names));
        assert!(with_long_names(22).is_some());
        assert_eq!(
            with_long_names(23),
            None,
            "depth times length is limited too"
        );
    }

    #[test]
    fn a_child_is_one_level_below() {
        assert_eq!(Path::root().child(b"a"), path("/a"));
        assert_eq!(path("/a").child(b"b"), path("/a/b"));
        for bad in [b"".as_slice(), b".", b"..", b"b/c", b"b/", b"/b"] {
            assert_eq!(path("/a").try_child(bad), None, "{}", bad.escape_ascii());
        }
    }

    #[test]
    fn ancestors_end_at_the_root() {
        let ancestors = |text| {
            path(text)
                .ancestors()
                .map(|p| p.to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(ancestors("/a/b/c"), ["/a/b", "/a", "/"]);
        assert_eq!(ancestors("/a"), ["/"]);
        assert!(ancestors("/").is_empty());
    }

    #[test]
    fn below_matches_only_whole_names() {
        assert_eq!(path("/foo/x/y").below(b"/foo"), Some(b"x/y".as_slice()));
        assert_eq!(path("/foobar").below(b"/foo"), None);
        assert_eq!(path("/foo").below(b"/foo"), None);
        assert_eq!(path("/foo").below(b"/"), Some(b"foo".as_slice()));
        assert_eq!(path("/").below(b"/"), None);
    }

    #[test]
    fn hidden_names_begin_with_an_underscore() {
        assert!(hidden(b"_a") && hidden(b"x/_a/y"));
        assert!(!hidden(b"a_b") && !hidden(b""));
    }
}

//! Ranges of v3 keys.

use bytes::Bytes;
use quorate_proto as pb;

/// The lowest key. As the end of a range, it means no upper bound.
const ZERO: Bytes = Bytes::from_static(b"\0");

/// A key, or the keys from `key` up to but excluding `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The first key.
    pub key: Bytes,
    /// Empty for a single key.
    pub end: Bytes,
}

impl KeyRange {
    /// A range in the form of etcd's requests.
    pub fn new(key: &[u8], end: &[u8]) -> Self {
        Self {
            key: Bytes::copy_from_slice(key),
            end: Bytes::copy_from_slice(end),
        }
    }

    /// Only `key`.
    pub fn single(key: &[u8]) -> Self {
        Self::new(key, b"")
    }

    /// `key` and all greater keys.
    pub fn starting_at(key: &[u8]) -> Self {
        Self::new(key.max(b"\0"), &ZERO)
    }

    /// The keys that start with `prefix`.
    pub fn prefix(prefix: &[u8]) -> Self {
        match prefix.iter().rposition(|&byte| byte < 0xff) {
            Some(last) => Self::new(prefix, &[&prefix[..last], &[prefix[last] + 1]].concat()),
            None => Self::starting_at(prefix),
        }
    }

    /// A request for all its keys and values.
    pub fn request(self) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.key,
            range_end: self.end,
            ..Default::default()
        }
    }

    /// A request to delete its keys.
    pub fn delete_request(self) -> pb::DeleteRangeRequest {
        pb::DeleteRangeRequest {
            key: self.key,
            range_end: self.end,
            prev_kv: false,
        }
    }

    /// A request for the changes from `start_revision` on, or from now if that is 0.
    pub fn watch_request(self, start_revision: i64) -> pb::WatchCreateRequest {
        pb::WatchCreateRequest {
            key: self.key,
            range_end: self.end,
            start_revision,
            ..Default::default()
        }
    }

    /// The range as `etcdctl role get` shows it.
    pub fn describe(&self) -> Vec<u8> {
        let (key, end) = (&self.key[..], &self.end[..]);
        if end.is_empty() {
            return key.to_vec();
        }
        let mut text = match end {
            b"\0" => [b"[", key, b", <open ended>"].concat(),
            _ => [b"[", key, b", ", end, b")"].concat(),
        };
        if !key.is_empty() && Self::prefix(key).end == end {
            text.extend([b" (prefix ", key, b")"].concat());
        }
        text
    }
}

/// A key and the keys that continue it with a slash. The subtree `/` has every key.
#[derive(Clone, Debug)]
pub struct Subtree {
    /// Without a final slash, so empty for `/`.
    pub root: Vec<u8>,
}

impl Subtree {
    /// Ignores a final slash.
    pub fn new(key: &[u8]) -> Self {
        let root = key.strip_suffix(b"/").unwrap_or(key).to_vec();
        Self { root }
    }

    /// Whether `key` is the root or below it.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.root.is_empty() || matches!(key.strip_prefix(&*self.root), Some([] | [b'/', ..]))
    }

    /// The keys that start with the root and a slash.
    pub fn descendants(&self) -> KeyRange {
        KeyRange::prefix(&[&*self.root, b"/"].concat())
    }

    /// All its keys, in order.
    pub fn ranges(&self) -> Vec<KeyRange> {
        match self.root.is_empty() {
            true => vec![KeyRange::prefix(b"")],
            false => vec![KeyRange::single(&self.root), self.descendants()],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_after_its_last_byte_that_can_grow() {
        assert_eq!(KeyRange::prefix(b"a\xff"), KeyRange::new(b"a\xff", b"b"));
        assert_eq!(KeyRange::prefix(b"\xff"), KeyRange::new(b"\xff", b"\0"));
        assert_eq!(KeyRange::prefix(b""), KeyRange::new(b"\0", b"\0"));
    }
}

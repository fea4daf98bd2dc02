//! The users, roles and limits of a cluster, in a form in which two sets can be compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quorate_client::v3::KeyRange;
use quorate_core::store::{Allowance, Auth};
use serde::{Deserialize, Serialize};

use crate::output::{printable, printable_bytes};

/// The role `root` is left out of `roles`: it allows everything, and need not exist to be granted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rules {
    pub(super) is_enabled: bool,
    pub(super) roles: BTreeMap<String, Permissions>,
    /// The roles of each user.
    pub(super) users: BTreeMap<String, BTreeSet<String>>,
    pub(super) limits: BTreeMap<Subject, Allowance>,
}

pub(super) type Permissions = BTreeMap<Range, Mode>;

/// As in etcd, an empty `end` means only `key`, and `\0` means no upper bound.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Range {
    pub(super) key: Vec<u8>,
    pub(super) end: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Mode {
    Read,
    Write,
    Readwrite,
}

/// The prefix or user of a limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Prefix(Vec<u8>),
    User(String),
}

impl Rules {
    pub(super) fn is_root(&self, user: &str) -> bool {
        let roles = self.users.get(user);
        roles.is_some_and(|it| it.contains(Auth::ROOT))
    }
}

/// Adds a permission. Two for one range allow what either does.
pub(super) fn permit(permissions: &mut Permissions, range: Range, mode: Mode) {
    let merged = permissions.entry(range).or_insert(mode);
    if *merged != mode {
        *merged = Mode::Readwrite;
    }
}

/// Whether one of the `permissions` alone allows `mode` on all of `range`.
pub(super) fn covers(permissions: &Permissions, range: &Range, mode: Mode) -> bool {
    let mut permissions = permissions.iter();
    permissions.any(|(outer, allowed)| allowed.includes(mode) && outer.contains(range))
}

impl Range {
    pub(super) fn new(key: &[u8], end: &[u8]) -> Self {
        let (key, end) = (key.to_vec(), end.to_vec());
        Self { key, end }
    }

    /// The prefix whose keys these are, if there is one.
    pub(super) fn prefix(&self) -> Option<&[u8]> {
        if self.key == b"\0" && self.is_unbounded() {
            return Some(b"");
        }
        (KeyRange::prefix(&self.key).end == self.end).then_some(&self.key)
    }

    pub(super) fn is_unbounded(&self) -> bool {
        self.end == b"\0"
    }

    pub(super) fn is_empty(&self) -> bool {
        self.key.is_empty() || !self.end.is_empty() && !self.is_unbounded() && self.end <= self.key
    }

    pub(super) fn contains(&self, inner: &Self) -> bool {
        if self.end.is_empty() || self.key > inner.key {
            self == inner
        } else if self.is_unbounded() || inner.is_unbounded() {
            self.is_unbounded()
        } else {
            inner.key < self.end && inner.end <= self.end
        }
    }
}

impl From<KeyRange> for Range {
    fn from(range: KeyRange) -> Self {
        Self::new(&range.key, &range.end)
    }
}

impl Mode {
    pub(super) fn includes(self, other: Self) -> bool {
        self == other || self == Self::Readwrite
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = printable_bytes(&self.key);
        match self.prefix() {
            Some([]) => write!(f, "all keys"),
            Some(_) => write!(f, "prefix {key}"),
            None if self.end.is_empty() => write!(f, "key {key}"),
            None if self.is_unbounded() => write!(f, "from {key}"),
            None => write!(f, "from {key} to {}", printable_bytes(&self.end)),
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Readwrite => "readwrite",
        })
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prefix(prefix) => write!(f, "limit of prefix {}", printable_bytes(prefix)),
            Self::User(name) => write!(f, "limit of user {}", printable(name)),
        }
    }
}

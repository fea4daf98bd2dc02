//! Decides which keys a user may access through either API, given v2 patterns and v3 grants.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use super::ranges::{RangeSet, covers};
use super::{Access, Auth, Role};
use crate::protocol::Grant;

/// The permissions of one user in the v3 API.
#[derive(Clone, Copy, Debug)]
pub struct Permissions<'a> {
    auth: &'a Auth,
    /// `None` if the user is unrestricted.
    roles: Option<&'a [String]>,
}

impl Permissions<'_> {
    /// Whether the user is unrestricted.
    #[must_use]
    pub const fn is_root(self) -> bool {
        self.roles.is_none()
    }

    /// Whether every key of a range may be read. `range_end` is as in [`Grant`].
    #[must_use]
    pub fn can_read(self, key: &[u8], range_end: &[u8]) -> bool {
        self.covers(|role| &role.read, key, range_end)
    }

    /// Whether every key of a range may be written.
    #[must_use]
    pub fn can_write(self, key: &[u8], range_end: &[u8]) -> bool {
        self.covers(|role| &role.write, key, range_end)
    }

    fn covers(self, set: fn(&Coverage) -> &RangeSet, key: &[u8], range_end: &[u8]) -> bool {
        self.roles.is_none_or(|roles| {
            let roles = roles.iter().filter_map(|role| self.auth.coverage.get(role));
            covers(roles.map(|role| set(role)), key, range_end)
        })
    }
}

/// The kinds of node that a v2 request may act on at its path. A v3 grant can cover the key `/a`
/// without the keys below `/a/`, or the reverse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeKinds {
    /// A key.
    pub key: bool,
    /// A directory, with everything below it.
    pub directory: bool,
}

impl NodeKinds {
    /// Both kinds.
    pub const ALL: Self = Self {
        key: true,
        directory: true,
    };

    /// Whether a node of this kind is allowed.
    #[must_use]
    pub const fn allows(self, is_directory: bool) -> bool {
        if is_directory {
            self.directory
        } else {
            self.key
        }
    }

    /// Whether every kind in `other` is allowed.
    #[must_use]
    pub const fn includes(self, other: Self) -> bool {
        (self.key || !other.key) && (self.directory || !other.directory)
    }
}

/// An index of one role's permissions.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Coverage {
    read: RangeSet,
    write: RangeSet,
    /// These two omit the patterns, which v2 matches by etcd's own rules.
    granted_read: RangeSet,
    granted_write: RangeSet,
}

impl Coverage {
    pub(super) fn new(role: &Role, grants: &[Grant]) -> Self {
        let all = [grants, &role.to_grants()].concat();
        Self {
            read: RangeSet::new(all.iter().filter(|grant| grant.read)),
            write: RangeSet::new(all.iter().filter(|grant| grant.write)),
            granted_read: RangeSet::new(grants.iter().filter(|grant| grant.read)),
            granted_write: RangeSet::new(grants.iter().filter(|grant| grant.write)),
        }
    }
}

impl Role {
    /// What the patterns allow in the v3 API.
    #[must_use]
    pub fn to_grants(&self) -> Vec<Grant> {
        let mut patterns = BTreeMap::<&str, (bool, bool)>::new();
        for pattern in self.read.iter().flatten() {
            patterns.entry(pattern).or_default().0 = true;
        }
        for pattern in self.write.iter().flatten() {
            patterns.entry(pattern).or_default().1 = true;
        }
        patterns
            .into_iter()
            .filter_map(|(pattern, (read, write))| Grant::from_pattern(pattern, read, write))
            .collect()
    }
}

impl Auth {
    /// The v3 permissions of `user`. `None` stands for a caller that is known to be unrestricted,
    /// not for a guest.
    #[must_use]
    pub fn permissions(&self, user: Option<&str>) -> Permissions<'_> {
        let restricted = user.filter(|name| self.is_enabled() && !self.is_root(name));
        Permissions {
            auth: self,
            roles: restricted.map(|name| self.roles_of(name)),
        }
    }

    /// The roles stored for a user.
    #[must_use]
    pub fn roles_of(&self, user: &str) -> &[String] {
        let roles = self.users.get(user).and_then(|user| user.roles.as_deref());
        roles.unwrap_or_default()
    }

    /// What patterns and grants allow a v2 request by `user`, or by a guest. The key must be a
    /// clean path, apart from one trailing slash.
    #[must_use]
    pub fn allowed_kinds(&self, user: Option<&str>, access: Access<'_>) -> NodeKinds {
        if self.allows(user, access) {
            return NodeKinds::ALL;
        }
        let guest = self.admits_guests().then(|| Self::GUEST.into());
        let permissions = Permissions {
            auth: self,
            roles: Some(user.map_or(guest.as_slice(), |name| self.roles_of(name))),
        };
        let is_granted = |key: &[u8], end: &[u8]| {
            if access.write {
                // A v2 write returns the previous value.
                permissions.covers(|role| &role.granted_write, key, end)
                    && permissions.can_read(key, end)
            } else {
                permissions.covers(|role| &role.granted_read, key, end)
            }
        };
        let path = access.key.strip_suffix(b"/").unwrap_or(access.key);
        NodeKinds {
            key: is_granted(path, b""),
            directory: is_granted(&[path, b"/"].concat(), &[path, b"0"].concat()),
        }
    }
}

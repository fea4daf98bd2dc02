//! Decides which keys a user may access. Patterns and grants both count in both APIs.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use super::ranges::{End, RangeSet, covers};
use super::{Access, Auth, Role};
use crate::protocol::{Grant, Operation, Path};
use crate::store::Event;

/// The permissions of one user in the v3 API.
#[derive(Clone, Copy, Debug)]
pub struct Permissions<'a> {
    auth: &'a Auth,
    /// `None` if the user is unrestricted.
    roles: Option<&'a [String]>,
}

impl<'a> Permissions<'a> {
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

    pub(in crate::store) fn writable_until(self, key: &[u8]) -> Option<&'a End> {
        let Some(roles) = self.roles else {
            return Some(&End::Unbounded);
        };
        let roles = roles.iter().filter_map(|role| self.auth.coverage.get(role));
        roles.filter_map(|role| role.write.end_of(key)).max()
    }

    /// Whether the user's roles together cover the range. `set` selects which of each role's range
    /// sets counts.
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
pub struct NodeKinds {
    /// A key.
    pub key: bool,
    /// A directory, with everything below it.
    pub directory: bool,
}

impl NodeKinds {
    /// Both kinds.
    pub(crate) const ALL: Self = Self {
        key: true,
        directory: true,
    };

    /// Whether a node of this kind is allowed.
    #[must_use]
    pub(crate) const fn allows(self, is_directory: bool) -> bool {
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

    /// Returns `watched` if the user may read the keys below that path, but not the key at it. The
    /// watch must then filter its events with [`NodeKinds::reveals_key`].
    #[must_use]
    pub fn hidden_key(self, watched: &Path) -> Option<Path> {
        (!self.key).then(|| watched.clone())
    }

    /// Whether a v2 event shows the value of the key at `path`.
    #[must_use]
    pub fn reveals_key(event: &Event, path: &Path) -> bool {
        let mut states = event.previous.iter().chain([&event.node]);
        event.path == *path && states.any(|node| node.value.is_some())
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Coverage {
    read: RangeSet,
    write: RangeSet,
    /// The two `granted_` sets hold only v3 grants. They omit the v2 patterns, which v2 matches by
    /// etcd's own rules.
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
    /// Converts the role's v2 patterns to the equivalent v3 grants.
    #[must_use]
    pub fn to_grants(&self) -> Vec<Grant> {
        // For each pattern: whether it allows reading, and whether it allows writing.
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

    /// The kinds of node that `user`, or a guest, may access through v2. A matching pattern allows
    /// both kinds. Otherwise the grants decide: for the path `/a`, a key needs a grant on `/a`, and
    /// a directory one on all of `/a/` to `/a0`. The path must be normalized, apart from one
    /// trailing slash.
    #[must_use]
    pub fn allowed_kinds(&self, user: Option<&str>, access: Access<'_>) -> NodeKinds {
        if self.allows(user, access) {
            return NodeKinds::ALL;
        }
        let guest = self.guest_roles();
        let permissions = self.v2_permissions(user, guest.as_slice());
        let is_granted = |key: &[u8], end: &[u8]| {
            if access.write {
                // A v2 write returns the previous value, so it needs read permission too.
                permissions.covers(|role| &role.granted_write, key, end)
                    && permissions.can_read(key, end)
            } else {
                permissions.covers(|role| &role.granted_read, key, end)
            }
        };
        let (first, end) = children(access);
        NodeKinds {
            // Without its trailing slash, `first` is the path itself.
            key: is_granted(&first[..first.len() - 1], b""),
            directory: is_granted(&first, &end),
        }
    }

    /// Like [`Auth::allowed_kinds`], for a write. A directory's TTL deletes every key below it, so
    /// setting one needs permission to write them all.
    pub(crate) fn writable_kinds(
        &self,
        user: Option<&str>,
        access: Access<'_>,
        operation: &Operation,
    ) -> NodeKinds {
        let mut kinds = self.allowed_kinds(user, access);
        if operation.may_expire_directory() && !user.is_some_and(|name| self.is_root(name)) {
            let (guest, (first, end)) = (self.guest_roles(), children(access));
            let permissions = self.v2_permissions(user, guest.as_slice());
            kinds.directory &= permissions.can_write(&first, &end);
        }
        kinds
    }

    /// The only role of a guest, or `None` if guests are not admitted.
    fn guest_roles(&self) -> Option<String> {
        self.admits_guests().then(|| Self::GUEST.into())
    }

    /// The permissions of the roles of `user`, or of the roles in `guest` if there is no user.
    fn v2_permissions<'a>(&'a self, user: Option<&str>, guest: &'a [String]) -> Permissions<'a> {
        Permissions {
            auth: self,
            roles: Some(user.map_or(guest, |name| self.roles_of(name))),
        }
    }
}

fn children(access: Access<'_>) -> (Vec<u8>, Vec<u8>) {
    let path = access.key.strip_suffix(b"/").unwrap_or(access.key);
    ([path, b"/"].concat(), [path, b"0"].concat())
}

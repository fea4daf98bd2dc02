//! Users, roles and key permissions.
//!
//! A member authorizes a request against its local state, and records that state's version in
//! [`Command::admitted`](super::Command::admitted). A command is refused if the version has changed
//! when it is applied, so a lagging member cannot use outdated permissions. Changes to users and
//! roles have the same guard, and are logged as their resulting state.
//!
//! On disk, each user and role is one row, and `AuthHead` is one more.

mod moving;
mod permissions;
mod ranges;
mod requests;
mod rules;
mod v3_state;

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

pub(super) use moving::MOVE_ROW;
pub use permissions::{NodeKinds, Permissions};
pub(super) use ranges::End;
pub use rules::{Allowance, Rule, RuleError, Subject};

use super::SystemTable;
use super::row::{Row, RowKey};
use super::tracker::ChangeTracker;
use crate::encoding;
use crate::ids::Index;
use crate::protocol::v3::MoveState;
use crate::protocol::{AuthEdit, Grant, KeptRevision, RevisionAnchor, Role, User};
use permissions::Coverage;
use v3_state::V3State;
pub(super) use v3_state::grants_name;

/// A v2 access to be authorized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access<'a> {
    /// The key as the client spelled it.
    pub key: &'a [u8],
    /// Whether it is a write.
    pub write: bool,
    /// Whether it includes all descendants.
    pub recursive: bool,
}

impl Role {
    fn allows(&self, access: Access<'_>) -> bool {
        let patterns = if access.write {
            &self.write
        } else {
            &self.read
        };
        let mut patterns = patterns.iter().flatten();
        patterns.any(|pattern| match pattern.strip_suffix('*') {
            Some(beginning) => access.key.starts_with(beginning.as_bytes()),
            None => !access.recursive && !pattern.is_empty() && pattern.as_bytes() == access.key,
        })
    }
}

/// All users and roles.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Auth {
    head: AuthHead,
    users: BTreeMap<String, Arc<User>>,
    roles: BTreeMap<String, Arc<Role>>,
    v3: V3State,
    coverage: BTreeMap<String, Arc<Coverage>>,
    /// The operator's quotas and rate limits, decoded from their grants; see `rules`.
    rules: Arc<[Rule]>,
    move_state: Option<MoveState>,
}

/// The global authentication state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthHead {
    /// See [`Auth::is_enabled`].
    pub enabled: bool,
    /// See [`Auth::changed`].
    pub changed: Index,
}

impl Auth {
    /// The name of the superuser, and of the role with all permissions. The role needs no row.
    pub const ROOT: &str = "root";
    /// The role of requests without credentials.
    pub const GUEST: &str = "guest";
    /// The maximum length of a user or role name in bytes, since names are table keys.
    pub const NAME_BYTES_MAX: usize = 1024;

    /// Whether authentication is enabled. If not, every request is allowed.
    #[must_use]
    pub const fn is_enabled(&self) -> bool {
        self.head.enabled
    }

    /// The version of this state: the index of the last entry that changed it, or zero.
    #[must_use]
    pub const fn changed(&self) -> Index {
        self.head.changed
    }

    /// etcd's auth revision, below which tokens are outdated. It is [`Auth::log_revision`], or in
    /// a restored cluster the source's revision plus the growth of that since.
    #[must_use]
    pub fn revision(&self) -> u64 {
        let own = self.log_revision();
        self.anchor().map_or(own, |anchor| {
            let growth = own.saturating_sub(anchor.entry.0);
            anchor.revision.saturating_add(growth)
        })
    }

    /// In a restored cluster, an edit with which a command leaves [`Auth::revision`] as it is. The
    /// command must be admitted under this state, and must end no token. A leader of release 0.6.0
    /// does not fill in the entry's index, so the revision then rises.
    #[must_use]
    pub fn edit_keeping_revision(&self) -> Option<AuthEdit> {
        let (revision, entry) = (self.revision(), Index::ZERO);
        self.anchor()
            .map(|_| RevisionAnchor { revision, entry }.to_edit())
    }

    fn anchor(&self) -> Option<RevisionAnchor> {
        RevisionAnchor::parse(self.grants(RevisionAnchor::HOLDER))
    }

    /// The auth revision by this cluster's log alone. It is at least one, and normally
    /// [`Auth::changed`]. If the last change was [`AuthEdit::token_secret_keeping`], it is instead
    /// the earlier revision that this edit recorded, so that existing tokens stay valid.
    #[must_use]
    pub fn log_revision(&self) -> u64 {
        let kept = self.token_secret().and_then(KeptRevision::parse);
        kept.filter(|kept| kept.entry == self.changed())
            .map_or(self.changed().0, |kept| kept.revision)
            .max(1)
    }

    /// Users by name.
    #[must_use]
    pub const fn users(&self) -> &BTreeMap<String, Arc<User>> {
        &self.users
    }

    /// Roles by name. [`Auth::ROOT`] is listed only if it was added through v3.
    #[must_use]
    pub const fn roles(&self) -> &BTreeMap<String, Arc<Role>> {
        &self.roles
    }

    /// Whether this user has all permissions.
    #[must_use]
    pub fn is_root(&self, name: &str) -> bool {
        let user = self.users.get(name);
        user.is_some_and(|user| {
            let mut roles = user.roles.iter().flatten();
            name == Self::ROOT || roles.any(|role| role == Self::ROOT)
        })
    }

    /// Whether the v2 patterns allow an access by a user or a guest. As in etcd, `recursive` is
    /// ignored for guests. [`Auth::allowed_kinds`] also considers v3 grants.
    #[must_use]
    pub(crate) fn allows(&self, user_name: Option<&str>, access: Access<'_>) -> bool {
        if !self.head.enabled {
            return true;
        }
        let Some(name) = user_name else {
            let access = Access {
                recursive: false,
                ..access
            };
            let guest = self.roles.get(Self::GUEST);
            return self.admits_guests() && guest.is_some_and(|role| role.allows(access));
        };
        let user = self.users.get(name);
        let roles = user.iter().flat_map(|user| user.roles.iter().flatten());
        let mut roles = roles.filter_map(|role| self.roles.get(role));
        self.is_root(name) || roles.any(|role| role.allows(access))
    }

    pub(super) fn change(
        self: &mut Arc<Self>,
        tracker: &mut ChangeTracker,
        edits: &[AuthEdit],
        at: Index,
    ) {
        let auth = Arc::make_mut(self);
        let old = auth.head;
        auth.head.changed = at;
        for edit in edits {
            auth.v3.apply(tracker, edit);
            match edit {
                AuthEdit::Enabled(enabled) => auth.head.enabled = *enabled,
                AuthEdit::User(name, user) => {
                    let new = user.clone().map(Arc::new);
                    let old = replace(&mut auth.users, name, new.clone());
                    let key = RowKey::User(name.clone());
                    record(tracker, key, old.map(Row::User), new.map(Row::User));
                }
                AuthEdit::Role(name, role) => {
                    let new = role.clone().map(Arc::new);
                    let old = replace(&mut auth.roles, name, new.clone());
                    let key = RowKey::Role(name.clone());
                    record(tracker, key, old.map(Row::Role), new.map(Row::Role));
                    auth.index_role(name);
                }
                AuthEdit::Grants(name, _) => auth.index_role(name),
                AuthEdit::GuestAccess(_) | AuthEdit::TokenSecret(_) => {}
            }
        }
        // A default head means that this is the first change, so there is no old row.
        let old = (old != AuthHead::default()).then_some(Row::Auth(old));
        record(tracker, RowKey::Auth, old, Some(Row::Auth(auth.head)));
    }

    fn index_role(&mut self, name: &str) {
        if name == rules::HOLDER {
            self.index_rules();
        }
        let role = self.roles.get(name);
        let coverage = role.map(|role| Arc::new(Coverage::new(role, self.grants(name))));
        replace(&mut self.coverage, name, coverage);
    }

    /// Loads a saved row. Returns false if it is malformed or repeated.
    pub(super) fn restore(&mut self, key: RowKey, row: Row) -> bool {
        match (key, row) {
            (RowKey::Auth, Row::Auth(head)) => {
                core::mem::replace(&mut self.head, head) == AuthHead::default()
            }
            (RowKey::User(name), Row::User(user)) => self.users.insert(name, user).is_none(),
            (RowKey::Role(name), Row::Role(role)) => {
                let is_new = self.roles.insert(name.clone(), role).is_none();
                self.index_role(&name);
                is_new
            }
            (key, Row::Key(row)) if key == SystemTable::Auth.key(MOVE_ROW) => {
                encoding::take(&row.value).is_ok_and(|it| self.move_state.replace(it).is_none())
            }
            // The v3 state is stored under reserved names in the table of keys.
            (RowKey::Key(name), Row::Key(row)) => {
                let edit = self.v3.restore(name, &row);
                if let Some(AuthEdit::Grants(role, _)) = edit.as_deref() {
                    self.index_role(role);
                }
                edit.is_some()
            }
            _ => false,
        }
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = (RowKey, Row)> + '_ {
        let head = (self.head != AuthHead::default()).then_some(self.head);
        let head = head.map(|head| (RowKey::Auth, Row::Auth(head)));
        let users = self.users.iter();
        let users = users.map(|(name, row)| (RowKey::User(name.clone()), Row::User(row.clone())));
        let roles = self.roles.iter();
        let roles = roles.map(|(name, row)| (RowKey::Role(name.clone()), Row::Role(row.clone())));
        let reserved = self.v3.rows().chain(self.move_row());
        reserved.chain(head).chain(users).chain(roles)
    }
}

fn replace<T>(rows: &mut BTreeMap<String, T>, name: &str, new: Option<T>) -> Option<T> {
    match new {
        Some(new) => rows.insert(name.into(), new),
        None => rows.remove(name),
    }
}

fn record(tracker: &mut ChangeTracker, key: RowKey, old: Option<Row>, new: Option<Row>) {
    if old.is_some() || new.is_some() {
        tracker.change(key, old, new);
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    fn names(names: &[&str]) -> Option<Vec<String>> {
        Some(names.iter().map(|&name| name.into()).collect())
    }

    fn role(read: &[&str], write: &[&str]) -> Option<Role> {
        Some(Role {
            read: names(read),
            write: names(write),
        })
    }

    fn user(roles: &[&str]) -> Option<User> {
        Some(User {
            password: "hash".into(),
            roles: names(roles),
        })
    }

    fn auth(edits: &[AuthEdit]) -> Arc<Auth> {
        let mut auth = Arc::new(Auth::default());
        auth.change(&mut ChangeTracker::default(), edits, Index(7));
        assert_eq!(auth.changed(), Index(7));
        auth
    }

    fn read(key: &str) -> Access<'_> {
        Access {
            key: key.as_bytes(),
            write: false,
            recursive: false,
        }
    }

    fn read_recursive(key: &str) -> Access<'_> {
        Access {
            recursive: true,
            ..read(key)
        }
    }

    #[test]
    fn a_pattern_allows_one_key_or_a_prefix() {
        let auth = auth(&[
            AuthEdit::Role("dev".into(), role(&["/a", "/x*", "/d/*", ""], &["/w"])),
            AuthEdit::User("alice".into(), user(&["deleted-role", "dev"])),
            AuthEdit::Enabled(true),
        ]);
        let allows = |access| auth.allows(Some("alice"), access);
        for key in ["/a", "/x", "/xyz/1", "/d/", "/d/e"] {
            assert!(allows(read(key)), "{key}");
        }
        for key in ["", "/", "/a/", "/ab", "/a/b", "/d", "/w"] {
            assert!(!allows(read(key)), "{key}");
        }
        assert!(
            allows(read_recursive("/x"))
                && !allows(read_recursive("/a"))
                && !allows(read_recursive("/d"))
        );
        let write = |key| Access {
            write: true,
            ..read(key)
        };
        assert!(allows(write("/w")) && !allows(write("/a")));
        assert!(!auth.allows(Some("unknown-user"), read("/a")));
    }

    #[test]
    fn anonymous_requests_use_the_guest_role_and_root_needs_no_grants() {
        let auth = auth(&[
            AuthEdit::Role("guest".into(), role(&["/g"], &[])),
            AuthEdit::User("root".into(), user(&[])),
            AuthEdit::User("admin".into(), user(&["root"])),
            AuthEdit::User("bob".into(), user(&[])),
            AuthEdit::Enabled(true),
        ]);
        assert!(auth.allows(None, read_recursive("/g")) && !auth.allows(None, read("/a")));
        for (name, is_root) in [
            ("root", true),
            ("admin", true),
            ("bob", false),
            ("x", false),
        ] {
            assert_eq!(auth.is_root(name), is_root, "{name}");
            assert_eq!(
                auth.allows(Some(name), read_recursive("/")),
                is_root,
                "{name}"
            );
        }
    }
}

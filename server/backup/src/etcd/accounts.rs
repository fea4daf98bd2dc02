//! etcd's v3 users and roles, and their conversion to and from quorate's.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_core::store::{self, Auth, AuthEdit, Grant};
use quorate_proto as pb;
use quorate_proto::permission::Type;

use super::schema::{Role, User};
use crate::bolt::write::Entry;

/// The accepted costs (log2 of the rounds) of imported bcrypt hashes. Higher ones are too slow.
pub const BCRYPT_COSTS: RangeInclusive<u32> = 4..=12;

/// A hash that no password matches. An empty one would mean that the user cannot have a password.
const LOCKED: &str = "!";

#[derive(Debug, Default)]
pub(super) struct Accounts {
    pub(super) is_enabled: bool,
    /// Counts the changes. etcd refuses a request that was admitted at an older revision.
    pub(super) revision: u64,
    pub(super) users: BTreeMap<String, User>,
    pub(super) roles: BTreeMap<String, Role>,
}

impl Accounts {
    /// The part of `auth` that etcd can represent. It allows nothing that `auth` denies.
    ///
    /// The Argon2 hashes of earlier releases are kept. etcd refuses every password for them, and
    /// quorate can use them again if the data comes back.
    pub(super) fn from_quorate(auth: &Auth) -> Self {
        let users = auth.users().iter().map(|(name, user)| {
            let mut roles = BTreeSet::from_iter(auth.roles_of(name).iter().cloned());
            // In quorate, the user root needs no role to have full access. etcd requires the role.
            if name == Auth::ROOT && (auth.is_enabled() || user.roles.is_none()) {
                roles.insert(name.clone());
            }
            let no_password = user.password.is_empty();
            let user = User {
                name: name.clone(),
                password: user.password.clone(),
                roles: Vec::from_iter(roles),
                options: Some(pb::UserAddOptions { no_password }),
            };
            (name.clone(), user)
        });
        let roles = auth.roles().keys().map(|name| {
            let mut permissions = Vec::from_iter(auth.grants(name).iter().filter_map(permission));
            permissions.sort_by(|a, b| a.key.cmp(&b.key));
            let role = Role {
                name: name.clone(),
                permissions,
            };
            (name.clone(), role)
        });
        Self {
            is_enabled: auth.is_enabled(),
            revision: auth.revision(),
            users: users.collect(),
            roles: roles.collect(),
        }
    }

    pub(super) fn to_quorate(&self) -> Arc<Auth> {
        self.convert(self.users.values(), self.roles.values())
    }

    pub(super) fn permissions_of(&self, name: &str) -> Arc<Auth> {
        let user = self.users.get(name).into_iter();
        let roles = user.clone().flat_map(|user| &user.roles);
        self.convert(user, roles.filter_map(|role| self.roles.get(role)))
    }

    fn convert<'a>(
        &self,
        users: impl Iterator<Item = &'a User>,
        roles: impl Iterator<Item = &'a Role>,
    ) -> Arc<Auth> {
        let mut edits = Vec::new();
        if self.is_enabled {
            // v3 has no guests, so a role of that name must not open keys to v2 clients.
            edits.extend([AuthEdit::Enabled(true), AuthEdit::GuestAccess(false)]);
        }
        for user @ User { name, .. } in users {
            let password = match &*user.password {
                _ if user.has_no_password() => "",
                "" => LOCKED,
                hash => hash,
            };
            let user = store::User {
                password: password.to_owned(),
                roles: Some(user.roles.clone()),
            };
            edits.push(AuthEdit::User(name.clone(), Some(user)));
        }
        for Role { name, permissions } in roles {
            let grants = permissions.iter().filter_map(grant).collect();
            edits.push(AuthEdit::Role(name.clone(), Some(store::Role::default())));
            edits.push(AuthEdit::Grants(name.clone(), grants));
        }
        Arc::<Auth>::default().edited(&edits)
    }

    pub(super) fn roles_with_void_permissions(&self) -> Vec<&str> {
        let is_affected = |role: &&Role| role.permissions.iter().any(|it| grant(it).is_none());
        let roles = self.roles.values().filter(is_affected);
        roles.map(|role| &*role.name).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.is_enabled && self.users.is_empty() && self.roles.is_empty()
    }

    pub(super) fn user_entries(&self) -> Vec<Entry> {
        let entry = |user: &User| (user.name.clone().into(), user.encode_to_vec());
        self.users.values().map(entry).collect()
    }

    pub(super) fn role_entries(&self) -> Vec<Entry> {
        let entry = |role: &Role| (role.name.clone().into(), role.encode_to_vec());
        self.roles.values().map(entry).collect()
    }
}

/// A grant in etcd's form, unless it allows nothing.
#[must_use]
pub fn permission(grant: &Grant) -> Option<pb::Permission> {
    let kind = match (grant.read, grant.write) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        (false, true) => Type::Write,
        (false, false) => return None,
    };
    Some(pb::Permission {
        perm_type: kind.into(),
        key: Bytes::copy_from_slice(&grant.key),
        range_end: Bytes::copy_from_slice(&grant.range_end),
    })
}

/// Converts an etcd permission. `None` if it allows nothing in etcd: its type is unknown, or it
/// starts at the empty key, which etcd's permission check sorts after all others.
#[must_use]
pub fn grant(permission: &pb::Permission) -> Option<Grant> {
    let kind = Type::try_from(permission.perm_type).ok()?;
    let (key, end) = (&permission.key, &permission.range_end);
    (!key.is_empty()).then(|| Grant::new(key, end, kind != Type::Write, kind != Type::Read))
}

/// Hashes a password as etcd does by default. Fails if the system has no random numbers.
pub fn bcrypt_hash(password: &[u8]) -> Result<String, String> {
    const COST: u32 = if cfg!(fuzzing) { 4 } else { 10 };
    let salt = ring::rand::generate(&ring::rand::SystemRandom::new());
    let salt = salt.map_err(|_| "the system has no random numbers")?;
    let hash = bcrypt::hash_with_salt(password, COST, salt.expose());
    let hash = hash.map_err(|error| error.to_string())?;
    Ok(hash.format_for_version(bcrypt::Version::TwoA))
}

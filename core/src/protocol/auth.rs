//! Users, roles and grants, and the edits to them that log entries carry.
//!
//! A role has two kinds of permission: *patterns*, such as `/app/*`, which are set through the v2
//! API, and *grants*, key ranges that are set through v3.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::Value;

/// A change to users or roles. Variant numbers are stored in the log, so variants are only
/// appended. Those after `Role` need cluster format 3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum AuthEdit {
    /// Turns authentication on or off. Turning it off discards the token secret.
    Enabled(bool),
    /// Replaces or deletes a user.
    User(String, Option<User>),
    /// Replaces the v2 patterns of a role, or deletes the role with its v3 grants.
    Role(String, Option<Role>),
    /// Replaces the v3 grants of a role.
    Grants(String, Vec<Grant>),
    /// Sets [`Auth::admits_guests`](crate::store::Auth::admits_guests).
    GuestAccess(bool),
    /// Sets [`Auth::token_secret`](crate::store::Auth::token_secret).
    TokenSecret(Value),
}

impl AuthEdit {
    pub(super) fn weight(&self) -> usize {
        let names = |names: &Option<Vec<String>>| {
            let names = names.iter().flatten();
            names.map(|name| name.len() + 1).sum::<usize>()
        };
        match self {
            Self::Enabled(_) | Self::GuestAccess(_) => 0,
            Self::TokenSecret(secret) => secret.len(),
            Self::Grants(name, grants) => {
                let weight = |grant: &Grant| grant.key.len() + grant.range_end.len() + 4;
                name.len() + grants.iter().map(weight).sum::<usize>()
            }
            Self::User(name, user) => {
                let user = user.as_ref();
                name.len() + user.map_or(0, |user| user.password.len() + names(&user.roles))
            }
            Self::Role(name, role) => {
                let role = role.as_ref();
                name.len() + role.map_or(0, |role| names(&role.read) + names(&role.write))
            }
        }
    }
}

/// A user of both APIs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct User {
    /// The password hash, including its algorithm. Empty for a user without a password.
    pub password: String,
    /// The user's roles, which need not exist. `None` if they were never set, which the v2 API
    /// distinguishes from an empty list.
    pub roles: Option<Vec<String>>,
}

/// The v2 permissions of a role, as key patterns. A pattern that ends in `*` matches a prefix, an
/// empty one matches nothing, and any other matches exactly one key. `None` has the same meaning as
/// in [`User::roles`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Role {
    /// The patterns of readable keys.
    pub read: Option<Vec<String>>,
    /// The patterns of writable keys.
    pub write: Option<Vec<String>>,
}

/// A permission on a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Grant {
    /// The first key.
    pub key: Value,
    /// The exclusive end. Empty means only `key`, and `\0` means no upper bound.
    pub range_end: Value,
    /// Whether the keys may be read.
    pub read: bool,
    /// Whether the keys may be written.
    pub write: bool,
}

impl Grant {
    /// Creates a grant.
    #[must_use]
    pub fn new(key: &[u8], range_end: &[u8], read: bool, write: bool) -> Self {
        Self {
            key: Value::new(key),
            range_end: Value::new(range_end),
            read,
            write,
        }
    }

    /// Whether the grant is for exactly this range.
    #[must_use]
    pub fn has_range(&self, key: &[u8], range_end: &[u8]) -> bool {
        *self.key == *key && *self.range_end == *range_end
    }

    /// Whether the range contains no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !matches!(*self.range_end, [] | [0]) && self.range_end <= self.key
    }

    /// Converts a v2 pattern to a grant. v2 keys start with `/`, so `*` stands for `/*`, and any
    /// other pattern without a leading `/` yields `None`.
    pub(crate) fn from_pattern(pattern: &str, read: bool, write: bool) -> Option<Self> {
        let pattern = if pattern == "*" { "/*" } else { pattern };
        if !pattern.starts_with('/') {
            return None;
        }
        let Some(prefix) = pattern.strip_suffix('*') else {
            return Some(Self::new(pattern.as_bytes(), b"", read, write));
        };
        let mut end = Vec::from(prefix);
        // The range ends at the prefix with its last byte raised by one: `/a/*` ends at `/a0`. This
        // cannot overflow, because UTF-8 has no byte 0xff.
        *end.last_mut()? += 1;
        Some(Self::new(prefix.as_bytes(), &end, read, write))
    }
}

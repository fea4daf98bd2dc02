//! Authentication and authorization, independent of any API.

pub(crate) mod authorize;
pub(crate) mod caller;
pub(crate) mod driver;
pub(crate) mod guests;
pub(crate) mod jwt;
pub(crate) mod moving;
pub(crate) mod outage;
pub(crate) mod owner;
pub(crate) mod passwords;
pub(crate) mod requirement;
pub(crate) mod revocation;
pub(crate) mod token;
pub(crate) mod void_grants;

/// The most roles of a user, and the most patterns or grants of a role.
pub(crate) const LIST_MAX: usize = 4096;

/// The most bytes in such a list, so that a change to it fits in one message.
pub(crate) const LIST_BYTES_MAX: usize = 1 << 20;

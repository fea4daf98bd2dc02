//! Authentication and authorization, independent of any API.

pub mod authorize;
pub mod passwords;
pub(crate) mod revocation;

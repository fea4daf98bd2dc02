//! The documents in which a member reports its [`status`] and [`usage`], and the health
//! [`findings`] that the server and quoratectl draw from them.
//!
//! This crate is internal to quorate: any release may change its API. The crate `quorate` defines
//! the terms.

#![forbid(unsafe_code)]

#[expect(missing_docs, reason = "only what its name leaves open is documented")]
pub mod findings;
pub mod status;
pub mod usage;

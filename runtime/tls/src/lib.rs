//! TLS code shared by peer and client connections: PEM files, reloading and verification.
//!
//! This crate is internal to quorate, and promises nothing: any release may change its API.

#![forbid(unsafe_code)]

mod chain;
mod constraints;
mod crl;
mod crypto;
mod error;
mod key;
mod names;
mod pem;
mod policies;
mod reload;
mod unverified;
mod usage;
mod verify;
mod x509;

pub use crypto::provider;
pub use error::explain;
pub use names::{NameRule, common_name, is_allowed_name, verify_host};
pub use pem::PemFile;
pub use reload::{Reloader, Source};
pub use unverified::AnyServer;
pub use verify::Verifier;

//! TLS code shared by peer and client connections: PEM files, reloading and verification.

mod chain;
mod compat;
mod constraints;
mod crl;
mod crypto;
mod error;
mod names;
mod pem;
mod policies;
mod reload;
mod usage;
mod verify;
mod x509;

#[doc(hidden)]
pub use compat::{Checked, Renewed, Whose};
pub use crypto::provider;
pub use error::explain;
pub use names::{NameRule, common_name, is_allowed_name, verify_host};
pub use pem::PemFile;
pub use reload::{Reloader, Source};
pub use verify::Verifier;

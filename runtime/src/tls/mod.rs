//! TLS code shared by peer and client connections: PEM files, reloading and verification.

mod pem;
mod reload;
mod verify;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

pub use pem::PemFile;
pub use reload::{Renewed, Source};
pub use verify::{Checked, Whose, common_name};

/// The cryptography of all of it. Always named: there may be another in the same program.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

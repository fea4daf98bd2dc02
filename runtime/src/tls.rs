//! TLS code shared by peer and client connections: PEM files, reloading and verification.

#[doc(hidden)]
pub use quorate_tls::{Checked, Renewed, Whose};
pub use quorate_tls::{
    NameRule, PemFile, Reloader, Source, Verifier, common_name, explain, is_allowed_name, provider,
    verify_host,
};

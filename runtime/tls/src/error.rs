//! Turns certificate errors into messages that name the cause and the fix.

use std::fmt;
use std::sync::Arc;

use rustls::{CertificateError, Error, OtherError};

#[derive(thiserror::Error)]
#[error("{0}")]
struct Rejection(String);

impl fmt::Debug for Rejection {
    /// rustls prints foreign errors with `Debug`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

pub(super) fn reject(cause: impl Into<String>) -> Error {
    CertificateError::Other(OtherError(Arc::new(Rejection(cause.into())))).into()
}

/// Rewords a rustls error for the log. It takes the error's text because QUIC reports handshake
/// failures, local and remote, only as text.
#[must_use]
pub fn explain(error: &str) -> &str {
    let cause = error
        .strip_prefix("invalid peer certificate: ")
        .unwrap_or(error);
    match cause {
        "Expired" => "the certificate has expired",
        "Revoked" => "the certificate is revoked",
        "UnknownIssuer" => "the certificate is not signed by a trusted CA",
        "BadEncoding" => "the certificate is malformed",
        "BadSignature" => {
            "the handshake signature does not verify: the private key does not match the \
             certificate, or is an RSA key shorter than 2048 bits"
        }
        "InvalidPurpose" => {
            "the certificate's extended key usage does not allow this role: the connecting side \
             needs clientAuth, the listening side serverAuth"
        }
        "UnhandledCriticalExtension" => "the certificate has an unsupported critical extension",
        _ => {
            let inner = cause.strip_prefix("Other(OtherError(");
            inner
                .and_then(|inner| inner.strip_suffix("))"))
                .unwrap_or(cause)
        }
    }
}

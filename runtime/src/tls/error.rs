//! Turns certificate errors into messages that name the cause and the fix.

use std::fmt;
use std::sync::Arc;

use rustls::{CertificateError, Error, OtherError};

/// A cause for which rustls has no variant.
#[derive(thiserror::Error)]
#[error("{0}")]
struct Rejection(String);

impl fmt::Debug for Rejection {
    /// rustls prints foreign errors with `Debug`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Refuses a certificate for the given cause.
pub(super) fn reject(cause: impl Into<String>) -> Error {
    CertificateError::Other(OtherError(Arc::new(Rejection(cause.into())))).into()
}

/// Converts a failed path validation.
#[expect(clippy::wildcard_enum_match_arm, reason = "the enum is non-exhaustive")]
pub(super) fn from_webpki(error: webpki::Error) -> Error {
    use webpki::Error as E;
    match error {
        E::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        E::CertRevoked => CertificateError::Revoked.into(),
        E::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }.into()
        }
        E::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }.into()
        }
        E::InvalidCertValidity => CertificateError::Expired.into(),
        E::BadDer | E::BadDerTime | E::TrailingData(_) => CertificateError::BadEncoding.into(),
        E::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose.into(),
        E::UnsupportedCriticalExtension => CertificateError::UnhandledCriticalExtension.into(),
        E::CaUsedAsEndEntity => reject(
            "the certificate is a self-signed CA certificate and is not itself trusted; add it to \
             the trusted CA file, or use one that a trusted CA issued",
        ),
        E::EndEntityUsedAsCa => reject("the certificate's issuer is not a CA"),
        E::UnsupportedCertVersion => {
            reject("the chain has an unsupported X.509 version; intermediates must be version 3")
        }
        E::InvalidSignatureForPublicKey => reject(
            "the certificate's signature does not verify: it comes from another CA of the same \
             name, or the CA's RSA key is shorter than 2048 bits",
        ),
        E::UnsupportedSignatureAlgorithmContext(_)
        | E::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => reject(
            "the certificate's signature algorithm is unsupported (SHA-1, for example) or does \
             not match the key of the trusted CA",
        ),
        E::InvalidCrlSignatureForPublicKey => reject(
            "the revocation list for the certificate's CA has an invalid or unsupported \
             signature; replace the CRL file",
        ),
        other => reject(format!("the certificate chain is invalid: {other}")),
    }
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

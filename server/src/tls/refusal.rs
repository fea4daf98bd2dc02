//! Explains failed TLS handshakes for the log.

use std::io;
use std::time::Duration;

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{AlertDescription, CertificateError, Error};

/// Why there is no TLS with a client.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    /// In a word. Without one the connection just ended, which is no news.
    pub(super) reason: Option<&'static str>,
    pub(super) words: String,
}

impl Refusal {
    /// `served` is the host that the client asked for, and the certificate it got.
    pub(super) fn new(error: &io::Error, served: Option<(&str, &CertificateDer<'_>)>) -> Self {
        let inner = error.get_ref().and_then(|e| e.downcast_ref::<Error>());
        let Some(inner) = inner else {
            return Self {
                reason: None,
                words: error.to_string(),
            };
        };
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "the enum is non-exhaustive, and rustls describes the other errors"
        )]
        let (reason, words) = match inner {
            Error::NoCertificatesPresented => (
                "no_certificate",
                "the client sent no certificate, but --client-cert-auth or --trusted-ca-file \
                 requires one"
                    .to_owned(),
            ),
            Error::InvalidCertificate(why) => ("certificate", refused(why)),
            Error::AlertReceived(alert) => ("alert", told(*alert, served)),
            other => ("tls", other.to_string()),
        };
        Self {
            reason: Some(reason),
            words,
        }
    }

    pub(super) fn slow(patience: Duration) -> Self {
        Self {
            reason: Some("slow"),
            words: format!("the handshake took more than {patience:?}"),
        }
    }
}

/// What is wrong with the certificate of a client.
fn refused(why: &CertificateError) -> String {
    if *why == CertificateError::UnknownIssuer {
        return "its certificate is not signed by a CA in --trusted-ca-file".to_owned();
    }
    format!("its certificate is refused: {why}")
}

/// What a client says against this server, and whether the name is the reason.
fn told(alert: AlertDescription, served: Option<(&str, &CertificateDer<'_>)>) -> String {
    let mismatch = served.and_then(|(asked, cert)| {
        let cert = ParsedCertificate::try_from(cert).ok()?;
        verify_server_name(&cert, &ServerName::try_from(asked).ok()?).err()
    });
    match mismatch {
        Some(Error::InvalidCertificate(why)) => {
            format!("the client rejected this server, {alert:?}: {why}")
        }
        _ => format!("the client rejected this server: {alert:?}"),
    }
}

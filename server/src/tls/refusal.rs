//! Explains failed TLS handshakes for the log.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use quorate_health::status::Cause;
use quorate_tls::{explain, verify_host};
use rustls::pki_types::CertificateDer;
use rustls::{AlertDescription, CertificateError, Error};

use super::files::Audience;
use crate::telemetry::stuck_clients::StuckClients;

const NO_CERTIFICATE: &str = "no_certificate";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    /// A short label. `None` if the connection simply ended, which is routine.
    pub(super) reason: Option<&'static str>,
    pub(super) description: String,
}

impl Refusal {
    /// `served` is the host that the client requested, and the certificate that it was sent.
    pub(super) fn new(
        error: &io::Error,
        audience: Audience,
        served: Option<(&str, &CertificateDer<'_>)>,
    ) -> Self {
        let ca_flag = audience.ca_flag();
        let inner = error.get_ref().and_then(|e| e.downcast_ref::<Error>());
        let Some(inner) = inner else {
            return Self {
                reason: None,
                description: error.to_string(),
            };
        };
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "the enum is non-exhaustive, and rustls describes the other errors"
        )]
        let (reason, description) = match inner {
            Error::NoCertificatesPresented => (
                NO_CERTIFICATE,
                format!(
                    "the client sent no certificate, but one is required; clients also withhold \
                     one whose CA is not in {ca_flag} or whose key type is unsupported"
                ),
            ),
            Error::InvalidCertificate(CertificateError::UnknownIssuer) => (
                "certificate",
                format!("the certificate is not signed by a CA in {ca_flag}"),
            ),
            Error::InvalidCertificate(_) => ("certificate", explain(&inner.to_string()).to_owned()),
            Error::PeerIncompatible(why) => (
                "tls",
                format!(
                    "no common TLS parameters ({why:?}); compare the client's settings with \
                     --tls-min-version, --tls-max-version, --cipher-suites and the server's key \
                     type"
                ),
            ),
            Error::AlertReceived(alert) => ("alert", describe_alert(*alert, served)),
            other => ("tls", other.to_string()),
        };
        Self {
            reason: Some(reason),
            description,
        }
    }

    /// Records a client without a certificate, which the verifier never sees.
    pub(super) fn record(&self, client: IpAddr, refused: &StuckClients) {
        if self.reason == Some(NO_CERTIFICATE) {
            let reason = "it sends none, as many clients do once their CA is no longer trusted";
            refused.record(
                Instant::now(),
                Cause::Untrusted,
                &client.to_string(),
                reason,
            );
        }
    }

    pub(super) fn slow(timeout: Duration) -> Self {
        Self {
            reason: Some("slow"),
            description: format!("the handshake took more than {timeout:?}"),
        }
    }
}

fn describe_alert(alert: AlertDescription, served: Option<(&str, &CertificateDer<'_>)>) -> String {
    let mismatch = served.and_then(|(host, cert)| verify_host(cert, host).err());
    match mismatch {
        Some(Error::InvalidCertificate(why)) => {
            format!("the client rejected this server, {alert:?}: {why}")
        }
        _ => format!("the client rejected this server: {alert:?}"),
    }
}

//! Reasons for refusing a connection, with their close codes, metrics and log messages.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use quinn::{ConnectionError, ReadError, ReadExactError, TransportErrorCode, VarInt, WriteError};
use quorate_tls::explain;
use quorate_util::LogThrottle;
use tracing::warn;

use crate::metrics::{PeerMetrics, RefusalLabel};

pub(super) const CODE_SHUTDOWN: VarInt = VarInt::from_u32(0);
pub(super) const CODE_DUPLICATE: VarInt = VarInt::from_u32(1);
pub(super) const CODE_UNWANTED: VarInt = VarInt::from_u32(2);

/// A refusal's close code is this plus the reason's index in [`Reason::ALL`].
const CODE_REFUSED: u32 = 0x100;

/// Why a connection is refused. The order is part of the protocol: only append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    HelloTimeout,
    Malformed,
    Version,
    Signature,
    Token,
    Cluster,
    Identity,
    // These, through `Tls`, are reported by TLS alerts rather than close codes.
    Alpn,
    NoCertificate,
    UnknownCa,
    Expired,
    WrongHost,
    WrongName,
    Tls,
    Removed,
}

impl Reason {
    const ALL: [Self; 15] = [
        Self::HelloTimeout,
        Self::Malformed,
        Self::Version,
        Self::Signature,
        Self::Token,
        Self::Cluster,
        Self::Identity,
        Self::Alpn,
        Self::NoCertificate,
        Self::UnknownCa,
        Self::Expired,
        Self::WrongHost,
        Self::WrongName,
        Self::Tls,
        Self::Removed,
    ];

    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::HelloTimeout => "hello_timeout",
            Self::Malformed => "malformed",
            Self::Version => "version",
            Self::Signature => "signature",
            Self::Token => "token",
            Self::Cluster => "cluster",
            Self::Identity => "identity",
            Self::Removed => "removed",
            Self::Alpn => "alpn",
            Self::NoCertificate => "tls_no_certificate",
            Self::UnknownCa => "tls_unknown_ca",
            Self::Expired => "tls_expired",
            Self::WrongHost => "tls_wrong_host",
            Self::WrongName => "tls_cn",
            Self::Tls => "tls",
        }
    }

    fn code(self) -> VarInt {
        VarInt::from_u32(CODE_REFUSED + self as u32)
    }

    fn of_code(code: VarInt) -> Option<Self> {
        let position = code.into_inner().checked_sub(u64::from(CODE_REFUSED))?;
        Self::ALL.get(usize::try_from(position).ok()?).copied()
    }

    /// Classifies a TLS alert (RFC 8446 §6). `bad_certificate` (42) and `certificate_unknown` (46)
    /// have many causes, which `text` tells apart.
    fn of_alert(code: TransportErrorCode, text: &str) -> Option<Self> {
        // QUIC reports an alert as this code plus the alert's number (RFC 9001 §4.8).
        const CRYPTO: u64 = 0x100;
        match u64::from(code).checked_sub(CRYPTO)? {
            42 | 46 if text.contains("not valid for name") => Some(Self::WrongHost),
            45 => Some(Self::Expired),
            46 if text.contains("--peer-cert-allowed-cn") => Some(Self::WrongName),
            48 => Some(Self::UnknownCa),
            116 => Some(Self::NoCertificate),
            120 => Some(Self::Alpn),
            0..=0xff => Some(Self::Tls),
            0x100.. => None,
        }
    }

    /// Describes a TLS failure. `owner` names the owner of the certificate, such as "the peer's".
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other has a known cause")]
    fn tls_message(self, owner: &str, description: &str) -> String {
        let message = match self {
            Self::NoCertificate => {
                format!("{owner} certificate is missing: none was sent, but one is required")
            }
            Self::UnknownCa => format!(
                "{owner} certificate is signed by a CA that --peer-trusted-ca-file does not hold"
            ),
            Self::Expired => format!("{owner} certificate is expired or not yet valid"),
            Self::WrongHost => format!(
                "{owner} certificate is not for the host of the peer URL or of \
                 --peer-cert-allowed-hostname"
            ),
            Self::WrongName => {
                format!("{owner} certificate has a common name that is not allowed")
            }
            Self::Alpn => "the other side speaks another protocol (ALPN)".to_owned(),
            _ => format!("{owner} TLS handshake failed"),
        };
        if description.is_empty() {
            message
        } else {
            format!("{message} ({})", explain(description))
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) reason: Reason,
    pub(super) message: String,
}

impl Refusal {
    pub(super) fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }

    pub(super) fn close(&self, connection: &quinn::Connection) {
        connection.close(self.reason.code(), self.message.as_bytes());
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    Refused(Refusal),
    RefusedByPeer(Refusal),
    Duplicate,
    Lost(String),
}

impl Failure {
    pub(super) fn refused(reason: Reason, message: impl Into<String>) -> Self {
        Self::Refused(Refusal::new(reason, message))
    }

    pub(super) fn starting() -> Self {
        Self::Lost("the peer is still starting, or busy with other handshakes".to_owned())
    }

    pub(super) fn malformed(message: impl Into<String>) -> Self {
        Self::refused(Reason::Malformed, message)
    }
}

impl From<ConnectionError> for Failure {
    fn from(error: ConnectionError) -> Self {
        match &error {
            ConnectionError::TransportError(cause) => {
                match Reason::of_alert(cause.code, &cause.reason) {
                    Some(reason) => {
                        Self::refused(reason, reason.tls_message("the peer's", &cause.reason))
                    }
                    None => Self::Lost(error.to_string()),
                }
            }
            ConnectionError::ConnectionClosed(close)
                if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
            {
                Self::starting()
            }
            ConnectionError::ConnectionClosed(close) => {
                let text = String::from_utf8_lossy(&close.reason);
                match Reason::of_alert(close.error_code, &text) {
                    Some(reason) => Self::RefusedByPeer(Refusal::new(
                        reason,
                        reason.tls_message("this member's", &text),
                    )),
                    None => Self::Lost(error.to_string()),
                }
            }
            ConnectionError::ApplicationClosed(close) => {
                let message = String::from_utf8_lossy(&close.reason);
                match Reason::of_code(close.error_code) {
                    Some(reason) => Self::RefusedByPeer(Refusal::new(reason, message)),
                    None if close.error_code == CODE_DUPLICATE => Self::Duplicate,
                    None => Self::Lost(format!("closed by the peer: {message}")),
                }
            }
            ConnectionError::VersionMismatch
            | ConnectionError::Reset
            | ConnectionError::TimedOut
            | ConnectionError::LocallyClosed
            | ConnectionError::CidsExhausted => Self::Lost(error.to_string()),
        }
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::ConnectionLost(error) => error.into(),
            ReadError::Reset(_)
            | ReadError::ClosedStream
            | ReadError::IllegalOrderedRead
            | ReadError::ZeroRttRejected => Self::Lost(format!("stream error: {error}")),
        }
    }
}

impl From<ReadExactError> for Failure {
    fn from(error: ReadExactError) -> Self {
        match error {
            ReadExactError::FinishedEarly(_) => Self::malformed("truncated stream"),
            ReadExactError::ReadError(error) => error.into(),
        }
    }
}

impl From<WriteError> for Failure {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::ConnectionLost(error) => error.into(),
            WriteError::Stopped(_) | WriteError::ClosedStream | WriteError::ZeroRttRejected => {
                Self::Lost(format!("stream error: {error}"))
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RemoteName {
    Peer(String),
    Address(IpAddr),
}

impl fmt::Display for RemoteName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(name) => f.write_str(name),
            Self::Address(address) => write!(f, "{address}"),
        }
    }
}

type Subject = (RemoteName, &'static str, &'static str);

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(refusal) => write!(f, "refused: {}", refusal.message),
            Self::RefusedByPeer(refusal) => write!(f, "the peer refused: {}", refusal.message),
            Self::Duplicate => f.write_str("duplicate connection"),
            Self::Lost(message) => f.write_str(message),
        }
    }
}

#[derive(Debug)]
pub(super) struct RefusalLog {
    metrics: Arc<PeerMetrics>,
    throttle: LogThrottle<Subject>,
}

impl RefusalLog {
    pub(super) fn new(metrics: Arc<PeerMetrics>) -> Self {
        // Create every series at zero, or Prometheus would miss its first increase.
        for reason in Reason::ALL.map(Reason::label) {
            for by in ["this", "peer"] {
                metrics
                    .refused
                    .get_or_create_owned(&RefusalLabel { reason, by });
            }
        }
        Self {
            metrics,
            throttle: LogThrottle::default(),
        }
    }

    pub(super) fn record(&self, about: RemoteName, failure: &Failure) {
        let (by, refusal) = match failure {
            Failure::Refused(refusal) => ("this", refusal),
            Failure::RefusedByPeer(refusal) => ("peer", refusal),
            Failure::Duplicate | Failure::Lost(_) => return,
        };
        let reason = refusal.reason.label();
        let label = RefusalLabel { reason, by };
        self.metrics.refused.get_or_create(&label).inc();
        if !self.throttle.allow((about.clone(), by, reason)) {
            return;
        }
        let peer = about;
        let message = &refusal.message;
        if by == "this" {
            warn!(%peer, reason, "refused a peer connection: {message}");
        } else {
            warn!(%peer, reason, "a peer refused the connection: {message}");
        }
    }

    pub(super) fn unreachable(&self, peer: &str, cause: &'static str, message: &str) {
        let about = RemoteName::Peer(peer.to_owned());
        if self.throttle.allow((about, "dial", cause)) {
            warn!(peer, cause, "cannot reach a peer: {message}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_codes_round_trip() {
        for reason in Reason::ALL {
            assert_eq!(Reason::of_code(reason.code()), Some(reason));
        }
        for other in [CODE_SHUTDOWN, CODE_DUPLICATE, CODE_UNWANTED, VarInt::MAX] {
            assert_eq!(Reason::of_code(other), None);
        }
    }
}

//! Transport options, limits and timeouts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quorate_core::MemberIdentity;
use quorate_core::membership::ClusterFormat;
use rustls::pki_types::ServerName;

use super::predecessor::Predecessor;

/// How TLS decides which hosts may connect as peers. In either mode, a member is also authenticated
/// by its identity key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerTls {
    /// A self-signed certificate that is generated at startup and never verified. Used for `http`
    /// peer URLs and `--peer-auto-tls`.
    SelfMade,
    /// Certificates from files, which are reloaded when they change.
    Files {
        /// `--peer-cert-file`: this member's certificate and any intermediates, in PEM.
        cert: PathBuf,
        /// `--peer-key-file`: its private key, in PEM.
        key: PathBuf,
        /// `--peer-trusted-ca-file`: the CAs that may sign peer certificates, in PEM. Defaults to
        /// the system's CAs.
        trusted_ca: Option<PathBuf>,
        /// `--peer-client-cert-auth`: requires a certificate on incoming connections. Setting
        /// `trusted_ca` or `allowed_cn` implies it.
        client_cert_auth: bool,
        /// `--peer-cert-allowed-cn`: the common name that the certificate of every peer must have.
        allowed_cn: Option<String>,
    },
}

/// Further settings for [`PeerTls::Files`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerTlsOptions {
    /// `--peer-crl-file`: revoked peer certificates.
    pub crl: Option<PathBuf>,
    /// `--peer-cert-allowed-hostname`: a host that every peer certificate must be valid for.
    pub allowed_host: Option<ServerName<'static>>,
    /// `--peer-client-cert-file` and `--peer-client-key-file`: used for outgoing connections.
    pub client_pair: Option<(PathBuf, PathBuf)>,
}

#[derive(Clone, Debug)]
pub(crate) struct TransportOptions {
    /// The UDP addresses to listen on. Port 0 picks a free port. A loopback address that the system
    /// lacks is skipped, provided that another address remains.
    pub(crate) listen: Vec<SocketAddr>,
    pub(crate) tls: PeerTls,
    pub(crate) tls_options: PeerTlsOptions,
    pub(crate) token: String,
    /// This member. Its disk ID and key must match its `Identity`.
    pub(crate) me: MemberIdentity,
    /// The other initial members and their peer URLs. Empty unless this member is bootstrapping.
    pub(crate) peers: BTreeMap<String, Vec<String>>,
    pub(crate) format_max: ClusterFormat,
    /// `None` unless this cluster was forced from a survivor.
    pub(crate) predecessor: Option<Predecessor>,
    pub(crate) limits: Limits,
}

impl TransportOptions {
    pub(crate) fn new(
        listen: Vec<SocketAddr>,
        tls: PeerTls,
        token: String,
        me: MemberIdentity,
    ) -> Self {
        Self {
            listen,
            tls,
            tls_options: PeerTlsOptions::default(),
            token,
            me,
            peers: BTreeMap::new(),
            format_max: ClusterFormat::MAX,
            predecessor: None,
            limits: Limits::default(),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Limits {
    pub(crate) queue_messages: usize,
    /// Approximate bytes queued per peer and lane. Further messages are dropped, but an empty queue
    /// accepts a message of any size.
    pub(crate) queue_bytes: usize,
    /// Bytes from one peer that may wait for the driver. At the limit, reading from that peer
    /// stops, which applies backpressure to its sender.
    pub(crate) receive_budget_bytes: usize,
    /// Unauthenticated connections. Above half of this, new ones must validate their address first.
    /// At the limit, a new one evicts that of a host with at least two more, or is refused.
    pub(crate) handshakes: usize,
    /// The time from a connection's first packet until it must be authenticated.
    pub(crate) hello_timeout: Duration,
    pub(crate) dial_timeout: Duration,
    /// The backoff after the first failed dial. It doubles with each further failure.
    pub(crate) dial_pause_min: Duration,
    /// The maximum backoff, and how long a connection must last for the backoff to be reset.
    pub(crate) dial_pause_max: Duration,
    pub(crate) keep_alive: Duration,
    pub(crate) idle_max: Duration,
    pub(crate) files_poll: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            queue_messages: 4096,
            queue_bytes: 32 << 20,
            receive_budget_bytes: 32 << 20,
            handshakes: 128,
            hello_timeout: Duration::from_secs(5),
            dial_timeout: Duration::from_secs(2),
            dial_pause_min: Duration::from_millis(50),
            dial_pause_max: Duration::from_secs(1),
            keep_alive: Duration::from_secs(1),
            idle_max: Duration::from_secs(5),
            files_poll: Duration::from_secs(1),
        }
    }
}

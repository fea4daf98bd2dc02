//! Builds the HTTP client for members from TLS files and timeouts. A `Reloader` makes a new one
//! whenever the files' contents have changed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use quorate_tls::{AnyServer, PemFile, Source, Verifier};
use quorate_util::tcp::{KEEPALIVE, KEEPALIVE_RETRIES};
use rustls::{ALL_VERSIONS, ClientConfig, SupportedProtocolVersion};

use crate::dial::Dialer;
use crate::http1::{self, Hosts, HttpClient, carrier as build_http_client};

/// The TLS files for connecting to members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// The client certificate and its key, in PEM.
    pub pair: Option<(PathBuf, PathBuf)>,
    /// The CAs that may sign members' certificates, in PEM. Defaults to the system's CAs.
    pub trusted_ca: Option<PathBuf>,
}

/// TLS files and timeouts for connections to members.
#[derive(Debug)]
pub struct Connector {
    /// The TLS files.
    pub trust: Trust,
    /// The TLS versions to offer.
    pub tls_versions: Vec<&'static SupportedProtocolVersion>,
    /// Limit for establishing a connection.
    pub dial_timeout: Option<Duration>,
    /// Limit for sent data to be acknowledged.
    pub write_timeout: Option<Duration>,
}

/// Reads the files of `trust` once, for a client that does not reload them.
pub fn tls_config(trust: &Trust) -> Result<ClientConfig, String> {
    let verifier = Verifier::new(&PemFile::read_ca(trust.trusted_ca.as_deref(), "--ca-file")?)?;
    config_with(verifier, trust)
}

/// Like [`tls_config`], but accepts any server certificate.
pub fn unverified_tls_config(trust: &Trust) -> Result<ClientConfig, String> {
    let mut config = config_with(Verifier::default(), trust)?;
    let verifier = Arc::new(AnyServer::default());
    config.dangerous().set_certificate_verifier(verifier);
    Ok(config)
}

fn config_with(verifier: Verifier, trust: &Trust) -> Result<ClientConfig, String> {
    let pair = match &trust.pair {
        Some((cert, key)) => Some(PemFile::read(cert)?.with_key(&PemFile::read(key)?)?),
        None => None,
    };
    http1::tls_config(verifier, pair, ALL_VERSIONS)
}

/// The contents of the TLS files at one reading, which the next reading is compared with.
#[derive(PartialEq, Eq)]
#[expect(missing_debug_implementations, reason = "it holds a private key")]
pub struct Read {
    /// `None` if no CA file was given and the system's bundle cannot be read.
    trusted_ca: Option<PemFile>,
    pair: Option<[PemFile; 2]>,
}

impl Source for Connector {
    type Read = Read;
    type Made = HttpClient;

    fn name(&self) -> &'static str {
        "TLS files for requests to members"
    }

    fn read(&self) -> Result<Read, String> {
        let Trust { trusted_ca, pair } = &self.trust;
        let trusted_ca = match PemFile::read_ca(trusted_ca.as_deref(), "--trusted-ca-file") {
            // A missing system CA bundle is acceptable, because the members may not use TLS.
            Err(_) if trusted_ca.is_none() => None,
            found => Some(found?),
        };
        let pair = match pair {
            Some((cert, key)) => Some([PemFile::read(cert)?, PemFile::read(key)?]),
            None => None,
        };
        Ok(Read { trusted_ca, pair })
    }

    fn make(&self, read: &Read) -> Result<HttpClient, String> {
        let verifier = match &read.trusted_ca {
            Some(trusted_ca) => Verifier::new(trusted_ca)?,
            None => Verifier::default(),
        };
        let pair = match &read.pair {
            Some([cert, key]) => Some(cert.with_key(key)?),
            None => None,
        };
        build_http_client(self.dialer(), verifier, pair, &self.tls_versions)
    }
}

impl Connector {
    pub(crate) fn dialer(&self) -> Dialer {
        let mut http = HttpConnector::new_with_resolver(Hosts::default());
        http.set_connect_timeout(self.dial_timeout);
        // Drop the connection if sent data stays unacknowledged this long; see `tcp(7)`.
        #[cfg(target_os = "linux")]
        http.set_tcp_user_timeout(self.write_timeout);
        http.set_keepalive(Some(KEEPALIVE));
        http.set_keepalive_interval(Some(KEEPALIVE));
        http.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
        http.set_nodelay(true);
        Dialer::for_members(http)
    }
}

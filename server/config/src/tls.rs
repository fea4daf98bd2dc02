//! Validates the client TLS flags.

use std::path::PathBuf;

use quorate_runtime::{PeerTls, PeerTlsOptions};
use quorate_util::endpoint::uses_tls;
use rustls::crypto::ring::ALL_CIPHER_SUITES;
use rustls::pki_types::ServerName;
use rustls::version::{TLS12, TLS13};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};

use super::UsageError;
use super::flags::Flags;
use super::proxy;
use super::urls::{Listen, host, is_wildcard};
use super::values::items;
use super::warnings::Warnings;

/// The TLS configuration for client listeners.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientTls {
    /// `--cert-file` and `--key-file`, in PEM. `None` for `--auto-tls`, which generates a
    /// certificate and keeps it in the data directory.
    pub pair: Option<(PathBuf, PathBuf)>,
    /// The hosts of the advertised `https` URLs, for which the certificate must be valid.
    pub hosts: Vec<ServerName<'static>>,
    /// `--trusted-ca-file`: the CAs that may sign client certificates, in PEM.
    pub trusted_ca: Option<PathBuf>,
    /// `--client-cert-auth`: the common name of a client's certificate is its user.
    pub client_cert_auth: bool,
    /// `--client-cert-allowed-hostname`.
    pub allowed_host: Option<ServerName<'static>>,
    /// `--client-crl-file`.
    pub revoked: Option<PathBuf>,
    /// The allowed cipher suites: those of `--cipher-suites`, or all.
    pub cipher_suites: Vec<SupportedCipherSuite>,
}

impl ClientTls {
    pub(super) fn check(
        flags: &Flags,
        listen: &[Listen],
        metrics: &[Listen],
        advertised: &[String],
        warnings: &mut Warnings,
    ) -> Result<Option<Self>, UsageError> {
        let ca_file = flags.path("ca-file");
        let auto_tls = flags.is_on("auto-tls");
        let tls = Self {
            pair: pair(flags, "")?,
            hosts: advertised
                .iter()
                .filter_map(|url| secure_host(url))
                .collect(),
            client_cert_auth: flags.is_on("client-cert-auth") || ca_file.is_some(),
            trusted_ca: flags.path("trusted-ca-file").or(ca_file),
            allowed_host: flags.read_given("client-cert-allowed-hostname", host_name)?,
            revoked: flags.path("client-crl-file"),
            cipher_suites: cipher_suites(flags, warnings)?,
        };
        let is_given = tls.pair.is_some();
        if !listen.iter().chain(metrics).any(Listen::is_https) {
            let is_proxy = proxy::is_wanted(flags);
            // A proxy uses this CA to verify members, so it is no restriction on clients.
            let trusted_ca = tls.trusted_ca.clone().filter(|_| !is_proxy);
            if let Some(flag) = (Self { trusted_ca, ..tls }).restriction() {
                return Err(UsageError::new(format!(
                    "--{flag} would protect nothing: --listen-client-urls is http; use https \
                     URLs there and in --advertise-client-urls"
                )));
            }
            if !is_proxy && is_given || auto_tls || flags.is_given("cipher-suites") {
                let text = "client URLs are http, so the client TLS flags are not used";
                warnings.push(text.to_owned());
            }
            return Ok(None);
        }
        if !is_given && !auto_tls {
            return Err(UsageError::new(
                "--listen-client-urls is https: set --cert-file and --key-file, or --auto-tls",
            ));
        }
        if is_given && auto_tls {
            warnings.push("ignoring --auto-tls because --cert-file is set".to_owned());
        }
        if let Some(flag) = tls.restriction() {
            if tls.trusted_ca.is_none() {
                return Err(UsageError::new(format!(
                    "--{flag} would admit clients with a certificate from any of the system's \
                     CAs; set --trusted-ca-file to the CA of your clients"
                )));
            }
            let is_open = |it: &&Listen| it.serves_keys && !it.is_https() && !it.is_loopback();
            if let Some(Listen { url, .. }) = listen.iter().find(is_open) {
                warnings.push(format!(
                    "--{flag} does not protect {url}, where clients need no certificate"
                ));
            }
        }
        Ok(Some(tls))
    }

    /// The TLS configuration for the TCP listener on peer URLs. `None` without certificate files,
    /// because no client could verify a generated certificate.
    #[must_use]
    pub fn for_peers(tls: &PeerTls) -> Option<Self> {
        let PeerTls::Files {
            cert,
            key,
            trusted_ca,
            client_cert_auth,
            allowed_cn,
        } = tls
        else {
            return None;
        };
        Some(Self {
            pair: Some((cert.clone(), key.clone())),
            hosts: Vec::new(),
            trusted_ca: trusted_ca.clone(),
            client_cert_auth: *client_cert_auth || allowed_cn.is_some(),
            allowed_host: None,
            revoked: None,
            cipher_suites: ALL_CIPHER_SUITES.to_vec(),
        })
    }

    /// Whether clients must present a certificate.
    #[must_use]
    pub fn asks(&self) -> bool {
        self.restriction().is_some()
    }

    fn restriction(&self) -> Option<&'static str> {
        first_given([
            ("client-cert-auth", self.client_cert_auth),
            ("trusted-ca-file", self.trusted_ca.is_some()),
            ("client-crl-file", self.revoked.is_some()),
            ("client-cert-allowed-hostname", self.allowed_host.is_some()),
        ])
    }
}

pub(super) fn first_given<const N: usize>(
    flags: [(&'static str, bool); N],
) -> Option<&'static str> {
    let mut flags = flags.into_iter();
    flags.find_map(|(flag, given)| given.then_some(flag))
}

/// The certificate and key flags with the prefix `prefix`, which must be set together.
pub(super) fn pair(flags: &Flags, prefix: &str) -> Result<Option<(PathBuf, PathBuf)>, UsageError> {
    let file = |which| flags.path(&format!("{prefix}{which}-file"));
    let incomplete_pair = |given, missing| {
        let text = format!("--{prefix}{given}-file needs --{prefix}{missing}-file");
        Err(UsageError::new(text))
    };
    match (file("cert"), file("key")) {
        (Some(cert), Some(key)) => Ok(Some((cert, key))),
        (Some(_), None) => incomplete_pair("cert", "key"),
        (None, Some(_)) => incomplete_pair("key", "cert"),
        (None, None) => Ok(None),
    }
}

fn secure_host(url: &str) -> Option<ServerName<'static>> {
    if !uses_tls(url) || is_wildcard(url) {
        return None;
    }
    ServerName::try_from(host(url).to_owned()).ok()
}

fn host_name(text: &str) -> Result<ServerName<'static>, String> {
    if text.contains(',') {
        return Err("only one host is supported; add a shared name to the certificates".to_owned());
    }
    ServerName::try_from(text.to_owned()).map_err(|_| "expected a host or an address".to_owned())
}

/// The peer TLS flags that [`PeerTls`] has no fields for.
pub(super) fn peer_options(flags: &Flags) -> Result<PeerTlsOptions, UsageError> {
    Ok(PeerTlsOptions {
        crl: flags.path("peer-crl-file"),
        allowed_host: flags.read_given("peer-cert-allowed-hostname", host_name)?,
        client_pair: pair(flags, "peer-client-")?,
    })
}

pub(super) fn versions(
    flags: &Flags,
) -> Result<Vec<&'static SupportedProtocolVersion>, UsageError> {
    let min: usize = flags.one_of("tls-min-version", [0, 1]);
    let max = flags.one_of("tls-max-version", [0, 1]);
    if min > max {
        return Err(UsageError::new(
            "--tls-min-version=TLS1.3 is above --tls-max-version=TLS1.2",
        ));
    }
    Ok([&TLS12, &TLS13][min..=max].to_vec())
}

/// Parses `--cipher-suites`. As in etcd, naming only TLS 1.2 suites leaves all TLS 1.3 suites
/// enabled, since those are all secure. If any TLS 1.3 suite is named, only the named ones are.
fn cipher_suites(
    flags: &Flags,
    warnings: &mut Warnings,
) -> Result<Vec<SupportedCipherSuite>, UsageError> {
    if !flags.is_given("cipher-suites") {
        return Ok(ALL_CIPHER_SUITES.to_vec());
    }
    let list = flags.text("cipher-suites");
    let named: Vec<_> = items(list).collect();
    let is_named = |suite: &&SupportedCipherSuite| named.iter().any(|name| has_name(suite, name));
    let mut chosen: Vec<_> = ALL_CIPHER_SUITES.iter().filter(is_named).copied().collect();
    let is_unknown = |name: &&str| !chosen.iter().any(|suite| has_name(suite, name));
    let unknown: Vec<_> = named.iter().copied().filter(is_unknown).collect();
    if chosen.is_empty() {
        let all: Vec<_> = ALL_CIPHER_SUITES.iter().map(name).collect();
        return Err(UsageError::new(format!(
            "--cipher-suites={list}: no supported suite; choose from {}",
            all.join(",")
        )));
    }
    if !unknown.is_empty() {
        let unknown = unknown.join(" ");
        warnings.push(format!(
            "--cipher-suites: ignoring unsupported suites: {unknown}"
        ));
    }
    if !chosen.iter().any(|suite| suite.tls13().is_some()) {
        chosen.extend(
            ALL_CIPHER_SUITES
                .iter()
                .filter(|suite| suite.tls13().is_some()),
        );
    }
    Ok(chosen)
}

fn has_name(suite: &SupportedCipherSuite, wanted: &str) -> bool {
    let name = name(suite);
    // Go's legacy names for some suites omit the hash.
    name == wanted || name.strip_suffix("_SHA256") == Some(wanted)
}

fn name(suite: &SupportedCipherSuite) -> String {
    let name = suite.suite().as_str().unwrap_or_default();
    name.replace("TLS13_", "TLS_")
}

pub(super) fn check_http3(flags: &Flags, listen: &[Listen]) -> Result<(), UsageError> {
    if !flags.is_on("http3") {
        return Ok(());
    }
    if !listen
        .iter()
        .any(|url| url.is_https() && url.socket_path().is_none())
    {
        return Err(UsageError::new(
            "--http3 needs an https URL in --listen-client-urls, because QUIC always uses TLS",
        ));
    }
    if !versions(flags)?.contains(&&TLS13) {
        return Err(UsageError::new(
            "--http3 needs TLS 1.3; raise --tls-max-version",
        ));
    }
    Ok(())
}

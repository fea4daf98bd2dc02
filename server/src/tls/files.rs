//! Builds the TLS server configuration from certificate, key, CA and CRL files.

use std::path::PathBuf;
use std::sync::Arc;

use quorate_runtime::tls::{Checked, PemFile, Source, Whose, provider};
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use tracing::warn;

use super::H2;
use crate::config::ClientTls;

/// Where the certificates come from, and what is done with them.
#[derive(Debug)]
pub(super) struct Files {
    pub(super) tls: ClientTls,
    cert: PathBuf,
    key: PathBuf,
}

/// The files as they were read.
#[derive(PartialEq, Eq)]
pub(super) struct Read {
    cert: PemFile,
    key: PemFile,
    trusted_ca: Option<PemFile>,
    revoked: Option<PemFile>,
}

/// What a handshake needs.
pub(super) struct Serving {
    pub(super) config: Arc<ServerConfig>,
    /// The certificate that clients see.
    pub(super) cert: CertificateDer<'static>,
}

impl Files {
    pub(super) fn new(tls: ClientTls, (cert, key): (PathBuf, PathBuf)) -> Self {
        Self { tls, cert, key }
    }

    /// Who decides about the certificates of clients, if they must show one.
    fn check(&self, read: &Read) -> Result<Option<Arc<dyn ClientCertVerifier>>, String> {
        let Some(trusted_ca) = &read.trusted_ca else {
            return Ok(None);
        };
        let roots = Arc::new(trusted_ca.roots()?);
        let mut inner = WebPkiClientVerifier::builder_with_provider(roots, provider());
        if let Some(revoked) = &read.revoked {
            // As in etcd, a CA without a list has revoked nothing.
            let lists = revoked.revocations()?;
            inner = inner.with_crls(lists).allow_unknown_revocation_status();
        }
        // The CAs have been looked at, so the list is wrong where there is one.
        let inner = inner.build().map_err(|error| match &read.revoked {
            Some(revoked) => revoked.wrong(format_args!(
                "{error}; it must be of version 2, which has a number (crlnumber of openssl ca)"
            )),
            None => trusted_ca.wrong(error),
        })?;
        let anybodys = || Whose::Anybodys;
        let whose = self.tls.allowed_host.clone();
        let whose = whose.map_or_else(anybodys, Whose::Host);
        Ok(Some(Arc::new(Checked { whose, inner })))
    }

    /// Says what clients will not like about the certificate. It is served all the same: some do
    /// not mind, and the files can be replaced without a restart.
    fn warn_of(&self, file: &PemFile, cert: &CertificateDer<'_>) {
        let Ok((_, parsed)) = x509_parser::parse_x509_certificate(cert) else {
            return;
        };
        let validity = parsed.validity();
        if !validity.is_valid() {
            let (from, to) = (validity.not_before, validity.not_after);
            let why = format!(
                "clients will refuse this certificate, which is valid from {from} to {to}; renew \
                 it or check the clock"
            );
            warn!("{}", file.wrong(why));
        }
        if !matches!(parsed.subject_alternative_name(), Ok(Some(_))) {
            let why = "clients will refuse this certificate, which has no subject alternative \
                       names; reissue it for all hosts in --advertise-client-urls";
            warn!("{}", file.wrong(why));
            return;
        }
        let Ok(parsed) = ParsedCertificate::try_from(cert) else {
            return;
        };
        let mut checks = self
            .tls
            .hosts
            .iter()
            .map(|host| verify_server_name(&parsed, host));
        if let Some(Err(error)) = checks.find(Result::is_err) {
            let why = format!("does not cover a host in --advertise-client-urls: {error}");
            warn!("{}", file.wrong(why));
        }
    }
}

impl Source for Files {
    type Read = Read;
    type Made = Serving;

    fn name(&self) -> &'static str {
        "client TLS files"
    }

    fn read(&self) -> Result<Read, String> {
        let trusted_ca = self.tls.trusted_ca.as_deref();
        let trusted_ca = || PemFile::read_ca(trusted_ca, "--trusted-ca-file");
        let revoked = self.tls.revoked.as_deref();
        Ok(Read {
            cert: PemFile::read(&self.cert)?,
            key: PemFile::read(&self.key)?,
            trusted_ca: self.tls.asks().then(trusted_ca).transpose()?,
            revoked: revoked.map(PemFile::read).transpose()?,
        })
    }

    fn make(&self, read: &Read) -> Result<Serving, String> {
        let certs = read.cert.certificates()?;
        let cert = certs[0].clone();
        let provider = CryptoProvider {
            cipher_suites: self.tls.cipher_suites.clone(),
            ..rustls::crypto::ring::default_provider()
        };
        let builder = ServerConfig::builder_with_provider(Arc::new(provider));
        let builder = builder.with_safe_default_protocol_versions();
        let builder = builder.map_err(|e| format!("--cipher-suites: {e}"))?;
        let check = self.check(read)?;
        let asks = check.is_some();
        let builder = match check {
            Some(check) => builder.with_client_cert_verifier(check),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder
            .with_single_cert(certs, read.key.key()?)
            .map_err(|e| read.cert.wrong_with(&read.key, &e))?;
        config.alpn_protocols = vec![H2.to_vec(), b"http/1.1".to_vec()];
        if asks {
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        self.warn_of(&read.cert, &cert);
        Ok(Serving {
            config: Arc::new(config),
            cert,
        })
    }
}

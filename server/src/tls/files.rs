//! Builds the TLS server configuration from certificate, key, CA and CRL files.

use std::path::PathBuf;
use std::sync::Arc;

use quorate_health::status::Trust;
use quorate_tls::{NameRule, PemFile, Source, Verifier, provider, verify_host};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ServerConfig, SupportedCipherSuite, SupportedProtocolVersion};
use tracing::warn;

use super::H2;
use super::refused::RecordingVerifier;
use super::server_name::{RestoringVerifier, restoring_suite};
use crate::config::ClientTls;
use crate::sync::lock;
use crate::telemetry::tls_record::TlsRecord;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Audience {
    Clients,
    Peers,
}

impl Audience {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Clients => "client",
            Self::Peers => "peer",
        }
    }

    pub(super) const fn ca_flag(self) -> &'static str {
        match self {
            Self::Clients => "--trusted-ca-file",
            Self::Peers => "--peer-trusted-ca-file",
        }
    }
}

#[derive(Debug)]
pub(super) struct Files {
    pub(super) tls: ClientTls,
    pub(super) audience: Audience,
    pub(super) versions: Vec<&'static SupportedProtocolVersion>,
    pub(super) cert: PathBuf,
    pub(super) key: PathBuf,
    pub(super) record: Arc<TlsRecord>,
}

#[derive(PartialEq, Eq)]
pub(super) struct Read {
    cert: PemFile,
    key: PemFile,
    trusted_ca: Option<PemFile>,
    revoked: Option<PemFile>,
}

pub(super) struct Serving {
    pub(super) config: Arc<ServerConfig>,
    /// For a client whose invalid server name is hidden from rustls. See `super::server_name`.
    pub(super) config_for_hidden_name: Arc<ServerConfig>,
    pub(super) cert: CertificateDer<'static>,
    pub(super) verifier: Option<Arc<RecordingVerifier>>,
}

impl Files {
    fn verifier(&self, read: &Read) -> Result<Option<RecordingVerifier>, String> {
        let Some(trusted_ca) = &read.trusted_ca else {
            return Ok(None);
        };
        let verifier = Verifier::new(trusted_ca)?.with_crls(read.revoked.as_ref())?;
        let host = self.tls.allowed_host.clone().map(NameRule::Host);
        Ok(Some(RecordingVerifier {
            inner: verifier.with_names(host),
            record: Arc::clone(&self.record),
        }))
    }

    fn config(
        &self,
        read: &Read,
        cipher_suites: Vec<SupportedCipherSuite>,
        verifier: Option<Arc<dyn ClientCertVerifier>>,
    ) -> Result<Arc<ServerConfig>, String> {
        let provider = CryptoProvider {
            cipher_suites,
            ..Arc::unwrap_or_clone(provider())
        };
        let builder = ServerConfig::builder_with_provider(Arc::new(provider));
        let builder = builder.with_protocol_versions(&self.versions);
        let builder = builder.map_err(|e| format!("--cipher-suites and --tls-max-version: {e}"))?;
        let verifies_clients = verifier.is_some();
        let builder = match verifier {
            Some(verifier) => builder.with_client_cert_verifier(verifier),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(read.cert.with_key(&read.key)?);
        config.alpn_protocols = vec![H2.to_vec(), b"http/1.1".to_vec()];
        if verifies_clients {
            // A resumed session would skip the checks for an expired or revoked certificate.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Ok(Arc::new(config))
    }

    /// Warns about defects that clients may reject. The certificate is still used, because some
    /// clients do not verify it and it can be replaced without a restart.
    fn warn_about_defects(&self, file: &PemFile, cert: &CertificateDer<'_>) {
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
        let mut checks = self
            .tls
            .hosts
            .iter()
            .map(|host| verify_host(cert, &host.to_str()));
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
        match self.audience {
            Audience::Clients => "client TLS files",
            Audience::Peers => "peer TLS files (TCP)",
        }
    }

    fn read(&self) -> Result<Read, String> {
        let trusted_ca = self.tls.trusted_ca.as_deref();
        let trusted_ca = || PemFile::read_ca(trusted_ca, self.audience.ca_flag());
        let revoked = self.tls.revoked.as_deref();
        Ok(Read {
            cert: PemFile::read(&self.cert)?,
            key: PemFile::read(&self.key)?,
            trusted_ca: self.tls.asks().then(trusted_ca).transpose()?,
            revoked: PemFile::read_crl(revoked, self.tls.trusted_ca.as_deref())?,
        })
    }

    fn make(&self, read: &Read) -> Result<Serving, String> {
        self.serving(read, None)
    }

    fn remake(&self, read: &Read, current: &Serving) -> Result<Serving, String> {
        self.serving(read, current.verifier.as_deref())
    }
}

impl Files {
    fn serving(&self, read: &Read, earlier: Option<&RecordingVerifier>) -> Result<Serving, String> {
        let certs = read.cert.certificates()?;
        let cert = certs[0].clone();
        let verifier = self.verifier(read)?.map(Arc::new);
        if let Some((new, earlier)) = verifier.as_ref().zip(earlier) {
            new.inner.keeps_revocations_of(&earlier.inner)?;
        }
        let dynamic = verifier.clone().map(|it| it as Arc<dyn ClientCertVerifier>);
        let suites = &self.tls.cipher_suites;
        let config = self.config(read, suites.clone(), dynamic.clone())?;
        let config_for_hidden_name = self.config(
            read,
            suites.iter().filter_map(restoring_suite).collect(),
            dynamic.map(|it| Arc::new(RestoringVerifier(it)) as _),
        )?;
        self.warn_about_defects(&read.cert, &cert);
        // Nothing can fail from here on, so these files take effect. The system's CA bundle is left
        // out, because it may rightly differ between machines.
        let bundle = self.tls.trusted_ca.as_ref().and(read.trusted_ca.as_ref());
        let trust = bundle.map(|it| Trust::of(it, read.revoked.as_ref(), Some(&cert)));
        *lock(&self.record.loaded) = trust;
        Ok(Serving {
            config,
            config_for_hidden_name,
            cert,
            verifier,
        })
    }
}

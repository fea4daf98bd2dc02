//! TLS configuration for peers: self-signed at startup, or loaded from files and reloaded.
//!
//! A certificate admits a host to the cluster's network; the hello identifies the member. Sessions
//! are never resumed, so a replaced certificate is not trusted again.

use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, VerifierBuilderError, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{DigitallySignedStruct, SignatureScheme};

use super::options::PeerTls;
use crate::tls::{Checked, PemFile, Renewed, Source, Whose, provider};

/// What both sides must speak.
pub(super) const ALPN: &[u8] = b"quorate/1";

/// The TLS part of both directions.
#[derive(Clone)]
pub(super) struct Sides {
    pub(super) client: Arc<QuicClientConfig>,
    pub(super) server: Arc<QuicServerConfig>,
}

/// What new connections use, replaced when the files change.
#[derive(Debug)]
pub(super) struct Credentials(Renewed<Certificates>);

impl Credentials {
    /// Makes or reads them.
    ///
    /// # Errors
    /// Which file is wrong, and how.
    pub(super) fn load(tls: PeerTls) -> Result<Self, String> {
        Renewed::load(Certificates(tls)).map(Self)
    }

    pub(super) fn sides(&self) -> Sides {
        Sides::clone(&self.0.current())
    }

    /// Whether there is anything that may change.
    pub(super) fn are_files(&self) -> bool {
        self.0.source().0 != PeerTls::SelfMade
    }

    /// Reads the files again, which blocks, and tells what is new.
    pub(super) fn refresh(&self) -> Option<Sides> {
        self.0.refresh().map(|sides| Sides::clone(&sides))
    }
}

/// Where the certificates come from.
#[derive(Debug)]
struct Certificates(PeerTls);

/// The files as they were read, and what is done with them.
#[derive(PartialEq, Eq)]
struct Material {
    cert: PemFile,
    key: PemFile,
    trusted_ca: PemFile,
    /// Whether whoever connects must show a certificate.
    asks: bool,
    whose: Whose,
}

impl Source for Certificates {
    /// Nothing where there are no files.
    type Read = Option<Material>;
    type Made = Sides;

    fn name(&self) -> &'static str {
        "TLS files for peers"
    }

    fn read(&self) -> Result<Option<Material>, String> {
        match &self.0 {
            PeerTls::SelfMade => Ok(None),
            PeerTls::Files {
                cert,
                key,
                trusted_ca,
                client_cert_auth,
                allowed_cn,
            } => Ok(Some(Material {
                cert: PemFile::read(cert)?,
                key: PemFile::read(key)?,
                trusted_ca: PemFile::read_ca(trusted_ca.as_deref(), "--peer-trusted-ca-file")?,
                asks: trusted_ca.is_some() || *client_cert_auth || allowed_cn.is_some(),
                whose: match allowed_cn {
                    Some(name) => Whose::CommonName(name.clone()),
                    None => Whose::Anybodys,
                },
            })),
        }
    }

    fn make(&self, read: &Option<Material>) -> Result<Sides, String> {
        read.as_ref().map_or_else(self_made, Material::sides)
    }
}

impl Material {
    fn sides(&self) -> Result<Sides, String> {
        let certs = self.cert.certificates()?;
        let key = self.key.key()?;
        let roots = Arc::new(self.trusted_ca.roots()?);
        let wrong_ca = |e: VerifierBuilderError| self.trusted_ca.wrong(e);
        let wrong_pair = |e: rustls::Error| self.cert.wrong_with(&self.key, &e);
        let inner =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider()).build();
        let server_check = Arc::new(Checked {
            whose: self.whose.clone(),
            inner: inner.map_err(wrong_ca)?,
        });
        let client = client_builder()?
            .dangerous()
            .with_custom_certificate_verifier(server_check)
            .with_client_auth_cert(certs.clone(), key.clone_key())
            .map_err(wrong_pair)?;
        let server = server_builder()?;
        let server = if self.asks {
            let inner = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
            server.with_client_cert_verifier(Arc::new(Checked {
                whose: self.whose.clone(),
                inner: inner.map_err(wrong_ca)?,
            }))
        } else {
            server.with_no_client_auth()
        };
        let server = server.with_single_cert(certs, key).map_err(wrong_pair)?;
        finish(client, server)
    }
}

/// A certificate that proves nothing, for peers that check nothing.
fn self_made() -> Result<Sides, String> {
    let what = |e: rcgen::Error| format!("cannot make a certificate: {e}");
    let key = rcgen::KeyPair::generate().map_err(what)?;
    let params = rcgen::CertificateParams::new(vec!["quorate".to_owned()]).map_err(what)?;
    let cert = params.self_signed(&key).map_err(what)?;
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let any = Arc::new(AnyCertificate(provider()));
    let client = client_builder()?
        .dangerous()
        .with_custom_certificate_verifier(any)
        .with_no_client_auth();
    let server = server_builder()?
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .map_err(|e| format!("cannot use the certificate just made: {e}"))?;
    finish(client, server)
}

fn client_builder()
-> Result<rustls::ConfigBuilder<rustls::ClientConfig, rustls::WantsVerifier>, String> {
    let builder = rustls::ClientConfig::builder_with_provider(provider());
    let builder = builder.with_protocol_versions(&[&TLS13]);
    builder.map_err(|e| e.to_string())
}

fn server_builder()
-> Result<rustls::ConfigBuilder<rustls::ServerConfig, rustls::WantsVerifier>, String> {
    let builder = rustls::ServerConfig::builder_with_provider(provider());
    let builder = builder.with_protocol_versions(&[&TLS13]);
    builder.map_err(|e| e.to_string())
}

fn finish(
    mut client: rustls::ClientConfig,
    mut server: rustls::ServerConfig,
) -> Result<Sides, String> {
    client.alpn_protocols = vec![ALPN.to_vec()];
    client.resumption = Resumption::disabled();
    client.enable_early_data = false;
    server.alpn_protocols = vec![ALPN.to_vec()];
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    server.max_early_data_size = 0;
    let client = QuicClientConfig::try_from(client).map_err(|e| e.to_string())?;
    let server = QuicServerConfig::try_from(server).map_err(|e| e.to_string())?;
    Ok(Sides {
        client: Arc::new(client),
        server: Arc::new(server),
    })
}

/// Takes any certificate, but only from who has its key: the handshake itself stays sound.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &self.0.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

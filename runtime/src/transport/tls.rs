//! TLS configuration for peers: self-signed at startup, or loaded from files and reloaded.
//!
//! A certificate admits a host to the cluster's network, and the handshake in [`super::hello`]
//! identifies the member. Sessions are never resumed, so a replaced certificate is not trusted.

use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quorate_tls::{AnyServer, NameRule, PemFile, Reloader, Source, Verifier, provider};
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::NoServerSessionStorage;
use rustls::version::TLS13;

use super::options::{PeerTls, PeerTlsOptions};

pub(super) const ALPN: &[u8] = b"quorate/1";

/// The name in generated certificates, also sent for hosts that are not valid TLS server names.
const PLACEHOLDER_NAME: &str = "quorate";

/// The credential that a member with certificates requires of a peer, besides a signed hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proof {
    Certificate,
    /// The hello must have the key of a member that is listed with `http`. This applies only to
    /// outgoing connections, so the listener is as strict as ever while the schemes are mixed.
    RecordedKey,
}

#[derive(Clone)]
pub(super) struct TlsConfigs {
    pub(super) client: Arc<QuicClientConfig>,
    pub(super) server: Arc<QuicServerConfig>,
    /// What `client` was built from, if it verifies certificates.
    verifying: Option<(Arc<rustls::ClientConfig>, Arc<Verifier>)>,
}

/// The TLS configurations for new connections, replaced when the files change.
#[derive(Debug)]
pub(super) struct Credentials(Reloader<Certificates>);

impl Credentials {
    /// Generates a certificate or reads the files. An error names the file and the problem.
    pub(super) fn load(tls: PeerTls, options: PeerTlsOptions) -> Result<Self, String> {
        Reloader::load(Certificates(tls, options)).map(Self)
    }

    pub(super) fn configs(&self) -> TlsConfigs {
        TlsConfigs::clone(&self.0.current())
    }

    /// The configuration and server name with which to dial `host`. rustls refuses some names that
    /// resolve, such as `etcd.1`; the certificate is still verified against such a name.
    pub(super) fn client_for<'a>(
        &self,
        host: &'a str,
        proof: Proof,
    ) -> (Arc<QuicClientConfig>, &'a str) {
        let configs = self.configs();
        if proof == Proof::Certificate && ServerName::try_from(host).is_ok() {
            return (configs.client, host);
        }
        let Some((config, verifier)) = configs.verifying else {
            return (configs.client, PLACEHOLDER_NAME);
        };
        let mut config = rustls::ClientConfig::clone(&config);
        config.dangerous().set_certificate_verifier(match proof {
            Proof::Certificate => Arc::new(verifier.for_host(host)),
            Proof::RecordedKey => Arc::new(AnyServer::default()),
        });
        let config = QuicClientConfig::try_from(config).expect("only the verifier differs");
        (Arc::new(config), PLACEHOLDER_NAME)
    }

    pub(super) fn is_revoked(&self, connection: &quinn::Connection) -> bool {
        let identity = connection.peer_identity();
        let chain = identity.and_then(|it| it.downcast::<Vec<CertificateDer<'_>>>().ok());
        let checkable = self.configs().verifying.zip(chain);
        checkable.is_some_and(|((_, verifier), chain)| verifier.has_revoked(&chain))
    }

    pub(super) fn are_files(&self) -> bool {
        self.0.source().0 != PeerTls::SelfMade
    }

    /// Rereads the files, and returns the new configurations if they changed. Blocks.
    pub(super) fn refresh(&self) -> Option<TlsConfigs> {
        self.0.refresh().map(|configs| TlsConfigs::clone(&configs))
    }
}

#[derive(Debug)]
struct Certificates(PeerTls, PeerTlsOptions);

#[derive(PartialEq, Eq)]
struct TlsFileContents {
    cert: PemFile,
    key: PemFile,
    trusted_ca: PemFile,
    client_pair: Option<(PemFile, PemFile)>,
    crl: Option<PemFile>,
    requires_certificate: bool,
    names: Vec<NameRule>,
}

impl Source for Certificates {
    /// `None` for a self-signed certificate.
    type Read = Option<TlsFileContents>;
    type Made = TlsConfigs;

    fn name(&self) -> &'static str {
        "peer TLS files"
    }

    fn read(&self) -> Result<Option<TlsFileContents>, String> {
        let Self(
            PeerTls::Files {
                cert,
                key,
                trusted_ca,
                client_cert_auth,
                allowed_cn,
            },
            options,
        ) = self
        else {
            return Ok(None);
        };
        let common_name = allowed_cn.clone().map(NameRule::CommonName);
        let host = options.allowed_host.clone().map(NameRule::Host);
        let names: Vec<_> = common_name.into_iter().chain(host).collect();
        Ok(Some(TlsFileContents {
            cert: PemFile::read(cert)?,
            key: PemFile::read(key)?,
            trusted_ca: PemFile::read_ca(trusted_ca.as_deref(), "--peer-trusted-ca-file")?,
            client_pair: match &options.client_pair {
                Some((cert, key)) => Some((PemFile::read(cert)?, PemFile::read(key)?)),
                None => None,
            },
            crl: PemFile::read_crl(options.crl.as_deref(), trusted_ca.as_deref())?,
            requires_certificate: *client_cert_auth
                || trusted_ca.is_some()
                || options.crl.is_some()
                || !names.is_empty(),
            names,
        }))
    }

    fn make(&self, read: &Option<TlsFileContents>) -> Result<TlsConfigs, String> {
        read.as_ref()
            .map_or_else(self_signed_configs, TlsFileContents::configs)
    }

    fn remake(&self, read: &Self::Read, current: &TlsConfigs) -> Result<TlsConfigs, String> {
        let made = self.make(read)?;
        if let (Some((_, new)), Some((_, old))) = (&made.verifying, &current.verifying) {
            new.keeps_revocations_of(old)?;
        }
        Ok(made)
    }
}

impl TlsFileContents {
    fn configs(&self) -> Result<TlsConfigs, String> {
        let incoming = self.cert.with_key(&self.key)?;
        let outgoing = match &self.client_pair {
            Some((cert, key)) => cert.with_key(key)?,
            None => Arc::clone(&incoming),
        };
        let verifier = Verifier::new(&self.trusted_ca)?.with_crls(self.crl.as_ref())?;
        let verifier = Arc::new(verifier.with_names(self.names.clone()));
        let client = client_builder()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&verifier) as _)
            .with_client_cert_resolver(outgoing);
        let server = if self.requires_certificate {
            server_builder()?.with_client_cert_verifier(Arc::clone(&verifier) as _)
        } else {
            server_builder()?.with_no_client_auth()
        };
        finish(client, server.with_cert_resolver(incoming), Some(verifier))
    }
}

fn self_signed_configs() -> Result<TlsConfigs, String> {
    let description = |e: rcgen::Error| format!("cannot generate a certificate: {e}");
    let key = rcgen::KeyPair::generate().map_err(description)?;
    let params =
        rcgen::CertificateParams::new(vec![PLACEHOLDER_NAME.to_owned()]).map_err(description)?;
    let cert = params.self_signed(&key).map_err(description)?;
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let any = Arc::new(AnyServer::default());
    let client = client_builder()?
        .dangerous()
        .with_custom_certificate_verifier(any)
        .with_no_client_auth();
    let server = server_builder()?
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .map_err(|e| format!("cannot use the generated certificate: {e}"))?;
    finish(client, server, None)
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
    verifier: Option<Arc<Verifier>>,
) -> Result<TlsConfigs, String> {
    client.alpn_protocols = vec![ALPN.to_vec()];
    client.resumption = Resumption::disabled();
    client.enable_early_data = false;
    server.alpn_protocols = vec![ALPN.to_vec()];
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    server.max_early_data_size = 0;
    let verifying = verifier.map(|verifier| (Arc::new(client.clone()), verifier));
    let client = QuicClientConfig::try_from(client).map_err(|e| e.to_string())?;
    let server = QuicServerConfig::try_from(server).map_err(|e| e.to_string())?;
    Ok(TlsConfigs {
        client: Arc::new(client),
        server: Arc::new(server),
        verifying,
    })
}

//! TLS for TCP and HTTP/3 listeners, with certificate reloading.
//!
//! Reloaded files apply to new connections only. Session resumption is disabled when client
//! certificates are required, so that every connection is checked for expiry and revocation.

mod files;
mod quic;
mod refusal;
mod self_signed;

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_runtime::LogThrottle;
use quorate_runtime::tls::{Reloader, common_name};
use rustls::pki_types::CertificateDer;
use rustls::server::Acceptor;
use rustls::{ALL_VERSIONS, SupportedProtocolVersion};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Semaphore, SetOnce};
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tracing::{debug, warn};

use crate::config::ClientTls;
use crate::net::socket::Stream;
pub(crate) use files::Audience;
use files::Files;
use refusal::Refusal;

/// How long a client may take from its first byte to the end of the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Places in the scheduler's queue for handshakes that are about to sign. A signature takes
/// milliseconds, so a burst of clients would otherwise delay Raft heartbeats by seconds.
static SIGNING_TURNS: Semaphore = Semaphore::const_new(16);

/// How long one that was refused may take to hear so.
const PARTING_TIMEOUT: Duration = Duration::from_secs(1);

/// How often the files are looked at.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// HTTP/2, as clients ask for it in the handshake.
const H2: &[u8] = b"h2";

/// The subject common name of the certificate that a client has shown: an extension of each of its
/// requests, where `--client-cert-auth` makes it the client's user. It is empty if the
/// certificate has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommonName(pub Arc<str>);

/// TLS towards clients.
#[derive(Debug)]
pub struct Tls {
    files: Reloader<Files>,
    /// Who was told in the log to have failed, and why.
    throttle: LogThrottle<(IpAddr, String)>,
}

/// What is there once the files were read: those of `--auto-tls` are made when the data directory
/// is this member's.
pub type DeferredTls = Arc<SetOnce<Arc<Tls>>>;

#[doc(hidden)]
pub use DeferredTls as LaterTls;

/// A client after the handshake.
#[derive(Debug)]
pub(crate) struct Secured {
    pub(crate) stream: TlsStream<Stream>,
    pub(crate) is_http_2: bool,
    pub(crate) name: Option<CommonName>,
}

/// A TLS file is missing or invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

impl Tls {
    /// Reads the files, which blocks. A certificate of `--auto-tls` is in `data_dir`, and is made
    /// there if it is not.
    ///
    /// # Errors
    /// Which file is wrong, and how.
    pub fn load(tls: &ClientTls, data_dir: &Path) -> Result<Self, TlsError> {
        Self::load_for(Audience::Clients, tls, ALL_VERSIONS, data_dir)
    }

    /// Like [`Tls::load`], for either kind of listener and only the given protocol versions.
    pub(crate) fn load_for(
        audience: Audience,
        tls: &ClientTls,
        versions: &[&'static SupportedProtocolVersion],
        data_dir: &Path,
    ) -> Result<Self, TlsError> {
        let pair = match &tls.pair {
            Some(pair) => Ok(pair.clone()),
            None => self_signed::pair(data_dir, &tls.hosts),
        };
        let files = pair.and_then(|(cert, key)| {
            Reloader::load(Files {
                tls: tls.clone(),
                audience,
                versions: versions.to_vec(),
                cert,
                key,
            })
        });
        Ok(Self {
            files: files.map_err(|error| TlsError(format!("{} TLS: {error}", audience.name())))?,
            throttle: LogThrottle::default(),
        })
    }

    /// Whether every client must present a trusted certificate.
    pub(crate) fn requires_certificate(&self) -> bool {
        self.files.source().tls.asks()
    }

    /// Looks at the files again and again, and at once on SIGHUP.
    pub(crate) async fn refresh_for_ever(self: Arc<Self>) {
        let mut ticks = interval(LOOK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut asked = signal(SignalKind::hangup()).ok();
        loop {
            let asked = async {
                match &mut asked {
                    Some(asked) => asked.recv().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = ticks.tick() => {}
                _ = asked => {}
            }
            let tls = Arc::clone(&self);
            // A panic was reported where it happened.
            let _ = spawn_blocking(move || tls.files.refresh()).await;
        }
    }

    /// The handshake with a client that has sent the first byte of one. Who fails is told why, and
    /// so is the log.
    pub(crate) async fn accept(&self, stream: Stream) -> Option<Secured> {
        // This fails if the client has already disconnected.
        let [here, client] = stream.ips().ok()?;
        match timeout(HANDSHAKE_TIMEOUT, self.handshake(stream, here)).await {
            Ok(Ok(secured)) => return Some(secured),
            Ok(Err(refusal)) => self.tell(client, &refusal),
            Err(_) => self.tell(client, &Refusal::slow(HANDSHAKE_TIMEOUT)),
        }
        None
    }

    async fn handshake(&self, stream: Stream, here: IpAddr) -> Result<Secured, Refusal> {
        let audience = self.files.source().audience;
        let broken = |error: io::Error| Refusal::new(&error, audience, None);
        let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await;
        let begun = begun.map_err(broken)?;
        // An address is never named, so it is the one that was connected to.
        let asked = begun.client_hello().server_name().map(str::to_owned);
        let asked = asked.unwrap_or_else(|| here.to_string());
        let turn = SIGNING_TURNS.acquire().await;
        yield_now().await;
        // The signature is made before the next suspension. Slow clients hold no turn.
        drop(turn);
        let serving = self.files.current();
        let finishing = begun.into_stream(Arc::clone(&serving.config));
        let stream = match finishing.into_fallible().await {
            Ok(stream) => stream,
            Err((error, stream)) => {
                let refusal = Refusal::new(&error, audience, Some((&asked, &serving.cert)));
                part(stream).await;
                return Err(refusal);
            }
        };
        let (_, session) = stream.get_ref();
        let name = self.user(session.peer_certificates().unwrap_or_default());
        Ok(Secured {
            is_http_2: session.alpn_protocol() == Some(H2),
            name,
            stream,
        })
    }

    /// The user that a verified certificate chain identifies under `--client-cert-auth`.
    fn user(&self, chain: &[CertificateDer<'_>]) -> Option<CommonName> {
        let cert = chain
            .first()
            .filter(|_| self.files.source().tls.client_cert_auth)?;
        Some(CommonName(common_name(cert).unwrap_or_default().into()))
    }

    fn tell(&self, client: IpAddr, refusal: &Refusal) {
        let Refusal { reason, words } = refusal;
        let audience = self.files.source().audience.name();
        // One cause must not hide another. Messages differ in their details, such as the time.
        let cause = words.chars().take_while(|&c| c != ':').take(64).collect();
        match reason {
            Some(reason) if self.throttle.allow((client, cause)) => {
                warn!(%client, reason, "{audience} TLS handshake failed: {words}");
            }
            _ => debug!(%client, "{audience} TLS handshake failed: {words}"),
        }
    }
}

/// Closes a connection so that its client hears why. It may have sent a request already, and a
/// connection that is closed before all is read is reset.
async fn part(mut stream: Stream) {
    let reading = async {
        let _ = stream.shutdown().await;
        let mut rest = [0; 1024];
        while matches!(stream.read(&mut rest).await, Ok(1..)) {}
    };
    let _ = timeout(PARTING_TIMEOUT, reading).await;
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{PrivateKeyDer, ServerName};
    use rustls::{ClientConfig, RootCertStore};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::TlsConnector;

    use super::*;

    /// The name by which a client is known that shows the certificate of alice.
    async fn name_of_alice(client_cert_auth: bool) -> Option<CommonName> {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
        params.distinguished_name.push(DnType::CommonName, "alice");
        let key = KeyPair::generate().expect("a key");
        // Signed by itself, it is good for both sides and for the CA.
        let cert = params.self_signed(&key).expect("signed").pem();
        let key = key.serialize_pem();
        let name = format!("quorate-tls-{}-{client_cert_auth}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&directory).expect("a directory");
        let (cert_file, key_file) = (directory.join("cert"), directory.join("key"));
        std::fs::write(&cert_file, &cert).expect("written");
        std::fs::write(&key_file, &key).expect("written");
        let tls = ClientTls {
            pair: Some((cert_file.clone(), key_file)),
            hosts: Vec::new(),
            trusted_ca: Some(cert_file),
            client_cert_auth,
            allowed_host: None,
            revoked: None,
            cipher_suites: rustls::crypto::ring::ALL_CIPHER_SUITES.to_vec(),
        };
        let tls = Tls::load(&tls, &directory);
        std::fs::remove_dir_all(&directory).expect("removed");

        let cert = CertificateDer::from_pem_slice(cert.as_bytes()).expect("a certificate");
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
        let mut roots = RootCertStore::empty();
        roots.add(cert.clone()).expect("a root");
        let config = ClientConfig::builder_with_provider(quorate_runtime::tls::provider())
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![cert], key)
            .expect("a pair");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let client = TcpStream::connect(address).await.expect("a connection");
        let (server, _) = listener.accept().await.expect("the same");
        let host = ServerName::try_from("localhost").expect("a name");
        let connecting = TlsConnector::from(Arc::new(config)).connect(host, client);
        let tls = tls.expect("good files");
        let (connected, secured) = tokio::join!(connecting, tls.accept(Stream::Tcp(server)));
        connected.expect("TLS");
        secured.expect("TLS").name
    }

    #[tokio::test]
    async fn a_common_name_counts_only_where_it_is_asked_for() {
        let alice = Some(CommonName("alice".into()));
        assert_eq!(name_of_alice(true).await, alice);
        assert_eq!(name_of_alice(false).await, None);
    }
}

//! TLS for TCP and HTTP/3 listeners, with certificate reloading.
//!
//! Reloaded files apply to new connections, and end the open ones whose certificate they revoke.
//! Session resumption is disabled when client certificates are required, so that every connection
//! is checked for expiry and revocation.

mod files;
mod quic;
mod refusal;
mod refused;
mod self_signed;
mod server_name;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_tls::Reloader;
use quorate_util::LogThrottle;
use quorate_util::task::spawn_blocking;
use rustls::SupportedProtocolVersion;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, Semaphore, SetOnce};
use tokio::task::yield_now;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_rustls::server::{StartHandshake, TlsStream};
use tracing::{debug, warn};

use crate::config::ClientTls;
use crate::net::socket::Stream;
use crate::telemetry::tls_record::TlsRecord;
pub(crate) use files::Audience;
use files::Files;
use refusal::Refusal;
use server_name::Hello;

/// The client's time for a handshake. The wait for a signing permit does not count: in a storm of
/// clients, each would otherwise time out just after its signature, and come back.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

thread_local! {
    /// Limits how many handshakes that are about to sign may be in the scheduler's run queue. A
    /// signature takes milliseconds, so a burst of new clients would otherwise delay the others by
    /// seconds. Each thread has its own limit, so that stalled client threads cannot hold up the
    /// probe thread.
    static SIGNING_PERMITS: Arc<Semaphore> = Arc::new(Semaphore::new(16));
}

/// How long to keep a refused connection open, so that the client can read the alert.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

const H2: &[u8] = b"h2";

/// The common name in the client's certificate, or empty if it has none. With `--client-cert-auth`
/// it is added to each request as an extension, and is the client's user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommonName(pub(crate) Arc<str>);

/// The TLS state of a listener.
#[derive(Debug)]
pub(crate) struct Tls {
    files: Reloader<Files>,
    reloaded: Notify,
    throttle: LogThrottle<(IpAddr, String)>,
}

/// The TLS state, once it is loaded. It comes late because the `--auto-tls` files can be generated
/// only after this member has opened its data directory.
pub(crate) type DeferredTls = Arc<SetOnce<Arc<Tls>>>;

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
    /// Reads the TLS files. The `--auto-tls` certificate is kept in `data_dir`, and generated if it
    /// is missing. Blocks. An error names the file and the problem.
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
                record: Arc::default(),
            })
        });
        Ok(Self {
            files: files.map_err(|error| TlsError(format!("{} TLS: {error}", audience.name())))?,
            reloaded: Notify::new(),
            throttle: LogThrottle::default(),
        })
    }

    pub(crate) fn requires_certificate(&self) -> bool {
        self.files.source().tls.asks()
    }

    pub(crate) fn record(&self) -> Arc<TlsRecord> {
        Arc::clone(&self.files.source().record)
    }

    pub(crate) async fn reload_forever(self: Arc<Self>, handles_sighup: bool) {
        let mut ticks = interval(RELOAD_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut sighup = handles_sighup
            .then(|| signal(SignalKind::hangup()).ok())
            .flatten();
        loop {
            let sighup = async {
                match &mut sighup {
                    Some(sighup) => sighup.recv().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = ticks.tick() => {}
                _ = sighup => {}
            }
            let tls = Arc::clone(&self);
            // The panic hook has already reported any panic.
            if let Ok(Some(_)) = spawn_blocking(move || tls.files.refresh()).await {
                self.reloaded.notify_waiters();
            }
        }
    }

    /// Waits until the chain that a connected client has presented is revoked.
    pub(crate) async fn revocation_of(&self, chain: &[CertificateDer<'_>]) {
        loop {
            let reloaded = self.reloaded.notified();
            let verifier = self.files.current().verifier.clone();
            if verifier.is_some_and(|it| it.inner.has_revoked(chain)) {
                return;
            }
            reloaded.await;
        }
    }

    /// Performs the handshake with a client that has sent its first byte. A failure is reported to
    /// the client and logged.
    pub(crate) async fn accept(&self, stream: Stream) -> Option<Secured> {
        // This fails if the client has already disconnected.
        let [local_ip, client] = stream.ips().ok()?;
        let secured = self.handshake(stream, local_ip).await;
        secured
            .inspect_err(|refusal| self.log_failure(client, refusal))
            .ok()?
    }

    /// `None` if the client has given up before its turn.
    async fn handshake(
        &self,
        mut stream: Stream,
        local_ip: IpAddr,
    ) -> Result<Option<Secured>, Refusal> {
        let (began, slow) = (Instant::now(), |_| Refusal::slow(HANDSHAKE_TIMEOUT));
        let hello = timeout(HANDSHAKE_TIMEOUT, Hello::read(&mut stream)).await;
        let hello = match hello.map_err(slow)? {
            Ok(hello) => hello,
            Err(error) => {
                close_after_alert(stream).await;
                return Err(Refusal::new(&error, self.files.source().audience, None));
            }
        };
        let time_left = HANDSHAKE_TIMEOUT.saturating_sub(began.elapsed());
        let permit = SIGNING_PERMITS.with(Arc::clone).acquire_owned().await;
        yield_now().await;
        // Yielding with the permit put this task at the back of the run queue, so other clients'
        // work has had its turn. The signature is made before the task next yields, so the permit
        // can go now. A slow client therefore never holds one.
        drop(permit);
        if stream.is_closed() {
            return Ok(None);
        }
        let finished = timeout(time_left, self.finish(hello, stream, local_ip)).await;
        finished.map_err(slow)?.map(Some)
    }

    async fn finish(
        &self,
        hello: Hello,
        stream: Stream,
        local_ip: IpAddr,
    ) -> Result<Secured, Refusal> {
        let audience = self.files.source().audience;
        let started = StartHandshake::from_parts(hello.accepted, stream);
        // SNI never carries an IP address, so without it the client expects the local address.
        let server_name = started.client_hello().server_name().map(str::to_owned);
        let server_name = server_name.unwrap_or_else(|| local_ip.to_string());
        let serving = self.files.current();
        let config = if hello.is_name_hidden {
            &serving.config_for_hidden_name
        } else {
            &serving.config
        };
        let finishing = started.into_stream(Arc::clone(config));
        let stream = match finishing.into_fallible().await {
            Ok(stream) => stream,
            Err((error, stream)) => {
                let served = (!hello.is_name_hidden).then_some((&*server_name, &serving.cert));
                let refusal = Refusal::new(&error, audience, served);
                close_after_alert(stream).await;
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

    fn user(&self, chain: &[CertificateDer<'_>]) -> Option<CommonName> {
        let files = self.files.source();
        let name = files.record.on_accepted(Instant::now(), chain.first()?);
        files.tls.client_cert_auth.then_some(CommonName(name))
    }

    fn log_failure(&self, client: IpAddr, refusal: &Refusal) {
        refusal.record(client, &self.files.source().record.refused);
        let Refusal {
            reason,
            description,
        } = refusal;
        let audience = self.files.source().audience.name();
        // Throttle by cause, so that one cause cannot hide another. The cause is the text before
        // the first colon, because the details after it, such as a time, differ each time.
        let cause = description
            .chars()
            .take_while(|&c| c != ':')
            .take(64)
            .collect();
        match reason {
            Some(reason) if self.throttle.allow((client, cause)) => {
                warn!(%client, reason, "{audience} TLS handshake failed: {description}");
            }
            _ => debug!(%client, "{audience} TLS handshake failed: {description}"),
        }
    }
}

/// Closes a connection so that the client receives the alert. It drains any request already sent,
/// because closing with unread data would reset the connection.
async fn close_after_alert(mut stream: Stream) {
    let reading = async {
        let _ = stream.shutdown().await;
        let mut rest = [0; 1024];
        while matches!(stream.read(&mut rest).await, Ok(1..)) {}
    };
    let _ = timeout(CLOSE_TIMEOUT, reading).await;
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{PrivateKeyDer, ServerName};
    use rustls::{ClientConfig, ClientConnection, RootCertStore};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::TlsConnector;

    use super::*;

    fn server_and_alice(client_cert_auth: bool) -> (Tls, ClientConfig) {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
        params.distinguished_name.push(DnType::CommonName, "alice");
        let key = KeyPair::generate().expect("a key");
        // One self-signed certificate serves as the server's, the client's and the CA's.
        let cert = params.self_signed(&key).expect("signed").pem();
        let key = key.serialize_pem();
        let scratch = tempfile::tempdir().expect("a directory");
        let directory = scratch.path();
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
        let tls = Tls::load_for(Audience::Clients, &tls, rustls::ALL_VERSIONS, directory)
            .expect("good files");

        let cert = CertificateDer::from_pem_slice(cert.as_bytes()).expect("a certificate");
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
        let mut roots = RootCertStore::empty();
        roots.add(cert.clone()).expect("a root");
        let config = ClientConfig::builder_with_provider(quorate_tls::provider())
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![cert], key)
            .expect("a pair");
        (tls, config)
    }

    async fn sockets() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let client = TcpStream::connect(address).await.expect("a connection");
        let (server, _) = listener.accept().await.expect("the same");
        (client, server)
    }

    async fn name_of_alice(client_cert_auth: bool) -> Option<CommonName> {
        let (tls, config) = server_and_alice(client_cert_auth);
        let (client, server) = sockets().await;
        let host = ServerName::try_from("localhost").expect("a name");
        let connecting = TlsConnector::from(Arc::new(config)).connect(host, client);
        let (connected, secured) = tokio::join!(connecting, tls.accept(server.into()));
        connected.expect("TLS");
        secured.expect("TLS").name
    }

    #[tokio::test]
    async fn a_common_name_counts_only_with_client_cert_auth() {
        let alice = Some(CommonName("alice".into()));
        assert_eq!(name_of_alice(true).await, alice);
        assert_eq!(name_of_alice(false).await, None);
    }

    /// rustls sends only valid names, so `tests/interop/openssl/server_names.py` checks the rest of
    /// the handshake.
    #[tokio::test]
    async fn a_hello_is_answered_whatever_its_server_name() {
        let (tls, config) = server_and_alice(false);
        let host = ServerName::try_from("placeholder.x").expect("a name");
        let mut hello = Vec::new();
        let mut rustls_client = ClientConnection::new(Arc::new(config), host).expect("a client");
        rustls_client.write_tls(&mut hello).expect("a hello");
        let at = hello.windows(13).position(|it| it == b"placeholder.x");
        let at = at.expect("the name");
        for name in [b"kv.test.x:443", b"members.kv.12", b"[::1234]:2379"] {
            hello[at..][..name.len()].copy_from_slice(name);
            for record_bytes in [7, 1 << 14] {
                let records = hello[5..].chunks(record_bytes).flat_map(|part| {
                    let length = u16::try_from(part.len()).expect("short");
                    [&hello[..3], &length.to_be_bytes(), part].concat()
                });
                let (mut client, server) = sockets().await;
                client
                    .write_all(&Vec::from_iter(records))
                    .await
                    .expect("sent");
                let answer = async move { client.read_u8().await.expect("a record") };
                let (kind, _) = tokio::join!(answer, tls.accept(server.into()));
                assert_eq!(kind, 22, "a handshake record, not an alert");
            }
        }
    }
}

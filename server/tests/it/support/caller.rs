//! TLS test clients that use the HTTP version negotiated by ALPN.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_tls::provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::version::TLS13;
use rustls::{AlertDescription, ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::support::authority::Pair;

pub(crate) struct TlsClient {
    trusted: RootCertStore,
    /// The name that the server's certificate must have.
    pub(crate) host: &'static str,
    pub(crate) pair: Option<Pair>,
    pub(crate) version: &'static rustls::SupportedProtocolVersion,
    pub(crate) protocols: Vec<Vec<u8>>,
}

impl TlsClient {
    /// A client that trusts these CAs.
    pub(crate) fn new(trusted: &str) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(trusted));
        Self {
            trusted: roots,
            host: "localhost",
            pair: None,
            version: &TLS13,
            protocols: Vec::new(),
        }
    }

    pub(crate) fn with_certificate(mut self, pair: Pair) -> Self {
        self.pair = Some(pair);
        self
    }

    pub(crate) fn config(&self) -> ClientConfig {
        let builder = ClientConfig::builder_with_provider(provider());
        let builder = builder.with_protocol_versions(&[self.version]);
        let builder = builder.expect("a version");
        let builder = builder.with_root_certificates(self.trusted.clone());
        let mut config = match &self.pair {
            None => builder.with_no_client_auth(),
            Some((cert, key)) => {
                let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
                let config = builder.with_client_auth_cert(certificates(cert), key);
                config.expect("a pair")
            }
        };
        config.alpn_protocols = self.protocols.clone();
        config
    }

    pub(crate) async fn connect(&self, address: SocketAddr) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(self.host).expect("a name");
        let stream = TcpStream::connect(address).await?;
        TlsConnector::from(Arc::new(self.config()))
            .connect(name, stream)
            .await
    }

    pub(crate) async fn http(&self, address: SocketAddr) -> HttpConnection {
        let stream = self.connect(address).await.expect("TLS");
        HttpConnection::handshake(stream).await.expect("HTTP")
    }

    /// The status of a GET on a new connection.
    pub(crate) async fn status(&self, address: SocketAddr) -> StatusCode {
        let response = self.http(address).await.ask("GET", "").await;
        response.expect("a response").0
    }

    pub(crate) async fn expect_alert(&self, address: SocketAddr) -> AlertDescription {
        let attempt = async {
            let mut stream = self.connect(address).await?;
            // In TLS 1.3 the client's handshake ends before the server verifies it, so a real
            // client has already sent its request.
            stream.write_all(&[b'x'; 9000]).await?;
            stream.read_u8().await
        };
        let error = attempt.await.expect_err("it is refused");
        let inner = error.get_ref().and_then(|e| e.downcast_ref());
        match inner {
            Some(rustls::Error::AlertReceived(alert)) => *alert,
            _ => panic!("{error}"),
        }
    }
}

pub(crate) fn certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    let certs = CertificateDer::pem_slice_iter(pem.as_bytes());
    certs.collect::<Result<_, _>>().expect("certificates")
}

pub(crate) fn server_certificate(stream: &TlsStream<TcpStream>) -> Vec<u8> {
    let certs = stream
        .get_ref()
        .1
        .peer_certificates()
        .expect("a certificate");
    certs[0].to_vec()
}

/// An HTTP/1.1 or HTTP/2 connection, as negotiated by ALPN. All requests are for `/v2/keys/a`.
pub(crate) enum HttpConnection {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

impl HttpConnection {
    pub(crate) async fn handshake(stream: TlsStream<TcpStream>) -> hyper::Result<Self> {
        let is_http_2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        let stream = TokioIo::new(stream);
        if is_http_2 {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
            tokio::spawn(connection);
            Ok(Self::Http2(sender))
        } else {
            let (sender, connection) = http1::handshake(stream).await?;
            tokio::spawn(connection);
            Ok(Self::Http1(sender))
        }
    }

    pub(crate) async fn ask(
        &mut self,
        method: &str,
        form: &str,
    ) -> hyper::Result<(StatusCode, String)> {
        self.ask_with(("Accept", "*/*"), method, form).await
    }

    pub(crate) async fn ask_with(
        &mut self,
        (name, value): (&str, &str),
        method: &str,
        form: &str,
    ) -> hyper::Result<(StatusCode, String)> {
        let request = Request::builder()
            .header(name, value)
            .method(method)
            .uri("https://localhost/v2/keys/a")
            .header("Host", "localhost")
            .header("Content-Type", "application/x-www-form-urlencoded")
            .body(Full::new(Bytes::from(form.to_owned())))
            .expect("a request");
        let reply = match self {
            Self::Http1(sender) => {
                sender.ready().await?;
                sender.send_request(request).await?
            }
            Self::Http2(sender) => {
                sender.ready().await?;
                sender.send_request(request).await?
            }
        };
        let status = reply.status();
        let body = reply.into_body().collect().await?.to_bytes();
        Ok((status, String::from_utf8(body.to_vec()).expect("UTF-8")))
    }
}

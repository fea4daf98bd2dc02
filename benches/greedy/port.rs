//! Connections to one port of a member, with or without TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use http_body_util::combinators::BoxBody;
use hyper::body::Bytes;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_client::GrpcClient;
use quorate_client::Trust;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;

use super::Result;

pub(crate) type Body = BoxBody<Bytes, std::convert::Infallible>;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A member's address, and the TLS settings for connecting to it.
#[derive(Clone)]
pub(crate) struct Port {
    pub(crate) address: SocketAddr,
    pub(crate) trust: Trust,
    tls: Option<ClientConfig>,
    receive_buffer_bytes: Option<u32>,
}

impl Port {
    pub(crate) fn plain(address: SocketAddr) -> Self {
        Self {
            address,
            trust: Trust::default(),
            tls: None,
            receive_buffer_bytes: None,
        }
    }

    pub(crate) fn tls(address: SocketAddr, trust: Trust) -> Result<Self> {
        let (chain, key) = trust.pair.as_ref().ok_or("no client certificate")?;
        let chain = CertificateDer::pem_file_iter(chain)?.collect::<Result<_, _>>()?;
        let mut roots = RootCertStore::empty();
        let ca = trust.trusted_ca.as_ref().ok_or("no CA")?;
        roots.add(CertificateDer::from_pem_file(ca)?)?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key)?)?;
        Ok(Self {
            address,
            trust,
            tls: Some(tls),
            receive_buffer_bytes: None,
        })
    }

    /// For a client that does not read, so that the member's writes block soon.
    pub(crate) fn with_small_buffer(&self) -> Self {
        Self {
            receive_buffer_bytes: Some(4 << 10),
            ..self.clone()
        }
    }

    pub(crate) fn url(&self, path: &str) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}{path}", self.address)
    }

    pub(crate) fn grpc(&self) -> GrpcClient {
        GrpcClient::new(&self.url(""), &self.trust).expect("a valid URL and certificates")
    }

    /// A connection on which the caller writes HTTP/1.1 itself.
    pub(crate) async fn http1(&self) -> io::Result<Box<dyn Stream>> {
        self.connect(b"http/1.1").await
    }

    pub(crate) async fn http2(&self) -> Result<http2::SendRequest<Body>> {
        let stream = TokioIo::new(self.connect(b"h2").await?);
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        Ok(sender)
    }

    /// A connection on which the caller writes this ALPN protocol itself.
    pub(crate) async fn connect(&self, protocol: &[u8]) -> io::Result<Box<dyn Stream>> {
        let socket = TcpSocket::new_v4()?;
        if let Some(bytes) = self.receive_buffer_bytes {
            socket.set_recv_buffer_size(bytes)?;
        }
        let stream = socket.connect(self.address).await?;
        stream.set_nodelay(true)?;
        let Some(mut tls) = self.tls.clone() else {
            return Ok(Box::new(stream));
        };
        tls.alpn_protocols = vec![protocol.to_vec()];
        let name = self.address.ip().into();
        let connector = TlsConnector::from(Arc::new(tls));
        Ok(Box::new(connector.connect(name, stream).await?))
    }
}

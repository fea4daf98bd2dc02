//! Refuses peer connections while the member opens its data directory.
//!
//! The server's TCP listener on the peer port is already open by then. If UDP stayed silent, the
//! other members would conclude that a firewall drops it.

use std::mem;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use quinn::crypto::rustls::QuicServerConfig;
use quorate_tls::provider;
use rustls::server::ResolvesServerCertUsingSni;
use rustls::version::TLS13;

use super::options::Limits;
use super::{endpoint, socket};
use crate::util::runtime_thread::RuntimeThread;

/// The peer port of a starting member. Dropping this closes the port.
#[derive(Debug)]
pub(crate) struct StartingPort {
    sockets: Vec<UdpSocket>,
    thread: RuntimeThread,
}

impl StartingPort {
    /// Returns `None` on any failure. The transport reports that, if the member needs the port.
    pub(crate) fn open(addresses: &[SocketAddr]) -> Option<Self> {
        let sockets = socket::listen(addresses).ok().filter(|it| !it.is_empty())?;
        // A refusal comes before the handshake, so it needs no certificate.
        let tls = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .ok()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
        let tls = Arc::new(QuicServerConfig::try_from(tls).ok()?);
        let config = endpoint::server_config(tls, &Limits::default());
        let thread = RuntimeThread::start("quorate-start").ok()?;
        let port = Self { sockets, thread };
        let runtime = port.thread.handle().clone();
        let _entered = runtime.enter();
        for socket in &port.sockets {
            let (socket, config) = (socket.try_clone().ok()?, Some(config.clone()));
            let endpoint =
                endpoint::endpoint(socket, config, Arc::new(quinn::TokioRuntime)).ok()?;
            runtime.spawn(async move {
                while let Some(incoming) = endpoint.accept().await {
                    incoming.refuse();
                }
            });
        }
        Some(port)
    }

    /// Stops refusing, and returns the sockets for the transport.
    pub(crate) fn into_sockets(mut self) -> Vec<UdpSocket> {
        mem::take(&mut self.sockets)
    }
}

impl Drop for StartingPort {
    fn drop(&mut self) {
        self.thread.stop();
    }
}

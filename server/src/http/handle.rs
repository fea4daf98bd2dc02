//! Lets request handlers account for the memory of their connection, and control its lifetime.

use std::net::SocketAddr;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

use super::budget::ConnectionShare;

/// A handle to the client connection that carries a request.
#[derive(Clone, Debug, Default)]
pub struct Connection(pub(super) Arc<State>);

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) close: Arc<Notify>,
    pub(super) share: ConnectionShare,
    stays_open: AtomicBool,
    client: Option<SocketAddr>,
    drain: Notify,
}

// The released `Connection` is unwind safe. A panic leaves no field half updated.
impl RefUnwindSafe for State {}

impl Connection {
    pub(super) fn new(client: Option<SocketAddr>) -> Self {
        Self(Arc::new(State {
            client: client.map(|it| SocketAddr::new(it.ip().to_canonical(), it.port())),
            ..State::default()
        }))
    }

    /// The client's address; `None` on a Unix socket.
    pub(crate) fn client(&self) -> Option<SocketAddr> {
        self.0.client
    }

    /// Exempts the connection from the idle timeout.
    pub(crate) fn keep_open(&self) {
        self.0.stays_open.store(true, Ordering::Relaxed);
    }

    /// Closes the connection once its open requests are done. HTTP/2 announces that with GOAWAY.
    pub(crate) fn drain(&self) {
        self.0.drain.notify_one();
    }

    pub(super) async fn draining(&self) {
        self.0.drain.notified().await;
    }

    pub(super) fn share(&self) -> &ConnectionShare {
        &self.0.share
    }

    pub(super) fn stays_open(&self) -> bool {
        self.0.stays_open.load(Ordering::Relaxed)
    }

    /// Completes when the connection must be dropped, together with its buffers.
    pub(super) async fn closed(&self) {
        self.0.close.notified().await;
    }
}

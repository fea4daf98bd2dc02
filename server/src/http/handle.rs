//! Lets request handlers and the budget control the lifetime of a connection.

use std::net::SocketAddr;
use std::panic::RefUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::Notify;

use crate::admission::{Account, Budget, ChargeKind, Limit, Measure, Victim};

/// The task and socket of a connection that waits for its memory.
const WAITING_BYTES: usize = 2 << 10;

/// A handle to the client connection that carries a request.
#[derive(Clone, Debug)]
pub struct Connection(Arc<State>);

#[derive(Debug)]
struct State {
    account: Account,
    stays_open: AtomicBool,
    is_closed: AtomicBool,
    close: Notify,
    drain: Notify,
}

// The released `Connection` is unwind safe. A panic leaves no field half updated.
impl RefUnwindSafe for State {}

impl Connection {
    pub(super) fn new(budget: &Arc<Budget>, client: Option<SocketAddr>) -> Self {
        let client = client.map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()));
        Self(Arc::new_cyclic(|state: &Weak<State>| State {
            account: Account::for_connection(budget, client, state.clone()),
            stays_open: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            close: Notify::new(),
            drain: Notify::new(),
        }))
    }

    /// Waits for the `bytes` of a new connection, and then serves it until it ends or is closed.
    /// It also waits for `layer_bytes`, which `serve` must charge at once.
    pub(super) async fn run<F: Future<Output = ()>>(
        &self,
        bytes: usize,
        layer_bytes: usize,
        serve: impl FnOnce() -> F,
    ) {
        let serve = async {
            let waiting = self.account().charge(WAITING_BYTES);
            let reserved = self
                .account()
                .reserve(ChargeKind::Lasting, bytes + layer_bytes);
            if let Ok(mut charge) = reserved.await {
                drop(waiting);
                charge.resize(bytes);
                Box::pin(serve()).await;
            }
        };
        tokio::select! {
            biased;
            () = self.0.close.notified() => {}
            () = serve => {}
        }
        self.account().update(|core, now, id| core.finish(now, id));
    }

    pub(crate) fn account(&self) -> &Account {
        &self.0.account
    }

    /// The client's address; `None` on a Unix socket.
    pub(crate) fn client(&self) -> Option<SocketAddr> {
        self.0.account.client()
    }

    /// Exempts the connection from the idle timeout.
    pub(crate) fn keep_open(&self) {
        self.0.stays_open.store(true, Ordering::Relaxed);
    }

    /// Closes the connection once its open requests are done. HTTP/2 announces that with GOAWAY.
    pub(crate) fn drain(&self) {
        self.0.drain.notify_one();
    }

    /// Drops the connection, together with its buffers.
    pub(super) fn close(&self) {
        self.0.is_closed.store(true, Ordering::Relaxed);
        self.0.close.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::Relaxed)
    }

    pub(super) async fn draining(&self) {
        self.0.drain.notified().await;
    }

    pub(super) fn stays_open(&self) -> bool {
        self.0.stays_open.load(Ordering::Relaxed)
    }
}

impl Default for Connection {
    fn default() -> Self {
        Self::new(&Budget::for_connections(1), None)
    }
}

impl Victim for State {
    fn account(&self) -> &Account {
        &self.account
    }

    fn evict(self: Arc<Self>, measure: Measure, _: Limit) {
        if measure == Measure::Drain {
            self.drain.notify_one();
        } else {
            Connection(self).close();
        }
    }
}

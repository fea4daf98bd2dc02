//! A handle through which a client connection is kept open, drained or closed.
//!
//! Request handlers use it, and so does the client memory budget (see `crate::admission`), which
//! closes connections when memory is scarce. The handle owns the connection's [`Account`], which
//! counts the connection's memory against that budget.

use std::net::SocketAddr;
use std::panic::RefUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::Notify;

use crate::admission::{Account, Budget, ChargeKind, Limit, Measure, Victim};

/// The memory of a connection that still waits to be admitted: its task and its socket.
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

    /// Waits until the budget has memory for a new connection, and then runs `serve` until it ends
    /// or the connection is closed. If the wait times out, the connection is dropped unserved.
    ///
    /// `base_bytes` stay charged while `serve` runs. `protocol_bytes` are for the state of TLS and
    /// HTTP/2. They are only waited for here, and `serve` must charge them itself at once.
    pub(super) async fn run<F: Future<Output = ()>>(
        &self,
        base_bytes: usize,
        protocol_bytes: usize,
        serve: impl FnOnce() -> F,
    ) {
        let serve = async {
            let waiting = self.account().charge(WAITING_BYTES);
            // `Lasting`, because the client decides how long the connection holds this memory.
            let bytes = base_bytes + protocol_bytes;
            let reserved = self.account().reserve(ChargeKind::Lasting, bytes);
            if let Ok(mut charge) = reserved.await {
                drop(waiting);
                charge.resize(base_bytes);
                Box::pin(serve()).await;
            }
        };
        tokio::select! {
            biased;
            () = self.0.close.notified() => {}
            () = serve => {}
        }
        // Tell the budget that the socket is closed.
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

    /// Waits until [`Self::drain`] is called, or the budget asks for the same.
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

    /// `measure` is how the budget wants its memory back: after the open requests, or at once.
    fn evict(self: Arc<Self>, measure: Measure, _: Limit) {
        if measure == Measure::Drain {
            self.drain.notify_one();
        } else {
            Connection(self).close();
        }
    }
}

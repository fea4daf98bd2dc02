//! A handle to a client connection: its record, and what its socket and requests share.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;

use http::Extensions;

use super::quirks::windows::Windows;
use crate::admission::{Budget, Charge, ChargeKind, ConnectionRecord, lock};

/// The memory of a connection that still waits to be admitted: its task and its socket.
const WAITING_BYTES: usize = 2 << 10;

/// A handle to the client connection that carries a request.
#[derive(Clone, Debug)]
pub(crate) struct Connection(pub(super) Arc<State>);

#[derive(Debug)]
pub(super) struct State {
    record: ConnectionRecord,
    pub(super) stays_open: AtomicBool,
    /// Set whenever the client sends anything, or takes output that was blocked.
    pub(super) has_activity: AtomicBool,
    pub(super) is_write_blocked: AtomicBool,
    /// For HTTP/1, the bytes that were read since a handler last received any.
    pub(super) undelivered_bytes: AtomicUsize,
    /// For HTTP/2, see [`pacing`](super::quirks::pacing).
    pub(super) unanswered_frames: AtomicUsize,
    pub(super) windows: Windows,
    /// For HTTP/2, the input that requests have taken out of h2, and their handlers have not read.
    pub(super) unread_bytes: AtomicUsize,
    memory: Mutex<Extensions>,
}

impl Connection {
    pub(super) fn new(budget: &Arc<Budget>, client: Option<SocketAddr>) -> Self {
        let client = client.map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()));
        Self(Arc::new(State {
            record: ConnectionRecord::new(budget, client),
            stays_open: AtomicBool::new(false),
            has_activity: AtomicBool::new(false),
            is_write_blocked: AtomicBool::new(false),
            undelivered_bytes: AtomicUsize::new(0),
            unanswered_frames: AtomicUsize::new(0),
            windows: Windows::default(),
            unread_bytes: AtomicUsize::new(0),
            memory: Mutex::default(),
        }))
    }

    /// Waits for the `bytes` of a new connection, or drops it if that times out. Then runs `serve`
    /// with their charge, until it ends or the connection is evicted.
    pub(super) async fn run<F: Future<Output = ()>>(
        &self,
        bytes: usize,
        serve: impl FnOnce(Charge) -> F,
    ) {
        let record = self.record();
        let serve = async {
            let waiting = record.charge(WAITING_BYTES);
            if let Ok(charge) = record.reserve(ChargeKind::Lasting, bytes).await {
                drop(waiting);
                Box::pin(serve(charge)).await;
            }
        };
        tokio::select! {
            biased;
            () = poll_fn(|context| record.poll_ended(context)) => {}
            () = serve => {}
        }
        record.update_now(|core, now, id| core.finish(now, id));
    }

    pub(crate) fn record(&self) -> &ConnectionRecord {
        &self.0.record
    }

    /// Small values that handlers keep from one request to the next, by type.
    pub(crate) fn memory(&self) -> MutexGuard<'_, Extensions> {
        lock(&self.0.memory)
    }

    pub(crate) fn keep_open(&self) {
        self.0.stays_open.store(true, Relaxed);
    }

    /// Waits for [`ConnectionRecord::drain`], which wakes the task that is in [`Self::run`].
    pub(super) async fn draining(&self) {
        let is_draining = || self.record().is_draining();
        poll_fn(|_| {
            if is_draining() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }
}

#[cfg(test)]
impl Default for Connection {
    fn default() -> Self {
        Self::new(&Budget::for_connections(1), None)
    }
}

//! Runs unauthenticated connections on a separate *handshake thread*, so that they cannot delay the
//! *peer thread*, which serves the connections to members.
//!
//! All connections share one UDP socket, so the peer thread reads it and routes each datagram to
//! its connection. All further work on a connection runs on the handshake thread until
//! [`Isolation::promote`] moves it.
//!
//! quinn signs a new handshake while it holds the lock that routing needs. The peer thread must not
//! block on that lock, so routing pauses during [`Isolation::accept`], for one signature at a time.
//! Timers, Raft and outgoing messages continue meanwhile.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, Mutex, TryLockError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Instant;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{
    AsyncTimer, AsyncUdpSocket, Connecting, ConnectionError, Incoming, Runtime, TokioRuntime,
    UdpPoller,
};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::sleep_until;

use crate::util::lock;

/// The most datagrams from unknown addresses (those without a promoted connection) that are routed
/// in one *turn*, which ends when the handshake thread has run its ready tasks. Further ones are
/// dropped, because quinn's queue for a connection has no limit.
const DATAGRAMS_PER_TURN: usize = 128;

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

thread_local! {
    /// Set while quinn accepts a connection on this thread. Signals that connection's promotion.
    static ACCEPTING: Cell<Option<oneshot::Receiver<()>>> = const { Cell::new(None) };
}

#[derive(Debug)]
pub(super) struct Isolation {
    pub(super) peer_thread: Handle,
    pub(super) handshake_thread: Handle,
    /// Held by each poll of a listening endpoint, and by each accept.
    routing: Mutex<()>,
    /// The endpoints that found `routing` locked.
    paused: Mutex<Vec<Waker>>,
    next_accept: tokio::sync::Mutex<Instant>,
    filter: Mutex<Filter>,
    datagrams_routed: Notify,
}

#[derive(Debug, Default)]
struct Filter {
    known: BTreeMap<SocketAddr, usize>,
    routed: usize,
}

pub(super) struct Promotion {
    signal: oneshot::Sender<()>,
    address: SocketAddr,
}

/// Exempts a promoted connection's datagrams from the limit, until it is dropped.
pub(super) struct Promoted {
    isolation: Arc<Isolation>,
    address: SocketAddr,
}

impl Isolation {
    pub(super) fn start(peer_thread: Handle, handshake_thread: Handle) -> Arc<Self> {
        let isolation = Arc::new(Self {
            peer_thread,
            handshake_thread,
            routing: Mutex::default(),
            paused: Mutex::default(),
            next_accept: tokio::sync::Mutex::new(Instant::now()),
            filter: Mutex::default(),
            datagrams_routed: Notify::new(),
        });
        let resetting = Arc::clone(&isolation).reset_datagram_count();
        isolation.handshake_thread.spawn(resetting);
        isolation
    }

    pub(super) fn runtime(self: &Arc<Self>) -> Arc<dyn Runtime> {
        Arc::new(ListenerRuntime(Arc::clone(self)))
    }

    /// Responds to a client's first packet. Must be called on the handshake thread.
    pub(super) async fn accept(
        &self,
        incoming: Incoming,
    ) -> Result<(Connecting, Promotion), ConnectionError> {
        let mut next_accept = self.next_accept.lock().await;
        if *next_accept > Instant::now() {
            sleep_until((*next_accept).into()).await;
        }
        let (signal, promoted) = oneshot::channel();
        let address = incoming.remote_address();
        let promotion = Promotion { signal, address };
        let (routing, began) = (lock(&self.routing), Instant::now());
        ACCEPTING.set(Some(promoted));
        let connecting = incoming.accept();
        ACCEPTING.set(None);
        drop(routing);
        lock(&self.paused).drain(..).for_each(Waker::wake);
        // Delay the next accept by as long as this one took, to leave routing half of the time.
        *next_accept = Instant::now() + began.elapsed();
        Ok((connecting?, promotion))
    }

    pub(super) fn promote(self: &Arc<Self>, promotion: Promotion) -> Promoted {
        let Promotion { signal, address } = promotion;
        *lock(&self.filter).known.entry(address).or_default() += 1;
        let _ = signal.send(());
        let isolation = Arc::clone(self);
        Promoted { isolation, address }
    }

    /// Runs on the handshake thread, and ends a turn whenever that thread gets to it.
    async fn reset_datagram_count(self: Arc<Self>) {
        loop {
            self.datagrams_routed.notified().await;
            // The connections that have received those datagrams run first.
            yield_now().await;
            lock(&self.filter).routed = 0;
        }
    }

    /// Drops the datagrams that exceed the limit for unknown addresses, by setting their length to
    /// zero.
    fn filter(&self, received: &mut [RecvMeta]) {
        let mut filter = lock(&self.filter);
        for meta in received {
            if filter.known.contains_key(&meta.addr) {
                continue;
            }
            if filter.routed >= DATAGRAMS_PER_TURN {
                meta.len = 0;
            }
            // The kernel may have combined several datagrams.
            filter.routed += meta.len.div_ceil(meta.stride.max(1));
            self.datagrams_routed.notify_one();
        }
    }

    fn poll_endpoint(&self, endpoint: &mut Task, context: &mut Context<'_>) -> Poll<()> {
        // Lock `paused` before trying `routing`. `accept` needs `paused` to wake the endpoints, so
        // it cannot do that between a failed try and the registration of the waker.
        let mut paused = lock(&self.paused);
        let _routing = match self.routing.try_lock() {
            Ok(guard) => guard,
            Err(TryLockError::Poisoned(error)) => error.into_inner(),
            Err(TryLockError::WouldBlock) => {
                paused.push(context.waker().clone());
                return Poll::Pending;
            }
        };
        drop(paused);
        endpoint.as_mut().poll(context)
    }
}

impl Drop for Promoted {
    fn drop(&mut self) {
        lock(&self.isolation.filter).known.retain(|address, count| {
            if *address == self.address {
                *count -= 1;
            }
            *count > 0
        });
    }
}

#[derive(Debug)]
struct ListenerRuntime(Arc<Isolation>);

impl Runtime for ListenerRuntime {
    /// A timer must keep working after its connection's promotion.
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let _entered = self.0.peer_thread.enter();
        TokioRuntime.new_timer(at)
    }

    /// quinn spawns one task for the endpoint, and one for each connection that it accepts.
    fn spawn(&self, mut task: Task) {
        let isolation = Arc::clone(&self.0);
        let Some(promoted) = ACCEPTING.take() else {
            let endpoint = poll_fn(move |context| isolation.poll_endpoint(&mut task, context));
            self.0.peer_thread.spawn(endpoint);
            return;
        };
        // Run the connection here until it ends or is promoted, and then on the peer thread.
        self.0.handshake_thread.spawn(async move {
            tokio::select! {
                () = &mut task => {}
                Ok(()) = promoted => drop(isolation.peer_thread.spawn(task)),
            }
        });
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let _entered = self.0.peer_thread.enter();
        Ok(Arc::new(FilteredSocket {
            socket: TokioRuntime.wrap_udp_socket(socket)?,
            isolation: Arc::clone(&self.0),
        }))
    }
}

#[derive(Debug)]
struct FilteredSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    isolation: Arc<Isolation>,
}

impl AsyncUdpSocket for FilteredSocket {
    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.socket.poll_recv(context, buffers, meta))?;
        self.isolation.filter(&mut meta[..count]);
        Poll::Ready(Ok(count))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.try_send(transmit)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

//! Accepts connections within the limit on their number, and orders them while memory is short.
//!
//! A connection that has already sent much then goes into a *backlog*, and others overtake it.
//! Otherwise a probe or a login would wait for every such connection of a flood: in the kernel,
//! because reading its input costs ten times as much as accepting it, and then in the budget's
//! queue, which moves only as fast as others are evicted.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_runtime::LogThrottle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::yield_now;
use tokio::time::timeout;
use tracing::error;

use super::meter::COVERED_BYTES;
use crate::admission::Budget;
use crate::net::socket::{Acceptor, Stream};

/// The pause after a failed accept, such as when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How long to wait for a connection's first input, to see how much it sends. A fast member accepts
/// before that arrives. This delays nothing, because the client speaks first in every protocol.
const FIRST_INPUT_WAIT: Duration = Duration::from_millis(100);

/// How many connections from the backlog may wait for their memory at once.
const TURNS: usize = 16;

/// An accepted connection that has no account in the budget yet, and so cannot be evicted.
pub(super) struct Arrival {
    pub(super) stream: Stream,
    pub(super) slot: OwnedSemaphorePermit,
    /// One of the backlog's turns. Drop it once the connection has its memory.
    pub(super) turn: Option<OwnedSemaphorePermit>,
}

impl Arrival {
    const fn new(stream: Stream, slot: OwnedSemaphorePermit) -> Self {
        Self {
            stream,
            slot,
            turn: None,
        }
    }

    async fn with_first_input(self) -> Self {
        let _ = timeout(FIRST_INPUT_WAIT, self.stream.readable()).await;
        self
    }
}

/// Calls `start` for each connection, until `stop` becomes true.
pub(super) async fn accept(
    listener: Acceptor,
    budget: Arc<Budget>,
    mut stop: watch::Receiver<bool>,
    start: impl Fn(Arrival),
) {
    let throttle = LogThrottle::default();
    let turns = Arc::new(Semaphore::new(TURNS));
    let (mut silent, mut backlog) = (FuturesUnordered::new(), VecDeque::new());
    loop {
        // The backlog's connections cannot be evicted, so none waits for a slot while they do.
        let may_accept = backlog.is_empty() || budget.free_slots() > 0;
        let event = tokio::select! {
            biased;
            _ = stop.wait_for(|&stop| stop) => break,
            Some(arrival) = silent.next() => Event::FirstInput(arrival),
            accepted = listener.accept(), if may_accept => Event::Accepted(accepted),
            // The turn is released, and taken again below.
            _ = turns.acquire(), if !backlog.is_empty() => Event::Turn,
        };
        let arrival = match event {
            Event::Accepted(Ok(stream)) => match with_slot(stream, &budget).await {
                // Without a free slot, the next connection may need to evict this one.
                Some(arrival)
                    if !budget.is_plentiful()
                        && budget.free_slots() > 0
                        && arrival.stream.unread_bytes() == 0 =>
                {
                    silent.push(arrival.with_first_input());
                    None
                }
                arrival => arrival,
            },
            Event::Accepted(Err(error)) => {
                // The connection was reset before it was accepted, or no file descriptor is left.
                if throttle.allow("refused") {
                    error!(%error, "cannot accept connections");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
                None
            }
            Event::FirstInput(arrival) => Some(arrival),
            Event::Turn => None,
        };
        if let Some(arrival) = arrival {
            if !budget.is_plentiful() && arrival.stream.unread_bytes() > COVERED_BYTES as u64 {
                backlog.push_back(arrival);
                continue;
            }
            start(arrival);
        }
        if !backlog.is_empty()
            && let turn @ Some(_) = Arc::clone(&turns).try_acquire_owned().ok()
            && let Some(arrival) = backlog.pop_front()
        {
            start(Arrival { turn, ..arrival });
        }
        // Let the new connection read its request before a later one can evict it.
        if !budget.is_plentiful() || !backlog.is_empty() {
            yield_now().await;
        }
    }
    // At shutdown, accept the connections that wait in the kernel, because their clients may
    // already have sent a whole request. Serve them only once the port is closed: gRPC clients
    // reconnect after GOAWAY, and would otherwise keep adding to them.
    while let Ok(Ok(stream)) = timeout(Duration::ZERO, listener.accept()).await
        && let Some(slot) = budget.try_acquire_slot()
    {
        backlog.push_back(Arrival::new(stream, slot));
    }
    drop(listener);
    backlog.into_iter().for_each(&start);
    while let Some(arrival) = silent.next().await {
        start(arrival);
    }
}

enum Event {
    Accepted(std::io::Result<Stream>),
    /// The input has arrived, or the wait for it has ended.
    FirstInput(Arrival),
    Turn,
}

async fn with_slot(stream: Stream, budget: &Budget) -> Option<Arrival> {
    // A connection that is already reset has no address to count or log it under.
    let slot = budget.acquire_slot(stream.remote().ok()?).await?;
    Some(Arrival::new(stream, slot))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpStream;

    use tokio::net::TcpListener;
    use tokio::sync::mpsc;

    use super::*;
    use crate::http::handle::Connection;

    #[tokio::test(start_paused = true)]
    async fn a_probe_overtakes_a_flood_whose_input_arrives_after_accept() {
        const SLOTS: usize = 100;
        const FLOOD: usize = 2 * TURNS;
        let budget = Budget::new(1 << 30, SLOTS);
        let _memory = Connection::new(&budget, None).record().charge(1 << 29);
        assert!(!budget.is_plentiful());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = watch::channel(false);
        let (sender, mut started) = mpsc::unbounded_channel();
        let start = move |arrival| assert!(sender.send(arrival).is_ok());
        let listener = Acceptor::Tcp(listener);
        tokio::spawn(accept(listener, Arc::clone(&budget), stopped, start));

        let connect = || TcpStream::connect(address).unwrap();
        let flood: Vec<_> = (0..FLOOD).map(|_| connect()).collect();
        while budget.free_slots() > SLOTS - FLOOD {
            yield_now().await;
        }
        for mut client in &flood {
            client.write_all(&[b'x'; 2 * COVERED_BYTES]).unwrap();
        }
        let mut waiting = Vec::new();
        while waiting.len() < TURNS {
            waiting.push(started.recv().await.unwrap());
        }
        assert!(waiting.iter().all(|arrival| arrival.turn.is_some()));

        let mut probe = connect();
        probe.write_all(b"GET /livez").unwrap();
        let next = started.recv().await.unwrap();
        assert_eq!(next.stream.remote().unwrap(), probe.local_addr().ok());

        // One connection gets its memory, so the next takes its turn. Shutdown starts the rest.
        waiting.pop();
        waiting.push(started.recv().await.unwrap());
        stop.send(true).unwrap();
        while let Some(arrival) = started.recv().await {
            waiting.push(arrival);
        }
        assert_eq!(waiting.len(), FLOOD - 1);
    }
}

//! Accepts connections within the limit on their number, and orders them while memory is short.
//!
//! A connection that has already sent much then goes into a *backlog*, and others overtake it.
//! Otherwise a probe or a login would wait for every such connection of a flood: in the kernel,
//! because reading its input costs ten times as much as accepting it, and then in the budget's
//! queue, which moves only as fast as others are evicted.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use quorate_util::LogThrottle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::error;

use super::meter::COVERED_BYTES;
use crate::admission::Budget;
use crate::net::socket::{Acceptor, Stream};

/// The pause after a failed accept, such as when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How many connections from the backlog may wait for their memory at once.
const TURNS: usize = 16;

/// How long a connection waits for a turn before it starts without one. If no memory were freed,
/// the last of a long backlog would otherwise wait for the timeouts of all before it.
const TURN_WAIT: Duration = Duration::from_secs(10);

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

    fn has_sent_much(&self) -> bool {
        self.stream.unread_bytes() > COVERED_BYTES as u64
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
    // Each connection has the time at which its wait for a turn ends.
    let mut backlog: VecDeque<(Arrival, Instant)> = VecDeque::new();
    loop {
        // The backlog's connections cannot be evicted, so none waits for a slot while they do.
        let may_accept = backlog.is_empty() || budget.free_slots() > 0;
        let deadline = backlog.front().map(|&(_, deadline)| deadline);
        let accepted = tokio::select! {
            biased;
            _ = stop.wait_for(|&stop| stop) => break,
            accepted = listener.accept(), if may_accept => Some(accepted),
            Some(()) = turn_or_deadline(&turns, deadline) => None,
        };
        match accepted {
            Some(Ok(stream)) => match with_slot(stream, &budget).await {
                Some(arrival) if !budget.is_plentiful() && arrival.has_sent_much() => {
                    backlog.push_back((arrival, Instant::now() + TURN_WAIT));
                    continue;
                }
                Some(arrival) => start(arrival),
                None => {}
            },
            Some(Err(error)) => {
                // The connection was reset before it was accepted, or no file descriptor is left.
                if throttle.allow("refused") {
                    error!(%error, "cannot accept connections");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
            None => {}
        }
        if let Some(deadline) = deadline {
            let turn = Arc::clone(&turns).try_acquire_owned().ok();
            if (turn.is_some() || deadline <= Instant::now())
                && let Some((arrival, _)) = backlog.pop_front()
            {
                start(Arrival { turn, ..arrival });
            }
        }
        // Let the new connection read its request before a later one can evict it.
        if !budget.is_plentiful() || !backlog.is_empty() {
            yield_now().await;
        }
    }
    // At shutdown, accept the connections that wait in the kernel, because their clients may
    // already have sent a whole request. Serve them only once the port is closed: gRPC clients
    // reconnect after GOAWAY, and would otherwise keep adding to them.
    let mut rest: Vec<_> = backlog.into_iter().map(|(arrival, _)| arrival).collect();
    while let Ok(Ok(stream)) = timeout(Duration::ZERO, listener.accept()).await
        && let Some(slot) = budget.try_acquire_slot()
    {
        rest.push(Arrival::new(stream, slot));
    }
    drop(listener);
    rest.into_iter().for_each(start);
}

/// Waits until a turn is free, without taking it. Returns `None` at once without a deadline.
async fn turn_or_deadline(turns: &Semaphore, deadline: Option<Instant>) -> Option<()> {
    let _ = timeout_at(deadline?, turns.acquire()).await;
    Some(())
}

async fn with_slot(stream: Stream, budget: &Budget) -> Option<Arrival> {
    // A connection that is already reset has no address to count or log it under.
    let slot = budget.acquire_slot(stream.remote().ok()?).await?;
    Some(Arrival::new(stream, slot))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{SocketAddr, TcpStream};

    use tokio::net::TcpListener;
    use tokio::sync::mpsc;

    use super::*;
    use crate::admission::Charge;
    use crate::http::handle::Connection;

    const FLOOD: usize = 2 * TURNS;

    /// An accept loop that is short of memory, and has given its turns to the first of a flood.
    struct Flooded {
        address: SocketAddr,
        stop: watch::Sender<bool>,
        started: mpsc::UnboundedReceiver<Arrival>,
        waiting: Vec<Arrival>,
        _held: (Charge, Vec<TcpStream>),
    }

    impl Flooded {
        async fn new() -> Self {
            let budget = Budget::new(1 << 30, 2 * FLOOD);
            let memory = Connection::new(&budget, None).record().charge(1 << 29);
            assert!(!budget.is_plentiful());
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let flood: Vec<_> = (0..FLOOD)
                .map(|_| send(address, &[b'x'; 2 * COVERED_BYTES]))
                .collect();

            let (stop, stopped) = watch::channel(false);
            let (sender, mut started) = mpsc::unbounded_channel();
            let start = move |arrival| assert!(sender.send(arrival).is_ok());
            tokio::spawn(accept(Acceptor::Tcp(listener), budget, stopped, start));
            let mut waiting = Vec::new();
            while waiting.len() < TURNS {
                waiting.push(started.recv().await.unwrap());
            }
            assert!(waiting.iter().all(|arrival| arrival.turn.is_some()));
            Self {
                address,
                stop,
                started,
                waiting,
                _held: (memory, flood),
            }
        }

        async fn next(&mut self) -> Arrival {
            self.started.recv().await.unwrap()
        }
    }

    fn send(address: SocketAddr, input: &[u8]) -> TcpStream {
        let mut client = TcpStream::connect(address).unwrap();
        client.write_all(input).unwrap();
        client
    }

    #[tokio::test]
    async fn a_probe_overtakes_a_flood_that_waits_for_memory() {
        let mut member = Flooded::new().await;
        let probe = send(member.address, b"GET /livez");
        let next = member.next().await;
        assert_eq!(next.stream.remote().unwrap(), probe.local_addr().ok());

        // One connection gets its memory, so the next takes its turn. Shutdown starts the rest.
        member.waiting.pop();
        let next = member.next().await;
        assert!(next.turn.is_some());
        member.stop.send(true).unwrap();
        for _ in TURNS + 1..FLOOD {
            assert!(member.next().await.turn.is_none());
        }
        assert!(member.started.recv().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn the_backlog_starts_without_turns_if_no_memory_is_freed() {
        let mut member = Flooded::new().await;
        let began = Instant::now();
        for _ in TURNS..FLOOD {
            assert!(member.next().await.turn.is_none());
            assert_eq!(began.elapsed().as_secs(), TURN_WAIT.as_secs());
        }
    }
}

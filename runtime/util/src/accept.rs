//! Accepts TCP connections, up to a limit.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::warn;

use crate::LogThrottle;

/// The pause after a failed accept, such as when file descriptors run out.
const PAUSE: Duration = Duration::from_millis(50);

static THROTTLE: LogThrottle<&str> = LogThrottle::new(1, Duration::from_secs(60));

/// Serves each connection in a task, up to `connections_max` at a time; further clients wait.
/// `serve` also gets the index of the listener. Never returns, and closes all connections when it
/// is dropped.
pub async fn serve_each<F: Future<Output = ()> + Send + 'static>(
    listeners: &[TcpListener],
    connections_max: usize,
    serve: impl Fn(usize, TcpStream) -> F,
) {
    let mut connections = JoinSet::new();
    loop {
        let has_space = connections.len() < connections_max.max(1);
        if !has_space && THROTTLE.allow("full") {
            warn!(
                connections_max,
                "connection limit reached; new clients wait (raise ulimit -n)"
            );
        }
        tokio::select! {
            (index, stream) = next(listeners), if has_space => {
                connections.spawn(serve(index, stream));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// The next connection at any of the listeners, with the index of that one. Cancel-safe.
pub async fn next(listeners: &[TcpListener]) -> (usize, TcpStream) {
    loop {
        let accepted = poll_fn(|context| {
            let mut polls = listeners.iter().enumerate().map(|(index, listener)| {
                listener.poll_accept(context).map_ok(|(it, _)| (index, it))
            });
            polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
        });
        match accepted.await {
            Ok(accepted) => return accepted,
            Err(error) if THROTTLE.allow("accept") => warn!(%error, "cannot accept connections"),
            Err(_) => {}
        }
        sleep(PAUSE).await;
    }
}

//! Outgoing TCP connections.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_util::zones::resolvable;
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The delay between connection attempts to successive addresses (RFC 8305 §5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Resolves `HOST:PORT`, and connects as [`connect`] does.
pub async fn connect_to(host_and_port: &str) -> io::Result<TcpStream> {
    connect(lookup_host(resolvable(host_and_port)).await?).await
}

/// Connects to the first of `addresses` that accepts. Attempts overlap, so an unresponsive address
/// causes only a short delay. Fails with the last attempt's error, or else `AddrNotAvailable`.
pub async fn connect(addresses: impl IntoIterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let mut addresses = addresses.into_iter();
    let mut trying = JoinSet::new();
    let mut failure = io::Error::from(io::ErrorKind::AddrNotAvailable);
    loop {
        let next = addresses.next();
        let is_last = next.is_none();
        if let Some(address) = next {
            trying.spawn(TcpStream::connect(address));
        }
        tokio::select! {
            tried = trying.join_next() => match tried {
                Some(Ok(Ok(stream))) => return Ok(stream),
                Some(Ok(Err(error))) => failure = error,
                Some(Err(error)) => failure = error.into(),
                None => return Err(failure),
            },
            () = sleep(ATTEMPT_DELAY), if !is_last => {}
        }
    }
}

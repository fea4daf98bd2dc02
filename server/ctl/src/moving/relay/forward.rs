//! Forwards the clients' bytes to a store, and ends their connections when the route changes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::tcp::connect;
use quorate_util::activity::{LastActivity, track};
use quorate_util::{DnsCache, LogThrottle, random, tcp};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, copy_bidirectional_with_sizes, sink};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::warn;

use super::ports::Targets;
use super::protocol::{GREETING, Route};
use crate::moving::plan::Side;

/// In each direction. A TLS record has up to 16 KiB.
const BUFFER_BYTES: usize = 16 << 10;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Only a `move run` that has stopped during a switch lets a hold last this long.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);

/// The relay cannot see where a call ends. So a hold closes a connection once it has been quiet for
/// the first of these after a response, or for the second after a request, and else after the last.
const QUIET_AFTER_RESPONSE: Duration = Duration::from_millis(20);
const QUIET_AFTER_REQUEST: Duration = Duration::from_millis(250);
const BUSY_MAX: Duration = Duration::from_millis(500);

/// How long the store may take to close its side. A switch that waits for it is undone sooner.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Forwarder {
    pub(super) process: u64,
    route: watch::Sender<Route>,
    forwarded: Count,
    open: Count,
    dns_cache: DnsCache,
    throttle: LogThrottle,
}

/// Each connection that counts holds a clone.
type Count = Arc<()>;

/// A connection's part in the two counts.
struct Counted {
    forwarded: Count,
    open: Count,
}

impl Forwarder {
    pub(super) fn new() -> Self {
        Self {
            process: random::below(u64::MAX),
            route: watch::Sender::new(Route::Close),
            forwarded: Count::default(),
            open: Count::default(),
            dns_cache: DnsCache::default(),
            throttle: LogThrottle::default(),
        }
    }

    pub(super) fn route(&self) -> Route {
        *self.route.borrow()
    }

    /// Once this has returned, the counts include every connection of the previous route.
    pub(super) fn set_route(&self, route: Route) {
        (self.route).send_if_modified(|it| std::mem::replace(it, route) != route);
    }

    pub(super) fn forwarded(&self) -> usize {
        Arc::strong_count(&self.forwarded) - 1
    }

    pub(super) fn open(&self) -> usize {
        Arc::strong_count(&self.open) - 1
    }

    pub(super) async fn serve(&self, mut client: TcpStream, targets: &Targets) -> io::Result<()> {
        // In TLS and HTTP, the client speaks first. Until then, no switch concerns it.
        let mut first = [0; GREETING.len()];
        if client.peek(&mut first).await? == 0 {
            return Ok(());
        }
        if first == GREETING {
            client.read_exact(&mut first).await?;
            return client.write_u64(self.process).await;
        }
        let mut route = self.route.subscribe();
        while let Some((store, counted)) = timeout(HOLD_TIMEOUT, self.admit(&mut route)).await? {
            tokio::select! {
                server = self.connect(targets.get(store)) => {
                    return forward(client, server?, route, counted).await;
                }
                _ = route.changed() => {}
            }
        }
        Ok(())
    }

    /// Waits for the end of a hold. Returns `None` if the connection must be closed.
    async fn admit(&self, route: &mut watch::Receiver<Route>) -> Option<(Side, Counted)> {
        // This keeps the route from changing until the connection counts. Otherwise a switch could
        // find no connection, and one would reach the old primary afterwards.
        let locked = route.wait_for(|it| *it != Route::Hold).await.ok()?;
        let Route::To(store) = *locked else {
            return None;
        };
        let (forwarded, open) = (Arc::clone(&self.forwarded), Arc::clone(&self.open));
        Some((store, Counted { forwarded, open }))
    }

    /// There is no failover, which would hide a dead member from health checks.
    async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let connecting = async { connect(self.dns_cache.addresses(address).await?).await };
        let server = timeout(CONNECT_TIMEOUT, connecting).await;
        server.unwrap_or_else(|it| Err(it.into())).inspect_err(|error| {
            if self.throttle.allow(()) {
                warn!(address, %error, "cannot reach the member; closing its clients' connections");
            }
        })
    }
}

async fn forward(
    mut client: TcpStream,
    mut server: TcpStream,
    mut route: watch::Receiver<Route>,
    counted: Counted,
) -> io::Result<()> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tcp::keep_alive(&server)?;
    let (request, response) = (LastActivity::default(), LastActivity::default());
    let (mut a, mut b) = (track(&mut client, &request), track(&mut server, &response));
    let closing = async {
        let _ = route.changed().await;
        wait_for_quiet(&request, &response).await;
    };
    tokio::select! {
        biased;
        _ = copy_bidirectional_with_sizes(&mut a, &mut b, BUFFER_BYTES, BUFFER_BYTES) => {}
        () = closing => {}
    }
    // The client gets nothing more. If the store said that a watch was canceled, Go's client would
    // end it for good, while it resumes one whose connection is lost.
    drop((client, counted.forwarded));
    // The store may not have read the last request yet. It closes its side only afterwards.
    server.shutdown().await?;
    timeout(CLOSE_TIMEOUT, copy(&mut server, &mut sink())).await??;
    drop(counted.open);
    Ok(())
}

async fn wait_for_quiet(request: &LastActivity, response: &LastActivity) {
    let deadline = Instant::now() + BUSY_MAX;
    loop {
        let due = match (request.last(), response.last()) {
            (request, Some(response)) if Some(response) >= request => {
                response + QUIET_AFTER_RESPONSE
            }
            (Some(request), _) => request + QUIET_AFTER_REQUEST,
            (None, _) => deadline,
        };
        let (due, now) = (due.min(deadline), Instant::now());
        if due <= now {
            return;
        }
        // A response can make it due earlier.
        sleep_until(due.min(now + QUIET_AFTER_RESPONSE)).await;
    }
}

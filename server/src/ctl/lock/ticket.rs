//! A place in the queue for a lock or election.
//!
//! Each contender creates an in-order key with a TTL in one directory, and the oldest key holds
//! the lock. A key's creation index is its fencing token. The cluster never expires a key early,
//! so a ticket is valid for one TTL from the moment its last successful renewal was *sent*.

use std::cell::Cell;
use std::time::Duration;

use http::Method;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::client::{Client, Request};
use crate::error::{Error, KEY_NOT_FOUND, Result};
use crate::event::Node;
use crate::output::errln;
use crate::watcher::Watcher;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long taking a free lock may last beyond `--wait`.
const ACQUIRE_GRACE: Duration = Duration::from_secs(5);

/// The length of an in-order key's name.
const IN_ORDER_DIGITS: usize = 20;

/// The directory in which contenders line up.
pub(super) struct Queue {
    pub(super) client: Client,
    pub(super) directory: String,
}

pub(super) struct Ticket<'a> {
    queue: &'a Queue,
    pub(super) node: Node,
    ttl: Duration,
    renewed: Cell<Instant>,
}

impl Queue {
    pub(super) async fn join(&self, value: &str, ttl: Duration) -> Result<Ticket<'_>> {
        let request = Request::key(Method::POST, &self.directory)
            .query("ttl", ttl.as_secs())
            .form("value", value);
        let renewed = Cell::new(Instant::now());
        let node = self.client.keys(request).await?.node;
        Ok(Ticket {
            queue: self,
            node,
            ttl,
            renewed,
        })
    }

    /// The contenders, oldest first, and the index at which they were read. Waits out outages.
    pub(super) async fn contenders(&self) -> Result<(Vec<Node>, u64)> {
        let request = Request::key(Method::GET, &self.directory).query("quorum", true);
        loop {
            match self.client.keys(request.clone()).await {
                Ok(listing) => {
                    let mut nodes = listing.node.nodes.unwrap_or_default();
                    nodes.retain(|node| {
                        node.name().len() == IN_ORDER_DIGITS && node.name().parse::<u64>().is_ok()
                    });
                    nodes.sort_by(|a, b| a.key.cmp(&b.key));
                    return Ok((nodes, listing.index));
                }
                Err(error) if error.code() == Some(KEY_NOT_FOUND) => {
                    return Ok((Vec::new(), error.index()));
                }
                Err(error) if error.is_transient() => sleep(RETRY_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns when `key` may have changed after `index`. The caller then reads the queue again,
    /// which also reports any error that ended the watch.
    pub(super) async fn changed(&self, key: &str, index: u64) {
        let mut watcher = Watcher::new(&self.client, key, true, Some(index.saturating_add(1)));
        if watcher.next().await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
    }
}

impl Ticket<'_> {
    /// Waits until this ticket holds the lock. Returns false if it was removed from the queue.
    pub(super) async fn acquire(&self) -> Result<bool> {
        let renewals = async {
            loop {
                sleep_until(self.renewal_due()).await;
                self.renew().await?;
            }
        };
        let first = async {
            loop {
                let (nodes, index) = self.queue.contenders().await?;
                match nodes.iter().rfind(|node| node.key < self.node.key) {
                    Some(ahead) => self.queue.changed(&ahead.key, index).await,
                    None => break,
                }
            }
            // Proves that the key still exists, and starts the command with most of its TTL left.
            loop {
                self.renew().await?;
                if self.renewed.get().elapsed() < self.ttl / 2 {
                    return Ok(());
                }
            }
        };
        let result: Result<()> = tokio::select! {
            result = renewals => result,
            result = first => result,
        };
        match result {
            Err(error) if error.code() == Some(KEY_NOT_FOUND) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Returns once another contender is seen to be ahead, or else after [`ACQUIRE_GRACE`].
    pub(super) async fn blocked(&self) {
        let deadline = Instant::now() + ACQUIRE_GRACE;
        if let Ok(Ok((nodes, _))) = timeout_at(deadline, self.queue.contenders()).await
            && nodes.iter().all(|node| node.key >= self.node.key)
        {
            sleep_until(deadline).await;
        }
    }

    /// Keeps the lock, and returns the reason once the holder must stop.
    pub(super) async fn hold(&self) -> Error {
        let renewals = async {
            loop {
                sleep_until(self.renewal_due()).await;
                match timeout_at(self.renewed.get() + self.ttl * 3 / 4, self.renew()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => return error,
                    Err(_) => return Error::new("the cluster did not confirm a renewal in time"),
                }
            }
        };
        let removal = async {
            loop {
                match self.queue.contenders().await {
                    Ok((nodes, index)) if nodes.iter().any(|node| node.key == self.node.key) => {
                        self.queue.changed(&self.node.key, index).await;
                    }
                    Ok(_) => return Error::new("its key was deleted or has expired"),
                    Err(error) => return error,
                }
            }
        };
        tokio::select! {
            reason = renewals => reason,
            reason = removal => reason,
        }
    }

    /// When a command that was just asked to stop must be killed: before the key can expire.
    pub(super) fn kill_deadline(&self) -> Instant {
        let grace = (self.ttl * 3 / 20).min(Duration::from_secs(5));
        (self.renewed.get() + self.ttl * 9 / 10).min(Instant::now() + grace)
    }

    pub(super) async fn release(&self) {
        let key = &self.node.key;
        let remaining = self.ttl.saturating_sub(self.renewed.get().elapsed());
        let request = Request::key(Method::DELETE, key).timeout(remaining.min(RELEASE_TIMEOUT));
        if let Err(error) = self.queue.client.keys(request).await
            && error.code() != Some(KEY_NOT_FOUND)
        {
            errln!("cannot delete {key}, which will expire instead: {error}");
        }
    }

    fn renewal_due(&self) -> Instant {
        self.renewed.get() + self.ttl / 4
    }

    /// Resets the TTL. Waits out outages.
    async fn renew(&self) -> Result<()> {
        let request = Request::key(Method::PUT, &self.node.key)
            .query("refresh", true)
            .query("prevExist", true)
            .query("ttl", self.ttl.as_secs());
        loop {
            let sent = Instant::now();
            match self.queue.client.keys(request.clone()).await {
                Ok(_) => {
                    self.renewed.set(sent.max(self.renewed.get()));
                    return Ok(());
                }
                Err(error) if error.is_transient() => sleep(RETRY_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }
}

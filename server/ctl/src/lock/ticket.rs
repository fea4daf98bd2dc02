//! A place in the queue for a lock or election.
//!
//! Each contender creates a key that expires, and the oldest key holds the lock. A key's creation
//! index or revision is its fencing token. The cluster never expires a key early, so a ticket is
//! valid for one TTL from the moment its last successful renewal was *sent*. From that moment, the
//! next renewal is due at 1/4 of the TTL, the holder gives up at 3/4, and its command is killed by
//! 9/10.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::contender::{Contender, retry_transient};
use super::queue::Queue;
use crate::error::{Error, Result};
use crate::output::{errln, printable_bytes};

const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long taking a free lock may last beyond `--wait`.
const ACQUIRE_GRACE: Duration = Duration::from_secs(5);

const GONE: &str = "its key was deleted or has expired";

pub(super) struct Ticket<'a> {
    pub(super) queue: &'a Queue,
    pub(super) contender: Contender,
    /// The index or revision at which the contender was seen to be first.
    pub(super) acquired_at: Cell<u64>,
    ttl: Duration,
    /// When the last successful renewal, or else the request to join, was sent.
    renewed: Cell<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Renewal {
    Kept,
    /// The key was deleted or has expired.
    Lost,
}

impl<'a> Ticket<'a> {
    pub(super) async fn join(queue: &'a Queue, value: &[u8], ttl: Duration) -> Result<Self> {
        let renewed = Cell::new(Instant::now());
        Ok(Self {
            queue,
            contender: queue.join(value, ttl).await?,
            acquired_at: Cell::new(0),
            ttl,
            renewed,
        })
    }

    /// Waits until this ticket holds the lock. Returns false if it was removed from the queue.
    pub(super) async fn acquire(&self) -> Result<bool> {
        let renewals = async {
            loop {
                sleep_until(self.renewal_due()).await;
                if self.renew().await? == Renewal::Lost {
                    return Ok(false);
                }
            }
        };
        let first = async {
            loop {
                let position = self.queue.position(&self.contender).await?;
                self.acquired_at.set(position.index);
                match position.ahead {
                    _ if !position.is_queued => return Ok(false),
                    Some(ahead) => self.queue.changed(&ahead, position.index).await,
                    None => break,
                }
            }
            // One more renewal proves that the key has not expired. A slow one is repeated, so that
            // the command starts with at least half of the TTL.
            while self.renew().await? == Renewal::Kept {
                if self.renewed.get().elapsed() < self.ttl / 2 {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        tokio::select! {
            result = renewals => result,
            result = first => result,
        }
    }

    /// Returns once another contender is seen to be ahead, or else after [`ACQUIRE_GRACE`].
    pub(super) async fn blocked(&self) {
        let deadline = Instant::now() + ACQUIRE_GRACE;
        if let Ok(Ok(position)) = timeout_at(deadline, self.queue.position(&self.contender)).await
            && position.ahead.is_none()
        {
            sleep_until(deadline).await;
        }
    }

    pub(super) async fn hold(&self) -> Error {
        let renewals = async {
            loop {
                sleep_until(self.renewal_due()).await;
                match timeout_at(self.renewed.get() + self.ttl * 3 / 4, self.renew()).await {
                    Ok(Ok(Renewal::Kept)) => {}
                    Ok(Ok(Renewal::Lost)) => return Error::new(GONE),
                    Ok(Err(error)) => return error,
                    Err(_) => return Error::new("the cluster did not confirm a renewal in time"),
                }
            }
        };
        let removal = async {
            loop {
                match self.queue.position(&self.contender).await {
                    Ok(position) if position.is_queued => {
                        self.queue
                            .changed(&self.contender.key, position.index)
                            .await;
                    }
                    Ok(_) => return Error::new(GONE),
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
        let remaining = self.ttl.saturating_sub(self.renewed.get().elapsed());
        let limit = remaining.min(RELEASE_TIMEOUT);
        if let Err(error) = self.queue.leave(&self.contender, limit).await {
            let key = printable_bytes(&self.contender.key);
            errln!("cannot delete {key}, which will expire instead: {error}");
        }
    }

    fn renewal_due(&self) -> Instant {
        self.renewed.get() + self.ttl / 4
    }

    /// Resets the TTL. Waits out outages.
    async fn renew(&self) -> Result<Renewal> {
        retry_transient(async || {
            let sent = Instant::now();
            let is_alive = self.queue.renew(&self.contender, self.ttl).await?;
            if !is_alive {
                return Ok(Renewal::Lost);
            }
            self.renewed.set(sent.max(self.renewed.get()));
            Ok(Renewal::Kept)
        })
        .await
    }
}

//! Reserves memory for an [`Account`], and tracks the chunks of a response until they are written.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quorate_core::session::{ChargeKind, QueuePlace};
use quorate_runtime::internal::UnreadMeter;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use super::account::{Account, Holder};
use super::lock;
use super::record::Record;
use super::report::Limit;

/// The pause before a message that cannot be refused tries again to get into the queue.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The memory overhead of a chunk that is queued in its connection.
const CHUNK_OVERHEAD_BYTES: usize = 512;

/// A response with more unsent bytes than this waits before it produces another chunk.
const UNSENT_BYTES_MAX: usize = 64 << 10;

/// Bytes that count against a record until this is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    holder: Arc<dyn Holder>,
    bytes: usize,
}

/// A charge in core's queue. Dropping this refuses it.
#[derive(Debug)]
pub(crate) struct Waiter {
    holder: Arc<dyn Holder>,
    bytes: usize,
    sender: oneshot::Sender<Charge>,
}

/// The memory did not become free in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("quorate: this client has reached its share of --client-memory-bytes")]
pub(crate) struct Refused;

/// A place in core's queue of charges. Dropping it leaves the queue and records the time waited.
struct Queued<'a> {
    account: &'a Account,
    place: QueuePlace,
    since: Duration,
}

struct Attached<T>(Bytes, T);

/// A chunk that the transport has yet to write. The client counts as stalled until it has.
struct Unsent {
    record: Record,
    bytes: usize,
    charged_bytes: usize,
}

/// Keeps `owner`, such as a charge or a record, until the last copy of `bytes` is dropped.
pub(crate) fn attach(bytes: Bytes, owner: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Attached(bytes, owner))
}

impl Account {
    /// Waits for `bytes`, and keeps them until the record ends.
    pub(crate) async fn hold(&self, kind: ChargeKind, bytes: usize) -> Result<(), Refused> {
        self.reserve(kind, bytes).await?.bytes = 0;
        Ok(())
    }

    /// Waits for the memory of a buffer that is yet to be allocated.
    pub(crate) async fn reserve(&self, kind: ChargeKind, bytes: usize) -> Result<Charge, Refused> {
        self.reserve_quietly(kind, bytes).await.ok_or_else(|| {
            self.refuse(Limit::Memory);
            Refused
        })
    }

    /// Like [`Self::reserve`], for a caller that can do without the buffer.
    pub(crate) async fn reserve_quietly(&self, kind: ChargeKind, bytes: usize) -> Option<Charge> {
        if let Some(charge) = self.try_reserve(kind, bytes) {
            return Some(charge);
        }
        // Boxed, because every request allocates and copies the future of this function.
        Box::pin(self.wait(kind, bytes)).await
    }

    pub(crate) fn try_reserve(&self, kind: ChargeKind, bytes: usize) -> Option<Charge> {
        let is_taken = self.update_now(|core, now, id| core.take(now, id, kind, bytes));
        is_taken.then(|| self.granted(bytes))
    }

    /// Charges a buffer that already exists. Never waits, and so may overdraw the budget.
    pub(crate) fn charge(&self, bytes: usize) -> Charge {
        let mut charge = self.granted(0);
        charge.resize(bytes);
        charge
    }

    /// Waits until the client's deadline or, without one, for as long as core allows.
    async fn wait(&self, kind: ChargeKind, bytes: usize) -> Option<Charge> {
        let (queued, mut verdict) = self.enqueue(kind, bytes)?;
        loop {
            if let Ok(verdict) = timeout_at(self.deadline(), &mut verdict).await {
                return verdict.ok();
            }
            if self.client_deadline().is_some()
                || !self.update_now(|core, now, _| core.may_keep_waiting(now, queued.place))
            {
                return None;
            }
        }
    }

    /// `None` if the charge is unlikely to be granted, or if waiting would itself exceed the
    /// budget. The receiver fails if core revokes the wait.
    fn enqueue(
        &self,
        kind: ChargeKind,
        bytes: usize,
    ) -> Option<(Queued<'_>, oneshot::Receiver<Charge>)> {
        let (holder, (sender, receiver)) = (self.holder(), oneshot::channel());
        let waiter = Waiter {
            holder,
            bytes,
            sender,
        };
        let place = self.update_now(|core, now, id| core.wait(now, id, kind, bytes, waiter));
        let queued = Queued {
            account: self,
            place: place.ok()?,
            since: self.age(),
        };
        self.budget().metrics.waits.inc();
        Some((queued, receiver))
    }

    /// Wraps `bytes` that core has already counted, so that dropping the result releases them.
    fn granted(&self, bytes: usize) -> Charge {
        let holder = self.holder();
        Charge { holder, bytes }
    }
}

impl Record {
    pub(crate) async fn hold_body(&self, bytes: usize) -> Result<(), Refused> {
        let (kind, memory) = self.update(|core, id| core.body_charge(id, bytes));
        self.hold(kind, memory).await?;
        if kind == ChargeKind::Upload {
            self.0.live.upload_bytes.fetch_add(bytes, Relaxed);
        }
        Ok(())
    }

    /// Call this once an upload has arrived. It may have been charged only for that so far.
    pub(crate) async fn hold_copies(&self) -> Result<(), Refused> {
        match self.update(|core, id| core.take_owed_bytes(id)) {
            0 => Ok(()),
            bytes => self.hold(ChargeKind::Brief, bytes).await,
        }
    }

    /// How much of a large body may arrive, because it has its memory.
    pub(crate) fn upload_bytes(&self) -> usize {
        self.0.live.upload_bytes.load(Relaxed)
    }

    /// Waits for the memory of four chunks of about `bytes` on their way to the client. Chunks of
    /// up to twice that size then need no charge of their own. Without this wait, a burst of
    /// streamed responses would overdraw the budget.
    pub(crate) async fn hold_chunks(&self, bytes: usize) -> Result<(), Refused> {
        self.hold(ChargeKind::Brief, 4 * bytes).await?;
        self.cover_chunks(2 * bytes);
        Ok(())
    }

    pub(crate) fn cover_chunks(&self, bytes: usize) {
        self.0.live.covered_bytes.store(bytes, Relaxed);
    }

    /// Waits for the memory of a message that cannot be refused, however long that takes. It must
    /// be below half a MiB, which even the smallest budget grants while it is nearly full.
    pub(crate) async fn wait_for(&self, bytes: usize) -> Charge {
        loop {
            if let Some(charge) = self.try_reserve(ChargeKind::Brief, bytes) {
                return charge;
            }
            if let Some((queued, verdict)) = self.enqueue(ChargeKind::Brief, bytes) {
                let verdict = verdict.await;
                drop(queued);
                match verdict {
                    Ok(charge) => return charge,
                    // Core revokes a wait when it needs to free memory. If this stream holds much,
                    // end it. Otherwise queue again after a pause.
                    Err(_) if self.update(|core, id| core.is_large(id)) => self.end(Limit::Memory),
                    Err(_) => {}
                }
            }
            Box::pin(sleep(RETRY_INTERVAL)).await;
        }
    }

    /// Returns the callback that charges the events which a watch's client has not read yet.
    pub(crate) fn unread_meter(&self) -> UnreadMeter {
        let charge = Mutex::new(self.charge(0));
        Arc::new(move |bytes| lock(&charge).resize(bytes))
    }

    /// Keeps the record open until the transport has written `chunk`, and charges the chunk unless
    /// it `is_paid` for elsewhere. The client makes progress whenever such a chunk is written.
    pub(crate) fn track(&self, chunk: Bytes, is_paid: bool) -> Bytes {
        let bytes = CHUNK_OVERHEAD_BYTES + chunk.len();
        let is_paid = is_paid || chunk.len() <= self.0.live.covered_bytes.load(Relaxed);
        let charged_bytes = if is_paid { 0 } else { bytes };
        self.update_now(|core, now, id| {
            self.0.live.unsent_bytes.fetch_add(bytes, SeqCst);
            core.force(id, charged_bytes);
            core.await_client(now, id);
        });
        let unsent = Unsent {
            record: self.clone(),
            bytes,
            charged_bytes,
        };
        attach(chunk, unsent)
    }

    /// Whether the response must wait for its client. If so, [`Account::poll_ended`] is woken once
    /// it need not.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.0.live.unsent_bytes.load(SeqCst) > UNSENT_BYTES_MAX
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        (self.account).update_now(|core, now, _| core.cancel(now, self.place));
        self.account.on_wait(self.since);
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        let unsent_bytes = &self.record.0.live.unsent_bytes;
        let before = self.record.update_now(|core, now, id| {
            let before = unsent_bytes.fetch_sub(self.bytes, SeqCst);
            core.release(id, self.charged_bytes);
            core.record_progress(now, id);
            if before > self.bytes {
                core.await_client(now, id);
            }
            before
        });
        if before > UNSENT_BYTES_MAX {
            self.record.wake();
        }
    }
}

impl<T> AsRef<[u8]> for Attached<T> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Waiter {
    /// If the request has gone meanwhile, its charge is dropped and so released.
    pub(super) fn grant(self) {
        let _ = self.sender.send(self.holder.account().granted(self.bytes));
    }
}

impl Charge {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the size, and waits for any growth.
    pub(crate) async fn set(&mut self, kind: ChargeKind, bytes: usize) -> Result<(), Refused> {
        self.grow_to(kind, bytes).await?;
        self.resize(bytes);
        Ok(())
    }

    /// Waits until the size is at least `bytes`.
    pub(crate) async fn grow_to(&mut self, kind: ChargeKind, bytes: usize) -> Result<(), Refused> {
        if bytes > self.bytes {
            self.holder.account().hold(kind, bytes - self.bytes).await?;
            self.bytes = bytes;
        }
        Ok(())
    }

    /// Sets the size without waiting, which may overdraw the budget.
    pub(crate) fn resize(&mut self, bytes: usize) {
        let old = std::mem::replace(&mut self.bytes, bytes);
        if bytes > old {
            self.holder
                .account()
                .update(|core, id| core.force(id, bytes - old));
        } else if bytes < old {
            self.holder
                .account()
                .update(|core, id| core.release(id, old - bytes));
        }
    }

    /// Like [`Self::resize`], for a buffer that the client fills. If this connection is a large
    /// guest, and guests exceed their share of the budget, growth closes it at once.
    pub(crate) fn resize_input(&mut self, bytes: usize) {
        let Some(more @ 1..) = bytes.checked_sub(self.bytes) else {
            return self.resize(bytes);
        };
        self.bytes = bytes;
        (self.holder.account()).update_now(|core, now, id| core.force_input(now, id, more));
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

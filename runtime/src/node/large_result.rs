//! Builds the result of a large v3 request on a blocking thread, once it has its turn and memory.
//!
//! A read waits for those as long as it takes, so that a burst of lists is slowed down and does not
//! fail. But its snapshot keeps the values that are overwritten meanwhile. If those grow too large,
//! it drops the snapshot, keeps its place, and reads again when its turn comes.

use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_core::store::Unreadable;
use quorate_core::store::v3::{Call, Error, Outcome, Reply, Request};
use quorate_core::{Index, RequestError};
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout};

use super::Node;
use super::v3::{V3Error, V3Response};
use crate::mailbox::v3::{QUEUED_SCANS_MAX, V3Header, V3Mail};
use crate::mailbox::{Mail, Shared};
use crate::util::fair_semaphore::{FairPermit, FairSemaphore, Owner};

/// How often a waiting read checks its snapshot.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A response, and the reservation of its memory.
type Built<C> = Result<(V3Response, Option<C>), V3Error>;

pub(super) struct LargeResult {
    node: Node,
    slots: FairSemaphore,
    /// `None` once it has been dropped.
    snapshot: Option<(V3Header, Outcome)>,
    /// The store's count of displaced bytes when the snapshot was taken.
    displaced_bytes: u64,
    /// The call to submit for a new snapshot. `None` for a write.
    read: Option<(Call, Option<Index>)>,
}

impl LargeResult {
    pub(super) fn new(
        node: Node,
        (header, outcome): (V3Header, Outcome),
        read: Option<(Call, Option<Index>)>,
    ) -> Self {
        let slots = if outcome.reads_disk() {
            &node.shared.v3.history_scans
        } else if outcome.is_small_read() {
            &node.shared.v3.value_reads
        } else {
            &node.shared.v3.scans
        };
        Self {
            slots: slots.clone(),
            snapshot: Some((header, outcome)),
            displaced_bytes: node.displaced_bytes(),
            node,
            read,
        }
    }

    /// `reserve` waits for the memory of the result, or refuses it. It gets
    /// [`Outcome::evaluation_bytes`] and [`Outcome::loaded_result_bytes`].
    pub(super) async fn build<C: Send + 'static, F: Future<Output = Option<C>> + Send + 'static>(
        self,
        (owner, reserve): (Owner, impl FnOnce(usize, usize) -> F + Send + 'static),
    ) -> Built<C> {
        // A write is already applied, so it cannot be refused.
        if self.read.is_some() && self.slots.is_full_for(&owner, QUEUED_SCANS_MAX) {
            return Err(RequestError::Busy.into());
        }
        // In a task, so that a caller that is no longer polled cannot keep a slot.
        let mut task = JoinSet::new();
        task.spawn(self.run(owner, reserve));
        let result = task.join_next().await.and_then(Result::ok);
        result.ok_or(RequestError::Dropped)?
    }

    async fn run<C: Send + 'static, F: Future<Output = Option<C>>>(
        mut self,
        owner: Owner,
        reserve: impl FnOnce(usize, usize) -> F,
    ) -> Built<C> {
        let slot = self.slot(owner.clone()).await?;
        let (header, outcome) = self.take_snapshot().await?;
        let is_small = outcome.is_cheap_to_measure();
        let measure = move || {
            let sizes = (outcome.evaluation_bytes(), outcome.loaded_result_bytes());
            (sizes, outcome)
        };
        let ((bytes, loaded_result_bytes), outcome) = match is_small {
            true => measure(),
            false => (spawn_blocking(measure).await).or(Err(RequestError::Dropped))?,
        };
        self.snapshot = Some((header, outcome));
        let mut reserving = pin!(reserve(bytes, loaded_result_bytes));
        let (slot, reservation) = tokio::select! {
            biased;
            reservation = &mut reserving => (slot, reservation),
            () = async {} => {
                // The work that would free memory may need this slot.
                drop(slot);
                let reservation = self.wait(reserving, || true).await?;
                (self.slot(owner).await?, reservation)
            }
        };
        if reservation.is_none() {
            return Err(match self.read {
                Some(_) => RequestError::Busy.into(),
                None => Error::ResultLost.into(),
            });
        }
        let (header, outcome) = self.take_snapshot().await?;
        let (node, (sender, built)) = (self.node.clone(), oneshot::channel());
        spawn_blocking(move || {
            let _slot = slot;
            let reply = evaluate(&node.shared, outcome, &|| !sender.is_closed());
            let _ = sender.send(reply.map(|reply| (V3Response { header, reply }, reservation)));
        });
        let built = timeout(self.time_limit(), built)
            .await
            .ok()
            .and_then(Result::ok);
        built.ok_or(RequestError::Dropped)?
    }

    /// Waits for a slot, unless none becomes free for too long, as when the disk hangs.
    async fn slot(&mut self, owner: Owner) -> Result<FairPermit, RequestError> {
        let (slots, time_limit) = (self.slots.clone(), self.time_limit());
        let (mut grants, mut moved_at) = (slots.grants(), Instant::now());
        let is_moving = || {
            if grants != slots.grants() {
                (grants, moved_at) = (slots.grants(), Instant::now());
            }
            moved_at.elapsed() < time_limit
        };
        self.wait(slots.acquire(owner, 1), is_moving).await
    }

    async fn wait<T>(
        &mut self,
        awaited: impl Future<Output = T>,
        mut is_moving: impl FnMut() -> bool,
    ) -> Result<T, RequestError> {
        let (mut awaited, began) = (pin!(awaited), Instant::now());
        loop {
            if let Ok(value) = timeout(CHECK_INTERVAL, &mut awaited).await {
                return Ok(value);
            }
            let kept_bytes = self.node.displaced_bytes() - self.displaced_bytes;
            let is_outdated = kept_bytes > self.node.shared.space.view_bytes.load(Relaxed);
            if is_outdated && self.read.is_some() {
                self.snapshot = None;
            } else if is_outdated && began.elapsed() >= self.time_limit() {
                return Err(RequestError::Dropped);
            }
            if !is_moving() {
                return Err(RequestError::Dropped);
            }
        }
    }

    async fn take_snapshot(&mut self) -> Result<(V3Header, Outcome), V3Error> {
        if let Some(snapshot) = self.snapshot.take() {
            return Ok(snapshot);
        }
        let (call, admitted) = self.read.clone().ok_or(Error::ResultLost)?;
        self.displaced_bytes = self.node.displaced_bytes();
        Ok(self.node.submit_v3(call, admitted)?.await?)
    }

    fn time_limit(&self) -> Duration {
        match &self.read {
            // Hashing visits the whole store, and its caller chooses how long to wait.
            Some((call, _)) if matches!(call.request, Request::HashKv(_)) => Duration::MAX,
            Some(_) | None => self.node.shared.request_timeout,
        }
    }
}

pub(super) fn evaluate(
    shared: &Shared,
    outcome: Outcome,
    is_wanted: &dyn Fn() -> bool,
) -> Result<Reply, V3Error> {
    let files = &shared.storage.history;
    let (reply, view) = outcome.evaluate_from(is_wanted, &mut files.reader(is_wanted));
    if let Some(view) = view {
        let _ = shared.inbox.send(Mail::V3(V3Mail::Cache(Box::new(view))));
    }
    // The store's error cannot name the file, so report the one that has just failed.
    let is_unreadable = matches!(reply, Err(Error::Unreadable));
    match is_unreadable
        .then(|| files.values.load().read_error())
        .flatten()
    {
        Some(cause) => Err(V3Error::Unreadable(Unreadable(cause))),
        None => Ok(reply?),
    }
}

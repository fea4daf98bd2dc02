//! What the server needs to admit a request: the users and roles, and core's rates and quotas, to
//! which this adds the locks, the clock and the waiting.

use std::pin::pin;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use quorate_core::session::{Demand, Quotas, Reservation, RuleCounts, WaitId};
use quorate_core::store::{Auth, Rule, Store};
use quorate_core::{Index, RequestError};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

use super::{Node, unapplied};
use crate::mailbox::rules::{Pacing, Rules, Verdict};
use crate::util::lock;

/// While requests wait, a changed rule takes effect within this time.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// How long a write that exceeds its quota waits for this member to catch up. After that, the
/// member's own, possibly stale state decides.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after a turn to change users or roles, as a multiple of its duration. A change
/// invalidates the authorization of every write in flight at any member. The pause must be long
/// enough for those writes to be refused, resubmitted and committed.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The part of a quota that is set aside for a write until it is applied, so that concurrent writes
/// cannot together exceed the quota. Dropping this releases it.
#[derive(Debug)]
pub struct ReservedQuota {
    rules: Arc<Rules>,
    reservation: Reservation,
}

/// A place in the queue for a rate. Dropping this leaves the queue.
#[derive(Debug)]
pub struct RateWait {
    rules: Arc<Rules>,
    id: WaitId,
    verdict: oneshot::Receiver<Verdict>,
}

/// The right to change users or roles: see [`Node::auth_turn`].
struct Turn<'a> {
    next: tokio::sync::MutexGuard<'a, Instant>,
    began: Instant,
}

#[doc(hidden)]
impl Node {
    /// The users and roles that this member has applied. A change made through this member is
    /// visible here before its response is sent.
    #[must_use]
    pub fn auth(&self) -> Arc<Auth> {
        self.shared.auth.load_full()
    }

    /// After a restart, the users and roles at the end of this member's log, until it has applied
    /// them again. A request must satisfy these too. Read them before [`Node::auth`].
    #[must_use]
    pub fn recovered_auth(&self) -> Option<Arc<Auth>> {
        let recovered = self.shared.recovered_auth.load();
        recovered.as_ref().map(|it| Arc::clone(&it.auth))
    }

    /// The version of [`Node::auth`], which is cheaper to read.
    #[must_use]
    pub fn auth_version(&self) -> Index {
        self.shared.auth.load().changed()
    }

    /// Signals each later change of [`Node::auth`], before any watch receives an event that follows
    /// the change in the log.
    #[must_use]
    pub fn auth_changes(&self) -> tokio::sync::watch::Receiver<()> {
        self.shared.auth_changes.subscribe()
    }

    /// The users and roles of [`Node::local_state`], at a small part of its cost.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn local_auth(&self) -> Result<Arc<Auth>, RequestError> {
        self.inspect(|replica, _| replica.store().auth().after_log(unapplied(replica)))
            .await
    }

    /// Waits for the turn to change users or roles, which lasts until the result is dropped.
    ///
    /// Of the changes that are computed from one version, the store accepts only the first. Without
    /// turns, N concurrent changes would therefore write N²/2 log entries.
    ///
    /// # Errors
    ///
    /// [`RequestError::Busy`] if no change has succeeded for a whole request timeout.
    pub async fn auth_turn(&self) -> Result<impl Send + '_, RequestError> {
        let mut turn = pin!(self.shared.auth_edits.lock());
        let next = loop {
            let version = self.auth_version();
            match timeout(self.shared.request_timeout, &mut turn).await {
                Ok(guard) => break guard,
                Err(_) if version == self.auth_version() => return Err(RequestError::Busy),
                // Other changes are succeeding, so keep this place in the queue.
                Err(_) => {}
            }
        };
        sleep_until(*next).await;
        let began = Instant::now();
        Ok(Turn { next, began })
    }

    /// Queues a request for its rates. Returns `None` if it may start at once. `memory_and_max` is
    /// the memory that it holds, and the most that all waiting requests may hold.
    ///
    /// # Errors
    /// This rule refuses it at once.
    pub fn queue_for_rates(
        &self,
        demand: &Demand,
        deadline: Instant,
        memory_and_max: (usize, usize),
    ) -> Result<Option<RateWait>, Rule> {
        let (mut pacing, now) = self.pacing();
        if pacing.rates.take(now, demand) {
            return Ok(None);
        }
        let rules = Arc::clone(&self.shared.rules);
        let deadline = rules.time(deadline);
        let (sender, verdict) = oneshot::channel();
        let place = (pacing.rates).wait(now, demand.clone(), deadline, memory_and_max, sender);
        if pacing.has_timer {
            rules.queued.notify_one();
        } else {
            pacing.has_timer = true;
            tokio::spawn(self.clone().run_rate_timer());
        }
        place.map(|id| Some(RateWait { rules, id, verdict }))
    }

    /// Counts a response against the rates that admitted its request.
    pub fn charge_response(&self, demand: &Demand, bytes: u64) {
        let rules = &self.shared.rules;
        (lock(&rules.pacing).rates).on_response(rules.time(Instant::now()), demand, bytes);
    }

    /// Reserves quota for `write`, and returns it with any fence that `reserve` has added, or the
    /// rule that it exceeds. `reserve` runs on the member's thread, so that no write is applied
    /// between measuring and reserving.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn reserve_quota<W: Clone + Send + 'static>(
        &self,
        write: W,
        reserve: fn(&mut Quotas, &Store, &mut W) -> Result<Reservation, Rule>,
    ) -> Result<Result<(W, ReservedQuota), Rule>, RequestError> {
        let attempt = |mut write: W| {
            let rules = Arc::clone(&self.shared.rules);
            self.inspect_store(move |store| {
                let reservation = reserve(&mut lock(&rules.quotas), store, &mut write)?;
                Ok::<_, Rule>((write, ReservedQuota { rules, reservation }))
            })
        };
        let first = attempt(write.clone()).await?;
        // Accept the first attempt only if the write fits whichever branch it takes.
        if let Some(fitting) = first.ok().filter(|(_, it)| !it.reservation.has_fence()) {
            return Ok(Ok(fitting));
        }
        // The client may just have deleted keys through another member, so catch up and try again.
        let _ = timeout(CATCH_UP_TIMEOUT, self.catch_up()).await;
        attempt(write).await
    }

    /// Counts a write that the quota of `rule` has refused.
    pub fn count_quota_refusal(&self, rule: &Rule) {
        self.pacing().0.rates.on_quota_exceeded(rule);
    }

    /// See [`Rates::counts`](quorate_core::session::Rates::counts).
    #[must_use]
    pub fn rule_counts(&self, rule: &Rule) -> (RuleCounts, [f64; 2]) {
        let (mut pacing, now) = self.pacing();
        pacing.rates.counts(now, rule)
    }

    async fn run_rate_timer(self) {
        while let Some(pause) = self.poll_rates() {
            let queued = self.shared.rules.queued.notified();
            let _ = timeout(pause.min(POLL_INTERVAL_MAX), queued).await;
        }
    }

    /// Sends the verdicts that are due. Returns the time until the next, if a request still waits.
    fn poll_rates(&self) -> Option<Duration> {
        let (mut pacing, now) = self.pacing();
        for (sender, verdict) in pacing.rates.poll(now) {
            let _ = sender.send(verdict);
        }
        let deadline = pacing.rates.deadline();
        pacing.has_timer = deadline.is_some();
        deadline.map(|it| it.since(now))
    }

    fn pacing(&self) -> (MutexGuard<'_, Pacing>, quorate_core::Instant) {
        let rules = &self.shared.rules;
        let (mut pacing, now) = (lock(&rules.pacing), rules.time(Instant::now()));
        pacing.rates.configure(now, &self.auth());
        (pacing, now)
    }
}

impl RateWait {
    /// Waits until the request may start, or a rule refuses it.
    pub async fn verdict(mut self) -> Option<Result<(), Rule>> {
        (&mut self.verdict).await.ok()
    }
}

impl Drop for RateWait {
    fn drop(&mut self) {
        lock(&self.rules.pacing).rates.cancel(self.id);
    }
}

impl ReservedQuota {
    /// Core's record of the reserved quota.
    pub const fn reservation(&self) -> &Reservation {
        &self.reservation
    }
}

impl Drop for ReservedQuota {
    fn drop(&mut self) {
        lock(&self.rules.quotas).release(std::mem::take(&mut self.reservation));
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        *self.next = Instant::now() + (self.began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
    }
}

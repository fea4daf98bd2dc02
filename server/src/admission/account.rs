//! The state that the records of connections and of requests share: an account in the budget, a
//! client, a deadline for waits, and the facts for `top`.

use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use quorate_core::Instant as CoreInstant;
use quorate_core::session::{AccountId, Measure, WAIT_MAX};
use tokio::time::Instant;

use super::budget::{Budget, Core, address_key};
use super::lock;
use super::report::{Action, Limit};
use crate::usage::{Activity, Facts};

/// The connection or request that has an account. Charges keep it alive.
pub(crate) trait Holder: Debug + Send + Sync {
    fn account(&self) -> &Account;

    /// May be called under any lock, so it only signals the task that does the work.
    fn evict(&self, measure: Measure, limit: Limit);
}

#[derive(Debug)]
pub(crate) struct Account {
    budget: Arc<Budget>,
    id: AccountId,
    holder: Weak<dyn Holder>,
    client: Option<SocketAddr>,
    started: CoreInstant,
    deadline: OnceLock<Instant>,
    /// The first limit that has refused or ended it.
    limit: OnceLock<Limit>,
    is_ended: AtomicBool,
    waker: AtomicWaker,
    facts: Mutex<Facts>,
}

impl Account {
    /// `open` opens the account in core.
    pub(super) fn new(
        budget: &Arc<Budget>,
        holder: Weak<dyn Holder>,
        client: Option<SocketAddr>,
        open: impl FnOnce(&mut Core, CoreInstant, Weak<dyn Holder>) -> AccountId,
    ) -> Self {
        let started = budget.now();
        Self {
            budget: Arc::clone(budget),
            id: budget.update(|core| open(core, started, Weak::clone(&holder))),
            holder,
            client,
            started,
            deadline: OnceLock::new(),
            limit: OnceLock::new(),
            is_ended: AtomicBool::new(false),
            waker: AtomicWaker::new(),
            facts: Mutex::default(),
        }
    }

    pub(super) const fn id(&self) -> AccountId {
        self.id
    }

    pub(super) fn holder(&self) -> Arc<dyn Holder> {
        let holder = self.holder.upgrade();
        holder.expect("an account is reached through its holder")
    }

    /// The client's address; `None` on a Unix socket.
    pub(crate) const fn client(&self) -> Option<SocketAddr> {
        self.client
    }

    pub(crate) fn address(&self) -> IpAddr {
        address_key(self.client.map(|it| it.ip()))
    }

    pub(crate) const fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// The request counts for `top`. `None` unless this is a client of a member.
    pub(crate) fn activity(&self) -> Option<&Activity> {
        self.budget.activity()
    }

    pub(crate) fn started(&self) -> Instant {
        self.budget.instant(self.started)
    }

    /// The time since the request entered, in which all times of its [`Facts`] are given.
    pub(crate) fn age(&self) -> Duration {
        self.budget.now().since(self.started)
    }

    #[inline]
    pub(crate) fn facts<T>(&self, change: impl FnOnce(&mut Facts) -> T) -> T {
        change(&mut lock(&self.facts))
    }

    /// Records a wait at a limit, which began at this [age](Self::age) and ends now.
    pub(crate) fn on_wait(&self, since: Duration) {
        self.facts(|facts| facts.on_wait(since, self.age()));
    }

    /// Makes every wait end shortly before the client gives up, so that it learns the outcome.
    pub(crate) fn set_timeout(&self, timeout: Duration) {
        let margin = (timeout / 10).min(Duration::from_millis(250));
        let deadline = self.started() + (timeout - margin);
        let _ = self.deadline.set(deadline);
    }

    /// When a wait that begins now ends in a refusal.
    pub(crate) fn deadline(&self) -> Instant {
        let deadline = self.client_deadline();
        deadline.unwrap_or_else(|| Instant::now() + WAIT_MAX)
    }

    /// See [`Self::set_timeout`].
    pub(super) fn client_deadline(&self) -> Option<Instant> {
        self.deadline.get().copied()
    }

    pub(crate) fn limit(&self) -> Option<Limit> {
        self.limit.get().copied()
    }

    /// Names the limit that stops it, unless another came first.
    pub(super) fn blame(&self, limit: Limit) {
        let _ = self.limit.set(limit);
    }

    /// Counts and logs the refusal of this request, and names the limit in its response.
    pub(crate) fn refuse(&self, limit: Limit) {
        self.blame(limit);
        self.report(limit, Action::Refused);
    }

    pub(crate) fn report(&self, limit: Limit, action: Action) {
        let owner = self.update(|core, id| Arc::clone(core.owner(id)));
        self.budget.report(limit, action, self.client, &owner);
    }

    pub(super) fn set_ended(&self) {
        self.is_ended.store(true, SeqCst);
        self.wake();
    }

    /// Whether this request must end, or this connection close.
    pub(crate) fn is_ended(&self) -> bool {
        self.is_ended.load(SeqCst)
    }

    /// Waits until it [has ended](Self::is_ended). Only the task that serves it may call this.
    pub(crate) fn poll_ended(&self, context: &Context<'_>) -> Poll<()> {
        self.waker.register(context.waker());
        if self.is_ended() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    #[inline]
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Core, AccountId) -> T) -> T {
        self.budget.update(|core| change(core, self.id))
    }

    #[inline]
    pub(crate) fn update_now<T>(
        &self,
        change: impl FnOnce(&mut Core, CoreInstant, AccountId) -> T,
    ) -> T {
        let now = self.budget.now();
        self.update(|core, id| change(core, now, id))
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.update_now(Core::close);
        let facts = self.facts.get_mut().unwrap_or_else(PoisonError::into_inner);
        facts.counts.refused += u64::from(self.limit.get().is_some());
        facts.finish(self.budget.activity());
    }
}

//! Enforces the rules. Core's [`Quotas`] and [`Rates`] make the decisions, and this module adds the
//! locks, the clock and the waiting.
//!
//! Requests pass through this module only if the cluster has a rule. They are authorized first, so
//! that no client can use up the rate of a prefix that it may not access.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_core::session::{BODY_COPIES, Demand, Quotas, Rates, Reservation, WaitId};
use quorate_core::store::v3::Call;
use quorate_core::store::{Auth, Command, Response, Rule, Store};
use quorate_core::{Instant as CoreInstant, RequestError};
use quorate_runtime::{Node, V3Error};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

use super::{Action, Limit, Record, lock};
use crate::sync::stopping;
use crate::usage::RuleUse;

/// The requests that wait for a rate hold at most an eighth of the client memory budget. That is
/// half of what uploads may hold before they take turns, and far below the use at which clients are
/// evicted.
const WAITING_DIVISOR: usize = 8;

/// The memory of a waiting request, without its keys and values.
const WAITER_BYTES: usize = 20 << 10;

/// While requests wait, a changed rule takes effect within this time.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// How long a write that exceeds its quota waits for this member to catch up. After that, the
/// member's own, possibly stale state decides.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// A client that gives up after waiting this long for a rate counts as refused by it. Otherwise a
/// rate could make every call time out without a trace. One that leaves sooner has just stopped.
const GIVEN_UP_MIN: Duration = Duration::from_secs(1);

/// How a wait for a rate ends: the request may start, or this rule refuses it.
type Verdict = Result<(), Rule>;

#[derive(Debug)]
pub(crate) struct Rules {
    started: Instant,
    quotas: Mutex<Quotas>,
    pacing: Mutex<Pacing>,
    /// Wakes the timer task when a request joins the queue.
    queued: Notify,
}

#[derive(Debug, Default)]
struct Pacing {
    rates: Rates<oneshot::Sender<Verdict>>,
    /// Whether a task is running [`Rules::run_timer`].
    has_timer: bool,
}

/// Why a rule has stopped a request, which had no effect.
#[derive(Debug)]
pub(crate) enum Stopped {
    Quota(Rule),
    Rate(Rule),
    /// The member could not check the request against its rules.
    Request(RequestError),
}

/// A request that has passed its rates. The bytes of its response are counted against the same
/// rates once they are known.
#[derive(Debug)]
pub(super) struct Metered(Arc<Rules>, Demand);

/// The part of a quota that is set aside for a write until it is applied, so that concurrent writes
/// cannot together exceed the quota. Dropping this releases it.
struct Reserved(Arc<Rules>, Reservation);

/// A place in the queue for a rate. Dropping this leaves the queue.
struct Queued<'a>(&'a Rules, WaitId);

/// Dropped if a request stops waiting for its rate, for which it has waited since this age.
struct GivenUp<'a>(&'a Record, Duration);

impl Rules {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            started: Instant::now(),
            quotas: Mutex::default(),
            pacing: Mutex::default(),
            queued: Notify::new(),
        })
    }

    /// Waits until the rates of a request admit it. A request counts once, even if it is submitted
    /// again or, like a lock, in several parts.
    pub(crate) async fn pace(
        self: &Arc<Self>,
        node: &Node,
        record: &Record,
        demand: Demand,
    ) -> Result<(), Stopped> {
        let metered = &record.0.live.metered;
        if demand.is_free() || metered.get().is_some() {
            return Ok(());
        }
        // Each method of a client takes its own turns, so that its puts cannot hold up its delete.
        let client = record
            .activity()
            .map_or(0, |it| record.facts(|facts| it.sender(facts)));
        let demand = demand.sent_by(client, record.client().map_or(0, |it| it.port().into()));
        if let Some((_queued, verdict)) = self.enqueue(node, record, &demand)? {
            let since = record.age();
            // Otherwise it would hold up the calls of its connection that no rule limits.
            record.set_lasting();
            let given_up = GivenUp(record, since);
            let verdict = tokio::select! {
                Ok(verdict) = verdict => verdict,
                () = stopping(node) => return Err(Stopped::Request(RequestError::Stopping)),
                // The client has closed its side of the connection, so it has most likely given up.
                // Its request must not use up the rate that later requests wait for.
                () = record.input_end().wait() => return Err(Stopped::Request(RequestError::Busy)),
            };
            std::mem::forget(given_up);
            record.on_wait(since);
            record.facts(|facts| facts.is_paced = true);
            verdict.map_err(|rule| refuse_by_rate(record, rule))?;
        }
        let _ = metered.set(Box::new(Metered(Arc::clone(self), demand)));
        Ok(())
    }

    /// Runs a v3 write within its quotas. The future must not be dropped before it is complete,
    /// because the write would stay in the log without its reservation.
    pub(crate) async fn write_v3<T, F: Future<Output = Result<T, V3Error>>>(
        self: Arc<Self>,
        node: &Node,
        record: &Record,
        call: Call,
        write: impl FnOnce(Call) -> F,
    ) -> Result<T, V3Error> {
        let reserve = |quotas: &mut Quotas, store: &Store, call: &mut Call| {
            quotas.reserve_call(store, &mut call.request)
        };
        let (call, reserved) = self.reserve(node, Some(record), call, reserve).await?;
        let Reserved(_, reservation) = &reserved;
        let result = write(call).await;
        if let Err(V3Error::Rejected(error)) = &result
            && let Some(rule) = reservation.refusal(error)
        {
            return Err(self.refuse_by_quota(node, Some(record), rule).into());
        }
        result
    }

    pub(crate) async fn write_v2(
        self: &Arc<Self>,
        node: &Node,
        record: Option<&Record>,
        command: Command,
    ) -> Result<Result<Response, RequestError>, Stopped> {
        let reserve = |quotas: &mut Quotas, store: &Store, command: &mut Command| {
            quotas.reserve_command(store, command)
        };
        let (command, reserved) = self.reserve(node, record, command, reserve).await?;
        let node = node.clone();
        // The write keeps its reservation even if the client leaves.
        let task = tokio::spawn(async move {
            let _reserved = reserved;
            node.propose(command).await
        });
        Ok(task.await.unwrap_or(Err(RequestError::Dropped)))
    }

    /// The rules of `auth` that `is_shown` selects, each with its use.
    pub(crate) async fn report(
        &self,
        node: &Node,
        auth: &Auth,
        is_shown: impl Fn(&Rule) -> bool,
    ) -> Vec<RuleUse> {
        let rules = Vec::from_iter(auth.rules().iter().filter(|it| is_shown(it)));
        if rules.is_empty() {
            return Vec::new();
        }
        let prefix = |it: &&Rule| it.prefix().filter(|_| it.allowance.has_quota()).cloned();
        let prefixes = Vec::from_iter(rules.iter().map(prefix));
        let measure = move |store: &Store| {
            Vec::from_iter(prefixes.iter().map(|it| Some(store.usage(it.as_ref()?))))
        };
        // An overloaded member still shows its rules and counters.
        let mut usages = node.inspect_store(measure).await.into_iter().flatten();
        let (mut pacing, now) = self.pacing(node);
        let describe = |rule: &Rule| {
            let counts = pacing.rates.counts(now, rule);
            RuleUse::new(rule, usages.next().flatten(), counts)
        };
        rules.into_iter().map(describe).collect()
    }

    /// Queues a request for its rates. Returns `None` if it may start at once.
    fn enqueue(
        self: &Arc<Self>,
        node: &Node,
        record: &Record,
        demand: &Demand,
    ) -> Result<Option<(Queued<'_>, oneshot::Receiver<Verdict>)>, Stopped> {
        let (mut pacing, now) = self.pacing(node);
        if pacing.rates.take(now, demand) {
            return Ok(None);
        }
        let bytes = usize::try_from(demand.bytes()).unwrap_or_default();
        let memory_max = record.budget().total() / WAITING_DIVISOR;
        let memory_and_max = (WAITER_BYTES + BODY_COPIES * bytes, memory_max);
        let deadline = CoreInstant::default() + (record.deadline() - self.started);
        let (sender, receiver) = oneshot::channel();
        let place = (pacing.rates).wait(now, demand.clone(), deadline, memory_and_max, sender);
        if pacing.has_timer {
            self.queued.notify_one();
        } else {
            pacing.has_timer = true;
            tokio::spawn(Arc::clone(self).run_timer(node.clone()));
        }
        drop(pacing);
        let place = place.map_err(|rule| refuse_by_rate(record, rule))?;
        Ok(Some((Queued(self, place), receiver)))
    }

    async fn run_timer(self: Arc<Self>, node: Node) {
        while let Some(pause) = self.poll(&node) {
            let _ = timeout(pause.min(POLL_INTERVAL_MAX), self.queued.notified()).await;
        }
    }

    /// Sends the verdicts that are due. Returns the time until the next, if a request still waits.
    fn poll(&self, node: &Node) -> Option<Duration> {
        let (mut pacing, now) = self.pacing(node);
        for (sender, verdict) in pacing.rates.poll(now) {
            let _ = sender.send(verdict);
        }
        let deadline = pacing.rates.deadline();
        pacing.has_timer = deadline.is_some();
        deadline.map(|it| it.since(now))
    }

    /// Reserves quota for `write`, and returns it with any fence that `reserve` has added. This
    /// runs on the member's thread, so that no write is applied between measuring and reserving.
    async fn reserve<W: Clone + Send + 'static>(
        self: &Arc<Self>,
        node: &Node,
        record: Option<&Record>,
        write: W,
        reserve: fn(&mut Quotas, &Store, &mut W) -> Result<Reservation, Rule>,
    ) -> Result<(W, Reserved), Stopped> {
        let attempt = |mut write: W| {
            let this = Arc::clone(self);
            node.inspect_store(move |store| {
                let reservation = reserve(&mut lock(&this.quotas), store, &mut write)?;
                Ok::<_, Rule>((write, Reserved(this, reservation)))
            })
        };
        let first = attempt(write.clone()).await.map_err(Stopped::Request)?;
        // Accept the first attempt only if the write fits whichever branch it takes.
        if let Some(fitting) = first.ok().filter(|(_, Reserved(_, it))| !it.has_fence()) {
            return Ok(fitting);
        }
        // The client may just have deleted keys through another member, so catch up and try again.
        let _ = timeout(CATCH_UP_TIMEOUT, node.catch_up()).await;
        let second = attempt(write).await.map_err(Stopped::Request)?;
        second.map_err(|rule| self.refuse_by_quota(node, record, &rule))
    }

    fn refuse_by_quota(&self, node: &Node, record: Option<&Record>, rule: &Rule) -> Stopped {
        self.pacing(node).0.rates.on_quota_exceeded(rule);
        if let Some(record) = record {
            record.refuse_by(Limit::Quota, rule);
        }
        Stopped::Quota(rule.clone())
    }

    fn pacing(&self, node: &Node) -> (MutexGuard<'_, Pacing>, CoreInstant) {
        let (mut pacing, now) = (lock(&self.pacing), self.now());
        pacing.rates.configure(now, &node.auth());
        (pacing, now)
    }

    fn now(&self) -> CoreInstant {
        CoreInstant::default() + self.started.elapsed()
    }
}

fn refuse_by_rate(record: &Record, rule: Rule) -> Stopped {
    record.refuse_by(Limit::Rate, &rule);
    Stopped::Rate(rule)
}

/// Maps to errors that etcd has too. Clients match their exact texts, so the rule is named in a
/// response header instead of the message.
impl From<Stopped> for V3Error {
    fn from(stopped: Stopped) -> Self {
        Self::Request(match stopped {
            Stopped::Quota(_) => RequestError::DiskFull,
            Stopped::Rate(_) => RequestError::Busy,
            Stopped::Request(error) => error,
        })
    }
}

impl Metered {
    pub(super) fn on_response(&self, bytes: u64) {
        let Self(rules, demand) = self;
        (lock(&rules.pacing).rates).on_response(rules.now(), demand, bytes);
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        let Self(rules, reservation) = self;
        lock(&rules.quotas).release(std::mem::take(reservation));
    }
}

impl Drop for GivenUp<'_> {
    fn drop(&mut self) {
        let Self(record, since) = *self;
        // No other limit may claim the request.
        let _ = record.0.live.limit.set(Limit::Rate);
        if record.age().saturating_sub(since) >= GIVEN_UP_MIN {
            record.report(Limit::Rate, Action::Refused);
        }
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let Self(rules, id) = *self;
        lock(&rules.pacing).rates.cancel(id);
    }
}

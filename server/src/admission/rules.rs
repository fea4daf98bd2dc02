//! Applies the rules to requests, and records their waits and refusals. The [`Node`] keeps the
//! state of the rates and quotas.
//!
//! Requests pass through this module only if the cluster has a rule. They are authorized first, so
//! that no client can use up the rate of a prefix that it may not access.

use std::time::Duration;

use quorate_core::RequestError;
use quorate_core::session::{BODY_COPIES, Demand, Quotas};
use quorate_core::store::v3::Call;
use quorate_core::store::{Auth, Command, Response, Rule, Store};
use quorate_runtime::internal::RateWait;
use quorate_runtime::{Node, V3Error};

use super::{Action, Limit, Record};
use crate::sync::stopping;
use crate::usage::RuleUse;

/// The requests that wait for a rate hold at most an eighth of the client memory budget. That is
/// half of what uploads may hold before they take turns, and far below the use at which clients are
/// evicted.
const WAITING_DIVISOR: usize = 8;

/// The memory of a waiting request, without its keys and values.
const WAITER_BYTES: usize = 20 << 10;

/// A client that gives up after waiting this long for a rate counts as refused by it. Otherwise a
/// rate could make every call time out without a trace. One that leaves sooner has just stopped.
const GIVEN_UP_MIN: Duration = Duration::from_secs(1);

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
pub(super) struct Metered(Node, Demand);

/// Dropped if a request stops waiting for its rate, for which it has waited since this age.
struct GivenUp<'a>(&'a Record, Duration);

/// Waits until the rates of a request admit it. A request counts once, even if it is submitted
/// again or, like a lock, in several parts.
pub(crate) async fn pace(node: &Node, record: &Record, demand: Demand) -> Result<(), Stopped> {
    let metered = &record.0.live.metered;
    if demand.is_free() || metered.get().is_some() {
        return Ok(());
    }
    // Each method of a client takes its own turns, so that its puts cannot hold up its delete.
    let client = record
        .activity()
        .map_or(0, |it| record.facts(|facts| it.sender(facts)));
    let demand = demand.sent_by(client, record.client().map_or(0, |it| it.port().into()));
    if let Some(wait) = enqueue(node, record, &demand)? {
        let since = record.age();
        // Otherwise it would hold up the calls of its connection that no rule limits.
        record.set_lasting();
        let input_end = record.connection().input_end();
        let given_up = GivenUp(record, since);
        let verdict = tokio::select! {
            Some(verdict) = wait.verdict() => verdict,
            () = stopping(node) => return Err(Stopped::Request(RequestError::Stopping)),
            // The client has closed its side of the connection, so it has most likely given up.
            // Its request must not use up the rate that later requests wait for.
            () = input_end.wait() => return Err(Stopped::Request(RequestError::Busy)),
        };
        std::mem::forget(given_up);
        record.on_wait(since);
        record.facts(|facts| facts.is_paced = true);
        verdict.map_err(|rule| refuse_by_rate(record, rule))?;
    }
    let _ = metered.set(Box::new(Metered(node.clone(), demand)));
    Ok(())
}

/// Runs a v3 write within its quotas. The future must not be dropped before it is complete,
/// because the write would stay in the log without its reservation.
pub(crate) async fn write_v3<T, F: Future<Output = Result<T, V3Error>>>(
    node: &Node,
    record: &Record,
    call: Call,
    write: impl FnOnce(Call) -> F,
) -> Result<T, V3Error> {
    let reserve = |quotas: &mut Quotas, store: &Store, call: &mut Call| {
        quotas.reserve_call(store, &mut call.request)
    };
    let attempt = node.reserve_quota(call, reserve).await?;
    let (call, reserved) = attempt.map_err(|rule| refuse_by_quota(node, Some(record), &rule))?;
    let result = write(call).await;
    if let Err(V3Error::Rejected(error)) = &result
        && let Some(rule) = reserved.reservation().refusal(error)
    {
        return Err(refuse_by_quota(node, Some(record), rule).into());
    }
    result
}

pub(crate) async fn write_v2(
    node: &Node,
    record: Option<&Record>,
    command: Command,
) -> Result<Result<Response, RequestError>, Stopped> {
    let reserve = |quotas: &mut Quotas, store: &Store, command: &mut Command| {
        quotas.reserve_command(store, command)
    };
    let attempt = node.reserve_quota(command, reserve).await;
    let (command, reserved) = attempt
        .map_err(Stopped::Request)?
        .map_err(|rule| refuse_by_quota(node, record, &rule))?;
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
    let describe = |rule| RuleUse::new(rule, usages.next().flatten(), node.rule_counts(rule));
    rules.into_iter().map(describe).collect()
}

/// Queues a request for its rates. Returns `None` if it may start at once.
fn enqueue(node: &Node, record: &Record, demand: &Demand) -> Result<Option<RateWait>, Stopped> {
    let bytes = usize::try_from(demand.bytes()).unwrap_or_default();
    let memory_max = record.budget().total() / WAITING_DIVISOR;
    let memory_and_max = (WAITER_BYTES + BODY_COPIES * bytes, memory_max);
    node.queue_for_rates(demand, record.deadline(), memory_and_max)
        .map_err(|rule| refuse_by_rate(record, rule))
}

fn refuse_by_quota(node: &Node, record: Option<&Record>, rule: &Rule) -> Stopped {
    node.count_quota_refusal(rule);
    if let Some(record) = record {
        record.refuse_by(Limit::Quota, rule);
    }
    Stopped::Quota(rule.clone())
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
        let Self(node, demand) = self;
        node.charge_response(demand, bytes);
    }
}

impl Drop for GivenUp<'_> {
    fn drop(&mut self) {
        let Self(record, since) = *self;
        // No other limit may claim the request.
        record.blame(Limit::Rate);
        if record.age().saturating_sub(since) >= GIVEN_UP_MIN {
            record.report(Limit::Rate, Action::Refused);
        }
    }
}

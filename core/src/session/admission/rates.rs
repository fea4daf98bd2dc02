//! Rate limiting: decides when a request may start under the limits of its user and key prefixes.
//!
//! A rule's limits on calls and on bytes per second are each a leaky bucket, stored as the time at
//! which it will be empty. A charge moves that time ahead by `amount / rate`. A rule admits a
//! request while both of its buckets will be empty within a second, and then charges all of it. So
//! a request of any size passes, and delays later ones. A response is charged when its size is
//! known.
//!
//! For example, at 1,000 bytes per second, an idle rule admits a request of 5,000 bytes at once.
//! Its bucket will then be empty in 5 s, so it admits the next request after 4 s.
//!
//! Each rule has its own queue, in which clients take turns. A request waits for its slowest rule
//! first, and costs its other rules nothing meanwhile. A flood on one prefix therefore cannot use
//! up the rate of an enclosing prefix, or of a user that it shares with other requests.

use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::ids::Index;
use crate::protocol::v3::{Call, Delete, KeyRange, Op, Range, Request};
use crate::protocol::{Command, Content, GuardedWrite, Operation, Path};
use crate::store::{Auth, Rule, Subject};
use crate::time::{Duration, Instant};

/// A rule admits requests while its buckets will be empty within this time.
const BURST: Duration = Duration::from_secs(1);

/// The rates reported to operators are averages over one to two of these periods.
const WINDOW: Duration = Duration::from_secs(5);

/// An ID that no rule has, because rule IDs start at 1.
const NO_RULE: u32 = 0;

/// The IDs of the rate-limiting rules that apply to a request, and the request's size.
#[derive(Clone, Debug, Default)]
pub struct Demand {
    rules: Vec<u32>,
    bytes: u64,
    /// All rules at the time of the request. A later rule may reuse the ID of a removed one.
    source: Option<Arc<[Rule]>>,
    client: u64,
    connection: u64,
}

/// Identifies a waiting request (a *waiter*). Earlier ones compare lower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WaitId(u64);

/// The counters of one rule at this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuleCounts {
    /// The calls that its rate has admitted.
    pub calls: u64,
    /// The bytes of those calls and their responses.
    pub bytes: u64,
    /// The calls that had to wait.
    pub delayed: u64,
    /// The calls that its rate or its quota has refused.
    pub refused: u64,
    /// The calls that wait now.
    pub waiting: u64,
}

/// The rates and counters of all rules at one member. `W` is the caller's handle to a waiter.
#[derive(Debug)]
pub struct Rates<W> {
    /// The log index at which the authentication state that `rules` came from last changed.
    version: Index,
    rules: Arc<[Rule]>,
    /// By rule ID.
    meters: BTreeMap<u32, Meter>,
    waiters: BTreeMap<WaitId, Waiter<W>>,
    deadlines: BTreeSet<(Instant, WaitId)>,
    memory: usize,
    sequence: u64,
    /// The waiters that were admitted, or refused by a rule, and that `poll` has yet to return.
    outputs: Vec<(W, Result<(), Rule>)>,
}

#[derive(Debug)]
struct Meter {
    rule: Rule,
    /// When each bucket will be empty, as `[calls, bytes]`.
    empty_at: [Instant; 2],
    /// By client, connection and age.
    queue: BTreeSet<(u64, u64, WaitId)>,
    /// The client that had the last turn, and the connection that had each waiting client's.
    last_client: u64,
    last_connections: BTreeMap<u64, u64>,
    /// The memory of the waiters that began in this queue.
    memory: usize,
    counts: RuleCounts,
    /// The time and the counts at the start of a [`WINDOW`], as `[previous, current]`.
    window_starts: [(Instant, RuleCounts); 2],
}

#[derive(Debug)]
struct Waiter<W> {
    handle: W,
    /// Only the rules that it has yet to pass.
    demand: Demand,
    deadline: Instant,
    memory: usize,
    /// The rule in whose queue it began, whose [`Meter::memory`] includes this waiter's.
    first: u32,
    /// The rule in whose queue it waits now.
    current: u32,
}

impl Demand {
    /// The demand of an authorized v3 call. `certificate` is the name in the client's TLS
    /// certificate, which counts as the user while authentication is off.
    #[must_use]
    pub fn of_call(auth: &Auth, certificate: Option<&str>, call: &Call) -> Self {
        // `call.user` names the user whose permissions the store must still check. With
        // authentication on, an authorized call lacks it only if it is root's, which passes every
        // check. Root's calls and lease keepalives are never limited.
        let is_root = auth.is_enabled() && call.user.is_none();
        if is_root || matches!(call.request, Request::KeepAlive(_) | Request::Renew(_)) {
            return Self::default();
        }
        let user = call.user.as_deref().or(certificate);
        Self::new(auth, user, call.weight(), |it| uses(&call.request, it))
    }

    /// The demand of an authorized v2 request by a verified `user`. A read has no `command`.
    #[must_use]
    pub fn of_path(
        auth: &Auth,
        user: Option<&str>,
        path: &Path,
        command: Option<&Command>,
    ) -> Self {
        let operation = command.map(|it| &it.operation);
        let put = match operation {
            Some(
                Operation::Put(put)
                | Operation::Guarded {
                    write: GuardedWrite::Put(put),
                    ..
                },
            ) => Some(put),
            Some(_) | None => None,
        };
        let is_root = auth.is_enabled() && user.is_some_and(|name| auth.is_root(name));
        // A put that keeps the content only refreshes a TTL. It is exempt, like a v3 keepalive.
        if is_root || put.is_some_and(|put| put.content == Content::Kept) {
            return Self::default();
        }
        // Any request but a put on the directory `/a` also counts for the prefix `/a/`.
        let is_directory_of = |prefix: &[u8]| prefix.strip_suffix(b"/") == Some(&**path);
        let bytes = command.map_or(path.len(), Command::weight);
        Self::new(auth, user, bytes, |prefix| {
            path.starts_with(prefix) || (put.is_none() && is_directory_of(prefix))
        })
    }

    /// Names the sender, with numbers of the caller's choice. In a queue, clients take turns, and
    /// so do the connections of one client. By default, all requests have the same sender.
    #[must_use]
    pub const fn sent_by(mut self, client: u64, connection: u64) -> Self {
        (self.client, self.connection) = (client, connection);
        self
    }

    /// Whether no rate applies.
    #[must_use]
    pub const fn is_free(&self) -> bool {
        self.rules.is_empty()
    }

    /// The size of the request's keys and values.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    fn new(auth: &Auth, user: Option<&str>, bytes: usize, uses: impl Fn(&[u8]) -> bool) -> Self {
        let applies = |rule: &&Rule| match &rule.subject {
            _ if !rule.allowance.has_rate() => false,
            Subject::Prefix(prefix) => uses(prefix),
            Subject::User(name) => user == Some(name),
        };
        let rules = auth.rules().iter().filter(applies);
        Self {
            rules: rules.map(|rule| rule.id).collect(),
            bytes: bytes as u64,
            source: Some(Arc::clone(auth.rules())),
            ..Self::default()
        }
    }

    const fn place(&self, id: WaitId) -> (u64, u64, WaitId) {
        (self.client, self.connection, id)
    }

    /// The demand without the IDs that are not, or no longer, those of its rules among `current`.
    fn under(&self, current: &Arc<[Rule]>) -> Cow<'_, Self> {
        let Some(source) = (self.source.as_ref()).filter(|it| !Arc::ptr_eq(it, current)) else {
            return Cow::Borrowed(self);
        };
        let is_kept = |old: &Rule| {
            let mut rules = current.iter();
            rules.any(|it| it.id == old.id && it.subject == old.subject)
        };
        let mut demand = self.clone();
        (demand.rules).retain(|&id| source.iter().any(|it| it.id == id && is_kept(it)));
        Cow::Owned(demand)
    }
}

/// Whether a request has a key or range within `prefix`. A wider range does not count, or a flood
/// on one prefix would delay the clients that list all keys.
fn uses(request: &Request, prefix: &[u8]) -> bool {
    let is_within =
        |keys: &KeyRange| keys.key.starts_with(prefix) && KeyRange::of_prefix(prefix).covers(keys);
    touches(request, prefix, is_within)
}

/// Whether a request puts a key below `prefix`, or has a range that `counts`.
pub(super) fn touches(
    request: &Request,
    prefix: &[u8],
    counts: impl Fn(&KeyRange) -> bool,
) -> bool {
    let mut is_found = false;
    if let Request::Kv(op) = request {
        op.visit(&mut |op| {
            is_found |= match op {
                Op::Put(put) => put.key.starts_with(prefix),
                Op::Range(Range { keys, .. }) | Op::Delete(Delete { keys, .. }) => counts(keys),
                Op::Txn(txn) => txn.compare.iter().any(|it| counts(&it.keys)),
            };
        });
    } else if let Request::Import { kvs, .. } = request {
        is_found = kvs.iter().any(|kv| kv.key.starts_with(prefix));
    }
    is_found
}

impl<W> Default for Rates<W> {
    fn default() -> Self {
        Self {
            version: Index::ZERO,
            rules: Arc::default(),
            meters: BTreeMap::new(),
            waiters: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            memory: 0,
            sequence: 0,
            outputs: Vec::new(),
        }
    }
}

impl<W> Rates<W> {
    /// Adopts the rules of `auth`, unless they are outdated. A changed rule's buckets are emptied.
    pub fn configure(&mut self, now: Instant, auth: &Auth) {
        if auth.changed() < self.version || Arc::ptr_eq(&self.rules, auth.rules()) {
            return;
        }
        (self.version, self.rules) = (auth.changed(), Arc::clone(auth.rules()));
        let mut old = core::mem::take(&mut self.meters);
        for rule in &*self.rules {
            let is_same = old.get(&rule.id).map(|it| &it.rule.subject) == Some(&rule.subject);
            let kept = if is_same { old.remove(&rule.id) } else { None };
            let mut meter = kept.unwrap_or_else(|| Meter::new(now, rule));
            if meter.rule != *rule {
                (meter.rule, meter.empty_at) = (rule.clone(), [now; 2]);
            }
            self.meters.insert(rule.id, meter);
        }
        // `old` now holds only the removed rules. A new rule may reuse the ID of one, so the
        // waiters must forget those IDs. Then requeue or admit the waiters of the removed rules.
        for waiter in self.waiters.values_mut() {
            waiter.demand.rules.retain(|id| !old.contains_key(id));
            if old.contains_key(&waiter.first) {
                waiter.first = NO_RULE;
            }
        }
        for (.., id) in old.into_values().flat_map(|meter| meter.queue) {
            self.advance(now, id);
        }
    }

    /// Charges a request if it may start now, and returns whether it may.
    #[must_use]
    pub fn take(&mut self, now: Instant, demand: &Demand) -> bool {
        let demand = demand.under(&self.rules);
        let is_free = self.slowest(now, &demand).is_none();
        if is_free {
            self.charge(now, &demand.rules, 1, demand.bytes);
        }
        is_free
    }

    /// Queues a request that [`take`](Self::take) did not admit. It holds `memory` bytes.
    ///
    /// One rule's waiters may hold only as much memory as all waiters together leave free of
    /// `memory_max`, so that a flood leaves some for the other rules. For example, one rule alone
    /// can fill half of `memory_max`, and a second one then a quarter. The first waiter of a
    /// connection may exceed that by half, and that of a client by as much again, so that a flood
    /// cannot keep others out. A rule's first waiter is always accepted, whatever its size.
    ///
    /// # Errors
    /// The rule whose queue is full.
    pub fn wait(
        &mut self,
        now: Instant,
        demand: Demand,
        deadline: Instant,
        (memory, memory_max): (usize, usize),
        handle: W,
    ) -> Result<WaitId, Rule> {
        let demand = demand.under(&self.rules).into_owned();
        // If no rule delays the request any more, `advance` admits it below.
        let first = self.slowest(now, &demand).unwrap_or(NO_RULE);
        if let Some(meter) = self.meters.get_mut(&first) {
            // The memory of this rule's waiters and of all waiters, each with the new one.
            let (rule_memory, all_memory) = (meter.memory + memory, self.memory + memory);
            let halves = match meter.next_of(demand.client, demand.connection) {
                Some((_, connection, _)) if connection == demand.connection => 2,
                Some(_) => 3,
                None => 4,
            };
            if meter.memory > 0 && rule_memory + all_memory > memory_max.saturating_mul(halves) / 2
            {
                meter.counts.refused += 1;
                return Err(meter.rule.clone());
            }
            meter.memory += memory;
            meter.counts.delayed += 1;
        }
        self.sequence += 1;
        self.memory += memory;
        let id = WaitId(self.sequence);
        let waiter = Waiter {
            handle,
            demand,
            deadline,
            memory,
            first,
            current: first,
        };
        self.waiters.insert(id, waiter);
        self.deadlines.insert((deadline, id));
        self.advance(now, id);
        Ok(id)
    }

    /// Removes a waiter. Returns its handle unless it has left the queue already.
    pub fn cancel(&mut self, id: WaitId) -> Option<W> {
        let waiter = self.waiters.remove(&id)?;
        self.deadlines.remove(&(waiter.deadline, id));
        self.memory -= waiter.memory;
        if let Some(meter) = self.meters.get_mut(&waiter.first) {
            meter.memory -= waiter.memory;
        }
        if let Some(meter) = self.meters.get_mut(&waiter.current) {
            meter.remove(waiter.demand.place(id));
        }
        Some(waiter.handle)
    }

    /// Charges the bytes of the response to an admitted request. It counts as no further call.
    pub fn on_response(&mut self, now: Instant, demand: &Demand, bytes: u64) {
        self.charge(now, &demand.under(&self.rules).rules, 0, bytes);
    }

    /// Counts a write that the quota of `rule` has refused.
    pub fn on_quota_exceeded(&mut self, rule: &Rule) {
        if let Some(meter) = self.meters.get_mut(&rule.id) {
            meter.counts.refused += 1;
        }
    }

    /// Returns the waiters that may start (`Ok`), and those whose deadline has passed (`Err`, with
    /// the rule that they were waiting for).
    pub fn poll(&mut self, now: Instant) -> Vec<(W, Result<(), Rule>)> {
        while let Some((rule, id)) = self.next_ready(now)
            && let Some(waiter) = self.waiters.get_mut(&id)
        {
            waiter.demand.rules.retain(|it| *it != rule);
            let bytes = waiter.demand.bytes;
            self.charge(now, &[rule], 1, bytes);
            self.advance(now, id);
        }
        while let Some(&(deadline, id)) = self.deadlines.first()
            && deadline <= now
        {
            let meter = self.meters.get_mut(&self.waiters[&id].current);
            let meter = meter.expect("a waiter is in the queue of a rule");
            meter.counts.refused += 1;
            let refusal = Err(meter.rule.clone());
            let handle = self.cancel(id);
            self.outputs.extend(handle.map(|it| (it, refusal)));
        }
        core::mem::take(&mut self.outputs)
    }

    /// When to poll next. `None` if no request waits.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let queued = self.meters.values().filter(|it| !it.queue.is_empty());
        let refusal = self.deadlines.first().map(|it| it.0);
        // Pending outputs are due at once. The default instant is time zero, so it is never ahead.
        let output = (!self.outputs.is_empty()).then(Instant::default);
        queued
            .map(Meter::ready_at)
            .chain(refusal)
            .chain(output)
            .min()
    }

    /// The counters of a rule, and its recent rates as `[calls per second, bytes per second]`.
    pub fn counts(&mut self, now: Instant, rule: &Rule) -> (RuleCounts, [f64; 2]) {
        let Some(meter) = self.meters.get_mut(&rule.id) else {
            return Default::default();
        };
        meter.move_window(now);
        meter.counts.waiting = meter.queue.len() as u64;
        let ((since, before), counts) = (meter.window_starts[0], meter.counts);
        let seconds = now.since(since).max(BURST).as_secs_f64();
        let recent = [counts.calls - before.calls, counts.bytes - before.bytes];
        (counts, recent.map(|it| it as f64 / seconds))
    }

    /// Asserts that each waiter is in one queue, and that each sum equals its parts. It visits
    /// every waiter, so only tests call it.
    pub fn check_invariants(&self) {
        let deadlines = self.waiters.iter().map(|(&id, it)| (it.deadline, id));
        assert_eq!(self.deadlines, deadlines.collect(), "the deadlines");
        let memory = self.waiters.values().map(|it| it.memory).sum();
        assert_eq!(self.memory, memory, "the memory of all waiters");
        for (&rule, meter) in &self.meters {
            let queued = self.waiters.iter().filter(|(_, it)| it.current == rule);
            let places = queued.map(|(&id, it)| it.demand.place(id));
            assert_eq!(meter.queue, places.collect());
            let mut clients = meter.last_connections.keys();
            assert!(clients.all(|&it| meter.next_of(it, 0).is_some()));
            let began = self.waiters.values().filter(|it| it.first == rule);
            assert_eq!(meter.memory, began.map(|it| it.memory).sum(), "{meter:?}");
        }
    }

    /// Dequeues the next waiter of a rule that admits requests now, and returns both IDs.
    fn next_ready(&mut self, now: Instant) -> Option<(u32, WaitId)> {
        let is_ready = |(_, it): &(_, &mut Meter)| it.ready_at() <= now;
        let mut ready = self.meters.iter_mut().filter(is_ready);
        ready.find_map(|(rule, meter)| Some((*rule, meter.take_turn()?)))
    }

    /// Moves a waiter that is in no queue to that of its slowest rule, or else admits it.
    fn advance(&mut self, now: Instant, id: WaitId) {
        let demand = self.waiters[&id].demand.clone();
        let slowest = self.slowest(now, &demand);
        let meter = slowest.and_then(|rule| self.meters.get_mut(&rule));
        if let (Some(meter), Some(waiter)) = (meter, self.waiters.get_mut(&id)) {
            meter.queue.insert(demand.place(id));
            waiter.current = meter.rule.id;
        } else {
            self.charge(now, &demand.rules, 1, demand.bytes);
            let handle = self.cancel(id);
            self.outputs.extend(handle.map(|it| (it, Ok(()))));
        }
    }

    /// The rule that would delay a request longest, if any would.
    fn slowest(&self, now: Instant, demand: &Demand) -> Option<u32> {
        let meters = demand.rules.iter().filter_map(|id| self.meters.get(id));
        let busy = meters.filter(|it| it.ready_at() > now || !it.queue.is_empty());
        // Estimate when the request's turn comes, as if the waiters ahead had its size.
        let turn = |meter: &&Meter| {
            let ahead = meter.queue.len() as u64;
            let [calls, bytes] = meter.drain_times(ahead, ahead.saturating_mul(demand.bytes));
            meter.ready_at().max(now) + calls.max(bytes)
        };
        busy.max_by_key(turn).map(|meter| meter.rule.id)
    }

    fn charge(&mut self, now: Instant, rules: &[u32], calls: u64, bytes: u64) {
        for id in rules {
            let Some(meter) = self.meters.get_mut(id) else {
                continue;
            };
            let drain_times = meter.drain_times(calls, bytes);
            for (empty_at, drain_time) in meter.empty_at.iter_mut().zip(drain_times) {
                *empty_at = now.max(*empty_at) + drain_time;
            }
            meter.move_window(now);
            meter.counts.calls += calls;
            meter.counts.bytes += bytes;
        }
    }
}

impl Meter {
    fn new(now: Instant, rule: &Rule) -> Self {
        Self {
            rule: rule.clone(),
            empty_at: [now; 2],
            queue: BTreeSet::new(),
            last_client: 0,
            last_connections: BTreeMap::new(),
            memory: 0,
            counts: RuleCounts::default(),
            window_starts: [(now, RuleCounts::default()); 2],
        }
    }

    /// Dequeues the oldest waiter of the next connection of the next client.
    fn take_turn(&mut self) -> Option<WaitId> {
        let next_client = self.last_client.wrapping_add(1);
        let mut later = self.queue.range((next_client, 0, WaitId(0))..);
        let &(client, ..) = later.next().or(self.queue.first())?;
        let last = self.last_connections.get(&client);
        let place @ (_, connection, id) =
            self.next_of(client, last.map_or(0, |it| it.wrapping_add(1)))?;
        self.last_client = client;
        self.last_connections.insert(client, connection);
        self.remove(place);
        Some(id)
    }

    /// A client's first waiter on `connection` or a higher one, or else on its lowest.
    fn next_of(&self, client: u64, connection: u64) -> Option<(u64, u64, WaitId)> {
        let from = |connection| self.queue.range((client, connection, WaitId(0))..).next();
        let mut places = [connection, 0].into_iter().filter_map(from);
        places.find(|it| it.0 == client).copied()
    }

    fn remove(&mut self, place @ (client, ..): (u64, u64, WaitId)) {
        self.queue.remove(&place);
        if self.next_of(client, 0).is_none() {
            self.last_connections.remove(&client);
        }
    }

    /// When the rule next admits a request: `BURST` before both of its buckets are empty.
    fn ready_at(&self) -> Instant {
        let [calls_empty_at, bytes_empty_at] = self.empty_at;
        let both_empty_at = calls_empty_at.max(bytes_empty_at);
        // This is `both_empty_at - BURST`, but no earlier than time zero.
        let time_zero = Instant::default();
        time_zero + both_empty_at.since(time_zero + BURST)
    }

    /// `amount / rate` for each bucket, as `[calls, bytes]`. It is zero where the rule has no rate.
    fn drain_times(&self, calls: u64, bytes: u64) -> [Duration; 2] {
        let cost = |amount: u64, rate: Option<u64>| {
            let nanos =
                |rate: u64| (u128::from(amount) * 1_000_000_000).div_ceil(rate.max(1).into());
            Duration::from_nanos(rate.map_or(0, nanos).try_into().unwrap_or(u64::MAX))
        };
        let allowance = self.rule.allowance;
        [
            cost(calls, allowance.calls_per_second),
            cost(bytes, allowance.bytes_per_second),
        ]
    }

    /// Starts a new window if the current one is over. After a long gap, both windows start anew.
    fn move_window(&mut self, now: Instant) {
        let [_, current] = self.window_starts;
        let (current_began, _) = current;
        let (age, next) = (now.since(current_began), (now, self.counts));
        if age >= 2 * WINDOW {
            self.window_starts = [next; 2];
        } else if age >= WINDOW {
            self.window_starts = [current, next];
        }
    }
}

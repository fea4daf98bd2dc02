//! Drives core's [`Rates`] as the runtime does, and checks them (B14).
//!
//! A rule's counters show what it has charged. Those charges must be for its own calls, and must
//! stay within its rates. A call may wait only for a rule that has used up its burst.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::session::{Demand, Rates, RuleCounts, WaitId};
use quorate_core::store::{Auth, Rule};
use quorate_core::{Duration, Index, Instant};

use crate::check::{Verdict, Violation, ensure};
use crate::rng::Draw;
use crate::workload::tenants::TenantCall;

/// A rule's burst is one second. These leave a margin for rounding.
const BURST_MIN: Duration = Duration::from_millis(999);
const BURST_MAX: Duration = Duration::from_millis(1_001);
/// The memory of a waiting call, without its keys and values.
const WAITER_BYTES: usize = 500;

#[derive(Debug, Default)]
pub(super) struct Limiter {
    rates: Rates<usize>,
    memory_max: usize,
    /// Whether the two tenants of a client use one connection, or one each.
    shares_connections: bool,
    version: Index,
    buckets: Vec<Bucket>,
    /// The calls that wait or have been admitted, by tenant.
    claims: BTreeMap<usize, Claim>,
}

/// What one rule has charged. The pairs are `[calls, bytes]`.
#[derive(Debug)]
struct Bucket {
    rule: Rule,
    since: Index,
    counts: RuleCounts,
    paid_off_at: [Instant; 2],
    /// The counts must be between these. A call that waits for two rules may have paid only one.
    least: [u64; 2],
    most: [u64; 2],
}

#[derive(Debug)]
struct Claim {
    demand: Demand,
    rules: Vec<Rule>,
    version: Index,
    deadline: Instant,
    memory: usize,
    place: Option<WaitId>,
    /// Pairs of tenants belong to one client.
    client: usize,
    /// The other clients that have had a turn since its own client's last.
    passed_by: Vec<usize>,
    /// Whether its client's other tenant has had a turn while it waited.
    is_passed_by_partner: bool,
}

impl Bucket {
    fn debt(&self, now: Instant) -> Duration {
        self.paid_off_at[0].max(self.paid_off_at[1]).since(now)
    }

    fn is(&self, rule: &Rule) -> bool {
        (rule.id, &rule.subject) == (self.rule.id, &self.rule.subject)
    }

    fn limits(&self, claim: &Claim) -> bool {
        self.since <= claim.version && claim.rules.iter().any(|it| self.is(it))
    }
}

impl Limiter {
    pub(super) fn new(draw: &mut Draw) -> Self {
        Self {
            memory_max: *draw.pick(&[3, 8, 40]) * WAITER_BYTES,
            shares_connections: draw.percent(50),
            ..Self::default()
        }
    }

    /// Adopts the rules of `auth`. Then a slower thread comes with `older` ones.
    pub(super) fn configure(&mut self, now: Instant, auth: &Auth, older: &Auth) -> Verdict {
        self.rates.configure(now, auth);
        self.rates.configure(now, older);
        self.version = auth.changed();
        (self.buckets).retain(|bucket| auth.rules().iter().any(|it| bucket.is(it)));
        for rule in &**auth.rules() {
            match self.buckets.iter_mut().find(|it| it.is(rule)) {
                Some(bucket) if bucket.rule == *rule => {}
                Some(bucket) => (bucket.rule, bucket.paid_off_at) = (rule.clone(), [now; 2]),
                None => self.buckets.push(Bucket {
                    rule: rule.clone(),
                    since: self.version,
                    counts: RuleCounts::default(),
                    paid_off_at: [now; 2],
                    least: [0; 2],
                    most: [0; 2],
                }),
            }
        }
        self.audit(now)
    }

    /// Returns whether a new call may start, or `None` if it waits.
    pub(super) fn pace(
        &mut self,
        now: Instant,
        tenant: usize,
        call: &TenantCall,
        auth: &Auth,
        draw: &mut Draw,
    ) -> Result<Option<bool>, Violation> {
        let (demand, rules) = (call.demand(auth), call.rates(auth));
        ensure(demand.is_free() == rules.is_empty(), "B14", &[], || {
            format!("{call:?} has {demand:?}, but its rules are {rules:?}")
        })?;
        if demand.is_free() {
            return Ok(Some(true));
        }
        let client = tenant / 2;
        let connection = if self.shares_connections { 0 } else { tenant };
        let demand = demand.sent_by(client as u64, connection as u64);
        let mut claim = Claim {
            client,
            passed_by: Vec::new(),
            is_passed_by_partner: false,
            memory: WAITER_BYTES + usize::try_from(demand.bytes()).expect("a small request"),
            deadline: now + draw.duration_below(Duration::from_secs(4)),
            version: self.version,
            place: None,
            demand,
            rules,
        };
        let own = || self.buckets.iter().filter(|it| it.limits(&claim));
        let has_queue = own().any(|it| it.counts.waiting > 0);
        let debt = own().map(|it| it.debt(now)).max().unwrap_or_default();
        if self.rates.take(now, &claim.demand) {
            self.ensure(!has_queue, &claim, "overtakes a waiting call")?;
            self.count(&claim, |it| &mut it.most);
            self.count(&claim, |it| &mut it.least);
            self.claims.insert(tenant, claim);
            return self.audit(now).map(|()| Some(true));
        }
        self.ensure(has_queue || debt > BURST_MIN, &claim, "waits for no rule")?;
        let (demand, memory) = (claim.demand.clone(), (claim.memory, self.memory_max));
        claim.place = (self.rates.wait(now, demand, claim.deadline, memory, tenant)).ok();
        // Waiting must cost its rules nothing.
        let before = Vec::from_iter(self.buckets.iter().map(|it| it.counts.calls));
        self.audit(now)?;
        let is_free = self.buckets.iter().map(|it| it.counts.calls).eq(before);
        self.ensure(is_free, &claim, "is charged while it waits")?;
        // The queue of a rule may hold as much memory as all queues leave free.
        let memory = |counts: &dyn Fn(&Claim) -> bool| {
            let waiters = self.waiters().filter(|(_, it)| counts(it));
            waiters.map(|(_, it)| it.memory).sum::<usize>()
        };
        // A client's first waiter may take twice that, and a connection's first half as much again.
        let is_full = |own, halves| {
            own > 0 && own + memory(&|_| true) + 2 * claim.memory > self.memory_max * halves / 2
        };
        let own = || self.buckets.iter().filter(|it| it.limits(&claim));
        let halves = |shares: &dyn Fn(&Claim) -> bool| {
            if memory(&|it| it.client == client && shares(it)) == 0 {
                4
            } else if self.shares_connections {
                2
            } else {
                3
            }
        };
        if claim.place.is_none() {
            let has_reason = own().any(|bucket| {
                is_full(
                    memory(&|it| bucket.limits(it)),
                    halves(&|it| bucket.limits(it)),
                )
            });
            return (self.ensure(has_reason, &claim, "may not wait")).map(|()| Some(false));
        }
        let shares_queue = |it: &Claim| it.shares_queue(&claim);
        let is_full = is_full(memory(&shares_queue), halves(&shares_queue));
        self.ensure(!is_full, &claim, "joins a full queue")?;
        let is_slowest = |it: &Bucket| it.debt(now) + (BURST_MAX - BURST_MIN) >= debt;
        let is_right = has_queue || own().any(|it| it.counts.waiting > 0 && is_slowest(it));
        self.ensure(is_right, &claim, "does not wait for its slowest rule")?;
        self.count(&claim, |it| &mut it.most);
        self.claims.insert(tenant, claim);
        self.claims
            .entry(tenant ^ 1)
            .and_modify(|it| it.passed_by.clear());
        Ok(None)
    }

    /// Returns the tenants whose wait has ended, and whether their calls may start.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        draw: &mut Draw,
    ) -> Result<Vec<(usize, bool)>, Violation> {
        let is_due = self.rates.deadline().is_some_and(|at| at <= now);
        let outputs = if is_due {
            self.rates.poll(now)
        } else {
            Vec::new()
        };
        let mut verdicts = Vec::new();
        for (tenant, verdict) in outputs {
            let mut claim = self.claims.remove(&tenant).expect("it waits");
            verdicts.push((tenant, verdict.is_ok()));
            if let Err(rule) = verdict {
                let is_fair =
                    now >= claim.deadline && claim.rules.iter().any(|it| it.id == rule.id);
                self.ensure(is_fair, &claim, "is refused early, or by another rule")?;
                let bucket = self.buckets.iter_mut().find(|it| it.is(&rule));
                bucket.into_iter().for_each(|it| {
                    it.most = [it.most[0] - 1, it.most[1] - claim.demand.bytes()];
                });
                continue;
            }
            // The waiters of a removed rule all start at once, in any order.
            let has_rule = self.buckets.iter().any(|it| it.limits(&claim));
            let is_ahead = |it: &Claim| {
                it.client == claim.client && it.shares_queue(&claim) && it.place < claim.place
            };
            let overtakes = self.shares_connections && self.waiters().any(|(_, it)| is_ahead(it));
            self.ensure(
                !overtakes,
                &claim,
                "overtakes an earlier one of its connection",
            )?;
            if let Some(other) = self.claims.get_mut(&(tenant ^ 1))
                && has_rule
                && other.place.is_some()
                && other.shares_queue(&claim)
            {
                let is_second = std::mem::replace(&mut other.is_passed_by_partner, true);
                self.ensure(
                    !is_second,
                    &claim,
                    "has two turns before another connection's one",
                )?;
            }
            let mut is_in_turn = true;
            // A client's turn may go to its other call, and then not show until a further rule's.
            let waiting = BTreeSet::from_iter(self.waiters().map(|(&tenant, _)| tenant));
            for (tenant, other) in &mut self.claims {
                if other.client == claim.client || waiting.contains(&(tenant ^ 1)) {
                    other.passed_by.clear();
                } else if has_rule && other.place.is_some() && other.shares_queue(&claim) {
                    is_in_turn &= !other.passed_by.contains(&claim.client);
                    other.passed_by.push(claim.client);
                }
            }
            self.ensure(
                is_in_turn,
                &claim,
                "has two turns before another client's one",
            )?;
            self.count(&claim, |it| &mut it.least);
            claim.place = None;
            self.claims.insert(tenant, claim);
        }
        let leaving = self.waiters().find(|_| draw.one_in(50));
        if let Some((&tenant, place)) = leaving.and_then(|(it, claim)| Some((it, claim.place?))) {
            self.rates.cancel(place);
            self.claims.remove(&tenant);
            verdicts.push((tenant, false));
        }
        self.audit(now)?;
        self.rates.check_invariants();
        for (_, claim) in self.waiters() {
            self.ensure(now < claim.deadline, claim, "waits beyond its deadline")?;
        }
        let spent = self.buckets.iter().filter(|it| it.debt(now) > BURST_MIN);
        let waiting = spent.map(|it| it.counts.waiting).sum::<u64>();
        ensure(waiting == self.waiters().count() as u64, "B14", &[], || {
            format!("at {now}, a call waits for no rule: {self:?}")
        })?;
        Ok(verdicts)
    }

    pub(super) fn on_response(&mut self, now: Instant, tenant: usize, bytes: u64) -> Verdict {
        let Some(claim) = self.claims.remove(&tenant) else {
            return Ok(());
        };
        self.rates.on_response(now, &claim.demand, bytes);
        for bucket in &mut self.buckets {
            let bytes = bytes * u64::from(claim.rules.iter().any(|it| bucket.is(it)));
            let counted = self.rates.counts(now, &bucket.rule).0.bytes - bucket.counts.bytes;
            ensure(counted == bytes, "B14", &[], || {
                format!("{bucket:?} charges {counted} bytes for the response to {claim:?}")
            })?;
            (bucket.least[1], bucket.most[1]) = (bucket.least[1] + bytes, bucket.most[1] + bytes);
        }
        self.audit(now)
    }

    /// Checks what the rules have charged since the last call of this function.
    fn audit(&mut self, now: Instant) -> Verdict {
        for bucket in &mut self.buckets {
            let (counts, allowance) = (
                self.rates.counts(now, &bucket.rule).0,
                bucket.rule.allowance,
            );
            let old = std::mem::replace(&mut bucket.counts, counts);
            let (calls, bytes) = (counts.calls - old.calls, counts.bytes - old.bytes);
            let pay = |at: Instant, amount: u64, rate: Option<u64>| {
                let nanos = rate.map_or(0, |it| amount * 1_000_000_000 / it);
                at.max(now) + Duration::from_nanos(nanos)
            };
            let ([calls_at, bytes_at], rate) = (bucket.paid_off_at, allowance.calls_per_second);
            let before_last = pay(calls_at, calls.saturating_sub(1), rate).max(bytes_at);
            let bytes_at = pay(bytes_at, bytes, allowance.bytes_per_second);
            bucket.paid_off_at = [pay(calls_at, calls, rate), bytes_at];
            let is_within = (calls == 0 || before_last.since(now) <= BURST_MAX)
                && (bucket.least[0]..=bucket.most[0]).contains(&counts.calls)
                && (bucket.least[1]..=bucket.most[1]).contains(&counts.bytes);
            ensure(is_within, "B14", &[], || {
                format!("at {now}, {bucket:?} wrongly charges {calls} calls and {bytes} bytes")
            })?;
        }
        Ok(())
    }

    fn count(&mut self, claim: &Claim, bound: fn(&mut Bucket) -> &mut [u64; 2]) {
        for bucket in self.buckets.iter_mut().filter(|it| it.limits(claim)) {
            let [calls, bytes] = bound(bucket);
            (*calls, *bytes) = (*calls + 1, *bytes + claim.demand.bytes());
        }
    }

    fn waiters(&self) -> impl Iterator<Item = (&usize, &Claim)> {
        self.claims.iter().filter(|(_, it)| it.place.is_some())
    }

    fn ensure(&self, holds: bool, claim: &Claim, what: &str) -> Verdict {
        ensure(holds, "B14", &[], || {
            format!("a call {what}: {claim:?}, with {:?}", self.buckets)
        })
    }
}

impl Claim {
    fn shares_queue(&self, other: &Self) -> bool {
        self.rules.len() == 1 && (&self.rules, self.version) == (&other.rules, other.version)
    }
}

//! Schedules the leader's entries that expire keys and advance cluster time.

use alloc::collections::BTreeMap;

use super::outage::Outages;
use crate::config::Config;
use crate::ids::{LeaseId, LogId};
use crate::raft::{Payload, Raft};
use crate::store::Store;
use crate::thresholds::Thresholds;
use crate::time::{ClusterTime, Duration, Instant};

/// The most election timeouts by which a node outlives its deadline so that nobody sees it end
/// early. A leader that commits nothing for longer leads no more, unless it is alone.
const HELD_TIMEOUTS_MAX: u32 = 2;

/// The log rests for so many times as long as it takes to seal it, before it tells the time again:
/// what is never sealed cannot be checked.
const SEALS_BETWEEN: u32 = 4;

/// How often an idle leader appends an entry while anything has a TTL.
pub(super) fn tick_interval(config: &Config) -> Duration {
    let sealing = config.seal_after.saturating_mul(SEALS_BETWEEN);
    config.election_timeout.max(sealing)
}

/// Paces `Expire` entries: one in flight, and no more than one in each interval, so that deadlines
/// due together share an entry. What one entry leaves over goes into the next without waiting.
///
/// Whoever starts goes on from the last stamp that it finds. So while anything has a time to live,
/// the log tells the time at least once in an election timeout: no start takes back more of it.
///
/// A deadline counts from the stamp of the write that set it, its client from the answer. That is
/// later by a sync of the disk, so nothing goes before its deadline has been over for as long as
/// the slowest of such answers took. Where a disk or a peer hung in between, what is due then is
/// held back for as long, and what is due after it waits with it, for nodes go in order.
///
/// A new leader does not know how late others answered. What may not have been answered at all
/// counts from its own first entry ([`Payload::Renew`](crate::raft::Payload::Renew)). All that it
/// finds stays an election timeout longer, which is more than a healthy leader takes for an answer,
/// or for as long as that entry took, which answers what others left. What it grants itself only
/// waits for those of them that are due before.
#[derive(Clone, Debug)]
pub(super) struct Expiry {
    interval: Duration,
    /// So long after the last stamp the log tells the time.
    told_after: Duration,
    limit_max: u32,
    /// The last entry that was proposed: in flight while it stands in the log and is not applied.
    proposed: Option<LogId>,
    not_before: Instant,
    slack: Duration,
    /// What is due at this moment, or later, does not go before that one. Moments are rounded down
    /// to intervals.
    holds: BTreeMap<ClusterTime, ClusterTime>,
    pub(super) holds_max: usize,
    held_max: Duration,
    /// What is due through here stays so much longer, if anything does: it was answered late, and
    /// there was no room for a hold.
    late: Option<ClusterTime>,
    late_slack: Duration,
    /// Leases through this one were granted by others, and last so much longer.
    inherited: LeaseId,
    inherited_slack: Duration,
    /// v3 leases last renewed by this time are inherited too.
    pub(super) term_start: ClusterTime,
    outages: Outages,
}

impl Expiry {
    pub(super) fn new(config: &Config, now: Instant) -> Self {
        Self {
            interval: config.expiry_interval,
            told_after: tick_interval(config),
            limit_max: config.expiry_batch_max,
            proposed: None,
            not_before: now,
            slack: Duration::ZERO,
            holds: BTreeMap::new(),
            holds_max: Thresholds::default().expiry_holds_max,
            held_max: config.election_timeout * HELD_TIMEOUTS_MAX,
            late: None,
            late_slack: Duration::ZERO,
            inherited: LeaseId(0),
            term_start: ClusterTime::ZERO,
            inherited_slack: Duration::ZERO,
            outages: Outages::new(config),
        }
    }

    /// The store has applied an entry or installed a snapshot.
    pub(super) fn on_progress(&mut self, now: Instant, raft: &mut Raft, store: &Store) {
        self.limit_clock(now, raft, store);
        if raft.is_leader() && store.applied().term < raft.hard_state().term {
            // It is still replaying earlier terms. The outage ends with its own first entry.
            return;
        }
        let clock = raft.cluster_time(now);
        self.outages
            .on_applied(now, clock, raft.is_leader(), has_ttls(store));
    }

    /// Makes cluster time stop unless the store applies another entry soon.
    pub(super) fn limit_clock(&self, now: Instant, raft: &mut Raft, store: &Store) {
        let limit = store.clock() + self.outages.clock_lead_max();
        raft.limit_clock(now, has_ttls(store).then_some(limit));
    }

    /// When an entry should be proposed; `None` while nothing has a time to live. To be asked again
    /// then: more may be held back. Not before the leader's first entry is applied, which grants
    /// anew what others left.
    pub(super) fn deadline(&self, raft: &Raft, store: &Store) -> Option<Instant> {
        let leads = raft.is_leader() && store.applied().term == raft.hard_state().term;
        if !leads || self.in_flight(raft, store) {
            return None;
        }
        let (next, lease, ttl) = self.due_from(store, ClusterTime::ZERO).next()?;
        let goes = self.goes(next, lease);
        let due = goes.max(self.outages.grace_end(next, ttl));
        let due = due.min(store.clock() + self.told_after);
        Some(raft.reaches(due).max(self.not_before))
    }

    /// The entry to propose now; `None` where all that is due is held back, and the time was told.
    pub(super) fn entry(&self, now: Instant, raft: &Raft, store: &Store) -> Option<Payload> {
        let (next, ..) = self.due_from(store, ClusterTime::ZERO).next()?;
        if self.outages.is_suspected(now) {
            return Some(Payload::Empty);
        }
        let now = raft.cluster_time(now);
        let horizon = self.horizon(now, next);
        // What stands in the log before the entry is not answered yet, and applied before it.
        let granted = raft.first_to_end_after(store.applied().index);
        let until = granted.map_or(horizon, |granted| horizon.min(before(granted)));
        let until = self.before_inherited(now, until, store);
        let until = self.before_grace(now, until, store);
        if next <= until {
            let limit = self.limit_max;
            return Some(Payload::Expire { limit, until });
        }
        (now >= store.clock() + self.told_after).then_some(Payload::Empty)
    }

    /// The deadlines of v2 TTLs and v3 leases from `since` on, in order. Clients choose the IDs of
    /// leases, so each appears with the lowest ID if it is inherited, and otherwise the highest.
    /// The last element is the granted TTL.
    fn due_from(
        &self,
        store: &Store,
        since: ClusterTime,
    ) -> impl Iterator<Item = (ClusterTime, LeaseId, Duration)> {
        let id = |renewed| {
            LeaseId(if renewed <= self.term_start {
                0
            } else {
                u64::MAX
            })
        };
        let mut leases = store
            .v3_due_from(since)
            .map(move |(due, renewed)| (due, id(renewed), due.since(renewed)))
            .peekable();
        let mut ttls = store
            .due_from(since)
            .map(|(due, id)| (due, id, store.granted_ttl(id)))
            .peekable();
        core::iter::from_fn(move || {
            let ttl = ttls.next_if(|ttl| leases.peek().is_none_or(|lease| ttl <= lease));
            ttl.or_else(|| leases.next())
        })
    }

    /// When the first of all nodes, due at `next` by `lease`, may go, as far as the first hold
    /// tells.
    fn goes(&self, next: ClusterTime, lease: LeaseId) -> ClusterTime {
        let first = self.holds.first_key_value();
        let held = first.filter(|&(&from, _)| from <= next);
        let slack = match lease <= self.inherited {
            true => self.slack(next).max(self.inherited_slack),
            false => self.slack(next),
        };
        let goes = next + slack;
        held.map_or(goes, |(_, &until)| goes.max(until))
    }

    /// The last deadline of which nodes may go at `now`, when holds that are over are forgotten and
    /// the first deadline of all is `next`.
    fn horizon(&self, now: ClusterTime, next: ClusterTime) -> ClusterTime {
        let first = self.holds.first_key_value();
        let free = first.map_or(now, |(&from, _)| before(from));
        free.min(now - self.slack(next))
    }

    /// `until`, or before the first node that others granted and that may not go at `now`: nodes go
    /// in order.
    fn before_inherited(&self, now: ClusterTime, until: ClusterTime, store: &Store) -> ClusterTime {
        let held = now - self.inherited_slack + Duration::from_nanos(1);
        let mut due = self
            .due_from(store, held)
            .take_while(|&(due, ..)| due <= until);
        let first = due.find(|&(_, lease, _)| lease <= self.inherited);
        first.map_or(until, |(due, ..)| before(due))
    }

    /// `until`, or before the first key that is in its grace period after an outage.
    fn before_grace(&self, now: ClusterTime, mut until: ClusterTime, store: &Store) -> ClusterTime {
        if !self.outages.is_in_grace(now) {
            return until;
        }
        let keys = self.due_from(store, ClusterTime::ZERO);
        for (count, (due, _, ttl)) in (1..=self.limit_max).zip(keys) {
            if due > until {
                break;
            }
            if now < self.outages.grace_end(due, ttl) {
                return before(due);
            }
            if count == self.limit_max {
                // One entry expires no more than this, so later keys need not be examined.
                until = due;
            }
        }
        until
    }

    /// How long all nodes outlive their deadlines while the first of these is `next`: nodes go in
    /// order, so what waits for it waits as long.
    fn slack(&self, next: ClusterTime) -> Duration {
        match self.late {
            Some(last) if next <= last => self.slack.max(self.late_slack),
            Some(_) | None => self.slack,
        }
    }

    /// The first entry of this leader is applied; whom it answers will know so long after it was
    /// stamped. What there is, through the lease `last`, was granted by others.
    pub(super) fn inherits(&mut self, last: LeaseId, after: Duration) {
        self.inherited = last;
        self.inherited_slack = after.clamp(self.held_max / HELD_TIMEOUTS_MAX, self.held_max);
    }

    /// A write that made something due at `deadline` is answered so long after it was stamped.
    pub(super) fn answered(&mut self, deadline: ClusterTime, after: Duration) {
        let after = after.min(self.held_max);
        if after <= self.interval {
            self.slack = self.slack.max(after);
            return;
        }
        if self.holds.len() >= self.holds_max {
            self.late = self.late.max(Some(deadline));
            self.late_slack = self.late_slack.max(after);
            return;
        }
        let interval = u64::try_from(self.interval.as_nanos()).unwrap_or(u64::MAX);
        let from = ClusterTime(deadline.0 - deadline.0 % interval);
        let until = self.holds.entry(from).or_default();
        *until = (*until).max(deadline + after);
    }

    /// Forgets what is held back no longer. To be called before the others are asked.
    pub(super) fn forget(&mut self, now: ClusterTime) {
        while let Some(first) = self.holds.first_entry()
            && *first.get() <= now
        {
            first.remove();
        }
    }

    /// Whether an entry may still be applied. One that went with the leadership will not be, and
    /// nothing needs to be forgotten for that.
    fn in_flight(&self, raft: &Raft, store: &Store) -> bool {
        self.proposed.is_some_and(|id| {
            let is_ahead = id.index > store.applied().index;
            is_ahead && raft.entry(id.index).is_some_and(|entry| entry.id == id)
        })
    }

    /// An entry has been proposed.
    pub(super) fn proposed(&mut self, now: Instant, id: LogId) {
        self.proposed = Some(id);
        self.not_before = now + self.interval;
    }

    /// The proposal was refused: not before an interval has passed.
    pub(super) fn refused(&mut self, now: Instant) {
        self.not_before = now + self.interval;
    }

    /// An entry that `expired` so many nodes has been applied, ours or another leader's. Where that
    /// is the most there may be, more may be due already.
    pub(super) fn applied(&mut self, now: Instant, expired: u32) {
        if expired == self.limit_max {
            self.not_before = now;
        }
    }
}

fn has_ttls(store: &Store) -> bool {
    store.v3_lease_count() > 0 || store.lease_count() > 0
}

fn before(moment: ClusterTime) -> ClusterTime {
    moment - Duration::from_nanos(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_nanos(100);
    /// Granted by this leader.
    const OWN: LeaseId = LeaseId(9);

    fn expiry() -> Expiry {
        let config = Config {
            expiry_interval: INTERVAL,
            election_timeout: Duration::from_nanos(1000),
            ..Config::default()
        };
        Expiry::new(&config, Instant(0))
    }

    #[test]
    fn a_slow_answer_delays_all_a_little() {
        let mut expiry = expiry();
        expiry.answered(ClusterTime(5000), Duration::from_nanos(70));
        expiry.answered(ClusterTime(5000), Duration::from_nanos(30));
        assert_eq!(expiry.goes(ClusterTime(200), OWN), ClusterTime(270));
        assert_eq!(
            expiry.horizon(ClusterTime(270), ClusterTime(200)),
            ClusterTime(200)
        );
    }

    #[test]
    fn an_answer_that_took_long_delays_what_is_due_with_it() {
        let mut expiry = expiry();
        expiry.answered(ClusterTime(5050), Duration::from_nanos(600));
        assert_eq!(expiry.goes(ClusterTime(4999), OWN), ClusterTime(4999));
        assert_eq!(expiry.goes(ClusterTime(5000), OWN), ClusterTime(5650));
        assert_eq!(expiry.goes(ClusterTime(6000), OWN), ClusterTime(6000));
        expiry.forget(ClusterTime(5649));
        assert_eq!(
            expiry.horizon(ClusterTime(5649), ClusterTime(5000)),
            ClusterTime(4999)
        );
        expiry.forget(ClusterTime(5650));
        assert_eq!(
            expiry.horizon(ClusterTime(5650), ClusterTime(5000)),
            ClusterTime(5650)
        );
    }

    #[test]
    fn what_another_leader_granted_stays_an_election_timeout_longer() {
        let mut expiry = expiry();
        let due = ClusterTime(5000);
        expiry.inherits(LeaseId(7), Duration::ZERO);
        assert_eq!(expiry.goes(due, LeaseId(7)), ClusterTime(6000));
        assert_eq!(expiry.goes(due, LeaseId(8)), due, "it is this one's");
        expiry.inherits(LeaseId(8), Duration::from_nanos(1500));
        assert_eq!(expiry.goes(due, LeaseId(8)), ClusterTime(6500));
        expiry.inherits(LeaseId(8), Duration::MAX);
        assert_eq!(expiry.goes(due, LeaseId(8)), ClusterTime(7000));
    }

    #[test]
    fn holds_have_a_limit_each_and_together() {
        let mut expiry = expiry();
        for moment in 0..expiry.holds_max as u64 {
            let deadline = ClusterTime(10_000 + moment * 100);
            expiry.answered(deadline, Duration::MAX);
        }
        assert_eq!(expiry.goes(ClusterTime(10_000), OWN), ClusterTime(12_000));
        assert_eq!(expiry.goes(ClusterTime(9_000), OWN), ClusterTime(9_000));
        expiry.answered(ClusterTime(5000), Duration::MAX);
        assert_eq!(expiry.holds.len(), expiry.holds_max);
        assert_eq!(expiry.goes(ClusterTime(5000), OWN), ClusterTime(7_000));
        assert_eq!(expiry.goes(ClusterTime(5001), OWN), ClusterTime(5_001));
    }
}

//! Schedules the leader's entries that expire keys and advance cluster time.
//!
//! A `LeaseId` numbers a v2 TTL, in the order of granting. v3 leases expire by the same entries.

use alloc::collections::BTreeMap;

use super::outage::{Outages, clock_lead_max};
use crate::config::Config;
use crate::ids::{LeaseId, LogId};
use crate::membership::ClusterFormat;
use crate::raft::{Payload, Raft};
use crate::store::Store;
use crate::thresholds::Thresholds;
use crate::time::{ClusterTime, Duration, Instant};

/// The maximum grace period after a deadline, in election timeouts. A leader that commits nothing
/// for longer has lost leadership, unless it is the only voter.
const DELAY_TIMEOUTS_MAX: u32 = 2;

/// The minimum interval between entries that only advance time, as a multiple of `seal_after`. The
/// log must be idle for long enough to be sealed.
const SEAL_DELAYS_PER_TICK: u32 = 4;

/// A tick may last the time until the earliest deadline, divided by this. An outage consumes one
/// and a half ticks, and so 15% of the shortest remaining TTL.
const TICK_DIVISOR: u32 = 10;

/// The longest tick, and so the most that a restart adds to a TTL.
const TICK_MAX: Duration = Duration::from_secs(60);

/// The shortest *tick*: the interval at which an idle leader appends entries while anything has a
/// TTL. Before cluster format 6, every tick has this length.
pub(super) fn tick_min(config: &Config) -> Duration {
    let sealing = config.seal_after.saturating_mul(SEAL_DELAYS_PER_TICK);
    config.election_timeout.max(sealing)
}

/// Decides when the leader proposes `Expire` entries, and how far they may expire.
///
/// One entry is in flight at a time, and at most one is proposed per interval, so that nearby
/// deadlines share it. After a full batch, more follow immediately: [as many](Self::batch_count) as
/// it takes to keep up with the writers.
///
/// Cluster time resumes from the last entry after a restart. While any TTL exists, an idle leader
/// therefore appends an empty entry once per tick, which bounds how much a restart extends TTLs.
/// Each entry costs every member a sync, so ticks are [longer](Self::tick_of) while no deadline is
/// near.
///
/// A key must not expire early as seen by its client, who counts the TTL from the response. The
/// deadline counts from the write's stamp, which is earlier by the commit delay. For example, a
/// write with a TTL of 5 s that is stamped at 10 s and answered at 10.2 s has its deadline at 15 s,
/// but must live until 15.2 s. Three grace periods cover that difference:
/// - *Slack*: every node outlives its deadline by the longest normal commit delay seen.
/// - *Holds*: after an unusually slow commit, as when a disk or peer stalled, nodes due at that
///   write's deadline are held back by its delay. Later deadlines wait too, because nodes expire in
///   order.
/// - *Inherited slack*: a new leader cannot know how late its predecessors responded. Writes that
///   may have had no response restart at its first entry
///   ([`Payload::Renew`](crate::raft::Payload::Renew)). All inherited nodes get an extra election
///   timeout, which exceeds a healthy leader's commit delay, or more if that first entry was slow.
///   The leader's own TTLs wait only for inherited ones that are due earlier.
#[derive(Clone, Debug)]
pub(super) struct Expiry {
    interval: Duration,
    tick_min: Duration,
    /// The tick that follows the last entry applied since this member started.
    tick: Duration,
    /// The [assured time](Self::assured_time) after the last applied entry of a current term.
    stops_at: ClusterTime,
    /// The most nodes that one entry expires. An entry that expires this many is a *full batch*.
    limit_max: u32,
    /// The last proposed entry. It is in flight while it is in the log and not yet applied.
    proposed: Option<LogId>,
    not_before: Instant,
    /// Whether the last entry was a full batch.
    was_full: bool,
    slack: Duration,
    /// Maps a deadline, rounded down to the interval, to the time before which neither it nor any
    /// later deadline may expire.
    holds: BTreeMap<ClusterTime, ClusterTime>,
    pub(super) holds_max: usize,
    /// The longest commit delay that a grace period makes up for.
    delay_max: Duration,
    /// Deadlines through this one get `late_slack`, because a slow write found `holds` full.
    late: Option<ClusterTime>,
    late_slack: Duration,
    /// Leases through this ID were granted by earlier leaders and get `inherited_slack`.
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
            tick_min: tick_min(config),
            tick: tick_min(config),
            stops_at: ClusterTime::ZERO,
            limit_max: config.expiry_batch_max,
            proposed: None,
            not_before: now,
            was_full: false,
            slack: Duration::ZERO,
            holds: BTreeMap::new(),
            holds_max: Thresholds::default().expiry_holds_max,
            delay_max: config.election_timeout * DELAY_TIMEOUTS_MAX,
            late: None,
            late_slack: Duration::ZERO,
            inherited: LeaseId(0),
            term_start: ClusterTime::ZERO,
            inherited_slack: Duration::ZERO,
            outages: Outages::new(config, now),
        }
    }

    /// Updates the clock limit and the outage detection, after the store has applied an entry or
    /// installed a snapshot.
    pub(super) fn on_progress(&mut self, now: Instant, raft: &mut Raft, store: &Store) {
        self.tick = self.tick_of(store);
        self.limit_clock(now, raft, store);
        if store.applied().term < raft.hard_state().term {
            // The outage ends only with the first entry of the new leader.
            return self.outages.on_replayed(now, has_ttls(store));
        }
        // If this ends an outage, its grace period starts where cluster time has stopped (T11). A
        // follower's estimate is earlier while it receives the entries from the outage's start.
        let clock = raft.cluster_time(now).max(self.stops_at);
        self.stops_at = self.assured_time(store);
        let tick = has_ttls(store).then_some(self.tick);
        self.outages.on_applied(now, clock, tick);
    }

    /// The longest time that a healthy cluster lets pass after the last entry of `store`. It
    /// depends only on replicated state, so that all members can tell an idle log from an outage.
    fn tick_of(&self, store: &Store) -> Duration {
        // A member that knows only older formats would take each long tick for an outage.
        if store.cluster_format() < ClusterFormat::V6 || !has_ttls(store) {
            return self.tick_min;
        }
        let earliest = self.due_from(store, ClusterTime::ZERO).next();
        let remaining = earliest.map_or(Duration::ZERO, |(due, ..)| due.since(store.clock()));
        (remaining / TICK_DIVISOR).min(TICK_MAX).max(self.tick_min)
    }

    /// When this leader appends an entry only to advance cluster time.
    ///
    /// A restarted member that takes over loses the time since the last entry. If that happened
    /// once in each tick, TTLs would never end (T4). So ticks grow with the age of the term.
    fn next_tick(&self, store: &Store) -> ClusterTime {
        let age = store.clock().since(self.term_start);
        store.clock() + (age / TICK_DIVISOR).clamp(self.tick_min, self.tick)
    }

    /// The time that the cluster reaches after the last entry of `store`, even if a short TTL and
    /// an outage follow at once.
    pub(super) fn assured_time(&self, store: &Store) -> ClusterTime {
        store.clock() + clock_lead_max(self.tick_min)
    }

    pub(super) fn suspects_outage(&self, now: Instant) -> bool {
        self.outages.is_suspected(now)
    }

    /// Makes cluster time stop unless the store applies another entry soon, if anything has a TTL.
    ///
    /// The unapplied log counts too. Its TTLs may be committed and acknowledged, as after a restart
    /// from an older checkpoint, and would lose the whole outage if this member were elected.
    /// They may also be far shorter than the current tick, so they get the shortest one.
    pub(super) fn limit_clock(&mut self, now: Instant, raft: &mut Raft, store: &Store) {
        let limit = store.clock() + clock_lead_max(self.tick);
        let Some(since) = raft.unapplied_ttls_since() else {
            return raft.limit_clock(now, has_ttls(store).then_some(limit));
        };
        self.outages.on_unapplied_ttl(now);
        let short_limit = since.max(store.clock()) + clock_lead_max(self.tick_min);
        raft.limit_clock(now, Some(limit.min(short_limit)));
    }

    /// When to propose the next entry, or `None` if no TTL exists. The caller must check again at
    /// that time, because new holds can postpone it. Nothing is due before the leader's first entry
    /// is applied, because that entry may restart inherited TTLs.
    pub(super) fn deadline(&self, raft: &Raft, store: &Store) -> Option<Instant> {
        let leads = raft.is_leader() && store.applied().term == raft.hard_state().term;
        if !leads || self.in_flight(raft, store) || store.auth().suspends_expiry() {
            return None;
        }
        let (next, lease, ttl) = self.due_from(store, ClusterTime::ZERO).next()?;
        let earliest = self.expires_at(next, lease);
        let due = earliest.max(self.outages.grace_end(next, ttl));
        let due = due.min(self.next_tick(store));
        Some(raft.reaches(due).max(self.not_before))
    }

    /// The entry to propose now, or `None` if all due nodes are held back and cluster time was
    /// advanced recently.
    pub(super) fn entry(&self, now: Instant, raft: &Raft, store: &Store) -> Option<Payload> {
        let (next, ..) = self.due_from(store, ClusterTime::ZERO).next()?;
        if self.outages.is_suspected(now) {
            return Some(Payload::Empty);
        }
        let now = raft.cluster_time(now);
        let latest = self.latest_expirable(now, next);
        // Unapplied writes have had no response yet, but are applied before this entry. It must not
        // expire their nodes.
        let granted = raft.earliest_ttl_deadline_after(store.applied().index);
        let until = granted.map_or(latest, |granted| latest.min(before(granted)));
        let until = self.before_inherited(now, until, store);
        let until = self.before_grace(now, until, store);
        if next <= until {
            assert!(until <= now, "expires beyond cluster time");
            assert_eq!(
                store.applied().term,
                raft.hard_state().term,
                "expires before its first entry can restart the inherited TTLs"
            );
            let limit = self.limit_max;
            return Some(Payload::Expire { limit, until });
        }
        (now >= self.next_tick(store)).then_some(Payload::Empty)
    }

    /// How many times to propose `entry` in a row.
    ///
    /// Expiry entries queue behind the clients' writes, each of which can start a TTL. Proposing
    /// one at a time would fall behind without limit. The new entries may therefore expire twice as
    /// many nodes as entries were appended since the previous one. During the grace period after an
    /// outage the result is 1, because `before_grace` has examined only one batch.
    pub(super) fn batch_count(
        &self,
        entry: &Payload,
        now: Instant,
        raft: &Raft,
        store: &Store,
    ) -> usize {
        let (&Payload::Expire { until, .. }, Some(previous)) = (entry, self.proposed) else {
            return 1;
        };
        let is_behind = self.was_full && previous.term == raft.last().term;
        if !is_behind || self.outages.is_in_grace(raft.cluster_time(now)) {
            return 1;
        }
        // Count the due nodes, up to twice the appended entries plus one batch, in whole batches.
        let appended = raft.last().index.0 - previous.index.0;
        let limit = usize::try_from(self.limit_max).unwrap_or(usize::MAX);
        let most = usize::try_from(2 * appended).unwrap_or(usize::MAX);
        let due = self.due_from(store, ClusterTime::ZERO);
        let due = due.take(most.saturating_add(limit));
        (due.take_while(|&(due, ..)| due <= until).count() / limit).max(1)
    }

    /// The deadlines of v2 TTLs and v3 leases from `since` on, in order, each with a lease ID and
    /// the granted TTL. The ID only serves for comparison with `inherited`. Clients choose v3 lease
    /// IDs, so an inherited v3 lease is reported with the lowest ID and any other with the highest.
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

    /// When the earliest deadline `next`, which belongs to `lease`, may expire. Only the first hold
    /// is considered.
    fn expires_at(&self, next: ClusterTime, lease: LeaseId) -> ClusterTime {
        let first = self.holds.first_key_value();
        let held = first.filter(|&(&from, _)| from <= next);
        let slack = match lease <= self.inherited {
            true => self.slack(next).max(self.inherited_slack),
            false => self.slack(next),
        };
        let earliest = next + slack;
        held.map_or(earliest, |(_, &until)| earliest.max(until))
    }

    /// The latest deadline that may expire at `now`, where `next` is the earliest one. Finished
    /// holds must have been removed by `remove_finished_holds`.
    fn latest_expirable(&self, now: ClusterTime, next: ClusterTime) -> ClusterTime {
        let first = self.holds.first_key_value();
        let free = first.map_or(now, |(&from, _)| before(from));
        free.min(now - self.slack(next))
    }

    /// Lowers `until` to just before the first inherited deadline that is still in its grace
    /// period, because nodes expire in order.
    fn before_inherited(&self, now: ClusterTime, until: ClusterTime, store: &Store) -> ClusterTime {
        // The earliest deadline whose inherited slack has not run out yet.
        let held = now - self.inherited_slack + Duration::from_nanos(1);
        let mut due = self
            .due_from(store, held)
            .take_while(|&(due, ..)| due <= until);
        let first = due.find(|&(_, lease, _)| lease <= self.inherited);
        first.map_or(until, |(due, ..)| before(due))
    }

    /// Lowers `until` to just before the first deadline that is in its grace period after an
    /// outage.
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

    /// The grace period for all nodes while `next` is the earliest deadline. Nodes expire in order,
    /// so later ones are delayed with it.
    fn slack(&self, next: ClusterTime) -> Duration {
        match self.late {
            Some(last) if next <= last => self.slack.max(self.late_slack),
            Some(_) | None => self.slack,
        }
    }

    /// Records that this leader's first entry was applied, and that the leases through `last` are
    /// inherited. Clients of the writes that it commits get their responses `after` its stamp.
    pub(super) fn inherit_leases(&mut self, last: LeaseId, after: Duration) {
        self.inherited = last;
        // The lower bound is one election timeout.
        self.inherited_slack = after.clamp(self.delay_max / DELAY_TIMEOUTS_MAX, self.delay_max);
    }

    /// Records that a write with this `deadline` was answered with the delay `after`, counted from
    /// its stamp. A delay within one interval is normal and raises the slack. A longer one adds a
    /// hold.
    pub(super) fn record_response(&mut self, deadline: ClusterTime, after: Duration) {
        let after = after.min(self.delay_max);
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

    /// Removes finished holds. Call this before `deadline` and `entry`.
    pub(super) fn remove_finished_holds(&mut self, now: ClusterTime) {
        while let Some(first) = self.holds.first_entry()
            && *first.get() <= now
        {
            first.remove();
        }
    }

    /// Whether the last proposed entry may still be applied. One that a later leader overwrote is
    /// detected here, so losing leadership needs no cleanup.
    fn in_flight(&self, raft: &Raft, store: &Store) -> bool {
        self.proposed.is_some_and(|id| {
            let is_ahead = id.index > store.applied().index;
            is_ahead && raft.entry(id.index).is_some_and(|entry| entry.id == id)
        })
    }

    pub(super) fn proposed(&mut self, now: Instant, id: LogId) {
        self.proposed = Some(id);
        self.not_before = now + self.interval;
    }

    /// Proposes nothing before `until`, not even the entries that advance cluster time. Unless
    /// other entries commit, a long wait is thus an outage: TTLs stop, and a grace period follows.
    pub(super) fn postpone(&mut self, until: Instant) {
        self.not_before = self.not_before.max(until);
    }

    /// Postpones the next attempt by one interval, after Raft refused a proposal.
    pub(super) fn refused(&mut self, now: Instant) {
        self.not_before = now + self.interval;
    }

    /// Records that an entry of any leader expired `expired` nodes. After a full batch, more may be
    /// due immediately.
    pub(super) fn applied(&mut self, now: Instant, expired: u32, raft: &Raft, store: &Store) {
        self.was_full = expired == self.limit_max;
        if self.was_full && !self.in_flight(raft, store) {
            self.not_before = now;
        }
    }
}

/// Whether any TTL is running.
pub(super) fn has_ttls(store: &Store) -> bool {
    (store.v3_lease_count() > 0 || store.lease_count() > 0) && !store.auth().suspends_expiry()
}

fn before(moment: ClusterTime) -> ClusterTime {
    moment - Duration::from_nanos(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_nanos(100);
    /// A lease that this leader granted, as opposed to an inherited one.
    const OWN: LeaseId = LeaseId(9);

    /// When a deadline of this leader's own lease may expire.
    fn expires_at(expiry: &Expiry, deadline: u64) -> u64 {
        expiry.expires_at(ClusterTime(deadline), OWN).0
    }

    fn latest_expirable(expiry: &Expiry, now: u64, next: u64) -> u64 {
        expiry
            .latest_expirable(ClusterTime(now), ClusterTime(next))
            .0
    }

    fn expiry() -> Expiry {
        let config = Config {
            expiry_interval: INTERVAL,
            election_timeout: Duration::from_nanos(1000),
            ..Config::default()
        };
        Expiry::new(&config, Instant(0))
    }

    #[test]
    fn a_response_within_one_interval_delays_every_expiry_by_its_latency() {
        let mut expiry = expiry();
        expiry.record_response(ClusterTime(5000), Duration::from_nanos(70));
        expiry.record_response(ClusterTime(5000), Duration::from_nanos(30));
        assert_eq!(expires_at(&expiry, 200), 270);
        assert_eq!(latest_expirable(&expiry, 270, 200), 200);
    }

    #[test]
    fn a_slower_response_delays_only_the_deadlines_in_its_interval() {
        let mut expiry = expiry();
        expiry.record_response(ClusterTime(5050), Duration::from_nanos(600));
        assert_eq!(expires_at(&expiry, 4999), 4999);
        assert_eq!(expires_at(&expiry, 5000), 5650);
        assert_eq!(expires_at(&expiry, 6000), 6000);
        expiry.remove_finished_holds(ClusterTime(5649));
        assert_eq!(latest_expirable(&expiry, 5649, 5000), 4999);
        expiry.remove_finished_holds(ClusterTime(5650));
        assert_eq!(latest_expirable(&expiry, 5650, 5000), 5650);
    }

    #[test]
    fn inherited_ttls_last_an_election_timeout_longer() {
        let mut expiry = expiry();
        let due = ClusterTime(5000);
        expiry.inherit_leases(LeaseId(7), Duration::ZERO);
        assert_eq!(expiry.expires_at(due, LeaseId(7)), ClusterTime(6000));
        assert_eq!(
            expiry.expires_at(due, LeaseId(8)),
            due,
            "this leader granted lease 8"
        );
        expiry.inherit_leases(LeaseId(8), Duration::from_nanos(1500));
        assert_eq!(expiry.expires_at(due, LeaseId(8)), ClusterTime(6500));
        expiry.inherit_leases(LeaseId(8), Duration::MAX);
        assert_eq!(expiry.expires_at(due, LeaseId(8)), ClusterTime(7000));
    }

    #[test]
    fn holds_are_limited_in_length_and_in_number() {
        let mut expiry = expiry();
        for interval in 0..expiry.holds_max as u64 {
            let deadline = ClusterTime(10_000 + interval * 100);
            expiry.record_response(deadline, Duration::MAX);
        }
        assert_eq!(expires_at(&expiry, 10_000), 12_000);
        assert_eq!(expires_at(&expiry, 9_000), 9_000);
        expiry.record_response(ClusterTime(5000), Duration::MAX);
        assert_eq!(expiry.holds.len(), expiry.holds_max);
        assert_eq!(expires_at(&expiry, 5000), 7_000);
        assert_eq!(expires_at(&expiry, 5001), 5_001);
    }
}

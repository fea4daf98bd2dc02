//! B10: every backlog stays bounded.
//!
//! The bounds follow from the limits and the size of the store, never from the length of the load.
//! Entries are *unsaved* while they are applied but in no checkpoint.

use quorate_core::{Config, Duration, Index, Instant, Replica, Term, V2Index};

use super::workload::CHANGE_BYTES;
use crate::check::limits::queues;
use crate::check::{Verdict, ensure};
use crate::world::drills::cluster::MEMBERS;

/// The members' limits for the log that is uncommitted, unapplied, or in no checkpoint.
pub(super) const UNCOMMITTED_MAX: usize = 60 * CHANGE_BYTES;
pub(super) const UNAPPLIED_MAX: usize = 60 * CHANGE_BYTES;
pub(super) const UNSAVED_MAX: usize = 160 * CHANGE_BYTES;

/// The most bytes that may be committed but unapplied. A throttled leader still accepts deletes,
/// until the backlog exceeds its limit by another `UNAPPLIED_MAX`. The entries that it had accepted
/// by then are still committed, for which the second term allows.
const UNAPPLIED_BOUND: usize = 2 * UNAPPLIED_MAX + 2 * UNCOMMITTED_MAX;
/// The most bytes of unsaved (with the excess for deletes), unapplied and uncommitted entries.
pub(super) const LOG_BOUND: usize = UNSAVED_MAX + UNAPPLIED_MAX + UNAPPLIED_BOUND + UNCOMMITTED_MAX;

#[derive(Default)]
pub(super) struct Backlogs {
    /// The weight of the log through each index from 1 on.
    cumulative_weights: Vec<usize>,
    term: Term,
    keys_max: u64,
    ttls_max: usize,
    /// Each member's v2 index when its history last had caught up with its keys.
    complete_at: [V2Index; MEMBERS],
    latency_max: Duration,
    throttled_since: Option<Instant>,
    /// The longest that throttling may have kept the leader from expiring keys.
    pause_max: Duration,
}

impl Backlogs {
    pub(super) fn total(&self) -> usize {
        self.cumulative_weights.last().copied().unwrap_or(0)
    }

    pub(super) fn weight_through(&self, index: Index) -> usize {
        let count = usize::try_from(index.0).expect("the log is short");
        // A former leader may have entries that its successor lacks.
        self.cumulative_weights[..count.min(self.cumulative_weights.len())]
            .last()
            .copied()
            .unwrap_or(0)
    }

    /// The most changes by which history, and therefore a watch, may be behind.
    pub(super) const fn history_bound(&self) -> u64 {
        2 * self.keys_max + 100
    }

    pub(super) fn leader_throttled_for(&self, now: Instant) -> Duration {
        now.since(self.throttled_since.unwrap_or(now))
    }

    /// Forgets the entries that a new leader may replace.
    pub(super) fn on_new_leader(&mut self, leader: &Replica) {
        let committed = usize::try_from(leader.raft().committed().0).expect("the log is short");
        self.cumulative_weights.truncate(committed);
        (self.term, self.throttled_since) = (leader.raft().hard_state().term, None);
    }

    pub(super) fn check(
        &mut self,
        now: Instant,
        member: usize,
        replica: &Replica,
        config: &Config,
    ) -> Verdict {
        let (raft, store) = (replica.raft(), replica.store());
        while raft.is_leader()
            && raft.hard_state().term >= self.term
            && let Some(entry) = raft.entry(Index(self.cumulative_weights.len() as u64 + 1))
        {
            self.cumulative_weights.push(self.total() + entry.weight());
        }
        let (applied, saved) = (store.applied().index, replica.checkpointed().index);
        let weight = |after, through| {
            self.weight_through(through)
                .saturating_sub(self.weight_through(after))
        };
        let unapplied = weight(applied, raft.committed());
        let unwritten = weight(raft.persisted_index(), raft.committed());
        let (unsaved, log) = (weight(saved, applied), weight(saved, raft.last().index));
        // At the leader, committed entries that it has not written count like unapplied ones.
        let pending = unapplied.max(if raft.is_leader() { unwritten } else { 0 });
        let unsaved_max = replica.policy().checkpoint_backlog_max;
        // `(0, 0)`: no extra bytes for entries of earlier terms or for an oversized entry.
        let (limited, _) = queues::without_last_membership(raft, replica.queues());
        queues::check_limits(member, limited, (0, 0), MEMBERS - 1, config)?;

        self.keys_max = self.keys_max.max(store.key_count() as u64);
        let changes = store.revision().0 - self.complete_at[member].0;
        if !store.has_backlog() {
            self.complete_at[member] = store.revision();
        }
        let backlogs = [
            ("unapplied bytes", unapplied as u64, UNAPPLIED_BOUND as u64),
            ("unwritten bytes", unwritten as u64, UNAPPLIED_BOUND as u64),
            (
                "bytes of log beyond its checkpoint",
                log as u64,
                LOG_BOUND as u64,
            ),
            (
                "changes since its history was complete",
                changes,
                self.history_bound(),
            ),
        ];
        for (name, size, bound) in backlogs {
            ensure(size <= bound, "B10", &[member], || {
                format!("n{member} has {size} {name}; the bound is {bound}")
            })?;
        }
        if !raft.is_leader() || raft.hard_state().term < self.term {
            return Ok(());
        }
        // The leader must expire keys as fast as they are created. An expiry waits for the due
        // writes and then in the log, so its bound grows with the longest wait of an entry.
        let clock = raft.cluster_time(now);
        let waited = raft.entry(applied.next()).map(|it| clock.since(it.stamp));
        self.latency_max = self.latency_max.max(waited.unwrap_or_default());
        let is_throttled = replica.holdings().is_throttled;
        self.throttled_since = is_throttled.then(|| self.throttled_since.unwrap_or(now));
        let throttled = self.leader_throttled_for(now);
        // Expiry may pause while the backlog is so large that the leader refuses even deletes, and
        // once the leader has been throttled for an election timeout.
        let may_refuse_all = pending > 2 * UNAPPLIED_MAX
            || unsaved_max.is_some_and(|max| unsaved > max + UNAPPLIED_MAX);
        if may_refuse_all || throttled >= config.election_timeout {
            self.pause_max = self
                .pause_max
                .max(throttled + 3 * config.heartbeat_interval);
        }
        let bound = 6 * self.latency_max + 5 * config.expiry_interval + self.pause_max;
        let overdue = store.next_deadline().map(|it| clock.since(it));
        let is_growing = store.lease_count() > self.ttls_max;
        self.ttls_max = self.ttls_max.max(store.lease_count());
        let keeps_up = overdue.is_none_or(|late| late <= bound) || !is_growing;
        ensure(keeps_up, "B10", &[member], || {
            format!("TTLs pile up, and one is overdue by {overdue:?}; the bound is {bound:?}")
        })
    }
}

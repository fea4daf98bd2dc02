//! Stops the log from growing while a member cannot apply or save it fast enough, and moves
//! leadership away from a leader that stays throttled or paced.

use crate::ids::Index;
use crate::raft::progress::Progress;
use crate::raft::role::RoleState;
use crate::raft::{Payload, Raft};
use crate::time::Instant;

/// A peer counts as slow for this many election timeouts after it has announced the priority zero.
/// That bridges the pauses between its slow checkpoints.
const DECLINED_TIMEOUTS: u32 = 30;

/// The writes that a leader refuses. A throttled follower writes and acknowledges no entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Throttle {
    Off,
    /// Deletes and keepalives still pass.
    NewData,
    /// Only internal entries pass, such as expiry and membership changes.
    AllWrites,
}

impl Throttle {
    pub(super) fn refuses(self, payload: &Payload) -> bool {
        match self {
            Self::Off => false,
            Self::NewData => payload.is_refused_when_full(),
            Self::AllWrites => payload.needs_room(),
        }
    }
}

/// The latest entry by which a throttled leader tests whether its peers are throttled too.
#[derive(Clone, Copy, Debug)]
pub(super) struct ThrottleTest {
    index: Index,
    appended: Instant,
    /// The start of the unbroken series of tests that a quorum of the peers acknowledged promptly.
    passing_since: Instant,
}

impl Raft {
    /// Sets the throttle, and returns the previous one. Pacing counts toward a handover only
    /// beside a checkpoint that `is_slow`, which is also when a follower declines to lead.
    pub(crate) fn set_throttle(
        &mut self,
        now: Instant,
        throttle: Throttle,
        is_slow: bool,
    ) -> Throttle {
        let since = self.throttled_since.unwrap_or(now);
        self.throttled_since = (throttle != Throttle::Off).then_some(since);
        let is_slowed = throttle != Throttle::Off || self.checkpoint_rate.is_some() && is_slow;
        self.slowed_since = is_slowed.then_some(self.slowed_since.unwrap_or(now));
        core::mem::replace(&mut self.throttle, throttle)
    }

    pub(crate) fn is_throttle_lasting(&self, now: Instant) -> bool {
        let since = self.throttled_since;
        since.is_some_and(|since| now.since(since) >= self.config.election_timeout)
    }

    /// Whether a lasting throttle keeps this member from storing any entry of the current term. The
    /// leader then sends it no more than the first batch, so it cannot even serve from memory.
    pub(crate) fn is_term_throttled(&self, now: Instant) -> bool {
        let stored = self.log.term_at(self.durability.persisted());
        self.is_throttle_lasting(now) && stored < Some(self.hard_state.term)
    }

    /// Transfers leadership once the other voters have shown that they can commit without this
    /// leader, which was throttled throughout the wait of its backoff.
    ///
    /// A peer that is throttled too may still have the whole log, so the leader appends empty
    /// entries as tests: a throttled follower does not acknowledge them. One healthy peer is not
    /// enough, because this member will acknowledge nothing as a follower either. Leadership
    /// therefore stays where it is if all members are throttled, even if the others recover a
    /// little sooner.
    ///
    /// Pacing counts like a throttle, unless the peers' checkpoints are slow too. Paced peers would
    /// pass the tests, so they announce the priority zero.
    pub(super) fn maybe_hand_over_throttled(&mut self, now: Instant) {
        let (RoleState::Leader(leadership), Some(slowed_since)) = (&self.role, self.slowed_since)
        else {
            return;
        };
        let timeout = self.config.election_timeout;
        let is_faster = |node| {
            let is_old = |at| now.since(at) >= timeout * DECLINED_TIMEOUTS;
            (leadership.progress.get(&node))
                .is_some_and(|it| it.health.declined_at.is_none_or(is_old))
        };
        let paced_since = Some(slowed_since).filter(|_| self.is_quorum(is_faster));
        let Some(since) = paced_since.or(self.throttled_since) else {
            return;
        };
        // Tests advance cluster time, while clients may be unable to renew their TTLs. So they take
        // only the last election timeout of the wait, and the rest counts as an outage.
        if !self.slow_backoff.allows(now + timeout, since) {
            return;
        }
        // A test from an earlier period of throttling does not count.
        let test = leadership.throttle_test.filter(|it| it.appended >= since);
        // Without a test yet, every peer that could lead passes, since `None` is the lowest value.
        let has_passed = |node| {
            let matched = leadership.progress.get(&node).map(Progress::matched);
            self.could_lead(now, node) && matched >= test.map(|it| it.index)
        };
        if !self.is_quorum(has_passed) {
            return;
        }
        let delay_max = timeout / 2 + self.config.heartbeat_interval;
        let prompt = test.filter(|it| now.since(it.appended) <= delay_max);
        // A late acknowledgement restarts the series.
        let passing_since = prompt.map_or(now, |it| it.passing_since);
        let next = if now.since(passing_since) >= timeout {
            self.transfer_to_best_voter(now);
            None
        } else {
            self.propose(now, Payload::Empty).ok()
        };
        if let RoleState::Leader(leadership) = &mut self.role {
            leadership.throttle_test = next.map(|id| ThrottleTest {
                index: id.index,
                appended: now,
                passing_since,
            });
        }
    }

    /// The size in bytes of the entries that a leader has accepted, and not applied yet.
    pub(crate) fn accepted_bytes(&self) -> Option<usize> {
        let after = self.applied.index.max(self.log.start().index);
        (self.is_leader()).then(|| self.log.weight(after, self.log.last().index))
    }

    /// The size in bytes of the committed entries that this member has yet to apply.
    ///
    /// A leader also counts those that it has yet to write, because its followers can commit
    /// without it. A follower does not: its leader sends no more than it acknowledges.
    pub(crate) fn unapplied_bytes(&self) -> usize {
        let mut done = self.applied.index;
        if self.is_leader() {
            done = done.min(self.durability.persisted());
        }
        let after = done.max(self.log.start().index);
        self.log.weight(after, self.committed)
    }
}

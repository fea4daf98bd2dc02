//! Decides when a member steps aside, so that its clients fail over to the healthy majority.
//!
//! Otherwise a member that cannot keep up would let requests time out and leave watches silent.
//! Without a healthy majority, no other member could do better, so requests wait as usual. None of
//! this affects safety or replicated state.
//!
//! An error helps only a client that reacts to it. Each request and watch therefore has a
//! [`Failover`], a class that says how long the impairment (the reason to step aside) must have
//! lasted before its client is *sent away*, that is, refused. With the default election timeout,
//! that is at once, after 4 seconds or after a minute.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::fmt;

use super::{Output, Replica};
use crate::ids::{Index, NodeId, RequestId};
use crate::membership::{ClusterFormat, MembershipMessage};
use crate::protocol::{Failover, MessageBody, RequestError};
use crate::time::{Duration, Instant};

/// The waits below are counted in units of one election timeout, but at least this long, because
/// clients' timeouts do not shrink with the election timeout.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// A follower steps aside when it lacks an entry that was committed this many units ago.
const LAG_UNITS: u32 = 2;

/// After its own start or a peer's, a member waits this many units for a leader. At other times it
/// waits one unit.
const STARTUP_UNITS: u32 = 5;

/// A peer counts as leaderless for this many election timeouts after a message that shows it. Such
/// a peer sends one at least every two timeouts.
const LEADERLESS_TIMEOUTS: u32 = 3;

const fn wait_units(failover: Failover) -> u32 {
    match failover {
        Failover::Immediate => 0,
        Failover::Delayed => 4,
        Failover::LastResort => 60,
    }
}

/// Why clients should use another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impairment {
    /// Its disk is full, but it still keeps up. It refuses only new data.
    DiskFull,
    /// Its full disk keeps it from storing what the others commit.
    StalledByFullDisk,
    /// It lacks committed entries, because of a slow disk or link, a snapshot or a repair.
    Lagging,
    /// It has no leader, though the other members may have one.
    Isolated,
    /// Its state differs from the majority's. The server refuses its local reads too.
    Corrupt,
    /// Its data directory is gone, so it could keep no promise across a restart. To its peers it
    /// is like a crashed member. It still serves local reads, so that its state can be saved.
    DirectoryLost,
    /// It cannot read a value, and waits for the snapshot that repairs it.
    ValueLost,
}

impl Impairment {
    /// The error with which the member refuses the writes and linearizable reads of the clients
    /// that it sends away, whose watches end too. `None` if this impairment sends no client away.
    #[must_use]
    pub const fn refusal(self) -> Option<RequestError> {
        match self {
            Self::DiskFull => None,
            Self::StalledByFullDisk => Some(RequestError::DiskFull),
            Self::Lagging | Self::Corrupt | Self::DirectoryLost | Self::ValueLost => {
                Some(RequestError::Busy)
            }
            Self::Isolated => Some(RequestError::NotLeader { leader: None }),
        }
    }

    /// Whether the member still serves reads and watches.
    #[must_use]
    pub const fn keeps_up(self) -> bool {
        matches!(self, Self::DiskFull)
    }
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DiskFull => "its disk is full",
            Self::StalledByFullDisk => "its disk is full, and it has fallen behind",
            Self::Lagging => "it has fallen behind the leader",
            Self::Isolated => "it cannot reach a leader",
            Self::Corrupt => "its state differs from the majority's",
            Self::DirectoryLost => "its data directory or its log was deleted or replaced",
            Self::ValueLost => "it cannot read a value, and waits for a snapshot",
        })
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Fitness {
    current: Option<Impairment>,
    /// Since when this member has been impaired, even if the cause has changed.
    impaired_since: Option<Instant>,
    /// The last [`Failover`] class whose clients are sent away. So are those of the earlier ones.
    sent_away: Option<Failover>,
    /// When the next class is sent away.
    escalation: Option<Instant>,
    /// A commit index that this member has not stored yet, and when it learned of it.
    target: Option<(Index, Instant)>,
    is_behind: bool,
    is_corrupt: bool,
    /// When the wait for a leader ends.
    leader_expected: Option<Instant>,
    /// Whether `leader_expected` is still in the future.
    awaits_leader: bool,
    /// When each peer last showed that it has no leader either.
    leaderless: BTreeMap<NodeId, Instant>,
    down: BTreeSet<NodeId>,
}

impl Fitness {
    pub(super) fn deadline(&self) -> Option<Instant> {
        let leader = self.leader_expected.filter(|_| self.awaits_leader);
        leader.into_iter().chain(self.escalation).min()
    }

    /// Decides which clients are sent away, by how long the impairment has lasted. A member that
    /// will not recover by itself sends all away at once.
    fn escalate(&mut self, now: Instant, unit: Duration) {
        if self.current.is_none_or(Impairment::keeps_up) {
            (self.impaired_since, self.sent_away) = (None, None);
            return;
        }
        let since = *self.impaired_since.get_or_insert(now);
        for &failover in Failover::ALL {
            let due = since + unit * wait_units(failover);
            if now < due && !self.is_corrupt && self.current != Some(Impairment::DirectoryLost) {
                self.escalation = Some(due);
                return;
            }
            self.sent_away = Some(failover);
        }
    }

    /// Tracks how long this member takes to store committed entries. It counts as behind once that
    /// takes two units, and until it has caught up or takes less than one. One commit index,
    /// `target`, is timed at a time, and the next is chosen once that one is stored.
    fn track_lag(&mut self, now: Instant, stored: Index, committed: Index, unit: Duration) {
        if let Some((target, since)) = self.target {
            if stored < target {
                self.is_behind |= now.since(since) >= unit * LAG_UNITS;
                return;
            }
            self.is_behind &= now.since(since) >= unit;
        }
        self.target = (stored < committed).then_some((committed, now));
        self.is_behind &= self.target.is_some();
    }
}

impl Replica {
    /// Why clients should use another member, if they should. Without
    /// [`Policy::steps_aside`](super::Policy::steps_aside), only a lost directory is a reason.
    #[must_use]
    pub const fn impairment(&self) -> Option<Impairment> {
        self.fitness.current
    }

    /// Whether this member refuses the requests of clients of the class `failover`, and ends their
    /// watches.
    #[must_use]
    pub fn sends_away(&self, failover: Failover) -> bool {
        // `None`, when no class is sent away, is less than any `Some`.
        Some(failover) <= self.fitness.sent_away
    }

    /// The error with which this member refuses `request` if it needs the leader.
    pub(super) fn refusal(&self, request: RequestId) -> Option<RequestError> {
        let error = self.fitness.current?.refusal()?;
        let failover = self.requests.failover(request);
        self.sends_away(failover).then_some(error)
    }

    pub(super) fn on_peers_down(&mut self, now: Instant, peers: BTreeSet<NodeId>) {
        if self.raft.leader().is_some() {
            return;
        }
        if !self.fitness.down.is_subset(&peers) {
            // A peer is starting, and needs time to join an election.
            self.fitness.leader_expected = Some(now + self.timeout() * STARTUP_UNITS);
        }
        self.fitness.down = peers;
    }

    pub(super) fn on_corrupt(&mut self, now: Instant, is_corrupt: bool) {
        self.fitness.is_corrupt = is_corrupt;
        self.assess_fitness(now);
    }

    /// Clears the impairment after a withdrawal, and gives the member time to find a leader.
    pub(super) fn reset_fitness(&mut self, now: Instant) {
        self.fitness = Fitness {
            is_corrupt: self.fitness.is_corrupt,
            ..Fitness::default()
        };
        self.outbox.push_back(Output::Impairment(None));
        self.assess_fitness(now);
    }

    /// The length of one unit; see [`TIMEOUT_MIN`].
    fn timeout(&self) -> Duration {
        self.config.election_timeout.max(TIMEOUT_MIN)
    }

    pub(super) fn observe_peer(&mut self, now: Instant, from: NodeId, body: &MessageBody) {
        let is_leaderless = matches!(
            body,
            MessageBody::PreVote { .. }
                | MessageBody::Vote { .. }
                | MessageBody::PreVoteReply { granted: true }
                | MessageBody::VoteReply { granted: true }
                | MessageBody::Membership(MembershipMessage::Query)
        );
        if is_leaderless && self.policy.steps_aside && self.raft.configuration().is_voter(from) {
            self.fitness.leaderless.insert(from, now);
        }
    }

    pub(super) fn assess_fitness(&mut self, now: Instant) {
        (self.fitness.awaits_leader, self.fitness.escalation) = (false, None);
        if !(self.policy.steps_aside || self.has_withdrawn()) || self.stopping {
            return;
        }
        let unit = self.timeout();
        let impairment = match self.raft.leader() {
            Some(_) => self.assess_with_leader(now, unit),
            None => self.assess_without_leader(now, unit),
        };
        let corrupt = self.fitness.is_corrupt.then_some(Impairment::Corrupt);
        let lost = self.has_withdrawn().then_some(Impairment::DirectoryLost);
        let before = (self.fitness.current, self.fitness.sent_away);
        let unreadable = self.awaits_repair().then_some(Impairment::ValueLost);
        self.fitness.current = corrupt.or(lost).or(unreadable).or(impairment);
        self.fitness.escalate(now, unit);
        let (previous_impairment, _) = before;
        if previous_impairment != self.fitness.current {
            let output = Output::Impairment(self.fitness.current);
            self.outbox.push_back(output);
        }
        if let Some(failover) = self.fitness.sent_away
            && before != (self.fitness.current, Some(failover))
        {
            self.watches.send_away(&self.store, failover);
            self.refuse_pending();
        }
    }

    /// Refuses the pending requests of the clients that are sent away. A write that may have
    /// reached the leader keeps waiting, since it may still succeed. Keepalives have their own
    /// rule, in [`Self::check_keepalives`].
    fn refuse_pending(&mut self) {
        let mut confirmed = self.requests.read_requests();
        confirmed.sort_unstable();
        let reads = self.rounds.requests().chain(confirmed);
        let writes = self.forwards.requests().into_iter();
        let writes = writes.filter(|&request| !self.v3.keepalives.is_batch(request));
        for request in reads.chain(writes).collect::<Vec<_>>() {
            let Some(error) = self.refusal(request) else {
                continue;
            };
            let is_canceled = self.rounds.cancel(request)
                || self.requests.cancel_read(request)
                || self.forwards.cancel_if_not_done(request);
            if is_canceled {
                self.reply(request, Err(error));
            }
        }
    }

    fn assess_with_leader(&mut self, now: Instant, unit: Duration) -> Option<Impairment> {
        let (raft, fitness) = (&self.raft, &mut self.fitness);
        if fitness.leader_expected.take().is_some() {
            fitness.leaderless.clear();
            fitness.down.clear();
        }
        match raft.leader_committed() {
            Some(committed) => {
                let stored = raft.committed().min(raft.persisted_index());
                // Waiting for values is as bad for its clients as waiting for entries.
                let applied = self
                    .operands
                    .has_stalled
                    .then(|| self.store.applied().index);
                fitness.track_lag(
                    now,
                    applied.map_or(stored, |it| it.min(stored)),
                    committed,
                    unit,
                );
                let is_stuck = raft.is_term_stalled(now, unit) || raft.is_term_throttled(now);
                fitness.is_behind |=
                    raft.is_stalled_by_full_disk() || stored < committed && is_stuck;
            }
            // The leader applies from memory, and transfers leadership if it cannot keep up.
            None => (fitness.target, fitness.is_behind) = (None, false),
        }
        // In cluster format 1, a member cannot know whether the others have space.
        let reports_space = raft.membership().format() >= ClusterFormat::V2;
        match (raft.is_disk_full(), fitness.is_behind) {
            // No other member could store a write either.
            _ if raft.is_quorum_full() => None,
            (true, true) => Some(Impairment::StalledByFullDisk),
            (true, false) => reports_space.then_some(Impairment::DiskFull),
            (false, true) => Some(Impairment::Lagging),
            (false, false) => None,
        }
    }

    /// A member cannot tell a partition from the failure of its peers. It assumes a partition,
    /// unless so many peers are known to be down or leaderless that the rest cannot form a quorum.
    fn assess_without_leader(&mut self, now: Instant, unit: Duration) -> Option<Impairment> {
        let (raft, fitness) = (&self.raft, &mut self.fitness);
        let has_had_leader = raft.age(now).is_some();
        let units = if has_had_leader { 1 } else { STARTUP_UNITS };
        // The others may have no hint, and still wait for their timeouts.
        let units = units + u32::from(raft.is_hurrying(now));
        let expected = *fitness.leader_expected.get_or_insert(now + unit * units);
        if now < expected {
            // This may be an ordinary election, so keep the current state until the wait ends.
            fitness.awaits_leader = true;
            return fitness.current;
        }
        let recently = self.config.election_timeout * LEADERLESS_TIMEOUTS;
        fitness.leaderless.retain(|_, at| now.since(*at) < recently);
        let may_serve = |node| {
            node != raft.id()
                && !fitness.down.contains(&node)
                && !fitness.leaderless.contains_key(&node)
        };
        raft.is_quorum(may_serve).then_some(Impairment::Isolated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_behind_from_two_units_of_lag_until_it_needs_less_than_one() {
        let mut fitness = Fitness::default();
        let mut is_behind = |now, stored, committed| {
            let unit = Duration::from_nanos(10);
            fitness.track_lag(Instant(now), Index(stored), Index(committed), unit);
            fitness.is_behind
        };
        assert!(!is_behind(0, 1, 5));
        assert!(!is_behind(19, 5, 9), "the lag is below two units");
        assert!(is_behind(39, 8, 20));
        assert!(is_behind(40, 9, 20));
        assert!(is_behind(55, 20, 30), "the lag is still above one unit");
        assert!(!is_behind(64, 30, 31));
        assert!(is_behind(84, 30, 31));
        assert!(!is_behind(500, 31, 31), "the member has caught up");
    }
}

//! The leader's view of which peers respond and keep up, for decisions about membership.

use alloc::vec::Vec;

use crate::ids::{Index, NodeId};
use crate::membership::MemberProgress;
use crate::raft::priority::Candidacy;
use crate::raft::progress::Progress;
use crate::raft::role::RoleState;
use crate::raft::{Configuration, Raft, quorum};
use crate::time::{Duration, Instant};

/// Observations of one peer. They affect availability, never safety.
#[derive(Clone, Debug)]
pub(super) struct Health {
    tracked_since: Instant,
    last_response: Option<Instant>,
    /// Whether it has responded since [`Raft::begin_health_check`].
    passed_check: bool,
    pub(super) disk_full: bool,
    /// The leader priority that the peer has announced, while it is ready to take over.
    pub(super) candidacy: Option<Candidacy>,
    /// When it last announced the priority zero.
    pub(super) declined_at: Option<Instant>,
    /// Catching up is measured in rounds (thesis §4.2.1). A round ends when the peer has stored
    /// the entry that was last when the round began.
    round_target: Index,
    round_start: Instant,
    /// How long the last round took. `Duration::MAX` until one has ended, so that a new peer does
    /// not count as caught up.
    last_round: Duration,
}

impl Health {
    pub(super) const fn new(now: Instant, last: Index) -> Self {
        Self {
            tracked_since: now,
            last_response: None,
            passed_check: false,
            disk_full: false,
            candidacy: None,
            declined_at: None,
            round_target: last,
            round_start: now,
            last_round: Duration::MAX,
        }
    }

    pub(super) const fn on_response(&mut self, now: Instant) {
        self.last_response = Some(now);
        self.passed_check = true;
    }

    pub(super) fn on_matched(&mut self, now: Instant, matched: Index, last: Index) {
        if matched >= self.round_target {
            self.last_round = now.since(self.round_start);
            (self.round_target, self.round_start) = (last, now);
        }
    }

    /// How far the peer is behind: the length of the last round, or of the current one if longer.
    pub(super) fn lag(&self, now: Instant) -> Duration {
        self.last_round.max(now.since(self.round_start))
    }

    /// As [`lag`](Self::lag), but a first round counts only with its length so far.
    fn observed_lag(&self, now: Instant) -> Duration {
        match self.last_round {
            Duration::MAX => now.since(self.round_start),
            _ => self.lag(now),
        }
    }

    pub(super) fn silence(&self, now: Instant) -> Duration {
        now.since(self.last_response.unwrap_or(self.tracked_since))
    }
}

impl Raft {
    /// `None` unless this member leads and replicates to `peer`.
    pub(crate) fn member_progress(&self, now: Instant, peer: NodeId) -> Option<MemberProgress> {
        let progress = self.progress(peer)?;
        let (health, timeout) = (&progress.health, self.config.election_timeout);
        let last_heard = health.last_response.map(|at| now.since(at));
        Some(MemberProgress {
            matched: progress.matched(),
            lag: self.lag_of(now, progress),
            last_heard,
            is_active: last_heard.is_some_and(|age| age < timeout),
            is_caught_up: health.lag(now) < timeout && !progress.is_repairing(),
            needs_snapshot: progress.needs_snapshot(),
            slows_writes: self.slows_writes(now, progress),
            is_repairing: progress.is_repairing(),
            disk_full: health.disk_full,
        })
    }

    /// The age of the first entry that a peer lacks. The rounds are only a fallback, because they
    /// stand still on a slow link, and also count the time in which nothing was written.
    fn lag_of(&self, now: Instant, progress: &Progress) -> Duration {
        let matched = progress.matched();
        if matched >= self.log.last().index {
            return Duration::ZERO;
        }
        let rounds = progress.health.observed_lag(now);
        let age = |index| Some(self.cluster_time(now).since(self.log.get(index)?.stamp));
        match age(matched.next()) {
            // This leader does not know the peer's log yet.
            _ if matched == Index::ZERO => rounds,
            Some(age) => age,
            // The entry was trimmed, so it is older than the first that is left.
            None => rounds.max(age(self.log.start().index.next()).unwrap_or_default()),
        }
    }

    /// Whether `peer` could take over leadership: it responds, has disk space and has lost no
    /// entries.
    pub(crate) fn could_lead(&self, now: Instant, peer: NodeId) -> bool {
        self.progress(peer).is_some_and(|progress| {
            let is_up = progress.health.silence(now) < self.config.election_timeout;
            is_up && !progress.health.disk_full && !progress.is_repairing()
        })
    }

    pub(crate) const fn leader_committed(&self) -> Option<Index> {
        match &self.role {
            RoleState::Follower(Some(following)) => Some(following.committed),
            RoleState::Follower(None)
            | RoleState::PreCandidate(_)
            | RoleState::Candidate(_)
            | RoleState::Leader(_) => None,
        }
    }

    pub(crate) const fn is_disk_full(&self) -> bool {
        self.disk_full
    }

    pub(crate) fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        quorum::reached(self.configurations.in_force(), counts)
    }

    /// Pings all peers, so that `is_available` counts only those that respond from now on. Recent
    /// contact is not enough for a membership change: a member may have been stopped a moment ago.
    pub(crate) fn begin_health_check(&mut self) {
        if let RoleState::Leader(leadership) = &mut self.role {
            for progress in leadership.progress.values_mut() {
                progress.health.passed_check = false;
                progress.on_heartbeat();
            }
        }
    }

    /// Whether `node` has responded to the health check and could acknowledge a new entry.
    pub(crate) fn is_available(&self, node: NodeId) -> bool {
        self.progress(node).map_or(node == self.id, |progress| {
            let can_write = !progress.health.disk_full || self.can_drain(progress);
            progress.health.passed_check && !progress.is_repairing() && can_write
        })
    }

    /// Checks that the available voters are a quorum of `configuration`, or lists the others.
    pub(crate) fn check_quorum_of(&self, configuration: &Configuration) -> Result<(), Vec<NodeId>> {
        if quorum::reached(configuration, |node| self.is_available(node)) {
            return Ok(());
        }
        let voters = configuration.voters.union(&configuration.outgoing).copied();
        Err(voters.filter(|&node| !self.is_available(node)).collect())
    }

    pub(super) fn progress(&self, peer: NodeId) -> Option<&Progress> {
        let RoleState::Leader(leadership) = &self.role else {
            return None;
        };
        leadership.progress.get(&peer)
    }

    pub(super) fn progress_mut(&mut self, peer: NodeId) -> Option<&mut Progress> {
        let RoleState::Leader(leadership) = &mut self.role else {
            return None;
        };
        leadership.progress.get_mut(&peer)
    }
}

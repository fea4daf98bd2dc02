//! Replaces a leader whose process has ended, without waiting for an election timeout.
//!
//! 1. When the leader is overdue, a follower asks its driver for a *check* of that process.
//! 2. The driver may respond with a *hint* that it is gone. A hint can be late, lost or false.
//! 3. The follower probes the leader. Any response cancels the hint.
//! 4. Otherwise it gives the leader up, and so grants votes. For one election timeout it then
//!    *hurries*: it campaigns in its turn, and repeats its pre-vote until the others are as far.
//!
//! A follower acts only on its own hint, so false ones at a minority cause no election. Safety does
//! not depend on any of this, because reads use no leader lease.

use crate::ids::{LogId, NodeId};
use crate::raft::role::RoleState;
use crate::raft::timers::Timer;
use crate::raft::{MessageBody, Raft};
use crate::time::{Duration, Instant};

/// A *step* is a round trip, plus the heartbeat interval divided by this for the members' delays.
const STEP_DIVISOR: u32 = 20;

/// The steps for which a request, and then a probe, may go unanswered.
const REQUEST_STEPS: u32 = 3;
const PROBE_STEPS: u32 = 3;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Suspicion {
    /// Whether the driver runs checks.
    has_checks: bool,
    due_check: Option<NodeId>,
    hint: Option<Hint>,
}

/// A hint about the leader of the current term.
#[derive(Clone, Copy, Debug)]
struct Hint {
    leader: NodeId,
    /// `None` while the probe is in flight.
    hurries_until: Option<Instant>,
}

impl Raft {
    pub(crate) const fn set_leader_checks(&mut self, has_checks: bool) {
        self.suspicion.has_checks = has_checks;
    }

    pub(crate) const fn take_leader_check(&mut self) -> Option<NodeId> {
        self.suspicion.due_check.take()
    }

    /// Brings the next check forward, because clients wait for the leader.
    pub(crate) fn expect_leader(&mut self, now: Instant) {
        if let Some(leader) = self.leader_to_check() {
            let due = now + self.step_to(leader) * REQUEST_STEPS;
            self.timers.set_no_later(Timer::Leader, due);
        }
    }

    /// Asks for a check at once, because another member has given the leader up.
    pub(super) fn check_leader(&mut self) {
        self.suspicion.due_check = self.leader_to_check();
    }

    /// Handles a hint that the process of `peer` is gone.
    pub(crate) fn on_peer_gone(&mut self, now: Instant, peer: NodeId) {
        // The probe could not leave before the term is durable.
        if self.leader_to_ask() != Some(peer) || self.suspicion.hint.is_some() {
            return;
        }
        // Giving the leader up would forget its alarm, and no other could take new data either.
        if self.is_quorum_full() {
            return;
        }
        self.suspicion.hint = Some(Hint {
            leader: peer,
            hurries_until: None,
        });
        // Members of every version refuse a pre-vote for the current term, without other effect.
        // A log that ends in that term would make it malformed.
        let last = LogId::ZERO;
        self.send_when_durable(peer, self.hard_state.term, MessageBody::PreVote { last });
        self.timers
            .set(Timer::Leader, now + self.step_to(peer) * PROBE_STEPS);
    }

    /// Records that `from` has sent a message in the current term, other than for a campaign.
    pub(super) fn on_sign_of_life(&mut self, now: Instant, from: NodeId) {
        let hint = self.suspicion.hint.take_if(|it| it.leader == from);
        if hint.is_some_and(|it| it.hurries_until.is_some()) {
            self.become_follower(now, self.hard_state.term);
            self.arm_election(now);
        }
        if self.leader_to_check() == Some(from) {
            self.arm_leader_check(now);
        }
    }

    /// Forgets the hint, because its term has ended.
    pub(super) fn clear_suspicion(&mut self) {
        self.suspicion.hint = None;
        self.timers.clear(Timer::Leader);
    }

    pub(super) fn on_leader_timer(&mut self, now: Instant) {
        if let Some(hint) = &mut self.suspicion.hint {
            hint.hurries_until = Some(now + self.config.election_timeout);
            let leader = hint.leader;
            self.become_follower(now, self.hard_state.term);
            // Campaigns that begin together could split the votes.
            let turn = self.turns_of(|voter| voter != leader && voter < self.id);
            self.timers.set_no_later(Timer::Election, now + turn);
        } else if self.leader_to_check().is_some() {
            self.check_leader();
            self.arm_leader_check(now);
        }
    }

    /// Whether this member has given its leader up before the election timeout.
    pub(crate) fn is_hurrying(&self, now: Instant) -> bool {
        let until = self.suspicion.hint.and_then(|it| it.hurries_until);
        until.is_some_and(|it| now < it)
    }

    /// Repeats a pre-vote soon, since the others may still be probing the leader.
    pub(super) fn repeat_if_hurrying(&mut self, now: Instant) {
        if self.is_hurrying(now) {
            let round = self.turns_of(|voter| voter != self.id);
            self.timers.set_no_later(Timer::Election, now + round);
        }
    }

    /// Gives `candidate`, whose pre-vote this member grants, the time to win. Of two members that
    /// have granted each other's, only one goes on.
    pub(super) fn yield_if_hurrying(&mut self, now: Instant, candidate: NodeId, last: LogId) {
        if !self.is_hurrying(now) {
            return;
        }
        if candidate < self.id || last > self.log.last() {
            self.become_follower(now, self.hard_state.term);
        }
        // The heartbeat interval allows for the sync of its vote.
        let pause = self.config.heartbeat_interval + self.turns_of(|_| true);
        self.timers.set(
            Timer::Election,
            now + pause.min(self.config.election_timeout),
        );
    }

    fn leader_to_check(&self) -> Option<NodeId> {
        let RoleState::Follower(Some(following)) = &self.role else {
            return None;
        };
        (self.suspicion.has_checks && self.suspicion.hint.is_none()).then_some(following.leader)
    }

    fn arm_leader_check(&mut self, now: Instant) {
        let interval = self.config.heartbeat_interval;
        self.timers
            .set(Timer::Leader, now + interval + interval / 4);
    }

    /// One step for each of these voters.
    fn turns_of(&self, counts: impl Fn(NodeId) -> bool) -> Duration {
        let configuration = self.configurations.in_force();
        let voters = configuration
            .members()
            .filter(|&it| configuration.is_voter(it) && counts(it));
        voters.map(|it| self.step_to(it)).sum()
    }

    fn step_to(&self, peer: NodeId) -> Duration {
        self.round_trips.to(peer) + self.config.heartbeat_interval / STEP_DIVISOR
    }
}

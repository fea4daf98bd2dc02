//! Replaces a leader whose process has ended, without waiting for an election timeout.
//!
//! 1. The driver gives a follower a *hint* that the process is gone. It can be late, lost or false.
//! 2. The follower probes the leader. Any message from the leader cancels the hint.
//! 3. Otherwise it gives the leader up, and so grants votes. For one election timeout it then
//!    *hurries*: it campaigns in its turn, and repeats its pre-vote until the others are as far.
//!
//! A follower acts only on its own hint, so false ones at a minority cause no election. Safety does
//! not depend on any of this, because reads use no leader lease.

use crate::ids::{LogId, NodeId};
use crate::raft::timers::Timer;
use crate::raft::{MessageBody, Raft};
use crate::time::{Duration, Instant};

/// A *step* is a round trip, plus the heartbeat interval divided by this for the members' delays.
const STEP_DIVISOR: u32 = 20;

/// A probe may go unanswered for so many round trips, plus the heartbeat interval divided by
/// [`PROBE_DIVISOR`]. The latter allows for a busy leader whose proxy has just restarted.
const PROBE_ROUND_TRIPS: u32 = 3;
const PROBE_DIVISOR: u32 = 2;

/// A hint about the leader of the current term.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hint {
    leader: NodeId,
    /// `None` while the probe is in flight.
    hurries_until: Option<Instant>,
}

impl Raft {
    /// Handles a hint that the process of `peer` is gone.
    pub(crate) fn on_peer_gone(&mut self, now: Instant, peer: NodeId) {
        // The probe could not leave before the term is durable.
        if self.leader_to_ask() != Some(peer) || self.hint.is_some() {
            return;
        }
        // Giving the leader up would forget its alarm, and no other could take new data either.
        if self.is_quorum_full() {
            return;
        }
        self.hint = Some(Hint {
            leader: peer,
            hurries_until: None,
        });
        // Members of every version refuse a pre-vote for the current term, without other effect.
        // A log that ends in that term would make it malformed.
        let last = LogId::ZERO;
        self.send_when_durable(peer, self.hard_state.term, MessageBody::PreVote { last });
        let timeout = self.round_trips.to(peer) * PROBE_ROUND_TRIPS
            + self.config.heartbeat_interval / PROBE_DIVISOR;
        self.timers.set(Timer::Probe, now + timeout);
    }

    /// Records that `from` has sent a message in the current term, other than for a campaign.
    pub(super) fn cancel_hint_about(&mut self, now: Instant, from: NodeId) {
        let Some(hint) = self.hint.filter(|it| it.leader == from) else {
            return;
        };
        self.clear_hint();
        if hint.hurries_until.is_some() {
            self.become_follower(now, self.hard_state.term);
            self.arm_election(now);
        }
    }

    pub(super) fn clear_hint(&mut self) {
        self.hint = None;
        self.timers.clear(Timer::Probe);
    }

    pub(super) fn on_probe_timeout(&mut self, now: Instant) {
        if let Some(hint) = &mut self.hint {
            hint.hurries_until = Some(now + self.config.election_timeout);
            let leader = hint.leader;
            self.become_follower(now, self.hard_state.term);
            // Campaigns that begin together could split the votes.
            let turn = self.turns_of(|voter| voter != leader && voter < self.id);
            self.timers.set_no_later(Timer::Election, now + turn);
        }
    }

    /// Whether this member has given its leader up before the election timeout.
    pub(crate) fn is_hurrying(&self, now: Instant) -> bool {
        let until = self.hint.and_then(|it| it.hurries_until);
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
        self.wait_for_candidate(now);
    }

    /// Puts off this member's own campaign until another has had the time to win.
    pub(super) fn wait_for_candidate(&mut self, now: Instant) {
        // The heartbeat interval allows for the sync of its vote.
        let pause = self.config.heartbeat_interval + self.turns_of(|_| true);
        self.timers.set(
            Timer::Election,
            now + pause.min(self.config.election_timeout),
        );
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

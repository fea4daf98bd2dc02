//! Announces a follower's [priority](super::Policy::leader_priority) to its leader.

use super::Replica;
use crate::ids::Index;
use crate::membership::MembershipMessage;
use crate::raft::{MessageBody, Throttle};
use crate::time::Instant;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Announced {
    next_at: Instant,
    /// The commit index at that time. A member that has not applied it by the next announcement is
    /// too slow to lead.
    committed: Index,
}

impl Replica {
    /// Announces the priority if that is due, or zero while this member should not lead. It needs
    /// no timer, because it runs after each message from a peer, and the leader sends heartbeats.
    pub(super) fn announce_priority(&mut self, now: Instant) {
        // Even without a priority, this keeps a leader with equally slow checkpoints in place.
        let is_saturated = self.has_slow_checkpoint();
        if self.policy.leader_priority == 0 && !is_saturated || now < self.announced.next_at {
            return;
        }
        let Some(leader) = self.raft.leader_to_ask() else {
            return;
        };
        let is_healthy = self.impairment().is_none()
            && !self.stopping
            && self.raft.is_promotable()
            && self.raft.throttle == Throttle::Off
            && !self.raft.is_disk_full()
            && !self.schedule.is_failing()
            && !is_saturated
            && self.store.applied().index >= self.announced.committed;
        self.announced = Announced {
            next_at: now + self.config.election_timeout / 2,
            committed: self.raft.committed(),
        };
        let priority = if is_healthy {
            self.policy.leader_priority
        } else {
            0
        };
        let announcement = MembershipMessage::Priority { priority };
        self.send_message(leader, MessageBody::Membership(announcement));
    }
}

//! Lets a follower commit entries, so that a write there takes one round trip instead of two.
//!
//! # Committed entries survive
//!
//! The follower applies the leader's own rule (Raft §5.4.2) to the same evidence: an entry of the
//! current term is durable on a majority. Both members synced it before they voted in any later
//! term, and every later leader needs the vote of one of them. That relies on these conditions:
//!
//! - Each side has committed an entry of this term, so the entries after it are of this term too.
//! - Each side has committed its latest configuration, and that is not joint. A configuration that
//!   the leader appends after an announcement comes after the announced entries. A candidate that
//!   lacks them therefore lacks it too, and still needs a majority of the same three voters.
//! - The follower counts only durable entries that are known to match this leader's. It forgets the
//!   announcement with the leader, so it never uses one in a later term.
//! - A member under repair may have forgotten a vote for a later leader, so it commits nothing by
//!   itself. One that loses entries afterwards cannot vote until it has them again.
//!
//! # Reads stay linearizable
//!
//! A follower may respond to a write before the leader knows that it is committed. A read index is
//! therefore the higher of the leader's commit index and its last announcement. A later leader
//! serves no read before it has committed its own first entry, and with it all earlier ones.
//!
//! This adds no round trip. Announced entries are already on their way to the followers, so they
//! commit by about the time at which the read is confirmed. It has two consequences:
//!
//! - A read can wait for the faster follower's disk. If neither has space, the leader has them
//!   write the announced entries to their reserve.
//! - The entry at a read index may never commit, and the next leader's log may end before it. The
//!   replica requests a new index for such reads.

use alloc::vec::Vec;

use crate::ids::{Index, NodeId};
use crate::membership::{ClusterFormat, MembershipMessage};
use crate::raft::progress::Progress;
use crate::raft::role::RoleState;
use crate::raft::{MessageBody, Raft};

/// The leader announces no more uncommitted bytes than this. On a slow link, reads would otherwise
/// wait for the transfer of large writes.
const ANNOUNCED_BYTES_MAX: usize = 512 << 10;

impl Raft {
    /// On a leader, an upper bound on the commit index of every member in this term.
    pub(super) fn committed_anywhere(&self) -> Index {
        match &self.role {
            RoleState::Leader(leadership) => self.committed.max(leadership.announced),
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                self.committed
            }
        }
    }

    pub(super) fn maybe_announce_synced(&mut self) {
        let RoleState::Leader(leadership) = &self.role else {
            return;
        };
        let (known, persisted) = (self.committed_anywhere(), self.durability.persisted());
        // A nearby follower acknowledges so soon that the extra messages would gain nothing.
        let is_far = |&peer: &NodeId| self.round_trips.window_to(peer, &self.thresholds).depth > 1;
        if persisted <= known || !leadership.progress.keys().all(is_far) {
            return;
        }
        let sent = leadership.progress.values().filter_map(Progress::sent);
        let through = sent.max().unwrap_or(Index::ZERO).min(persisted);
        if through <= known
            || !self.followers_may_commit()
            || self.log.weight(self.committed, through) > ANNOUNCED_BYTES_MAX
        {
            return;
        }
        let peers = leadership.progress.iter();
        let ready = peers.filter_map(|(&peer, progress)| progress.sent().map(|_| peer));
        for peer in ready.collect::<Vec<_>>() {
            let body = MessageBody::Membership(MembershipMessage::Synced { through });
            self.send_when_durable(peer, self.hard_state.term, body);
        }
        if let RoleState::Leader(leadership) = &mut self.role {
            leadership.announced = through;
        }
    }

    /// Handles an announcement that `from` sent in this term. It may overtake the entries.
    pub(crate) fn on_leader_synced(&mut self, from: NodeId, through: Index) {
        if let RoleState::Follower(Some(following)) = &mut self.role
            && following.leader == from
        {
            following.announced = following.announced.max(through);
            self.maybe_commit_as_follower();
            self.record_peer_log(from);
        }
    }

    pub(super) fn maybe_commit_as_follower(&mut self) {
        let RoleState::Follower(Some(following)) = &self.role else {
            return;
        };
        let durable = following.matched.min(self.durability.persisted());
        let through = following.announced.min(durable);
        if through > self.committed
            && self.held.is_none()
            && self.followers_may_commit()
            && self.is_quorum(|node| node == self.id || node == following.leader)
        {
            self.commit_to(through);
        }
    }

    /// Whether the cluster consists of exactly three voters, in a committed configuration.
    ///
    /// Two other cases would be safe, but bad for reads. With two voters, one stalled disk would
    /// block them. A learner cannot commit, so its reads would take another round trip.
    fn followers_may_commit(&self) -> bool {
        let configuration = self.configurations.in_force();
        self.membership().format() >= ClusterFormat::V5
            && configuration.voters.len() == 3
            && configuration.learners.is_empty()
            && !configuration.is_joint()
            && self.configurations.changed() <= self.committed
            && self.has_committed_in_term()
    }
}

//! Detects that a member was started on an older copy of its data directory.
//!
//! Such a member has forgotten votes and acknowledgements, so it could help to elect a leader that
//! lacks committed entries. The copy is intact, so only its peers can know that data is missing.
//! Each peer sends a `Reminder` of the term and entries that the member once had, and the member
//! compares it with its own state. If it lacks any, it begins a repair.
//!
//! Terms never decrease and committed entries are never removed, so even a delayed reminder cannot
//! cause a false alarm.
//!
//! A former leader needs more care. It can commit entries before its own disk has them, so its
//! followers cannot conclude from a commit that it once had the entry. From cluster format 5 on, it
//! therefore tells them how far it has synced, once per heartbeat. If it restarts without a
//! committed entry that it never reported as synced, that does not prove a rollback, and a needless
//! repair would cost a vote that the cluster may need. In that case the member only refuses to vote
//! for a candidate that lacks the peer's last committed entry, which every rightful leader has.

use alloc::vec::Vec;

use crate::ids::{Index, LogId, NodeId, Term};
use crate::membership::{ClusterFormat, MembershipMessage, Reminder};
use crate::protocol::HardState;
use crate::raft::progress::Progress;
use crate::raft::role::RoleState;
use crate::raft::{Message, MessageBody, Raft};
use crate::time::Instant;

/// The durable state that a peer has reported since this process started.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerDurability {
    term: Term,
    /// The last committed entry that it acknowledged to this member, or announced as its leader.
    acknowledged: LogId,
}

/// Evidence that this member's data directory lacks state that it once had on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rollback {
    /// The peer that remembers more.
    pub witness: NodeId,
    /// What that peer remembers.
    pub reminder: Reminder,
    /// This member's term when it found out.
    pub term: Term,
    /// Its last entry then.
    pub last: LogId,
}

impl Raft {
    /// The latest evidence of a rollback. It remains after the repair.
    #[must_use]
    pub const fn rollback(&self) -> Option<Rollback> {
        self.rollback
    }

    /// Records the term of an admitted message, if its sender must have synced that term.
    pub(super) fn record_peer_term(&mut self, from: NodeId, message: &Message) {
        // A pre-vote and its grant carry a proposed term, which no member has stored.
        let is_synced = !matches!(
            message.body,
            MessageBody::PreVote { .. }
                | MessageBody::PreVoteReply { granted: true }
                | MessageBody::Membership(_)
        );
        if is_synced {
            let witnessed = self.witnessed.entry(from).or_default();
            witnessed.term = witnessed.term.max(message.term);
        }
    }

    /// Records the committed entries that `peer` has synced, as a follower of this member or as its
    /// leader.
    pub(super) fn record_peer_log(&mut self, peer: NodeId) {
        let synced = match &self.role {
            RoleState::Leader(leadership) => leadership.progress.get(&peer).map(Progress::matched),
            RoleState::Follower(Some(it)) => (it.leader == peer).then_some(it.announced),
            RoleState::Follower(None) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                None
            }
        };
        if let Some(id) = synced.and_then(|index| self.log.id_at(index.min(self.committed))) {
            let witnessed = self.witnessed.entry(peer).or_default();
            witnessed.acknowledged = witnessed.acknowledged.max(id);
        }
    }

    /// Tells each follower how many of its committed entries this leader has synced, if that has
    /// changed. They are committed already, so reads need not wait for them as they do for the
    /// announcements of `follower_commit`.
    pub(super) fn report_synced(&mut self) {
        let is_supported = self.membership().format() >= ClusterFormat::V5;
        let (RoleState::Leader(leadership), true) = (&mut self.role, is_supported) else {
            return;
        };
        let synced = self.committed.min(self.durability.persisted());
        let peers = leadership.progress.iter_mut();
        let due = peers.filter_map(|(&peer, it)| Some((peer, it.take_synced_report(synced)?)));
        for (peer, through) in due.collect::<Vec<_>>() {
            let body = MessageBody::Membership(MembershipMessage::Synced { through });
            self.send_when_durable(peer, self.hard_state.term, body);
        }
    }

    /// `None` if this process has not heard from `peer`.
    pub(crate) fn reminder(&mut self, peer: NodeId) -> Option<Reminder> {
        self.record_peer_log(peer);
        let witnessed = self.witnessed.get(&peer)?;
        Some(Reminder {
            term: witnessed.term,
            acknowledged: witnessed.acknowledged,
            committed: self.log.id_at(self.committed)?,
        })
    }

    pub(crate) fn on_reminder(&mut self, now: Instant, witness: NodeId, reminder: Reminder) {
        let Reminder {
            term,
            acknowledged,
            committed,
        } = reminder;
        self.committed_by_peers = self.committed_by_peers.max(committed);
        // `held` is the target of a repair under way. One that reaches the acknowledged entry
        // already covers this loss.
        let is_known = self.held.is_some_and(|held| held >= acknowledged.index);
        if term <= self.hard_state.term && (is_known || self.holds(acknowledged)) {
            return;
        }
        self.rollback = Some(Rollback {
            witness,
            reminder,
            term: self.hard_state.term,
            last: self.log.last(),
        });
        if term > self.hard_state.term || !matches!(self.role, RoleState::Follower(_)) {
            self.become_follower(now, term.max(self.hard_state.term));
        }
        // This member may have voted in this term and forgotten it. Recording a vote for itself,
        // without campaigning, prevents a second vote.
        let vote = self.hard_state.vote.or(Some(self.id));
        self.hard_state = HardState {
            vote,
            ..self.hard_state
        };
        // This member may have acknowledged more to other leaders than to the witness, so the
        // repair covers all that the witness has committed.
        if !self.holds(committed) {
            self.held = self.held.max(Some(committed.index));
            self.missing = self.missing.max(committed);
        }
        self.check_invariants();
    }

    /// Whether the log is on disk through the repair target `held`. After a rollback it must also
    /// contain the entry `missing`, because the old copy may end in entries that were replaced
    /// later.
    pub(super) fn is_repaired(&self, held: Index) -> bool {
        self.durability.persisted() >= held && self.holds(self.missing)
    }

    fn holds(&self, id: LogId) -> bool {
        id.index <= self.committed || self.log.term_at(id.index) == Some(id.term)
    }
}

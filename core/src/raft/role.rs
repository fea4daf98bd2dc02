//! Raft roles and their state, which is dropped when the role changes.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::ids::{Index, LogId, NodeId};
use crate::raft::Configuration;
use crate::raft::Role;
use crate::raft::pacing::Origin;
use crate::raft::progress::Progress;
use crate::raft::quorum::{VoteResult, vote_result};
use crate::raft::read::Reads;
use crate::raft::throttle::ThrottleTest;
use crate::time::Instant;

/// A role and its state (Raft figure 4; thesis §9.6).
#[derive(Clone, Debug)]
pub(super) enum RoleState {
    /// `None` while no leader is known.
    Follower(Option<Following>),
    PreCandidate(Tally),
    Candidate(Tally),
    Leader(Leadership),
}

#[derive(Clone, Debug)]
pub(super) struct Following {
    pub(super) leader: NodeId,
    pub(super) last_contact: Instant,
    /// The highest commit index that the leader has reported.
    pub(super) committed: Index,
    pub(super) announced: Index,
    /// The log is known to match the leader's through this index, so it is never truncated below
    /// that in this term.
    pub(super) matched: Index,
    /// The entries through this index need no new acknowledgement: they were acknowledged, or were
    /// durable before this leader was known. Syncing beyond it triggers a reply.
    pub(super) acknowledged: Index,
    pub(super) round: u64,
    /// The latest read round confirmed to the leader. Zero while this member is under repair.
    pub(super) confirmed_round: u64,
    pub(super) answer: Option<PendingReply>,
    pub(super) heartbeat_reply_due: bool,
    /// Until when to trust the leader's report that too many voters' disks are full.
    pub(super) quorum_full_until: Option<Instant>,
    /// The leader has asked for the log to be written through this index even if the disk is full.
    pub(super) drain: Index,
    /// The leader has trimmed its log through this index.
    pub(super) trimmed: Index,
    /// Set while this member's disk is full and it is behind the leader: its own commit index, and
    /// since when that has not moved.
    pub(super) lag: Option<(Index, Instant)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PendingReply {
    /// The logs match. The acknowledged index is determined when the reply is sent.
    Matched,
    Conflict {
        /// The previous index of the rejected append.
        refused: Index,
        /// The last entry at which the logs may match.
        hint: LogId,
    },
}

/// Whether each voter that has replied granted its vote.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally(BTreeMap<NodeId, bool>);

#[derive(Clone, Debug)]
pub(super) struct Leadership {
    pub(super) progress: BTreeMap<NodeId, Progress>,
    pub(super) reads: Reads,
    /// The last announced index. A follower that has synced it too may commit it by itself.
    pub(super) announced: Index,
    pub(super) transfer: Option<Transfer>,
    /// The target of the last transfer; initially this member.
    pub(super) last_transfer_target: NodeId,
    /// While this leader is throttled, its test of whether the peers could do better.
    pub(super) throttle_test: Option<ThrottleTest>,
    /// The forwarded writes that wait for their slots, and have had no refusal yet.
    pub(super) delayed_writes: BTreeSet<Origin>,
    pub(super) quorum_full: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    pub(super) to: NodeId,
    /// Whether `TimeoutNow` was sent to the target.
    pub(super) is_notified: bool,
}

impl RoleState {
    pub(super) fn role(&self) -> Role {
        match self {
            Self::Follower(_) => Role::Follower,
            Self::PreCandidate(_) => Role::PreCandidate,
            Self::Candidate(_) => Role::Candidate,
            Self::Leader(_) => Role::Leader,
        }
    }
}

impl Following {
    /// Starts with `matched` at the commit index, because every leader's log contains all committed
    /// entries (Raft §5.4).
    pub(super) fn new(leader: NodeId, now: Instant, committed: Index, persisted: Index) -> Self {
        Self {
            leader,
            last_contact: now,
            committed,
            announced: Index::ZERO,
            matched: committed,
            acknowledged: persisted,
            round: 0,
            confirmed_round: 0,
            answer: None,
            heartbeat_reply_due: false,
            quorum_full_until: None,
            lag: None,
            drain: Index::ZERO,
            trimmed: Index::ZERO,
        }
    }
}

impl Tally {
    /// Records a reply. A grant is final, because a refusal may be a stale reply to an earlier
    /// request.
    pub(super) fn record(&mut self, node: NodeId, granted: bool) {
        *self.0.entry(node).or_default() |= granted;
    }

    pub(super) fn has(&self, node: NodeId) -> bool {
        self.0.get(&node) == Some(&true)
    }

    pub(super) fn result(&self, configuration: &Configuration) -> VoteResult {
        vote_result(configuration, |node| self.0.get(&node).copied())
    }
}

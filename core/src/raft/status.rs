//! A point-in-time report of a member's Raft state.

use alloc::collections::BTreeMap;
use core::fmt;

use crate::ids::{Index, LogId, NodeId, Term, V2Index};
use crate::protocol::HardState;
use crate::raft::role::RoleState;
use crate::raft::{Configuration, Entry, Raft};
use crate::time::{ClusterTime, Duration, Instant};

/// A replica's state at one moment, for operators, metrics and the simulator's checkers. Reading it
/// has no side effects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The member's ID.
    pub id: NodeId,
    /// The current term.
    pub term: Term,
    /// The candidate that it voted for in this term.
    pub vote: Option<NodeId>,
    /// Its Raft role.
    pub role: Role,
    /// The leader, if known. This may be the member itself.
    pub leader: Option<NodeId>,
    /// The last entry of its log.
    pub last: LogId,
    /// The last durable log index.
    pub persisted: Index,
    /// The commit index.
    pub committed: Index,
    /// The last entry applied to the store.
    pub applied: LogId,
    /// The last entry in a durable checkpoint.
    pub checkpointed: LogId,
    /// The first log index held in memory.
    pub first: Index,
    /// The latest configuration in the log.
    pub configuration: Configuration,
    /// On a leader, the last index known to be durable on each peer.
    pub matched: BTreeMap<NodeId, Index>,
    /// The v2 index.
    pub revision: V2Index,
    /// Cluster time in the store.
    pub clock: ClusterTime,
    /// The state hash, which is equal on all replicas at the same applied index.
    pub state_hash: u128,
    /// The numbers of pending writes, pending reads and open watches.
    pub pending: (usize, usize, usize),
    /// The target of a repair: the index that the log must durably reach.
    pub repairing: Option<Index>,
}

impl Status {
    /// After the loss of a majority, the survivor for which this is highest has the most complete
    /// log, as in an election (Raft §5.4.1). The applied index would not do, because a member that
    /// restarts without a quorum applies nothing beyond its last checkpoint.
    #[must_use]
    pub fn recovery_rank(&self) -> LogId {
        self.last
    }
}

/// A member's Raft role (Raft figure 4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Runs a pre-vote, to check whether it could win an election (thesis §9.6).
    PreCandidate,
    /// Runs an election.
    Candidate,
    /// Accepts writes and replicates the log.
    Leader,
}

impl Raft {
    /// This member's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The current term and vote, which may not be durable yet.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The current role.
    #[must_use]
    pub fn role(&self) -> Role {
        self.role.role()
    }

    /// Whether this member believes that it is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.role() == Role::Leader
    }

    /// The leader, if known. This may be the member itself.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            RoleState::Follower(following) => following.as_ref().map(|following| following.leader),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
            RoleState::Leader(_) => Some(self.id),
        }
    }

    /// The time since this member last heard from its leader or, as leader, from a quorum. It
    /// bounds how stale the applied state is, apart from entries still in transit. `None` if there
    /// has been no such contact since startup.
    #[must_use]
    pub fn age(&self, now: Instant) -> Option<Duration> {
        let last_contact = self.quorum_responded(now).or(self.last_contact);
        last_contact.map(|last_contact| now.since(last_contact))
    }

    /// The last entry of its log.
    #[must_use]
    pub fn last(&self) -> LogId {
        self.log.last()
    }

    /// The ID just before the first entry in memory. The WAL can be trimmed through it too.
    #[must_use]
    pub fn log_start(&self) -> LogId {
        self.log.start()
    }

    /// The entry at `index`, if it is in memory.
    #[must_use]
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        self.log.get(index)
    }

    /// The weight of the log in memory, in bytes ([`Entry::weight`]).
    #[must_use]
    pub fn log_bytes(&self) -> usize {
        self.log.bytes()
    }

    /// The last durable log index.
    #[must_use]
    pub fn persisted_index(&self) -> Index {
        self.durability.persisted()
    }

    /// The commit index.
    #[must_use]
    pub fn committed(&self) -> Index {
        self.committed
    }

    /// The latest configuration in the log, committed or not.
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        self.configurations.in_force()
    }

    /// On a leader, the peers that need the log after a snapshot: those with a transfer in
    /// progress, with its last index, and those catching up after one, with their progress. Empty
    /// on other members.
    #[must_use]
    pub fn sending(&self) -> BTreeMap<NodeId, Index> {
        match &self.role {
            RoleState::Leader(leadership) => {
                let progress = leadership.progress.iter();
                progress
                    .filter_map(|(&node, progress)| {
                        Some((node, progress.snapshot_retention_index()?))
                    })
                    .collect()
            }
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                BTreeMap::new()
            }
        }
    }

    /// On a leader, the last index known to be durable on each peer. Empty on other members.
    #[must_use]
    pub fn matched(&self) -> BTreeMap<NodeId, Index> {
        match &self.role {
            RoleState::Leader(leadership) => {
                let progress = leadership.progress.iter();
                progress
                    .map(|(&node, progress)| (node, progress.matched()))
                    .collect()
            }
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                BTreeMap::new()
            }
        }
    }

    /// The target of a repair: the index that the log must durably reach.
    #[must_use]
    pub fn repairing(&self) -> Option<Index> {
        self.held
    }

    /// On a leader, the weight of the uncommitted entries. Zero on other members.
    #[must_use]
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        match &self.role {
            RoleState::Leader(_) => self.log.weight(self.committed, self.log.last().index),
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => 0,
        }
    }

    /// The number of messages that wait for the hard state to become durable.
    #[must_use]
    pub(crate) fn held_messages(&self) -> usize {
        self.durability.queued_count()
    }

    /// The number of reads that wait for a read round.
    #[must_use]
    pub fn reads(&self) -> usize {
        match &self.role {
            RoleState::Leader(leadership) => leadership.reads.len(),
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => 0,
        }
    }
}

/// Formats the prefix of a trace line: ID, term, role, and the commit, applied and persisted
/// indexes.
impl fmt::Display for Raft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "n{}@{} {} {}/{}/{}",
            self.id,
            self.hard_state.term,
            self.role(),
            self.committed,
            self.applied.index,
            self.durability.persisted(),
        )
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Follower => "f",
            Self::PreCandidate => "p",
            Self::Candidate => "c",
            Self::Leader => "L",
        })
    }
}

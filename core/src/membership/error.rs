//! Reasons for refusing a membership change or a leadership transfer.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::change::{MEMBERS_MAX, TEXT_BYTES_MAX, URLS_MAX};
use crate::ids::NodeId;

/// Why a request was refused without effect. Variants are only ever appended: members exchange
/// them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum MembershipError {
    /// No member has this ID.
    NotFound(NodeId),
    /// The member was removed earlier.
    Removed(NodeId),
    /// This ID, or the data directory bound to it, is already in use.
    IdExists(NodeId),
    /// Another member has this peer URL.
    PeerUrlExists(String),
    /// Another member has this name.
    NameExists(String),
    /// The ID is bound to another data directory.
    AlreadyClaimed(NodeId),
    /// This voter was added earlier and has not started.
    UnstartedMember(NodeId),
    /// The cluster would have no voter left.
    LastVoter,
    /// Too few of the resulting voters are available.
    QuorumAtRisk {
        /// The voters that did not respond or cannot store entries.
        unavailable: Vec<NodeId>,
    },
    /// The member already votes.
    NotALearner(NodeId),
    /// The learner has not caught up with the leader.
    LearnerNotReady(NodeId),
    /// The target of a leadership transfer does not vote.
    NotAVoter(NodeId),
    /// The target of a leadership transfer does not respond or cannot store entries.
    Unavailable(NodeId),
    /// The cluster is still in format 1, in which a 0.6.0 leader keeps it while a member is down.
    UpgradeRequired,
    /// The cluster has the maximum number of members.
    TooManyMembers,
    /// The ID is zero, or the name or URLs are outside their limits.
    InvalidMember,
    /// A configuration given to [`Raft::propose`](crate::raft::Raft::propose) is unsafe.
    InvalidTransition,
}

impl fmt::Display for MembershipError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFound(id) => write!(f, "no such member: {id}"),
            Self::Removed(id) => write!(f, "member {id} was permanently removed"),
            Self::IdExists(id) => write!(f, "member ID {id} or its data directory is in use"),
            Self::PeerUrlExists(url) => write!(f, "another member has the peer URL {url:?}"),
            Self::NameExists(name) => write!(
                f,
                "another member is named {name:?}; remove it or choose a different --name"
            ),
            Self::AlreadyClaimed(id) => write!(
                f,
                "member {id} has already started with another data directory; if that is lost, \
                 run `quoratectl member replace {id}`"
            ),
            Self::UnstartedMember(id) => write!(
                f,
                "member {id} was added but has not started; start or remove it first"
            ),
            Self::LastVoter => write!(f, "cannot remove the only voting member"),
            Self::QuorumAtRisk { unavailable } => {
                f.write_str("the change would lose the quorum; ")?;
                f.write_str("first restore or remove the unavailable members:")?;
                unavailable.iter().try_for_each(|id| write!(f, " {id}"))
            }
            Self::NotALearner(id) => write!(f, "member {id} is not a learner"),
            Self::LearnerNotReady(id) => write!(
                f,
                "learner {id} has not caught up with the leader; check that it runs, then retry"
            ),
            Self::NotAVoter(id) => write!(f, "member {id} does not vote, so it cannot lead"),
            Self::Unavailable(id) => write!(
                f,
                "member {id} is unreachable, out of disk space or repairing its log"
            ),
            Self::UpgradeRequired => write!(
                f,
                "the cluster is still in format 1; start all members, or upgrade the leader"
            ),
            Self::TooManyMembers => write!(f, "a cluster has at most {MEMBERS_MAX} members"),
            Self::InvalidMember => write!(
                f,
                "a member needs a nonzero ID and 1 to {URLS_MAX} peer URLs; names and URLs are \
                 limited to {TEXT_BYTES_MAX} bytes"
            ),
            Self::InvalidTransition => write!(
                f,
                "a configuration needs a voter, and changing several voters needs a joint step"
            ),
        }
    }
}

impl core::error::Error for MembershipError {}

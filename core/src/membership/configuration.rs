//! The voters and learners of a cluster (Raft §6).

use alloc::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// The members in force. While `outgoing` is not empty the configuration is joint: both halves must
/// agree, each by its own majority (Raft §6).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Configuration {
    /// Those who vote; while joint, the half that stays.
    pub voters: BTreeSet<NodeId>,
    /// While joint, the half that goes. Empty otherwise.
    pub outgoing: BTreeSet<NodeId>,
    /// Those who receive the log without a vote.
    pub learners: BTreeSet<NodeId>,
}

impl Configuration {
    /// A simple configuration of `voters`.
    #[must_use]
    pub fn of(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            voters: voters.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Whether `node` votes, in either half.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node)
    }

    /// Everyone the log goes to, each once, in order.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        let all: BTreeSet<_> = self
            .voters
            .iter()
            .chain(&self.outgoing)
            .chain(&self.learners)
            .copied()
            .collect();
        all.into_iter()
    }

    /// Whether `node` is a member at all.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    /// Whether a change of voters is in progress.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether `next` may directly follow this configuration: all their quorums must intersect.
    pub(crate) fn may_become(&self, next: &Self) -> bool {
        let is_safe = match (self.is_joint(), next.is_joint()) {
            (false, false) => self.voters.symmetric_difference(&next.voters).count() <= 1,
            (false, true) => next.outgoing == self.voters,
            (true, false) => next.voters == self.voters,
            (true, true) => next.voters == self.voters && next.outgoing == self.outgoing,
        };
        is_safe && !next.voters.is_empty()
    }
}

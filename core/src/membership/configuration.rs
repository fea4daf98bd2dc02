//! The voters and learners of a cluster (Raft §6).

use alloc::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// The voters and learners. While `outgoing` is not empty, the configuration is joint: a decision
/// needs a majority of both the old and the new voters (Raft §6).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Configuration {
    /// The voters. In a joint configuration, the new ones.
    pub voters: BTreeSet<NodeId>,
    /// The old voters of a joint configuration. Empty otherwise.
    pub outgoing: BTreeSet<NodeId>,
    /// The members that receive the log but do not vote. During its demotion, a member is also in
    /// `outgoing`, and still votes.
    pub learners: BTreeSet<NodeId>,
}

impl Configuration {
    /// Creates a configuration that is not joint and has no learners.
    #[must_use]
    pub fn of(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            voters: voters.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Whether `node` is an old or a new voter.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node)
    }

    /// All voters and learners, in ID order and without duplicates.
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

    /// Whether `node` is a voter or a learner.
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

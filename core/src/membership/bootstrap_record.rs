//! The bootstrap record: the initial members, and the cluster and member IDs derived from them.

use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use super::Configuration;
use crate::ids::{DiskId, NodeId};

/// The identity of an initial member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MemberIdentity {
    /// Its unique name in `--initial-cluster`.
    pub name: String,
    /// The URLs at which its peers reach it.
    pub peer_urls: Vec<String>,
    /// The ID of its data directory.
    pub disk: DiskId,
    /// Its public Ed25519 key.
    pub key: [u8; 32],
}

/// The list of initial members, which all of them confirm during bootstrap. It never changes
/// afterwards, and the cluster ID and the initial member IDs are derived from it.
///
/// Invariant: `initial_members` is sorted by name, and the names are distinct.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BootstrapRecord {
    /// `--initial-cluster-token`.
    pub token: String,
    /// The initial members.
    pub initial_members: Vec<MemberIdentity>,
}

impl BootstrapRecord {
    /// Creates a record from the initial members, given in any order.
    ///
    /// # Panics
    /// If `initial_members` is empty or repeats a name. The caller must validate operator input
    /// first.
    #[must_use]
    pub fn new(token: String, mut initial_members: Vec<MemberIdentity>) -> Self {
        initial_members.sort();
        assert!(!initial_members.is_empty(), "a cluster without members");
        assert!(
            initial_members
                .windows(2)
                .all(|pair| pair[0].name < pair[1].name),
            "a name twice"
        );
        Self {
            token,
            initial_members,
        }
    }

    /// The hash that identifies this record in every peer message.
    #[must_use]
    pub fn hash(&self) -> u128 {
        xxh3_128(&self.encode())
    }

    /// The cluster ID, which is never zero.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        xxh3_64_with_seed(&self.encode(), 0x1d).max(1)
    }

    /// Whether `disk` belongs to an initial member.
    #[must_use]
    pub fn names(&self, disk: DiskId) -> bool {
        self.initial_members
            .iter()
            .any(|initial_member| initial_member.disk == disk)
    }

    /// Checks the invariant on a record received from a peer.
    #[must_use]
    pub(crate) fn is_sound(&self) -> bool {
        let mut pairs = self.initial_members.windows(2);
        !self.initial_members.is_empty() && pairs.all(|pair| pair[0].name < pair[1].name)
    }

    /// Returns the ID of the initial member with this disk, if any.
    #[must_use]
    pub fn node_of(&self, disk: DiskId) -> Option<NodeId> {
        self.nodes()
            .find(|(_, initial_member)| initial_member.disk == disk)
            .map(|(node, _)| node)
    }

    /// Returns the initial member with the ID `node`, if any.
    #[must_use]
    pub fn initial_member(&self, node: NodeId) -> Option<&MemberIdentity> {
        self.nodes()
            .find(|&(id, _)| id == node)
            .map(|(_, initial_member)| initial_member)
    }

    /// Iterates over the initial members and their IDs, in name order.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &MemberIdentity)> {
        let record = self.encode();
        self.initial_members
            .iter()
            .zip(1..)
            .map(move |(initial_member, position)| {
                (
                    NodeId(xxh3_64_with_seed(&record, position << 8).max(1)),
                    initial_member,
                )
            })
    }

    /// The initial configuration, in which every member votes.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        Configuration::of(self.nodes().map(|(node, _)| node))
    }

    fn encode(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("a record of strings and numbers encodes")
    }
}

//! Replicated cluster membership and the cluster format.
//!
//! A [`Membership`] is a single value. Each membership entry of the log carries a complete new one,
//! which takes effect for Raft when it is appended (Raft §6) and is saved with the store when it is
//! applied. Until the first such entry, it is derived from the bootstrap record.

mod admission;
mod bootstrap_record;
mod change;
mod configuration;
mod error;
mod message;
mod peers;
mod roster;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

pub use admission::{Admission, Handshake, Rejection};
pub use bootstrap_record::{BootstrapRecord, MemberIdentity};
pub use change::MembershipChange;
pub use configuration::Configuration;
pub use error::MembershipError;
pub use message::{MembershipMessage, Reminder};
pub use peers::{ClusterOptions, ClusterSecret, JoinTicket, MemberProgress, PeerDirectory};
pub use roster::{PeerHandle, PeerId, Roster, RosterEntry};

use crate::ids::{DiskId, NodeId};

/// What an operator must do if members are older than 0.6.0, or lack [`ClusterFormat::MIN`].
pub const UPGRADE_ADVICE: &str = "first upgrade all members to 0.6.0, one at a time, and remove \
    --cluster-format; or stop all members, and start the newest version on their data directories \
    without that flag";

/// The set of log entries, rows and messages that a cluster may use. It never decreases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct ClusterFormat(pub u8);

impl ClusterFormat {
    /// The format of the first release.
    pub const V1: Self = Self(1);
    /// Adds replicated membership, separate heartbeats and disk space reports.
    pub const V2: Self = Self(2);
    /// Adds the v3 API: revisions, byte keys, shared leases and range permissions.
    pub const V3: Self = Self(3);
    /// Adds purges.
    pub const V4: Self = Self(4);
    /// Followers may commit entries, and members may store large values in separate files.
    pub const V5: Self = Self(5);
    /// The state hash covers digests of large values, and an idle log advances less often.
    pub const V6: Self = Self(6);
    /// The lowest format that every peer must support. A leader that finds a lower one, as in a new
    /// cluster or in the data of an old release, activates this one without asking its peers.
    pub const MIN: Self = Self::V5;
    /// The highest format that this version supports.
    pub const MAX: Self = Self::V6;
}

impl Default for ClusterFormat {
    fn default() -> Self {
        Self::V1
    }
}

impl fmt::Display for ClusterFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The data directory and key to which a member ID is bound for life.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Identity {
    /// The member's name, unique among current members.
    pub name: String,
    /// The ID of its data directory.
    pub disk: DiskId,
    /// Its public Ed25519 key.
    pub key: [u8; 32],
}

impl Identity {
    /// Creates an identity.
    #[must_use]
    pub const fn new(name: String, disk: DiskId, key: [u8; 32]) -> Self {
        Self { name, disk, key }
    }
}

/// What the cluster records about one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct MemberInfo {
    /// The URLs at which peers reach it.
    pub peer_urls: Vec<String>,
    /// `None` until a process has claimed the ID.
    pub identity: Option<Identity>,
    /// Whether it is a learner that the leader promotes once it has caught up.
    pub auto_promote: bool,
}

/// The members of a cluster, their roles and identities, and the cluster format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Membership {
    version: u64,
    format: ClusterFormat,
    secret: Option<ClusterSecret>,
    configuration: Configuration,
    members: BTreeMap<NodeId, MemberInfo>,
    removed: BTreeSet<NodeId>,
    /// The tokens of the latest requests, oldest first, by which retries are recognized.
    requests: Vec<u64>,
}

impl Membership {
    /// The membership of a cluster that has just been bootstrapped.
    #[must_use]
    pub fn initial(bootstrap: &BootstrapRecord) -> Self {
        let members = bootstrap.nodes().map(|(id, member)| {
            let info = MemberInfo {
                peer_urls: member.peer_urls.clone(),
                identity: Some(Identity::new(member.name.clone(), member.disk, member.key)),
                auto_promote: false,
            };
            (id, info)
        });
        Self {
            members: members.collect(),
            ..Self::anonymous(bootstrap.configuration())
        }
    }

    /// Increases with every change from cluster format 2 on; zero before.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// The cluster format.
    #[must_use]
    pub const fn format(&self) -> ClusterFormat {
        self.format
    }

    pub(crate) const fn forget_secret(&mut self) {
        self.secret = None;
    }

    /// Voters and learners. A member that has not started is a learner.
    #[must_use]
    pub const fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// All current members.
    #[must_use]
    pub const fn members(&self) -> &BTreeMap<NodeId, MemberInfo> {
        &self.members
    }

    /// The IDs of former members. They are never used again.
    #[must_use]
    pub const fn removed(&self) -> &BTreeSet<NodeId> {
        &self.removed
    }

    /// Whether `id` is a former member.
    #[must_use]
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed.contains(&id)
    }

    /// Whether `id` is a member without a vote.
    #[must_use]
    pub fn is_learner(&self, id: NodeId) -> bool {
        self.configuration.learners.contains(&id) && !self.configuration.is_voter(id)
    }

    /// Whether `id` is the only voter, so that no other member could repair its log.
    #[must_use]
    pub fn is_sole_voter(&self, id: NodeId) -> bool {
        let configuration = &self.configuration;
        let mut voters = configuration.voters.union(&configuration.outgoing);
        voters.all(|&voter| voter == id)
    }

    /// The member that has any of these peer URLs.
    #[must_use]
    pub fn find_by_urls(&self, urls: &[String]) -> Option<NodeId> {
        let mut members = self.members.iter();
        let found = members.find(|(_, info)| info.peer_urls.iter().any(|url| urls.contains(url)));
        found.map(|(&id, _)| id)
    }

    /// The member that is bound to this data directory.
    #[must_use]
    pub fn find_by_disk(&self, disk: DiskId) -> Option<NodeId> {
        self.identities()
            .find_map(|(id, identity)| (identity.disk == disk).then_some(id))
    }

    /// A membership without identities, for a [`Raft`](crate::raft::Raft) used on its own.
    pub(crate) const fn anonymous(configuration: Configuration) -> Self {
        Self {
            version: 0,
            format: ClusterFormat::V1,
            secret: None,
            configuration,
            members: BTreeMap::new(),
            removed: BTreeSet::new(),
            requests: Vec::new(),
        }
    }

    pub(crate) fn in_format(self, format: ClusterFormat) -> Self {
        Self { format, ..self }
    }

    pub(crate) const fn next_version(mut self) -> Self {
        self.version = self.version.saturating_add(1);
        self
    }

    pub(crate) fn identity(&self, id: NodeId) -> Option<&Identity> {
        self.members.get(&id)?.identity.as_ref()
    }

    pub(crate) fn identities(&self) -> impl Iterator<Item = (NodeId, &Identity)> {
        let members = self.members.iter();
        members.filter_map(|(&id, info)| Some((id, info.identity.as_ref()?)))
    }

    pub(crate) fn is_unstarted(&self, id: NodeId) -> bool {
        self.members.contains_key(&id) && self.identity(id).is_none()
    }

    pub(crate) fn weight(&self) -> usize {
        /// A member's ID, disk ID, key and lengths.
        const MEMBER_BYTES: usize = 96;
        let urls = self.members.values().flat_map(|info| &info.peer_urls);
        let names = self.identities().map(|(_, identity)| &identity.name);
        urls.chain(names).map(String::len).sum::<usize>()
            + self.members.len() * MEMBER_BYTES
            + (self.removed.len() + self.requests.len()) * size_of::<u64>()
    }

    pub(crate) fn reconfigure(&mut self, configuration: Configuration) {
        let ids = self.members.keys();
        self.removed
            .extend(ids.filter(|&&id| !configuration.contains(id)));
        self.members.retain(|&id, _| configuration.contains(id));
        self.configuration = configuration;
    }
}

//! Types that a replica and its driver exchange about the cluster: startup options, the join
//! ticket, the peer list and replication progress.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::{BootstrapRecord, ClusterFormat, MemberIdentity, Membership};
use crate::ids::{DiskId, Index, NodeId};
use crate::time::Duration;

/// Random bytes that only members know. With them, a member proves that it belongs to the cluster
/// to a peer that missed its addition.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct ClusterSecret(pub [u8; 32]);

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret(..)")
    }
}

/// The credentials that an added member receives when it claims its ID, which binds that ID to its
/// data directory. It needs the ticket at every start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTicket {
    /// The cluster's bootstrap record.
    pub bootstrap: BootstrapRecord,
    /// The ID of the joining member.
    pub node: NodeId,
    /// A committed membership that includes the claim.
    pub membership: Arc<Membership>,
}

impl JoinTicket {
    /// Whether a replica on `disk` can start with this ticket.
    #[must_use]
    pub fn is_valid_for(&self, disk: DiskId) -> bool {
        self.bootstrap.is_sound() && self.membership.find_by_disk(disk) == Some(self.node)
    }
}

/// Options for [`Replica::builder`](crate::Replica::builder).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClusterOptions {
    /// The highest format that this member may activate. Only tests, which need data of the old
    /// formats, set it below [`ClusterFormat::MIN`].
    pub format_max: ClusterFormat,
    /// Fresh random bytes, which become the cluster secret if this member has to create it.
    pub secret: ClusterSecret,
    /// Required unless this is one of the initial members.
    pub ticket: Option<JoinTicket>,
}

impl ClusterOptions {
    /// Options for an initial member that supports the latest format.
    #[must_use]
    pub const fn new(secret: ClusterSecret) -> Self {
        Self {
            format_max: ClusterFormat::MAX,
            secret,
            ticket: None,
        }
    }
}

/// The peers that the transport must dial, accept and refuse.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerDirectory {
    /// The other started members, including those whose addition or removal is uncommitted.
    pub peers: BTreeMap<NodeId, MemberIdentity>,
    /// Members whose removal is committed.
    pub removed: BTreeSet<NodeId>,
    /// The cluster secret. One from an uncommitted entry counts too: only members have seen it, and
    /// a restarted member may need it to reach the leader that can confirm the commit.
    pub secret: Option<ClusterSecret>,
}

impl PeerDirectory {
    pub(crate) fn new<'a>(
        own: NodeId,
        committed: &'a Membership,
        later: impl Iterator<Item = &'a Membership>,
    ) -> Self {
        let mut peers = BTreeMap::new();
        let mut secret = committed.secret;
        for membership in [committed].into_iter().chain(later) {
            secret = secret.or(membership.secret);
            for (id, identity) in membership.identities().filter(|&(id, _)| id != own) {
                let peer = MemberIdentity {
                    name: identity.name.clone(),
                    peer_urls: membership.members[&id].peer_urls.clone(),
                    disk: identity.disk,
                    key: identity.key,
                };
                peers.insert(id, peer);
            }
        }
        Self {
            peers,
            removed: committed.removed.clone(),
            secret,
        }
    }
}

/// A peer's replication state as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The last index known to be on its disk.
    pub matched: Index,
    /// The age of the oldest entry that it lacks, or zero. An estimate if it has not responded to
    /// this leader, or needs a snapshot.
    pub lag: Duration,
    /// The time since its last response to this leader.
    pub last_heard: Option<Duration>,
    /// Whether it has responded within an election timeout.
    pub is_active: bool,
    /// Whether it stores new entries within an election timeout.
    pub is_caught_up: bool,
    /// Whether it needs entries that the leader no longer has.
    pub needs_snapshot: bool,
    /// Whether the leader delays all writes so that it can catch up from a snapshot.
    pub slows_writes: bool,
    /// Whether it lost entries to corruption and does not count until they are replaced.
    pub is_repairing: bool,
    /// Whether it reported a full disk.
    pub disk_full: bool,
}

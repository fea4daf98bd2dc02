//! The peers that a member's transport knows, kept in step with the membership.
//!
//! Before bootstrap, peers are the names in `--initial-cluster`. Afterwards each has a [`PeerId`].
//! A peer that the membership does not list is never dialed, and is dropped once it disconnects.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

use super::change::MEMBERS_MAX;
use super::{BootstrapRecord, ClusterSecret, MemberIdentity, PeerDirectory};
use crate::ids::{DiskId, NodeId};

/// A member ID and the data directory that owns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerId {
    /// The member ID.
    pub node: NodeId,
    /// The ID of the data directory.
    pub disk: DiskId,
    /// Its public key.
    pub key: [u8; 32],
}

impl PeerId {
    /// The identity of `member` under the ID `node`.
    #[must_use]
    pub const fn new(node: NodeId, member: &MemberIdentity) -> Self {
        Self {
            node,
            disk: member.disk,
            key: member.key,
        }
    }
}

/// Identifies an entry of a [`Roster`]. It is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerHandle(u64);

/// One peer. When its entry disappears, the driver closes its connections.
#[derive(Clone, Debug)]
pub struct RosterEntry {
    /// The entry's handle.
    pub handle: PeerHandle,
    /// The peer's name.
    pub name: String,
    /// Unset until bootstrap completes, and never changed afterwards.
    pub id: Option<PeerId>,
    /// The URLs to dial.
    pub urls: Vec<String>,
    /// Whether the membership lists the peer, so that it is dialed and is told the secret.
    pub is_listed: bool,
    /// The cluster secret according to this peer.
    pub secret: Option<ClusterSecret>,
}

impl RosterEntry {
    /// The peer's member ID, if it has one yet.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.id.map(|id| id.node)
    }

    /// Whether its recorded key is enough to admit it, because it is listed with an `http` URL.
    #[must_use]
    pub fn may_lack_certificate(&self) -> bool {
        let has_http = self.urls.iter().any(|url| url.starts_with("http://"));
        self.is_listed && self.id.is_some() && has_http
    }
}

#[derive(Clone, Debug)]
pub(super) struct Cluster {
    pub(super) bootstrap: BootstrapRecord,
    pub(super) hash: u128,
    pub(super) node: NodeId,
}

/// The peers of one member. [`Roster::admit`] decides which of them a connection belongs to.
#[derive(Clone, Debug)]
pub struct Roster {
    pub(super) me: MemberIdentity,
    pub(super) token: String,
    pub(super) cluster: Option<Cluster>,
    /// Whether this member takes no part in a bootstrap. It then admits no peer until it is
    /// initialized.
    pub(super) awaits_cluster: bool,
    pub(super) peers_max: usize,
    pub(super) entries: Vec<RosterEntry>,
    pub(super) removed: BTreeSet<NodeId>,
    pub(super) secret: Option<ClusterSecret>,
    listed: BTreeMap<NodeId, MemberIdentity>,
    last_handle: u64,
}

impl Roster {
    /// Production's limit on peers: twice the largest cluster.
    pub const PEERS_MAX: usize = 2 * MEMBERS_MAX;

    /// `initial` has the URLs of the other initial members during a bootstrap, and is otherwise
    /// empty. Unlisted peers are admitted only while there are fewer than `peers_max` entries.
    #[must_use]
    pub fn new(
        me: MemberIdentity,
        token: String,
        initial: &BTreeMap<String, Vec<String>>,
        peers_max: usize,
    ) -> Self {
        let mut roster = Self {
            me,
            token,
            cluster: None,
            awaits_cluster: initial.is_empty(),
            peers_max,
            entries: Vec::new(),
            removed: BTreeSet::new(),
            secret: None,
            listed: BTreeMap::new(),
            last_handle: 0,
        };
        for (name, urls) in initial {
            roster.add(name, urls);
        }
        roster
    }

    /// All peers.
    #[must_use]
    pub fn entries(&self) -> &[RosterEntry] {
        &self.entries
    }

    /// The entry with this handle, unless it was dropped.
    #[must_use]
    pub fn entry(&self, handle: PeerHandle) -> Option<&RosterEntry> {
        self.entries.iter().find(|entry| entry.handle == handle)
    }

    /// The cluster secret according to this member's own log.
    #[must_use]
    pub const fn secret(&self) -> Option<ClusterSecret> {
        self.secret
    }

    /// Whether an admitted peer may still complete its connection: it has been neither dropped nor
    /// removed from the cluster since.
    #[must_use]
    pub fn is_current(&self, handle: PeerHandle) -> bool {
        self.entry(handle)
            .is_some_and(|entry| entry.node().is_none_or(|id| !self.removed.contains(&id)))
    }

    /// Records that this member has the ID `node` in the cluster that `bootstrap` describes.
    pub fn initialize(
        &mut self,
        bootstrap: &BootstrapRecord,
        node: NodeId,
        peers: &BTreeMap<NodeId, MemberIdentity>,
    ) {
        self.token.clone_from(&bootstrap.token);
        self.cluster = Some(Cluster {
            bootstrap: bootstrap.clone(),
            hash: bootstrap.hash(),
            node,
        });
        self.add_or_update_entries(peers);
    }

    /// Applies a membership change. Returns the peers that it removes from the cluster, whose
    /// connections the driver closes after a grace period.
    pub fn update(&mut self, directory: &PeerDirectory) -> Vec<PeerHandle> {
        self.add_or_update_entries(&directory.peers);
        let mut removed = Vec::new();
        for entry in &mut self.entries {
            let node = entry.node();
            entry.is_listed = node.is_some_and(|id| directory.peers.contains_key(&id));
            if node.is_some_and(|id| directory.removed.contains(&id) && !self.removed.contains(&id))
            {
                removed.push(entry.handle);
            }
        }
        self.removed.clone_from(&directory.removed);
        self.secret = directory.secret;
        removed
    }

    /// Stores the copy of the cluster secret that an authenticated member of this cluster has sent.
    pub fn on_secret(&mut self, handle: PeerHandle, secret: ClusterSecret) {
        if let Some(entry) = self.entries.iter_mut().find(|it| it.handle == handle) {
            entry.secret = Some(secret);
        }
    }

    /// Handles the loss of a peer's last connection: drops its entry unless the membership lists
    /// it.
    pub fn on_disconnected(&mut self, handle: PeerHandle) {
        self.entries
            .retain(|entry| entry.handle != handle || entry.is_listed);
    }

    fn add_or_update_entries(&mut self, members: &BTreeMap<NodeId, MemberIdentity>) {
        for (&node, member) in members {
            let id = PeerId::new(node, member);
            // Drop an entry that binds this member ID to another data directory. It came from an
            // uncommitted log entry, which has since been overwritten.
            self.entries
                .retain(|entry| entry.node() != Some(node) || entry.id == Some(id));
            let is_initial = |it: &&mut RosterEntry| it.id.is_none() && it.name == member.name;
            if let Some(entry) = self.entries.iter_mut().find(|it| it.id == Some(id)) {
                // The URLs from `--initial-cluster` stay until the membership changes.
                if self.listed.get(&node) != Some(member) {
                    entry.urls.clone_from(&member.peer_urls);
                }
            } else if let Some(entry) = self.entries.iter_mut().find(is_initial) {
                entry.id = Some(id);
                // A member that has moved completes a bootstrap by dialing, although the others'
                // flags have its old address. Theirs remain as a fallback, for a forwarded port.
                // A peer that is listed without an address is not to be dialed.
                if !entry.urls.is_empty() {
                    entry.urls.retain(|url| !member.peer_urls.contains(url));
                    entry.urls.splice(..0, member.peer_urls.iter().cloned());
                }
            } else {
                self.add(&member.name, &member.peer_urls).id = Some(id);
            }
        }
        self.listed.clone_from(members);
    }

    pub(super) fn add(&mut self, name: &str, urls: &[String]) -> &mut RosterEntry {
        self.last_handle += 1;
        self.entries.push(RosterEntry {
            handle: PeerHandle(self.last_handle),
            name: name.into(),
            id: None,
            urls: urls.to_vec(),
            is_listed: true,
            secret: None,
        });
        self.entries.last_mut().expect("just added")
    }
}

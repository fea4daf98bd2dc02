//! The set of peers, kept in step with the cluster's membership.
//!
//! Before bootstrap, peers are the names in `--initial-cluster`. Afterwards each has a [`PeerId`].
//! A peer that the membership does not list is never dialed, and is dropped once it disconnects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::membership::{ClusterSecret, PeerDirectory};
use quorate_core::{BirthRecord, Founder, NodeId};
use tokio::time::sleep;

use super::dial::dial_loop;
use super::link::Control;
use super::network::{Cluster, Network};
use super::peer::{Peer, PeerId};
use super::refusal::{CODE_BYE, Reason, Refusal};

/// How long a removed member stays connected, to learn of the commit and finish its requests.
const REMOVAL_GRACE: Duration = Duration::from_secs(2);

/// The peers, and the membership they were last updated from. Lock this before a peer's slots.
#[derive(Debug, Default)]
pub(super) struct Roster {
    pub(super) peers: Vec<Arc<Peer>>,
    pub(super) removed: BTreeSet<NodeId>,
    pub(super) secret: Option<ClusterSecret>,
    listed: BTreeMap<NodeId, Founder>,
}

impl Roster {
    pub(super) fn find(&self, matches: impl Fn(&Peer) -> bool) -> Option<Arc<Peer>> {
        self.peers.iter().find(|peer| matches(peer)).cloned()
    }

    pub(super) fn get(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.find(|peer| peer.node() == Some(node))
    }

    pub(super) fn contains(&self, peer: &Arc<Peer>) -> bool {
        self.peers.iter().any(|other| Arc::ptr_eq(other, peer))
    }
}

impl Network {
    /// Adds a peer and starts its dial task. The caller completes the peer under the same lock.
    pub(super) fn add_peer(
        self: &Arc<Self>,
        roster: &mut Roster,
        name: &str,
        urls: &[String],
    ) -> Arc<Peer> {
        let peer = Peer::new(name.to_owned(), urls.to_vec(), &self.limits, &self.metrics);
        let peer = Arc::new(peer);
        roster.peers.push(Arc::clone(&peer));
        self.spawn(dial_loop(Arc::clone(self), Arc::clone(&peer)));
        peer
    }

    /// Makes this member `node` of the cluster `birth`, and tells the connected peers.
    pub(super) fn initialize(
        self: &Arc<Self>,
        birth: &BirthRecord,
        node: NodeId,
        peers: &BTreeMap<NodeId, Founder>,
    ) {
        let mut roster = self.roster();
        let (hash, birth) = (birth.hash(), birth.clone());
        if self.cluster.set(Cluster { birth, hash, node }).is_err() {
            return;
        }
        self.list(&mut roster, peers);
        for peer in &roster.peers {
            let mut slots = peer.slots();
            if let Some(link) = slots.member.take_if(|link| link.node().is_none()) {
                slots.unknown = Some(link);
                peer.lost.notify_one();
            }
            for link in slots.links() {
                link.control(Control::Initialized { cluster: hash });
                match self.check_cluster(link.cluster.get().copied()) {
                    Ok(()) => self.announce(link),
                    Err(failure) => link.refuse(&failure),
                }
            }
        }
        drop(roster);
        self.show_connected();
    }

    /// Follows a change of membership.
    pub(super) fn update(self: &Arc<Self>, directory: &PeerDirectory) {
        let mut roster = self.roster();
        self.list(&mut roster, &directory.peers);
        for peer in &roster.peers {
            let node = peer.node();
            let is_listed = node.is_some_and(|node| directory.peers.contains_key(&node));
            peer.is_listed.store(is_listed, Ordering::Relaxed);
            if let (true, Some(link)) = (roster.secret != directory.secret, peer.member()) {
                link.share_secret(directory.secret);
            }
        }
        for &node in directory.removed.difference(&roster.removed) {
            let Some(peer) = roster.get(node) else {
                continue;
            };
            self.remove_metrics(&roster, &peer);
            self.spawn(async move {
                sleep(REMOVAL_GRACE).await;
                for link in peer.slots().links() {
                    removal(node).close(&link.connection);
                }
            });
        }
        roster.removed.clone_from(&directory.removed);
        roster.secret = directory.secret;
    }

    /// Drops `peer` if it is neither listed nor connected. Returns whether it is gone.
    pub(super) fn release(&self, peer: &Arc<Peer>) -> bool {
        let mut roster = self.roster();
        let is_unused = !peer.is_listed() && peer.member().is_none();
        if is_unused && roster.contains(peer) {
            self.evict(&mut roster, peer);
        }
        is_unused
    }

    /// Ensures that each of `members` has a peer with its identity and URLs.
    fn list(self: &Arc<Self>, roster: &mut Roster, members: &BTreeMap<NodeId, Founder>) {
        for (&node, member) in members {
            let id = PeerId::new(node, member);
            // An uncommitted claim was overwritten by that of another data directory.
            if let Some(stale) = roster.get(node).filter(|peer| peer.id.get() != Some(&id)) {
                self.evict(roster, &stale);
            }
            if let Some(peer) = roster.get(node) {
                if roster.listed.get(&node) != Some(member) {
                    peer.set_urls(&member.peer_urls);
                }
                continue;
            }
            let peer = roster
                .find(|peer| peer.node().is_none() && peer.name == member.name)
                .unwrap_or_else(|| self.add_peer(roster, &member.name, &member.peer_urls));
            peer.id.get_or_init(|| id);
        }
        roster.listed.clone_from(members);
    }

    pub(super) fn evict(&self, roster: &mut Roster, peer: &Arc<Peer>) {
        peer.is_listed.store(false, Ordering::Relaxed);
        roster.peers.retain(|other| !Arc::ptr_eq(other, peer));
        for link in peer.slots().links() {
            link.connection.close(CODE_BYE, b"not a member");
        }
        self.remove_metrics(roster, peer);
    }

    fn remove_metrics(&self, roster: &Roster, peer: &Peer) {
        if let (Some(cluster), Some(node)) = (self.cluster.get(), peer.node()) {
            self.metrics.remove_member(cluster.node, node, &peer.name);
        }
        // A replacement often takes over the name, and with it these series.
        let successor = roster.find(|other| other.name == peer.name && other.id != peer.id);
        if successor.is_none() {
            self.metrics.remove_name(&peer.name);
        }
    }
}

/// The refusal that tells a member that it was removed.
pub(super) fn removal(node: NodeId) -> Refusal {
    let message = format!("member {node} was removed from the cluster");
    Refusal::new(Reason::Removed, message)
}

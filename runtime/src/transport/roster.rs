//! Keeps the transport's peers, their dial tasks and their metrics in step with core's roster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::membership::{self, PeerDirectory};
use quorate_core::{BootstrapRecord, MemberIdentity, NodeId};
use tokio::time::sleep;

use super::dial::dial_loop;
use super::link::Control;
use super::network::{Cluster, Network};
use super::peer::Peer;
use super::refusal::{CODE_SHUTDOWN, Reason, Refusal};

/// How long a removed member stays connected, to learn of the commit and finish its requests.
const REMOVAL_GRACE: Duration = Duration::from_secs(2);

/// Core's roster, and a peer for each of its entries. Lock this before a peer's slots.
#[derive(Debug)]
pub(super) struct Roster {
    pub(super) state: membership::Roster,
    pub(super) peers: Vec<Arc<Peer>>,
}

impl Roster {
    pub(super) fn find(&self, matches: impl Fn(&Peer) -> bool) -> Option<Arc<Peer>> {
        self.peers.iter().find(|peer| matches(peer)).cloned()
    }

    pub(super) fn get(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.find(|peer| peer.node() == Some(node))
    }
}

impl Network {
    pub(super) fn sync_peers(self: &Arc<Self>, roster: &mut Roster) {
        let is_dropped = |peer: &mut Arc<Peer>| roster.state.entry(peer.handle).is_none();
        for peer in Vec::from_iter(roster.peers.extract_if(.., is_dropped)) {
            peer.is_listed.store(false, Ordering::Relaxed);
            for link in peer.slots().links() {
                link.connection.close(CODE_SHUTDOWN, b"not a member");
            }
            self.remove_metrics(roster, &peer);
        }
        for entry in roster.state.entries() {
            if let Some(peer) = roster.peers.iter().find(|it| it.handle == entry.handle) {
                peer.follow(entry);
            } else {
                let peer = Arc::new(Peer::new(entry, &self.limits, &self.metrics));
                roster.peers.push(Arc::clone(&peer));
                self.spawn(dial_loop(Arc::clone(self), peer));
            }
        }
    }

    pub(super) fn initialize(
        self: &Arc<Self>,
        bootstrap: &BootstrapRecord,
        node: NodeId,
        peers: &BTreeMap<NodeId, MemberIdentity>,
    ) {
        let mut roster = self.roster();
        let hash = bootstrap.hash();
        let cluster = Cluster {
            bootstrap: bootstrap.clone(),
            hash,
            node,
        };
        if self.cluster.set(cluster).is_err() {
            return;
        }
        roster.state.initialize(bootstrap, node, peers);
        self.sync_peers(&mut roster);
        for peer in &roster.peers {
            let mut slots = peer.slots();
            // Now that IDs are known, demote a connection that has only the member's name.
            if let Some(link) = slots.member.take_if(|link| link.node().is_none()) {
                slots.unknown = Some(link);
                peer.lost.notify_one();
            }
            for link in slots.links() {
                link.control(Control::Initialized { cluster: hash });
                match self.check_cluster(&roster, link.cluster.get().copied()) {
                    Ok(()) => self.announce(link),
                    Err(failure) => link.report_failure(&failure),
                }
            }
        }
        drop(roster);
        self.publish_connected();
    }

    pub(super) fn update(self: &Arc<Self>, directory: &PeerDirectory) {
        let mut roster = self.roster();
        let is_new_secret = roster.state.secret() != directory.secret;
        let removed = roster.state.update(directory);
        self.sync_peers(&mut roster);
        for peer in &roster.peers {
            if is_new_secret && let Some(link) = peer.member() {
                link.share_secret(directory.secret);
            }
            if !removed.contains(&peer.handle) {
                continue;
            }
            let Some(node) = peer.node() else {
                continue;
            };
            let peer = Arc::clone(peer);
            self.remove_metrics(&roster, &peer);
            self.spawn(async move {
                sleep(REMOVAL_GRACE).await;
                for link in peer.slots().links() {
                    removal(node).close(&link.connection);
                }
            });
        }
    }

    /// Drops `peer` if it is neither listed nor connected. Returns whether it is gone.
    pub(super) fn release(self: &Arc<Self>, peer: &Peer) -> bool {
        let mut roster = self.roster();
        if peer.member().is_none() {
            roster.state.on_disconnected(peer.handle);
            self.sync_peers(&mut roster);
        }
        roster.state.entry(peer.handle).is_none()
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

pub(super) fn removal(node: NodeId) -> Refusal {
    let message = format!("member {node} was removed from the cluster");
    Refusal::new(Reason::Removed, message)
}

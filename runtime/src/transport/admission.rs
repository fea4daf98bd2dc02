//! Decides which peer, if any, the sender of a verified hello is.
//!
//! A member is normally recognized by the disk ID and key in the membership. But a member that was
//! down may never have heard of the current leader. So each hello carries a voucher, an HMAC of
//! the sender's identity under the cluster secret, which a member without a leader accepts instead.
//! Copying a voucher is useless, because the hello must be signed with the key that it covers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::NodeId;
use quorate_core::membership::ClusterSecret;
use ring::hmac;

use super::Arrival;
use super::hello::Hello;
use super::network::Network;
use super::peer::{Peer, PeerId};
use super::refusal::{Failure, Reason};
use super::roster::{Roster, removal};

/// Peers at a time, beyond which vouchers are not accepted: twice the largest cluster.
const PEERS_MAX: usize = 128;

impl Network {
    /// Finds the peer that sent `hello`. `dialed` is the peer that this member meant to reach.
    pub(super) fn check_hello(
        self: &Arc<Self>,
        hello: &Hello,
        challenge: u64,
        dialed: Option<&Peer>,
    ) -> Result<Arc<Peer>, Failure> {
        let cluster = self.cluster.get();
        if hello.is_joining() || self.awaits_cluster && cluster.is_none() {
            return Err(Failure::Lost("the member is still starting".to_owned()));
        }
        let (sender, token) = (&hello.founder, self.token());
        self.check_cluster(hello.cluster)?;
        if hello.token != token {
            let message = token_mismatch(&sender.name, &hello.token, token);
            return Err(Failure::refused(Reason::Token, message));
        }
        if hello.run == self.run {
            let message = "a peer URL points to this member itself: check --initial-cluster";
            return Err(Failure::refused(Reason::Identity, message));
        }
        // Members of the previous release do not send their ID.
        let node = hello.node().or_else(|| cluster?.birth.node_of(sender.disk));
        if let Some(node) = node.filter(|node| self.roster().removed.contains(node)) {
            return Err(Failure::Refused(removal(node)));
        }
        hello.formats.check("cluster format", self.formats())?;
        if cluster.is_none() || hello.cluster.is_none() {
            // Bootstrap hears even of peers that are refused below, and reports the cause.
            let founder = sender.clone();
            self.receiver
                .receive(Arrival::Handshake { challenge, founder });
        }
        self.identify(hello, dialed)
    }

    /// Refuses a member of another cluster.
    pub(super) fn check_cluster(&self, theirs: Option<u128>) -> Result<(), Failure> {
        match theirs.zip(self.cluster.get().map(|cluster| cluster.hash)) {
            Some((theirs, ours)) if theirs != ours => Err(Failure::refused(
                Reason::Cluster,
                format!(
                    "cluster ID mismatch ({theirs:032x} and {ours:032x}): the members were \
                     bootstrapped separately, or one was restored or used --force-new-cluster"
                ),
            )),
            Some(_) | None => Ok(()),
        }
    }

    fn identify(
        self: &Arc<Self>,
        hello: &Hello,
        dialed: Option<&Peer>,
    ) -> Result<Arc<Peer>, Failure> {
        let refuse = |message: String| Err(Failure::refused(Reason::Identity, message));
        let sender = &hello.founder;
        let (name, me) = (&sender.name, &self.me.name);
        let own_node = self.cluster.get().map(|cluster| cluster.node);
        if sender.disk == self.me.disk {
            return refuse(format!(
                "{name} runs on a copy of the data directory of {me}"
            ));
        }
        let wanted_node = hello.extension.as_ref().and_then(|extension| extension.to);
        if let Some(wanted) = &hello.to
            && (wanted != me || differ(wanted_node, own_node))
        {
            return refuse(wrong_url(me, name, wanted));
        }

        let mut roster = self.roster();
        let known = roster.find(|peer| peer.id.get().is_some_and(|id| id.disk == sender.disk));
        if known.is_none()
            && let Some(id) = vouched_id(&roster, hello).filter(|id| Some(id.node) != own_node)
        {
            return self.admit_unlisted(&mut roster, name, id);
        }
        if name == me {
            return refuse(format!("another member is also named {me}: check --name"));
        }
        if let Some(wanted) = dialed
            && (wanted.name != *name || differ(wanted.node(), hello.node()))
        {
            return refuse(wrong_url(name, me, &wanted.name));
        }
        if let Some(peer) = known {
            if peer.name != *name || peer.id.get().is_some_and(|id| id.key != sender.key) {
                let known = &peer.name;
                return refuse(format!(
                    "{name} has the disk ID of {known}, but not its identity key or name"
                ));
            }
            return Ok(peer);
        }
        // A name alone is enough to take part in bootstrap, and for nothing else.
        let is_bootstrap = own_node.is_none() || hello.cluster.is_none();
        match roster.find(|peer| is_bootstrap && peer.is_listed() && peer.name == *name) {
            Some(peer) => Ok(peer),
            None if own_node.is_none() => {
                refuse(format!("{name} is not in the --initial-cluster of {me}"))
            }
            None => refuse(format!(
                "{name} is not a member known to {me}: a new member needs `member add` and \
                 --initial-cluster-state existing"
            )),
        }
    }

    fn admit_unlisted(
        self: &Arc<Self>,
        roster: &mut Roster,
        name: &str,
        id: PeerId,
    ) -> Result<Arc<Peer>, Failure> {
        // Former members know the secret too, so it counts only if no leader can update this one.
        if self.has_leader.load(Ordering::Relaxed) || roster.peers.len() >= PEERS_MAX {
            return Err(Failure::Lost(format!(
                "{name} is not yet known as a member"
            )));
        }
        // This member's log may hold a claim of that ID which was never committed.
        if let Some(stale) = roster.get(id.node) {
            self.evict(roster, &stale);
        }
        let peer = self.add_peer(roster, name, &[]);
        peer.is_listed.store(false, Ordering::Relaxed);
        peer.id.get_or_init(|| id);
        Ok(peer)
    }
}

/// Proof that the holder of `id`'s key knows the cluster secret.
pub(super) fn voucher(secret: ClusterSecret, id: &PeerId) -> Vec<u8> {
    hmac::sign(&key(secret), &voucher_input(id))
        .as_ref()
        .to_vec()
}

/// The sender's identity, if its voucher is valid. A member that missed the creation of the secret
/// relies on the copies that its known peers sent it.
fn vouched_id(roster: &Roster, hello: &Hello) -> Option<PeerId> {
    let voucher = hello.extension.as_ref()?.voucher.as_ref()?;
    let id = PeerId::new(hello.node()?, &hello.founder);
    let input = voucher_input(&id);
    let shared = roster.peers.iter().filter_map(|peer| peer.slots().secret);
    let mut secrets = roster.secret.into_iter().chain(shared);
    let is_valid = secrets.any(|secret| hmac::verify(&key(secret), &input, voucher).is_ok());
    is_valid.then_some(id)
}

fn key(secret: ClusterSecret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &secret.0)
}

fn voucher_input(id: &PeerId) -> Vec<u8> {
    let (node, disk) = (id.node.0.to_le_bytes(), id.disk.0.to_le_bytes());
    [b"quorate/1 voucher\0".as_slice(), &node, &disk, &id.key].concat()
}

/// Whether both IDs are known and different.
fn differ(one: Option<NodeId>, other: Option<NodeId>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one != other)
}

fn wrong_url(found: &str, dialer: &str, wanted: &str) -> String {
    format!(
        "a different member, {found}, responds at the peer URL that {dialer} has for {wanted}: \
         check --initial-cluster or `member list`"
    )
}

fn token_mismatch(name: &str, theirs: &str, ours: &str) -> String {
    // A restore appends the backup's checksum to the token.
    let [(theirs, their_backup), (ours, our_backup)] =
        [theirs, ours].map(|token| token.split_once('\0').unwrap_or((token, "none")));
    if their_backup == our_backup {
        format!("--initial-cluster-token is {theirs:?} at {name}, {ours:?} here")
    } else {
        format!(
            "restore every member from the same backup file: its checksum is {their_backup:.12} \
             at {name}, {our_backup:.12} here"
        )
    }
}

//! Checks which peer connections a member admits.
//!
//! * **I1.** A peer is admitted exactly if no reason to refuse it is true, and as the member that
//!   it is.
//!
//! A *hello* is the handshake message that opens a peer connection. Core's *roster* lists the peers
//! that a member knows, and decides which of them sent a hello. The *directory* holds the peers and
//! the cluster secret according to the current membership. A *voucher* proves that the sender of a
//! hello knows that secret.
//!
//! A simulated voucher is the secret and identity that it was made from, and signatures are always
//! valid.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::membership::{
    ClusterSecret, Handshake, PeerDirectory, PeerHandle, PeerId, Rejection, Roster,
};
use quorate_core::{BootstrapRecord, MemberIdentity, NodeId};

use super::{Verdict, Violation, ensure};

/// Stands in for the MAC in a hello: the secret and the identity that it was made from.
pub(crate) type Voucher = Option<(ClusterSecret, PeerId)>;

/// A peer that is in the member's directory, or that it has admitted.
#[derive(Clone, Debug)]
struct KnownPeer {
    name: String,
    id: Option<PeerId>,
    urls: Vec<String>,
    /// Whether it is in the directory or the initial cluster, rather than only connected.
    is_listed: bool,
    /// The copy of the cluster secret that it has sent.
    secret: Option<ClusterSecret>,
    /// The handle under which the roster first showed it.
    handle: Option<PeerHandle>,
}

impl KnownPeer {
    fn new(name: &str, id: Option<PeerId>, urls: &[String], is_listed: bool) -> Self {
        Self {
            name: name.to_owned(),
            id,
            urls: urls.to_vec(),
            is_listed,
            secret: None,
            handle: None,
        }
    }

    fn node(&self) -> Option<NodeId> {
        self.id.map(|id| id.node)
    }
}

/// Wraps core's [`Roster`] and predicts its decisions.
///
/// I1: a hello is admitted exactly if there is no reason to reject it, and under the right handle.
#[derive(Clone, Debug)]
pub(crate) struct CheckedRoster {
    node_index: usize,
    roster: Roster,
    identity: MemberIdentity,
    token: String,
    peers_max: usize,
    /// Whether the member has no list of initial members, and is not initialized yet.
    is_starting: bool,
    cluster: Option<Cluster>,
    directory: PeerDirectory,
    /// The peers that the roster is expected to have.
    known: Vec<KnownPeer>,
    /// Every handle that the roster has ever issued.
    handles: BTreeSet<PeerHandle>,
}

/// The cluster that an initialized member belongs to.
#[derive(Clone, Debug)]
struct Cluster {
    bootstrap: BootstrapRecord,
    hash: u128,
    own_id: NodeId,
}

impl CheckedRoster {
    pub(crate) fn new(
        node_index: usize,
        identity: MemberIdentity,
        token: &str,
        initial: &BTreeMap<String, Vec<String>>,
        peers_max: usize,
    ) -> Result<Self, Violation> {
        let known = initial.iter();
        let mut checked = Self {
            node_index,
            roster: Roster::new(identity.clone(), token.to_owned(), initial, peers_max),
            identity,
            token: token.to_owned(),
            peers_max,
            is_starting: initial.is_empty(),
            cluster: None,
            directory: PeerDirectory::default(),
            known: Vec::from_iter(known.map(|(name, urls)| KnownPeer::new(name, None, urls, true))),
            handles: BTreeSet::new(),
        };
        checked.check_roster()?;
        Ok(checked)
    }

    pub(crate) const fn roster(&self) -> &Roster {
        &self.roster
    }

    pub(crate) fn initialize(
        &mut self,
        bootstrap: &BootstrapRecord,
        node: NodeId,
        peers: &BTreeMap<NodeId, MemberIdentity>,
    ) -> Verdict {
        self.roster.initialize(bootstrap, node, peers);
        self.cluster = Some(Cluster {
            bootstrap: bootstrap.clone(),
            hash: bootstrap.hash(),
            own_id: node,
        });
        (self.is_starting, self.token) = (false, bootstrap.token.clone());
        self.add_members(peers);
        self.check_roster()
    }

    /// Passes a new directory to the roster, which must disconnect exactly the removed members.
    pub(crate) fn update(&mut self, directory: &PeerDirectory) -> Verdict {
        let disconnected = BTreeSet::from_iter(self.roster.update(directory));
        self.add_members(&directory.peers);
        for peer in &mut self.known {
            peer.is_listed = (peer.node()).is_some_and(|id| directory.peers.contains_key(&id));
        }
        let before = std::mem::replace(&mut self.directory, directory.clone());
        self.check_roster()?;
        let removed = &directory.removed - &before.removed;
        let is_removed = |peer: &&KnownPeer| peer.node().is_some_and(|id| removed.contains(&id));
        let expected = self.known.iter().filter(is_removed);
        let expected: BTreeSet<_> = expected.filter_map(|peer| peer.handle).collect();
        ensure(disconnected == expected, "I1", &[self.node_index], || {
            format!(
                "removing {removed:?} disconnects {disconnected:?}; expected {expected:?} in \
                 {self:?}"
            )
        })
    }

    /// Adds `peers` to the known peers. An initial member, so far known only by name, gets its ID.
    fn add_members(&mut self, peers: &BTreeMap<NodeId, MemberIdentity>) {
        for (&node, member) in peers {
            let (id, urls) = (Some(PeerId::new(node, member)), &member.peer_urls);
            self.known
                .retain(|peer| peer.id == id || peer.node() != Some(node));
            let same_id_position = self.known.iter().position(|peer| peer.id == id);
            let is_initial_entry = |peer: &KnownPeer| peer.id.is_none() && peer.name == member.name;
            match same_id_position.or_else(|| self.known.iter().position(is_initial_entry)) {
                Some(position) => self.known[position].id = id,
                None => self
                    .known
                    .push(KnownPeer::new(&member.name, id, urls, true)),
            }
            if let Some(position) = same_id_position
                && self.directory.peers.get(&node) != Some(member)
            {
                self.known[position].urls.clone_from(urls);
            }
        }
        self.directory.peers.clone_from(peers);
    }

    pub(crate) fn on_secret(&mut self, handle: PeerHandle, secret: ClusterSecret) {
        self.roster.on_secret(handle, secret);
        if let Some(peer) = self.known.iter_mut().find(|it| it.handle == Some(handle)) {
            peer.secret = Some(secret);
        }
    }

    pub(crate) fn on_disconnected(&mut self, handle: PeerHandle) -> Verdict {
        self.roster.on_disconnected(handle);
        self.known
            .retain(|peer| peer.is_listed || peer.handle != Some(handle));
        self.check_roster()
    }

    /// Checks that the roster has exactly the known peers, and that no handle is changed or reused.
    fn check_roster(&mut self) -> Verdict {
        let entries = self.roster.entries();
        let mut is_consistent = entries.len() == self.known.len();
        is_consistent &= self.roster.secret() == self.directory.secret;
        for peer in &mut self.known {
            let mut entries = entries.iter();
            let Some(entry) = entries.find(|it| it.id == peer.id && it.name == peer.name) else {
                is_consistent = false;
                continue;
            };
            is_consistent &= match peer.handle.replace(entry.handle) {
                Some(handle) => handle == entry.handle,
                None => self.handles.insert(entry.handle),
            };
            is_consistent &= entry.urls == peer.urls && entry.is_listed == peer.is_listed;
        }
        for &handle in &self.handles {
            let peer = self.known.iter().find(|peer| peer.handle == Some(handle));
            let is_current = peer.is_some_and(|peer| !self.is_removed(peer.node()));
            is_consistent &= self.roster.is_current(handle) == is_current;
        }
        ensure(is_consistent, "I1", &[self.node_index], || {
            format!("the roster's entries differ from the known peers: {self:?}")
        })
    }

    fn is_removed(&self, node: Option<NodeId>) -> bool {
        node.is_some_and(|node| self.directory.removed.contains(&node))
    }

    /// Passes `hello` to the roster, checks its decision, and returns that decision.
    pub(crate) fn admit(
        &mut self,
        hello: &Handshake,
        voucher: Voucher,
    ) -> Result<Result<PeerHandle, Rejection>, Violation> {
        let admission = self
            .roster
            .admit(hello, |secret, id| voucher == Some((secret, *id)));
        let mut reasons = self.incompatibilities(hello);
        let is_bootstrap = self.cluster.is_none() || hello.cluster.is_none();
        let concerns_bootstrap = is_bootstrap && reasons.is_empty();
        let peer = self.identify(hello, voucher, is_bootstrap, &mut reasons);
        let is_expected = match admission.peer {
            Err(reason) => reasons.contains(&reason),
            Ok(_) if !reasons.is_empty() => false,
            Ok(handle) if peer.is_some() => peer == Some(handle),
            Ok(handle) => {
                let id = voucher.map(|(_, id)| id);
                self.known.retain(|it| it.node() != hello.node);
                self.known
                    .push(KnownPeer::new(&hello.sender.name, id, &[], false));
                self.roster.entry(handle).is_some_and(|it| it.id == id)
            }
        };
        let is_expected = is_expected && admission.concerns_bootstrap == concerns_bootstrap;
        ensure(is_expected, "I1", &[self.node_index], || {
            format!(
                "{hello:?} results in {admission:?}; the valid reasons to reject it are {reasons:?}"
            )
        })?;
        self.check_roster()?;
        Ok(admission.peer)
    }

    /// The reasons to reject `hello` that do not depend on which peer sent it.
    fn incompatibilities(&self, hello: &Handshake) -> Vec<Rejection> {
        let cluster = self.cluster.as_ref();
        let initial = cluster.and_then(|it| it.bootstrap.node_of(hello.sender.disk));
        let node = hello.node.or(initial);
        let (peer_formats, own_formats) = (&hello.formats, &hello.own_formats);
        let has_common_format = peer_formats.contains(own_formats.start())
            || own_formats.contains(peer_formats.start());
        let is_other_cluster = both_known_and_differ(hello.cluster, cluster.map(|it| it.hash));
        let reasons = [
            (hello.is_joining || self.is_starting).then_some(Rejection::Starting),
            is_other_cluster.then_some(Rejection::OtherCluster),
            (hello.token != self.token).then_some(Rejection::OtherToken),
            hello.is_own_process.then_some(Rejection::OwnProcess),
            node.filter(|_| self.is_removed(node))
                .map(Rejection::Removed),
            (!has_common_format).then_some(Rejection::NoCommonFormat),
        ];
        reasons.into_iter().flatten().collect()
    }

    /// Returns the known peer that sent `hello`, and adds the `reasons` to reject it as that peer.
    fn identify(
        &self,
        hello: &Handshake,
        voucher: Voucher,
        is_bootstrap: bool,
        reasons: &mut Vec<Rejection>,
    ) -> Option<PeerHandle> {
        let mut add = |applies: bool, reason| reasons.extend(applies.then_some(reason));
        let (sender, own_id) = (&hello.sender, self.cluster.as_ref().map(|it| it.own_id));
        let is_mismatch = |expected: &Option<(String, Option<NodeId>)>, name: &str, node| {
            expected
                .as_ref()
                .is_some_and(|(expected_name, expected_node)| {
                    expected_name != name || both_known_and_differ(*expected_node, node)
                })
        };
        add(
            sender.disk == self.identity.disk,
            Rejection::CopiedDirectory,
        );
        let is_misdirected = is_mismatch(&hello.addressee, &self.identity.name, own_id);
        add(is_misdirected, Rejection::WrongAddressee);
        let has_disk = |peer: &&KnownPeer| peer.id.is_some_and(|id| id.disk == sender.disk);
        let by_disk = self.known.iter().find(has_disk);
        let has_valid_voucher = voucher.is_some_and(|(secret, id)| {
            let mut peer_secrets = self.known.iter().map(|peer| peer.secret);
            (self.directory.secret == Some(secret) || peer_secrets.any(|it| it == Some(secret)))
                && (Some(id.node), id.disk, id.key) == (hello.node, sender.disk, sender.key)
                && hello.node != own_id
        });
        if has_valid_voucher && by_disk.is_none() {
            let is_roster_full = self.known.len() >= self.peers_max;
            add(hello.has_leader || is_roster_full, Rejection::NotYetKnown);
            return None;
        }
        add(sender.name == self.identity.name, Rejection::DuplicateName);
        let is_unexpected = is_mismatch(&hello.dialed, &sender.name, hello.node);
        add(is_unexpected, Rejection::WrongResponder);
        if let Some(peer) = by_disk {
            let is_same = peer.name == sender.name && peer.id?.key == sender.key;
            add(!is_same, Rejection::WrongIdentity(peer.handle?));
            return peer.handle;
        }
        let mut listed = self.known.iter().filter(|it| it.is_listed && is_bootstrap);
        let by_name = listed.find(|peer| peer.name == sender.name);
        add(by_name.is_none(), Rejection::Unknown);
        by_name?.handle
    }
}

fn both_known_and_differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
    one.is_some() && other.is_some() && one != other
}

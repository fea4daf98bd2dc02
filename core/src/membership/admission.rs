//! Decides whether to accept a peer connection, and which member it belongs to. The driver has
//! already verified the signature of the hello.
//!
//! A member is normally recognized by the disk ID and key in the membership. But a member that was
//! down may never have heard of the current leader. So each hello carries a voucher, a MAC of the
//! sender's identity under the cluster secret, which a member without a leader accepts instead.
//! Copying a voucher is useless, because the hello must be signed with the key that it covers.

use alloc::string::String;
use core::ops::RangeInclusive;

use super::{ClusterFormat, ClusterSecret, MemberIdentity, PeerHandle, PeerId, Roster};
use crate::ids::NodeId;

/// A hello whose sender has proved that it holds `sender.key`, and the state of its recipient.
#[derive(Clone, Debug)]
pub struct Handshake {
    /// The sender's name, URLs, disk ID and key.
    pub sender: MemberIdentity,
    /// Its `--initial-cluster-token`.
    pub token: String,
    /// The hash of its bootstrap record, once it is initialized.
    pub cluster: Option<u128>,
    /// Its member ID, once it is initialized.
    pub node: Option<NodeId>,
    /// The cluster formats that it offers.
    pub formats: RangeInclusive<ClusterFormat>,
    /// It has not claimed an ID yet.
    pub is_joining: bool,
    /// The hello came from the recipient's own process.
    pub is_own_process: bool,
    /// If the sender dialed: the name and ID of the member that it meant to reach.
    pub addressee: Option<(String, Option<NodeId>)>,
    /// If the recipient dialed: the name and ID of the member that it meant to reach.
    pub dialed: Option<(String, Option<NodeId>)>,
    /// The cluster formats that the recipient offers.
    pub own_formats: RangeInclusive<ClusterFormat>,
    /// Whether the recipient knows a leader.
    pub has_leader: bool,
    /// The recipient has certificates, but has not verified one of the sender.
    pub lacks_certificate: bool,
    /// The ID of the cluster that the sender's has replaced, if it is to stop that one.
    pub replaces: Option<u64>,
}

impl Handshake {
    /// The hello of an uninitialized member, to a recipient without a leader.
    #[must_use]
    pub const fn new(sender: MemberIdentity, token: String) -> Self {
        Self {
            sender,
            token,
            cluster: None,
            node: None,
            formats: ClusterFormat::V1..=ClusterFormat::MAX,
            is_joining: false,
            is_own_process: false,
            addressee: None,
            dialed: None,
            own_formats: ClusterFormat::V1..=ClusterFormat::MAX,
            has_leader: false,
            lacks_certificate: false,
            replaces: None,
        }
    }
}

/// Why a hello is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// One side is still joining or recovering. This is temporary.
    Starting,
    /// The sender has another bootstrap record.
    OtherCluster,
    /// The sender has another cluster token.
    OtherToken,
    /// This member has dialed itself.
    OwnProcess,
    /// The sender is this former member.
    Removed(NodeId),
    /// The two sides have no cluster format in common.
    NoCommonFormat,
    /// The sender has this member's disk ID.
    CopiedDirectory,
    /// The sender meant to reach another member.
    WrongAddressee,
    /// This member meant to reach another member.
    WrongResponder,
    /// The sender has a valid voucher, but this member has a leader or too many peers. This is
    /// temporary.
    NotYetKnown,
    /// The sender has this member's name.
    DuplicateName,
    /// The sender has the disk ID of this peer, but another name or key.
    WrongIdentity(PeerHandle),
    /// The sender is not a member.
    Unknown,
    /// The sender has no verified certificate, and is not a member that may lack one.
    NoCertificate,
    /// The sender is a member that has started a cluster to replace this one. The recipient must
    /// stop as if it had crashed, keep its data, and not start again.
    Replaced,
}

/// The decision on a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Admission {
    /// The peer that the connection belongs to. The connection may carry Raft messages only if the
    /// sender has the disk ID and key of that roster entry, and otherwise only bootstrap messages.
    pub peer: Result<PeerHandle, Rejection>,
    /// Whether to pass the sender's identity to the bootstrap state machine. This includes some
    /// refused senders, so that bootstrap can report the cause.
    pub concerns_bootstrap: bool,
}

impl Roster {
    /// Accepts or refuses a hello. An accepted peer that the membership does not list gets a new
    /// entry. `is_vouched` tells whether the hello has a valid voucher for an identity under a
    /// secret.
    pub fn admit(
        &mut self,
        hello: &Handshake,
        is_vouched: impl Fn(ClusterSecret, &PeerId) -> bool,
    ) -> Admission {
        let compatible = self.check_compatible(hello);
        let is_bootstrap = self.cluster.is_none() || hello.cluster.is_none();
        Admission {
            concerns_bootstrap: compatible.is_ok() && is_bootstrap,
            peer: compatible.and_then(|()| self.identify(hello, is_bootstrap, is_vouched)),
        }
    }

    /// Whether both sides are initialized, and in different clusters.
    #[must_use]
    pub fn is_other_cluster(&self, theirs: Option<u128>) -> bool {
        differ(theirs, self.cluster.as_ref().map(|cluster| cluster.hash))
    }

    fn check_compatible(&self, hello: &Handshake) -> Result<(), Rejection> {
        // Neither a name nor a voucher can replace a certificate: only the recorded key can.
        let is_sender = |id: PeerId| id == PeerId::new(id.node, &hello.sender);
        let mut exempt = self.entries.iter().filter(|it| it.may_lack_certificate());
        if hello.lacks_certificate && !exempt.any(|it| it.id.is_some_and(is_sender)) {
            return Err(Rejection::NoCertificate);
        }
        let cluster = self.cluster.as_ref();
        if hello.is_joining || self.awaits_cluster && cluster.is_none() {
            return Err(Rejection::Starting);
        }
        if self.is_other_cluster(hello.cluster) {
            return Err(if self.is_replaced_by(hello) {
                Rejection::Replaced
            } else {
                Rejection::OtherCluster
            });
        }
        if hello.token != self.token {
            return Err(Rejection::OtherToken);
        }
        if hello.is_own_process {
            return Err(Rejection::OwnProcess);
        }
        let initial = || cluster?.bootstrap.node_of(hello.sender.disk);
        let node = hello.node.or_else(initial);
        if let Some(node) = node.filter(|node| self.removed.contains(node)) {
            return Err(Rejection::Removed(node));
        }
        let (theirs, ours) = (&hello.formats, &hello.own_formats);
        if theirs.start() > ours.end() || ours.start() > theirs.end() {
            return Err(Rejection::NoCommonFormat);
        }
        Ok(())
    }

    /// Only a current member's key counts. That adds no trust, because any member can already
    /// report another's removal. The ID keeps a forgotten flag from stopping a later cluster.
    fn is_replaced_by(&self, hello: &Handshake) -> bool {
        // A forced copy of one member may listen at the URL of another.
        let is_dialed = |node| {
            let mut own = self.entries.iter().filter_map(|it| it.id);
            own.any(|id| id == PeerId::new(node, &hello.sender))
        };
        if matches!(hello.dialed, Some((_, Some(node))) if !is_dialed(node)) {
            return false;
        }
        let names_this_cluster = self
            .cluster
            .as_ref()
            .is_some_and(|cluster| hello.replaces == Some(cluster.bootstrap.cluster_id()));
        let is_sender = |id: PeerId| id == PeerId::new(id.node, &hello.sender);
        let mut members = self.entries.iter().filter(|it| it.is_listed);
        names_this_cluster && members.any(|it| it.id.is_some_and(is_sender))
    }

    fn identify(
        &mut self,
        hello: &Handshake,
        is_bootstrap: bool,
        is_vouched: impl Fn(ClusterSecret, &PeerId) -> bool,
    ) -> Result<PeerHandle, Rejection> {
        let sender = &hello.sender;
        let own_node = self.cluster.as_ref().map(|cluster| cluster.node);
        if sender.disk == self.me.disk {
            return Err(Rejection::CopiedDirectory);
        }
        if let Some((name, node)) = &hello.addressee
            && (*name != self.me.name || differ(*node, own_node))
        {
            return Err(Rejection::WrongAddressee);
        }
        let mut entries = self.entries.iter();
        let known = entries.find(|entry| entry.id.is_some_and(|id| id.disk == sender.disk));
        // An unknown sender that already has a member ID may prove its membership with a voucher.
        if known.is_none()
            && let Some(node) = hello.node.filter(|&node| Some(node) != own_node)
        {
            let id = PeerId::new(node, sender);
            // A member that missed the creation of the secret relies on its peers' copies.
            let shared = self.entries.iter().filter_map(|entry| entry.secret);
            if shared.chain(self.secret).any(|it| is_vouched(it, &id)) {
                return self.admit_unlisted(hello, id);
            }
        }
        if sender.name == self.me.name {
            return Err(Rejection::DuplicateName);
        }
        if let Some((name, node)) = &hello.dialed
            && (*name != sender.name || differ(*node, hello.node))
        {
            return Err(Rejection::WrongResponder);
        }
        if let Some(entry) = known {
            if entry.name != sender.name || entry.id.is_some_and(|id| id.key != sender.key) {
                return Err(Rejection::WrongIdentity(entry.handle));
            }
            return Ok(entry.handle);
        }
        // A name alone is enough to take part in bootstrap, and for nothing else.
        let mut entries = self.entries.iter();
        let named = entries.find(|it| is_bootstrap && it.is_listed && it.name == sender.name);
        named.map(|entry| entry.handle).ok_or(Rejection::Unknown)
    }

    fn admit_unlisted(&mut self, hello: &Handshake, id: PeerId) -> Result<PeerHandle, Rejection> {
        // Former members know the secret too. A voucher is therefore accepted only while this
        // member has no leader from which to learn the current membership.
        if hello.has_leader || self.entries.len() >= self.peers_max {
            return Err(Rejection::NotYetKnown);
        }
        // This member's log may bind that member ID to another disk, in an entry that was never
        // committed. The voucher overrides that.
        self.entries.retain(|entry| entry.node() != Some(id.node));
        let entry = self.add(&hello.sender.name, &[]);
        entry.id = Some(id);
        entry.is_listed = false;
        Ok(entry.handle)
    }
}

fn differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one != other)
}

//! Decides whether the sender of a verified hello may connect.
//!
//! Core's roster makes the decision, and this module turns its rejections into error messages. It
//! also computes vouchers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::membership::{
    ClusterFormat, ClusterSecret, Handshake, PeerId, Rejection, RosterEntry,
};
use quorate_storage::replaced::Successor;
use ring::hmac;

use super::Arrival;
use super::hello::{Hello, Versions};
use super::network::Network;
use super::peer::Peer;
use super::refusal::{Failure, Reason};
use super::rendezvous;
use super::roster::{Roster, removal};
use super::tls::Proof;

impl Network {
    /// The proof that `peer` must give when this member dials it.
    pub(super) fn proof_for(&self, peer: &Peer) -> Proof {
        let roster = self.roster();
        let entry = roster.state.entry(peer.handle);
        if self.credentials.are_files() && entry.is_some_and(RosterEntry::may_lack_certificate) {
            Proof::RecordedKey
        } else {
            Proof::Certificate
        }
    }

    /// Whether this refusal of a dial is routine, because only one side has certificates. That side
    /// then makes the connection.
    pub(super) fn is_due_to_mixed_schemes(&self, failure: &Failure) -> bool {
        let roster = self.roster();
        let mut members = roster.state.entries().iter().filter(|it| it.id.is_some());
        match failure {
            Failure::Refused(it) if it.reason == Reason::NoCertificate => {
                members.any(RosterEntry::may_lack_certificate)
            }
            Failure::RefusedByPeer(it) => {
                it.reason == Reason::NoCertificate && members.next().is_some()
            }
            Failure::Refused(_) | Failure::Duplicate | Failure::Lost(_) => false,
        }
    }

    /// Finds the peer that sent `hello`. `dialed` is the peer that this member meant to reach. It
    /// is `None` for an incoming connection. `challenge` is the handshake's sequence number.
    pub(super) fn check_hello(
        self: &Arc<Self>,
        hello: &Hello,
        challenge: u64,
        dialed: Option<&Peer>,
        proof: Proof,
    ) -> Result<Arc<Peer>, Failure> {
        let mut handshake = self.handshake(hello, dialed);
        handshake.lacks_certificate = proof == Proof::RecordedKey;
        let voucher = hello.extension.voucher.as_ref();
        let is_vouched = |secret, id: &PeerId| {
            voucher.is_some_and(|tag| hmac::verify(&key(secret), &voucher_input(id), tag).is_ok())
        };
        let mut roster = self.roster();
        let admission = roster.state.admit(&handshake, is_vouched);
        let result = match admission.peer {
            Ok(handle) => {
                self.sync_peers(&mut roster);
                let peer = roster.find(|peer| peer.handle == handle);
                peer.ok_or_else(|| Failure::Lost("the membership changed".to_owned()))
            }
            Err(rejection) => Err(self.rejection_failure(rejection, hello, dialed, &roster)),
        };
        drop(roster);
        if let (Err(Rejection::Replaced), Some(lineage)) = (admission.peer, hello.lineage) {
            let successor = Successor::new(lineage.cluster_id, hello.sender.name.clone());
            self.receiver.receive(Arrival::Replaced(successor));
        }
        // While a new cluster forms, the event loop collects the initial members' identities.
        if admission.concerns_bootstrap {
            let initial_member = handshake.sender;
            self.receiver.receive(Arrival::Handshake {
                challenge,
                initial_member,
            });
        }
        result
    }

    fn handshake(&self, hello: &Hello, dialed: Option<&Peer>) -> Handshake {
        let formats = |it: Versions| ClusterFormat(it.lowest)..=ClusterFormat(it.highest);
        let addressee = hello.extension.to;
        let mut handshake = Handshake::new(hello.sender.clone(), hello.token.clone());
        handshake.cluster = hello.cluster;
        // The lineage names only the latest of the clusters that the sender has replaced.
        let own_id = self.cluster.get().map(|it| it.bootstrap.cluster_id());
        let is_listed = |id: &u64| hello.standing.iter().any(|it| it.replaced.contains(id));
        handshake.replaces = (own_id.filter(is_listed)).or_else(|| hello.lineage?.replaces);
        handshake.node = hello.node();
        handshake.formats = formats(hello.formats);
        handshake.is_joining = hello.is_joining();
        handshake.is_own_process = hello.run == self.run;
        handshake.addressee = hello.to.clone().map(|name| (name, addressee));
        handshake.dialed = dialed.map(|peer| (peer.name.clone(), peer.node()));
        handshake.own_formats = formats(self.formats());
        handshake.has_leader = self.has_leader.load(Ordering::Relaxed);
        handshake
    }

    fn rejection_failure(
        &self,
        rejection: Rejection,
        hello: &Hello,
        dialed: Option<&Peer>,
        roster: &Roster,
    ) -> Failure {
        let (name, me) = (&hello.sender.name, &self.me.name);
        let message = match rejection {
            Rejection::Starting => return Failure::Lost("the member is still starting".to_owned()),
            Rejection::NotYetKnown => {
                return Failure::Lost(format!("{name} is not yet known as a member"));
            }
            Rejection::OtherCluster | Rejection::Replaced => {
                return self.cluster_mismatch(hello.cluster);
            }
            // Members that convert etcd's data first exchange their status in hellos, to choose the
            // newest copy. Such a hello has another token, which is no configuration error.
            Rejection::OtherToken if rendezvous::status_in(hello).is_some() => {
                return Failure::Lost(format!(
                    "{name} is still comparing the copies of etcd's data"
                ));
            }
            Rejection::OtherToken => {
                let message = token_mismatch(name, &hello.token, self.token());
                return Failure::refused(Reason::Token, message);
            }
            Rejection::Removed(node) => return Failure::Refused(removal(node)),
            Rejection::NoCommonFormat => {
                return hello.formats.mismatch("cluster format", self.formats());
            }
            Rejection::OwnProcess => {
                "a peer URL points to this member itself: check --initial-cluster".to_owned()
            }
            Rejection::CopiedDirectory => {
                format!("{name} runs on a copy of the data directory of {me}")
            }
            Rejection::WrongAddressee => wrong_url(me, name, hello.to.as_deref().unwrap_or("")),
            Rejection::WrongResponder => wrong_url(name, me, dialed.map_or("", |it| &it.name)),
            Rejection::NoCertificate => format!(
                "{name} responds at an http peer URL, but lacks the identity key of a member that \
                 is listed with one"
            ),
            Rejection::DuplicateName => format!("another member is also named {me}: check --name"),
            Rejection::WrongIdentity(handle) => {
                let known = roster.state.entry(handle).map_or("", |it| &it.name);
                format!("{name} has the disk ID of {known}, but not its identity key or name")
            }
            Rejection::Unknown if self.cluster.get().is_none() => {
                format!("{name} is not in the --initial-cluster of {me}")
            }
            Rejection::Unknown => format!(
                "{name} is not a member known to {me}: a new member needs `member add` and \
                 --initial-cluster-state existing"
            ),
        };
        Failure::refused(Reason::Identity, message)
    }

    pub(super) fn check_cluster(
        &self,
        roster: &Roster,
        theirs: Option<u128>,
    ) -> Result<(), Failure> {
        match roster.state.is_other_cluster(theirs) {
            true => Err(self.cluster_mismatch(theirs)),
            false => Ok(()),
        }
    }

    fn cluster_mismatch(&self, theirs: Option<u128>) -> Failure {
        let (theirs, ours) = (
            theirs.unwrap_or(0),
            self.cluster.get().map_or(0, |it| it.hash),
        );
        let message = format!(
            "cluster ID mismatch ({theirs:032x} and {ours:032x}): the members were bootstrapped \
             separately, or one was restored or used --force-new-cluster"
        );
        Failure::refused(Reason::Cluster, message)
    }
}

pub(super) fn voucher(secret: ClusterSecret, id: &PeerId) -> Vec<u8> {
    hmac::sign(&key(secret), &voucher_input(id))
        .as_ref()
        .to_vec()
}

fn key(secret: ClusterSecret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &secret.0)
}

fn voucher_input(id: &PeerId) -> Vec<u8> {
    let (node, disk) = (id.node.0.to_le_bytes(), id.disk.0.to_le_bytes());
    [b"quorate/1 voucher\0".as_slice(), &node, &disk, &id.key].concat()
}

fn wrong_url(found: &str, dialer: &str, wanted: &str) -> String {
    format!(
        "a different member, {found}, responds at the peer URL that {dialer} has for {wanted}: \
         check --initial-cluster or `member list`"
    )
}

/// Explains that members converted different data with `--import-etcd-data`, if either did.
fn etcd_data_mismatch(name: &str, theirs: &str, ours: &str) -> Option<String> {
    // `theirs` and `ours` are the suffixes of the tokens. After a conversion, they have the form
    // `etcd:REVISION:V2_INDEX:AUTH_REVISION:HASH`.
    let revisions = [theirs, ours].map(|it| it.strip_prefix("etcd:")?.split(':').next());
    match revisions {
        [Some(theirs), Some(ours)] => Some(format!(
            "etcd's data differs: revision {theirs} at {name}, {ours} here. Restart all members \
             with this version of quorate, so that they adopt the newest copy"
        )),
        [None, None] => None,
        [Some(_), None] | [None, Some(_)] => Some(format!(
            "only one of {name} and this member converted etcd's data: start every member on its \
             etcd data directory, with --import-etcd-data"
        )),
    }
}

fn token_mismatch(name: &str, theirs: &str, ours: &str) -> String {
    // A restore appends the backup's checksum to the token. A zero byte separates the two.
    let [(theirs, their_backup), (ours, our_backup)] =
        [theirs, ours].map(|token| token.split_once('\0').unwrap_or((token, "none")));
    if their_backup == our_backup {
        format!("--initial-cluster-token is {theirs:?} at {name}, {ours:?} here")
    } else if let Some(message) = etcd_data_mismatch(name, their_backup, our_backup) {
        message
    } else {
        format!(
            "restore every member from the same backup file: its checksum is {their_backup:.12} \
             at {name}, {our_backup:.12} here"
        )
    }
}

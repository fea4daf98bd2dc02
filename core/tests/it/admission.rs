//! Tests which peer connections a member admits, and how its roster of known peers follows the
//! membership.
//!
//! The roster belongs to m1, and the initial members are m1 to m3.

use std::collections::BTreeMap;

use quorate_core::membership::{
    ClusterFormat, ClusterSecret, Handshake, PeerDirectory, PeerHandle, PeerId, Rejection, Roster,
};
use quorate_core::{BootstrapRecord, DiskId, MemberIdentity, NodeId};
use quorate_core_testing::bootstrap_record;

use crate::fixtures::peer_urls;

const TOKEN: &str = "test";
const SECRET: ClusterSecret = ClusterSecret([1; 32]);
const OTHER_SECRET: ClusterSecret = ClusterSecret([2; 32]);

type Edit = fn(&mut Handshake);

fn record() -> BootstrapRecord {
    bootstrap_record(TOKEN, 3)
}

fn member(number: u8) -> MemberIdentity {
    MemberIdentity {
        name: format!("m{number}"),
        peer_urls: peer_urls(number.into()),
        disk: DiskId(number.into()),
        key: [number; 32],
    }
}

fn node(number: u8) -> NodeId {
    let initial = record().node_of(member(number).disk);
    initial.unwrap_or(NodeId(number.into()))
}

fn directory(peers: &[u8], removed: &[u8]) -> PeerDirectory {
    PeerDirectory {
        peers: peers.iter().map(|&it| (node(it), member(it))).collect(),
        removed: removed.iter().copied().map(node).collect(),
        secret: Some(SECRET),
    }
}

/// The roster after m3 was removed and m4 was added.
fn roster(peers_max: usize) -> Roster {
    let directory = directory(&[2, 4], &[3]);
    let mut roster = Roster::new(member(1), "stale".into(), &BTreeMap::new(), peers_max);
    roster.initialize(&record(), node(1), &directory.peers);
    roster.update(&directory);
    roster
}

fn handle(roster: &Roster, name: &str) -> PeerHandle {
    let entry = roster.entries().iter().find(|entry| entry.name == name);
    entry.expect("the roster has the peer").handle
}

fn hello(number: u8) -> Handshake {
    let mut hello = Handshake::new(member(number), TOKEN.into());
    hello.cluster = Some(record().hash());
    hello.node = Some(node(number));
    hello
}

/// Decides on a hello whose voucher was made for its sender, with `secret`.
fn admit_vouched(
    roster: &mut Roster,
    hello: &Handshake,
    secret: ClusterSecret,
) -> Result<PeerHandle, Rejection> {
    let voucher = (secret, PeerId::new(hello.node.unwrap(), &hello.sender));
    roster
        .admit(hello, |secret, id| (secret, *id) == voucher)
        .peer
}

#[test]
fn a_member_is_admitted_unless_its_hello_gives_a_reason_to_refuse_it() {
    use ClusterFormat as Format;
    use Rejection::*;

    let mut roster = roster(Roster::PEERS_MAX);
    let m2 = handle(&roster, "m2");
    let cases: &[(Edit, _)] = &[
        (|_| {}, Ok(m2)),
        (|it| it.node = None, Ok(m2)),
        (|it| it.is_joining = true, Err(Starting)),
        (|it| it.cluster = Some(1), Err(OtherCluster)),
        (|it| it.token = "stale".into(), Err(OtherToken)),
        (|it| it.is_own_process = true, Err(OwnProcess)),
        (|it| *it = hello(3), Err(Removed(node(3)))),
        // The first release sends no ID.
        (
            |it| (it.sender, it.node) = (member(3), None),
            Err(Removed(node(3))),
        ),
        (|it| it.formats = Format::V1..=Format::V1, Ok(m2)),
        (|it| it.own_formats = Format::V1..=Format::V1, Ok(m2)),
        (
            |it| (it.formats, it.own_formats) = (Format(1)..=Format(1), Format(2)..=Format(3)),
            Err(NoCommonFormat),
        ),
        (
            |it| (it.formats, it.own_formats) = (Format(2)..=Format(3), Format(1)..=Format(1)),
            Err(NoCommonFormat),
        ),
        (|it| it.addressee = Some(("m1".into(), None)), Ok(m2)),
        (
            |it| it.addressee = Some(("m4".into(), None)),
            Err(WrongAddressee),
        ),
        (
            |it| it.addressee = Some(("m1".into(), Some(node(4)))),
            Err(WrongAddressee),
        ),
        (|it| it.dialed = Some(("m2".into(), it.node)), Ok(m2)),
        (
            |it| it.dialed = Some(("m4".into(), None)),
            Err(WrongResponder),
        ),
        (
            |it| it.dialed = Some(("m2".into(), Some(node(4)))),
            Err(WrongResponder),
        ),
        (|it| it.sender.disk = member(1).disk, Err(CopiedDirectory)),
        (|it| it.sender.name = "m1".into(), Err(DuplicateName)),
        (|it| it.sender.name = "m4".into(), Err(WrongIdentity(m2))),
        (|it| it.sender.key = [9; 32], Err(WrongIdentity(m2))),
        (|it| it.sender.disk = DiskId(9), Err(Unknown)),
    ];
    for (edit, expected) in cases {
        let mut hello = hello(2);
        edit(&mut hello);
        let admission = roster.admit(&hello, |_, _| false);
        assert_eq!(admission.peer, *expected, "{hello:?}");
        assert!(!admission.concerns_bootstrap, "{hello:?}");
    }
}

#[test]
fn a_listed_name_is_enough_only_while_one_side_is_not_initialized() {
    let initial = BTreeMap::from([("m2".into(), Vec::new())]);
    let bootstrapping = Roster::new(member(1), TOKEN.into(), &initial, Roster::PEERS_MAX);
    let mut initialized = roster(Roster::PEERS_MAX);
    admit_vouched(&mut initialized, &hello(5), SECRET).unwrap();
    for (mut roster, cluster) in [(bootstrapping, hello(2).cluster), (initialized, None)] {
        let m2 = handle(&roster, "m2");
        for (name, token, expected, concerns_bootstrap) in [
            ("m2", TOKEN, Ok(m2), true),
            ("m5", TOKEN, Err(Rejection::Unknown), true),
            ("m2", "stale", Err(Rejection::OtherToken), false),
        ] {
            let mut wiped = Handshake::new(member(9), token.into());
            (wiped.sender.name, wiped.cluster) = (name.into(), cluster);
            let admission = roster.admit(&wiped, |_, _| false);
            assert_eq!(admission.peer, expected, "{wiped:?}");
            assert_eq!(admission.concerns_bootstrap, concerns_bootstrap);
        }
    }

    let mut joining = Roster::new(member(1), TOKEN.into(), &BTreeMap::new(), Roster::PEERS_MAX);
    let admission = joining.admit(&hello(2), |_, _| true);
    assert_eq!(admission.peer, Err(Rejection::Starting));
}

#[test]
fn a_voucher_admits_only_an_unknown_member_and_only_without_a_leader() {
    use Rejection::*;

    let m2 = handle(&roster(3), "m2");
    let cases: [(Edit, _, _, _); 6] = [
        (|_| {}, OTHER_SECRET, 3, Unknown),
        (|_| {}, SECRET, 2, NotYetKnown),
        (|it| it.has_leader = true, SECRET, 3, NotYetKnown),
        (|it| it.node = Some(node(1)), SECRET, 3, Unknown),
        (|it| it.node = Some(node(3)), SECRET, 3, Removed(node(3))),
        (
            |it| it.sender.disk = DiskId(2),
            SECRET,
            3,
            WrongIdentity(m2),
        ),
    ];
    for (edit, secret, peers_max, expected) in cases {
        let (mut roster, mut hello) = (roster(peers_max), hello(5));
        edit(&mut hello);
        let peer = admit_vouched(&mut roster, &hello, secret);
        assert_eq!(peer, Err(expected), "{hello:?}");
        assert_eq!(roster.entries().len(), 2);
    }
}

#[test]
fn a_peer_with_a_voucher_is_kept_only_while_it_is_connected() {
    let mut roster = roster(3);
    let first = admit_vouched(&mut roster, &hello(5), SECRET).unwrap();
    let entry = roster.entry(first).unwrap();
    assert_eq!(entry.id, Some(PeerId::new(node(5), &member(5))));
    assert!(!entry.is_listed);
    let m2 = handle(&roster, "m2");
    roster.on_disconnected(first);
    roster.on_disconnected(m2);
    assert!(!roster.is_current(first) && roster.is_current(m2));

    // A peer's copy of the secret counts too.
    roster.on_secret(m2, OTHER_SECRET);
    let second = admit_vouched(&mut roster, &hello(5), OTHER_SECRET).unwrap();
    assert_ne!(first, second, "a handle is never reused");
}

/// The entry that gave the ID to m4's disk may never have been committed, so another disk can get
/// it.
#[test]
fn another_disk_with_a_members_id_replaces_its_entry() {
    let mut vouched = roster(3);
    let m4 = handle(&vouched, "m4");
    let mut successor = hello(5);
    successor.node = Some(node(4));
    admit_vouched(&mut vouched, &successor, SECRET).unwrap();

    let (mut updated, mut directory) = (roster(3), directory(&[2], &[3]));
    directory.peers.insert(node(4), member(5));
    updated.update(&directory);

    for roster in [vouched, updated] {
        assert!(!roster.is_current(m4));
        let entry = roster.entry(handle(&roster, "m5")).unwrap();
        assert_eq!(entry.id, Some(PeerId::new(node(4), &member(5))));
    }
}

#[test]
fn a_removal_is_reported_once_it_is_committed() {
    let mut roster = roster(Roster::PEERS_MAX);
    let m4 = handle(&roster, "m4");
    assert_eq!(roster.update(&directory(&[2], &[3])), []);
    assert!(roster.is_current(m4) && !roster.entry(m4).unwrap().is_listed);
    assert_eq!(roster.update(&directory(&[2], &[3, 4])), [m4]);
    assert!(!roster.is_current(m4));
    assert_eq!(roster.update(&directory(&[2], &[3, 4])), []);
}

#[test]
fn an_initial_member_is_dialed_at_its_own_urls_before_those_of_the_flags() {
    let flag_urls = vec!["http://flag:2380".to_owned()];
    let initial = BTreeMap::from([("m2".into(), flag_urls.clone())]);
    let mut roster = Roster::new(member(1), TOKEN.into(), &initial, Roster::PEERS_MAX);
    let (m2, mut directory) = (handle(&roster, "m2"), directory(&[2], &[]));
    roster.initialize(&record(), node(1), &directory.peers);
    roster.update(&directory);
    let entry = roster.entry(m2).unwrap();
    let urls = [peer_urls(2), flag_urls].concat();
    assert_eq!((entry.node(), &entry.urls), (Some(node(2)), &urls));
    assert_eq!(roster.secret(), Some(SECRET));

    directory.peers.get_mut(&node(2)).unwrap().peer_urls = peer_urls(9);
    roster.update(&directory);
    assert_eq!(roster.entry(m2).unwrap().urls, peer_urls(9));
}

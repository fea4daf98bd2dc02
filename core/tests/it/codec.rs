//! Tests the wire format of peer messages: golden bytes for every variant, and robustness against
//! arbitrary input.

use std::fmt::Write as _;
use std::ops::Range;
use std::sync::Arc;

use proptest::prelude::*;
use quorate_core::codec::{
    DecodeError, FRAME_BYTES_MAX, HEADER_BYTES, decode_message, decode_snapshot,
    decode_snapshot_reply, encode_message, encode_snapshot, encode_snapshot_reply, frame_bytes,
};
use quorate_core::membership::{Membership, MembershipChange, MembershipError, MembershipMessage};
use quorate_core::raft::{
    AppendOutcome, Configuration, Entry, Forwarded, Message, MessageBody, Payload,
};
use quorate_core::rng::Rng;
use quorate_core::snapshot::{
    Cursor, SliceFile, SnapshotFrame, SnapshotHeader, SnapshotRefusal, SnapshotReply,
};
use quorate_core::store::{
    Append, AuthEdit, ClientRequest, Command, Compare, Content, Delete, Operation, Publish, Role,
    Scope, Settings, User, Value, When,
};
use quorate_core::{
    BootstrapRecord, ChangeId, ClusterTime, DiskId, Duration, Index, LogId, MemberIdentity, NodeId,
    Term, V2Index,
};

use crate::fixtures::{
    add_learner, append, command, id, identity, path, peer_urls, random_index, set_value, v2_put,
    with_id,
};
use crate::golden::{assert_golden, hex, testdata};

/// Where a frame's header has the length of its body. The version and the tag come before it.
const LENGTH_FIELD: Range<usize> = 2..6;
const CHECKSUM_FIELD: Range<usize> = 6..HEADER_BYTES;

fn message(body: MessageBody) -> Message {
    Message {
        bootstrap: 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10,
        from_disk: DiskId(1),
        to_disk: DiskId(u128::MAX),
        term: Term(300),
        body,
    }
}

/// One message of each kind in cluster format 1, with its name in the golden file.
fn format_1_bodies() -> Vec<(&'static str, MessageBody)> {
    let matched = AppendOutcome::Matched { through: Index(9) };
    let conflict = AppendOutcome::Conflict {
        refused: Index(9),
        hint: id(5, 2),
    };
    let repairing = AppendOutcome::Repairing { through: Index(9) };
    let reply = |outcome| MessageBody::AppendReply { outcome, round: 4 };
    let append = MessageBody::Append {
        previous: id(6, 2),
        entries: (7..)
            .zip(payloads())
            .map(|(index, (_, payload))| entry(index, payload))
            .collect(),
        committed: Index(5),
        round: 4,
    };
    let (_, forwarded) = commands().pop().unwrap();
    let propose = MessageBody::Propose {
        requests: vec![Forwarded {
            ticket: 300,
            command: forwarded.into(),
        }],
    };
    vec![
        ("PreVote", MessageBody::PreVote { last: id(5, 2) }),
        ("PreVoteReply", MessageBody::PreVoteReply { granted: true }),
        (
            "Vote",
            MessageBody::Vote {
                last: id(5, 2),
                transfer: true,
            },
        ),
        ("VoteReply", MessageBody::VoteReply { granted: false }),
        ("Append", append),
        ("AppendReply Matched", reply(matched)),
        ("AppendReply Conflict", reply(conflict)),
        ("AppendReply Repairing", reply(repairing)),
        ("TimeoutNow", MessageBody::TimeoutNow),
        ("Propose", propose),
        (
            "ProposeRefused",
            MessageBody::ProposeRefused {
                tickets: vec![7, 300],
            },
        ),
        (
            "ReadIndex",
            MessageBody::ReadIndex {
                nonce: u64::MAX,
                counts: true,
            },
        ),
        (
            "ReadIndexReply",
            MessageBody::ReadIndexReply {
                nonce: 300,
                index: Index(9),
            },
        ),
    ]
}

/// The messages and the entry that cluster format 2 and later ones add.
fn format_2_bodies() -> Vec<(&'static str, MessageBody)> {
    let (id, token, round) = (NodeId(9), 300, 4);
    let request = |change| {
        MessageBody::Membership(MembershipMessage::Request {
            token,
            since: 5,
            change,
        })
    };
    let error = MembershipError::InvalidTransition;
    let member = MemberIdentity {
        name: "a".into(),
        peer_urls: peer_urls(1),
        disk: DiskId(2),
        key: [3; 32],
    };
    let membership = Membership::initial(&BootstrapRecord::new("token".into(), vec![member]));
    vec![
        (
            "Heartbeat",
            MessageBody::Heartbeat {
                committed: Index(5),
                round,
                quorum_full: true,
                drain: Index(9),
                trimmed: Index(3),
            },
        ),
        (
            "HeartbeatReply",
            MessageBody::HeartbeatReply {
                round,
                disk_full: true,
            },
        ),
        ("Membership Add", request(add_learner(9))),
        (
            "Membership Claim",
            request(MembershipChange::Claim {
                id,
                identity: identity(8),
            }),
        ),
        (
            "Membership Promote",
            request(MembershipChange::Promote { id }),
        ),
        (
            "Membership Remove",
            request(MembershipChange::Remove { id }),
        ),
        (
            "Membership UpdateUrls",
            request(MembershipChange::UpdateUrls {
                id,
                peer_urls: peer_urls(8),
            }),
        ),
        (
            "Membership Refused",
            MessageBody::Membership(MembershipMessage::Refused { token, error }),
        ),
        (
            "Membership Query",
            MessageBody::Membership(MembershipMessage::Query),
        ),
        (
            "Membership Removed",
            MessageBody::Membership(MembershipMessage::Removed),
        ),
        (
            "Membership Synced",
            MessageBody::Membership(MembershipMessage::Synced { through: Index(9) }),
        ),
        (
            "Membership Priority",
            MessageBody::Membership(MembershipMessage::Priority { priority: 300 }),
        ),
        (
            "Append Membership",
            append_message(Payload::Membership(membership.into())).body,
        ),
    ]
}

fn entry(index: u64, payload: Payload) -> Entry {
    Entry {
        id: id(index, 3),
        stamp: ClusterTime(1_000_000 * index),
        payload,
    }
}

/// One log entry payload of each kind, with its name in the golden file.
fn payloads() -> Vec<(&'static str, Payload)> {
    let configuration = Configuration {
        voters: [NodeId(1), NodeId(2)].into(),
        outgoing: [NodeId(3)].into(),
        learners: [NodeId(4)].into(),
    };
    let mut payloads = vec![
        ("Empty", Payload::Empty),
        (
            "Expire",
            Payload::Expire {
                limit: 256,
                until: ClusterTime(300),
            },
        ),
        (
            "Renew",
            Payload::Renew {
                since: ClusterTime(300),
            },
        ),
        (
            "Configuration",
            Payload::Configuration(Arc::new(configuration)),
        ),
    ];
    let commands = commands().into_iter();
    payloads.extend(commands.map(|(name, command)| (name, Payload::Command(command.into()))));
    payloads
}

fn commands() -> Vec<(&'static str, Command)> {
    let value = || Value::from("v");
    let put = |content, when, ttl| v2_put("/a/b", content, when, ttl);
    let delete = |scope| {
        command(Operation::Delete(Delete {
            path: path("/a/b"),
            scope,
        }))
    };
    let compare = || Compare {
        value: Some(value()),
        modified: Some(V2Index(8)),
    };
    let numbered = ClientRequest::Numbered {
        client: 1,
        sequence: 3,
        acked: 2,
    };
    let forwarded = ClientRequest::Passed {
        id: Value::from("id"),
        since: Index(300),
    };
    let set = || set_value("/a/b", "v");
    let with_request_id = |client| Command {
        client: Some(client),
        ..set()
    };
    let admitted = |client| Command {
        client,
        admitted: Some(Index(300)),
        ..set()
    };
    let ttl = Some(Duration::new(5, 6));
    let append = Append {
        directory: path("/a/b"),
        value: None,
        ttl,
    };
    let publish = Publish {
        member: NodeId(1),
        name: "n".into(),
        client_urls: vec!["http://127.0.0.1:2379".into()],
    };
    let user = User {
        password: "$2a$".into(),
        roles: Some(vec!["r".into()]),
    };
    let role = Role {
        read: Some(vec!["/*".into()]),
        write: None,
    };
    let authorize = vec![
        AuthEdit::Enabled(true),
        AuthEdit::User("u".into(), Some(user)),
        AuthEdit::Role("r".into(), Some(role)),
        AuthEdit::Role("s".into(), None),
    ];
    vec![
        (
            "Put Value Always",
            put(Content::Value(value()), When::Always, ttl),
        ),
        (
            "Put Directory Missing",
            put(Content::Directory, When::Missing, None),
        ),
        ("Put Kept Exists", put(Content::Kept, When::Exists, ttl)),
        (
            "Put Value Matches",
            put(Content::Value(value()), When::Matches(compare()), None),
        ),
        ("Append", command(Operation::Append(append))),
        ("Delete Key", delete(Scope::Key)),
        ("Delete EmptyDirectory", delete(Scope::EmptyDirectory)),
        ("Delete Tree", delete(Scope::Tree)),
        ("Delete Matches", delete(Scope::Matches(compare()))),
        (
            "Configure",
            command(Operation::Configure(Settings::default())),
        ),
        ("Publish", command(Operation::Publish(publish))),
        ("Authorize", command(Operation::Authorize(authorize))),
        ("Admitted", admitted(None)),
        (
            "Admitted Opaque",
            admitted(Some(ClientRequest::Opaque(Value::from("id")))),
        ),
        ("Opaque", with_id("id", set())),
        ("Numbered", with_request_id(numbered)),
        ("Passed", with_request_id(forwarded)),
    ]
}

fn snapshot_frames() -> Vec<(&'static str, SnapshotFrame)> {
    let slice = |revision, bytes| SliceFile {
        id: ChangeId {
            revision: V2Index(revision),
            sub: 1,
        },
        bytes,
    };
    let header = SnapshotHeader {
        packing: None,
        last: id(300, 3),
        hash: u128::MAX,
        slices: vec![slice(2, Some(300)), slice(9, None)],
    };
    let bytes = Value::from("bytes");
    let rows = vec![(Value::from("a"), Value::from("1"))];
    let (place, offset) = (1, 300);
    vec![
        ("Header", SnapshotFrame::Header(header)),
        (
            "Slice",
            SnapshotFrame::Slice {
                place,
                offset,
                bytes,
            },
        ),
        ("Rows", SnapshotFrame::Rows(rows)),
        ("End", SnapshotFrame::End { rows: 300 }),
    ]
}

fn snapshot_replies() -> Vec<(&'static str, SnapshotReply)> {
    let from = |cursor| SnapshotReply::From {
        cursor,
        have: vec![0, 300],
    };
    let slice = Cursor::Slice {
        place: 1,
        offset: 300,
    };
    let rows = Cursor::Rows {
        after: Some(Value::from("a")),
        count: 300,
    };
    let refused = SnapshotReply::Refused;
    vec![
        ("From Slice", from(slice)),
        ("From Rows", from(rows)),
        ("From End", from(Cursor::End)),
        ("Received", SnapshotReply::Received),
        ("Refused Busy", refused(SnapshotRefusal::Busy)),
        ("Refused Damaged", refused(SnapshotRefusal::Damaged)),
        ("Refused Disk", refused(SnapshotRefusal::Disk)),
    ]
}

fn append_message(payload: Payload) -> Message {
    message(append(id(6, 3), &[entry(7, payload)], 4))
}

fn messages() -> Vec<(String, Message)> {
    let bodies = format_1_bodies().into_iter().chain(format_2_bodies());
    let mut messages = Vec::from_iter(bodies.map(|(name, body)| (name.to_owned(), message(body))));
    for (name, payload) in payloads() {
        messages.push((format!("Append {name}"), append_message(payload)));
    }
    messages
}

/// These bytes are stored on disk and exchanged between versions. Any change needs a new
/// [`VERSION`](quorate_core::codec::VERSION).
#[test]
fn the_encoding_is_stable() {
    let mut text = String::new();
    let mut line = |name: &str, bytes: &[u8]| {
        writeln!(text, "{name}: {}", hex(bytes)).unwrap();
    };
    for (name, message) in messages() {
        line(&name, &encode_message(&message));
    }
    for (name, frame) in snapshot_frames() {
        line(&format!("Snapshot {name}"), &encode_snapshot(&frame));
    }
    for (name, reply) in snapshot_replies() {
        line(&format!("Reply {name}"), &encode_snapshot_reply(&reply));
    }
    assert_golden(&testdata("codec.txt"), &text);
}

#[test]
fn every_variant_round_trips() {
    for (name, message) in messages() {
        let bytes = encode_message(&message);
        assert_eq!(decode_message(&bytes), Ok(message), "{name}");
    }
    for (name, frame) in snapshot_frames() {
        let bytes = encode_snapshot(&frame);
        assert_eq!(decode_snapshot(&bytes), Ok(frame), "{name}");
    }
    for (name, reply) in snapshot_replies() {
        let bytes = encode_snapshot_reply(&reply);
        assert_eq!(decode_snapshot_reply(&bytes), Ok(reply), "{name}");
    }
}

#[test]
fn every_flipped_byte_is_refused() {
    for (name, body) in format_1_bodies() {
        let bytes = encode_message(&message(body));
        for offset in 0..bytes.len() {
            let mut bytes = bytes.clone();
            bytes[offset] ^= 0x20;
            let error = decode_message(&bytes).expect_err(name);
            if offset == 0 {
                assert_eq!(error, DecodeError::Version { found: 0x21 });
            } else if LENGTH_FIELD.contains(&offset) {
                assert_ne!(error, DecodeError::Malformed, "{name} at {offset}");
            } else {
                assert_eq!(error, DecodeError::Checksum, "{name} at {offset}");
            }
        }
    }
}

#[test]
fn a_truncated_or_extended_frame_is_refused_but_its_length_is_known() {
    for (name, body) in format_1_bodies() {
        let mut bytes = encode_message(&message(body));
        for length in 0..bytes.len() {
            let truncated = &bytes[..length];
            assert_eq!(
                decode_message(truncated),
                Err(DecodeError::Truncated),
                "{name}"
            );
            let known = (length >= LENGTH_FIELD.end).then_some(bytes.len());
            assert_eq!(frame_bytes(truncated), Ok(known), "{name} of {length}");
        }
        bytes.push(0);
        assert_eq!(decode_message(&bytes), Err(DecodeError::TooLong), "{name}");
        assert_eq!(frame_bytes(&bytes), Ok(Some(bytes.len() - 1)), "{name}");
    }
}

#[test]
fn a_frame_with_a_wrong_tag_length_or_version_is_refused() {
    let bytes = encode_snapshot_reply(&SnapshotReply::Received);
    let found = b'r';
    assert_eq!(decode_message(&bytes), Err(DecodeError::Tag { found }));

    let mut bytes = encode_message(&message(MessageBody::TimeoutNow));
    let length = u32::try_from(FRAME_BYTES_MAX - HEADER_BYTES + 1).unwrap();
    bytes[LENGTH_FIELD].copy_from_slice(&length.to_le_bytes());
    assert_eq!(decode_message(&bytes), Err(DecodeError::TooLong));
    assert_eq!(
        frame_bytes(&bytes[..LENGTH_FIELD.end]),
        Err(DecodeError::TooLong)
    );
    assert_eq!(frame_bytes(&[2]), Err(DecodeError::Version { found: 2 }));
}

/// Entries with a gap or with decreasing terms never reach Raft.
#[test]
fn entries_that_are_not_consecutive_are_malformed() {
    let entries = |ids: &[LogId]| -> Vec<_> {
        let entry = |&id| Entry {
            id,
            ..entry(1, Payload::Empty)
        };
        ids.iter().map(entry).collect()
    };
    for (previous, ids) in [
        (id(6, 2), &[id(8, 2)][..]),
        (id(6, 2), &[id(6, 2)]),
        (id(6, 2), &[id(7, 1)]),
        (id(6, 2), &[id(7, 2), id(9, 2)]),
        (id(6, 2), &[id(7, 3), id(8, 2)]),
        (id(u64::MAX, 2), &[id(0, 2)]),
    ] {
        let append = message(append(previous, &entries(ids), 0));
        let found = decode_message(&encode_message(&append));
        assert_eq!(found, Err(DecodeError::Malformed), "{previous} {ids:?}");
    }
}

/// A message of a random kind and term. An append gets random entries.
fn random_message(rng: &mut Rng) -> Message {
    let mut pick = |len| random_index(rng, len);
    let (_, mut body) = format_1_bodies().swap_remove(pick(format_1_bodies().len()));
    if let MessageBody::Append {
        previous, entries, ..
    } = &mut body
    {
        let mut last = *previous;
        let all = payloads();
        let count = pick(6);
        let random_entries = (0..count).map(|_| {
            last = id(last.index.0 + 1, last.term.0 + pick(2) as u64);
            Entry {
                id: last,
                stamp: ClusterTime(pick(1 << 40) as u64),
                payload: all[pick(all.len())].1.clone(),
            }
        });
        *entries = random_entries.collect();
    }
    Message {
        term: Term(rng.next_u64() >> rng.below(64)),
        ..message(body)
    }
}

proptest! {
    #[test]
    fn encoding_round_trips(seed: u64) {
        let message = random_message(&mut Rng::new(seed));
        prop_assert_eq!(decode_message(&encode_message(&message)), Ok(message));
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
        let _ = frame_bytes(&bytes);
        let _ = decode_message(&bytes);
    }

    /// Simulates a faulty peer: the checksum is valid, but the body is not.
    #[test]
    fn arbitrary_bodies_never_panic(seed: u64, offset: usize, garbage: Vec<u8>, one_entry: bool) {
        let message = if one_entry {
            let (_, payload) = payloads().swap_remove(offset % payloads().len());
            append_message(payload)
        } else {
            random_message(&mut Rng::new(seed))
        };
        let mut bytes = encode_message(&message);
        let offset = HEADER_BYTES + offset % (bytes.len() - HEADER_BYTES);
        for (byte, replacement) in bytes[offset..].iter_mut().zip(garbage) {
            *byte = replacement;
        }
        let sum = crc(&bytes);
        bytes[CHECKSUM_FIELD].copy_from_slice(&sum.to_le_bytes());
        if let Ok(message) = decode_message(&bytes) {
            prop_assert_eq!(decode_message(&encode_message(&message)), Ok(message));
        }
    }
}

/// An independent, bitwise CRC-32C (RFC 3720).
fn crc(frame: &[u8]) -> u32 {
    let covered = frame[..CHECKSUM_FIELD.start]
        .iter()
        .chain(&frame[HEADER_BYTES..]);
    !covered.fold(u32::MAX, |sum, &byte| {
        (0..8).fold(sum ^ u32::from(byte), |sum, _| {
            if sum & 1 == 1 {
                sum >> 1 ^ 0x82f6_3b78
            } else {
                sum >> 1
            }
        })
    })
}

//! Tests of encoding and decoding the backup file format.

use std::fs;
use std::time::Duration;

use quorate_backup::format::{self, Error, Header, Reader};
use quorate_core::store::backup::{self, Node, Record};
use quorate_core::store::{Path, Role, User, Value};
use ring::digest::{SHA256, digest};

use crate::support::files::testdata;

const HEADER: Header = Header {
    cluster_id: 0xabc,
    index: 300,
    taken_at: 1_790_000_000,
    keys: 2,
};

/// One record of every kind in format 1. The first four are keys and directories, so
/// `sample()[..4]` is a backup without authentication.
pub(super) fn sample() -> Vec<Record> {
    let node = |path: &str, modified, ttl: Option<u64>| Node {
        path: Path::new(path.as_bytes()).expect("a path"),
        created: 7,
        modified,
        ttl: ttl.map(Duration::from_millis),
    };
    let user = User {
        password: "hash".into(),
        roles: Some(vec!["root".into()]),
    };
    let role = Role {
        read: Some(vec!["/*".into()]),
        write: None,
    };
    vec![
        Record::Key {
            node: node("/a/_b", 300, Some(900_500)),
            version: 3,
            value: Value::new(b"\0\xff"),
        },
        Record::Key {
            node: node("/c", 7, None),
            version: 1,
            value: "text".into(),
        },
        Record::Directory {
            node: node("/a", 7, None),
            explicit: false,
        },
        Record::Directory {
            node: node("/empty", 7, Some(600_000)),
            explicit: true,
        },
        Record::AuthEnabled,
        Record::User("root".into(), user),
        Record::Role("guest".into(), role),
    ]
}

pub(super) fn encode(records: Vec<Record>) -> Vec<u8> {
    format::encode(HEADER, records.into_iter())
        .flatten()
        .collect()
}

pub(super) fn decode(file: &[u8]) -> Result<Vec<Record>, Error> {
    Reader::new(file)?.collect()
}

/// Users keep backups for years, so this file must never be regenerated.
#[test]
fn format_1_is_frozen() {
    let golden = fs::read(testdata("format-1.backup")).expect("the fixture");
    assert_eq!(decode(&golden).expect("intact"), sample());
    // Only the version after the magic differs, and with it the checksum at the end.
    let records = 20..golden.len() - 32;
    assert_eq!(encode(sample())[records.clone()], golden[records]);
    let store = backup::load(HEADER.index, sample()).expect("a valid state");
    assert_eq!(
        store
            .snapshot()
            .into_backup()
            .collect::<Result<Vec<_>, _>>(),
        Ok(sample())
    );
}

#[test]
fn stores_of_many_sizes_are_backed_up_completely() {
    for (keys, directories) in [(0, 0), (0, 600), (255, 2), (256, 256), (700, 0), (513, 300)] {
        let node = |name: String| Node {
            path: Path::root().child(name.as_bytes()),
            created: 1,
            modified: 1,
            ttl: None,
        };
        let key = |n| Record::Key {
            node: node(format!("k{n:03}")),
            version: 1,
            value: "v".into(),
        };
        let directory = |n| Record::Directory {
            node: node(format!("d{n:03}")),
            explicit: true,
        };
        let records: Vec<_> = (0..keys)
            .map(key)
            .chain((0..directories).map(directory))
            .collect();
        let store = backup::load(1, records.clone()).expect("a valid state");
        let exported = store.snapshot().into_backup();
        assert!(exported.eq(records.into_iter().map(Ok)), "{keys} keys");
    }
}

#[test]
fn every_size_is_padded_as_etcdctl_expects() {
    for length in (0..520).chain([300_000]) {
        let mut records = sample();
        records.insert(0, Record::Role("x".repeat(length), Role::default()));
        let file = encode(records.clone());
        let (body, checksum) = file.split_at(file.len() / 512 * 512);
        assert_eq!(digest(&SHA256, body).as_ref(), checksum);
        assert_eq!(decode(&file).expect("intact"), records);
    }
}

#[test]
fn every_truncation_and_flipped_bit_is_detected() {
    let file = encode(sample());
    for offset in 0..file.len() {
        assert!(
            matches!(decode(&file[..offset]), Err(Error::Truncated)),
            "{offset}"
        );
        for bit in 0..8 {
            let mut altered = file.clone();
            altered[offset] ^= 1 << bit;
            assert!(decode(&altered).is_err(), "{offset}.{bit}");
        }
    }
}

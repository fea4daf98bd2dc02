//! Fuzzes the parsers of backups, JSON exports and etcd's files.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::time::Duration;

use quorate_backup::etcd::{self, Log, Snapshot, SnapshotFile};
use quorate_backup::format::{self, Contents, Header, Reader};
use quorate_backup::tree;
use quorate_core::store::Store;
use quorate_core::store::backup::{Record, load};

/// Parses `data` as a backup file, and checks that its records round-trip. Errors are skipped,
/// because a mutated file nearly always has a wrong checksum.
pub fn backup(data: &[u8]) {
    if let Ok(reader) = Reader::new(data) {
        check_backup_round_trip(reader.header(), &reader.flatten().collect::<Vec<_>>());
    }
}

/// Parses `data` as each of etcd's files: a v3 database, a WAL segment and a v2 snapshot. Checks
/// that whatever is accepted round-trips.
pub fn etcd(data: &[u8]) {
    /// A Unix time in 2026, in nanoseconds, at which some of the corpus's TTLs have not expired.
    const NOW: i64 = 1_790_000_000_000_000_000;
    let mut database = data.to_vec();
    // Drop the trailing checksum, which would reject every mutation.
    database.truncate(data.len() / 512 * 512);
    if let Ok(snapshot) = SnapshotFile::open(Cursor::new(database), 0, false) {
        check_etcd_round_trip(snapshot.contents);
    }
    let mut log = Log::default();
    let _ = log.read_segment(data);
    if let Ok(contents) = etcd::replay_v3(log, NOW) {
        check_etcd_round_trip(contents);
    }
    let mut log = Log::default();
    // The entries before an error are still worth replaying.
    let _ = log.read_segment(data);
    if let Ok(import) = etcd::replay(Snapshot::decode(data).unwrap_or_default(), log, NOW) {
        check_backup_round_trip(import.header, &import.records);
    }
}

/// Parses `data` as a JSON export or listing, and checks that whatever is accepted round-trips.
pub fn export(data: &[u8]) {
    if let Ok(nodes) = tree::parse(data) {
        let mut written = Vec::new();
        tree::write(&nodes, &mut written).expect("writing to memory succeeds");
        assert_eq!(tree::parse(&written), Ok(nodes));
    }
}

fn check_etcd_round_trip(contents: Contents) {
    let header = contents.header;
    let Ok(records) = contents.records.collect::<Result<Vec<_>, _>>() else {
        return;
    };
    let Ok(store) = load(header.index, records) else {
        return;
    };
    let snapshot = store.snapshot();
    let chunks: Result<Vec<_>, _> = etcd::encode(header, &snapshot).collect();
    let file = chunks.expect("all values are in memory").concat();
    let read = SnapshotFile::open(Cursor::new(file), 0, true).expect("the written file is valid");
    let read: Result<Vec<_>, _> = read.contents.records.collect();
    assert_eq!(read, Ok(backup_of(&store)));
}

pub(crate) fn backup_of(store: &Store) -> Vec<Record> {
    let records: Result<_, _> = store.snapshot().into_backup().collect();
    records.expect("all values are in memory")
}

fn check_backup_round_trip(header: Header, records: &[Record]) {
    let keys = records.iter().filter_map(Record::value).count() as u64;
    let file: Vec<u8> = format::encode(Header { keys, ..header }, records.iter().cloned())
        .flatten()
        .collect();
    let read: Result<Vec<_>, _> = Reader::new(&*file).and_then(Iterator::collect);
    assert_eq!(read.expect("the written file is valid"), records);
    if let Ok(store) = load(header.index, records.iter().cloned()) {
        assert_eq!(store.hash(), store.recompute_hash());
        let exported = backup_of(&store);
        check_same_contents(&with_restored_lease_times(records.to_vec()), &exported);
        load(header.index, exported).expect("an exported store is valid");
    }
}

/// Corrects two times that no member writes, as the loader does. A lease ends no later than the
/// cluster's clock, after 584 years, and its keys have its TTL whatever their records say.
fn with_restored_lease_times(mut records: Vec<Record>) -> Vec<Record> {
    let mut leases = BTreeMap::new();
    for record in &mut records {
        if let Record::Lease { id, remaining, .. } = record {
            *remaining = Duration::from_nanos(u64::MAX).min(*remaining);
            leases.insert(*id, *remaining);
        }
    }
    for record in &mut records {
        if let Record::Kv { kv, node, .. } = record
            && let (Some(node), Some(&remaining)) = (node, leases.get(&kv.lease))
        {
            node.ttl = Some(remaining);
        }
    }
    records
}

/// Compares a backup with the export of its store. The loader accepts more than an export writes:
/// the revision, leases and auth data anywhere, and keys in their v2 form beside a revision.
fn check_same_contents(records: &[Record], exported: &[Record]) {
    assert_eq!(exported.len(), records.len());
    let is_revision = |it: &Record| matches!(it, Record::Revision(_));
    let has_v3 = records.iter().any(is_revision);
    assert_eq!(exported.first().is_some_and(is_revision), has_v3);
    let mut in_order = exported.iter().filter(|it| !is_system(it));
    for record in records {
        if is_system(record) {
            assert!(exported.contains(record), "{record:?} is not exported");
        } else if has_v3 && let Record::Key { version, .. } = record {
            let Some(found @ Record::Kv { kv, .. }) = in_order.next() else {
                panic!("{record:?} is not exported as a v3 key");
            };
            assert_eq!(found.node(), record.node());
            assert_eq!(found.value(), record.value());
            assert_eq!(kv.version.cast_unsigned(), *version);
        } else {
            assert_eq!(in_order.next(), Some(record));
        }
    }
}

const fn is_system(record: &Record) -> bool {
    matches!(
        record,
        Record::Revision(_) | Record::Lease { .. } | Record::AuthRow(..)
    )
}

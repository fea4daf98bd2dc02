//! The parsers of backups, JSON exports and etcd's files.

use std::io::Cursor;

use quorate::backup::etcd::{self, Log, Snapshot, SnapshotFile};
use quorate::backup::format::{self, Contents, Header, Reader};
use quorate::backup::tree;
use quorate_core::store::backup::{Record, load};

/// A backup file. Its records are used even if the checksum is wrong, which it nearly always is.
pub fn backup(data: &[u8]) {
    if let Ok(reader) = Reader::new(data) {
        check_round_trip(reader.header(), &reader.flatten().collect::<Vec<_>>());
    }
}

/// One of etcd's files, read as a WAL segment, as a snapshot and as a v3 database.
pub fn etcd(data: &[u8]) {
    /// 2026, so that some of the corpus's TTLs remain.
    const NOW: i64 = 1_790_000_000_000_000_000;
    let mut database = data.to_vec();
    // Without a checksum, so that mutations get past it.
    database.truncate(data.len() / 512 * 512);
    if let Ok(snapshot) = SnapshotFile::open(Cursor::new(database), 0, false) {
        check_contents(snapshot.contents);
    }
    let mut log = Log::default();
    let _ = log.read_segment(data);
    if let Ok(contents) = etcd::replay_v3(log, NOW) {
        check_contents(contents);
    }
    let mut log = Log::default();
    // The entries before an error are still worth replaying.
    let _ = log.read_segment(data);
    if let Ok(import) = etcd::replay(Snapshot::decode(data).unwrap_or_default(), log, false, NOW) {
        check_round_trip(import.header, &import.records);
    }
}

/// A JSON export or listing. Whatever is accepted is exported and parsed again unchanged.
pub fn export(data: &[u8]) {
    if let Ok(nodes) = tree::parse(data) {
        let mut written = Vec::new();
        tree::write(&nodes, &mut written).expect("writing to memory");
        assert_eq!(tree::parse(&written), Ok(nodes));
    }
}

/// If the contents form a store, it survives etcd's snapshot format.
fn check_contents(contents: Contents) {
    let header = contents.header;
    let Ok(records) = contents.records.collect::<Result<Vec<_>, _>>() else {
        return;
    };
    let Ok(store) = load(header.index, records) else {
        return;
    };
    let snapshot = store.snapshot();
    let file: Vec<u8> = etcd::encode(header, &snapshot).flatten().collect();
    let read = SnapshotFile::open(Cursor::new(file), 0, true).expect("an intact file");
    let read: Result<Vec<_>, _> = read.contents.records.collect();
    assert_eq!(read, Ok(snapshot.into_backup().collect()));
}

/// Records survive a file. If they form a store, a backup of that store has the same records.
fn check_round_trip(header: Header, records: &[Record]) {
    let keys = records.iter().filter_map(Record::value).count() as u64;
    let file: Vec<u8> = format::encode(Header { keys, ..header }, records.iter().cloned())
        .flatten()
        .collect();
    let read: Result<Vec<_>, _> = Reader::new(&*file).and_then(Iterator::collect);
    assert_eq!(read.expect("an intact file"), records);
    if let Ok(store) = load(header.index, records.iter().cloned()) {
        assert_eq!(store.hash(), store.recompute_hash());
        assert_eq!(store.snapshot().into_backup().collect::<Vec<_>>(), records);
    }
}

//! Tests *purging* the write-ahead log, which erases old secrets: it deletes every file that holds
//! an old entry, including recycled ones. `Wal::purge` takes the index of the purge's entry, and
//! the first index that no checkpoint covers.

use quorate_core::raft::{Entry, Payload};
use quorate_core::wal::{Files, LogPurge, MemoryFiles, Wal};
use quorate_core::{ClusterTime, HardState, Index, LogId, Term, Write};

use super::logs::{new_wal, reopen};
use crate::fixtures::set_value;

fn append(wal: &mut Wal<MemoryFiles>, term: u64, index: u64, text: &str) {
    let (term, index) = (Term(term), Index(index));
    let entry = Entry {
        id: LogId { term, index },
        stamp: ClusterTime::ZERO,
        payload: Payload::Command(set_value("/key", text.repeat(20).as_str()).into()),
    };
    let write = Write {
        seq: wal.persisted().next(),
        hard_state: HardState { term, vote: None },
        entries: [entry].into(),
        install: None,
    };
    wal.append(&write).unwrap();
    wal.prepare().unwrap();
}

fn has_secret(files: &MemoryFiles) -> bool {
    files.list().unwrap().iter().any(|name| {
        let mut bytes = vec![0; files.len(name).unwrap().try_into().unwrap()];
        files.read_at(name, 0, &mut bytes).unwrap();
        bytes.windows(6).any(|window| window == b"secret")
    })
}

/// A log with the secret in all kinds of segment: in use, preallocated, and kept for recycling.
fn log_with_secrets() -> Wal<MemoryFiles> {
    let mut wal = new_wal();
    for index in 1..=40 {
        append(&mut wal, 1, index, "secret");
        wal.trim(Index(index.saturating_sub(8))).unwrap();
    }
    wal
}

#[test]
fn a_purge_waits_for_a_checkpoint_and_recycles_no_old_file() {
    let mut wal = log_with_secrets();
    append(&mut wal, 1, 41, "later");
    assert_eq!(
        wal.purge(Index(40), Index(41)),
        Ok(LogPurge::Awaits(Index(41)))
    );
    for index in 42..60 {
        append(&mut wal, 1, index, "later");
        wal.trim(Index(38)).unwrap();
    }
    assert!(has_secret(wal.files()));
    assert_eq!(wal.purge(Index(40), Index(42)), Ok(LogPurge::Done));
    assert!(!has_secret(wal.files()));
    let (_, recovered) = reopen(wal);
    assert_eq!(
        (recovered.start.index, recovered.entries.len()),
        (Index(41), 18)
    );
}

#[test]
fn a_purge_does_not_wait_for_an_entry_that_was_overwritten() {
    let mut wal = log_with_secrets();
    (41..=43).for_each(|index| append(&mut wal, 1, index, "uncommitted"));
    assert_eq!(
        wal.purge(Index(40), Index(41)),
        Ok(LogPurge::Awaits(Index(43)))
    );
    append(&mut wal, 2, 41, "later");
    assert_eq!(wal.purge(Index(40), Index(42)), Ok(LogPurge::Done));
    assert!(!has_secret(wal.files()));
    let (wal, _) = reopen(wal);
    assert_eq!((wal.last().term, wal.last().index), (Term(2), Index(41)));
}

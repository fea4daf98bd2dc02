//! Tests of ingestion and of corruption detection in the table store.

use std::collections::BTreeMap;
use std::fs;

use super::*;
use crate::rows::{Change, Rows as _};
use crate::tables::Tables;
use crate::testing::{Scratch, files_below};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn open(directory: &Path) -> Result<Tables, TablesError> {
    Tables::open(&Os::disk(), directory)
}

fn open_paused(directory: &Path) -> Result<Tables, TablesError> {
    open(directory)?.reopen(Compaction::Paused)
}

fn row(n: u32, round: u32) -> Change {
    let value = format!("value {n} of round {round}").into_bytes();
    (n.to_be_bytes().to_vec(), (n % 7 != round).then_some(value))
}

/// Writes three checkpoints that overwrite and delete each other's rows.
fn fill(directory: &Path) -> Rows {
    let tables = open(directory).expect("a new store");
    let mut rows = Rows::new();
    for round in 0..3 {
        let changes = (round * 50..round * 50 + 200).map(|n| row(n, round));
        ingest(&tables, changes.collect(), &mut rows);
    }
    rows
}

/// Ingests `changes`, and applies them to the model `rows`.
fn ingest(tables: &Tables, changes: Vec<Change>, rows: &mut Rows) {
    tables.ingest(None, changes.clone()).expect("ingested");
    for (key, value) in changes {
        match value {
            Some(value) => drop(rows.insert(key, value)),
            None => drop(rows.remove(&key)),
        }
    }
}

fn load(directory: &Path) -> Result<Rows, TablesError> {
    let tables = open(directory)?;
    tables
        .rows()
        .map(|row| row.map(|(k, v)| (k.to_vec(), v.to_vec())))
        .collect()
}

#[test]
fn ingested_rows_survive_reopening() {
    let scratch = Scratch::new();
    let rows = fill(scratch.path());
    for _ in 0..3 {
        verify(scratch.path()).expect("sound");
        assert_eq!(load(scratch.path()).expect("opens"), rows);
    }
}

#[test]
fn reopened_tables_accept_writes() {
    let scratch = Scratch::new();
    fill(scratch.path());
    let tables = open(scratch.path())
        .expect("opens")
        .reopen(Compaction::Background)
        .expect("again");
    tables.ingest(None, [row(1, 9)]).expect("ingested");
    let found = tables.rows().next().expect("a row").expect("readable");
    assert_eq!(&*found.1, b"value 1 of round 9");
}

#[test]
fn a_merge_keeps_concurrent_checkpoints_and_open_views() {
    let scratch = Scratch::new();
    let mut rows = fill(scratch.path());
    let mut tables = open_paused(scratch.path()).expect("opens");
    let (view, viewed) = (tables.view(), rows.clone());
    let mut merges = 0;
    for round in 3..200 {
        if let Some(merged) = tables.take_merged() {
            merged.expect("merged");
            merges += 1;
        }
        if round % 20 == 0 && !tables.is_merging() {
            tables.start_merge(MergeKind::Full).expect("started");
        }
        let changes = (round..round + 30).map(|n| row(n, round % 7));
        ingest(&tables, changes.collect(), &mut rows);
    }
    let found = view.rows_after(None).map(|row| row.expect("readable"));
    assert!(found.map(|(k, v)| (k.to_vec(), v.to_vec())).eq(viewed));
    assert!(merges > 0);
    drop((view, tables));
    verify(scratch.path()).expect("sound");
    assert_eq!(load(scratch.path()).expect("opens"), rows);
}

#[test]
fn a_catch_up_empties_level_0_without_reopening() {
    let scratch = Scratch::new();
    let mut tables = open_paused(scratch.path()).expect("a new store");
    let view = tables.view();
    let mut round = 0;
    while !tables.is_compaction_behind() {
        round += 1;
        let changes = [0, round].map(|key| (vec![key], Some(vec![round])));
        tables.ingest(None, changes).expect("ingested");
    }
    tables.start_merge(MergeKind::CatchUp).expect("started");
    let merged = std::iter::repeat_with(|| tables.take_merged())
        .flatten()
        .next();
    merged.expect("ended").expect("succeeded");
    assert!(tables.stats().unmerged <= UNMERGED_MAX / 2);
    assert!(!view.blocks_reopening() && !tables.is_poisoned());
    let values = tables.rows().map(|row| row.expect("readable").1[0]);
    assert!(values.eq([round].into_iter().chain(1..=round)));
}

#[test]
fn reopening_does_not_replace_deleted_tables_with_empty_ones() {
    let scratch = Scratch::new();
    let directory = scratch.path().join("tables");
    let tables = open(&directory).expect("a new store");
    fs::remove_dir_all(&directory).expect("removed");
    assert!(tables.reopen(Compaction::Background).is_err());
    assert!(!directory.exists());
}

#[test]
fn a_key_that_would_be_truncated_is_refused() {
    let scratch = Scratch::new();
    let tables = open(scratch.path()).expect("a new store");
    let longest = (vec![7; KEY_BYTES_MAX], Some(vec![1]));
    tables.ingest(None, [longest.clone()]).expect("it fits");
    assert!(
        tables
            .ingest(None, [(vec![8; KEY_BYTES_MAX + 1], None::<Vec<u8>>)])
            .is_err()
    );
    let tables = tables.reopen(Compaction::Background).expect("opens");
    let found: Vec<_> = tables
        .rows()
        .map(|row| row.expect("readable").0.len())
        .collect();
    assert_eq!(found, [KEY_BYTES_MAX]);
}

/// Corrupts each file in turn: bit flips, truncation, emptying and deletion.
#[test]
fn corruption_is_reported_or_repaired() {
    let scratch = Scratch::new();
    let rows = fill(scratch.path());
    let mut refused = 0;
    for file in files_below(scratch.path()) {
        for damage in crate::testing::Corruption::of(&scratch.path().join(&file), 40) {
            let copy = Scratch::copy_of(scratch.path());
            damage.apply(&copy.path().join(&file));
            match verify(copy.path()) {
                Ok(()) => assert_eq!(
                    load(copy.path()).expect("opens"),
                    rows,
                    "{file:?} {damage:?}"
                ),
                Err(error) => {
                    let text = error.to_string();
                    let name = file.file_name().expect("a name").to_string_lossy();
                    let by_pointer = name == "current" && text.contains("/v");
                    assert!(
                        text.contains(&*name) || by_pointer,
                        "{file:?} {damage:?}: {text}"
                    );
                    refused += 1;
                }
            }
        }
    }
    assert!(refused > 100, "only {refused} corruptions were detected");
    assert!(fs::exists(scratch.path().join("0.jnl")).expect("readable"));
}

#[test]
fn each_of_many_tables_is_verified() {
    let scratch = Scratch::new();
    let tables = open_paused(scratch.path()).expect("a new store");
    for key in 0..30 {
        let change = (vec![key], Some(vec![key]));
        tables.ingest(None, [change]).expect("ingested");
    }
    let directory = scratch.path().join("keyspaces/1/tables");
    drop(tables);
    let files = files_below(&directory);
    assert_eq!(files.len(), 30);
    for path in files.iter().map(|file| directory.join(file)) {
        let intact = fs::read(&path).expect("readable");
        fs::write(&path, &intact[1..]).expect("written");
        let error = verify(scratch.path()).expect_err("corrupt").to_string();
        assert!(error.contains(&*path.to_string_lossy()), "{error}");
        fs::write(&path, intact).expect("written");
    }
    verify(scratch.path()).expect("intact");
}

#[cfg(target_os = "linux")]
#[test]
fn open_files_do_not_grow_with_the_tables() {
    let scratch = Scratch::new();
    let tables = Fjall::open(scratch.path(), Compaction::Background).expect("a new store");
    // This strategy never merges, which gives many tables without much data.
    let strategy = Arc::new(fjall::compaction::Fifo::new(u64::MAX, None));
    let unmerged = tables
        .database
        .keyspace("many", || options().compaction_strategy(strategy));
    let state = unmerged.expect("a keyspace");
    let tables = Fjall { state, ..tables };
    for key in 0..100 {
        let change = (vec![key], Some(vec![key]));
        tables
            .ingest(&mut [Ok(change)].into_iter())
            .expect("ingested");
    }
    assert_eq!(tables.view().rows_after(None).count(), 100);
    assert_eq!(tables.state.table_count(), 100);
    let open = fs::read_dir("/proc/self/fd")
        .expect("procfs")
        .filter_map(|entry| fs::read_link(entry.ok()?.path()).ok())
        .filter(|path| path.starts_with(tables.state.path()))
        .count();
    assert!((1..=CACHED_FILES_MAX).contains(&open), "{open}");
}

//! The in-memory disk of a fuzzed member: its log, its checkpointed tables, and its slices (the
//! chunks in which watch history is stored).

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::raft::Entry;
use quorate_core::store::{Changes, SliceEvents, SliceId, Store};
use quorate_core::{
    BootstrapRecord, HardState, Index, LogId, NodeId, RecoveredState, Write, WriteSeq,
};

/// What survives a power cut.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    /// The random seed of the next start.
    pub(super) seed: u64,
    pub(super) hard_state: HardState,
    pub(super) persisted: WriteSeq,
    /// The entry before the first one in `entries`.
    start: LogId,
    entries: Vec<Entry>,
    /// After corruption, the highest index that the log once held. The member must get the entries
    /// through it from the leader again.
    repair_target: Option<Index>,
    tables: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(super) checkpointed: LogId,
    slices: BTreeMap<SliceId, SliceEvents>,
}

/// A snapshot, which is transferred in one piece.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) last: LogId,
    tables: BTreeMap<Vec<u8>, Vec<u8>>,
    slices: BTreeMap<SliceId, SliceEvents>,
}

impl Snapshot {
    /// Loads the snapshot's store, unless it was taken before any checkpoint.
    pub(super) fn load(&self) -> Option<Store> {
        if self.tables.is_empty() {
            return None;
        }
        let store = Store::load(&self.tables).expect("the snapshot loads");
        assert_eq!(
            store.applied(),
            self.last,
            "the tables end at the snapshot's last entry"
        );
        Some(store)
    }
}

impl Disk {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            ..Self::default()
        }
    }

    /// A snapshot of the last checkpoint.
    pub(super) fn snapshot(&self) -> Snapshot {
        Snapshot {
            last: self.checkpointed,
            tables: self.tables.clone(),
            slices: self.slices.clone(),
        }
    }

    pub(super) fn read_slice(&self, id: SliceId) -> Option<SliceEvents> {
        self.slices.get(&id).cloned()
    }

    /// Replaces the tables with a snapshot, and starts an empty log after it.
    pub(super) fn install(&mut self, snapshot: Snapshot) {
        self.entries.clear();
        self.start = snapshot.last;
        self.replace_tables(snapshot);
    }

    pub(super) fn last(&self) -> LogId {
        self.entries.last().map_or(self.start, |entry| entry.id)
    }

    pub(super) fn write(&mut self, write: Write) {
        self.persisted = write.seq;
        self.hard_state = write.hard_state;
        if let Some(first) = write.entries.first() {
            self.truncate(first.id.index);
            assert_eq!(
                first.id.index,
                self.last().index.next(),
                "the log must have no gap"
            );
        }
        self.entries.extend_from_slice(&write.entries);
        self.repair_target = self
            .repair_target
            .filter(|&target| target > self.last().index);
    }

    /// Replaces the tables and history with those of a snapshot, but leaves the log.
    pub(super) fn replace_tables(&mut self, snapshot: Snapshot) {
        self.tables = snapshot.tables;
        self.slices = snapshot.slices;
        self.checkpointed = snapshot.last;
    }

    fn truncate(&mut self, from: Index) {
        self.entries.retain(|entry| entry.id.index < from);
    }

    pub(super) fn trim(&mut self, below: Index) {
        let count = self
            .entries
            .iter()
            .take_while(|entry| entry.id.index < below)
            .count();
        if let Some(last) = self.entries.drain(..count).next_back() {
            self.start = last.id;
        }
    }

    pub(super) fn checkpoint(&mut self, changes: Changes) {
        for (key, row) in changes.encode() {
            match row {
                Some(row) => self.tables.insert(key, row),
                None => self.tables.remove(&key),
            };
        }
        for slice in &changes.closed {
            assert!(
                slice.info.describes(&slice.events),
                "a slice matches its description"
            );
            self.slices.insert(slice.info.id, slice.events.clone());
        }
        let kept: BTreeSet<_> = changes.slices.iter().map(|slice| slice.id).collect();
        self.slices.retain(|id, _| kept.contains(id));
        assert_eq!(
            self.slices.len(),
            kept.len(),
            "every listed slice has been written"
        );
        self.checkpointed = changes.applied;
        let store = self.load();
        assert_eq!(
            store.hash(),
            changes.hash,
            "a checkpoint loads as the state that it was taken of"
        );
        assert_eq!(
            store.recompute_hash(),
            changes.hash,
            "the incremental hash matches the rows"
        );
    }

    fn load(&self) -> Store {
        if self.tables.is_empty() {
            Store::new()
        } else {
            Store::load(&self.tables).expect("the checkpoint loads")
        }
    }

    /// Makes the last `entries` entries unreadable. The hard state and the log's length survive.
    pub(super) fn corrupt_tail(&mut self, entries: usize) {
        let last = self.last().index;
        let kept = self.entries.len().saturating_sub(entries);
        if kept < self.entries.len() {
            self.entries.truncate(kept);
            self.repair_target = self.repair_target.max(Some(last));
        }
    }

    /// Restarts the log after the tables if it lacks their last entry, as recovery does.
    pub(super) fn align_log_with_tables(&mut self) {
        let applied = self.checkpointed;
        let has_applied_entry =
            self.start == applied || self.entries.iter().any(|entry| entry.id == applied);
        if !has_applied_entry {
            self.entries.clear();
            self.start = applied;
            self.repair_target = self.repair_target.filter(|&target| target > applied.index);
        }
    }

    pub(super) fn recover(&self, bootstrap: &BootstrapRecord, node: NodeId) -> RecoveredState {
        RecoveredState {
            birth: bootstrap.clone(),
            node,
            hard_state: self.hard_state,
            store: self.load(),
            log_start: self.start,
            entries: self.entries.clone(),
            persisted: self.persisted,
            held: self.repair_target,
            seed: self.seed,
        }
    }
}

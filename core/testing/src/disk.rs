//! A member's durable state: its log and its last checkpoint.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::store::{Changes, SliceEvents, SliceId, Store};
use quorate_core::{BootstrapRecord, LogId, NodeId, RecoveredState};

use crate::log::Log;

/// The durable state of a member, which survives a power cut.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// The write-ahead log.
    pub log: Log,
    /// The last checkpoint, or the last installed snapshot.
    pub checkpoint: Checkpoint,
}

impl Disk {
    /// A disk from which a member recovers `state`.
    #[must_use]
    pub fn holding(state: &RecoveredState) -> Self {
        Self {
            log: Log {
                start: state.log_start,
                entries: state.entries.clone(),
                hard_state: state.hard_state,
                seq: state.persisted,
                repair_target: state.held,
            },
            checkpoint: Checkpoint::of(&state.store),
        }
    }

    /// The recovered state with which member `node` starts.
    #[must_use]
    pub fn recover(&self, bootstrap: &BootstrapRecord, node: NodeId, seed: u64) -> RecoveredState {
        RecoveredState {
            birth: bootstrap.clone(),
            node,
            hard_state: self.log.hard_state,
            store: self.checkpoint.load().unwrap_or_default(),
            log_start: self.log.start,
            entries: self.log.entries.clone(),
            persisted: self.log.seq,
            held: self.log.repair_target,
            seed,
        }
    }

    /// Replaces the checkpoint with a snapshot, and starts an empty log after it.
    pub fn install(&mut self, snapshot: Checkpoint) {
        self.log.reset(snapshot.last);
        self.checkpoint = snapshot;
    }
}

/// A stored state of the store. A copy of it serves as a snapshot.
#[derive(Clone, Debug, Default)]
pub struct Checkpoint {
    /// The last entry that it includes.
    pub last: LogId,
    /// The encoded rows, by key.
    pub rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The *slices*, the chunks in which watch history is stored.
    pub slices: BTreeMap<SliceId, SliceEvents>,
}

impl Checkpoint {
    /// The rows of `store`, without the events of its slices.
    #[must_use]
    pub fn of(store: &Store) -> Self {
        Self {
            last: store.applied(),
            rows: store.encode().collect(),
            slices: BTreeMap::new(),
        }
    }

    /// Writes the rows and the new slices of the next checkpoint.
    ///
    /// # Panics
    /// Panics if the rows are out of order, or if a slice differs from its description.
    pub fn write(&mut self, changes: &Changes) {
        let rows: Vec<_> = changes.encode().collect();
        assert!(
            rows.is_sorted_by(|one, next| one.0 < next.0),
            "a checkpoint's rows are in key order"
        );
        for (key, row) in rows {
            match row {
                Some(row) => self.rows.insert(key, row),
                None => self.rows.remove(&key),
            };
        }
        for slice in &changes.closed {
            assert!(
                slice.info.describes(&slice.events),
                "a slice matches its description"
            );
            self.slices.insert(slice.info.id, slice.events.clone());
        }
        self.last = changes.applied;
    }

    /// Deletes the slices that `changes` no longer lists.
    pub fn remove_old_slices(&mut self, changes: &Changes) {
        let kept: BTreeSet<_> = changes.slices.iter().map(|slice| slice.id).collect();
        self.slices.retain(|id, _| kept.contains(id));
    }

    /// Loads the store, unless nothing has been written.
    #[must_use]
    pub fn load(&self) -> Option<Store> {
        if self.rows.is_empty() {
            return None;
        }
        let store = Store::load(&self.rows).expect("the checkpoint loads");
        assert_eq!(
            store.applied(),
            self.last,
            "the rows end at the checkpoint's last entry"
        );
        Some(store)
    }

    /// Asserts that this loads as the state with `hash`, and has all slices of that state.
    pub fn verify(&self, hash: u128) {
        let store = self.load().expect("a checkpoint has been written");
        assert_eq!(
            store.hash(),
            hash,
            "a checkpoint loads as the state that it was taken of"
        );
        assert_eq!(
            store.recompute_hash(),
            hash,
            "the incremental hash matches the rows"
        );
        for info in store.slices() {
            let events = self.slices.get(&info.id);
            assert!(
                events.is_some_and(|events| info.describes(events)),
                "the listed slice {} has been written",
                info.id
            );
        }
    }
}

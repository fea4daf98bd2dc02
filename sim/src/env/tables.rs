//! Checkpointed state: the tables and the history slices.
//!
//! The *tables* are the rows of the last checkpoint, for which an in-memory map stands in here. A
//! *slice* is an immutable file that holds a part of the event history.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use quorate_core::LogId;
use quorate_core::store::{Changes, Event, HistoryLost, Row, RowKey, SliceEvents, SliceId};
use quorate_core::wal::{Files, WalError, slice};

use crate::env::disk::SimFiles;

/// The checkpoint tables as a map. Like the real ones, updates are atomic, and durable once
/// acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tables {
    /// The rows, shared with any snapshot being sent.
    pub rows: Rc<Rows>,
    /// The last entry they contain.
    pub applied: LogId,
    /// The slices of history they list.
    pub slices: BTreeSet<SliceId>,
}

/// Rows by their keys.
pub type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

impl Tables {
    /// Puts the rows of a checkpoint into the tables.
    ///
    /// # Panics
    /// Panics if the keys are not strictly increasing, which the real tables require.
    pub fn put(&mut self, changes: &Changes) {
        let rows = Rc::make_mut(&mut self.rows);
        let mut last = None;
        for (key, row) in changes.encode() {
            assert!(last.as_ref() < Some(&key), "{key:x?} after {last:x?}");
            last = Some(key.clone());
            match row {
                Some(row) => rows.insert(key, row),
                None => rows.remove(&key),
            };
        }
        self.applied = changes.applied;
        self.slices = changes.slices.iter().map(|info| info.id).collect();
    }
}

/// Writes the history slices of a checkpoint, one file each.
///
/// # Errors
/// Fails if the disk is full or returns an error.
pub fn write_slices(files: &mut SimFiles, changes: &Changes) -> Result<(), WalError> {
    for closed in &changes.closed {
        let row = |event: &Arc<Event>| Row::Event(event.clone()).encode();
        let records: Vec<Vec<u8>> = closed.events.iter().map(row).collect();
        slice::write(files, closed.info.id, &records)?;
    }
    Ok(())
}

/// Reads a slice of history back.
///
/// # Errors
/// Fails if the slice is unreadable or corrupt.
pub fn read_slice(files: &SimFiles, id: SliceId) -> Result<SliceEvents, HistoryLost> {
    let records = slice::read(files, id).map_err(|_| HistoryLost)?;
    let mut events = Vec::new();
    for record in records.iter() {
        match Row::decode(&RowKey::Event(id), record) {
            Some(Row::Event(event)) => events.push(event),
            Some(_) | None => return Err(HistoryLost),
        }
    }
    Ok(events.into())
}

/// The temporary file name of a slice being written from a snapshot.
pub const SLICE_PART: &str = "slice.part";

/// Removes the slices that are not in `kept`, and any partial slice left by a crash.
///
/// # Errors
/// Fails if the disk returns an error.
pub fn remove_slices(
    files: &mut SimFiles,
    kept: &BTreeSet<SliceId>,
) -> Result<(), quorate_core::wal::FileError> {
    let mut removed = false;
    for name in files.list()? {
        let is_stray = slice::id_of(&name).is_some_and(|id| !kept.contains(&id));
        if is_stray || name == SLICE_PART {
            files.remove(&name)?;
            removed = true;
        }
    }
    if removed { files.sync_dir() } else { Ok(()) }
}

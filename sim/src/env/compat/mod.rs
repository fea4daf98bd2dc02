//! Hidden items that remain only for programs written against earlier releases, in which members
//! ran on a model of their storage. The simulator itself does not use them.
#![allow(missing_docs, reason = "hidden items of earlier releases")]

pub(super) mod disk;
pub mod recovery;
pub mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use quorate_core::store::{Changes, Event, HistoryLost, Row, RowKey, SliceEvents, SliceId};
use quorate_core::wal::{FileError, Files, WalError, slice};

use self::disk::SimFiles;
use crate::env::tables::Tables;
use crate::faults::kind::Fault;

impl Tables {
    #[doc(hidden)]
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

pub fn write_slices(files: &mut SimFiles, changes: &Changes) -> Result<(), WalError> {
    for closed in &changes.closed {
        let row = |event: &Arc<Event>| Row::Event(event.clone()).encode();
        let records: Vec<Vec<u8>> = closed.events.iter().map(row).collect();
        slice::write(files, closed.info.id, &records)?;
    }
    Ok(())
}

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

pub const SLICE_PART: &str = "slice.part";

pub fn remove_slices(files: &mut SimFiles, kept: &BTreeSet<SliceId>) -> Result<(), FileError> {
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

impl crate::env::network::Network {
    #[doc(hidden)]
    pub fn isolate(&mut self, node: usize, can_receive: bool, can_send: bool) {
        let is_blocked = |from, to| (to == node && !can_receive) || (from == node && !can_send);
        self.cut_permanently(Fault::ONE_WAY_PARTITION, self.links_where(is_blocked));
    }
}

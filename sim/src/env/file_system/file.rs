//! The contents of a simulated file: what a process reads, and what the device holds.

use std::ops::Range;
use std::sync::Arc;

use super::corruption::Record;
use super::rows::TableFiles;
use crate::env::disk::SECTOR;

#[derive(Clone, Debug, Default)]
pub(in crate::env) struct FileData {
    pub(in crate::env) bytes: Arc<Vec<u8>>,
    pub(super) durable: Arc<Vec<u8>>,
    /// Encloses the bytes that the next sync writes.
    pub(super) dirty: Range<usize>,
    /// Set if a failed sync has dropped data (D11), which no later sync writes.
    pub(super) dropped: Option<Dropped>,
    /// The sectors that cannot be read until they are written (D10).
    pub(in crate::env) unreadable: Vec<usize>,
    /// The writes to a file of the log, by offset, and how many of them are durable.
    pub(super) records: Arc<Vec<Record>>,
    pub(super) durable_records: usize,
    pub(super) allocated: u64,
    pub(super) modified_nanos: u64,
    /// Its names and open handles. At zero, its space is free.
    pub(super) references: u32,
    /// The rows, if this is the file of a simulated fjall store (see `rows.rs`).
    pub(super) tables: Option<TableFiles>,
}

/// How long the page cache keeps the data that a failed sync has dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::env) enum Dropped {
    UntilPowerCut,
    UntilNextChange,
}

impl FileData {
    pub(super) fn is_synced(&self) -> bool {
        self.dirty.is_empty() && self.dropped.is_none()
    }

    pub(in crate::env) fn is_readable(&self, range: &Range<usize>) -> bool {
        !self.unreadable.iter().any(|it| sectors(range).contains(it))
    }

    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        let range = offset..offset + bytes.len();
        self.resize(self.bytes.len().max(range.end));
        self.unreadable.retain(|it| !sectors(&range).contains(it));
        Arc::make_mut(&mut self.bytes)[range.clone()].copy_from_slice(bytes);
        self.mark_dirty(range);
    }

    pub(in crate::env) fn resize(&mut self, length: usize) {
        self.evict_dropped_data();
        let before = self.bytes.len();
        if length != before {
            Arc::make_mut(&mut self.bytes).resize(length, 0);
            self.mark_dirty(before.min(length)..before.max(length));
        }
    }

    pub(in crate::env) fn sync(&mut self) {
        self.evict_dropped_data();
        self.durable_records = self.records.len();
        let (dirty, length) = (sectors(&std::mem::take(&mut self.dirty)), self.bytes.len());
        let dirty = length.min(dirty.start * SECTOR)..length.min(dirty.end * SECTOR);
        if dirty.len() == length {
            (self.durable, self.dropped) = (Arc::clone(&self.bytes), None);
        } else if !dirty.is_empty() || self.durable.len() != length {
            // A WAL segment is synced after every write, so copy only what has changed.
            let durable = Arc::make_mut(&mut self.durable);
            durable.resize(length, 0);
            durable[dirty.clone()].copy_from_slice(&self.bytes[dirty]);
        }
    }

    /// Marks the unsynced data as clean without writing it, as Linux does when a sync fails.
    pub(in crate::env) fn fail_sync(&mut self, dropped: Dropped) {
        self.forget_unsynced_records();
        if !std::mem::take(&mut self.dirty).is_empty() {
            self.dropped = Some(dropped);
        }
    }

    /// Lets the file read as the device has it again, if it holds `Dropped::UntilNextChange` data.
    pub(in crate::env) fn evict_dropped_data(&mut self) {
        if self.dropped == Some(Dropped::UntilNextChange) {
            let mut bytes = self.durable.to_vec();
            bytes.resize(self.bytes.len(), 0);
            self.mark_dirty(self.durable.len().min(bytes.len())..bytes.len());
            (self.bytes, self.dropped) = (Arc::new(bytes), None);
        }
    }

    pub(super) fn replace(&mut self, bytes: Arc<Vec<u8>>) {
        self.forget_unsynced_records();
        (self.bytes, self.durable) = (Arc::clone(&bytes), bytes);
        (self.dirty, self.dropped) = (0..0, None);
    }

    fn forget_unsynced_records(&mut self) {
        if self.records.len() > self.durable_records {
            Arc::make_mut(&mut self.records).truncate(self.durable_records);
        }
    }

    fn mark_dirty(&mut self, range: Range<usize>) {
        if self.dirty.is_empty() {
            self.dirty = range;
        } else if !range.is_empty() {
            self.dirty = self.dirty.start.min(range.start)..self.dirty.end.max(range.end);
        }
    }
}

pub(super) const fn sectors(range: &Range<usize>) -> Range<usize> {
    if range.start == range.end {
        return 0..0;
    }
    range.start / SECTOR..range.end.div_ceil(SECTOR)
}

//! Repairs corruption that a running member has found in its value files or history.
//!
//! The values that are still needed are copied out of a corrupt file, from memory if it has lost
//! them, so that the collection can delete it. A history slice that cannot be repaired is marked
//! `.lost`, so that snapshots leave it out.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use fjall::Slice;
use quorate_core::store::SliceId;
use tracing::error;

use crate::storage::files::Directory;
use crate::storage::history;
use crate::storage::snapshot_source::LiveValues;
use crate::storage::values::{Reader, ValueRef, Values, Writer, is_corruption};

pub(super) struct Repair<'a> {
    values: &'a Values,
    /// The corrupt value files.
    files: &'a BTreeSet<u32>,
    live_values: &'a LiveValues,
    reader: Reader<'a>,
    writer: Writer,
    copied: BTreeSet<ValueRef>,
    /// Values of rows that are neither on disk nor in memory. A later checkpoint drops these rows.
    unavailable: BTreeSet<ValueRef>,
}

impl<'a> Repair<'a> {
    pub(super) fn new(
        values: &'a Arc<Values>,
        files: &'a BTreeSet<u32>,
        live_values: &'a LiveValues,
    ) -> Self {
        Self {
            values,
            files,
            live_values,
            reader: Reader::new(values),
            writer: Writer::new(values),
            copied: BTreeSet::new(),
            unavailable: BTreeSet::new(),
        }
    }

    /// Saves a value of the row `key`.
    pub(super) fn save_row_value(&mut self, key: &Slice, reference: ValueRef) -> io::Result<()> {
        if self.save(reference)? {
            return Ok(());
        }
        let live = self.live_values.0(vec![key.clone()]).and_then(|mut it| it.pop()?);
        if let Some(value) = live.filter(|value| reference.matches(value)) {
            self.writer.append(reference, &value);
            self.copied.insert(reference);
        } else {
            self.unavailable.insert(reference);
        }
        Ok(())
    }

    /// Verifies a slice and saves its values, or marks it as lost.
    pub(super) fn save_slice(&mut self, files: &Directory, id: SliceId) -> io::Result<()> {
        let references = history::verified_references(files, id).map_err(io::Error::other)?;
        let mut is_intact = references.is_some();
        for reference in references.into_iter().flatten() {
            is_intact &= self.save(reference)?;
        }
        if !is_intact && history::mark_lost(files, id)? {
            error!(slice = %id, "marked a corrupt history slice as .lost; check the disk");
        }
        Ok(())
    }

    /// Makes the copies durable, and returns whether the rows have all their values.
    pub(super) fn finish(self) -> io::Result<bool> {
        self.writer.finish()?;
        Ok(self.unavailable.is_subset(&self.copied))
    }

    /// Copies a value if its file is corrupt. Returns `false` if it cannot be read.
    fn save(&mut self, reference: ValueRef) -> io::Result<bool> {
        let location = self.values.locate(&reference);
        let is_safe = location.is_some_and(|it| !self.files.contains(&it.file));
        if is_safe || self.copied.contains(&reference) {
            return Ok(true);
        }
        match self.reader.read(&reference) {
            Ok(value) => self.writer.append(reference, value),
            Err(error) if is_corruption(&error) => return Ok(false),
            Err(error) => return Err(error),
        }
        self.copied.insert(reference);
        Ok(true)
    }
}

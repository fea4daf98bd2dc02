//! Repairs corruption that a running member has found in its value files or history.
//!
//! A repair runs during the mark phase of a garbage collection. It copies the live values out of a
//! corrupt file, so that the collection can delete the file. A row's value that is unreadable there
//! is taken from the store in memory. A history file (*slice*) that cannot be repaired is marked
//! `.lost`, so that snapshots leave it out.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use quorate_core::store::SliceId;

use super::Collected;
use crate::files::Directory;
use crate::history;
use crate::rows::Bytes;
use crate::snapshot::Lookup;
use crate::values::{Reader, ValueRef, Values, Writer, is_corruption};

pub(super) struct Repair {
    values: Arc<Values>,
    /// The corrupt value files.
    files: BTreeSet<u32>,
    writer: Writer,
    copied: BTreeSet<ValueRef>,
    /// Values of rows that were found neither on disk nor in memory. If the store has changed such
    /// a row since the last checkpoint, the next one no longer needs the value.
    unavailable: BTreeSet<ValueRef>,
    lost_slices: u64,
}

impl Repair {
    pub(super) fn new(values: &Arc<Values>, files: BTreeSet<u32>) -> Self {
        Self {
            values: Arc::clone(values),
            files,
            writer: Writer::new(values),
            copied: BTreeSet::new(),
            unavailable: BTreeSet::new(),
            lost_slices: 0,
        }
    }

    /// Ensures that a value of the row `key` has an intact copy. If it can be found neither on disk
    /// nor in memory, the repair fails only if the value `is_needed`.
    pub(super) fn save_row_value(
        &mut self,
        key: &Bytes,
        reference: ValueRef,
        is_needed: bool,
        lookup: &Lookup<'_>,
    ) -> io::Result<()> {
        if self.save(reference)? {
            return Ok(());
        }
        // The values that the store has in memory for this row, if the store is available.
        let mut live = lookup(vec![key.clone()]).into_iter().flatten().flatten();
        if let Some(value) = live.find(|value| reference.matches(value)) {
            self.writer.append(reference, &value);
            self.copied.insert(reference);
        } else if is_needed {
            self.unavailable.insert(reference);
        }
        Ok(())
    }

    /// Verifies a slice and saves its values, or marks it as lost.
    pub(super) fn save_slice(&mut self, files: &Directory, id: SliceId) -> io::Result<()> {
        let references = history::verified_references(files, id).map_err(io::Error::other)?;
        let mut problem = references.is_none().then_some("its file is corrupt");
        for reference in references.into_iter().flatten() {
            if !self.save(reference)? {
                problem = Some("one of its values is corrupt");
            }
        }
        if let Some(problem) = problem {
            self.lost_slices += u64::from(history::mark_lost(files, id, problem)?);
        }
        Ok(())
    }

    /// Makes the copies durable.
    pub(super) fn finish(self, collected: &mut Collected) -> io::Result<()> {
        self.writer.finish()?;
        // A value that was unavailable for one row may have been found for another.
        collected.is_unrepaired = !self.unavailable.is_subset(&self.copied);
        collected.lost_slices = self.lost_slices;
        Ok(())
    }

    /// Copies a value if its file is corrupt. Returns `false` if it cannot be read.
    fn save(&mut self, reference: ValueRef) -> io::Result<bool> {
        let location = self.values.locate_intact(&reference)?;
        let is_safe = location.is_some_and(|it| !self.files.contains(&it.file));
        if is_safe || self.copied.contains(&reference) {
            return Ok(true);
        }
        match Reader::new(&self.values).read(&reference) {
            Ok(value) => self.writer.append(reference, value),
            Err(error) if is_corruption(&error) => return Ok(false),
            Err(error) => return Err(error),
        }
        self.copied.insert(reference);
        Ok(true)
    }
}

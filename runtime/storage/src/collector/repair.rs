//! Salvages what is readable in corrupt value files, during the mark phase of a collection.
//!
//! It copies the live values out of such a file, so that the collection can delete it. If a row's
//! value is unreadable, the file stays until the checkpoint has been rewritten from memory. A slice
//! that lacks a value is marked `.lost`, so that snapshots leave it out.
//!
//! The member is not ready meanwhile, so the repair reads only the slices in which those values
//! were written. The indexes of the later ones list their references to them.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use quorate_core::store::SliceInfo;

use super::Collected;
use crate::history::{self, SliceFiles};
use crate::values::{Corruption, Reader, ValueRef, Values, Writer, is_corruption};

pub(super) struct Repair {
    values: Arc<Values>,
    corruption: Corruption,
    writer: Writer,
    copied: BTreeSet<ValueRef>,
    lacks_values: bool,
    lost_slices: u64,
}

impl Repair {
    pub(super) fn new(values: &Arc<Values>, corruption: Corruption) -> Self {
        Self {
            values: Arc::clone(values),
            corruption,
            writer: Writer::new(values),
            copied: BTreeSet::new(),
            lacks_values: false,
            lost_slices: 0,
        }
    }

    /// Saves the value of a row, which may do without it unless it `is_needed`.
    pub(super) fn save_row_value(
        &mut self,
        reference: ValueRef,
        is_needed: bool,
    ) -> io::Result<()> {
        self.lacks_values |= !self.save(reference)? && is_needed;
        Ok(())
    }

    /// Saves the values of a slice, or marks it as lost. The rows must have been saved.
    pub(super) fn save_slice(&mut self, history: &SliceFiles, info: &SliceInfo) -> io::Result<()> {
        if self.lacks_values && !self.corruption.is_history_suspect {
            // The corrupt files stay until the repair after the rewrite.
            return Ok(());
        }
        let (files, id) = (&history.directory, info.id);
        let references = match self.find_in_index(history, info) {
            Some(references) => Some(references),
            None => history::verified_references(files, id).map_err(io::Error::other)?,
        };
        let mut problem = references.is_none().then_some("its file is corrupt");
        for reference in references.into_iter().flatten() {
            // The rewrite may bring the value back, so the repair after it decides.
            if !self.save(reference)? && !self.lacks_values {
                problem = Some("one of its values is corrupt");
            }
        }
        if let Some(problem) = problem {
            self.lost_slices += u64::from(history::mark_lost(files, id, problem)?);
        }
        Ok(())
    }

    pub(super) fn finish(self, collected: &mut Collected) -> io::Result<()> {
        self.writer.finish()?;
        collected.is_unrepaired = self.lacks_values;
        collected.lost_slices = self.lost_slices;
        Ok(())
    }

    /// The slice's values that may be in a corrupt file, or `None` if only the slice can tell.
    fn find_in_index(&self, history: &SliceFiles, info: &SliceInfo) -> Option<Vec<ValueRef>> {
        if self.corruption.is_history_suspect {
            return None;
        }
        let mut references = Vec::new();
        if !history::open(&history.directory, info.id).ok()??.is_packed {
            return Some(references);
        }
        for &number in &self.corruption.files {
            let written = self.values.describe(number).indexes;
            let (first, last) = written.map(RangeInclusive::into_inner)?;
            if last < info.id.revision.0 {
                let (found, _) = history.old_values(info.id, first..last + 1).ok()?;
                references.extend(found);
            } else if first <= info.last_index.0 {
                return None;
            }
        }
        Some(references)
    }

    /// Copies a value if its file is corrupt. Returns `false` if it cannot be read.
    fn save(&mut self, reference: ValueRef) -> io::Result<bool> {
        let location = self.values.locate_intact(&reference)?;
        let is_safe = location.is_some_and(|it| !self.corruption.files.contains(&it.file));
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

//! The in-memory index from a value's ID to its location in the value files.
//!
//! One entry per value would make memory grow with history. But a checkpoint writes values in the
//! order of their v2 indexes, so one entry can cover a *run*: up to `run_values_max` adjacent
//! values, whose range of v2 indexes overlaps no other run's. Each value file ends with a list of
//! its values (see `file`), and a lookup reads the part of that list which describes the run.
//!
//! A value outside any run has an entry of its own. Most of these come from a snapshot, or were
//! copied by the garbage collector, so there are about as many of them as there are keys.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::file::Contents;
use super::{FileState, Location, ValueId, ValueRef};
use crate::disk::Limits;

/// A run must be longer than `run_values_max / RUN_LENGTH_DIVISOR` values, which is 4 by default.
/// Shorter sequences are indexed value by value.
const RUN_LENGTH_DIVISOR: usize = 32;

/// An entry of a list has a hash of eight bytes between two varints.
const ENTRY_BYTES_MIN: usize = 10;

/// A run's values, sorted by ID, each with its offset in the file.
pub(super) type Entries = Arc<[(ValueId, u32)]>;

#[derive(Default)]
pub(super) struct Index {
    /// The runs, keyed by the v2 index of their first value.
    runs: BTreeMap<u64, Run>,
    /// The keys of the runs whose entries are cached, oldest first.
    cached: VecDeque<u64>,
    others: HashMap<ValueId, Location>,
}

#[derive(Clone)]
pub(super) struct Run {
    /// The v2 index of the run's last value.
    last_index: u64,
    pub(super) start: Location,
    /// The byte range of the file that lists the run's values.
    pub(super) list: Range<u64>,
    /// The XXH3 of the bytes in `list`.
    hash: u64,
    /// The decoded `list`, while it is cached.
    pub(super) entries: Option<Entries>,
}

impl Index {
    /// Adds the values of a file. `is_new` means that the file was just written, not found at
    /// startup.
    ///
    /// A value can be in two files, as when the collector has copied it. The copy in a new file, or
    /// else in the file with the higher number, replaces the other one in `others`.
    pub(super) fn add(&mut self, file: u32, contents: &Contents, is_new: bool, limits: &Limits) {
        // The byte offsets of the next value in the file, and of its entry in the file's list.
        let (mut offset, mut listed) = (0_u32, 0);
        let ascending = (contents.values).chunk_by(|a, b| a.id.index <= b.id.index);
        for values in ascending.flat_map(|it| it.chunks(limits.run_values_max)) {
            let (start, list) = (Location { file, offset }, contents.list(listed, values));
            let indexes = values[0].id.index..=values[values.len() - 1].id.index;
            let is_run = values.len() > limits.run_values_max / RUN_LENGTH_DIVISOR
                && !self.overlaps(&indexes);
            if is_run {
                let first_byte = contents.list_offset() + listed as u64;
                let run = Run {
                    last_index: *indexes.end(),
                    start,
                    list: first_byte..first_byte + list.len() as u64,
                    hash: xxh3_64(list),
                    entries: None,
                };
                self.runs.insert(*indexes.start(), run);
            }
            for value in values {
                if !is_run && (is_new || self.others.get(&value.id).is_none_or(|it| it.file < file))
                {
                    self.others.insert(value.id, Location { file, offset });
                }
                offset = offset.saturating_add(value.length);
            }
            listed += list.len();
        }
        assert_eq!(
            u64::from(offset),
            contents.bytes.min(u32::MAX.into()),
            "values were skipped"
        );
    }

    /// Removes the values of a file. `indexes` is the range of their v2 indexes. `values` is the
    /// file's list; if that was unreadable, all of `others` is searched instead.
    pub(super) fn remove(
        &mut self,
        file: u32,
        indexes: RangeInclusive<u64>,
        values: Option<&[ValueRef]>,
    ) {
        let runs = self
            .runs
            .range(indexes)
            .filter(|(_, run)| run.start.file == file);
        for first in Vec::from_iter(runs.map(|(first, _)| *first)) {
            self.runs.remove(&first);
        }
        for value in values.unwrap_or_default() {
            if self.others.get(&value.id).is_some_and(|it| it.file == file) {
                self.others.remove(&value.id);
            }
        }
        if values.is_none() {
            self.others.retain(|_, location| location.file != file);
        }
        if self.others.len() < self.others.capacity() / 4 {
            self.others.shrink_to_fit();
        }
    }

    /// Returns the run that covers the value's v2 index, and the value's own entry, if they exist.
    /// If both exist, the value may have two copies, and the one in the file with the higher number
    /// is preferred. The caller searches the run first, so the run is returned only if that file is
    /// the run's.
    pub(super) fn get(&self, id: ValueId) -> (Option<Run>, Option<Location>) {
        let other = self.others.get(&id).copied();
        let run = self.runs.range(..=id.index).next_back().map(|(_, run)| run);
        let run = run.filter(|it| {
            id.index <= it.last_index && other.is_none_or(|other| other.file < it.start.file)
        });
        (run.cloned(), other)
    }

    /// Caches the entries of `run`, if it is still in the index. A full cache drops its oldest run.
    pub(super) fn cache(&mut self, run: &Run, entries: &Entries, limits: &Limits) {
        let found = self.runs.range_mut(..=run.last_index).next_back();
        if let Some((first, found)) = found.filter(|(_, it)| it.start == run.start) {
            found.entries = Some(Arc::clone(entries));
            self.cached.push_back(*first);
        }
        if self.cached.len() > limits.cached_runs_max
            && let Some(oldest) = self
                .cached
                .pop_front()
                .and_then(|it| self.runs.get_mut(&it))
        {
            oldest.entries = None;
        }
    }

    #[cfg(all(test, feature = "os"))]
    pub(super) fn len(&self) -> usize {
        self.runs.len() + self.others.len()
    }

    pub(super) fn check_invariants(&self, files: &BTreeMap<u32, FileState>, limits: &Limits) {
        let is_in_file = |index: u64, at: &Location| {
            let file = files
                .get(&at.file)
                .filter(|it| u64::from(at.offset) < it.bytes);
            file.is_some_and(|it| it.indexes.as_ref().is_some_and(|it| it.contains(&index)))
        };
        assert!(
            self.others.iter().all(|(id, at)| is_in_file(id.index, at)),
            "a value is located outside the indexed files"
        );
        assert!(
            self.runs.iter().is_sorted_by(|a, b| a.1.last_index < *b.0),
            "runs overlap"
        );
        assert!(
            self.cached.len() <= limits.cached_runs_max,
            "too many runs are cached"
        );
        let mut cached = Vec::from_iter(self.cached.iter().copied());
        cached.sort_unstable();
        for (&first, run) in &self.runs {
            assert!(
                is_in_file(first, &run.start) && is_in_file(run.last_index, &run.start),
                "a run is located outside the indexed files"
            );
            let list_start = files[&run.start.file].bytes;
            assert!(
                list_start < run.list.start,
                "a run's list is among the values"
            );
            if let Some(entries) = &run.entries {
                assert!(
                    cached.binary_search(&first).is_ok(),
                    "a cached run would never be dropped"
                );
                assert!(entries.len() <= limits.run_values_max, "a run is too long");
                assert!(entries.is_sorted(), "a run cannot be searched");
                let ends = entries.first().zip(entries.last());
                let ends = ends.map(|(first, last)| (first.0.index, last.0.index));
                assert_eq!(
                    ends,
                    Some((first, run.last_index)),
                    "a run has other values"
                );
            }
        }
    }

    fn overlaps(&self, indexes: &RangeInclusive<u64>) -> bool {
        let before = self.runs.range(..=indexes.end()).next_back();
        before.is_some_and(|(_, run)| run.last_index >= *indexes.start())
    }
}

impl Run {
    /// Decodes the bytes that were read from the range `self.list`; `None` if they are corrupt.
    pub(super) fn decode(&self, mut list: &[u8]) -> Option<Entries> {
        if xxh3_64(list) != self.hash {
            return None;
        }
        let (mut entries, mut offset) = (
            Vec::with_capacity(list.len() / ENTRY_BYTES_MIN),
            self.start.offset,
        );
        while !list.is_empty() {
            let value: ValueRef;
            (value, list) = postcard::take_from_bytes(list).ok()?;
            entries.push((value.id, offset));
            offset = offset.saturating_add(value.length);
        }
        entries.sort_unstable();
        Some(entries.into())
    }
}

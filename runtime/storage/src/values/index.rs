//! Maps the IDs of values to their locations, in memory that hardly grows with history.
//!
//! Checkpoints write values in the order of their v2 indexes. A *run* is a short part of a file
//! whose range of indexes overlaps no other run's. Memory has only that range, and a lookup reads
//! the run's part of the file's list. The other values have an entry each. They were written by a
//! snapshot or copied by a collection, so there are about as many of them as keys.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::file::Contents;
use super::{Location, ValueId, ValueRef};
use crate::disk::Limits;

/// The IDs of a run's values in order, each with its offset in the file.
pub(super) type Entries = Arc<[(ValueId, u32)]>;

#[derive(Default)]
pub(super) struct Index {
    /// By the first v2 index.
    runs: BTreeMap<u64, Run>,
    /// The runs that have their entries in memory, oldest first.
    cached: VecDeque<u64>,
    others: HashMap<ValueId, Location>,
}

#[derive(Clone)]
pub(super) struct Run {
    last_index: u64,
    /// Of the first value.
    pub(super) start: Location,
    /// Where the file lists the values, and the XXH3 of those bytes.
    pub(super) list: Range<u64>,
    hash: u64,
    pub(super) entries: Option<Entries>,
}

impl Index {
    /// Adds the values of a file. Of two copies of a value, the one in the later file counts, or
    /// this one if it `is_new`.
    pub(super) fn add(&mut self, file: u32, contents: &Contents, is_new: bool, limits: &Limits) {
        let (mut offset, mut listed) = (0_u32, 0);
        let ascending = (contents.values).chunk_by(|a, b| a.id.index <= b.id.index);
        for values in ascending.flat_map(|it| it.chunks(limits.run_values_max)) {
            let (start, list) = (Location { file, offset }, contents.list(listed, values));
            let indexes = values[0].id.index..=values[values.len() - 1].id.index;
            let is_run = values.len() > limits.run_values_max / 32 && !self.overlaps(&indexes);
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
    }

    /// Removes a file whose values have `indexes`, and are `values` if its list is readable.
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

    /// The run that may have the value, and where the value is otherwise.
    pub(super) fn get(&self, id: ValueId) -> (Option<Run>, Option<Location>) {
        let other = self.others.get(&id).copied();
        let run = self.runs.range(..=id.index).next_back().map(|(_, run)| run);
        let run = run.filter(|it| {
            id.index <= it.last_index && other.is_none_or(|other| other.file < it.start.file)
        });
        (run.cloned(), other)
    }

    /// Keeps the entries of `run` in memory, instead of the oldest ones.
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

    /// The number of runs and of other values.
    #[cfg(all(test, feature = "os"))]
    pub(super) fn len(&self) -> usize {
        self.runs.len() + self.others.len()
    }

    fn overlaps(&self, indexes: &RangeInclusive<u64>) -> bool {
        let before = self.runs.range(..=indexes.end()).next_back();
        before.is_some_and(|(_, run)| run.last_index >= *indexes.start())
    }
}

impl Run {
    /// Decodes the run's part of the file's list, unless that is corrupt.
    pub(super) fn decode(&self, mut list: &[u8]) -> Option<Entries> {
        (xxh3_64(list) == self.hash).then_some(())?;
        let (mut entries, mut offset) = (Vec::new(), self.start.offset);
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

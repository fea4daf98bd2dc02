//! The mark phase of a garbage collection: *marks* the large values in the *value files* that a
//! checkpoint's rows, its history files (*slices*) and the outgoing snapshots still refer to. A
//! reference includes the v2 index of the write that created the value.
//!
//! A value file is *young* if history still has the writes of all its values. Those events refer to
//! every value, so the file has no garbage: it is kept whole and its values need no marks. That
//! bounds the memory for marks by the number of keys, however long history is.
//!
//! For example, if history starts at index 100, a file with the indexes 120 to 150 is young, and
//! one with 90 to 110 is not. Values up to index 110 are then marked, and later ones are not.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use quorate_core::space::{Collection, ValueFile};
use quorate_core::store::{RowKey, SliceId};

use super::repair::Repair;
use super::{Collected, Plan, SliceSize};
use crate::error::is_unreadable;
use crate::history;
use crate::rows::RowIterator;
use crate::snapshot::source::Sent;
use crate::snapshot::{Lookup, SnapshotSource};
use crate::tables::View;
use crate::values::packed::{Kind, Packed};
use crate::values::{Location, ValueRef, Values, is_corruption};

/// The live values, by file number. A value appears once for each reference to it.
pub(super) type Marks = BTreeMap<u32, Vec<(Location, Owner, ValueRef)>>;

/// What refers to a value. An owner that sorts first is expected to need the value longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    Row,
    Slice(Reverse<SliceId>),
    Snapshot,
}

enum Task {
    /// Adds the value files to the in-memory index, one per step, and then finds the young ones.
    Files,
    /// Marks the checkpoint's rows, and queues a task for each slice that they list.
    Rows(RowIterator, View),
    Slice(SliceId),
    /// Queues the tasks for the outgoing snapshots. This runs after all `Slice` tasks: a checkpoint
    /// may remove a slice before it is marked, while a snapshot begun meanwhile still has it open.
    Snapshots,
    SnapshotRows(RowIterator, Arc<SnapshotSource>),
    /// Marks the slice at this position in the snapshot.
    SnapshotSlice(Arc<SnapshotSource>, usize),
}

pub(super) struct Marker {
    plan: Plan,
    values: Arc<Values>,
    tasks: VecDeque<Task>,
    /// The files that the collection may remove, unless they are young.
    files: Vec<u32>,
    young_files: BTreeSet<u32>,
    /// The values from this v2 index on are all in young files, and need no marks. It is `u64::MAX`
    /// while every value needs a mark.
    young_index: u64,
    marks: Marks,
    slice_sizes: BTreeMap<SliceId, SliceSize>,
    repair: Option<Repair>,
}

impl Marker {
    pub(super) fn new(plan: Plan, view: View, files: Vec<u32>, repair: Option<Repair>) -> Self {
        Self {
            plan,
            values: Arc::clone(view.values()),
            files,
            young_files: BTreeSet::new(),
            young_index: u64::MAX,
            tasks: [Task::Files, Task::Rows(view.rows_after(None), view)].into(),
            marks: Marks::new(),
            slice_sizes: BTreeMap::new(),
            repair,
        }
    }

    /// Marks some rows or one slice. Returns `false` once all values are marked.
    pub(super) fn step(&mut self, lookup: &Lookup<'_>) -> Result<bool, String> {
        let Some(task) = self.tasks.pop_front() else {
            return Ok(false);
        };
        match task {
            // All files get indexed, so the order (from v2 index 0 on) does not matter.
            Task::Files => match self.values.index_next(0).map_err(|it| it.to_string())? {
                true => self.tasks.push_front(Task::Files),
                false => self.find_young_files(),
            },
            Task::Rows(_, view) if view.blocks_reopening() => {
                return Err("the tables are being closed".to_owned());
            }
            Task::Rows(mut rows, view) => match self.mark_rows(&mut rows, Some(lookup))? {
                true => self.tasks.push_front(Task::Rows(rows, view)),
                false => self.tasks.push_back(Task::Snapshots),
            },
            Task::Slice(id) => {
                let marked = self.mark_slice(id);
                marked.map_err(|error| format!("history slice {id}: {error}"))?;
            }
            Task::Snapshots => self.list_snapshots(),
            Task::SnapshotRows(mut rows, source) => {
                // `check_view` fails for an aborted snapshot, whose values need not be kept.
                if source.check_view().is_ok() && self.mark_rows(&mut rows, None)? {
                    self.tasks.push_front(Task::SnapshotRows(rows, source));
                }
            }
            Task::SnapshotSlice(source, position) => {
                if let Some(slice) = &source.files[position] {
                    for (reference, _) in slice.references().map_err(|it| it.to_string())? {
                        self.mark(Owner::Snapshot, reference)
                            .map_err(|it| it.to_string())?;
                    }
                }
            }
        }
        Ok(true)
    }

    /// Finishes the repair, if any. Returns the marks and the young files.
    pub(super) fn finish(self, collected: &mut Collected) -> io::Result<(Marks, BTreeSet<u32>)> {
        collected.slice_sizes = self.slice_sizes;
        self.repair.map_or(Ok(()), |it| it.finish(collected))?;
        Ok((self.marks, self.young_files))
    }

    /// Sets `young_files` and `young_index`. No file counts as young during a repair or a purge, or
    /// when small files are combined: the collection may then copy any file, and needs its marks.
    fn find_young_files(&mut self) {
        let files = Vec::from_iter(self.files.iter().map(|&it| (it, self.values.describe(it))));
        let small = files.iter().filter(|(_, it)| ValueFile::is_small(it.bytes));
        if self.repair.is_some()
            || self.plan.collection == Collection::Complete
            || ValueFile::are_combined(small.count())
        {
            return;
        }
        self.young_index = self.plan.history_start;
        for (number, file) in files {
            match file.indexes {
                Some(indexes) if *indexes.start() >= self.plan.history_start => {
                    self.young_files.insert(number);
                }
                Some(indexes) => {
                    self.young_index = self.young_index.max(indexes.end().saturating_add(1))
                }
                None => {}
            }
        }
    }

    /// Marks a value as live. Returns `false` if the value is missing.
    fn mark(&mut self, owner: Owner, reference: ValueRef) -> io::Result<bool> {
        if reference.index() >= self.young_index {
            return Ok(true);
        }
        let location = self.values.locate_intact(&reference)?;
        if let Some(location) = location {
            let file = self.marks.entry(location.file).or_default();
            file.push((location, owner, reference));
        }
        Ok(location.is_some())
    }

    /// Marks the values of the next rows, and returns whether there may be more. `lookup` is `Some`
    /// for the checkpoint's rows, which may be repaired from memory, and `None` for a snapshot's.
    fn mark_rows(
        &mut self,
        rows: &mut RowIterator,
        lookup: Option<&Lookup<'_>>,
    ) -> Result<bool, String> {
        for _ in 0..self.values.disk().limits().step_rows {
            let Some(row) = rows.next() else {
                return Ok(false);
            };
            let (key, row) = row.map_err(|error| error.what)?;
            let (kind, packed) = (Kind::of(&key), Packed::of_row(&key, &row));
            let references = packed.iter().flat_map(Packed::references);
            let Some(lookup) = lookup else {
                for reference in references {
                    self.mark(Owner::Snapshot, reference)
                        .map_err(|it| it.to_string())?;
                }
                continue;
            };
            // If startup already found events with lost values, a missing value of an event is
            // expected and cannot be repaired. Any other missing value calls for a repair.
            let is_needed = !(self.plan.has_lost_events && kind == Some(Kind::Event));
            for reference in references {
                let is_stored = self
                    .mark(Owner::Row, reference)
                    .map_err(|it| it.to_string())?;
                if let Some(repair) = &mut self.repair {
                    let saved = repair.save_row_value(&key, reference, is_needed, lookup);
                    saved.map_err(|error| error.to_string())?;
                } else if is_needed && !is_stored {
                    self.values.suspect_history();
                }
            }
            // Among the rows that cannot have values are those that list the slices.
            if kind.is_none()
                && let Some(RowKey::Slice(id)) = RowKey::decode(&key)
            {
                self.tasks.push_back(Task::Slice(id));
            }
        }
        Ok(true)
    }

    fn mark_slice(&mut self, id: SliceId) -> io::Result<()> {
        if let Some(repair) = &mut self.repair {
            repair.save_slice(&self.plan.history, id)?;
        }
        let read = history::open(&self.plan.history, id).and_then(|slice| {
            let describe = |it: history::OpenSlice| Ok((it.file_bytes, it.references()?));
            slice.map(describe).transpose()
        });
        let (file_bytes, references) = match read {
            // A slice that was trimmed, evicted or lost is `None`, and has no references.
            Ok(slice) => slice.unwrap_or_default(),
            // `suspect_history` asks the next collection for a repair. If that cannot read the
            // slice either, it marks the slice as lost.
            Err(error) if is_corruption(&error) || is_unreadable(&error) => {
                self.values.suspect_history();
                return Err(error);
            }
            Err(error) => return Err(error),
        };
        let mut size = SliceSize {
            file_bytes,
            value_bytes: 0,
        };
        for (reference, is_last_use) in references {
            self.mark(Owner::Slice(Reverse(id)), reference)?;
            // The event that overwrote or deleted a value is its last use, so deleting this slice
            // frees it. Count only young values here: `Job::select` adds the marked ones later.
            if is_last_use && reference.index() >= self.young_index {
                size.value_bytes += u64::from(reference.length);
            }
        }
        self.slice_sizes.insert(id, size);
        Ok(())
    }

    /// Queues the marking of each outgoing snapshot.
    ///
    /// A routine collection marks the whole snapshot, because a broken stream resumes a little
    /// before the point that was sent. Other kinds of collection free more by marking only the
    /// unsent part, at the risk that the transfer has to start over.
    fn list_snapshots(&mut self) {
        let is_routine = matches!(self.plan.collection, Collection::Routine { .. });
        for source in self.plan.pins.sources() {
            let sent = if is_routine {
                Sent::default()
            } else {
                source.sent()
            };
            for position in sent.slices..source.files.len() {
                let task = Task::SnapshotSlice(Arc::clone(&source), position);
                self.tasks.push_back(task);
            }
            let rows = source.view.rows_after(sent.key.as_deref());
            self.tasks.push_back(Task::SnapshotRows(rows, source));
        }
    }
}

//! The mark phase of a collection: *marks* the values that a checkpoint's rows, its slices and the
//! outgoing snapshots still refer to. A reference includes the v2 index of the write that created
//! the value.
//!
//! A value is *young* if history still has its write. That event refers to it, so it is live
//! without a mark. Of each key, history refers to at most one older value, which a slice's index
//! lists. So no slice is read, and the number of keys bounds the marks, however long history is.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use quorate_core::space::Collection;
use quorate_core::store::{Row, RowKey, RowKind, SliceId, SliceInfo};
use quorate_core::wal::WalError;

use super::repair::Repair;
use super::{Collected, Plan, SliceSize};
use crate::error::is_unreadable;
use crate::history::{self, OpenSlice, index};
use crate::rows::RowIterator;
use crate::snapshot::SnapshotSource;
use crate::snapshot::source::Sent;
use crate::tables::View;
use crate::values::packed::Packed;
use crate::values::{Location, Reader, ValueRef, Values, is_corruption};

/// The live values that are not young, by file number, once for each reference to them.
pub(super) type Marks = BTreeMap<u32, Vec<(Location, Owner, ValueRef)>>;

/// What refers to a value. An owner that sorts first is expected to need the value longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    Row,
    History,
    Snapshot,
}

enum Task {
    Files,
    /// Marks the checkpoint's rows, and queues a task for each slice that they list.
    Rows(RowIterator, View),
    Verify,
    Slice(Arc<SliceInfo>),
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
    marks: Marks,
    /// For a purge, the values of the rows. It erases the log, which may have the other copy.
    unverified: Vec<(Location, ValueRef)>,
    slice_sizes: BTreeMap<SliceId, SliceSize>,
    repair: Option<Repair>,
}

impl Marker {
    pub(super) fn new(plan: Plan, view: View, repair: Option<Repair>) -> Self {
        Self {
            plan,
            values: Arc::clone(view.values()),
            tasks: [Task::Files, Task::Rows(view.rows_after(None), view)].into(),
            marks: Marks::new(),
            unverified: Vec::new(),
            slice_sizes: BTreeMap::new(),
            repair,
        }
    }

    /// Marks some rows or one slice. Returns `false` once all values are marked.
    pub(super) fn step(&mut self) -> Result<bool, String> {
        let Some(task) = self.tasks.pop_front() else {
            return Ok(false);
        };
        match task {
            // All files get indexed, so the order (from v2 index 0 on) does not matter.
            Task::Files => {
                if self.values.index_next(0).map_err(|it| it.to_string())? {
                    self.tasks.push_front(Task::Files);
                }
            }
            Task::Rows(_, view) if view.blocks_reopening() => {
                return Err("the tables are being closed".to_owned());
            }
            Task::Rows(mut rows, view) => match self.mark_rows(&mut rows, Owner::Row)? {
                true => self.tasks.push_front(Task::Rows(rows, view)),
                false => {
                    self.unverified.sort_unstable_by(|a, b| b.cmp(a));
                    self.unverified.dedup();
                    for same in self.unverified.chunk_by(|a, b| a.0.file == b.0.file) {
                        self.values.evict_from_cache(same[0].0.file);
                    }
                    self.tasks.push_back(Task::Snapshots);
                    self.tasks
                        .extend((!self.unverified.is_empty()).then_some(Task::Verify));
                }
            },
            Task::Verify => {
                self.verify_next().map_err(|error| error.to_string())?;
                self.tasks
                    .extend((!self.unverified.is_empty()).then_some(Task::Verify));
            }
            Task::Slice(info) => {
                let marked = self.mark_slice(&info);
                marked.map_err(|error| format!("history slice {}: {error}", info.id))?;
            }
            Task::Snapshots => self.list_snapshots(),
            Task::SnapshotRows(mut rows, source) => {
                // `check_view` fails for an aborted snapshot, whose values need not be kept.
                if source.check_view().is_ok() && self.mark_rows(&mut rows, Owner::Snapshot)? {
                    self.tasks.push_front(Task::SnapshotRows(rows, source));
                }
            }
            Task::SnapshotSlice(source, position) => {
                if let Some(slice) = &source.files[position] {
                    let marked = self.mark_whole(Owner::Snapshot, slice);
                    marked.map_err(|error| error.to_string())?;
                }
            }
        }
        Ok(true)
    }

    /// Finishes the repair, if any, and returns the marks.
    pub(super) fn finish(self, collected: &mut Collected) -> io::Result<Marks> {
        collected.slice_sizes = self.slice_sizes;
        self.repair.map_or(Ok(()), |it| it.finish(collected))?;
        Ok(self.marks)
    }

    /// Marks a value as live. Returns `false` if the value is missing.
    fn mark(&mut self, owner: Owner, reference: ValueRef) -> io::Result<bool> {
        if reference.index() >= self.plan.history_start {
            return Ok(true);
        }
        let location = self.values.locate_intact(&reference)?;
        if let Some(location) = location {
            let file = self.marks.entry(location.file).or_default();
            file.push((location, owner, reference));
        }
        Ok(location.is_some())
    }

    /// Marks the values of the next rows, and returns whether there may be more.
    fn mark_rows(&mut self, rows: &mut RowIterator, owner: Owner) -> Result<bool, String> {
        for _ in 0..self.values.disk().limits().step_rows {
            let Some(row) = rows.next() else {
                return Ok(false);
            };
            let (key, row) = row.map_err(|error| error.what)?;
            let (kind, packed) = (RowKind::of(&key), Packed::of_row(&key, &row));
            // If startup already found events with lost values, a missing value of an event is
            // expected and cannot be repaired. Any other missing value calls for a repair.
            let is_needed = !(self.plan.has_lost_events && kind == Some(RowKind::Event));
            for reference in packed.iter().flat_map(Packed::references) {
                let marked = match owner {
                    Owner::Row => self.mark_row_value(reference, is_needed),
                    Owner::History | Owner::Snapshot => self.mark(owner, reference).map(drop),
                };
                marked.map_err(|error| error.to_string())?;
            }
            if kind.is_none()
                && owner == Owner::Row
                && let Some(RowKey::Slice(id)) = RowKey::decode(&key)
            {
                let Some(Row::Slice(info)) = Row::decode(&RowKey::Slice(id), &row) else {
                    return Err(format!("the row of history slice {id} is malformed"));
                };
                self.tasks.push_back(Task::Slice(info));
            }
        }
        Ok(true)
    }

    fn mark_row_value(&mut self, reference: ValueRef, is_needed: bool) -> io::Result<()> {
        let is_stored = self.mark(Owner::Row, reference)?;
        if let Some(repair) = &mut self.repair {
            repair.save_row_value(reference, is_needed)?;
        } else if is_needed && !is_stored {
            self.values.suspect_history();
        }
        if is_needed && self.plan.collection == Collection::Complete {
            match self.values.locate_intact(&reference)? {
                Some(location) => self.unverified.push((location, reference)),
                None => self.values.suspect_history(),
            }
        }
        Ok(())
    }

    fn verify_next(&mut self) -> io::Result<()> {
        let rest = (self.unverified.len()).saturating_sub(self.values.disk().limits().step_rows);
        let next = Vec::from_iter(self.unverified.drain(rest..).rev());
        let mut reader = Reader::planned(&self.values, next.iter().map(|it| (it.0, it.1.length)));
        // The reader itself requests the repair of a corrupt file.
        let errors = next.iter().filter_map(|it| reader.read(&it.1).err());
        errors.filter(|it| !is_corruption(it)).try_for_each(Err)
    }

    fn mark_slice(&mut self, info: &SliceInfo) -> io::Result<()> {
        let id = info.id;
        if let Some(repair) = &mut self.repair {
            repair.save_slice(&self.plan.history, info)?;
        }
        let marked = self.mark_old_values(id).inspect_err(|error| {
            // This asks the next collection for a repair. If that cannot read the slice either, it
            // marks the slice as lost.
            if is_corruption(error) || is_unreadable(error) {
                self.values.suspect_history();
            }
        });
        // A slice that was trimmed, evicted or lost is `None`, and takes no space.
        self.slice_sizes.insert(id, marked?.unwrap_or_default());
        Ok(())
    }

    fn mark_old_values(&mut self, id: SliceId) -> io::Result<Option<SliceSize>> {
        let (files, start) = (Arc::clone(&self.plan.history), self.plan.history_start);
        let Some(slice) = history::open(&files.directory, id)? else {
            return Ok(None);
        };
        let mut value_bytes = 0;
        if id.revision.0 < start {
            // The slice counts as evicted, but a snapshot may still send it.
            self.mark_whole(Owner::History, &slice)?;
        } else if slice.is_packed {
            let references;
            // The event that replaced a value is its last use, so deleting this slice frees it.
            (references, value_bytes) = match files.old_values(id, 0..start) {
                Ok(found) => found,
                Err(WalError::Missing { .. }) => return Ok(None),
                Err(error @ WalError::Damaged { .. }) => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, error));
                }
                Err(error) => return Err(io::Error::other(error)),
            };
            for reference in references {
                self.mark(Owner::History, reference)?;
            }
        }
        Ok(Some(SliceSize {
            file_bytes: slice.file_bytes + index::file_bytes(&files.directory, id),
            value_bytes,
        }))
    }

    fn mark_whole(&mut self, owner: Owner, slice: &OpenSlice) -> io::Result<()> {
        let mut references = slice.references()?.into_iter();
        references.try_for_each(|reference| self.mark(owner, reference).map(drop))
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
                // A slice that still has its file in history is already marked.
                let size = self.slice_sizes.get(&source.header().slices[position].id);
                if size.is_none_or(|it| it.file_bytes == 0) {
                    let task = Task::SnapshotSlice(Arc::clone(&source), position);
                    self.tasks.push_back(task);
                }
            }
            let rows = source.view.rows_after(sent.key.as_deref());
            self.tasks.push_back(Task::SnapshotRows(rows, source));
        }
    }
}

//! Collects the garbage in the value files. These immutable files store the large values, to which
//! the rows of a checkpoint and the events in the history files (*slices*) refer.
//!
//! A *collection* is a mark and sweep. It marks the values that the last checkpoint, its history
//! slices and the outgoing snapshots refer to. It then copies the marked values out of the files
//! that core's [`Collection`] selects, and deletes those files. It also repairs known corruption.
//!
//! Checkpoints continue meanwhile. Their new values go to new files. If one refers to an unmarked
//! value, [`Values`] refuses to delete that value's file.

mod mark;
mod repair;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle};

use quorate_core::space::{Collection, ValueFile};
use quorate_core::store::SliceId;

use crate::files::Directory;
use crate::snapshot::source::Pins;
use crate::snapshot::{Lookup, SharedLookup};
use crate::tables::Tables;
use crate::values::{Reader, Values, Writer};
use mark::{Marker, Marks, Owner};
use repair::Repair;

/// The inputs and limits of one collection.
pub(crate) struct Plan {
    /// How much garbage to free.
    pub(crate) collection: Collection,
    pub(crate) history: Directory,
    /// The first v2 index in the slices on this disk.
    pub(crate) history_start: u64,
    /// The snapshots that are being sent, whose values must be kept.
    pub(crate) pins: Pins,
    /// After copying about this much, the collection deletes the originals before it copies more.
    pub(crate) batch_bytes: u64,
    /// Whether the tables have events whose values were lost before this member started.
    pub(crate) has_lost_events: bool,
}

/// The result of a collection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Collected {
    pub(crate) copied_bytes: u64,
    pub(crate) deleted_bytes: u64,
    /// The selected files that had to stay, because a checkpoint during the collection referred to
    /// one of their unmarked values.
    pub(crate) kept_files: usize,
    /// The garbage in the files that remain.
    pub(crate) garbage_bytes: u64,
    /// The values that only outgoing snapshots need.
    pub(crate) pinned_bytes: u64,
    pub(crate) slice_sizes: BTreeMap<SliceId, SliceSize>,
    pub(crate) repaired_files: u64,
    pub(crate) lost_slices: u64,
    /// Whether a corrupt file had to stay, because the checkpoint needs a value in it that memory
    /// no longer has.
    pub(crate) is_unrepaired: bool,
}

/// The disk space that deleting a history slice frees, once all older slices are gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SliceSize {
    pub(crate) file_bytes: u64,
    /// The values that no row and no later slice needs. Only a collection frees them.
    pub(crate) value_bytes: u64,
}

type Outcome = Result<Collected, String>;

/// A collection in progress. Dropping it cancels the collection, and waits for its thread.
pub(crate) struct Collector(Progress);

enum Progress {
    /// There is no thread, as in the simulator. The caller calls [`Collector::step`].
    Stepped(Box<Job>),
    OnThread {
        thread: JoinHandle<Outcome>,
        is_canceled: Arc<AtomicBool>,
    },
    Ended(Option<Outcome>),
}

impl Collector {
    /// Starts a collection for the checkpoint in `tables`. With a `lookup` for values in memory, it
    /// runs on its own thread. Otherwise the caller calls [`step`](Self::step).
    ///
    /// No checkpoint or other collection may be in progress. Every open view of the tables must
    /// belong to a snapshot in `plan.pins`, or its values may be deleted.
    pub(crate) fn start(
        plan: Plan,
        tables: &Tables,
        lookup: Option<Arc<SharedLookup>>,
    ) -> io::Result<Self> {
        let mut job = Box::new(Job::new(plan, tables));
        let Some(lookup) = lookup else {
            return Ok(Self(Progress::Stepped(job)));
        };
        let is_canceled = Arc::new(AtomicBool::new(false));
        let must_end = Arc::clone(&is_canceled);
        let run = move || {
            while !must_end.load(Ordering::Relaxed) {
                if let Some(collected) = job.step(&*lookup)? {
                    return Ok(collected);
                }
            }
            Err("the collection was canceled".to_owned())
        };
        let thread = Builder::new().name("quorate-collect".to_owned());
        Ok(Self(Progress::OnThread {
            thread: thread.spawn(run)?,
            is_canceled,
        }))
    }

    /// Takes one step of a collection that has no thread.
    pub(crate) fn step(&mut self, lookup: &Lookup<'_>) {
        if let Progress::Stepped(job) = &mut self.0
            && let Some(outcome) = job.step(lookup).transpose()
        {
            self.0 = Progress::Ended(Some(outcome));
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        match &self.0 {
            Progress::Stepped(_) => false,
            Progress::OnThread { thread, .. } => thread.is_finished(),
            Progress::Ended(_) => true,
        }
    }

    /// Waits for the thread, if any, and returns the result.
    pub(crate) fn join(&mut self) -> Outcome {
        let outcome = match mem::replace(&mut self.0, Progress::Ended(None)) {
            Progress::Stepped(_) => None,
            Progress::OnThread { thread, .. } => thread.join().ok(),
            Progress::Ended(outcome) => outcome,
        };
        outcome.unwrap_or_else(|| Err("the collection did not finish".to_owned()))
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        if let Progress::OnThread { is_canceled, .. } = &self.0 {
            is_canceled.store(true, Ordering::Relaxed);
        }
        let _ = self.join();
    }
}

struct Job {
    values: Arc<Values>,
    collection: Collection,
    batch_bytes: u64,
    /// The files that may be removed.
    files: Vec<u32>,
    /// The corrupt value files. `Some`, even if empty, while a requested repair is unfinished.
    corrupt_files: Option<BTreeSet<u32>>,
    /// `None` once all values are marked.
    marker: Option<Marker>,
    /// The live values of each file, once marking has ended.
    marks: Marks,
    /// The files whose live values have yet to be copied.
    selected: VecDeque<ValueFile>,
    /// The files that are copied but not deleted yet.
    batch: Vec<ValueFile>,
    /// Writer 0 takes the values of rows, and writer 1 those that only history or snapshots need.
    /// In separate files, the former can be read in large pieces at startup, and the latter become
    /// garbage together.
    writers: [Writer; 2],
    collected: Collected,
}

impl Job {
    fn new(plan: Plan, tables: &Tables) -> Self {
        let values = Arc::clone(tables.values());
        let corrupt_files = values.take_corruption();
        let repair = (corrupt_files.clone()).map(|files| Repair::new(&values, files));
        let files = values.begin_collection();
        Self {
            collection: plan.collection,
            batch_bytes: plan.batch_bytes,
            corrupt_files,
            marker: Some(Marker::new(plan, tables.view(), files.clone(), repair)),
            files,
            marks: Marks::new(),
            selected: VecDeque::new(),
            batch: Vec::new(),
            writers: [Writer::new(&values), Writer::new(&values)],
            collected: Collected::default(),
            values,
        }
    }

    /// Marks some rows or a slice, copies a file, or deletes one. Returns the result at the end.
    fn step(&mut self, lookup: &Lookup<'_>) -> Result<Option<Collected>, String> {
        if let Some(marker) = &mut self.marker {
            let has_more = marker.step(lookup)?;
            if !has_more && let Some(marker) = self.marker.take() {
                self.select(marker).map_err(|error| error.to_string())?;
            }
            return Ok(None);
        }
        self.sweep().map_err(|error| error.to_string())?;
        if !self.selected.is_empty() || !self.batch.is_empty() {
            return Ok(None);
        }
        // Clearing `corrupt_files` keeps `drop` from requesting another repair.
        if !self.collected.is_unrepaired {
            self.corrupt_files = None;
        }
        Ok(Some(mem::take(&mut self.collected)))
    }

    /// Selects the files to copy and delete, once all values are marked.
    fn select(&mut self, marker: Marker) -> io::Result<()> {
        let collected = &mut self.collected;
        let young_files;
        (self.marks, young_files) = marker.finish(collected)?;
        for number in self.corrupt_files.iter().flatten() {
            // The repair has already copied the live values, so none is left to copy.
            self.marks.remove(number);
        }
        // Marking may have missed live values in a corrupt file, so keep it until it is repaired.
        let is_repaired = |number| {
            !collected.is_unrepaired && self.corrupt_files.iter().any(|it| it.contains(&number))
        };
        self.files
            .retain(|&number| !self.values.is_corrupt(number) || is_repaired(number));
        let mut files = Vec::new();
        for &number in &self.files {
            let bytes = self.values.describe(number).bytes;
            let live = self.marks.entry(number).or_default();
            // Keep one mark per value. Sorting puts first the owner (row, slice or snapshot) that
            // needs it longest, and the value's size is attributed to that owner.
            live.sort_unstable();
            live.dedup_by_key(|(location, ..)| *location);
            let mut live_bytes = 0;
            for (_, owner, value) in live {
                let length = u64::from(value.length);
                live_bytes += length;
                match owner {
                    Owner::Row => {}
                    Owner::Slice(id) => {
                        collected.slice_sizes.entry(id.0).or_default().value_bytes += length;
                    }
                    Owner::Snapshot => collected.pinned_bytes += length,
                }
            }
            // History still refers to every value of a young file, so they were not marked.
            if young_files.contains(&number) {
                live_bytes = bytes;
            }
            collected.garbage_bytes += bytes.saturating_sub(live_bytes);
            files.push(ValueFile::new(number, bytes, live_bytes));
        }
        self.selected = self.collection.select(files).into();
        Ok(())
    }

    /// The size of the copies that are not durable yet.
    fn written(&self) -> u64 {
        self.writers.iter().map(Writer::written).sum()
    }

    /// Copies the next file, or deletes one whose copies are durable.
    fn sweep(&mut self) -> io::Result<()> {
        // Once a batch is durable, all of its files are deleted before the next batch begins.
        let is_copying = self.batch.is_empty() || self.written() > 0;
        if let Some(file) = is_copying.then(|| self.selected.pop_front()).flatten() {
            // An open reader would keep the space of a deleted file in use.
            let marks = self.marks.entry(file.number).or_default();
            let wanted = marks.iter().map(|(at, _, value)| (*at, value.length));
            let mut reader = Reader::planned(&self.values, wanted);
            for (_, owner, reference) in marks {
                let writer = &mut self.writers[usize::from(*owner != Owner::Row)];
                writer.append(*reference, reader.read(reference)?);
            }
            self.batch.push(file);
            if self.written() >= self.batch_bytes || self.selected.is_empty() {
                for writer in &mut self.writers {
                    let full = mem::replace(writer, Writer::new(&self.values));
                    self.collected.copied_bytes += full.finish()?;
                }
            }
        } else if let Some(file) = self.batch.pop() {
            let collected = &mut self.collected;
            let marks = self.marks.remove(&file.number).unwrap_or_default();
            let copied = Vec::from_iter(marks.into_iter().map(|(.., reference)| reference));
            if self.values.remove(file.number, &copied)? {
                let was_corrupt = self
                    .corrupt_files
                    .iter()
                    .any(|it| it.contains(&file.number));
                collected.repaired_files += u64::from(was_corrupt);
                collected.deleted_bytes += file.bytes;
                collected.garbage_bytes -= file.bytes.saturating_sub(file.live_bytes);
            } else {
                collected.kept_files += 1;
            }
        }
        Ok(())
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // The repair did not finish, so request another.
        if self.corrupt_files.is_some() {
            self.values.suspect_history();
        }
        self.values.end_collection();
    }
}

#[cfg(test)]
mod tests;

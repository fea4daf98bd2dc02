//! Collects the garbage in the value files.
//!
//! A collection is a mark and sweep. It marks the values that the last checkpoint, its history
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
use quorate_core::store::{OlderViews, SliceId};

use crate::history::SliceFiles;
use crate::snapshot::source::Pins;
use crate::tables::Tables;
use crate::values::{Corruption, Reader, ValueRef, Values, Writer, is_corruption};
use mark::{Marker, Marks, Owner};
use repair::Repair;

pub(crate) struct Plan {
    pub(crate) collection: Collection,
    pub(crate) history: Arc<SliceFiles>,
    /// The first v2 index in the slices on this disk. The values from there on are *young*.
    pub(crate) history_start: u64,
    pub(crate) pins: Pins,
    /// The views in memory for which deleted files stay readable.
    pub(crate) older_views: OlderViews,
    /// After copying about this much, the collection deletes the originals before it copies more.
    pub(crate) batch_bytes: u64,
    /// Whether the tables have events whose values were lost before this member started.
    pub(crate) has_lost_events: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Collected {
    pub(crate) copied_bytes: u64,
    pub(crate) deleted_bytes: u64,
    /// The selected files that had to stay, because a checkpoint during the collection referred to
    /// one of their unmarked values.
    pub(crate) kept_files: usize,
    /// The garbage in the files that remain.
    pub(crate) garbage_bytes: u64,
    /// The size of the values that only outgoing snapshots need.
    pub(crate) pinned_bytes: u64,
    pub(crate) slice_sizes: BTreeMap<SliceId, SliceSize>,
    pub(crate) repaired_files: u64,
    pub(crate) lost_slices: u64,
    /// Whether a corrupt file had to stay, because the checkpoint needs an unreadable value in it.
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
    /// Starts a collection for the checkpoint in `tables`. Without threads, the caller then calls
    /// [`step`](Self::step).
    ///
    /// No checkpoint or other collection may be in progress. Every open view of the tables must
    /// belong to a snapshot in `plan.pins`, or its values may be deleted.
    pub(crate) fn start(plan: Plan, tables: &Tables) -> io::Result<Self> {
        let mut job = Box::new(Job::new(plan, tables));
        if !job.values.disk().limits().uses_threads {
            return Ok(Self(Progress::Stepped(job)));
        }
        let is_canceled = Arc::new(AtomicBool::new(false));
        let must_end = Arc::clone(&is_canceled);
        let run = move || {
            while !must_end.load(Ordering::Relaxed) {
                if let Some(collected) = job.step()? {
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

    pub(crate) fn step(&mut self) {
        if let Progress::Stepped(job) = &mut self.0
            && let Some(outcome) = job.step().transpose()
        {
            self.0 = Progress::Ended(Some(outcome));
        }
    }

    pub(crate) fn check_invariants(&self) {
        if let Progress::Stepped(job) = &self.0 {
            job.check_invariants();
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        match &self.0 {
            Progress::Stepped(_) => false,
            Progress::OnThread { thread, .. } => thread.is_finished(),
            Progress::Ended(_) => true,
        }
    }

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
    history_start: u64,
    older_views: OlderViews,
    /// The files that may be removed, until some are selected.
    files: Vec<u32>,
    /// `Some` while a requested repair is unfinished.
    corruption: Option<Corruption>,
    /// `None` once all values are marked.
    marker: Option<Marker>,
    marks: Marks,
    /// The files whose live values have yet to be copied.
    selected: VecDeque<ValueFile>,
    /// The files that are copied but not deleted yet.
    batch: Vec<ValueFile>,
    /// Writer 0 takes the values of rows, and writer 1 young ones and all others.
    /// In separate files, the former can be read in large pieces at startup, and the latter become
    /// garbage together.
    writers: [Writer; 2],
    collected: Collected,
}

impl Job {
    fn new(plan: Plan, tables: &Tables) -> Self {
        let values = Arc::clone(tables.values());
        let corruption = values.take_corruption();
        let repair = corruption.clone().map(|it| Repair::new(&values, it));
        Self {
            collection: plan.collection,
            batch_bytes: plan.batch_bytes,
            history_start: plan.history_start,
            older_views: plan.older_views.clone(),
            files: values.begin_collection(),
            corruption,
            marker: Some(Marker::new(plan, tables.view(), repair)),
            marks: Marks::new(),
            selected: VecDeque::new(),
            batch: Vec::new(),
            writers: [Writer::new(&values), Writer::new(&values)],
            collected: Collected::default(),
            values,
        }
    }

    /// Marks some rows or a slice, copies a file, or deletes one. Returns the result at the end.
    fn step(&mut self) -> Result<Option<Collected>, String> {
        if let Some(marker) = &mut self.marker {
            let has_more = marker.step()?;
            if !has_more && let Some(marker) = self.marker.take() {
                self.select(marker).map_err(|error| error.to_string())?;
            }
            return Ok(None);
        }
        self.sweep().map_err(|error| error.to_string())?;
        if !self.selected.is_empty() || !self.batch.is_empty() {
            return Ok(None);
        }
        // Clearing `corruption` keeps `drop` from requesting another repair.
        if !self.collected.is_unrepaired {
            self.corruption = None;
        }
        Ok(Some(mem::take(&mut self.collected)))
    }

    fn select(&mut self, marker: Marker) -> io::Result<()> {
        self.marks = marker.finish(&mut self.collected)?;
        for number in self.corruption.iter().flat_map(|it| &it.files) {
            // The repair has already copied the live values, so none is left to copy.
            self.marks.remove(number);
        }
        // Marking may have missed live values in a corrupt file, so keep it until it is repaired.
        let mut numbers = mem::take(&mut self.files);
        numbers.retain(|&number| !self.values.is_corrupt(number) || self.is_repaired(number));
        let mut files = Vec::new();
        for number in numbers {
            let file = self.values.describe(number);
            let mut live_bytes = match file.indexes {
                Some(it) if *it.start() >= self.history_start && !self.is_repaired(number) => {
                    file.bytes
                }
                Some(_) | None => {
                    let young = self.young_values(number)?;
                    young.iter().map(|value| u64::from(value.length)).sum()
                }
            };
            let live = self.marks.entry(number).or_default();
            // Keep one mark per value. Sorting puts first the owner that needs it longest.
            live.sort_unstable();
            live.dedup_by_key(|(location, ..)| *location);
            for (_, owner, value) in live {
                live_bytes += u64::from(value.length);
                if *owner == Owner::Snapshot {
                    self.collected.pinned_bytes += u64::from(value.length);
                }
            }
            self.collected.garbage_bytes += file.bytes.saturating_sub(live_bytes);
            files.push(ValueFile::new(number, file.bytes, live_bytes));
        }
        self.selected = self.collection.select(files).into();
        Ok(())
    }

    fn is_repaired(&self, number: u32) -> bool {
        !self.collected.is_unrepaired && self.corruption.iter().any(|it| it.files.contains(&number))
    }

    fn young_values(&self, number: u32) -> io::Result<Vec<ValueRef>> {
        let indexes = self.values.describe(number).indexes;
        if indexes.is_none_or(|it| *it.end() < self.history_start) || self.is_repaired(number) {
            return Ok(Vec::new());
        }
        let mut values = self.values.contents(number).inspect_err(|error| {
            if is_corruption(error) {
                self.values.note_corrupt_file(number);
            }
        })?;
        values.retain(|value| value.index() >= self.history_start);
        Ok(values)
    }

    /// The bytes of the copies in the unfinished batch.
    fn written(&self) -> u64 {
        self.writers.iter().map(Writer::written).sum()
    }

    fn sweep(&mut self) -> io::Result<()> {
        // Once a batch is durable, all of its files are deleted before the next batch begins.
        let is_copying = self.batch.is_empty() || self.written() > 0;
        if let Some(file) = is_copying.then(|| self.selected.pop_front()).flatten() {
            let young = self.young_values(file.number)?;
            let marks = self.marks.entry(file.number).or_default();
            for value in young {
                // A value that is located in another file is a duplicate here.
                let location = self
                    .values
                    .locate(&value)?
                    .filter(|it| it.file == file.number);
                marks.extend(location.map(|at| (at, Owner::History, value)));
            }
            marks.sort_unstable();
            // An open reader would keep the space of a deleted file in use.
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
            assert_eq!(
                self.written(),
                0,
                "deletes a file whose copies are not durable"
            );
            let (was_corrupt, collected) = (self.is_repaired(file.number), &mut self.collected);
            let marks = self.marks.remove(&file.number).unwrap_or_default();
            let copied = Vec::from_iter(marks.into_iter().map(|(.., reference)| reference));
            if self
                .values
                .remove(file.number, &copied, &self.older_views)?
            {
                collected.repaired_files += u64::from(was_corrupt);
                collected.deleted_bytes += file.bytes;
                collected.garbage_bytes -= file.bytes.saturating_sub(file.live_bytes);
            } else {
                collected.kept_files += 1;
            }
        }
        Ok(())
    }

    fn check_invariants(&self) {
        let pending = self.selected.iter().chain(&self.batch);
        let numbers = BTreeSet::from_iter(pending.clone().map(|file| file.number));
        assert_eq!(numbers.len(), pending.count(), "a file is selected twice");
        assert!(
            self.marker.is_none() || numbers.is_empty(),
            "sweeps before all is marked"
        );
        assert!(
            self.written() == 0 || self.written() < self.batch_bytes && !self.selected.is_empty(),
            "a batch is not finished"
        );
        for file in &self.selected {
            assert!(file.live_bytes <= file.bytes, "a value is counted twice");
            let marks = self.marks.get(&file.number).map_or(&[][..], Vec::as_slice);
            assert!(
                marks.is_sorted_by(|a, b| a.0 < b.0),
                "a value would be copied twice"
            );
            for (location, _, value) in marks {
                assert_eq!(location.file, file.number, "a mark is for another file");
                assert!(
                    value.index() < self.history_start,
                    "marks grow with history"
                );
            }
        }
        if self.collection == Collection::Complete && self.marker.is_none() {
            let pending = self.selected.iter().chain(&self.batch);
            let garbage: u64 = pending.map(|file| file.bytes - file.live_bytes).sum();
            assert!(
                self.collected.garbage_bytes == garbage || self.collected.kept_files > 0,
                "a purge leaves garbage"
            );
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // The repair did not finish, so request another. Corrupt files are still on record.
        if self.corruption.iter().any(|it| it.is_history_suspect) {
            self.values.suspect_history();
        }
        if self.corruption.iter().any(|it| it.are_rows_suspect) {
            self.values.suspect_rows();
        }
        self.values.end_collection();
    }
}

#[cfg(test)]
mod tests;

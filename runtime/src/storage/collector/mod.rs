//! Collects the garbage in the value files, on its own thread.
//!
//! It *marks* the values that one checkpoint refers to, copies those out of the files that core's
//! [`Collection`] selects, and deletes these files. Later checkpoints continue meanwhile. Their new
//! values go to other files, and [`Values`] keeps any existing one that they refer to.

mod repair;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle};

use quorate_core::space::{Collection, ValueFile};
use quorate_core::store::RowKey;

use crate::storage::files::Directory;
use crate::storage::history;
use crate::storage::snapshot_source::LiveValues;
use crate::storage::tables::{Tables, View};
use crate::storage::values::packed::{Kind, Packed};
use crate::storage::values::{Location, Reader, ValueRef, Values, Writer};
use repair::Repair;

/// The live values of each file, with duplicates.
type Marks = BTreeMap<u32, Vec<(Location, ValueRef)>>;

/// The result of a collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Collected {
    pub(crate) copied_bytes: u64,
    pub(crate) deleted_bytes: u64,
    /// The selected files that had to stay, because a checkpoint referred to their garbage again.
    pub(crate) kept_files: usize,
}

/// A collection in progress. Dropping it cancels the collection, and waits for its thread.
pub(crate) struct Collector {
    thread: Option<JoinHandle<Result<Collected, String>>>,
    is_canceled: Arc<AtomicBool>,
}

struct Job {
    values: Arc<Values>,
    is_canceled: Arc<AtomicBool>,
    batch_bytes: u64,
    /// The corrupt value files, if the collection also has to check history and repair.
    corrupt_files: Option<BTreeSet<u32>>,
    live_values: LiveValues,
}

impl Collector {
    /// Starts a collection for the checkpoint in `tables`. The copies take about `batch_bytes` of
    /// disk space before the originals are deleted.
    ///
    /// No checkpoint or other collection may be in progress, and no earlier view may be open.
    pub(crate) fn start(
        collection: Collection,
        tables: &Tables,
        history: Directory,
        batch_bytes: u64,
        live_values: LiveValues,
    ) -> io::Result<Self> {
        let is_canceled = Arc::new(AtomicBool::new(false));
        let job = Job {
            values: Arc::clone(tables.values()),
            is_canceled: Arc::clone(&is_canceled),
            batch_bytes,
            corrupt_files: tables.values().take_corruption(),
            live_values,
        };
        let (files, view) = (job.values.begin_collection(), tables.view());
        let thread = Builder::new().name("quorate-collect".to_owned());
        let thread = thread.spawn(move || job.run(collection, files, view, &history))?;
        Ok(Self {
            thread: Some(thread),
            is_canceled,
        })
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Waits for the result.
    pub(crate) fn join(mut self) -> Result<Collected, String> {
        let joined = self.thread.take().and_then(|thread| thread.join().ok());
        joined.unwrap_or_else(|| Err("the collector thread panicked".to_owned()))
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.is_canceled.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Job {
    fn run(
        mut self,
        collection: Collection,
        mut files: BTreeMap<u32, u64>,
        view: View,
        history: &Directory,
    ) -> Result<Collected, String> {
        let corrupt = self.corrupt_files.as_ref();
        let mut repair = corrupt.map(|it| Repair::new(&self.values, it, &self.live_values));
        let mut marks = self.mark(view, history, repair.as_mut())?;
        let is_repaired = repair.map_or(Ok(true), Repair::finish);
        let is_repaired = is_repaired.map_err(|error| error.to_string())?;
        for number in corrupt.into_iter().flatten() {
            // A file without marks is deleted.
            marks.remove(number);
            if !is_repaired {
                files.remove(number);
            }
        }
        if is_repaired {
            self.corrupt_files = None;
        }
        let swept = self.sweep(collection, &files, marks);
        let collected = swept.map_err(|error| error.to_string())?;
        let unrepaired = "a corrupt value of the last checkpoint is no longer in memory";
        is_repaired.then_some(collected).ok_or(unrepaired.into())
    }

    fn mark(
        &self,
        view: View,
        history: &Directory,
        mut repair: Option<&mut Repair<'_>>,
    ) -> Result<Marks, String> {
        let mut marks = Marks::new();
        let mut mark = |reference| {
            let location = self.values.locate(&reference)?;
            let file = marks.entry(location.file).or_default();
            file.push((location, reference));
            Some(())
        };
        let mut slices = Vec::new();
        for row in view.rows_after(None) {
            if self.is_canceled() || view.blocks_reopening() {
                return Err("the tables are being closed".to_owned());
            }
            let (key, row) = row.map_err(|error| error.what)?;
            if let Some(packed) = Packed::of_row(&key, &row) {
                for reference in packed.references() {
                    mark(reference).ok_or("a row refers to a missing value")?;
                    if let Some(repair) = &mut repair {
                        let saved = repair.save_row_value(&key, reference);
                        saved.map_err(|error| error.to_string())?;
                    }
                }
            } else if Kind::of(&key).is_none()
                && let Some(RowKey::Slice(id)) = RowKey::decode(&key)
            {
                slices.push(id);
            }
        }
        drop(view);
        for id in slices {
            if self.is_canceled() {
                return Err("the tables are being closed".to_owned());
            }
            if let Some(repair) = &mut repair {
                (repair.save_slice(history, id)).map_err(|error| error.to_string())?;
            }
            for reference in history::references(history, id).map_err(|e| e.to_string())? {
                // A slice that is marked as lost may refer to values that are gone.
                let _ = mark(reference);
            }
        }
        Ok(marks)
    }

    fn sweep(
        &self,
        collection: Collection,
        files: &BTreeMap<u32, u64>,
        mut marks: Marks,
    ) -> io::Result<Collected> {
        let files = files.iter().map(|(number, bytes)| {
            let live = marks.entry(*number).or_default();
            live.sort_unstable();
            live.dedup();
            let lengths = live.iter().map(|(_, value)| u64::from(value.length));
            ValueFile::new(*number, *bytes, lengths.sum())
        });
        let mut selected = collection.select(files.collect()).into_iter().peekable();
        let (mut writer, mut batch) = (Writer::new(&self.values), Vec::new());
        let mut collected = Collected::default();
        while let Some(file) = selected.next() {
            if self.is_canceled() {
                return Err(io::Error::other("the tables are being closed"));
            }
            // An open reader would keep the space of a deleted file in use.
            let mut reader = Reader::sequential(&self.values);
            for (_, reference) in marks.remove(&file.number).unwrap_or_default() {
                writer.append(reference, reader.read(&reference)?);
            }
            drop(reader);
            batch.push(file);
            if (1..self.batch_bytes).contains(&writer.written()) && selected.peek().is_some() {
                continue;
            }
            let full = mem::replace(&mut writer, Writer::new(&self.values));
            collected.copied_bytes += full.finish()?;
            for file in batch.drain(..) {
                match self.values.remove(file.number)? {
                    true => collected.deleted_bytes += file.bytes,
                    false => collected.kept_files += 1,
                }
            }
        }
        Ok(collected)
    }

    fn is_canceled(&self) -> bool {
        self.is_canceled.load(Ordering::Relaxed)
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if self.corrupt_files.is_some() {
            self.values.note_corruption(None);
        }
        self.values.end_collection();
    }
}

#[cfg(test)]
mod tests;

//! Pins a checkpoint (its tables and history slices) and reads it as snapshot frames.

use std::collections::VecDeque;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use fjall::Slice;
use quorate_core::LogId;
use quorate_core::snapshot::{CheckpointReader, Framer, SliceFile, SnapshotFrame, SnapshotHeader};
use quorate_core::store::{Changes, SliceInfo, Store, Value};
use quorate_core::wal::{Files, slice};

use crate::storage::files::Directory;
use crate::storage::history::{self, lost_marker};
use crate::storage::tables::{View, ViewRows};
use crate::storage::values;
use crate::storage::values::packed::Packed;

/// The limits on the rows whose values are looked up in memory together.
const BATCH_ROWS: usize = 256;
const BATCH_BYTES: usize = 4 << 20;

/// Looks up the current values of rows, given their keys. Most are still those of the checkpoint,
/// and each would cost a random read from the value files.
pub(crate) struct LiveValues(pub(crate) Box<Lookup>);

type Lookup = dyn Fn(Vec<Slice>) -> Option<Vec<Option<Value>>> + Send + Sync;

impl std::fmt::Debug for LiveValues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LiveValues")
    }
}

/// A checkpoint's last entry, state hash and history slices.
#[derive(Clone, Debug)]
pub(crate) struct Summary {
    last: LogId,
    hash: u128,
    slices: Vec<Arc<SliceInfo>>,
}

impl Summary {
    /// The last entry it contains.
    pub(crate) const fn last(&self) -> LogId {
        self.last
    }

    /// The history slices that it lists, oldest first.
    pub(crate) fn slices(&self) -> &[Arc<SliceInfo>] {
        &self.slices
    }
}

impl From<&Store> for Summary {
    fn from(store: &Store) -> Self {
        Self {
            last: store.applied(),
            hash: store.hash(),
            slices: store.slices().cloned().collect(),
        }
    }
}

impl From<&Changes> for Summary {
    fn from(changes: &Changes) -> Self {
        Self {
            last: changes.applied,
            hash: changes.hash,
            slices: changes.slices.clone(),
        }
    }
}

/// A pinned checkpoint to be sent as a snapshot. Reading it blocks.
#[derive(Debug)]
pub(crate) struct SnapshotSource {
    header: SnapshotHeader,
    /// The slices, kept open so that they stay readable if a later checkpoint removes them.
    files: Vec<Option<OpenSlice>>,
    view: View,
    live_values: Option<LiveValues>,
}

#[derive(Debug)]
struct OpenSlice {
    file: File,
    is_packed: bool,
}

impl SnapshotSource {
    /// Pins the checkpoint `summary`, of which `view` must be a view.
    ///
    /// # Errors
    ///
    /// A slice file cannot be opened.
    pub(crate) fn open(summary: &Summary, view: View, history: &Directory) -> Result<Self, String> {
        let mut slices = Vec::new();
        let mut files = Vec::new();
        for info in &summary.slices {
            let name = slice::file_name(info.id);
            let path = history.path().join(&name);
            let opened = File::open(&path).and_then(|file| {
                let unpacked = history::unpacked_length(&file, info.id)?;
                let (bytes, is_packed) = (file.metadata()?.len(), unpacked.is_some());
                Ok((unpacked.unwrap_or(bytes), OpenSlice { file, is_packed }))
            });
            let (bytes, file) = match opened {
                // The slice is marked `.lost`, so its file may be corrupt.
                Ok(_) if history.len(&lost_marker(&name)).is_ok() => (None, None),
                Ok((bytes, file)) => (Some(bytes), Some(file)),
                // It was evicted or marked `.lost`; otherwise the member would not have started.
                Err(error) if error.kind() == ErrorKind::NotFound => (None, None),
                Err(error) => return Err(format!("{}: {error}", path.display())),
            };
            slices.push(SliceFile { id: info.id, bytes });
            files.push(file);
        }
        let header = SnapshotHeader {
            last: summary.last,
            hash: summary.hash,
            slices,
        };
        Ok(Self {
            header,
            files,
            view,
            live_values: None,
        })
    }

    pub(crate) fn with_live_values(mut self, live_values: LiveValues) -> Self {
        self.live_values = Some(live_values);
        self
    }

    /// Makes the next collection check the history, so that a later snapshot leaves out what is
    /// corrupt.
    pub(crate) fn note_corruption(&self) {
        self.view.values().note_corruption(None);
    }

    /// Fails if the checkpoint thread waits for this view to be dropped.
    pub(crate) fn check_view(&self) -> Result<(), String> {
        match self.view.blocks_reopening() {
            true => Err("the tables must be rewritten, for disk space or a purge".to_owned()),
            false => Ok(()),
        }
    }

    pub(crate) const fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// Reads the checkpoint as the frames that `framer` produces. Ends after `End`, or after an
    /// error.
    pub(crate) fn frames(
        &self,
        mut framer: Framer,
    ) -> impl Iterator<Item = Result<SnapshotFrame, String>> {
        let mut reader = Reader {
            source: self,
            rows: None,
            batch: VecDeque::new(),
            row: Vec::new(),
            values: values::Reader::new(self.view.values()),
            unpacking: None,
        };
        std::iter::from_fn(move || framer.next_frame(&self.header, &mut reader))
    }
}

struct Reader<'a> {
    source: &'a SnapshotSource,
    rows: Option<ViewRows>,
    /// The next rows as they are stored, each with its key's value in memory.
    batch: VecDeque<(Slice, Slice, Option<Value>)>,
    row: Vec<u8>,
    values: values::Reader<'a>,
    unpacking: Option<Unpacking>,
}

/// The rest of a packed slice, from `offset` in its unpacked file.
struct Unpacking {
    position: usize,
    offset: u64,
    bytes: Vec<u8>,
    pieces: Box<dyn Iterator<Item = Vec<u8>>>,
}

impl Reader<'_> {
    fn read_batch(&mut self, after: Option<&[u8]>) -> Result<(), String> {
        let view = &self.source.view;
        let rows = self.rows.get_or_insert_with(|| view.rows_after(after));
        let (mut bytes, mut packed) = (0, Vec::new());
        while self.batch.len() < BATCH_ROWS
            && bytes < BATCH_BYTES
            && let Some(row) = rows.next()
        {
            let (key, row) = row.map_err(|error| error.what)?;
            bytes += key.len() + row.len();
            if let Some(row) = Packed::of_row(&key, &row) {
                bytes += row.references().map(|it| it.length as usize).sum::<usize>();
                packed.push(self.batch.len());
            }
            self.batch.push_back((key, row, None));
        }
        if let Some(lookup) = &self.source.live_values
            && !packed.is_empty()
            && let Some(found) =
                lookup.0(packed.iter().map(|at| self.batch[*at].0.clone()).collect())
        {
            for (at, value) in packed.into_iter().zip(found) {
                self.batch[at].2 = value;
            }
        }
        Ok(())
    }

    fn read_packed(
        &mut self,
        position: usize,
        file: &File,
        offset: u64,
        length: usize,
    ) -> Result<Vec<u8>, String> {
        let current = self.unpacking.take();
        let mut rest = match current.filter(|it| it.position == position && it.offset <= offset) {
            Some(rest) => rest,
            None => {
                let id = self.source.header.slices[position].id;
                let values = Arc::clone(self.source.view.values());
                Unpacking {
                    position,
                    offset: 0,
                    bytes: Vec::new(),
                    pieces: Box::new(history::unpack(file, id, values)?),
                }
            }
        };
        loop {
            let skipped = usize::try_from(offset - rest.offset).unwrap_or(usize::MAX);
            rest.offset += rest.bytes.drain(..skipped.min(rest.bytes.len())).len() as u64;
            if let Some(chunk) = rest.bytes.get(..length).map(<[u8]>::to_vec) {
                self.unpacking = Some(rest);
                return Ok(chunk);
            }
            rest.bytes
                .extend(rest.pieces.next().ok_or("a value cannot be read")?);
        }
    }
}

impl CheckpointReader for Reader<'_> {
    fn read_slice(&mut self, position: usize, offset: u64, length: usize) -> Result<Value, String> {
        self.source.check_view()?;
        let file = self.source.files.get(position).and_then(Option::as_ref);
        let file = file.ok_or_else(|| format!("there is no slice {position}"))?;
        let chunk = match file.is_packed {
            true => self.read_packed(position, &file.file, offset, length),
            false => {
                let mut chunk = vec![0; length];
                let read = file.file.read_exact_at(&mut chunk, offset);
                read.map(|()| chunk).map_err(|error| error.to_string())
            }
        };
        let chunk = chunk.inspect_err(|_| self.source.note_corruption());
        let chunk = chunk.map_err(|error| format!("slice {position}: {error}"))?;
        Ok(Value::new(&chunk))
    }

    fn next_row(&mut self, after: Option<&[u8]>) -> Result<Option<(Value, Value)>, String> {
        self.source.check_view()?;
        if self.batch.is_empty() {
            self.read_batch(after)?;
        }
        let Some((key, row, live)) = self.batch.pop_front() else {
            return Ok(None);
        };
        let Some(packed) = Packed::of_row(&key, &row) else {
            return Ok(Some((Value::new(&key), Value::new(&row))));
        };
        let unpacked = packed.unpack(&mut self.row, |reference, row| {
            row.extend_from_slice(match live.as_deref().filter(|it| reference.matches(it)) {
                Some(value) => value,
                None => self.values.read(reference)?,
            });
            Ok(())
        });
        unpacked.map_err(|error| error.to_string())?;
        Ok(Some((Value::new(&key), Value::new(&self.row))))
    }
}

//! Reads a pinned checkpoint as snapshot frames.
//!
//! Before cluster format 6, packed rows and slices are sent with their values filled in. A
//! collection deletes unused values, so it must know the pinned checkpoints.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use quorate_core::LogId;
use quorate_core::membership::ClusterFormat;
use quorate_core::snapshot::{
    CheckpointReader, Framer, Packing, SliceFile, SnapshotFrame, SnapshotHeader,
};
use quorate_core::store::{Changes, SliceInfo, Store, Value, ValueId, ValueRef};

use super::value_list::ValueList;
use crate::disk::read_range;
use crate::files::Directory;
use crate::history::{self, OpenSlice};
use crate::rows::{Bytes, RowIterator};
use crate::sync::lock;
use crate::tables::View;
use crate::values;
use crate::values::packed::Packed;

/// The limit on the rows whose values are looked up in memory together.
const BATCH_BYTES: usize = 4 << 20;

/// Looks up [`Store::values_of_row`] in memory for each of these keys; `None` if the store is
/// unavailable. Most keys have not changed since the checkpoint, so this saves a random read from a
/// value file for each of them.
pub type Lookup<'a> = dyn Fn(Vec<Bytes>) -> Option<Vec<Vec<Value>>> + 'a;

/// A [`Lookup`] that any thread can call.
pub type SharedLookup = dyn Fn(Vec<Bytes>) -> Option<Vec<Vec<Value>>> + Send + Sync;

/// A checkpoint's last entry, state hash and history slices.
#[derive(Clone, Debug)]
pub struct Summary {
    last: LogId,
    hash: u128,
    slices: Vec<Arc<SliceInfo>>,
}

impl Summary {
    /// The last entry it contains.
    pub const fn last(&self) -> LogId {
        self.last
    }

    /// The history slices that it lists, oldest first.
    pub fn slices(&self) -> &[Arc<SliceInfo>] {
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
pub struct SnapshotSource {
    header: SnapshotHeader,
    /// The file of each slice in `header`; `None` if it is missing or marked as lost.
    pub(crate) files: Vec<Option<OpenSlice>>,
    pub(crate) view: View,
    sent: Mutex<Sent>,
    /// Set when reading fails, or the receiver finds the snapshot corrupt.
    pub(crate) is_unreadable: Arc<AtomicBool>,
    pub(crate) log_writes: Arc<AtomicU64>,
}

/// How far a snapshot has been read. A garbage collection may free the values before this point.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sent {
    /// The number of slices that were read in full.
    pub(crate) slices: usize,
    /// The key of the last row that was read.
    pub(crate) key: Option<Value>,
}

/// The snapshots that are being sent, whose values a garbage collection must keep.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pins(Arc<Mutex<Vec<Weak<SnapshotSource>>>>);

impl Pins {
    pub(crate) fn add(&self, source: &Arc<SnapshotSource>) {
        let mut pins = lock(&self.0);
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(source));
    }

    pub(crate) fn sources(&self) -> Vec<Arc<SnapshotSource>> {
        lock(&self.0).iter().filter_map(Weak::upgrade).collect()
    }

    /// `last` is the last entry of the current checkpoint.
    pub(crate) fn check_invariants(&self, last: LogId) {
        for source in self.sources() {
            let (header, sent) = (&source.header, source.sent());
            assert!(header.last <= last, "a snapshot is ahead of the checkpoint");
            let open = source
                .files
                .iter()
                .map(|it| Some(it.as_ref()?.unpacked_bytes));
            let announced = header.slices.iter().map(|slice| slice.bytes);
            assert!(
                open.eq(announced),
                "a snapshot announces other slices than it holds"
            );
            assert!(
                sent.slices <= source.files.len(),
                "sent more slices than there are"
            );
            assert!(
                sent.key.is_none() || sent.slices == source.files.len(),
                "sent rows before the last slice"
            );
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.0).iter().all(|pin| pin.strong_count() == 0)
    }
}

impl SnapshotSource {
    /// Pins the checkpoint `summary`, of which `view` must be a view. The snapshot leaves out the
    /// slices that this member has evicted or lost.
    ///
    /// # Errors
    ///
    /// A slice file cannot be opened.
    pub fn open(summary: &Summary, view: View, history: &Directory) -> Result<Self, String> {
        let (mut slices, mut files) = (Vec::new(), Vec::new());
        for info in &summary.slices {
            let file = history::open(history, info.id).map_err(|error| {
                view.values().suspect_history();
                format!("slice {} in {}: {error}", info.id, history.path().display())
            })?;
            let bytes = file.as_ref().map(|file| file.unpacked_bytes);
            slices.push(SliceFile { id: info.id, bytes });
            files.push(file);
        }
        let slice_bytes = files
            .iter()
            .map(|it| it.as_ref().map_or(0, |it| it.file_bytes));
        let header = SnapshotHeader {
            packing: (view.format() >= ClusterFormat::V6).then(|| Packing {
                source: view.values().fingerprint(),
                slice_bytes: slice_bytes.collect(),
            }),
            last: summary.last,
            hash: summary.hash,
            slices,
        };
        Ok(Self {
            header,
            files,
            view,
            sent: Mutex::default(),
            is_unreadable: Arc::default(),
            log_writes: Arc::default(),
        })
    }

    /// Makes the next collection check the history, so that a later snapshot leaves out what is
    /// corrupt. The replica learns that this one was unreadable.
    pub fn note_corruption(&self) {
        self.is_unreadable.store(true, Ordering::Relaxed);
        self.view.values().suspect_history();
    }

    /// Fails if the checkpoint thread waits for this view to be dropped. The caller then aborts the
    /// transfer.
    pub fn check_view(&self) -> Result<(), String> {
        match self.view.blocks_reopening() {
            true => Err("the tables must be rewritten, for disk space or a purge".to_owned()),
            false => Ok(()),
        }
    }

    /// Describes the snapshot.
    #[must_use]
    pub const fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// The number of this member's writes to its WAL.
    #[must_use]
    pub fn log_writes(&self) -> u64 {
        self.log_writes.load(Ordering::Relaxed)
    }

    fn to_unpack<'a>(&self, key: &[u8], row: &'a [u8]) -> Option<Packed<'a>> {
        self.header
            .packing
            .is_none()
            .then(|| Packed::of_row(key, row))?
    }

    pub(crate) fn sent(&self) -> Sent {
        lock(&self.sent).clone()
    }
}

/// Reads a pinned checkpoint as the frames of one stream.
pub struct FrameReader {
    framer: Framer,
    position: Position,
}

struct Position {
    source: Arc<SnapshotSource>,
    rows: Option<RowIterator>,
    /// The next rows: the key, the row as stored, and the values that the store has for it now.
    batch: VecDeque<(Bytes, Bytes, Vec<Value>)>,
    row: Vec<u8>,
    unpacking: Option<Unpacking>,
    unsent_values: Option<ValueList>,
}

/// A packed slice that is being unpacked, piece by piece.
struct Unpacking {
    /// The slice's position in the snapshot.
    position: usize,
    /// The offset of `bytes` in the unpacked file.
    offset: u64,
    bytes: Vec<u8>,
    pieces: Box<dyn Iterator<Item = Vec<u8>>>,
}

impl FrameReader {
    /// Reads the frames that `framer` produces.
    #[must_use]
    pub fn new(source: Arc<SnapshotSource>, framer: Framer) -> Self {
        *lock(&source.sent) = Sent::default();
        let position = Position {
            source,
            rows: None,
            batch: VecDeque::new(),
            row: Vec::new(),
            unpacking: None,
            unsent_values: None,
        };
        Self { framer, position }
    }

    /// The next frame; `None` after `End` or an error.
    pub fn next_frame(&mut self, lookup: &Lookup<'_>) -> Option<Result<SnapshotFrame, String>> {
        let source = Arc::clone(&self.position.source);
        let mut reader = Reader {
            position: &mut self.position,
            source: &source,
            values: values::Reader::new(source.view.values()),
            lookup,
        };
        let frame = self.framer.next_frame(&source.header, &mut reader)?;
        if frame.is_err() && source.check_view().is_ok() {
            source.note_corruption();
        }
        let mut sent = lock(&source.sent);
        // Slices are sent in order, and then the rows. So a frame of the slice at position `place`
        // means that `place` slices are complete, and a frame of rows means that all are.
        if let Ok(SnapshotFrame::Slice { place, .. }) = &frame {
            sent.slices = *place as usize;
        } else if let Ok(SnapshotFrame::Rows(rows)) = &frame {
            sent.slices = source.files.len();
            sent.key = rows.last().map(|(key, _)| key.clone());
        }
        Some(frame)
    }
}

impl fmt::Debug for FrameReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.framer.fmt(f)
    }
}

struct Reader<'a> {
    position: &'a mut Position,
    source: &'a SnapshotSource,
    values: values::Reader<'a>,
    lookup: &'a Lookup<'a>,
}

impl Reader<'_> {
    fn read_batch(&mut self, after: Option<&[u8]>) -> Result<(), String> {
        let (view, Position { rows, batch, .. }) = (&self.source.view, &mut *self.position);
        let rows = rows.get_or_insert_with(|| view.rows_after(after));
        let (mut bytes, mut packed) = (0, Vec::new());
        while batch.len() < view.values().disk().limits().step_rows
            && bytes < BATCH_BYTES
            && let Some(row) = rows.next()
        {
            let (key, row) = row.map_err(|error| error.what)?;
            bytes += key.len() + row.len();
            if let Some(row) = self.source.to_unpack(&key, &row) {
                bytes += row.references().map(|it| it.length as usize).sum::<usize>();
                packed.push(batch.len());
            }
            batch.push_back((key, row, Vec::new()));
        }
        if !packed.is_empty()
            && let Some(found) =
                (self.lookup)(packed.iter().map(|at| batch[*at].0.clone()).collect())
        {
            for (at, values) in packed.into_iter().zip(found) {
                batch[at].2 = values;
            }
        }
        Ok(())
    }

    /// Reads `length` bytes at `offset` of a packed slice's unpacked file. It continues the
    /// previous call's unpacking, unless that is for another slice or already past `offset`.
    fn read_packed(
        &mut self,
        position: usize,
        slice: &OpenSlice,
        offset: u64,
        length: usize,
    ) -> Result<Vec<u8>, String> {
        let current = self.position.unpacking.take();
        let mut rest = match current.filter(|it| it.position == position && it.offset <= offset) {
            Some(rest) => rest,
            None => Unpacking {
                position,
                offset: 0,
                bytes: Vec::new(),
                pieces: Box::new(slice.unpack(Arc::clone(self.source.view.values()))?),
            },
        };
        loop {
            let skipped = usize::try_from(offset - rest.offset).unwrap_or(usize::MAX);
            rest.offset += rest.bytes.drain(..skipped.min(rest.bytes.len())).len() as u64;
            if let Some(chunk) = rest.bytes.get(..length).map(<[u8]>::to_vec) {
                self.position.unpacking = Some(rest);
                return Ok(chunk);
            }
            rest.bytes
                .extend(rest.pieces.next().ok_or("a value cannot be read")?);
        }
    }
}

impl CheckpointReader for Reader<'_> {
    fn next_values(
        &mut self,
        after: Option<ValueId>,
        have: &[u32],
        bytes: usize,
    ) -> Result<Vec<(ValueRef, Value)>, String> {
        self.source.check_view()?;
        let mut unsent = match self.position.unsent_values.take() {
            Some(unsent) => unsent,
            None => ValueList::of(self.source, have, after)?,
        };
        let values = unsent.read_next(self.source.view.values(), bytes)?;
        self.position.unsent_values = (!values.is_empty()).then_some(unsent);
        Ok(values)
    }

    fn read_slice(&mut self, position: usize, offset: u64, length: usize) -> Result<Value, String> {
        self.source.check_view()?;
        let slice = self.source.files.get(position).and_then(Option::as_ref);
        let slice = slice.ok_or_else(|| format!("there is no slice {position}"))?;
        let chunk = match slice.is_packed && self.source.header.packing.is_none() {
            true => self.read_packed(position, slice, offset, length),
            false => read_range(&*slice.file, offset..offset + length as u64)
                .map_err(|error| error.to_string()),
        };
        let chunk = chunk.map_err(|error| format!("slice {position}: {error}"))?;
        Ok(Value::new(&chunk))
    }

    fn next_row(&mut self, after: Option<&[u8]>) -> Result<Option<(Value, Value)>, String> {
        self.source.check_view()?;
        if self.position.batch.is_empty() {
            self.read_batch(after)?;
        }
        let Some((key, row, live)) = self.position.batch.pop_front() else {
            return Ok(None);
        };
        let Some(packed) = self.source.to_unpack(&key, &row) else {
            return Ok(Some((Value::new(&key), Value::new(&row))));
        };
        let unpacked = packed.unpack(&mut self.position.row, |reference, row| {
            // Use the value in memory if it is still the checkpoint's, or else read the file.
            row.extend_from_slice(match live.iter().find(|it| reference.matches(it)) {
                Some(value) => value,
                None => self.values.read(reference)?,
            });
            Ok(())
        });
        unpacked.map_err(|error| error.to_string())?;
        Ok(Some((Value::new(&key), Value::new(&self.position.row))))
    }
}

//! A snapshot's data at its sender and at its receiver.
//!
//! A snapshot consists of the rows of a checkpoint (the *tables*), and of the slices that it lists.
//! A *slice* is an immutable file that holds a part of the event history.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;

use quorate_core::snapshot::{
    Assembly, CheckpointReader, Framer, Part, SliceFile, SnapshotFrame, SnapshotHeader,
};
use quorate_core::store::{SliceId, Value};
use quorate_core::wal::{FileError, Files, MemoryFiles, slice};

#[doc(hidden)]
pub use crate::env::compat::Source;
use crate::env::disk::SimFiles;
use crate::env::tables::{Rows, SLICE_PART, Tables, read_slice};
use crate::rng::Draw;

/// A snapshot in transit, or stored beside its receiver's tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotData {
    /// The tables.
    pub tables: Tables,
    /// The files of the slices, by name.
    files: Vec<(String, Vec<u8>)>,
}

impl SnapshotData {
    /// Packs the tables and the history slices that they list.
    ///
    /// # Errors
    /// Fails if a listed slice cannot be read.
    pub fn pack(tables: &Tables, disk: &SimFiles) -> Result<Self, FileError> {
        let read = |&id: &SliceId| {
            let name = slice::file_name(id);
            let length = usize::try_from(disk.len(&name)?).expect("slices are small");
            let mut bytes = vec![0; length];
            disk.read_at(&name, 0, &mut bytes)?;
            Ok((name, bytes))
        };
        Ok(Self {
            tables: tables.clone(),
            files: tables.slices.iter().map(read).collect::<Result<_, _>>()?,
        })
    }

    /// A copy with the files of only these slices.
    pub(crate) fn with_only(&self, slices: &BTreeSet<SliceId>) -> Self {
        let files = self
            .tables
            .slices
            .iter()
            .zip(&self.files)
            .filter(|(id, _)| slices.contains(id));
        Self {
            tables: self.tables.clone(),
            files: files.map(|(_, file)| file.clone()).collect(),
        }
    }

    pub(crate) fn add_files(&mut self, other: Self) {
        self.files.extend(other.files);
    }

    /// The size of the transfer in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let rows: usize = self
            .tables
            .rows
            .iter()
            .map(|(key, row)| key.len() + row.len())
            .sum();
        let files: usize = self.files.iter().map(|(_, bytes)| bytes.len()).sum();
        rows + files
    }

    /// Corrupts the snapshot (fault D14) by removing, truncating or flipping a bit in a slice or
    /// the rows. Returns whether it changed, which an empty one cannot.
    pub fn corrupt(&mut self, draw: &mut Draw) -> bool {
        let before = self.clone();
        if !self.files.is_empty() && draw.percent(40) {
            let position = draw.index(self.files.len());
            let bytes = &mut self.files[position].1;
            match draw.below(3) {
                0 => drop(self.files.remove(position)),
                1 => bytes.truncate(draw.index(bytes.len())),
                _ => flip_bit(bytes, draw),
            }
        } else {
            let rows = Rc::make_mut(&mut self.tables.rows);
            let keys: Vec<Vec<u8>> = rows.keys().cloned().collect();
            if keys.is_empty() {
                return false;
            }
            let key = draw.pick(&keys);
            match draw.below(3) {
                0 => drop(rows.remove(key)),
                1 => drop(rows.split_off(key)),
                _ => flip_bit(rows.get_mut(key).expect("the key exists"), draw),
            }
        }
        *self != before
    }

    /// Writes the slices to the receiver's disk, skipping corrupt ones and those already there.
    ///
    /// # Errors
    /// Fails if the disk is full.
    pub fn unpack(&self, disk: &mut SimFiles) -> Result<(), FileError> {
        for (name, bytes) in &self.files {
            let exists = slice::id_of(name).is_some_and(|id| read_slice(disk, id).is_ok());
            if exists || !is_intact_slice(name, bytes) {
                continue;
            }
            // Write atomically, since a checkpoint may be about to list a slice of that name.
            disk.allocate(SLICE_PART, bytes.len() as u64)?;
            disk.write_at(SLICE_PART, 0, bytes)?;
            disk.sync(SLICE_PART)?;
            disk.rename(SLICE_PART, name)?;
        }
        disk.sync_dir()
    }
}

impl CheckpointReader for &SnapshotData {
    fn read_slice(&mut self, position: usize, offset: u64, length: usize) -> Result<Value, String> {
        let start = usize::try_from(offset).expect("slices are small");
        let file = self.files.get(position);
        file.and_then(|(_, bytes)| bytes.get(start..start + length))
            .map(Value::new)
            .ok_or_else(|| "no such data".into())
    }

    fn next_row(&mut self, after: Option<&[u8]>) -> Result<Option<(Value, Value)>, String> {
        let range = (
            after.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        );
        let row = self.tables.rows.range::<[u8], _>(range).next();
        Ok(row.map(|(key, row)| (Value::new(key), Value::new(row))))
    }
}

/// Whether `bytes` are an intact slice file for `name`.
fn is_intact_slice(name: &str, bytes: &[u8]) -> bool {
    let mut files = MemoryFiles::new();
    files
        .allocate(name, bytes.len() as u64)
        .and_then(|()| files.write_at(name, 0, bytes))
        .is_ok()
        && slice::id_of(name).is_some_and(|id| slice::read(&files, id).is_ok())
}

/// A snapshot as its sender holds it.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub(crate) data: Rc<SnapshotData>,
    pub(crate) header: SnapshotHeader,
}

impl Outgoing {
    /// `hash` is the hash of the store's state. The header lists the `evicted` slices without a
    /// size, so that their data is not sent.
    pub(crate) fn new(data: Rc<SnapshotData>, hash: u128, evicted: &BTreeSet<SliceId>) -> Self {
        let slices = data
            .tables
            .slices
            .iter()
            .zip(&data.files)
            .map(|(&id, (_, bytes))| SliceFile {
                id,
                bytes: (!evicted.contains(&id)).then_some(bytes.len() as u64),
            });
        let header = SnapshotHeader {
            last: data.tables.applied,
            hash,
            slices: slices.collect(),
        };
        Self { data, header }
    }

    /// The next frame of a stream that has not sent its end.
    pub(crate) fn next_frame(&self, framer: &mut Framer) -> Result<SnapshotFrame, String> {
        let frame = framer.next_frame(&self.header, &mut &*self.data);
        frame
            .unwrap_or_else(|| Err("it stops before the end".into()))
            .map_err(|error| format!("cannot send a snapshot: {error}"))
    }
}

/// A partly received snapshot, which is kept if its stream is interrupted.
#[derive(Clone, Debug)]
pub struct Incoming {
    /// The number of the transfer that last delivered a part of it.
    pub transfer: Option<u64>,
    /// Holds the header. Its position is used only by the old API in `compat.rs`.
    pub(crate) assembly: Assembly,
    files: BTreeMap<SliceId, Vec<u8>>,
    /// The slices that are complete.
    complete: BTreeSet<SliceId>,
    rows: Rows,
}

impl Incoming {
    /// Starts receiving a snapshot whose header has been accepted.
    pub(crate) fn for_header(header: SnapshotHeader) -> Self {
        Self::with_assembly(Assembly::new(header, Vec::new()).expect("the header was accepted"))
    }

    pub(crate) const fn with_assembly(assembly: Assembly) -> Self {
        Self {
            transfer: None,
            assembly,
            files: BTreeMap::new(),
            complete: BTreeSet::new(),
            rows: Rows::new(),
        }
    }

    pub(crate) const fn header(&self) -> &SnapshotHeader {
        self.assembly.header()
    }

    /// Whether any data has arrived.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        !self.files.is_empty() || !self.rows.is_empty()
    }

    /// The slices that the snapshot lists. Those already on disk must be kept.
    pub fn slices(&self) -> impl Iterator<Item = SliceId> + '_ {
        let slices = &self.assembly.header().slices;
        slices.iter().map(|slice| slice.id)
    }

    /// Stores a part that a receiver has accepted.
    pub(crate) fn store(&mut self, part: Part) {
        match part {
            Part::Slice { id, bytes, is_last } => {
                self.files.entry(id).or_default().extend_from_slice(&bytes);
                if is_last {
                    self.complete.insert(id);
                }
            }
            Part::Rows(rows) => {
                let rows = rows.into_iter();
                self.rows
                    .extend(rows.map(|(key, row)| (key.to_vec(), row.to_vec())));
            }
            Part::End => {}
        }
    }

    /// The received snapshot.
    #[must_use]
    pub fn into_data(self) -> SnapshotData {
        let tables = Tables {
            applied: self.assembly.header().last,
            slices: self.slices().collect(),
            rows: Rc::new(self.rows),
        };
        // Incomplete slices were never synced.
        let is_complete = |(id, _): &(SliceId, _)| self.complete.contains(id);
        let files = self
            .files
            .into_iter()
            .filter(is_complete)
            .map(|(id, bytes)| (slice::file_name(id), bytes));
        SnapshotData {
            tables,
            files: files.collect(),
        }
    }
}

fn flip_bit(bytes: &mut [u8], draw: &mut Draw) {
    if !bytes.is_empty() {
        bytes[draw.index(bytes.len())] ^= 1 << draw.below(8);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use quorate_core::{ChangeId, Index, LogId, Term, V2Index};

    use super::*;
    use crate::env::disk::Disk;

    fn snapshot_data() -> SnapshotData {
        let slices = [1, 9].map(|revision| ChangeId {
            revision: V2Index(revision),
            sub: 0,
        });
        let rows = (0..200_u8).map(|key| (vec![key], vec![key; 100]));
        let files = slices.map(|id| (slice::file_name(id), vec![7; 5_000]));
        SnapshotData {
            tables: Tables {
                rows: Rc::new(rows.collect()),
                applied: LogId {
                    term: Term(2),
                    index: Index(50),
                },
                slices: slices.into(),
            },
            files: files.into(),
        }
    }

    /// Transfers up to `frames` frames, and returns whether the snapshot is complete.
    fn transfer_frames(source: &mut Source, incoming: &mut Incoming, frames: usize) -> bool {
        (0..frames).any(|_| {
            incoming
                .accept(source.frame())
                .expect("the frame is the expected one")
        })
    }

    #[test]
    fn a_snapshot_arrives_wherever_its_stream_breaks() {
        let sent = Rc::new(snapshot_data());
        let files = SimFiles::new(Rc::new(RefCell::new(Disk::default())));
        for frames in 0.. {
            let mut source = Source::new(sent.clone());
            let incoming_result = Incoming::new(source.header().clone(), &files);
            let mut incoming = incoming_result.expect("a valid header");
            assert!(!incoming.has_begun());
            if transfer_frames(&mut source, &mut incoming, frames) {
                assert!(
                    frames > 10,
                    "the snapshot must have enough frames to interrupt, but has {frames}"
                );
                break;
            }
            let mut source = Source::new(sent.clone());
            source.resume(incoming.assembly().resume());
            assert!(transfer_frames(&mut source, &mut incoming, usize::MAX));
            assert_eq!(
                incoming.into_data(),
                *sent,
                "interrupted after {frames} frames"
            );
        }
    }

    #[test]
    fn a_corrupt_slice_is_not_installed() {
        let mut sent = snapshot_data();
        let id = ChangeId {
            revision: V2Index(1),
            sub: 0,
        };
        let mut memory = MemoryFiles::new();
        slice::write(&mut memory, id, &[b"event"]).expect("the disk has space");
        let name = slice::file_name(id);
        let intact = memory.bytes(&name).to_vec();
        let mut files = SimFiles::new(Rc::new(RefCell::new(Disk::default())));
        for (at, is_installed) in [(Some(40), false), (None, true)] {
            let mut bytes = intact.clone();
            if let Some(at) = at {
                bytes[at] ^= 1;
            }
            sent.files = vec![(name.clone(), bytes)];
            sent.unpack(&mut files).expect("the disk has space");
            assert_eq!(slice::read(&files, id).is_ok(), is_installed);
            assert_eq!(files.len(&name).is_ok(), is_installed);
        }
    }

    #[test]
    fn repeated_or_missing_frames_are_refused() {
        let mut source = Source::new(Rc::new(snapshot_data()));
        let files = SimFiles::new(Rc::new(RefCell::new(Disk::default())));
        let incoming_result = Incoming::new(source.header().clone(), &files);
        let mut incoming = incoming_result.expect("a valid header");
        let first = source.frame();
        assert!(incoming.clone().accept(source.frame()).is_err());
        assert_eq!(incoming.accept(first.clone()), Ok(false));
        assert!(incoming.accept(first).is_err());
    }
}

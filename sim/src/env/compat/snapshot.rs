//! A snapshot of the released `Disk` and `Tables`, at its sender and at its receiver.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;

use quorate_core::snapshot::{
    Assembly, CheckpointReader, Framer, Part, SliceFile, SnapshotFrame, SnapshotHeader,
    SnapshotReply,
};
use quorate_core::store::{SliceId, Store, Value};
use quorate_core::wal::{FileError, Files, MemoryFiles, slice};
use xxhash_rust::xxh3::Xxh3;

use crate::env::disk::SimFiles;
use crate::env::tables::{Rows, SLICE_PART, Tables, read_slice};
use crate::rng::Draw;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotData {
    pub tables: Tables,
    files: Vec<(String, Vec<u8>)>,
}

impl SnapshotData {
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

    pub fn verify(&self, disk: &SimFiles) -> Result<Store, String> {
        let store = Store::load(self.tables.rows.iter()).map_err(|error| error.to_string())?;
        if let Some(info) = store
            .slices()
            .find(|info| read_slice(disk, info.id).is_err())
        {
            return Err(format!("the slice {} cannot be read", info.id));
        }
        Ok(store)
    }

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

fn is_intact_slice(name: &str, bytes: &[u8]) -> bool {
    let mut files = MemoryFiles::new();
    files
        .allocate(name, bytes.len() as u64)
        .and_then(|()| files.write_at(name, 0, bytes))
        .is_ok()
        && slice::id_of(name).is_some_and(|id| slice::read(&files, id).is_ok())
}

#[derive(Clone, Debug)]
pub struct Source {
    data: Rc<SnapshotData>,
    header: SnapshotHeader,
    framer: Framer,
    frame_bytes: usize,
}

impl Source {
    #[must_use]
    pub fn new(data: Rc<SnapshotData>) -> Self {
        let (mut hash, mut bytes) = (Xxh3::new(), 0);
        for (key, row) in data.tables.rows.iter() {
            hash.update(key);
            hash.update(row);
            bytes += key.len() + row.len();
        }
        let mut slices = Vec::new();
        for (&id, (_, file)) in data.tables.slices.iter().zip(&data.files) {
            bytes += file.len();
            let bytes = Some(file.len() as u64);
            slices.push(SliceFile { id, bytes });
        }
        let (last, hash) = (data.tables.applied, hash.digest128());
        let header = SnapshotHeader { last, hash, slices };
        let frame_bytes = (bytes / 30).max(2_048);
        Self {
            framer: Framer::new(header.next(0, &[]), Vec::new(), frame_bytes),
            data,
            header,
            frame_bytes,
        }
    }

    #[must_use]
    pub const fn parcel(&self) -> &Rc<SnapshotData> {
        &self.data
    }

    #[must_use]
    pub const fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    pub fn resume(&mut self, reply: SnapshotReply) {
        let SnapshotReply::From { cursor, have } = reply else {
            panic!("expected a resume position after the header, got {reply:?}");
        };
        self.framer = Framer::new(cursor, have, self.frame_bytes);
    }

    pub fn frame(&mut self) -> SnapshotFrame {
        let frame = self.framer.next_frame(&self.header, &mut &*self.data);
        let frame = frame.expect("frame after the end of the snapshot");
        frame.expect("the snapshot is in memory")
    }
}

#[derive(Clone, Debug)]
pub struct Incoming {
    pub transfer: Option<u64>,
    assembly: Assembly,
    files: BTreeMap<SliceId, Vec<u8>>,
    complete: BTreeSet<SliceId>,
    rows: Rows,
}

impl Incoming {
    pub fn new(header: SnapshotHeader, disk: &SimFiles) -> Result<Self, &'static str> {
        let slices = (0..).zip(&header.slices);
        let present = slices.filter(|(_, slice)| read_slice(disk, slice.id).is_ok());
        let have = present.map(|(place, _)| place).collect();
        Ok(Self {
            transfer: None,
            assembly: Assembly::new(header, have)?,
            files: BTreeMap::new(),
            complete: BTreeSet::new(),
            rows: Rows::new(),
        })
    }

    #[must_use]
    pub const fn assembly(&self) -> &Assembly {
        &self.assembly
    }

    #[must_use]
    pub fn has_begun(&self) -> bool {
        !self.files.is_empty() || !self.rows.is_empty()
    }

    pub fn slices(&self) -> impl Iterator<Item = SliceId> + '_ {
        let slices = &self.assembly.header().slices;
        slices.iter().map(|slice| slice.id)
    }

    pub fn accept(&mut self, frame: SnapshotFrame) -> Result<bool, &'static str> {
        match self.assembly.accept(frame)? {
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
            Part::End => return Ok(true),
        }
        Ok(false)
    }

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

//! Records what injected corruption and read errors have hit at a member, so that the checkers
//! excuse the loss of exactly that history.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use quorate_core::snapshot::SnapshotHeader;
use quorate_core::store::SliceId;
use quorate_core::wal::slice;

use super::{Storage, Storages};
use crate::env::file_system::{FileKind, SimFileSystem};

/// A reference to a value in a value file: the v2 index of its write, its hash and its length.
pub(super) type Reference = (u64, [u8; 8], usize);

#[derive(Clone, Debug, Default)]
pub(super) struct Hits {
    /// The v2 indexes of the values.
    pub(super) values: BTreeSet<u64>,
    /// The slices, each with the values that its intact file referred to.
    pub(super) slices: BTreeMap<SliceId, Vec<u64>>,
}

impl Hits {
    /// Records a fault at `offset` of a file, or in all of it.
    pub(super) fn add(&mut self, path: &Path, intact: &[u8], offset: Option<usize>) {
        if FileKind::of(path) == FileKind::Values {
            self.values.extend(values_hit(intact, offset));
        } else if let Some(id) = path.file_name().and_then(|it| slice::id_of(it.to_str()?)) {
            let values = self.slices.entry(id).or_default();
            values.extend(values_of_slice(id, intact));
        }
    }

    /// Records the slices that refer to a value that was hit. A snapshot may replace their files
    /// before it removes their markers.
    pub(super) fn add_slices_of_values(&mut self, volume: &SimFileSystem) {
        for (path, bytes) in volume.contents(FileKind::History) {
            let id = path.file_name().and_then(|it| slice::id_of(it.to_str()?));
            let values = id.map_or(Vec::new(), |id| values_of_slice(id, &bytes));
            if values.iter().any(|it| self.values.contains(it)) {
                self.add(&path, &bytes, None);
            }
        }
    }

    /// Records the gaps in the history of a snapshot, which its sender's faults have caused. The
    /// oldest slices are no gap, since a sender may evict those.
    pub(super) fn inherit(&mut self, header: &SnapshotHeader) {
        let rest = header.slices.iter().skip_while(|it| it.bytes.is_none());
        for file in rest.filter(|it| it.bytes.is_none()) {
            self.slices.entry(file.id).or_default();
        }
    }
}

impl Storages {
    pub(in crate::world) fn hit_slices_in(
        &self,
        sender: usize,
        header: &SnapshotHeader,
    ) -> Vec<SliceId> {
        let hit = self[sender].hits().slices;
        let sent = header.slices.iter().filter(|it| it.bytes.is_some());
        sent.map(|it| it.id)
            .filter(|id| hit.contains_key(id))
            .collect()
    }

    /// Counts what may keep a member from reading a snapshot that it has pinned before: a failed
    /// operation, or the replacement of its files by another snapshot.
    pub(in crate::world) fn disruptions(&self, node_index: usize) -> u64 {
        self[node_index].files.failures() + self[node_index].running().installed_snapshots
    }

    /// Whether a fault may have destroyed a part of this snapshot at its sender.
    pub(in crate::world) fn is_snapshot_hit(&self, sender: usize, header: &SnapshotHeader) -> bool {
        self.unrepaired == Some(sender)
            || !self[sender].hits().values.is_empty()
            || !self.hit_slices_in(sender, header).is_empty()
    }
}

impl Storage {
    /// Whether its running member has found that a value is lost.
    pub(in crate::world) fn has_lost_values(&self) -> bool {
        self.running().has_lost_values
    }

    /// The injected corruption, and the files of which a read has failed.
    pub(super) fn hits(&self) -> Hits {
        let mut hits = self.hits.clone();
        for (path, bytes) in self.files.failed_reads() {
            hits.add(&path, &bytes, None);
        }
        hits
    }

    pub(super) fn is_slice_hit(&self, id: SliceId) -> bool {
        self.is_slice_hit_in(&self.files, id)
    }

    pub(super) fn is_slice_hit_in(&self, volume: &SimFileSystem, id: SliceId) -> bool {
        let hits = self.hits();
        let mut values = values_of_stored_slice(volume, id).into_iter();
        hits.slices.contains_key(&id) || values.any(|it| hits.values.contains(&it))
    }
}

pub(super) fn values_of_stored_slice(volume: &SimFileSystem, id: SliceId) -> Vec<u64> {
    let files = [FileKind::History, FileKind::Incoming].map(|kind| volume.contents(kind));
    (files.into_iter().flatten())
        .filter(|(path, _)| path.ends_with(slice::file_name(id)))
        .flat_map(|(_, bytes)| values_of_slice(id, &bytes))
        .collect()
}

fn values_of_slice(id: SliceId, file: &[u8]) -> Vec<u64> {
    let records = slice::parse(id, file).unwrap_or_default();
    records.iter().flat_map(|it| values_of_row(it)).collect()
}

/// The v2 indexes of the values that a stored row refers to, if it is packed.
pub(super) fn values_of_row(row: &[u8]) -> Vec<u64> {
    let list = row.strip_prefix(&[0x80, 0]);
    let list = list.and_then(|it| postcard::from_bytes::<Vec<(usize, Reference)>>(it).ok());
    let references = list.into_iter().flatten();
    references.map(|(_, (index, ..))| index).collect()
}

/// The v2 index and the byte range of each value in a value file. The file ends with a list of its
/// values, and a 16-byte trailer that starts with the list's length. A corrupt list gives nothing.
pub(super) fn values_in(file: &[u8]) -> Vec<(u64, Range<usize>)> {
    let contents = || {
        let (rest, trailer) = file.split_last_chunk::<16>()?;
        let length = u32::from_le_bytes(*trailer.first_chunk()?) as usize;
        postcard::from_bytes::<Vec<Reference>>(&rest[rest.len().checked_sub(length)?..]).ok()
    };
    let mut end = 0_usize;
    let locate = |(index, _, length): Reference| {
        let start = end;
        end = end.saturating_add(length);
        (index, start..end)
    };
    contents().into_iter().flatten().map(locate).collect()
}

/// The v2 indexes of the values that a fault at `offset` of a value file destroys. That is all of
/// them if the file is gone, or the fault is in its list of values.
pub(super) fn values_hit(intact: &[u8], offset: Option<usize>) -> Vec<u64> {
    let values = values_in(intact);
    let is_hit = |(_, range): &&(u64, Range<usize>)| offset.is_some_and(|at| range.contains(&at));
    match values.iter().find(is_hit) {
        Some((index, _)) => vec![*index],
        None => values.iter().map(|(index, _)| *index).collect(),
    }
}

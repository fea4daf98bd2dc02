//! Builds and verifies new tables from a snapshot. This blocks.
//!
//! The rows go to a new generation of tables, and the slices wait in the directory `incoming` until
//! the snapshot is installed.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use quorate_core::snapshot::{Part, SnapshotHeader, SnapshotRefusal};
use quorate_core::space::Eviction;
use quorate_core::store::{SliceId, SliceSum, Store, Value};
use quorate_core::wal::{Files as _, slice};

use crate::disk::{Disk, File, Mode, unless_missing};
use crate::files::Directory;
use crate::history::{self, SliceFiles, index};
use crate::layout::Layout;
use crate::load::load;
use crate::rows::{Change, TablesError};
use crate::tables::Tables;
use crate::values::Writer;

type Parts<'a> = dyn Iterator<Item = Part> + 'a;

#[derive(Debug)]
pub(super) struct Builder<'a> {
    layout: &'a Layout,
    pub(super) tables: PathBuf,
    pub(super) incoming: Directory,
}

/// A verified snapshot that is not installed yet.
#[derive(Debug)]
pub struct VerifiedSnapshot {
    pub(super) store: Box<Store>,
    pub(super) tables: Tables,
    pub(super) slices: Vec<String>,
}

/// Why a snapshot could not be built.
#[derive(Debug)]
pub struct BuildError {
    /// The refusal to send to the sender.
    pub refusal: SnapshotRefusal,
    /// The cause.
    pub what: String,
}

impl<'a> Builder<'a> {
    pub(super) fn new(layout: &'a Layout, generation: u64) -> Self {
        Self {
            layout,
            tables: layout.tables(generation),
            incoming: Directory::new(layout.incoming(), layout.disk().clone()),
        }
    }

    /// Builds and verifies the snapshot `header` from its parts as they arrive. The slices that do
    /// not arrive are taken from `local`.
    ///
    /// # Errors
    ///
    /// The disk failed, or the data does not match the header. The partial files are removed.
    pub(super) fn build(
        &self,
        header: &SnapshotHeader,
        parts: &mut Parts<'_>,
        local: &SliceFiles,
    ) -> Result<VerifiedSnapshot, BuildError> {
        let built = self.prepare().map_err(disk_error).and_then(|()| {
            let first = self.write_slices(parts)?;
            let tables = self.write_tables(first, parts)?;
            self.verify(header.clone(), tables, local)
        });
        if built.is_err() {
            self.clear();
        }
        built
    }

    pub(super) fn clear(&self) {
        // Any leftovers are removed before the next snapshot, or at the next start.
        let _ = self.disk().remove_directory(&self.tables);
        let _ = self.disk().remove_directory(self.incoming.path());
    }

    const fn disk(&self) -> &Disk {
        self.layout.disk()
    }

    fn prepare(&self) -> io::Result<()> {
        for directory in [&self.tables, self.incoming.path()] {
            unless_missing(self.disk().remove_directory(directory))?;
            self.disk().make_directory(directory)?;
        }
        self.disk().sync_directory(self.layout.path())
    }

    /// Writes the slices, and returns the first part that follows them.
    fn write_slices(&self, parts: &mut Parts<'_>) -> Result<Option<Part>, BuildError> {
        let mut open: Option<(SliceId, Box<dyn File>)> = None;
        for part in parts {
            let Part::Slice { id, bytes, is_last } = part else {
                return Ok(Some(part));
            };
            if open.as_ref().is_none_or(|(open_id, _)| *open_id != id) {
                let path = self.incoming.path().join(slice::file_name(id));
                let file = self.disk().open(&path, Mode::CreateNew);
                open = Some((id, file.map_err(disk_error)?));
            }
            let (_, file) = open.as_mut().expect("the file was just opened");
            file.append(&bytes).map_err(disk_error)?;
            if is_last {
                file.sync_all().map_err(disk_error)?;
                open = None;
            }
        }
        Ok(None)
    }

    fn write_tables(
        &self,
        first: Option<Part>,
        parts: &mut Parts<'_>,
    ) -> Result<Tables, BuildError> {
        let tables = Tables::open(self.disk(), &self.tables)?;
        let mut rows = Rows {
            parts,
            next: first,
            batch: Vec::new().into_iter(),
            is_complete: false,
        };
        let writer = self
            .layout
            .allows_value_files()
            .then(|| Writer::new(tables.values()));
        tables.ingest(writer, &mut rows)?;
        if rows.is_complete {
            Ok(tables)
        } else {
            Err(corruption_error("snapshot is incomplete"))
        }
    }

    fn verify(
        &self,
        mut header: SnapshotHeader,
        tables: Tables,
        local: &SliceFiles,
    ) -> Result<VerifiedSnapshot, BuildError> {
        let mut store = load(&tables).map_err(corruption_error)?;
        let (mut sums, mut writer) = (BTreeMap::new(), Writer::new(tables.values()));
        // Each slice is left out (`bytes` is `None`: the sender lacks it, or this member declined
        // it), was received, or is reused from this member's history. Go from newest to oldest: if
        // a slice to reuse is gone, it and all older ones count as left out.
        let mut is_evicted = false;
        for file in header.slices.iter_mut().rev() {
            if is_evicted {
                file.bytes = None;
            }
            let path = self.incoming.path().join(slice::file_name(file.id));
            let sum = if file.bytes.is_none() {
                None
            } else if self.disk().exists(&path).map_err(disk_error)? {
                let mut sum = SliceSum::default();
                let index = index::Built::read(&self.incoming, file.id, |it| sum.add(it));
                index.ok().map(|index| {
                    index.write(&self.incoming, file.id);
                    sum
                })
            } else {
                let sum = history::adopt(local, file.id, &mut writer, &self.incoming);
                // This member may have evicted or trimmed the slice since it offered to reuse it.
                let kept = local.directory.path().join(slice::file_name(file.id));
                is_evicted = !self.disk().exists(&kept).map_err(disk_error)?;
                if is_evicted {
                    file.bytes = None;
                }
                sum.map_err(disk_error)?
            };
            if file.bytes.is_none() {
                history::evict(&self.incoming, file.id).map_err(disk_error)?;
            } else if let Some(sum) = sum {
                sums.insert(file.id, sum.finish());
            }
        }
        writer.finish().map_err(disk_error)?;
        let verified = header.verify(&store, |id| sums.get(&id).cloned());
        verified.map_err(corruption_error)?;
        let slices = Vec::from_iter(store.slices().cloned());
        // Tell the store which of its slices are absent, so that it does not offer that history.
        if let Some(eviction) = Eviction::marked(&slices, |id| !sums.contains_key(&id)) {
            store.history_evicted(eviction.through);
        }
        Ok(VerifiedSnapshot {
            store: Box::new(store),
            tables,
            slices: self.incoming.list().map_err(disk_error)?,
        })
    }
}

struct Rows<'a, 'b> {
    parts: &'a mut Parts<'b>,
    next: Option<Part>,
    batch: std::vec::IntoIter<(Value, Value)>,
    is_complete: bool,
}

impl Iterator for Rows<'_, '_> {
    type Item = Change;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, row)) = self.batch.next() {
                return Some((key.to_vec(), Some(row.to_vec())));
            }
            match self.next.take().or_else(|| self.parts.next())? {
                Part::Rows(rows) => self.batch = rows.into_iter(),
                Part::End => {
                    self.is_complete = true;
                    return None;
                }
                Part::Slice { .. } => return None,
            }
        }
    }
}

fn corruption_error(description: impl Into<String>) -> BuildError {
    BuildError {
        refusal: SnapshotRefusal::Damaged,
        what: description.into(),
    }
}

fn disk_error(error: impl std::fmt::Display) -> BuildError {
    BuildError {
        refusal: SnapshotRefusal::Disk,
        what: error.to_string(),
    }
}

impl From<TablesError> for BuildError {
    fn from(error: TablesError) -> Self {
        disk_error(error.what)
    }
}

//! Builds and verifies new tables from a snapshot, on a blocking thread.
//!
//! A snapshot consists of *slices* (history files), followed by the rows of the tables.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use quorate_core::snapshot::{Part, SnapshotHeader, SnapshotRefusal};
use quorate_core::store::{SliceId, SliceSum, Store, Value};
use quorate_core::wal::slice;
use tokio::sync::mpsc;

use crate::storage::directory::Layout;
use crate::storage::files::{Directory, DiskSpace, OWNER_ONLY, make_directory, sync_directory};
use crate::storage::history;
use crate::storage::load::load;
use crate::storage::tables::{Tables, TablesError};
use crate::storage::values::Writer;

/// The directories that building a snapshot uses.
#[derive(Clone, Debug)]
pub(super) struct BuildPaths {
    /// The new tables.
    pub(super) tables: PathBuf,
    /// The received slices.
    pub(super) incoming: PathBuf,
    /// This member's existing slices.
    pub(super) history: PathBuf,
    pub(super) space: DiskSpace,
    pub(super) layout: Layout,
}

/// A verified snapshot that is not installed yet.
pub(super) struct VerifiedSnapshot {
    pub(super) store: Box<Store>,
    pub(super) tables: Tables,
    /// The file names of its slices that wait in `incoming`.
    pub(super) slices: Vec<String>,
}

/// Why a snapshot could not be built.
#[derive(Debug)]
pub(super) struct BuildError {
    /// The refusal to send to the sender.
    pub(super) refusal: SnapshotRefusal,
    pub(super) what: String,
}

impl BuildPaths {
    /// Builds and verifies the snapshot `header` from its parts as they arrive.
    ///
    /// # Errors
    ///
    /// The disk failed, or the data does not match the header. The partial files are removed.
    pub(super) fn build(
        &self,
        header: &SnapshotHeader,
        mut parts: mpsc::Receiver<Part>,
    ) -> Result<VerifiedSnapshot, BuildError> {
        let built = self.prepare().map_err(disk_error).and_then(|()| {
            let first = self.write_slices(&mut parts)?;
            let tables = self.write_tables(first, &mut parts)?;
            self.verify(header, tables)
        });
        if built.is_err() {
            self.clear();
        }
        built
    }

    /// Removes what was written.
    pub(super) fn clear(&self) {
        // Any leftovers are removed before the next snapshot, or at the next start.
        let _ = fs::remove_dir_all(&self.tables);
        let _ = fs::remove_dir_all(&self.incoming);
    }

    fn prepare(&self) -> io::Result<()> {
        self.space.check()?;
        for directory in [&self.tables, &self.incoming] {
            match fs::remove_dir_all(directory) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            make_directory(directory)?;
        }
        // Both directories have the same parent.
        self.tables.parent().map_or(Ok(()), sync_directory)
    }

    /// Writes the slices, and returns the first part that follows them.
    fn write_slices(&self, parts: &mut mpsc::Receiver<Part>) -> Result<Option<Part>, BuildError> {
        let mut open: Option<(SliceId, File)> = None;
        while let Some(part) = parts.blocking_recv() {
            let Part::Slice { id, bytes, is_last } = part else {
                sync_directory(&self.incoming).map_err(disk_error)?;
                return Ok(Some(part));
            };
            if open.as_ref().is_none_or(|(open_id, _)| *open_id != id) {
                let path = self.incoming.join(slice::file_name(id));
                let mut options = OpenOptions::new();
                let options = options.write(true).create_new(true).mode(OWNER_ONLY);
                open = Some((id, options.open(path).map_err(disk_error)?));
            }
            let (_, file) = open.as_mut().expect("the file was just opened");
            file.write_all(&bytes).map_err(disk_error)?;
            if is_last {
                file.sync_all().map_err(disk_error)?;
                open = None;
            }
        }
        Ok(None)
    }

    /// Writes the rows to new tables in a single ingestion.
    fn write_tables(
        &self,
        first: Option<Part>,
        parts: &mut mpsc::Receiver<Part>,
    ) -> Result<Tables, BuildError> {
        let tables = Tables::open(&self.tables)?;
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
        tables.ingest_with(writer, &mut rows)?;
        if rows.is_complete {
            Ok(tables)
        } else {
            Err(corruption_error("snapshot is incomplete"))
        }
    }

    fn verify(
        &self,
        header: &SnapshotHeader,
        tables: Tables,
    ) -> Result<VerifiedSnapshot, BuildError> {
        let store = load(&tables).map_err(corruption_error)?;
        header
            .verify(&store, |id| self.sum_of(id))
            .map_err(corruption_error)?;
        let mut slices = Vec::new();
        for file in &header.slices {
            let name = slice::file_name(file.id);
            if file.bytes.is_none() {
                history::evict(&self.incoming, file.id).map_err(disk_error)?;
                slices.push(history::lost_marker(&name));
            } else if fs::exists(self.incoming.join(&name)).map_err(disk_error)? {
                slices.push(name);
            }
        }
        sync_directory(&self.incoming).map_err(disk_error)?;
        Ok(VerifiedSnapshot {
            store: Box::new(store),
            tables,
            slices,
        })
    }

    /// Reads a slice and summarizes it for verification. A received slice takes precedence over
    /// this member's own copy.
    fn sum_of(&self, id: SliceId) -> Option<SliceSum> {
        let is_new = fs::exists(self.incoming.join(slice::file_name(id))).ok()?;
        let directory = if is_new {
            &self.incoming
        } else {
            &self.history
        };
        let files = Directory::new(directory.clone(), self.space.clone());
        SliceSum::of(slice::read(&files, id).ok()?.iter())
    }
}

/// Adapts the parts of a snapshot to the row iterator that ingestion takes.
struct Rows<'a> {
    parts: &'a mut mpsc::Receiver<Part>,
    next: Option<Part>,
    batch: std::vec::IntoIter<(Value, Value)>,
    /// The `End` part has arrived.
    is_complete: bool,
}

impl Iterator for &mut Rows<'_> {
    type Item = (Vec<u8>, Option<Vec<u8>>);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, row)) = self.batch.next() {
                return Some((key.to_vec(), Some(row.to_vec())));
            }
            match self.next.take().or_else(|| self.parts.blocking_recv())? {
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

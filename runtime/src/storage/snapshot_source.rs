//! Pins a checkpoint (its tables and history slices) and reads it as snapshot frames.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use quorate_core::LogId;
use quorate_core::snapshot::{CheckpointReader, Framer, SliceFile, SnapshotFrame, SnapshotHeader};
use quorate_core::store::{Changes, SliceInfo, Store, Value};
use quorate_core::wal::{Files, slice};

use crate::storage::files::Directory;
use crate::storage::history::lost_marker;
use crate::storage::tables::{View, ViewRows};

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
    files: Vec<Option<File>>,
    view: View,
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
            let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file)));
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
        })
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
        };
        std::iter::from_fn(move || framer.next_frame(&self.header, &mut reader))
    }
}

struct Reader<'a> {
    source: &'a SnapshotSource,
    rows: Option<ViewRows>,
}

impl Reader<'_> {
    /// Fails if the checkpoint thread waits for this view to be dropped.
    fn check_view(&self) -> Result<(), String> {
        match self.source.view.blocks_reopening() {
            true => Err("the tables are being reopened".to_owned()),
            false => Ok(()),
        }
    }
}

impl CheckpointReader for Reader<'_> {
    fn read_slice(&mut self, position: usize, offset: u64, length: usize) -> Result<Value, String> {
        self.check_view()?;
        let file = self.source.files.get(position).and_then(Option::as_ref);
        let file = file.ok_or_else(|| format!("there is no slice {position}"))?;
        let mut chunk = vec![0; length];
        let read = file.read_exact_at(&mut chunk, offset);
        read.map_err(|error| format!("slice {position}: {error}"))?;
        Ok(Value::new(&chunk))
    }

    fn next_row(&mut self, after: Option<&[u8]>) -> Result<Option<(Value, Value)>, String> {
        self.check_view()?;
        let view = &self.source.view;
        let rows = self.rows.get_or_insert_with(|| view.rows_after(after));
        let row = rows.next().transpose().map_err(|error| error.what)?;
        Ok(row.map(|(key, row)| (Value::new(&key), Value::new(&row))))
    }
}

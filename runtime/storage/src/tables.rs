//! The tables, which hold the last checkpoint: its rows in a table store, and their large values in
//! value files.

use std::fmt;
use std::io;
use std::iter::Fuse;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_core::membership::ClusterFormat;
use quorate_core::store::{RowKind, SplitRow, ValueSource, saved_format};

use crate::disk::Disk;
use crate::rows::{
    Change, Compaction, MergeKind, RowIterator, RowView, Rows, Stats, TablesError, UNMERGED_MAX,
};
use crate::values::packed::can_pack;
use crate::values::{Values, Writer};

type SplitChange = (Vec<u8>, Option<SplitRow>);

/// Open tables. Their methods block, so they must not run on an async thread.
///
/// After any error, the caller reopens them. Unlike startup, that checks only that no file is
/// missing, and leaves their contents to the scrub.
pub struct Tables {
    directory: PathBuf,
    rows: Box<dyn Rows>,
    values: Arc<Values>,
    /// Asks the holders of views to drop them, because the store cannot close while any exists.
    closing: Arc<AtomicBool>,
}

impl Tables {
    /// Opens the tables in `directory`, which the caller has verified, or creates empty ones.
    pub fn open(disk: &Disk, directory: &Path) -> Result<Self, TablesError> {
        let values = Arc::new(Values::open(disk, directory)?);
        Self::open_rows(directory, Compaction::Background, values)
    }

    /// Like [`Tables::open`], without compactions, for tables that are only read.
    pub fn open_paused(disk: &Disk, directory: &Path) -> Result<Self, TablesError> {
        let values = Arc::new(Values::open(disk, directory)?);
        Self::open_rows(directory, Compaction::Paused, values)
    }

    /// Opens existing tables, and fails if their files are gone. Creating empty ones would lose
    /// data: checkpoints would succeed without the earlier rows, and the WAL would be trimmed.
    pub(crate) fn open_existing(
        directory: &Path,
        compaction: Compaction,
        values: Arc<Values>,
    ) -> Result<Self, TablesError> {
        values
            .disk()
            .row_files(directory)
            .map_err(io::Error::other)?;
        Self::open_rows(directory, compaction, values)
    }

    fn open_rows(
        directory: &Path,
        compaction: Compaction,
        values: Arc<Values>,
    ) -> Result<Self, TablesError> {
        Ok(Self {
            directory: directory.to_owned(),
            rows: values.disk().open_rows(directory, compaction)?,
            values,
            closing: Arc::default(),
        })
    }

    /// Closes and reopens the tables, because compaction never resumes after an error. Fails while
    /// any view is open, but asks the holders of views to drop them.
    pub fn reopen(self, compaction: Compaction) -> Result<Self, TablesError> {
        self.close_views();
        let (directory, values) = (self.directory.clone(), Arc::clone(&self.values));
        drop(self);
        Self::open_existing(&directory, compaction, values)
    }

    /// The value files, which stay open when the tables are reopened.
    #[must_use]
    pub const fn values(&self) -> &Arc<Values> {
        &self.values
    }

    /// The source for the cold values of a store that these tables hold.
    #[must_use]
    pub fn source(&self) -> ValueSource {
        ValueSource::new(self.values.clone())
    }

    /// The writer for a store in `format`, outside a running member. Before format 6, the rows can
    /// stay unpacked, and the directory then needs no newer format.
    #[must_use]
    pub fn writer_for(&self, format: ClusterFormat) -> Option<Writer> {
        (format >= ClusterFormat::V6).then(|| Writer::new(&self.values))
    }

    /// Atomically and durably writes `changes`, which must be sorted by key. Returns the total size
    /// of their keys and values. With a `writer`, it packs the rows, and makes all of that writer's
    /// values durable before the rows are committed.
    pub fn ingest(
        &self,
        writer: Option<Writer>,
        changes: impl IntoIterator<Item = (Vec<u8>, Option<impl Into<SplitRow>>)>,
    ) -> Result<u64, TablesError> {
        let mut changes = (changes.into_iter()).map(|(key, row)| (key, row.map(Into::into)));
        let mut packer = Packer::new(&self.values, writer, &mut changes);
        self.rows.ingest(&mut packer)?;
        Ok(packer.bytes)
    }

    /// Like [`ingest`](Self::ingest), but `rows` replace the whole table store in
    /// `directory`, which must be closed.
    pub(crate) fn rewrite(
        directory: &Path,
        values: &Values,
        writer: Option<Writer>,
        rows: impl Iterator<Item = SplitChange>,
    ) -> Result<u64, TablesError> {
        let mut packer = Packer::new(values, writer, rows);
        values.disk().replace_rows(directory, &mut packer)?;
        Ok(packer.bytes)
    }

    /// Scans about `bytes` of rows with keys above `after`, and packs those that still contain
    /// large values. An empty `after` starts at the first row. Returns the last key that it
    /// examined, or `None` at the end of the tables.
    pub(crate) fn pack_rows(
        &self,
        after: &[u8],
        bytes: usize,
    ) -> Result<Option<Vec<u8>>, TablesError> {
        let (mut changes, mut examined, mut last) = (Vec::new(), 0, None);
        let after = Some(after).filter(|it| !it.is_empty());
        for row in self.view().rows_after(after) {
            let (key, row) = row?;
            if RowKind::of(&key).is_some_and(|kind| self.can_pack(kind, &row)) {
                changes.push((key.to_vec(), Some(row.to_vec())));
            }
            examined += key.len() + row.len();
            if examined >= bytes {
                last = Some(key.to_vec());
                break;
            }
        }
        if !changes.is_empty() {
            self.ingest(Some(Writer::new(&self.values)), changes)?;
        }
        Ok(last)
    }

    pub(crate) fn can_pack(&self, kind: RowKind, row: &[u8]) -> bool {
        can_pack(kind, row, self.values.disk().limits().value_bytes_min)
    }

    pub(crate) fn compact(&self) -> Result<(), TablesError> {
        self.rows.compact()
    }

    pub(crate) fn start_merge(&mut self, kind: MergeKind) -> Result<(), TablesError> {
        let needs_old_rows = kind == MergeKind::Purge && self.has_views();
        assert!(!needs_old_rows, "a view needs the old rows");
        self.rows.start_merge(kind)
    }

    pub(crate) fn take_merged(&mut self) -> Option<Result<(), TablesError>> {
        self.rows.take_merged()
    }

    pub(crate) fn is_rolled_back(&self) -> bool {
        self.rows.is_rolled_back()
    }

    pub(crate) fn is_poisoned(&self) -> bool {
        self.rows.is_poisoned()
    }

    pub(crate) fn sync_deletions(&self) -> io::Result<()> {
        self.rows.sync_deletions()
    }

    pub(crate) fn stats(&self) -> Stats {
        self.rows.stats()
    }

    pub(crate) fn is_merging(&self) -> bool {
        self.stats().is_merging
    }

    /// Whether no merge runs, and so many checkpoints are not compacted yet that they need a
    /// [`MergeKind::CatchUp`].
    pub(crate) fn is_compaction_behind(&self) -> bool {
        let stats = self.stats();
        stats.unmerged > UNMERGED_MAX && !stats.is_merging
    }

    /// All rows as they are stored.
    #[must_use]
    pub fn rows(&self) -> RowIterator {
        self.rows.view().rows_after(None)
    }

    /// A snapshot that later ingestions do not affect. While it is held, the disk space of replaced
    /// rows cannot be freed.
    #[must_use]
    pub fn view(&self) -> View {
        View {
            rows: self.rows.view(),
            values: Arc::clone(&self.values),
            closing: Arc::clone(&self.closing),
        }
    }

    /// Whether any view is open, which prevents reopening the tables.
    pub(crate) fn has_views(&self) -> bool {
        // Each view holds a clone of `closing`.
        Arc::strong_count(&self.closing) > 1
    }

    /// Asks the holders of views to drop them. That also applies to views created later, until
    /// `allow_views` is called or the tables are reopened.
    pub(crate) fn close_views(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    pub(crate) fn allow_views(&self) {
        self.closing.store(false, Ordering::Relaxed);
    }
}

/// Packs the rows of one ingestion as the table store reads them.
///
/// [`Rows::ingest`] commits when its input ends, and aborts if the input yields an error. So after
/// the last row this finishes the value files, and yields any error from that. No committed row
/// can then refer to a value that is not durable.
struct Packer<'a, I> {
    values: &'a Values,
    changes: Fuse<I>,
    /// `None` if the rows are to be stored unpacked, and after the last row.
    writer: Option<Writer>,
    /// The size of the keys, rows and values so far.
    bytes: u64,
}

impl<'a, I: Iterator> Packer<'a, I> {
    fn new(values: &'a Values, writer: Option<Writer>, changes: I) -> Self {
        Self {
            values,
            changes: changes.fuse(),
            writer,
            bytes: 0,
        }
    }

    fn pack(&mut self, key: &[u8], row: SplitRow) -> io::Result<Vec<u8>> {
        let kind = RowKind::of(key);
        if let Some((writer, kind)) = self.writer.as_mut().zip(kind) {
            return Ok(writer.pack(kind, row));
        }
        let row = row
            .join(&ValueSource::default())
            .map_err(io::Error::other)?;
        let bytes_min = self.values.disk().limits().value_bytes_min;
        if kind.is_some_and(|kind| can_pack(kind, &row, bytes_min)) {
            // Have the row packed later, once value files are allowed.
            self.values.note_unpacked_row();
        }
        Ok(row)
    }
}

impl<I: Iterator<Item = SplitChange>> Iterator for Packer<'_, I> {
    type Item = Result<Change, TablesError>;

    fn next(&mut self) -> Option<Self::Item> {
        let Some((key, row)) = self.changes.next() else {
            match self.writer.take()?.finish() {
                Ok(value_bytes) => self.bytes += value_bytes,
                Err(error) => return Some(Err(error.into())),
            }
            return None;
        };
        let row = match row.map(|row| self.pack(&key, row)).transpose() {
            Ok(row) => row,
            Err(error) => return Some(Err(error.into())),
        };
        self.bytes += (key.len() + row.as_ref().map_or(0, Vec::len)) as u64;
        Some(Ok((key, row)))
    }
}

/// A snapshot of the tables. Reading it blocks.
pub struct View {
    rows: Box<dyn RowView>,
    values: Arc<Values>,
    closing: Arc<AtomicBool>,
}

impl View {
    /// Whether the tables wait for this view to be dropped, so that they can reopen.
    pub(crate) fn blocks_reopening(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    pub(crate) const fn values(&self) -> &Arc<Values> {
        &self.values
    }

    pub(crate) fn format(&self) -> ClusterFormat {
        saved_format(|key| self.rows_after(Some(key)).next()?.ok())
    }

    pub(crate) fn rows_after(&self, after: Option<&[u8]>) -> RowIterator {
        self.rows.rows_after(after)
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "View({:?})", self.values)
    }
}

impl fmt::Debug for Tables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tables({})", self.directory.display())
    }
}

//! Models fjall, the database that holds the tables, as a map that changes atomically and durably.
//!
//! Like fjall, it keeps overwritten rows until a *merge* (a compaction), keeps the files that a
//! merge has replaced until it is reopened, and cannot be opened while a handle or a view exists.
//! An overwritten row is `dead` in a current file, `replaced` after a merge, and `deleted` until
//! the file's removal is synced. The simulator can thus check that a purge really erases it.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::{Arc, Weak};

use quorate_storage::rows::{
    Bytes, Changes, Compaction, MergeKind, RowIterator, RowView, Rows, Stats, TablesError,
};

use super::{FileKind, Operation, SimFile, SimFileSystem, State};

/// The one file of a simulated store. It carries the rows and their disk usage.
pub(super) const FILE_NAME: &str = "version";

const MERGE_POLLS: u32 = 2;

type Shared = Arc<[u8]>;
type Map = BTreeMap<Shared, Shared>;

#[derive(Clone, Copy, Debug, Default)]
struct Dead {
    bytes: u64,
    /// The `SimFileSystem::change_number` at which the first was overwritten or deleted.
    since: Option<u64>,
}

impl Dead {
    fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.since = self.since.into_iter().chain(other.since).min();
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct TableFiles {
    rows: Arc<Map>,
    live_bytes: u64,
    dead: Dead,
    /// The files that a merge has replaced.
    replaced: Dead,
    /// The files whose deletion is not durable, which take no space.
    deleted: Dead,
    /// The number of ingested batches that are not merged. The result of a merge counts as one.
    unmerged: usize,
    /// Has one strong reference for the open store, and one for each of its views.
    lock: Weak<()>,
}

impl TableFiles {
    pub(super) fn close(&mut self) {
        self.lock = Weak::new();
    }

    pub(super) fn oldest_dead_row(&self) -> Option<u64> {
        let all = [self.dead, self.replaced, self.deleted];
        all.iter().filter_map(|dead| dead.since).min()
    }

    pub(super) const fn row_bytes(&self) -> u64 {
        self.live_bytes + self.dead.bytes
    }

    const fn bytes(&self) -> u64 {
        self.row_bytes() + self.replaced.bytes
    }

    /// Copies the live rows to new files. An open view keeps the dead ones too.
    fn merge(&mut self) {
        self.replaced.bytes += self.live_bytes;
        // A count of 1 is the store's own reference, so no view is open.
        if self.lock.strong_count() == 1 {
            self.replaced.add(std::mem::take(&mut self.dead));
        }
        self.unmerged = 1;
    }

    fn delete_replaced(&mut self) {
        self.deleted.add(std::mem::take(&mut self.replaced));
    }
}

pub(super) struct SimRows {
    file: SimFile,
    mode: Compaction,
    lock: Arc<()>,
    /// If a merge is running, the number of polls for which it still reports no result.
    merge: Option<u32>,
}

impl SimRows {
    pub(super) fn open(volume: &SimFileSystem, path: &Path, mode: Compaction) -> io::Result<Self> {
        let mut state = volume.begin(FileKind::Tables, Operation::Sync)?;
        let inode = match state.tree.find(&path.join(FILE_NAME)) {
            Ok(inode) => inode,
            Err(_) => {
                let inode = state.tree.create(&path.join(FILE_NAME), true)?;
                state.tree.sync_directory(path)?;
                inode
            }
        };
        let tables = state.tree.file(inode).tables.get_or_insert_default();
        let lock = Arc::new(());
        if tables.lock.strong_count() > 0 {
            return Err(io::Error::other("the tables are locked"));
        }
        tables.lock = Arc::downgrade(&lock);
        tables.delete_replaced();
        let bytes = tables.bytes();
        state.allocate(inode, FileKind::Tables, bytes)?;
        Ok(Self {
            file: volume.handle(&mut state, inode, &path.join(FILE_NAME)),
            mode,
            lock,
            merge: None,
        })
    }

    fn read<T: Default>(&self, read: impl FnOnce(&TableFiles) -> T) -> T {
        let state = self.file.volume.lock();
        let file = state.tree.files.get(&self.file.inode);
        file.and_then(|file| file.tables.as_ref())
            .map(read)
            .unwrap_or_default()
    }

    /// Makes a change that needs `bytes` of free space, unless writing or syncing fails.
    fn change(&self, bytes: u64, change: impl FnOnce(&mut TableFiles, &State)) -> io::Result<()> {
        let (volume, inode) = (&self.file.volume, self.file.inode);
        drop(volume.begin(FileKind::Tables, Operation::Write)?);
        let mut state = volume.begin(FileKind::Tables, Operation::Sync)?;
        if bytes > state.available(FileKind::Tables) || state.are_tables_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut tables = state.tree.file(inode).tables.take().unwrap_or_default();
        change(&mut tables, &state);
        let bytes = tables.bytes();
        state.tree.file(inode).tables = Some(tables);
        state.allocate(inode, FileKind::Tables, bytes)
    }

    fn merge_now(&self) -> Result<(), TablesError> {
        let compacts = self.mode == Compaction::Background;
        Ok(self.change(self.read(|it| it.live_bytes), |tables, _| {
            tables.delete_replaced();
            tables.merge();
            if compacts {
                tables.delete_replaced();
            }
        })?)
    }
}

/// Replaces the store in `path`, which may be corrupt or missing, in one atomic change.
pub(super) fn replace(
    volume: &SimFileSystem,
    path: &Path,
    rows: &mut Changes<'_>,
) -> Result<(), TablesError> {
    let (mut new, name) = (TableFiles::default(), path.join(FILE_NAME));
    for change in rows {
        if let (key, Some(row)) = change? {
            new.live_bytes += (key.len() + row.len()) as u64;
            Arc::make_mut(&mut new.rows).insert(key.into(), row.into());
        }
    }
    drop(volume.begin(FileKind::Tables, Operation::Write)?);
    let mut state = volume.begin(FileKind::Tables, Operation::Sync)?;
    if new.live_bytes > state.available(FileKind::Tables) {
        return Err(io::Error::from(io::ErrorKind::StorageFull).into());
    }
    let found = state.tree.find(&name);
    let inode = found.or_else(|_| state.tree.create(&name, true))?;
    let (bytes, file) = (new.live_bytes, state.tree.file(inode));
    let old = file.tables.replace(new).unwrap_or_default();
    assert_eq!(old.lock.strong_count(), 0, "the replaced store is open");
    file.replace(Arc::default());
    state.tree.sync_directory(path)?;
    Ok(state.allocate(inode, FileKind::Tables, bytes)?)
}

impl Rows for SimRows {
    fn ingest(&self, changes: &mut Changes<'_>) -> Result<(), TablesError> {
        let changes = changes.collect::<Result<Vec<_>, _>>()?;
        assert!(changes.is_sorted_by(|a, b| a.0 < b.0), "keys must increase");
        let size = |key: &[u8], row: &[u8]| (key.len() + row.len()) as u64;
        let added = changes
            .iter()
            .filter_map(|(key, row)| Some(size(key, row.as_ref()?)))
            .sum();
        self.change(added, |tables, state| {
            for (key, row) in changes {
                let (rows, key) = (Arc::make_mut(&mut tables.rows), Arc::<[u8]>::from(key));
                let old = match row {
                    Some(row) => rows.insert(Arc::clone(&key), row.into()),
                    None => rows.remove(&key),
                };
                if let Some(bytes) = old.map(|old| size(&key, &old)) {
                    let since = Some(state.operations);
                    tables.live_bytes -= bytes;
                    tables.dead.add(Dead { bytes, since });
                }
            }
            tables.live_bytes += added;
            tables.unmerged += 1;
            if self.mode == Compaction::Background && tables.unmerged >= state.compacts_at {
                tables.merge();
                tables.delete_replaced();
            }
        })?;
        Ok(())
    }

    fn view(&self) -> Box<dyn RowView> {
        Box::new(View {
            rows: self.read(|it| Arc::clone(&it.rows)),
            volume: self.file.volume.clone(),
            _lock: Arc::clone(&self.lock),
        })
    }

    fn compact(&self) -> Result<(), TablesError> {
        self.merge_now()
    }

    fn start_merge(&mut self, _: MergeKind) -> Result<(), TablesError> {
        self.merge = Some(MERGE_POLLS);
        Ok(())
    }

    fn take_merged(&mut self) -> Option<Result<(), TablesError>> {
        self.merge = self.merge?.checked_sub(1);
        self.merge.is_none().then(|| self.merge_now())
    }

    fn sync_deletions(&self) -> io::Result<()> {
        self.change(0, |tables, _| tables.deleted = Dead::default())
    }

    fn is_poisoned(&self) -> bool {
        false
    }

    fn stats(&self) -> Stats {
        self.read(|tables| Stats {
            bytes: tables.row_bytes(),
            unmerged: tables.unmerged,
            level0: tables.unmerged,
            compactions: 0,
            is_merging: self.merge.is_some(),
        })
    }
}

#[derive(Clone)]
struct View {
    rows: Arc<Map>,
    volume: SimFileSystem,
    _lock: Arc<()>,
}

impl View {
    fn next(&self, after: Option<&[u8]>) -> Option<(&Shared, &Shared)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.rows.range::<[u8], _>((start, Bound::Unbounded)).next()
    }
}

impl RowView for View {
    fn rows_after(&self, after: Option<&[u8]>) -> RowIterator {
        if let Err(error) = self.volume.begin(FileKind::Tables, Operation::Read) {
            return Box::new(std::iter::once(Err(error.into())));
        }
        let (view, mut after) = (self.clone(), after.map(Arc::<[u8]>::from));
        Box::new(std::iter::from_fn(move || {
            let (key, row) = view.next(after.as_deref())?;
            after = Some(Arc::clone(key));
            Some(Ok((
                Bytes::Shared(Arc::clone(key)),
                Bytes::Shared(Arc::clone(row)),
            )))
        }))
    }
}

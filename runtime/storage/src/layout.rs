//! The names of the files in a data directory, and the small ones among them.
//!
//! ```text
//! lock           locked while a process uses the directory
//! version        the format; written last, so a directory without it is unformatted
//! pending-restore  replaces `version` between a restore and the end of bootstrap
//! identity       the disk ID and the member's key pair; later also the contents of `replaced`
//! birth          the bootstrap record, and whether this member is initialized
//! ticket         the ID and first membership of a member that joined later
//! force-new-cluster  present while `--force-new-cluster` changes the directory
//! forced         present if the last start had `--force-new-cluster`
//! last-start     where and how the member last started, by which a copy is recognized
//! replaced       present once another cluster has replaced this one; prevents a start
//! former         on a forced survivor: the clusters that it has replaced, and their members
//! CURRENT        the current generation of tables
//! purged         the log index of the last purge that this member has finished
//! tables.<gen>/  the table store: the last checkpoint
//! wal/           the log, from that checkpoint or earlier; a link with `--wal-dir`
//! history/       past events, in immutable files called slices
//! backup-log/    the log that is retained for a continuous backup
//! times          the wall-clock times of history; optional
//! incoming/      slices of an incoming snapshot, whose tables are the next generation
//! reserve        disk space that is released when the disk is full
//! fixtures/      the `--auto-tls` certificate, which the server crate generates
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use quorate_core::Index;
use quorate_core::membership::ClusterFormat;
use quorate_core::wal::{FileError, Files as _, Wal, WalError, WalLimits, metadata_file};
use serde::{Deserialize, Serialize};

use crate::disk::{Disk, Mode, unless_missing};
use crate::error::{Damage, StartError};
use crate::files::Directory;
use crate::sync::lock;
use crate::tables::Tables;

/// The format of a new directory, kept as long as it holds only data of cluster format 1.
const FORMAT: u32 = 3;
/// The format of a directory that may hold data of the latest cluster format.
const FORMAT_LATEST: u32 = directory_format(ClusterFormat::MAX);

/// Each cluster format raises the directory format by one.
#[must_use]
pub const fn directory_format(format: ClusterFormat) -> u32 {
    FORMAT - 1 + format.0 as u32
}

/// The file that has the directory's format.
pub const VERSION: &str = "version";
/// The directory of the log.
pub const WAL: &str = "wal";
/// The directory of the history slices.
pub const HISTORY: &str = "history";
/// The directory of the slices of an incoming snapshot.
pub const INCOMING: &str = "incoming";
/// Says that the last start had `--force-new-cluster`. An operator may delete it.
pub const FORCED: &str = "forced";
/// The file that has the member's disk ID and key pair.
pub const IDENTITY: &str = "identity";
/// Names the cluster that has replaced this one.
pub const REPLACED: &str = "replaced";
/// Says where and how the member last started. An operator may delete it.
pub const LAST_START: &str = "last-start";
const CURRENT: &str = "CURRENT";
const PURGED: &str = "purged";
const TABLES: &str = "tables.";
const RESERVE: &str = "reserve";
const BACKUP_LOG: &str = "backup-log";

/// The files that a running member replaces only to repair them. Once all are gone, so is the
/// directory.
const ANCHORS: [&str; 3] = ["lock", IDENTITY, "birth"];
/// No small file is larger than this.
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// The paths inside a data directory. Holding this does not imply holding the directory's lock.
#[derive(Clone, Debug)]
pub struct Layout {
    path: PathBuf,
    disk: Disk,
    /// The bodies of the small files, for their repair. Locked while one of them is replaced.
    copies: Arc<Mutex<BTreeMap<String, Vec<u8>>>>,
}

impl Layout {
    /// The data directory at `path`.
    #[must_use]
    pub fn new(path: PathBuf, disk: Disk) -> Self {
        let copies = Arc::default();
        Self { path, disk, copies }
    }

    /// Begins to watch the directory of a starting member, and copies its small files to memory.
    /// They are those that have a valid checksum for their name, except for those that an operator
    /// may delete.
    pub(crate) fn watch(&self) {
        self.disk.anchor(ANCHORS.map(|name| self.path.join(name)));
        let root = self.root();
        let mut names = root.list().unwrap_or_default();
        names.retain(|it| it != FORCED && it != LAST_START);
        names.retain(|it| root.len(it).is_ok_and(|len| len <= SMALL_BYTES_MAX));
        let copy = |name: String| Some((name.clone(), metadata_file::load(&root, &name).ok()?));
        *lock(&self.copies) = names.into_iter().filter_map(copy).collect();
    }

    /// Whether a lost directory has all its entries again. While they are moved back one by one, a
    /// repair of the missing ones would collide with them.
    pub(crate) fn is_complete(&self) -> bool {
        let exists = |name: &str| matches!(self.has(name), Ok(true));
        lock(&self.copies).keys().all(|name| exists(name))
            && exists(HISTORY)
            && self
                .generation()
                .is_ok_and(|it| exists(&format!("{TABLES}{it}")))
    }

    /// Finds a small file that is corrupt or missing, or a missing directory of history. With
    /// `is_uncached`, the files are read from the disk.
    pub(crate) fn find_corrupt(&self, is_uncached: bool) -> Option<String> {
        let is_corrupt = |name: &&String| match self.disk.open(&self.path.join(name), Mode::Read) {
            Ok(file) => {
                if is_uncached {
                    file.evict_from_cache();
                }
                let root = self.root();
                metadata_file::load(&root, name).is_err() && !root.take_inconclusive()
            }
            // Other errors, such as a lack of descriptors, say nothing about the file.
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        let history = matches!(self.has(HISTORY), Ok(false)).then(|| HISTORY.to_owned());
        history.or_else(|| lock(&self.copies).keys().find(is_corrupt).cloned())
    }

    /// Recreates what [`find_corrupt`](Self::find_corrupt) has found.
    pub(crate) fn repair(&self, name: &str) -> Result<(), StartError> {
        let copies = lock(&self.copies);
        match copies.get(name) {
            Some(body) => self.store_body(name, body),
            None => self
                .make_directory(&self.path.join(HISTORY))
                .and_then(|()| self.sync()),
        }
    }

    /// The current generation of tables.
    pub fn generation(&self) -> Result<u64, StartError> {
        self.load(CURRENT)
    }

    pub(crate) fn set_generation(&self, generation: u64) -> Result<(), StartError> {
        self.store(CURRENT, &generation)
    }

    /// The directory of a generation of tables.
    pub fn tables(&self, generation: u64) -> PathBuf {
        self.path.join(format!("{TABLES}{generation}"))
    }

    /// The directory of the log.
    pub fn wal(&self) -> Directory {
        Directory::new(self.path.join(WAL), self.disk.clone())
    }

    /// The directory of closed history slices.
    pub fn history(&self) -> Directory {
        Directory::new(self.path.join(HISTORY), self.disk.clone())
    }

    pub(crate) fn incoming(&self) -> PathBuf {
        self.path.join(INCOMING)
    }

    pub(crate) fn backup_log(&self) -> PathBuf {
        self.path.join(BACKUP_LOG)
    }

    pub(crate) fn reserve(&self) -> PathBuf {
        self.path.join(RESERVE)
    }

    /// Deletes the reserve if `error` is a lack of disk space, and returns whether it did. For use
    /// during startup, after which the WAL's worker owns the reserve.
    pub fn release_reserve_for(&self, error: &StartError) -> bool {
        error.is_full() && self.disk.remove_file(&self.reserve()).is_ok()
    }

    /// Runs a part of startup that is safe to repeat. If the disk is full, repeats it in the space
    /// of the reserve.
    pub fn with_reserve<T>(
        &self,
        step: impl Fn() -> Result<T, StartError>,
    ) -> Result<T, StartError> {
        match step() {
            Err(error) if self.release_reserve_for(&error) => step(),
            result => result,
        }
    }

    /// The file system.
    #[must_use]
    pub const fn disk(&self) -> &Disk {
        &self.disk
    }

    /// The data directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The log index of the last purge that this member has finished. If the file is unreadable,
    /// the purge is repeated.
    pub fn purged(&self) -> Option<Index> {
        self.load(PURGED).ok()
    }

    pub(crate) fn set_purged(&self, index: Index) -> Result<(), StartError> {
        self.store(PURGED, &index)
    }

    /// Durably deletes the incoming slices and all tables but `current`, including corrupt ones
    /// that were set aside. No snapshot may be arriving.
    pub(crate) fn remove_leftovers(&self, current: &Path) -> Result<(), StartError> {
        for name in self.names()? {
            let path = self.path.join(&name);
            if (name == INCOMING || name.starts_with(TABLES) && is_storage_name(&name))
                && path != current
            {
                self.remove_directory(&path)?;
            }
        }
        self.sync()
    }

    /// Durably marks the directory for `format`, so that releases without it refuse to open it.
    pub fn upgrade_format(&self, format: ClusterFormat) -> Result<(), StartError> {
        // The file may have been corrupted since the member started.
        let copy = lock(&self.copies)
            .get(VERSION)
            .and_then(|it| postcard::from_bytes(it).ok());
        if copy.map_or_else(|| self.load::<u32>(VERSION), Ok)? >= directory_format(format) {
            return Ok(());
        }
        self.store(VERSION, &directory_format(format))
    }

    /// Whether the directory is known to be in a format that allows value files.
    #[must_use]
    pub fn allows_value_files(&self) -> bool {
        (self.load::<u32>(VERSION)).is_ok_and(|found| found >= directory_format(ClusterFormat::V5))
    }

    /// Whether the file `name` exists. Unlike `Path::exists`, this reports I/O errors.
    pub fn has(&self, name: &str) -> Result<bool, StartError> {
        let path = self.path.join(name);
        self.disk
            .exists(&path)
            .map_err(|e| StartError::io("stat", &path, e))
    }

    /// Fails unless this version reads the directory's format.
    pub fn check_version(&self) -> Result<(), StartError> {
        let found: u32 = self.load(VERSION)?;
        if !(FORMAT..=FORMAT_LATEST).contains(&found) {
            return Err(StartError::OtherVersion {
                path: self.path.join(VERSION),
                found: found.to_string(),
                known: FORMAT_LATEST,
            });
        }
        Ok(())
    }

    /// Reads the small file `name`.
    pub fn load<T: for<'a> Deserialize<'a>>(&self, name: &str) -> Result<T, StartError> {
        let body = metadata_file::load(&self.root(), name).map_err(|e| wal_error(&self.path, e))?;
        let malformed = || Damage::new(&self.path.join(name), None, "cannot be decoded");
        match postcard::take_from_bytes(&body) {
            Ok((value, [])) => Ok(value),
            Ok(_) | Err(_) => Err(malformed().into()),
        }
    }

    /// Reads the small file `name`, in which a second value may follow the first.
    pub(crate) fn load_with_trailer<T, U>(&self, name: &str) -> Result<(T, Option<U>), StartError>
    where
        T: for<'a> Deserialize<'a>,
        U: for<'a> Deserialize<'a>,
    {
        match self.load(name) {
            Ok(value) => Ok((value, None)),
            Err(_) => (self.load(name)).map(|(value, trailer)| (value, Some(trailer))),
        }
    }

    /// Replaces the small file `name`, atomically and durably.
    pub fn store<T: Serialize>(&self, name: &str, value: &T) -> Result<(), StartError> {
        let body = postcard::to_allocvec(value).expect("plain data encodes");
        let mut copies = lock(&self.copies);
        self.store_body(name, &body)?;
        copies.insert(name.to_owned(), body);
        Ok(())
    }

    fn store_body(&self, name: &str, body: &[u8]) -> Result<(), StartError> {
        metadata_file::store(&mut self.root(), name, body).map_err(|e| wal_error(&self.path, e))?;
        self.disk.renew_anchor(&self.path.join(name));
        Ok(())
    }

    /// The data directory's own files.
    pub fn root(&self) -> Directory {
        Directory::new(self.path.clone(), self.disk.clone())
    }

    /// Creates an empty log, history and tables. For `secret`, see [`Wal::create`].
    pub fn create(
        &self,
        limits: WalLimits,
        secret: u64,
    ) -> Result<(Wal<Directory>, Tables), StartError> {
        for directory in [self.path.join(WAL), self.path.join(HISTORY)] {
            self.make_directory(&directory)?;
        }
        self.disk.disable_copy_on_write(&self.path.join(WAL));
        let wal = Wal::create(self.wal(), limits, secret);
        let wal = wal.map_err(|e| wal_error(&self.path.join(WAL), e))?;
        let tables = self.create_tables(1)?;
        self.set_generation(1)?;
        Ok((wal, tables))
    }

    pub(crate) fn create_tables(&self, generation: u64) -> Result<Tables, StartError> {
        let path = self.tables(generation);
        self.make_directory(&path)?;
        let tables = Tables::open(&self.disk, &path);
        let tables = tables.map_err(|error| error.at_startup(&path))?;
        // Their name must be durable before `CURRENT` refers to it.
        self.sync()?;
        Ok(tables)
    }

    /// Marks the directory as formatted, so all its other files must exist.
    pub fn finish_formatting(&self) -> Result<(), StartError> {
        self.store(VERSION, &FORMAT)
    }

    /// Renames corrupt tables to `*.damaged`, keeping them for inspection.
    pub(crate) fn set_aside(&self, generation: u64) -> Result<(), StartError> {
        let from = self.tables(generation);
        let mut to = from.clone();
        to.as_mut_os_string().push(".damaged");
        match self.disk.rename(&from, &to) {
            Ok(()) => self.sync(),
            // The tables are missing entirely.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(StartError::io("rename", &from, error)),
        }
    }

    /// Deletes what an interrupted snapshot installation left: all generations of tables except
    /// `current`, and the incoming history slices.
    pub fn remove_other_tables(&self, current: u64) -> Result<(), StartError> {
        self.remove_directory(&self.incoming())?;
        for name in self.names()? {
            if generation_of(&name).is_some_and(|generation| generation != current) {
                self.remove_directory(&self.path.join(name))?;
            }
        }
        Ok(())
    }

    /// Durably removes the file `name`, if it exists.
    pub fn remove_file(&self, name: &str) -> Result<(), StartError> {
        let path = self.path.join(name);
        lock(&self.copies).remove(name);
        match self.disk.remove_file(&path) {
            Ok(()) => self.sync(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(StartError::io("remove", &path, error)),
        }
    }

    /// Makes the names in the data directory durable.
    pub fn sync(&self) -> Result<(), StartError> {
        let synced = self.disk.sync_directory(&self.path);
        synced.map_err(|e| StartError::io("sync", &self.path, e))
    }

    /// The names in the directory, in order.
    pub fn names(&self) -> Result<Vec<String>, StartError> {
        let names = self.disk.names(&self.path);
        names.map_err(|error| StartError::io("list", &self.path, error))
    }

    fn make_directory(&self, path: &Path) -> Result<(), StartError> {
        let made = self.disk.make_directory(path);
        made.map_err(|error| StartError::io("create", path, error))
    }

    fn remove_directory(&self, path: &Path) -> Result<(), StartError> {
        let removed = unless_missing(self.disk.remove_directory(path)).map(drop);
        removed.map_err(|error| StartError::io("remove", path, error))
    }
}

/// Whether a file of this name is among those that the storage code uses.
#[must_use]
pub fn is_storage_name(name: &str) -> bool {
    let names = [
        VERSION, CURRENT, WAL, HISTORY, RESERVE, INCOMING, PURGED, BACKUP_LOG, REPLACED,
    ];
    names.contains(&name) || generation_of(name.trim_end_matches(".damaged")).is_some()
}

fn generation_of(name: &str) -> Option<u64> {
    name.strip_prefix(TABLES)?.parse().ok()
}

/// Converts an error from the WAL, or from another of core's files, in `directory`.
pub fn wal_error(directory: &Path, error: WalError) -> StartError {
    match error {
        WalError::Full => StartError::io("write to", directory, io::ErrorKind::StorageFull.into()),
        WalError::File { file, error } => {
            let source = match error {
                FileError::NotFound => io::ErrorKind::NotFound.into(),
                FileError::Full => io::ErrorKind::StorageFull.into(),
                FileError::Other(text) => io::Error::other(text),
            };
            StartError::io("use", &directory.join(file), source)
        }
        WalError::Failed => StartError::io(
            "use",
            directory,
            io::Error::other("an earlier write failed"),
        ),
        WalError::Missing { file } => Damage::missing(&directory.join(file)).into(),
        WalError::Damaged { file, offset, what } => {
            Damage::new(&directory.join(file), Some(offset), what).into()
        }
        WalError::Version { file, found } => StartError::OtherVersion {
            path: directory.join(file),
            found: found.to_string(),
            known: FORMAT_LATEST,
        },
        WalError::Exists => StartError::Foreign {
            path: directory.to_owned(),
            found: "a log".to_owned(),
        },
    }
}

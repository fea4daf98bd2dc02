//! Layout, locking and formatting of the data directory.
//!
//! ```text
//! lock           locked while a process uses the directory
//! version        the format; written last, so a directory without it is unformatted
//! pending-restore  replaces `version` between a restore and the end of bootstrap
//! identity       the disk ID and the member's key pair
//! birth          the bootstrap record, and whether this member is initialized
//! ticket         the ID and first membership of a member that joined later
//! force-new-cluster  present while `--force-new-cluster` changes the directory
//! forced         present if the last start had `--force-new-cluster`
//! CURRENT        the current generation of tables
//! purged         the log index of the last purge that this member has finished
//! tables.<gen>/  the table store: the last checkpoint
//! wal/           the log, from that checkpoint or earlier
//! history/       past events, in immutable files called slices
//! backup-log/    the log that is retained for a continuous backup
//! times          the wall-clock times of history; optional
//! incoming/      slices of an incoming snapshot, whose tables are the next generation
//! reserve        disk space that is released when the disk is full
//! fixtures/      the `--auto-tls` certificate, which the server crate generates
//! ```

pub(crate) mod offline;
pub(crate) mod restore;
pub(crate) mod state;

use std::fs::{self, File, TryLockError};
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use quorate_core::membership::ClusterFormat;
use quorate_core::wal::{FileError, Wal, WalError, WalLimits, metadata_file};
use quorate_core::{BootstrapState, DiskId, Index};
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use crate::config::Options;
use crate::error::{Damage, StartError};
use crate::identity::{Identity, seed};
use crate::storage::files::{Directory, DiskSpace, make_directory, sync_ancestors, sync_directory};
use crate::storage::tables::Tables;

/// The format of a new directory, kept as long as it holds only data of cluster format 1.
const FORMAT: u32 = 3;
/// The format of a directory that may hold data of the latest cluster format.
const FORMAT_LATEST: u32 = directory_format(ClusterFormat::MAX);

/// Each cluster format raises the directory format by one.
const fn directory_format(format: ClusterFormat) -> u32 {
    FORMAT - 1 + format.0 as u32
}

const LOCK: &str = "lock";
const VERSION: &str = "version";
const RESTORED: &str = "pending-restore";
const FORMATTING: &str = "formatting";
const IDENTITY: &str = "identity";
pub(super) const BOOTSTRAP: &str = "birth";
pub(super) const TICKET: &str = "ticket";
pub(super) const FORCE_NEW: &str = "force-new-cluster";
pub(super) const FORCED: &str = "forced";
const CURRENT: &str = "CURRENT";
const PURGED: &str = "purged";
pub(super) const WAL: &str = "wal";
const HISTORY: &str = "history";
pub(super) const TIMES: &str = "times";
const TABLES: &str = "tables.";
const RESERVE: &str = "reserve";
const INCOMING: &str = "incoming";
const FIXTURES: &str = "fixtures";
const BACKUP_LOG: &str = "backup-log";

/// Created by the file system at the root of a volume, and left alone.
const LOST_AND_FOUND: &str = "lost+found";

/// The paths inside a data directory. Holding this does not imply holding the directory's lock.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    path: PathBuf,
    space: DiskSpace,
}

impl Layout {
    /// The current generation of tables.
    pub(crate) fn generation(&self) -> Result<u64, StartError> {
        self.load(CURRENT)
    }

    /// Durably makes `generation` the current one.
    pub(crate) fn set_generation(&self, generation: u64) -> Result<(), StartError> {
        self.store(CURRENT, &generation)
    }

    /// The directory of a generation of tables.
    pub(crate) fn tables(&self, generation: u64) -> PathBuf {
        self.path.join(format!("{TABLES}{generation}"))
    }

    pub(crate) fn wal(&self) -> Directory {
        Directory::new(self.path.join(WAL), self.space.clone())
    }

    /// The directory of closed history slices.
    pub(crate) fn history(&self) -> Directory {
        Directory::new(self.path.join(HISTORY), self.space.clone())
    }

    /// The directory for the history slices of an incoming snapshot.
    pub(crate) fn incoming(&self) -> PathBuf {
        self.path.join(INCOMING)
    }

    /// The directory of the log that is retained for a continuous backup.
    pub(crate) fn backup_log(&self) -> PathBuf {
        self.path.join(BACKUP_LOG)
    }

    /// The file that reserves disk space.
    pub(crate) fn reserve(&self) -> PathBuf {
        self.path.join(RESERVE)
    }

    /// The handle through which tests simulate a full disk.
    pub(crate) fn space(&self) -> DiskSpace {
        self.space.clone()
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The log index of the last purge (erasure of history) that this member has finished. If the
    /// file is unreadable, the purge is repeated.
    pub(crate) fn purged(&self) -> Option<Index> {
        self.load(PURGED).ok()
    }

    /// Durably records that the purge at `index` is finished.
    pub(crate) fn set_purged(&self, index: Index) -> Result<(), StartError> {
        self.store(PURGED, &index)
    }

    /// Durably deletes the incoming slices and all tables but `current`, including corrupt ones
    /// that were set aside. No snapshot may be arriving.
    pub(crate) fn remove_leftovers(&self, current: &Path) -> Result<(), StartError> {
        for name in list_names(&self.path)? {
            let path = self.path.join(&name);
            if (name == INCOMING || name.starts_with(TABLES) && is_reserved_name(&name))
                && path != current
            {
                fs::remove_dir_all(&path).map_err(|e| StartError::io("remove", &path, e))?;
            }
        }
        sync_directory(&self.path).map_err(|e| StartError::io("sync", &self.path, e))
    }

    /// Durably marks the directory for `format`, so that releases without it refuse to open it.
    pub(super) fn upgrade_format(&self, format: ClusterFormat) -> Result<(), StartError> {
        if self.load::<u32>(VERSION)? >= directory_format(format) {
            return Ok(());
        }
        self.store(VERSION, &directory_format(format))
    }

    /// Whether the directory is known to be in a format that allows value files.
    pub(crate) fn allows_value_files(&self) -> bool {
        (self.load::<u32>(VERSION)).is_ok_and(|found| found >= directory_format(ClusterFormat::V5))
    }

    /// Whether the file `name` exists. Unlike `Path::exists`, this reports I/O errors.
    pub(super) fn has(&self, name: &str) -> Result<bool, StartError> {
        let path = self.path.join(name);
        fs::exists(&path).map_err(|e| StartError::io("stat", &path, e))
    }

    fn check_version(&self) -> Result<(), StartError> {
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

    pub(super) fn load<T: for<'a> Deserialize<'a>>(&self, name: &str) -> Result<T, StartError> {
        let body = metadata_file::load(&self.root(), name).map_err(|e| wal_error(&self.path, e))?;
        let malformed = || Damage::new(&self.path.join(name), None, "cannot be decoded");
        match postcard::take_from_bytes(&body) {
            Ok((value, [])) => Ok(value),
            Ok(_) | Err(_) => Err(malformed().into()),
        }
    }

    pub(super) fn store<T: Serialize>(&self, name: &str, value: &T) -> Result<(), StartError> {
        let body = postcard::to_allocvec(value).expect("plain data encodes");
        metadata_file::store(&mut self.root(), name, &body).map_err(|e| wal_error(&self.path, e))
    }

    pub(super) fn root(&self) -> Directory {
        Directory::new(self.path.clone(), self.space.clone())
    }
}

/// A formatted data directory in a supported format, locked by this process.
#[derive(Debug)]
pub(crate) struct DataDir {
    layout: Layout,
    /// Unlocked when dropped.
    _lock: File,
}

/// The state of a directory, judged by its file names alone.
enum DirectoryContents {
    /// No member data. There may be unrelated files and empty directories.
    Unformatted,
    /// Formatting was interrupted. No write was ever acknowledged, so it can start over.
    PartlyFormatted,
    Formatted,
}

impl DataDir {
    /// Opens and locks the directory, formatting it if needed.
    ///
    /// # Errors
    ///
    /// The directory is unusable. The WAL and the tables are not checked here. A refusal changes
    /// nothing, except that it may create the lock file in a quorate directory.
    pub(crate) fn open(options: &Options, space: DiskSpace) -> Result<Self, StartError> {
        let path = &options.data_dir;
        // Check before creating the lock file: the directory may belong to another program.
        match classify(path)? {
            DirectoryContents::Formatted => {}
            DirectoryContents::Unformatted | DirectoryContents::PartlyFormatted
                if options.format =>
            {
                create_directory(path)?;
            }
            DirectoryContents::Unformatted | DirectoryContents::PartlyFormatted => {
                return Err(StartError::Unformatted { path: path.clone() });
            }
        }
        let data_dir = Self {
            layout: Layout {
                path: path.clone(),
                space,
            },
            _lock: lock(path)?,
        };
        // Check again under the lock: another process may have formatted it in between.
        match classify(path)? {
            DirectoryContents::Formatted if data_dir.is_restored()? => {}
            DirectoryContents::Formatted => data_dir.check_version()?,
            DirectoryContents::Unformatted => data_dir.format(options)?,
            DirectoryContents::PartlyFormatted => {
                data_dir.clear()?;
                data_dir.format(options)?;
            }
        }
        data_dir.remove_file(FORMATTING)?;
        // The previous process may have been killed between a rename and its directory sync.
        // Recovery relies on the names that it sees being durable.
        data_dir.sync()?;
        data_dir.sync_ancestors()?;
        Ok(data_dir)
    }

    /// Loads the identity and the bootstrap state.
    pub(crate) fn identity(&self) -> Result<(Identity, BootstrapState), StartError> {
        let identity: Identity = self.load(IDENTITY)?;
        let state: BootstrapState = self.load(BOOTSTRAP)?;
        if identity.public_key().is_none() {
            return Err(Damage::new(&self.path.join(IDENTITY), None, "not a key pair").into());
        }
        Ok((identity, state))
    }

    /// Durably replaces the bootstrap state.
    pub(crate) fn set_bootstrap(&self, state: &BootstrapState) -> Result<(), StartError> {
        self.store(BOOTSTRAP, state)
    }

    /// Renames corrupt tables to `*.damaged`, keeping them for inspection.
    pub(crate) fn set_aside(&self, generation: u64) -> Result<(), StartError> {
        let from = self.tables(generation);
        let mut to = from.clone();
        to.as_mut_os_string().push(".damaged");
        match fs::rename(&from, &to) {
            Ok(()) => self.sync(),
            // The tables are missing entirely.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(StartError::io("rename", &from, error)),
        }
    }

    /// Deletes what an interrupted snapshot installation left: all generations of tables except
    /// `current`, and the incoming history slices.
    pub(crate) fn remove_other_tables(&self, current: u64) -> Result<(), StartError> {
        let incoming = self.incoming();
        match fs::remove_dir_all(&incoming) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(StartError::io("remove", &incoming, error)),
        }
        for name in list_names(&self.path)? {
            let generation = name
                .strip_prefix(TABLES)
                .and_then(|n| n.parse::<u64>().ok());
            if generation.is_some_and(|generation| generation != current) {
                let path = self.path.join(name);
                fs::remove_dir_all(&path).map_err(|e| StartError::io("remove", &path, e))?;
            }
        }
        Ok(())
    }

    fn format(&self, options: &Options) -> Result<(), StartError> {
        info!(directory = %self.path.display(), "creating data directory");
        let mut unrelated = list_names(&self.path)?;
        unrelated.retain(|name| !is_reserved_name(name) && name != LOST_AND_FOUND);
        if let Some(first) = unrelated.first() {
            warn!(
                directory = %self.path.display(),
                count = unrelated.len(),
                first,
                "ignoring unrelated files in the data directory"
            );
        }
        let marker = self.path.join(FORMATTING);
        File::create(&marker).map_err(|e| StartError::io("create", &marker, e))?;
        self.sync()?;
        self.create_files(options.wal, &Identity::generate())?;
        // Written last, because this file marks the directory as formatted.
        self.store(VERSION, &FORMAT)
    }

    /// Creates all the files of an empty member except `version`.
    fn create_files(
        &self,
        limits: WalLimits,
        identity: &Identity,
    ) -> Result<(Wal<Directory>, Tables), StartError> {
        for directory in [self.path.join(WAL), self.path.join(HISTORY), self.tables(1)] {
            make_directory(&directory).map_err(|e| StartError::io("create", &directory, e))?;
        }
        let wal = Wal::create(self.wal(), limits, seed())
            .map_err(|e| wal_error(&self.path.join(WAL), e))?;
        let tables = Tables::open(&self.tables(1)).map_err(|error| StartError::Tables {
            path: self.tables(1),
            what: error.what,
        })?;

        self.store(IDENTITY, identity)?;
        // Written now, so that a lost file is never mistaken for a new member.
        self.set_bootstrap(&BootstrapState::default())?;
        self.set_generation(1)?;
        Ok((wal, tables))
    }

    /// Removes what an interrupted formatting left behind, and nothing else.
    fn clear(&self) -> Result<(), StartError> {
        for name in list_names(&self.path)? {
            let path = self.path.join(&name);
            if !is_reserved_name(&name) || [LOCK, FORMATTING].contains(&&*name) {
                continue;
            }
            if [WAL, HISTORY].contains(&&*name) {
                // The operator may have prepared these as mount points or symbolic links.
                for file in list_names(&path)?
                    .iter()
                    .filter(|file| *file != LOST_AND_FOUND)
                {
                    self.remove_file(&format!("{name}/{file}"))?;
                }
            } else if path.is_dir() {
                fs::remove_dir_all(&path).map_err(|e| StartError::io("remove", &path, e))?;
            } else {
                self.remove_file(&name)?;
            }
        }
        Ok(())
    }

    pub(super) fn remove_file(&self, name: &str) -> Result<(), StartError> {
        let path = self.path.join(name);
        match fs::remove_file(&path) {
            Ok(()) => self.sync(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(StartError::io("remove", &path, error)),
        }
    }

    fn sync(&self) -> Result<(), StartError> {
        sync_directory(&self.path).map_err(|e| StartError::io("sync", &self.path, e))
    }

    fn sync_ancestors(&self) -> Result<(), StartError> {
        sync_ancestors(&self.path).map_err(|e| StartError::io("sync the parents of", &self.path, e))
    }
}

impl Deref for DataDir {
    type Target = Layout;

    fn deref(&self) -> &Layout {
        &self.layout
    }
}

/// Converts an error from the WAL, or from another of core's files, in `directory`.
pub(crate) fn wal_error(directory: &Path, error: WalError) -> StartError {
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

/// Returns the data directory's unique disk ID. An empty directory is formatted first, if `options`
/// allow that.
///
/// # Errors
///
/// The directory cannot be used.
pub fn disk_id(options: &Options) -> Result<DiskId, StartError> {
    let data_dir = DataDir::open(options, DiskSpace::default())?;
    let (identity, _) = data_dir.identity()?;
    Ok(identity.disk)
}

fn classify(path: &Path) -> Result<DirectoryContents, StartError> {
    let names = match fs::exists(path) {
        Ok(false) => return Ok(DirectoryContents::Unformatted),
        Ok(true) => list_names(path)?,
        Err(error) => return Err(StartError::io("stat", path, error)),
    };
    let has = |name: &str| names.iter().any(|found| found == name);
    if has(VERSION) || has(RESTORED) {
        return Ok(DirectoryContents::Formatted);
    }
    if has(FORMATTING) {
        return Ok(DirectoryContents::PartlyFormatted);
    }
    // etcd 2 and 3 keep a member's data in `member`. Their proxies, like quorate's, use `proxy`.
    if has("member") {
        return Err(StartError::Etcd {
            path: path.to_owned(),
        });
    }
    if has("proxy") {
        return Err(StartError::Proxy {
            path: path.to_owned(),
        });
    }
    for name in &names {
        let entry = path.join(name);
        let needs_directory = [WAL, HISTORY, INCOMING, FIXTURES].contains(&name.as_str());
        // A data directory one level down means that --data-dir is probably one level too high.
        let is_data_dir = entry.join("member/wal").exists() || entry.join(BOOTSTRAP).is_file();
        if is_data_dir || needs_directory && !entry.is_dir() {
            return Err(StartError::Foreign {
                path: path.to_owned(),
                found: name.clone(),
            });
        }
        if is_reserved_name(name) && name != LOCK && !is_empty_directory(&entry) {
            return Err(Damage::missing(&path.join(VERSION)).into());
        }
    }
    Ok(DirectoryContents::Unformatted)
}

fn is_empty_directory(path: &Path) -> bool {
    list_names(path).is_ok_and(|names| names.iter().all(|name| name == LOST_AND_FOUND))
}

/// Whether quorate uses this file name in a data directory.
fn is_reserved_name(name: &str) -> bool {
    let known = [
        LOCK, VERSION, FORMATTING, IDENTITY, BOOTSTRAP, TICKET, FORCE_NEW, FORCED, CURRENT, WAL,
        HISTORY, RESERVE, INCOMING, FIXTURES, RESTORED, TIMES, PURGED, BACKUP_LOG,
    ];
    let name = name.strip_suffix(".new").unwrap_or(name);
    let generation = name.trim_end_matches(".damaged").strip_prefix(TABLES);
    known.contains(&name) || generation.is_some_and(|number| number.parse::<u64>().is_ok())
}

fn list_names(path: &Path) -> Result<Vec<String>, StartError> {
    let at = |error| StartError::io("list", path, error);
    let mut names = Vec::new();
    for entry in fs::read_dir(path).map_err(at)? {
        names.push(
            entry
                .map_err(at)?
                .file_name()
                .to_string_lossy()
                .into_owned(),
        );
    }
    names.sort();
    Ok(names)
}

fn create_directory(path: &Path) -> Result<(), StartError> {
    make_directory(path).map_err(|e| StartError::io("create", path, e))
}

fn lock(path: &Path) -> Result<File, StartError> {
    let name = path.join(LOCK);
    let file = File::options()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(&name)
        .map_err(|e| StartError::io("open", &name, e))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StartError::InUse {
            path: path.to_owned(),
        }),
        Err(TryLockError::Error(error)) => Err(StartError::io("lock", &name, error)),
    }
}

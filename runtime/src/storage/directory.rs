//! Locking and formatting of the data directory. [`quorate_storage::layout`] lists its files.

pub(crate) mod contents;
pub(crate) mod last_start;
pub(crate) mod offline;
pub(crate) mod restore;
pub(crate) mod state;
pub(crate) mod wal_dir;

use std::fs::{self, File, TryLockError};
use std::io;
use std::ops::Deref;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use quorate_core::start::Permit;
use quorate_core::wal::{Wal, WalLimits};
use quorate_core::{BootstrapRecord, BootstrapState, DiskId};
use quorate_storage::disk::{Disk, FileSystem as _};
use quorate_storage::files::Directory;
use quorate_storage::layout::{
    FORCED, HISTORY, IDENTITY, INCOMING, LAST_START, Layout, VERSION, WAL, is_storage_name,
};
use quorate_storage::os::Os;
use quorate_storage::replaced;
use quorate_storage::tables::Tables;
use tracing::{info, warn};

use crate::config::Options;
use crate::error::{Damage, StartError};
use crate::identity::{Identity, seed};

const LOCK: &str = "lock";
const RESTORED: &str = "pending-restore";
const FORMATTING: &str = "formatting";
pub(super) const BOOTSTRAP: &str = "birth";
pub(super) const TICKET: &str = "ticket";
pub(super) const FORCE_NEW: &str = "force-new-cluster";
pub(super) const FORMER: &str = "former";
pub(super) const TIMES: &str = "times";
const FIXTURES: &str = "fixtures";

/// Created by the file system at the root of a volume, and left alone.
const LOST_AND_FOUND: &str = "lost+found";

#[derive(Debug)]
pub(crate) struct DataDir {
    layout: Layout,
    _lock: File,
    _log_lock: Option<File>,
}

enum DirectoryContents {
    /// No member data. There may be unrelated files and empty directories.
    Unformatted,
    /// Formatting was interrupted. No write was ever acknowledged, so it can start over.
    PartlyFormatted,
    Formatted,
}

impl DataDir {
    /// Opens and locks the directory, and formats a new one if `may_format`. The WAL and the
    /// tables are not checked here. A refusal changes nothing, except that it may create the lock
    /// file in a quorate directory.
    pub(crate) fn open(
        options: &Options,
        disk: Disk,
        may_format: bool,
    ) -> Result<Self, StartError> {
        let path = &options.data_dir;
        // Check before creating the lock file: the directory may belong to another program.
        match classify(path)? {
            DirectoryContents::Formatted => {}
            _ if may_format => create_directory(path)?,
            DirectoryContents::Unformatted | DirectoryContents::PartlyFormatted => {
                return Err(StartError::Unformatted { path: path.clone() });
            }
        }
        let data_dir = Self {
            layout: Layout::new(path.clone(), disk),
            _lock: lock(path)?,
            _log_lock: None,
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

    pub(crate) fn identity(&self) -> Result<(Identity, BootstrapState), StartError> {
        let identity: Identity = replaced::identity(self)?;
        let state: BootstrapState = self.load(BOOTSTRAP)?;
        if identity.public_key().is_none() {
            return Err(Damage::new(&self.path().join(IDENTITY), None, "not a key pair").into());
        }
        Ok((identity, state))
    }

    pub(crate) fn set_bootstrap(&self, state: &BootstrapState) -> Result<(), StartError> {
        self.store(BOOTSTRAP, state)
    }

    /// Marks this member as initialized, in the cluster of `record`.
    pub(crate) fn set_initialized(&self, record: BootstrapRecord) -> Result<(), StartError> {
        let record = Some(record);
        self.set_bootstrap(&BootstrapState {
            record,
            is_initialized: true,
        })
    }

    fn format(&self, options: &Options) -> Result<(), StartError> {
        info!(directory = %self.path().display(), "creating data directory");
        let mut unrelated = list_names(self.path())?;
        unrelated.retain(|name| !is_reserved_name(name) && name != LOST_AND_FOUND);
        unrelated.retain(|name| name != Permit::FILE);
        if let Some(first) = unrelated.first() {
            warn!(
                directory = %self.path().display(),
                count = unrelated.len(),
                first,
                "ignoring unrelated files in the data directory"
            );
        }
        self.begin_formatting()?;
        self.create_files(options.wal, &Identity::generate())?;
        // Written last, because this file marks the directory as formatted.
        self.finish_formatting()
    }

    fn begin_formatting(&self) -> Result<(), StartError> {
        let marker = self.path().join(FORMATTING);
        File::create(&marker).map_err(|e| StartError::io("create", &marker, e))?;
        self.sync()
    }

    /// Takes back the formatting of this start, after its cluster has refused the directory.
    /// `found` is what [`Self::names_in`] returned before.
    pub(crate) fn unformat(self, found: Option<&[String]>) -> Result<(), StartError> {
        // After a crash from here on, the next start formats the directory again.
        self.begin_formatting()?;
        self.remove_file(VERSION)?;
        self.clear()?;
        for name in [WAL, HISTORY, FORMATTING, LOCK] {
            if found.is_some_and(|names| names.iter().any(|it| it == name)) {
                continue;
            }
            let path = self.path().join(name);
            let moved_log = fs::read_link(&path)
                .ok()
                .filter(|_| wal_dir::is_placed(&path));
            // What remains is empty, and counts as unformatted.
            let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path));
            let _ = moved_log.map(fs::remove_dir);
        }
        if found.is_none() {
            let _ = fs::remove_dir(self.path());
        }
        Ok(())
    }

    /// `None` if the directory does not exist.
    pub(crate) fn names_in(path: &Path) -> Option<Vec<String>> {
        list_names(path).ok()
    }

    fn create_files(
        &self,
        limits: WalLimits,
        identity: &Identity,
    ) -> Result<(Wal<Directory>, Tables), StartError> {
        let files = self.create(limits, seed())?;
        self.store(IDENTITY, identity)?;
        // Written now, so that a lost file is never mistaken for a new member.
        self.set_bootstrap(&BootstrapState::default())?;
        Ok(files)
    }

    /// Removes what an interrupted formatting left behind, and nothing else.
    fn clear(&self) -> Result<(), StartError> {
        for name in list_names(self.path())? {
            let path = self.path().join(&name);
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

    fn sync_ancestors(&self) -> Result<(), StartError> {
        sync_ancestors(self.path())
            .map_err(|e| StartError::io("sync the parents of", self.path(), e))
    }
}

impl Deref for DataDir {
    type Target = Layout;

    fn deref(&self) -> &Layout {
        &self.layout
    }
}

/// Returns the data directory's unique disk ID. An empty directory is formatted first, unless
/// [`Options::join`] is set.
///
/// # Errors
///
/// The directory cannot be used.
pub fn disk_id(options: &Options) -> Result<DiskId, StartError> {
    let data_dir = DataDir::open(options, Os::disk(), !options.join)?;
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

fn is_reserved_name(name: &str) -> bool {
    let known = [
        LOCK,
        FORMATTING,
        IDENTITY,
        BOOTSTRAP,
        TICKET,
        FORCE_NEW,
        FORCED,
        FORMER,
        LAST_START,
        FIXTURES,
        RESTORED,
        TIMES,
        wal_dir::OLD,
        wal_dir::INHERITED,
    ];
    let name = name.strip_suffix(".new").unwrap_or(name);
    known.contains(&name) || is_storage_name(name)
}

/// Records the successor of a member that is not running.
pub(crate) fn mark_replaced(
    path: &Path,
    successor: &replaced::Successor,
) -> Result<(), StartError> {
    let _lock = lock(path)?;
    replaced::mark::<Identity>(&layout(path), successor)
}

fn layout(path: &Path) -> Layout {
    Layout::new(path.to_owned(), Os::disk())
}

fn list_names(path: &Path) -> Result<Vec<String>, StartError> {
    layout(path).names()
}

/// Makes the name of the directory `path` durable, and those of its ancestors on the same file
/// system. A process may have created or renamed any of them, and been killed before its sync.
fn sync_ancestors(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};

    let device = fs::metadata(path)?.dev();
    for ancestor in path.canonicalize()?.ancestors().skip(1) {
        if fs::metadata(ancestor)?.dev() != device {
            break;
        }
        match Os.sync_directory(ancestor) {
            // This user has not created anything there.
            Err(error) if [PermissionDenied, ReadOnlyFilesystem].contains(&error.kind()) => break,
            result => result?,
        }
    }
    Ok(())
}

fn create_directory(path: &Path) -> Result<(), StartError> {
    Os.make_directory(path)
        .map_err(|e| StartError::io("create", path, e))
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

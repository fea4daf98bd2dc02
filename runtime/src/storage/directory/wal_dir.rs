//! `--wal-dir`: keeps the log on another disk.
//!
//! The log is in a subdirectory that is named after the disk ID, so that it is never mixed with
//! etcd's log or another member's. The data directory's `wal` is a symbolic link to it, which tools
//! and earlier releases follow without knowing the flag.
//!
//! Releases up to 0.2.0 ignored the flag, so it may name a directory that does not outlive the
//! process. A flag that an upgrade may have *inherited* from them therefore moves nothing, until
//! the operator changes it or starts once without it.
//!
//! A move survives a crash at any stage:
//!
//! 1. The link `wal.new` is created, pointing at the subdirectory.
//! 2. The log is copied there. A start after a crash up to here deletes the copy.
//! 3. `wal` becomes `wal.old`. From here on, the next start finishes the move, or returns to the
//!    old log if the copy is gone.
//! 4. `wal.new` becomes `wal`, the copy gets its file `owner`, and the old log is deleted.
//!
//! So no member has used a log without `owner`, and it never blocks a move. For a move back into
//! the data directory, `wal.new` is the copy itself.

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf, absolute};

use quorate_core::DiskId;
use quorate_core::wal::{Recovered, Wal, WalError, WalLimits};
use quorate_storage::disk::{FileSystem as _, unless_missing};
use quorate_storage::files::Directory;
use quorate_storage::layout::WAL;
use quorate_storage::os::Os;
use tracing::{info, warn};

use super::{DataDir, sync_ancestors};
use crate::error::{Damage, StartError};

const NEW: &str = "wal.new";
pub(super) const OLD: &str = "wal.old";
const STAGED: &str = "wal.link";
/// The inherited `--wal-dir`, or `None` once the flag is known to be the operator's request.
pub(super) const INHERITED: &str = "inherited-wal-dir";
/// The server has written this file since 0.3.0, the first release that followed the flag.
const DEFAULT_QUOTA: &str = "default-quota";
const PREFIX: &str = "quorate-";
/// In the log's subdirectory: the path of the data directory that used it last.
const OWNER: &str = "owner";

const MISSING: &str = "Nothing was changed. Check that the log's disk is mounted, and that \
    --wal-dir names the directory that holds it. If the log is lost, run `quoratectl member \
    replace NAME`, and start with an empty directory, or restore a backup. `quoratectl snapshot \
    save --data-dir` makes one from the last checkpoint. Stop the member's service before you move \
    any file, or it may restart empty";

/// Says that the log is not where `--wal-dir` says.
#[derive(Clone, Debug)]
pub struct MisplacedLog {
    /// Where the log is, and why.
    pub problem: String,
    /// What the operator can do.
    pub remedy: String,
}

impl DataDir {
    /// Moves the log into `wal_dir`, if the operator has asked for that, and locks a log outside
    /// this directory. `is_new` means that the member has never served.
    pub(crate) fn place_log(
        &mut self,
        wal_dir: Option<&Path>,
        disk: DiskId,
        is_new: bool,
    ) -> Result<Option<MisplacedLog>, StartError> {
        let link = self.path().join(WAL);
        self.finish_move().map_err(|it| self.move_error(it))?;
        // A copy of a data directory still links to the original's log, which it must not use.
        let is_copy = other_owner(self.path()).is_some();
        let lock = if is_copy { None } else { lock_log(&link)? };
        self.discard_unfinished_copy();
        let is_inherited = self.record_flag(wal_dir, is_new)?;
        let misplaced = match wal_dir {
            Some(wal_dir) => self.follow_flag(wal_dir, disk, is_copy, is_inherited)?,
            None => self.describe_moved_log(),
        };
        check_link(self.path())?;
        // `link` may name another log now.
        drop(lock);
        self._log_lock = lock_log(&link)?;
        self.record_owner();
        if let Some(MisplacedLog { problem, remedy }) = &misplaced {
            warn!("{problem}; {remedy}");
        }
        Ok(misplaced)
    }

    /// Returns whether `wal_dir` is inherited, and records that for the next start.
    fn record_flag(&self, wal_dir: Option<&Path>, is_new: bool) -> Result<bool, StartError> {
        let stored = self.load::<Option<Vec<u8>>>(INHERITED).ok();
        let is_inherited = match &stored {
            Some(Some(path)) => wal_dir == Some(Path::new(&OsString::from_vec(path.clone()))),
            Some(None) => false,
            None if is_new || is_placed(&self.path().join(WAL)) => false,
            // The file is corrupt, or an earlier release ran last. 0.3.0 would have moved the log
            // if it had had the flag. Below format 5, this start may have written `DEFAULT_QUOTA`.
            None => {
                self.has(INHERITED)? || !(self.has(DEFAULT_QUOTA)? && self.allows_value_files())
            }
        };
        let inherited = wal_dir.filter(|_| is_inherited);
        let record = inherited.map(|path| path.as_os_str().as_bytes().to_vec());
        if stored.as_ref() != Some(&record) {
            if record.is_some() {
                self.with_reserve(|| self.store(INHERITED, &record))?;
            } else {
                // A full disk must not stop the start, and a failure here moves nothing.
                let _ = self.store(INHERITED, &record);
            }
        }
        Ok(inherited.is_some())
    }

    fn follow_flag(
        &self,
        wal_dir: &Path,
        disk: DiskId,
        is_copy: bool,
        is_inherited: bool,
    ) -> Result<Option<MisplacedLog>, StartError> {
        let failed = |error| self.move_error(error);
        let wal_dir = absolute(wal_dir).map_err(failed)?;
        let (link, own) = (
            self.path().join(WAL),
            absolute(self.path()).map_err(failed)?,
        );
        // A `--wal-dir` inside the data directory means the default place. So does one inside
        // `member`, which holds the files of a converted etcd member and will be deleted.
        let default_places = [own.with_file_name("member"), own];
        let is_away = !default_places.iter().any(|it| wal_dir.starts_with(it));
        let target = is_away.then(|| subdirectory(&wal_dir, disk));
        // `current` is the log that `wal` names, and `found` the one already in `target`.
        let found = target.as_deref().and_then(log_in);
        let Some(current) = log_in(&link).filter(|_| !is_copy) else {
            // The operator has moved the log, or mounted its disk elsewhere. The copy of an
            // unfinished move is no substitute, because it may be incomplete or out of date.
            let unfinished = self.path().join(NEW).canonicalize().ok();
            if let Some(target) = target.filter(|_| found.is_some() && found != unfinished) {
                let linked = self.link_to(&target);
                linked.map_err(|error| StartError::io("link the log to", &target, error))?;
            }
            return Ok(None);
        };
        let is_there = [&found, &wal_dir.canonicalize().ok()].contains(&&Some(current.clone()));
        if is_away && is_there || !is_away && !is_placed(&link) {
            return Ok(None);
        }
        let misplaced = |cause: &str, remedy: &str| MisplacedLog {
            problem: format!(
                "the log is in {}, not in --wal-dir {}, because {cause}",
                current.display(),
                wal_dir.display()
            ),
            remedy: remedy.to_owned(),
        };
        if is_inherited {
            return Ok(Some(misplaced(
                "an upgrade does not move it",
                "if that directory outlives the process, restart the member once without \
                 --wal-dir and then with it, which moves the log; otherwise remove the flag",
            )));
        }
        if let Some(found) = &found
            && (found.join(OWNER).exists() || !is_intact(&link))
        {
            let problem = format!(
                "it holds another log of this member than {}, so one of them is a copy; move the \
                 older one away",
                link.display()
            );
            return Err(StartError::io("use", found, io::Error::other(problem)));
        }
        if let Err(error) = self.begin_move(target.as_deref()) {
            self.remove_copy(&target.unwrap_or_else(|| self.path().join(NEW)));
            let remedy = if error.kind() == io::ErrorKind::ReadOnlyFilesystem {
                "under systemd, list that directory in ReadWritePaths= and restart the member"
            } else {
                "remove the cause and restart the member, or change the flag"
            };
            let cause = format!("moving it failed: {error}");
            return Ok(Some(misplaced(&cause, remedy)));
        }
        self.finish_move().map_err(failed)?;
        info!(wal_dir = %wal_dir.display(), "moved the log");
        let logs = Os::disk().names(&wal_dir).unwrap_or_default();
        if logs.iter().filter(|name| name.starts_with(PREFIX)).count() > 1 {
            warn!(
                wal_dir = %wal_dir.display(),
                "--wal-dir also holds the log of another data directory; delete it if that is gone"
            );
        }
        Ok(None)
    }

    fn describe_moved_log(&self) -> Option<MisplacedLog> {
        let link = self.path().join(WAL);
        let target = fs::read_link(&link).ok().filter(|_| is_placed(&link))?;
        Some(MisplacedLog {
            problem: format!(
                "the log is in {}, although --wal-dir is not set",
                target.display()
            ),
            remedy: format!(
                "restart the member with --wal-dir={} to keep it there, or with --wal-dir={} to \
                 move it back",
                target.parent()?.display(),
                absolute(self.path()).ok()?.display()
            ),
        })
    }

    /// Records this directory as the owner of a moved log, so that a copy of it can be recognized.
    fn record_owner(&self) {
        let link = self.path().join(WAL);
        if let Ok(own) = absolute(self.path())
            && is_placed(&link)
            && owner_of(&link).as_ref() != Some(&own)
        {
            // A full disk must not stop the start.
            let _ = fs::write(link.join(OWNER), own.as_os_str().as_bytes());
        }
    }

    /// Points `wal` at `target`. There is no old log to keep, so one rename replaces the link.
    fn link_to(&self, target: &Path) -> io::Result<()> {
        let staged = self.path().join(STAGED);
        unless_missing(fs::remove_file(&staged))?;
        symlink(target, &staged)?;
        fs::rename(&staged, self.path().join(WAL))?;
        Os.sync_directory(self.path())
    }

    /// Stages 1 to 3 of a move to `target`, or back into the data directory. After an error, `wal`
    /// is unchanged.
    fn begin_move(&self, target: Option<&Path>) -> io::Result<()> {
        let [link, new, old] = [WAL, NEW, OLD].map(|name| self.path().join(name));
        unless_missing(fs::remove_dir_all(&new))?;
        if let Some(target) = target {
            symlink(target, &new)?;
            Os.sync_directory(self.path())?;
        }
        copy_log(&link, target.unwrap_or(&new))?;
        // This fails if `wal` is a mount point.
        fs::rename(link, old)
    }

    /// Stage 4 of a move, if stage 3 is done.
    fn finish_move(&self) -> io::Result<()> {
        let [link, new, old] = [WAL, NEW, OLD].map(|name| self.path().join(name));
        let exists =
            |path: &PathBuf| unless_missing(path.symlink_metadata()).map(|it| it.is_some());
        let rename = |from: &Path, to: &Path| {
            Os.sync_directory(self.path())?;
            unless_missing(fs::rename(from, to))?;
            Os.sync_directory(self.path())
        };
        if !exists(&old)? {
            return Ok(());
        }
        if !exists(&link)? {
            rename(&new, &link)?;
        }
        let Some(current) = log_in(&link) else {
            // The copy's disk is gone. No member has used the copy, so the old log is up to date,
            // unless its deletion had begun.
            if is_intact(&old) {
                rename(&link, &new)?;
                rename(&old, &link)?;
            }
            return Ok(());
        };
        if other_owner(self.path()).is_none() {
            self.record_owner();
        }
        // An old link's log is deleted too, unless it is also the current one.
        if old.is_symlink()
            && let Some(log) = old.canonicalize().ok().filter(|it| *it != current)
        {
            unless_missing(fs::remove_file(log.join(OWNER)))?;
            for name in log_files(&log)? {
                fs::remove_file(log.join(name))?;
            }
            if is_placed(&old) {
                let _ = fs::remove_dir_all(log);
            }
        }
        fs::remove_dir_all(&old)?;
        Os.sync_directory(self.path())
    }

    /// Deletes the copy that a crash before stage 3 has left, unless it may be needed.
    fn discard_unfinished_copy(&self) {
        let link = self.path().join(WAL);
        if let Ok(copy) = self.path().join(NEW).canonicalize()
            && owner_of(&copy).is_none_or(|owner| absolute(self.path()).is_ok_and(|it| it == owner))
            && log_in(&link).is_some_and(|current| current != copy)
            && is_intact(&link)
        {
            self.remove_copy(&copy);
        }
    }

    /// Deletes the copy of an unfinished move, and then `wal.new`, which marks it as one.
    fn remove_copy(&self, copy: &Path) {
        let _ = fs::remove_dir_all(copy);
        if !copy.exists() {
            let _ = fs::remove_file(self.path().join(NEW));
        }
    }

    fn move_error(&self, error: io::Error) -> StartError {
        StartError::io("move the log of", self.path(), error)
    }
}

/// Finds the log that [`DataDir::place_log`] would end up with, and changes nothing.
pub(super) fn find_log(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    disk: DiskId,
) -> Result<PathBuf, StartError> {
    if data_dir.join(OLD).symlink_metadata().is_ok() {
        // The start finishes or undoes this move.
        let mut logs = [WAL, NEW, OLD].into_iter();
        if let Some(log) = logs.find_map(|name| log_in(&data_dir.join(name))) {
            return Ok(log);
        }
    }
    let link = data_dir.join(WAL);
    let moved = wal_dir.and_then(|it| log_in(&subdirectory(it, disk)));
    let moved = moved.filter(|it| Some(it) != log_in(&link).as_ref());
    match check_link(data_dir) {
        Ok(()) => Ok(log_in(&link).or(moved).unwrap_or(link)),
        Err(error) => moved.ok_or(error),
    }
}

/// The data directories that have last used the logs in `wal_dir`.
#[must_use]
pub fn log_owners(wal_dir: &Path) -> Vec<PathBuf> {
    let logs = fs::read_dir(wal_dir).into_iter().flatten().flatten();
    logs.filter_map(|it| owner_of(&it.path())).collect()
}

fn subdirectory(wal_dir: &Path, disk: DiskId) -> PathBuf {
    wal_dir.join(format!("{PREFIX}{:032x}", disk.0))
}

/// Fails if `wal` links to no log, or to that of another data directory.
fn check_link(data_dir: &Path) -> Result<(), StartError> {
    let link = data_dir.join(WAL);
    if let Ok(target) = fs::read_link(&link)
        && log_in(&link).is_none()
    {
        let mut damage = Damage::new(&target, None, "the log is missing");
        damage.advice = MISSING;
        return Err(damage.into());
    }
    if let Some(owner) = other_owner(data_dir) {
        let problem = format!(
            "it is the log of {}, of which this data directory is a copy; copy the log too, and \
             name its directory in --wal-dir",
            owner.display()
        );
        return Err(StartError::io("use", &link, io::Error::other(problem)));
    }
    Ok(())
}

/// The data directory that used the log last, if that is another one and still links to it.
fn other_owner(data_dir: &Path) -> Option<PathBuf> {
    let link = data_dir.join(WAL);
    let owner = owner_of(&link)?;
    let inode = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    let is_shared = inode(&owner.join(WAL)) == inode(&link);
    (is_shared && inode(&owner) != inode(data_dir)).then_some(owner)
}

pub(super) fn log_in(path: &Path) -> Option<PathBuf> {
    let is_empty = log_files(path).is_ok_and(|names| names.is_empty());
    path.canonicalize().ok().filter(|_| !is_empty)
}

/// Reads as much as a start would.
pub(super) fn read_log(directory: &Path) -> Result<Recovered, WalError> {
    let files = Directory::new(directory.to_owned(), Os::disk());
    Ok(Wal::salvage(files, WalLimits::default())?.1)
}

fn is_intact(directory: &Path) -> bool {
    let files = Directory::new(directory.to_owned(), Os::disk());
    Wal::recover(files, WalLimits::default()).is_ok_and(|(_, log)| log.damage.is_none())
}

fn owner_of(log: &Path) -> Option<PathBuf> {
    let bytes = fs::read(log.join(OWNER)).ok().filter(|it| !it.is_empty())?;
    Some(OsString::from_vec(bytes).into())
}

pub(super) fn is_placed(link: &Path) -> bool {
    let target = fs::read_link(link).unwrap_or_default();
    let name = target.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with(PREFIX))
}

fn copy_log(from: &Path, to: &Path) -> io::Result<()> {
    unless_missing(fs::remove_dir_all(to))?;
    Os.make_directory(to)?;
    Os.disable_copy_on_write(to);
    for name in log_files(from)? {
        Os::disk().copy(&from.join(&name), &to.join(&name))?;
    }
    Os.sync_directory(to)?;
    sync_ancestors(to)
}

fn log_files(directory: &Path) -> io::Result<Vec<String>> {
    let entries = Os.list(directory)?.into_iter();
    let files = entries.filter(|it| it.is_file && it.name.starts_with("wal."));
    Ok(files.map(|it| it.name).collect())
}

/// Locks the log's directory, if `link` is a symbolic link. That keeps a copy of the data directory
/// in another mount namespace, which `other_owner` cannot detect, from writing to a log in use.
fn lock_log(link: &Path) -> Result<Option<File>, StartError> {
    if !link.is_symlink() || !link.exists() {
        return Ok(None);
    }
    let directory = File::open(link).map_err(|error| StartError::io("open", link, error))?;
    match directory.try_lock() {
        Err(TryLockError::WouldBlock) => Err(StartError::InUse {
            path: link.canonicalize().unwrap_or_else(|_| link.to_owned()),
        }),
        // Some file systems cannot lock a directory.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(Some(directory)),
    }
}

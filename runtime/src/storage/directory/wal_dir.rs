//! `--wal-dir`: keeps the log on another disk.
//!
//! The log is in a subdirectory that is named after the disk ID (which identifies the data
//! directory), so that it is never mixed with etcd's log or another member's. The data directory's
//! `wal` is a symbolic link to it, which tools and earlier releases follow without knowing the
//! flag.
//!
//! A move survives a crash at any step, because `wal` always names a complete log, if it exists:
//!
//! 1. The link `wal.new` is created, pointing at the subdirectory. This *claims* it: a later start
//!    knows that a log there is an unfinished copy, and may overwrite it.
//! 2. The log is copied there.
//! 3. `wal` becomes `wal.old`. From here on, the next start finishes the move.
//! 4. `wal.new` becomes `wal`, and the old log is deleted.
//!
//! For a move back into the data directory, `wal.new` is the copy itself.

use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use quorate_core::DiskId;
use quorate_storage::disk::{FileSystem as _, Mode, unless_missing};
use quorate_storage::layout::WAL;
use quorate_storage::os::Os;
use tracing::{info, warn};

use super::{DataDir, sync_ancestors};
use crate::error::{Damage, StartError};

const NEW: &str = "wal.new";
pub(super) const OLD: &str = "wal.old";
/// A new link, just before it is renamed to `wal`.
const STAGED: &str = "wal.link";
/// The log's subdirectory is named with this prefix and the disk ID.
const PREFIX: &str = "quorate-";
/// In the log's subdirectory: the path of the data directory that used it last.
const OWNER: &str = "owner";

/// The log is copied in pieces of this size. Linux sizes page cache folios by the write that
/// creates them, and large ones would slow down every later sync of the segment.
const COPY_BYTES: usize = 16 << 10;

const MISSING: &str = "Nothing was changed. Check that the log's disk is mounted, and that \
    --wal-dir names the directory that holds it. If the log is lost, remove this member and add it \
    again with an empty directory, or restore a backup";

impl DataDir {
    /// Moves the log into `wal_dir`, if it is given, and locks a log outside this directory.
    ///
    /// # Errors
    /// The log is missing or in use, or `wal_dir` has another log of this member.
    pub(crate) fn place_log(
        &mut self,
        wal_dir: Option<&Path>,
        disk: DiskId,
    ) -> Result<(), StartError> {
        let link = self.path().join(WAL);
        let failed = |error| StartError::io("move the log of", self.path(), error);
        self.finish_move().map_err(failed)?;
        // A copy of a data directory still links to the original's log, which it must not use.
        let is_copy = self.other_owner().is_some();
        let mut lock = if is_copy { None } else { lock_log(&link)? };
        if let Some(wal_dir) = wal_dir {
            let wal_dir = std::path::absolute(wal_dir).map_err(failed)?;
            let target = wal_dir.join(format!("{PREFIX}{:032x}", disk.0));
            // A `--wal-dir` inside the data directory means the default place. So does one inside
            // `member`, which holds the files of a converted etcd member and will be deleted.
            let own = std::path::absolute(self.path()).map_err(failed)?;
            let default_places = [own.with_file_name("member"), own];
            let is_default_place = default_places.iter().any(|it| wal_dir.starts_with(it));
            let is_prepared = if is_default_place {
                !is_copy && self.prepare_return()
            } else {
                self.prepare_move(&wal_dir, &target, is_copy)?
            };
            if is_prepared {
                let place = if is_default_place {
                    self.path()
                } else {
                    &wal_dir
                };
                self.switch_to_copy(place).map_err(failed)?;
                drop(lock);
                lock = lock_log(&link)?;
            }
        }
        if let Ok(target) = fs::read_link(&link)
            && !link.exists()
        {
            let mut damage = Damage::new(&target, None, "the log is missing");
            damage.advice = MISSING;
            return Err(damage.into());
        }
        if let Some(owner) = self.other_owner() {
            let problem = format!(
                "it is the log of {}, of which this data directory is a copy; copy the log too, \
                 and name its directory in --wal-dir",
                owner.display()
            );
            return Err(StartError::io("use", &link, io::Error::other(problem)));
        }
        // Record this directory as the log's owner, so that a copy of it can be recognized.
        if is_placed(&link) {
            let own = std::path::absolute(self.path()).map_err(failed)?;
            // A full disk must not stop the start.
            let _ = fs::write(link.join(OWNER), own.into_os_string().into_vec());
        }
        self._log_lock = lock;
        Ok(())
    }

    /// The data directory that used the log last, if that is another one and still links to it.
    fn other_owner(&self) -> Option<PathBuf> {
        let link = self.path().join(WAL);
        let owner = PathBuf::from(OsString::from_vec(fs::read(link.join(OWNER)).ok()?));
        let inode = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
        let is_shared = inode(&owner.join(WAL)) == inode(&link);
        (is_shared && inode(&owner) != inode(self.path())).then_some(owner)
    }

    /// Copies a log that an earlier start has moved away back into the data directory. Returns
    /// whether `wal.new` now holds it.
    fn prepare_return(&self) -> bool {
        let (link, new) = (self.path().join(WAL), self.path().join(NEW));
        if !is_placed(&link) || !link.exists() {
            return false;
        }
        let copied = copy_log(&link, &new).inspect_err(|error| {
            warn!(%error, "cannot move the log back into the data directory");
            let _ = fs::remove_dir_all(&new);
        });
        copied.is_ok()
    }

    /// Steps 1 and 2 of a move to `target`, the subdirectory of `wal_dir`. If the only log is
    /// already there, this just points `wal` at it. Returns whether to call `switch_to_copy`.
    fn prepare_move(
        &self,
        wal_dir: &Path,
        target: &Path,
        is_copy: bool,
    ) -> Result<bool, StartError> {
        let (link, new) = (self.path().join(WAL), self.path().join(NEW));
        // The real path of a directory, unless it is missing or has no log.
        let log_in = |path: &Path| {
            let is_empty = log_files(path).is_ok_and(|names| names.is_empty());
            path.canonicalize().ok().filter(|_| !is_empty)
        };
        // `current` is the log that `wal` names, and `wanted` the one already in `target`.
        let current = if is_copy { None } else { log_in(&link) };
        let wanted = log_in(target);
        let is_in_place = current == wanted || current == wal_dir.canonicalize().ok();
        let needs_no_move = current.is_some() && is_in_place;
        let has_no_log = current.is_none() && wanted.is_none();
        if needs_no_move || has_no_log {
            return Ok(false);
        }
        let is_claimed = fs::read_link(&new).is_ok_and(|it| it == target);
        if wanted.is_some() && current.is_some() && !is_claimed {
            let problem = format!(
                "it holds another log of this member than {}, so one of them is a copy; move the \
                 older one away",
                link.display()
            );
            return Err(StartError::io("use", target, io::Error::other(problem)));
        }
        if current.is_none() && is_claimed {
            // The copy there is incomplete, and the original is missing.
            return Ok(false);
        }
        let prepare = || {
            unless_missing(fs::remove_dir_all(&new))?;
            if current.is_none() {
                // The operator has moved the log, or mounted its disk elsewhere.
                return Ok(());
            }
            symlink(target, &new)?;
            Os.sync_directory(self.path())?;
            copy_log(&link, target)
        };
        // Earlier releases ignored the flag, so a member may have run with a directory that cannot
        // be used. It must still start after an upgrade, so only warn, and leave the log in place.
        let prepared = prepare().inspect_err(|error| {
            warn!(wal_dir = %wal_dir.display(), %error, "cannot move the log to --wal-dir");
            if current.is_some() {
                // Remove the partial copy.
                let _ = fs::remove_dir_all(target);
            }
            if !target.exists() {
                let _ = fs::remove_file(&new);
            }
        });
        if prepared.is_ok() && current.is_none() {
            // There is no old log to keep until the switch, so one rename replaces the link.
            let staged = self.path().join(STAGED);
            let relink = unless_missing(fs::remove_file(&staged))
                .and_then(|_| symlink(target, &staged))
                .and_then(|()| fs::rename(&staged, &link))
                .and_then(|()| Os.sync_directory(self.path()));
            relink.map_err(|error| StartError::io("link the log to", target, error))?;
        }
        Ok(prepared.is_ok())
    }

    /// Steps 3 and 4 of a move: makes the copy the member's log.
    fn switch_to_copy(&self, wal_dir: &Path) -> io::Result<()> {
        // There is no `wal.new` if `prepare_move` only had to replace the link.
        if self.path().join(NEW).symlink_metadata().is_ok() {
            match fs::rename(self.path().join(WAL), self.path().join(OLD)) {
                Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                    warn!("the log stays where it is, because its directory is a mount point");
                    fs::remove_dir_all(fs::read_link(self.path().join(NEW))?)?;
                    return fs::remove_file(self.path().join(NEW));
                }
                renamed => renamed?,
            }
            Os.sync_directory(self.path())?;
            self.finish_move()?;
        }
        info!(wal_dir = %wal_dir.display(), "moved the log");
        let logs = Os::disk().names(wal_dir)?;
        if logs.iter().filter(|name| name.starts_with(PREFIX)).count() > 1 {
            warn!(
                wal_dir = %wal_dir.display(),
                "--wal-dir also holds the log of another data directory; delete it if that is gone"
            );
        }
        Ok(())
    }

    /// Step 4 of a move, if step 3 is done: renames `wal.new`, and deletes the old log.
    fn finish_move(&self) -> io::Result<()> {
        let [link, new, old] = [WAL, NEW, OLD].map(|name| self.path().join(name));
        let exists =
            |path: &PathBuf| unless_missing(path.symlink_metadata()).map(|it| it.is_some());
        if !exists(&old)? {
            return Ok(());
        }
        if !exists(&link)? {
            fs::rename(&new, &link)?;
            Os.sync_directory(self.path())?;
        }
        if old.is_symlink() {
            // Delete the log that the old link points to, unless it is also the current one.
            if link.exists() && old.exists() && link.canonicalize()? != old.canonicalize()? {
                for name in log_files(&old)? {
                    fs::remove_file(old.join(name))?;
                }
                if is_placed(&old) {
                    let _ = fs::remove_dir_all(old.canonicalize()?);
                }
            }
            fs::remove_file(&old)?;
        } else {
            fs::remove_dir_all(&old)?;
        }
        Os.sync_directory(self.path())
    }
}

/// Whether `link` names a subdirectory that a move has created.
fn is_placed(link: &Path) -> bool {
    let target = fs::read_link(link).unwrap_or_default();
    let name = target.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with(PREFIX))
}

fn copy_log(from: &Path, to: &Path) -> io::Result<()> {
    unless_missing(fs::remove_dir_all(to))?;
    Os.make_directory(to)?;
    for name in log_files(from)? {
        // `fs::copy` may share blocks with the original. Overwriting those would allocate space,
        // which defeats the preallocation of WAL segments, so copy the bytes.
        let mut copy = Os.open(&to.join(&name), Mode::CreateNew)?;
        for piece in fs::read(from.join(&name))?.chunks(COPY_BYTES) {
            copy.append(piece)?;
        }
        copy.sync_all()?;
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

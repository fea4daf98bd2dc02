//! Reads the data directory of a member without changing it.

use std::error::Error;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, absolute};

use quorate_core::store::Store;
use quorate_core::wal::{Recovered, Tail};
use quorate_core::{BootstrapState, LogId};
use quorate_storage::disk::FileSystem as _;
use quorate_storage::layout::{Layout, WAL};
use quorate_storage::load::load_lossy;
use quorate_storage::os::Os;
use quorate_storage::tables::Tables;
use quorate_storage::values::{self, Values};

use super::wal_dir::{OLD, log_in, read_log};
use super::{BOOTSTRAP, DataDir, DirectoryContents, LOCK, classify, layout};
use crate::error::StartError;
use crate::storage::local_state::{LocalState, last_modified};

/// How often to read the files of a running member, whose checkpoints may replace them.
const LIVE_ATTEMPTS: usize = 10;

/// Loads the state in the data directory at `path`, which may be read-only. Without a usable log,
/// that is the last checkpoint. Blocks.
///
/// The table store writes to its files when it opens them, so they are first copied into the empty
/// directory `scratch`, which the caller removes.
///
/// # Errors
/// The member is running, the directory holds no data, or its checkpoint is corrupt.
pub fn read_stopped(path: &Path, scratch: &Path) -> Result<LocalState, Box<dyn Error>> {
    check_formatted(path)?;
    let lock = lock_shared(path)?.ok_or_else(|| {
        format!(
            "a member is running in {}; stop it, or save from its client URL with --allow-stale",
            path.display()
        )
    })?;
    read(path, lock, scratch)
}

/// Like [`read_stopped`], but the member may be running. The state then has every write that was in
/// its log when this was called.
///
/// # Errors
/// As for [`read_stopped`], or the member has changed the files during every attempt.
pub fn read_maybe_running(path: &Path, scratch: &Path) -> Result<LocalState, Box<dyn Error>> {
    check_formatted(path)?;
    if let Some(lock) = lock_shared(path)? {
        return read(path, lock, scratch);
    }
    let mut cause = String::new();
    for _ in 0..LIVE_ATTEMPTS {
        // A file that changes meanwhile looks corrupt or missing, so nothing is salvaged here.
        cause = match read(path, File::open(path)?, scratch) {
            Ok(state) if !state.is_truncated => return Ok(state),
            Ok(state) => state.log_error.unwrap_or("its log is incomplete".into()),
            Err(error) => error.to_string(),
        };
        let copy = scratch.join("tables");
        if copy.exists() {
            fs::remove_dir_all(copy)?;
        }
    }
    let advice = "`snapshot save` reads from its client URL instead";
    Err(format!("cannot read the files of the running member ({cause}); {advice}").into())
}

fn check_formatted(path: &Path) -> Result<(), Box<dyn Error>> {
    if !matches!(classify(path)?, DirectoryContents::Formatted) {
        return Err(format!("{} is not a quorate data directory", path.display()).into());
    }
    Ok(())
}

fn read(path: &Path, lock: File, scratch: &Path) -> Result<LocalState, Box<dyn Error>> {
    let data_dir = DataDir {
        layout: layout(path),
        _lock: lock,
        _log_lock: None,
    };
    if !data_dir.is_restored()? {
        data_dir.check_version()?;
    }
    // During a move of the log, only the old one may be there.
    let mut logs = [WAL, OLD].into_iter().map(|name| path.join(name));
    let log_path = (logs.find(|it| log_in(it).is_some())).unwrap_or_else(|| path.join(WAL));
    let log = read_log(&log_path).map_err(|error| error.to_string());
    let tables = data_dir.tables(data_dir.generation()?);
    let store = match load_copy(&tables, &scratch.join("tables"), copy_file) {
        Ok(store) => store,
        Err(_) if log.as_ref().is_ok_and(is_complete) => Store::new(),
        Err(error) => return Err(error.into()),
    };
    let tail = log.and_then(|log| {
        log.beside(store.applied(), false)
            .map_err(|it| it.to_string())
    });
    let (entries, written) = match &tail {
        Ok(tail) => (&tail.entries[..], last_modified(&log_path)),
        Err(_) => (&[][..], last_modified(&tables)),
    };
    let age = written.and_then(|it| it.elapsed().ok()).unwrap_or_default();
    let log_error = (tail.as_ref().err()).map(|it| format!("{}: {it}", log_path.display()));
    let record = data_dir.load::<BootstrapState>(BOOTSTRAP)?.record;
    let cluster_id = record.map_or(0, |record| record.cluster_id());
    let Some(mut state) = LocalState::new(store, entries, cluster_id, age) else {
        let cause = log_error.map_or_else(String::new, |it| format!(" without its log ({it})"));
        return Err(format!(
            "{} holds no data{cause}; use another member",
            path.display()
        )
        .into());
    };
    state.is_truncated |= !tail.is_ok_and(|tail| tail.held.is_none());
    state.log_error = log_error;
    Ok(state)
}

/// Keeps a member from starting while its directory is read. `None` if one is running.
pub(super) fn lock_shared(path: &Path) -> Result<Option<File>, Box<dyn Error>> {
    // A copy of a directory may lack the lock file. No member runs there, or it would exist.
    let lock = path.join(LOCK);
    let has_lock = fs::exists(&lock).map_err(|error| StartError::io("stat", &lock, error))?;
    let name = if has_lock { &lock } else { path };
    let file = File::open(name).map_err(|error| StartError::io("open", name, error))?;
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(StartError::io("lock", name, error).into()),
    }
}

/// The checkpoint and the rest of the log, as a start would find them. It needs next to no disk
/// space, but the member must not be running.
pub(super) fn peek(layout: &Layout, log: &Path) -> Result<(Store, Tail), Box<dyn Error>> {
    // A container with a read-only root has only the second place.
    let scratch = tempfile::tempdir().or_else(|_| tempfile::tempdir_in("/dev/shm"))?;
    let log = read_log(log).map_err(|error| error.to_string())?;
    let tables = layout.tables(layout.generation()?);
    let store = match load_copy(&tables, &scratch.path().join("tables"), link_table) {
        Err(_) if is_complete(&log) => Store::new(),
        store => store?,
    };
    let tail = log.beside(store.applied(), false);
    Ok((store, tail.map_err(|error| error.to_string())?))
}

/// A log that reaches back to the beginning replaces corrupt tables.
fn is_complete(log: &Recovered) -> bool {
    log.start == LogId::ZERO && log.damage.is_none() && log.held.is_none()
}

/// Makes the file at the first path available at the second.
type Transfer = fn(&Path, &Path) -> io::Result<()>;

/// Unlike `fs::copy`, this makes a writable copy of a read-only file.
fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    io::copy(&mut File::open(from)?, &mut File::create(to)?).map(drop)
}

/// The table store never writes to an existing table, so a link does for those.
fn link_table(from: &Path, to: &Path) -> io::Result<()> {
    if from.parent().is_some_and(|it| it.ends_with("tables")) {
        symlink(absolute(from)?, to)
    } else {
        copy_file(from, to)
    }
}

fn load_copy(tables: &Path, copy: &Path, transfer: Transfer) -> Result<Store, String> {
    let (original, temporary) = (tables.display().to_string(), copy.display().to_string());
    copy_tables(tables, copy, transfer)
        .map_err(|error| format!("cannot copy {original} to {temporary}: {error}"))?;
    let disk = Os::disk();
    disk.verify_rows(copy)
        .map_err(|error| error.to_string().replace(&temporary, &original))?;
    let values = Values::open_read_only(&disk, tables).map_err(|error| error.to_string())?;
    let opened = Tables::open_paused(&disk, copy).map_err(|error| error.what);
    opened
        .and_then(|tables| load_lossy(&tables, &values.into()))
        .map_err(|description| format!("{original}: {description}"))
}

/// Copies the tables without the value files, which are read in place, and with an empty journal
/// in place of the large but unused one.
fn copy_tables(from: &Path, to: &Path, transfer: Transfer) -> io::Result<()> {
    Os.make_directory(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            if entry.file_name() != values::DIRECTORY {
                copy_tables(&from, &to, transfer)?;
            }
        } else if from.extension().is_none_or(|extension| extension != "jnl") {
            transfer(&from, &to)?;
        } else {
            File::create(to)?;
        }
    }
    Ok(())
}

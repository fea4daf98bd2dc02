//! Reads the v2 store from the data directory of a stopped etcd member, without changing it.
//!
//! The store is the newest snapshot in `member/snap` plus the later entries in `member/wal`.

mod bolt;
mod members;
mod proto;
mod replay;
mod snapshot;
mod store;
mod wal;

use std::fmt::Display;
use std::fs::{self, File, TryLockError};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

pub use bolt::V3Summary;
pub use replay::{Import, replay};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
pub use snapshot::Snapshot;
use time::OffsetDateTime;
pub use wal::Log;

/// Reads a data directory. `progress` is called with the size of each file that was read.
///
/// # Errors
/// etcd is running, or its files are missing or corrupt. The message names the file.
pub fn read(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    include_uncommitted: bool,
    progress: impl Fn(u64),
) -> Result<Import, String> {
    fs::read_dir(data_dir).map_err(|error| at(data_dir, error))?;
    let member = if data_dir.join("snap").is_dir() {
        data_dir.to_owned()
    } else {
        data_dir.join("member")
    };
    let wal_dir = wal_dir.map_or_else(|| member.join("wal"), Path::to_owned);
    let segments = list(&wal_dir, ".wal")?;
    if segments.is_empty() {
        let advice = "no etcd WAL found; name etcd's --data-dir, and its --wal-dir if it had one";
        return Err(at(&wal_dir, advice));
    }
    let mut warnings = Vec::new();
    let snapshot = newest_snapshot(&member.join("snap"), &mut warnings, &progress)?;

    let mut log = Log::default();
    let first = segments
        .iter()
        .rposition(|(start, _)| *start <= snapshot.last.index);
    for (_, path) in &segments[first.unwrap_or(0)..] {
        let segment = read_unlocked(path)?;
        log.read_segment(&segment)
            .map_err(|error| at(path, error + "; import another member's directory"))?;
        progress(segment.len() as u64);
    }
    let now = OffsetDateTime::now_utc()
        .unix_timestamp_nanos()
        .try_into()
        .unwrap_or(i64::MAX);
    let mut import = replay(snapshot, log, include_uncommitted, now).map_err(|error| {
        warnings.insert(0, at(data_dir, error));
        warnings.join("; ")
    })?;
    warnings.extend(v3_warning(&member.join("snap/db"), import.last_v3_write));
    import.warnings.append(&mut warnings);
    Ok(import)
}

/// An older snapshot serves as well if the WAL reaches back to it, which [`replay`] checks.
fn newest_snapshot(
    directory: &Path,
    warnings: &mut Vec<String>,
    progress: impl Fn(u64),
) -> Result<Snapshot, String> {
    for (_, path) in list(directory, ".snap")?.iter().rev() {
        let file = fs::read(path).map_err(|error| at(path, error))?;
        progress(file.len() as u64);
        match Snapshot::decode(&file) {
            Ok(snapshot) => return Ok(snapshot),
            Err(error) => warnings.push(format!("skipped the snapshot {}", at(path, error))),
        }
    }
    Ok(Snapshot::default())
}

fn v3_warning(database: &Path, last_write: u64) -> Option<String> {
    let summary = match File::open(database) {
        Err(error) if error.kind() == ErrorKind::NotFound => Some(V3Summary::default()),
        opened => opened.ok().and_then(V3Summary::read),
    };
    let finding = match summary {
        None => at(database, "unreadable; it may hold v3 keys"),
        Some(summary) if summary.applied < last_write => {
            "the directory also holds v3 keys".to_owned()
        }
        Some(V3Summary { keys: 0, .. }) => return None,
        Some(V3Summary { keys, .. }) => format!("the directory also holds v3 keys ({keys})"),
    };
    Some(finding + "; this file leaves them out, so start etcd and copy them with --from-v3")
}

/// The files named `<sequence or term>-<log index><suffix>`, oldest first, with their index.
fn list(directory: &Path, suffix: &str) -> Result<Vec<(u64, PathBuf)>, String> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| at(directory, error))?,
    };
    let index_of = |path: &Path| {
        let (first, index) = path
            .file_name()?
            .to_str()?
            .strip_suffix(suffix)?
            .split_once('-')?;
        u64::from_str_radix(first, 16)
            .and(u64::from_str_radix(index, 16))
            .ok()
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.map_err(|error| at(directory, error))?.path();
        files.extend(index_of(&path).map(|index| (index, path)));
    }
    files.sort_by(|a, b| a.1.cmp(&b.1));
    Ok(files)
}

/// Reads a segment unless etcd has locked it, by `flock` or `fcntl` depending on its version.
fn read_unlocked(path: &Path) -> Result<Vec<u8>, String> {
    let mut file = File::open(path).map_err(|error| at(path, error))?;
    let record_lock = fcntl_lock(&file, FlockOperation::NonBlockingLockShared);
    if matches!(record_lock, Err(Errno::AGAIN | Errno::ACCESS))
        || matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
    {
        return Err(at(
            path,
            "etcd is still running; stop it first, or import with --from URL",
        ));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)
        .map_err(|error| at(path, error))?;
    Ok(bytes)
}

fn at(path: &Path, error: impl Display) -> String {
    format!("{}: {error}", path.display())
}

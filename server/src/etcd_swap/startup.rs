//! Decides at startup whether to convert, ignore or refuse etcd's data, by comparing it with the
//! [`Receipt`]. A *provisional* receipt lies in the converted directory, and takes precedence until
//! the member has started and stored the final one.
//!
//! Invariants: a member never starts silently beside etcd data that it has not converted, and data
//! from which a cluster was formed is not converted again.

use std::fmt::Display;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use quorate_backup::etcd::{self, CONVERTED};
use quorate_runtime::DirectoryState;
use quorate_util::files;
use tracing::warn;

use super::convert::{self, TRANSACTION};
use super::receipt::{Fingerprint, PROVISIONAL_RECEIPT, RECEIPT, Receipt};
use crate::config::{Settings, UsageError};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Task {
    Convert,
    /// Compare the converted copy with those of the other members.
    Agree,
    /// Start on the converted directory as it is.
    Open,
    /// Leave etcd's data alone, and join the cluster that was formed from it.
    Join,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EtcdData {
    Absent,
    Same,
    /// The data differs, or there is no record of it.
    Changed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subdirectory {
    Absent,
    /// Converted, and no other member relies on it yet.
    Converted,
    /// Bootstrap has begun, so the other members may have formed the cluster with this data.
    Bootstrapping,
    /// Created empty, to join a running cluster.
    Joining,
    /// It has been part of a cluster, or was restored by `quoratectl`, and is never replaced.
    Initialized,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Refusal {
    /// etcd's data has changed since it was converted, so each side may have writes of its own.
    Diverged,
    /// A cluster was already formed from this data, which lacks that cluster's later writes.
    AlreadyConverted,
}

#[derive(Default)]
pub(crate) struct PendingReceipt {
    /// `None` if the stored receipt is current.
    directory: Option<PathBuf>,
    etcd_data: Option<Fingerprint>,
}

pub(super) fn inspect(
    settings: &Settings,
    state: &DirectoryState,
) -> Result<(Option<(PathBuf, Task)>, PendingReceipt), UsageError> {
    let flags = &settings.etcd_data;
    if settings.proxy.is_wanted {
        return Ok((None, PendingReceipt::default()));
    }
    if state.is_formatted {
        return Ok((None, inspect_own(settings)?));
    }
    for etcd_dir in [&settings.data_dir].into_iter().chain(&flags.default_dir) {
        if let Some((task, receipt)) = inspect_etcd(etcd_dir, settings)? {
            return Ok((Some((etcd_dir.clone(), task)), receipt));
        }
    }
    let receipt = PendingReceipt {
        directory: Some(settings.data_dir.clone()),
        etcd_data: None,
    };
    Ok((None, receipt))
}

fn inspect_own(settings: &Settings) -> Result<PendingReceipt, UsageError> {
    let (data_dir, flags) = (&settings.data_dir, &settings.etcd_data);
    // Besides `data_dir`, look at etcd's default directory. An unrelated etcd may be running there,
    // so its data counts only if it is a restored snapshot that has never been started.
    let mut restored = (flags.default_dir.iter())
        .filter(|it| etcd::is_unused_restore(it, flags.wal_dir.as_deref()));
    let has_member = |directory: &Path| exists(&directory.join("member"));
    let etcd_dir = if has_member(data_dir)? {
        data_dir
    } else {
        restored.next().unwrap_or(data_dir)
    };
    let path = data_dir.join(RECEIPT);
    let receipt = match Receipt::load(&path) {
        Ok(receipt) => receipt,
        // Harmless without etcd data to compare it with. It is written again after startup.
        Err(_) if !has_member(etcd_dir)? => None,
        Err(error) => return Err(unreadable(&path, error)),
    };
    let found = fingerprint(etcd_dir, receipt.as_ref())?;
    if let Some(found) = &found {
        let (member, data_dir_name) = (etcd_dir.join("member"), data_dir.display());
        let fix = format!(
            "To keep quorate's data, move {} away. To use etcd's, move quorate's files out of \
             {data_dir_name} on every member, and start with --import-etcd-data",
            member.display()
        );
        let is_known = match &receipt {
            Some(receipt) => receipt.covers(found),
            None => !is_newer(found, data_dir),
        };
        if !is_known {
            return Err(UsageError::new(format!(
                "{} was restored or used by etcd after quorate's data in {data_dir_name} was \
                 written, and starting would ignore it. {fix}",
                member.display()
            )));
        }
        warn!(
            "ignoring etcd's data in {}, which is older than quorate's. {fix}",
            member.display()
        );
    }
    Ok(PendingReceipt::new(data_dir, receipt.as_ref(), found))
}

/// Checks a directory that is or was etcd's. Returns `None` if there is no task for it.
fn inspect_etcd(
    etcd_dir: &Path,
    settings: &Settings,
) -> Result<Option<(Task, PendingReceipt)>, UsageError> {
    let flags = &settings.etcd_data;
    let converted = etcd_dir.join(CONVERTED);
    // The slash excludes a file of that name.
    let has_member = exists(&etcd_dir.join("member/"))?;
    let was_converted = exists(&converted.join(TRANSACTION))?;
    if !has_member && !was_converted && !exists(&etcd_dir.join(RECEIPT))? {
        return Ok(None);
    }
    let state = DirectoryState::read(&converted).map_err(|it| UsageError::new(it.to_string()))?;
    let subdirectory = Subdirectory::of(&state, was_converted);
    if !has_member && subdirectory == Subdirectory::Absent {
        return Ok(None);
    }
    let load = |path: PathBuf| Receipt::load(&path).map_err(|error| unreadable(&path, error));
    let provisional = load(converted.join(PROVISIONAL_RECEIPT))?;
    let stored = load(etcd_dir.join(RECEIPT))?;
    let receipt = provisional.as_ref().or(stored.as_ref());
    let found = fingerprint(etcd_dir, receipt)?;
    let etcd_data = match (&found, receipt) {
        (None, _) => EtcdData::Absent,
        (Some(found), Some(receipt)) if receipt.covers(found) => EtcdData::Same,
        (Some(_), Some(_)) => EtcdData::Changed,
        (Some(found), None) => compare_without_receipt(etcd_dir, &state, found, settings)?,
    };
    // Restoring a snapshot that quorate wrote needs no `--import-etcd-data`.
    let may_convert = flags.converts
        || subdirectory != Subdirectory::Initialized
            && settings.cluster.statefulset.is_none()
            && etcd::is_own_snapshot(etcd_dir)
            && etcd::is_unused_restore(etcd_dir, flags.wal_dir.as_deref());
    let may_join = !settings.cluster.may_format;
    let name = etcd_dir.display();
    match decide(subdirectory, etcd_data, may_convert, may_join) {
        Ok(task) => {
            let stored = stored.as_ref().filter(|_| provisional.is_none());
            Ok(task.map(|task| (task, PendingReceipt::new(etcd_dir, stored, found))))
        }
        Err(Refusal::Diverged) => Err(UsageError::new(format!(
            "etcd has run in {name}, or its subdirectory `member` was restored, since quorate \
             converted it, so the two have diverged. On every member, move away either `member` \
             to keep quorate's data, or `{CONVERTED}` to convert etcd's data with \
             --import-etcd-data"
        ))),
        Err(Refusal::AlreadyConverted) => Err(UsageError::new(format!(
            "a cluster was already formed from etcd's data in {name}, which lacks all later \
             writes. To replace this member, run `member remove` and `member add`, and start it \
             with --initial-cluster-state existing. To go back to etcd's data, delete \
             `{CONVERTED}` and `{RECEIPT}` in that directory on every member"
        ))),
    }
}

/// `None` leads to the usual startup of a new member, which refuses etcd's data.
const fn decide(
    subdirectory: Subdirectory,
    etcd_data: EtcdData,
    may_convert: bool,
    may_join: bool,
) -> Result<Option<Task>, Refusal> {
    use EtcdData::{Absent, Changed, Same};
    use Subdirectory::{Bootstrapping, Converted, Initialized, Joining};

    Ok(Some(match (subdirectory, etcd_data) {
        (Initialized, Changed) => return Err(Refusal::Diverged),
        (Initialized | Bootstrapping, Absent | Same) => Task::Open,
        (Converted, Absent | Same) => Task::Agree,
        (Subdirectory::Absent, Same) | (Joining, Absent | Same) if may_join => Task::Join,
        (Subdirectory::Absent | Joining, Same) => return Err(Refusal::AlreadyConverted),
        _ if may_convert => Task::Convert,
        _ => return Ok(None),
    }))
}

/// Whether etcd's data has changed since a conversion by an older release, which wrote no receipt
/// and recorded only the database's last transaction.
fn compare_without_receipt(
    etcd_dir: &Path,
    state: &DirectoryState,
    found: &Fingerprint,
    settings: &Settings,
) -> Result<EtcdData, UsageError> {
    let converted = etcd_dir.join(CONVERTED);
    let path = converted.join(TRANSACTION);
    if !exists(&path)? {
        return Ok(EtcdData::Changed);
    }
    let recorded = fs::read_to_string(&path).map_err(|error| failed(&path, &error))?;
    let transaction = || etcd::last_transaction(etcd_dir).map_err(UsageError::new);
    if found.is_readable() && transaction()?.is_some_and(|now| now.to_string() != recorded) {
        return Ok(EtcdData::Changed);
    }
    // All restored snapshots can have the same transaction number. So the data must also be no
    // newer than the conversion, or not be a fresh restore.
    let wal_dir = settings.etcd_data.wal_dir.as_deref();
    if modified(&path).is_some_and(|at| found.modified() <= at)
        || found.is_readable() && !etcd::is_unused_restore(etcd_dir, wal_dir)
    {
        return Ok(EtcdData::Same);
    }
    // The bootstrap token contains the revision that was converted. If etcd's data has that
    // revision, its files were only copied or restored again.
    let has_converted_revision = state.bootstrap_token.as_ref().is_some_and(|token| {
        let source = convert::read(etcd_dir, settings, None);
        source.is_ok_and(|source| token.contains(&format!("\0etcd:{}:", source.revision)))
    });
    if is_newer(found, &converted) && !has_converted_revision {
        return Ok(EtcdData::Changed);
    }
    warn!(
        "ignoring etcd's data in {}, which was copied or restored after the conversion. To use it \
         instead of quorate's, move `{CONVERTED}` and `{RECEIPT}` away on every member",
        etcd_dir.join("member").display()
    );
    Ok(EtcdData::Same)
}

/// Whether etcd's data was written after the log and the bootstrap state in `data_dir`.
fn is_newer(found: &Fingerprint, data_dir: &Path) -> bool {
    let entries = [data_dir.to_owned(), data_dir.join("wal")].map(fs::read_dir);
    let paths = entries.into_iter().flatten().flatten().flatten();
    let mut files = paths.map(|it| it.path()).filter(|path| path.is_file());
    files.all(|path| modified(&path).is_none_or(|at| at < found.modified()))
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).ok()?.modified().ok()
}

fn fingerprint(
    etcd_dir: &Path,
    receipt: Option<&Receipt>,
) -> Result<Option<Fingerprint>, UsageError> {
    Fingerprint::take(etcd_dir, receipt).map_err(|error| {
        let member = etcd_dir.join("member");
        UsageError::new(format!(
            "cannot read etcd's data in {}: {error}; fix its permissions, or move it away if it \
             is no longer needed",
            member.display()
        ))
    })
}

fn exists(path: &Path) -> Result<bool, UsageError> {
    files::exists(path).map_err(|error| failed(path, &error))
}

fn failed(path: &Path, error: &io::Error) -> UsageError {
    UsageError::new(format!("cannot read {}: {error}", path.display()))
}

fn unreadable(path: &Path, error: impl Display) -> UsageError {
    UsageError::new(format!(
        "cannot read {}: {error}; delete it if etcd's data there has not changed",
        path.display()
    ))
}

impl Subdirectory {
    const fn of(state: &DirectoryState, was_converted: bool) -> Self {
        if !state.is_formatted {
            Self::Absent
        } else if state.is_initialized || state.is_restored && !was_converted {
            Self::Initialized
        } else if state.bootstrap_token.is_some() {
            Self::Bootstrapping
        } else if state.is_restored {
            Self::Converted
        } else {
            Self::Joining
        }
    }
}

impl PendingReceipt {
    fn new(directory: &Path, stored: Option<&Receipt>, etcd_data: Option<Fingerprint>) -> Self {
        let is_current = stored.is_some_and(|it| it.is_current(etcd_data.as_ref()));
        Self {
            directory: (!is_current).then(|| directory.to_owned()),
            etcd_data,
        }
    }

    pub(super) fn etcd_data(&self) -> Option<Fingerprint> {
        self.etcd_data.clone()
    }

    /// Records etcd's data as seen. A failure, as on a full disk, only makes the next start rely
    /// on file times, so it does not stop the member.
    pub(crate) async fn store(self) {
        let Some(directory) = self.directory else {
            return;
        };
        let path = directory.join(RECEIPT);
        let storing = tokio::task::spawn_blocking(move || {
            Receipt::store(&directory, RECEIPT, self.etcd_data)?;
            let provisional = directory.join(CONVERTED).join(PROVISIONAL_RECEIPT);
            convert::ignore_missing(fs::remove_file(provisional))
        });
        if let Ok(Err(error)) = storing.await {
            warn!(%error, "cannot write {}", path.display());
        }
    }
}

//! Gathers the facts about etcd's data at startup, by comparing it with the [`Receipt`]. A
//! *provisional* receipt lies in the converted directory, and takes precedence until the member has
//! started and stored the final one.

use std::fmt::Display;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use quorate_backup::etcd::{self, CONVERTED};
use quorate_core::start::{Conversion, EtcdData, EtcdDirectory};
use quorate_runtime::internal::DirectoryState;
use quorate_util::files;
use quorate_util::task::spawn_blocking;
use tracing::warn;

use super::convert::{self, TRANSACTION};
use super::receipt::{Fingerprint, PROVISIONAL_RECEIPT, RECEIPT, Receipt};
use crate::config::{Settings, UsageError};

/// What a start finds of etcd.
#[derive(Default)]
pub(crate) struct Found {
    pub(crate) facts: Option<EtcdDirectory>,
    /// Set if the member is to run in a subdirectory of this directory of etcd.
    pub(super) host: Option<PathBuf>,
    /// To be stored once the member has started.
    pub(crate) receipt: PendingReceipt,
    pub(crate) warnings: Vec<String>,
}

#[derive(Default)]
pub(crate) struct PendingReceipt {
    /// `None` if the stored receipt is current.
    directory: Option<PathBuf>,
    etcd_data: Option<Fingerprint>,
}

/// Changes nothing. `is_formatted` is about `--data-dir`.
pub(crate) fn inspect(settings: &Settings, is_formatted: bool) -> Result<Found, UsageError> {
    if is_formatted {
        return inspect_own(settings);
    }
    for etcd_dir in [&settings.data_dir]
        .into_iter()
        .chain(&settings.etcd_data.default_dir)
    {
        if let Some(found) = inspect_etcd(etcd_dir, settings)? {
            return Ok(found);
        }
    }
    Ok(Found {
        receipt: PendingReceipt::new(&settings.data_dir, None, None),
        ..Found::default()
    })
}

fn inspect_own(settings: &Settings) -> Result<Found, UsageError> {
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
    let facts = EtcdDirectory {
        path: etcd_dir.display().to_string(),
        conversion: Conversion::Unused,
        data: match (&found, &receipt) {
            (None, _) => EtcdData::Absent,
            (Some(found), Some(receipt)) if receipt.covers(found) => EtcdData::Same,
            (Some(found), None) if !is_newer(found, data_dir) => EtcdData::Same,
            (Some(_), _) => EtcdData::Changed,
        },
        ..EtcdDirectory::default()
    };
    let warning = (facts.data == EtcdData::Same).then(|| {
        format!(
            "ignoring etcd's data in {member}, which is older than quorate's. To keep quorate's \
             data, move {member} away. To use etcd's, move quorate's files out of {} on every \
             member, and start with --import-etcd-data",
            data_dir.display(),
            member = etcd_dir.join("member").display()
        )
    });
    Ok(Found {
        facts: Some(facts),
        host: None,
        receipt: PendingReceipt::new(data_dir, receipt.as_ref(), found),
        warnings: Vec::from_iter(warning),
    })
}

/// Checks a directory that is or was etcd's. Returns `None` unless the member is to run in it.
fn inspect_etcd(etcd_dir: &Path, settings: &Settings) -> Result<Option<Found>, UsageError> {
    let flags = &settings.etcd_data;
    let converted = etcd_dir.join(CONVERTED);
    // The slash excludes a file of that name.
    let has_member = exists(&etcd_dir.join("member/"))?;
    let was_converted = exists(&converted.join(TRANSACTION))?;
    if !has_member && !was_converted && !exists(&etcd_dir.join(RECEIPT))? {
        return Ok(None);
    }
    let state = DirectoryState::read(&converted).map_err(|it| UsageError::new(it.to_string()))?;
    let (mut facts, mut warnings) = (EtcdDirectory::default(), Vec::new());
    facts.path = etcd_dir.display().to_string();
    facts.conversion = conversion(&state, was_converted);
    if !has_member && facts.conversion == Conversion::Absent {
        return Ok(None);
    }
    let load = |path: PathBuf| Receipt::load(&path).map_err(|error| unreadable(&path, error));
    let provisional = load(converted.join(PROVISIONAL_RECEIPT))?;
    let stored = load(etcd_dir.join(RECEIPT))?;
    let receipt = provisional.as_ref().or(stored.as_ref());
    let found = fingerprint(etcd_dir, receipt)?;
    facts.data = match (&found, receipt) {
        (None, _) => EtcdData::Absent,
        (Some(found), Some(receipt)) if receipt.covers(found) => EtcdData::Same,
        (Some(_), Some(_)) => EtcdData::Changed,
        (Some(found), None) => {
            compare_without_receipt(etcd_dir, &state, found, settings, &mut warnings)?
        }
    };
    // Restoring a snapshot that quorate wrote needs no `--import-etcd-data`.
    facts.may_convert = flags.converts
        || facts.conversion != Conversion::Initialized
            && settings.cluster.statefulset.is_none()
            && etcd::is_own_snapshot(etcd_dir)
            && etcd::is_unused_restore(etcd_dir, flags.wal_dir.as_deref());
    // Reading etcd's log takes time, so only a start that may convert it does.
    facts.has_undecided_v2_keys = facts.may_convert
        && facts.data == EtcdData::Changed
        && flags.keeps_v2_keys.is_none()
        && etcd::has_v2_keys(etcd_dir, flags.wal_dir.as_deref());
    let stored = stored.as_ref().filter(|_| provisional.is_none());
    let is_existing = !settings.cluster.may_format;
    Ok(facts.hosts_member(is_existing).then(|| Found {
        facts: Some(facts),
        host: Some(etcd_dir.to_owned()),
        receipt: PendingReceipt::new(etcd_dir, stored, found),
        warnings,
    }))
}

/// Whether etcd's data has changed since a conversion by an older release, which wrote no receipt
/// and recorded only the database's last transaction.
fn compare_without_receipt(
    etcd_dir: &Path,
    state: &DirectoryState,
    found: &Fingerprint,
    settings: &Settings,
    warnings: &mut Vec<String>,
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
    warnings.push(format!(
        "ignoring etcd's data in {}, which was copied or restored after the conversion. To use it \
         instead of quorate's, move `{CONVERTED}` and `{RECEIPT}` away on every member",
        etcd_dir.join("member").display()
    ));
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

const fn conversion(state: &DirectoryState, was_converted: bool) -> Conversion {
    if !state.is_formatted {
        Conversion::Absent
    } else if state.is_initialized || state.is_restored && !was_converted {
        Conversion::Initialized
    } else if state.bootstrap_token.is_some() {
        Conversion::Bootstrapping
    } else if state.is_restored {
        Conversion::Converted
    } else {
        Conversion::Joining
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
        let storing = spawn_blocking(move || {
            Receipt::store(&directory, RECEIPT, self.etcd_data)?;
            let provisional = directory.join(CONVERTED).join(PROVISIONAL_RECEIPT);
            convert::ignore_missing(fs::remove_file(provisional))
        });
        if let Ok(Err(error)) = storing.await {
            warn!(%error, "cannot write {}", path.display());
        }
    }
}

//! Writes, verifies, reads and removes history slices, which are immutable files that each hold a
//! run of past events.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use quorate_core::store::{
    ClosedSlice, Event, Row, RowKey, SliceEvents, SliceId, SliceInfo, SliceSum,
};
use quorate_core::wal::{FileError, Files, WalError, slice};
use tracing::warn;

use crate::error::{Damage, StartError};
use crate::storage::directory::wal_error;
use crate::storage::files::{Directory, OWNER_ONLY, sync_directory};

/// The advice for a corrupt or missing slice.
const LOST_HINT: &str = "Nothing was changed. Restore this file from a backup, or create an empty \
    file with the same name plus .lost to start without this part of the history \
    (no key is lost; watches that need it get an error)";

/// Writes a closed slice durably, and returns the size of its records.
pub(crate) fn write(files: &Directory, closed: &ClosedSlice) -> Result<u64, WalError> {
    let events = closed.events.iter();
    let records = events.map(|event| Row::Event(Arc::clone(event)).encode());
    let name = slice::file_name(closed.info.id);
    match files.replace(&name, slice::encode(closed.info.id, records)) {
        Ok(()) => Ok(closed.info.bytes),
        Err(FileError::Full) => Err(WalError::Full),
        Err(error) => Err(file_error(&name, error)),
    }
}

/// Removes the slices that are not in `kept`: those trimmed from history or never listed by a
/// checkpoint. A failure only wastes disk space until the next call, so it is just logged.
pub(crate) fn remove_others<'a>(
    files: &mut Directory,
    kept: impl IntoIterator<Item = &'a Arc<SliceInfo>>,
) {
    if let Err(error) = try_remove_others(files, kept) {
        warn!(%error, "cannot remove old history slices; will retry");
    }
}

/// Like [`remove_others`], but fails unless those slices are durably gone. That includes the ones
/// whose removal an earlier call could not sync.
pub(crate) fn erase_others<'a>(
    files: &mut Directory,
    kept: impl IntoIterator<Item = &'a Arc<SliceInfo>>,
) -> Result<(), WalError> {
    try_remove_others(files, kept)?;
    files.sync_dir().map_err(|e| file_error("", e))
}

/// Continues past a failed removal, and returns the first error.
fn try_remove_others<'a>(
    files: &mut Directory,
    kept: impl IntoIterator<Item = &'a Arc<SliceInfo>>,
) -> Result<(), WalError> {
    let kept: Vec<String> = kept
        .into_iter()
        .map(|info| slice::file_name(info.id))
        .collect();
    let mut result = Ok(());
    let mut is_changed = false;
    for name in files.list().map_err(|e| file_error("", e))? {
        // Remove only slices, their `.lost` markers and the leftovers of interrupted writes.
        let stem = name.strip_suffix(".new").or(name.strip_suffix(".lost"));
        let is_slice = slice::id_of(stem.unwrap_or(&name)).is_some();
        let is_kept = kept
            .iter()
            .any(|kept| *kept == name || name == lost_marker(kept));
        if is_slice && !is_kept {
            let removed = files.remove(&name).map_err(|e| file_error(&name, e));
            is_changed |= removed.is_ok();
            result = result.and(removed);
        }
    }
    if is_changed {
        result = result.and(files.sync_dir().map_err(|e| file_error("", e)));
    }
    result
}

/// Each slice file's summary (`None` if it has no valid one), or the error from reading it.
pub(crate) type Survey = BTreeMap<SliceId, Result<Option<SliceSum>, WalError>>;

/// Reads all slice files, including obsolete ones. This runs in parallel with loading the tables,
/// so the list of live slices is not known yet.
///
/// # Errors
///
/// The directory cannot be read.
pub(crate) fn survey(files: &Directory) -> Result<Survey, StartError> {
    let names = files.list();
    let names = names.map_err(|error| wal_error(files.path(), file_error("", error)))?;
    let ids = names.iter().filter_map(|name| slice::id_of(name));
    let sum = |id| slice::read(files, id).map(|records| SliceSum::of(records.iter()));
    Ok(ids.map(|id| (id, sum(id))).collect())
}

/// Checks that every slice in `kept` exists and matches the checkpoint.
///
/// # Errors
///
/// `Damaged`, unless the slice was evicted or an operator has marked it `.lost`.
pub(crate) fn verify<'a>(
    files: &Directory,
    mut survey: Survey,
    kept: impl IntoIterator<Item = &'a Arc<SliceInfo>>,
) -> Result<(), StartError> {
    for info in kept {
        let name = slice::file_name(info.id);
        if is_evicted(files, info.id) {
            continue;
        }
        if files.len(&lost_marker(&name)).is_ok() {
            warn!(slice = %info.id, "skipping a history slice marked .lost");
            continue;
        }
        let path = files.path().join(&name);
        let mut error = match survey.remove(&info.id) {
            Some(Ok(Some(sum))) if info.adds_up_to(&sum) => continue,
            Some(Ok(_)) => Damage::new(&path, None, "slice does not match the checkpoint").into(),
            Some(Err(error)) => wal_error(files.path(), error),
            None => Damage::missing(&path).into(),
        };
        if let StartError::Damaged(damage) = &mut error {
            damage.advice = LOST_HINT;
        }
        return Err(error);
    }
    Ok(())
}

/// Reads and decodes one slice.
pub(crate) fn read(files: &Directory, id: SliceId) -> Result<SliceEvents, String> {
    let records = slice::read(files, id).map_err(|error| error.to_string())?;
    let events = decode(&records).ok_or("it contains an invalid event record")?;
    Ok(events.into())
}

fn decode(records: &slice::SliceRecords) -> Option<Vec<Arc<Event>>> {
    let decode = |record| match Row::decode(&RowKey::Event(SliceId::ZERO), record)? {
        Row::Event(event) => Some(event),
        // Unreachable: an event key decodes only to an event.
        Row::Head(_)
        | Row::Settings(_)
        | Row::Configuration(_)
        | Row::Member(_)
        | Row::Key(_)
        | Row::Tombstone(_)
        | Row::Directory(_)
        | Row::Lease(_)
        | Row::Answer(_)
        | Row::Session(_)
        | Row::Slice(_)
        | Row::Auth(_)
        | Row::User(_)
        | Row::Role(_)
        | Row::Forgotten(_) => None,
    };
    records.iter().map(decode).collect()
}

fn file_error(file: &str, error: FileError) -> WalError {
    WalError::File {
        file: file.to_owned(),
        error,
    }
}

/// The name of the marker file that lets the member start without this slice.
pub(crate) fn lost_marker(name: &str) -> String {
    format!("{name}.lost")
}

/// The length of a `.lost` marker for a slice that was evicted, that is, deleted early to free disk
/// space. An operator's marker is empty.
const EVICTED_MARKER_BYTES: u64 = 1;

/// Replaces a slice, which need not exist, by a durable marker. The marker is a sparse file, so
/// this works on a full disk.
pub(crate) fn evict(directory: &Path, id: SliceId) -> io::Result<()> {
    let name = slice::file_name(id);
    let marker = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(OWNER_ONLY)
        .open(directory.join(lost_marker(&name)))?;
    marker.set_len(EVICTED_MARKER_BYTES)?;
    marker.sync_all()?;
    sync_directory(directory)?;
    match fs::remove_file(directory.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

pub(crate) fn is_evicted(files: &Directory, id: SliceId) -> bool {
    files.len(&lost_marker(&slice::file_name(id))) == Ok(EVICTED_MARKER_BYTES)
}

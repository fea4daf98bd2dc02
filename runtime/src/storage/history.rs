//! Writes, verifies, reads and removes history slices, which are immutable files that each hold a
//! run of past events.
//!
//! The events of a *packed* slice refer to value files, and follow a record with a
//! [`PackedHeader`]. A snapshot carries such a slice unpacked.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use postcard::experimental::serialized_size;
use quorate_core::store::{
    ClosedSlice, Event, Row, RowKey, SliceEvents, SliceId, SliceInfo, SliceSum,
};
use quorate_core::wal::{FileError, Files, WalError, slice};
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::error::{Damage, StartError};
use crate::storage::directory::wal_error;
use crate::storage::files::{Directory, OWNER_ONLY, sync_directory};
use crate::storage::values::packed::{Kind, Packed, VALUE_BYTES_MIN};
use crate::storage::values::{Reader, ValueRef, Values, Writer};

/// The advice for a corrupt or missing slice.
const LOST_HINT: &str = "Nothing was changed. Restore the file from a backup, or create an empty \
    file with the slice's name plus .lost to start without this part of the history \
    (no key is lost; watches that need it get an error)";

/// A start reads only this many slices, the newest, so that its time does not grow with history.
const SURVEYED_MAX: usize = 128;

/// Starts the first record of a packed slice. No event starts like this, packed or not.
const HEADER_MARKER: [u8; 2] = [0x81, 0];
/// That record ends within this many bytes of the file.
const HEADER_END_MAX: usize = 256;

/// Describes a packed slice, which could otherwise be checked only by reading all its values.
#[derive(Debug, Serialize, Deserialize)]
struct PackedHeader {
    /// The length of the unpacked file.
    file_bytes: u64,
    info: SliceInfo,
}

impl PackedHeader {
    fn parse(record: &[u8]) -> Option<Self> {
        postcard::from_bytes(record.strip_prefix(&HEADER_MARKER)?).ok()
    }

    /// The encoded header for a slice, if it has a value that is worth packing.
    fn encode(closed: &ClosedSlice) -> Option<Vec<u8>> {
        let events = closed.events.iter();
        let nodes = (events.clone()).flat_map(|it| [Some(&it.node), it.previous.as_ref()]);
        let mut values = nodes.filter_map(|node| node?.value.as_ref());
        values.find(|value| value.len() >= VALUE_BYTES_MIN)?;
        let lengths = events.map(|event| serialized_size(&**event).expect("plain data encodes"));
        let header = Self {
            file_bytes: slice::file_bytes(lengths),
            info: (*closed.info).clone(),
        };
        postcard::to_extend(&header, HEADER_MARKER.to_vec()).ok()
    }
}

/// The slices of a running member, for reading on any thread.
#[derive(Debug)]
pub(crate) struct SliceFiles {
    pub(crate) directory: Directory,
    /// The value files of the current tables.
    pub(crate) values: ArcSwap<Values>,
}

/// Writes a closed slice durably, and returns the size of its records. With a `writer` it may be
/// packed, and that writer must be finished before a checkpoint lists the slice.
pub(crate) fn write(
    files: &Directory,
    closed: &ClosedSlice,
    writer: Option<&mut Writer>,
) -> Result<u64, WalError> {
    let mut header = writer.as_ref().and_then(|_| PackedHeader::encode(closed));
    let mut writer = writer.filter(|_| header.is_some());
    let (first, mut bytes) = (usize::from(header.is_some()), 0);
    let records = (0..first + closed.events.len()).map(|position| {
        let record = header.take().unwrap_or_else(|| {
            let row = Row::Event(Arc::clone(&closed.events[position - first])).encode();
            match &mut writer {
                Some(writer) => writer.pack(Kind::Event, row),
                None => row,
            }
        });
        bytes += record.len() as u64;
        record
    });
    let name = slice::file_name(closed.info.id);
    match files.replace(&name, slice::encode(closed.info.id, records)) {
        Ok(()) => Ok(bytes),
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
    let kept: BTreeSet<String> = kept
        .into_iter()
        .map(|info| slice::file_name(info.id))
        .collect();
    let mut result = Ok(());
    let mut is_changed = false;
    for name in files.list().map_err(|e| file_error("", e))? {
        // Remove only slices, their `.lost` markers and the leftovers of interrupted writes.
        let stem = name.strip_suffix(".new").or(name.strip_suffix(".lost"));
        let is_slice = slice::id_of(stem.unwrap_or(&name)).is_some();
        let is_kept = kept.contains(name.strip_suffix(".lost").unwrap_or(&name));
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

/// The summary of each slice file, or the error from reading it.
pub(crate) type Survey = BTreeMap<SliceId, Result<Surveyed, WalError>>;

/// The summary of a slice file.
#[derive(Debug)]
pub(crate) enum Surveyed {
    /// Its checksums are verified when a watch or a read needs it.
    Unread,
    /// `None` if a record is not an event.
    Unpacked(Option<SliceSum>),
    Packed(SliceInfo, Vec<ValueRef>),
}

impl Surveyed {
    fn of(records: &slice::SliceRecords) -> Self {
        match records.iter().next().and_then(PackedHeader::parse) {
            Some(header) => Self::Packed(header.info, references_in(records)),
            None => Self::Unpacked(SliceSum::of(records.iter())),
        }
    }

    fn matches(&self, info: &SliceInfo, values: &Values) -> bool {
        match self {
            Self::Unread => true,
            Self::Unpacked(sum) => sum.is_some_and(|sum| info.adds_up_to(&sum)),
            Self::Packed(found, references) => {
                found == info && references.iter().all(|it| values.locate(it).is_some())
            }
        }
    }
}

/// Lists all slice files, including obsolete ones, and reads the newest. This runs in parallel with
/// loading the tables, so the list of live slices is not known yet.
///
/// # Errors
///
/// The directory cannot be read.
pub(crate) fn survey(files: &Directory) -> Result<Survey, StartError> {
    let names = files.list();
    let names = names.map_err(|error| wal_error(files.path(), file_error("", error)))?;
    let ids = BTreeSet::from_iter(names.iter().filter_map(|name| slice::id_of(name)));
    let sum = |id| slice::read(files, id).map(|records| Surveyed::of(&records));
    let survey = ids
        .into_iter()
        .rev()
        .enumerate()
        .map(|(age, id)| match age < SURVEYED_MAX {
            true => (id, sum(id)),
            false => (id, Ok(Surveyed::Unread)),
        });
    Ok(survey.collect())
}

/// Checks that every slice in `kept` exists and matches the checkpoint.
///
/// # Errors
///
/// `Damaged`, unless the slice was evicted or an operator has marked it `.lost`.
pub(crate) fn verify<'a>(
    files: &Directory,
    mut survey: Survey,
    values: &Values,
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
            Some(Ok(found)) if found.matches(info, values) => continue,
            Some(Ok(Surveyed::Packed(found, _))) if found == **info => {
                let what = "a file in the tables' directory `values` that it needs is missing";
                Damage::new(&path, None, what).into()
            }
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

/// Reads and decodes one slice. After a failure, the next collection checks the history.
pub(crate) fn read(files: &SliceFiles, id: SliceId) -> Result<SliceEvents, String> {
    try_read(files, id).inspect_err(|_| {
        let exists = |name: &str| files.directory.len(name).is_ok();
        let name = slice::file_name(id);
        if exists(&name) && !exists(&lost_marker(&name)) {
            files.values.load().note_corruption(None);
        }
    })
}

fn try_read(files: &SliceFiles, id: SliceId) -> Result<SliceEvents, String> {
    let records = slice::read(&files.directory, id).map_err(|error| error.to_string())?;
    let mut events = Vec::new();
    for_each_event(&records, &files.values.load_full(), |record| {
        events.push(decode(record).ok_or("it contains an invalid event record")?);
        Ok(())
    })?;
    Ok(events.into())
}

/// The length of slice `id` without packing, if its open `file` is packed.
pub(crate) fn unpacked_length(file: &File, id: SliceId) -> io::Result<Option<u64>> {
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    let mut start = vec![0; length.min(HEADER_END_MAX)];
    file.read_exact_at(&mut start, 0)?;
    let header = slice::first_record(id, &start).and_then(PackedHeader::parse);
    Ok(header.map(|header| header.file_bytes))
}

/// The unpacked file of slice `id`, in pieces, given its open packed `file`.
pub(crate) fn unpack(
    file: &File,
    id: SliceId,
    values: Arc<Values>,
) -> Result<impl Iterator<Item = Vec<u8>> + use<>, String> {
    let read = || -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    };
    let bytes = read().map_err(|error| error.to_string())?;
    let records = slice::parse(id, bytes).map_err(|error| error.to_string())?;
    let records = Vec::from_iter(records.iter().skip(1).map(<[u8]>::to_vec));
    // The deletion of many large values is a single slice, so they are read one at a time.
    let events = records.into_iter().map(move |record| {
        let Some(packed) = Packed::parse(&record) else {
            return record;
        };
        let mut row = Vec::new();
        if let Err(error) = Reader::new(&values).unpack(&packed, &mut row) {
            // The file then ends too early.
            warn!(slice = %id, %error, "cannot read history slice");
            row.clear();
        }
        row
    });
    Ok(slice::encode(id, events))
}

/// The values that slice `id` refers to. One that is gone or corrupt has none.
pub(crate) fn references(files: &Directory, id: SliceId) -> Result<Vec<ValueRef>, WalError> {
    let name = slice::file_name(id);
    let opened = File::open(files.path().join(&name));
    match opened.and_then(|file| unpacked_length(&file, id)) {
        Ok(Some(_)) => {}
        Ok(None) => return Ok(Vec::new()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(file_error(&name, FileError::Other(error.to_string()))),
    }
    match slice::read(files, id) {
        Ok(records) => Ok(references_in(&records)),
        Err(WalError::Missing { .. } | WalError::Damaged { .. }) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Like [`references`], but reads any slice in full, and returns `None` if it is corrupt.
pub(crate) fn verified_references(
    files: &Directory,
    id: SliceId,
) -> Result<Option<Vec<ValueRef>>, WalError> {
    match slice::read(files, id) {
        Ok(records) => Ok(Some(references_in(&records))),
        // It was trimmed or evicted.
        Err(WalError::Missing { .. }) => Ok(Some(Vec::new())),
        Err(WalError::Damaged { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn references_in(records: &slice::SliceRecords) -> Vec<ValueRef> {
    let mut references = Vec::new();
    for packed in records.iter().filter_map(Packed::parse) {
        references.extend(packed.references());
    }
    references
}

/// Passes the canonical encoding of each event to `visit`.
fn for_each_event(
    records: &slice::SliceRecords,
    values: &Values,
    mut visit: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), String> {
    // New values are adjacent on disk, and previous ones are scattered.
    let (mut readers, mut row) = ([Reader::new(values), Reader::new(values)], Vec::new());
    for record in records.iter().filter(|it| !it.starts_with(&HEADER_MARKER)) {
        let Some(packed) = Packed::parse(record) else {
            visit(record)?;
            continue;
        };
        let mut next = 0;
        let unpacked = packed.unpack(&mut row, |reference, row| {
            row.extend_from_slice(readers[next].read(reference)?);
            next = 1;
            Ok(())
        });
        unpacked.map_err(|error| error.to_string())?;
        visit(&row)?;
    }
    Ok(())
}

fn decode(record: &[u8]) -> Option<Arc<Event>> {
    match Row::decode(&RowKey::Event(SliceId::ZERO), record)? {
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
    }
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

/// Marks a slice as an operator would, durably. Returns `false` if it had a marker.
pub(crate) fn mark_lost(files: &Directory, id: SliceId) -> io::Result<bool> {
    let path = files.path().join(lost_marker(&slice::file_name(id)));
    let mut options = File::options();
    let is_new = match (options.write(true).create_new(true).mode(OWNER_ONLY)).open(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => false,
        created => created.map(|_| true)?,
    };
    sync_directory(files.path())?;
    Ok(is_new)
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
    // Each start marks thousands of slices again. Unchanged files sync quickly.
    if marker.metadata()?.len() != EVICTED_MARKER_BYTES {
        marker.set_len(EVICTED_MARKER_BYTES)?;
    }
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

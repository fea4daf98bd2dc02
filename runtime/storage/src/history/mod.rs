//! Writes, verifies, reads and removes history slices.
//!
//! A packed slice starts with a `PackedHeader`. A snapshot carries such a slice unpacked. A
//! checkpoint lists the slices that belong to history, each with a `SliceInfo`. A slice's *sum*
//! (`SliceSum`) is computed from its events, and checked against that description. At startup, the
//! *survey* reads the newest slices, and `verify` compares them with the list.
//!
//! A marker file `NAME.lost` lets the member run without a slice that the checkpoint lists, because
//! it is corrupt or was evicted.

mod cache;
pub(crate) mod index;
mod key_scan;
mod reader;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use cache::Cache;
pub use key_scan::KeyScan;
use postcard::experimental::serialized_size;
use quorate_core::replica::MemoryPlan;
use quorate_core::store::{
    ClosedSlice, Event, Outline, Row, RowKey, RowKind, SliceId, SliceInfo, SliceSum,
};
use quorate_core::wal::slice::SliceRecords;
use quorate_core::wal::{FileError, Files, WalError, slice};
#[cfg(test)]
pub(crate) use reader::read_for;
pub use reader::{read, serve};
use serde::{Deserialize, Serialize};
use tracing::{error, warn};

use crate::disk::{File, Mode, read_all, read_range, unless_missing};
use crate::error::{StartError, is_unreadable};
use crate::files::Directory;
use crate::layout::{INCOMING, wal_error};
use crate::sync::lock;
use crate::values::packed::Packed;
use crate::values::{Reader, ValueRef, Values, Writer};

/// Starts the first record of a packed slice. No event starts like this, packed or not.
const HEADER_MARKER: [u8; 2] = [0x81, 0];
/// That record ends within this many bytes of the file.
const HEADER_END_MAX: u64 = 256;

/// The survey reads a limited number of bytes. A slice counts as at least this many against that
/// limit, since opening it has a cost too.
const SURVEYED_BYTES_MIN: u64 = 128 << 10;

/// The cached pages of indexes may take the memory of the cached outlines, divided by this.
const INDEX_CACHE_DIVISOR: usize = 8;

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

    fn encode(closed: &ClosedSlice, value_bytes_min: usize) -> Option<Vec<u8>> {
        let events = closed.events.iter();
        let nodes = (events.clone()).flat_map(|it| [Some(&it.node), it.previous.as_ref()]);
        let mut values = nodes.filter_map(|node| node?.value.as_ref());
        // Return `None` unless some value is large.
        values.find(|value| value.len() >= value_bytes_min)?;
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
pub struct SliceFiles {
    /// The directory of the slices.
    pub directory: Directory,
    /// The value files of the current tables.
    pub values: ArcSwap<Values>,
    pub(crate) is_low_on_space: AtomicBool,
    /// Held while an index is rebuilt, so that none is written after a purge has deleted its slice.
    index_writes: Mutex<()>,
    /// The slices that the scrub verifies out of turn, which also rebuilds their indexes.
    to_scrub: Mutex<BTreeSet<SliceId>>,
    /// The size that the caches get when they next age.
    cache_bytes: AtomicUsize,
    index_pages: Cache<Arc<[u8]>>,
    outlines: Cache<Outline>,
}

impl SliceFiles {
    /// The slices in `directory`, which refer to `values`.
    #[must_use]
    pub fn new(directory: Directory, values: Arc<Values>) -> Self {
        let bytes_max = directory.disk().limits().cached_history_bytes;
        Self {
            directory,
            values: ArcSwap::new(values),
            is_low_on_space: AtomicBool::new(false),
            index_writes: Mutex::new(()),
            to_scrub: Mutex::default(),
            cache_bytes: AtomicUsize::new(bytes_max),
            index_pages: Cache::new(bytes_max / INDEX_CACHE_DIVISOR),
            outlines: Cache::new(bytes_max),
        }
    }

    pub(crate) fn check_invariants(&self) {
        self.index_pages.check_invariants(|page| page.len());
        self.outlines.check_invariants(|outline| {
            let omitted = outline.omitted.len();
            assert!(
                omitted == 0 || omitted == outline.rows.len(),
                "locators are misplaced"
            );
            outline.rows.iter().map(|row| row.payload_bytes()).sum()
        });
    }

    pub(crate) fn request_scrub(&self, id: SliceId) {
        lock(&self.to_scrub).insert(id);
    }

    /// Takes the newest requested slice, which clients are the most likely to read.
    pub(crate) fn next_to_scrub(&self) -> Option<SliceId> {
        lock(&self.to_scrub).pop_last()
    }

    /// Gives the caches their part of the member's memory. Another thread frees what exceeds it.
    pub fn follow_plan(&self, plan: &MemoryPlan) {
        let bytes = plan.cache_bytes(self.directory.disk().limits().cached_history_bytes);
        self.cache_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn age_caches(&self) {
        let bytes_max = self.cache_bytes.load(Ordering::Relaxed);
        self.index_pages.resize(bytes_max / INDEX_CACHE_DIVISOR);
        self.outlines.resize(bytes_max);
        self.index_pages.age();
        self.outlines.age();
    }

    pub(crate) fn trim_caches(&self, kept: &[Arc<SliceInfo>]) {
        self.index_pages.trim(kept.first().map(|it| it.id));
        self.outlines.trim(kept.first().map(|it| it.id));
    }

    /// Like [`remove_others`], but fails unless those slices and their indexes are durably gone.
    /// That includes the ones whose removal an earlier call could not sync.
    pub(crate) fn erase_others(&self, kept: &[Arc<SliceInfo>]) -> Result<(), WalError> {
        let _guard = lock(&self.index_writes);
        let (path, disk) = (self.directory.path(), self.directory.disk());
        let mut files = Directory::new(path.to_owned(), disk.clone());
        try_remove_others(&mut files, kept)?;
        self.trim_caches(kept);
        files.sync_dir().map_err(|e| file_error("", e))
    }

    /// Reads a slice from `history/` or else from `incoming/`, where a received snapshot's slices
    /// wait: the replica uses the snapshot while they are still being moved. It then tries
    /// `history/` again, in case the slice moved between the first two tries.
    fn read_records(&self, id: SliceId) -> Result<SliceRecords, WalError> {
        let in_place = || read_records(&self.directory, id);
        let received = || {
            let path = self.directory.path().with_file_name(INCOMING);
            read_records(&Directory::new(path, self.directory.disk().clone()), id)
        };
        (in_place().or_else(|_| received())).or_else(|_| in_place())
    }
}

/// Writes a closed slice durably, and its index. Returns the size of both. With a `writer` it may
/// be packed, and that writer must be finished before a checkpoint lists the slice.
pub fn write(
    files: &Directory,
    closed: &ClosedSlice,
    writer: Option<&mut Writer>,
) -> Result<u64, WalError> {
    write_observed(files, closed, writer, &mut |_| {})
}

/// Like [`write()`], and passes each event to `on_event`.
pub(crate) fn write_observed(
    files: &Directory,
    closed: &ClosedSlice,
    writer: Option<&mut Writer>,
    on_event: &mut dyn FnMut(&Event),
) -> Result<u64, WalError> {
    assert_eq!(
        closed.events.len() as u64,
        closed.info.rows,
        "the slice is incomplete"
    );
    let bytes_min = files.disk().limits().value_bytes_min;
    // The slice is packed if there is a writer and a large value. The header is then record 0.
    let mut header = (writer.as_ref()).and_then(|_| PackedHeader::encode(closed, bytes_min));
    let mut writer = writer.filter(|_| header.is_some());
    let (header_records, mut bytes) = (usize::from(header.is_some()), 0);
    let (mut index, mut hash) = (index::Builder::default(), None);
    let records = (0..header_records + closed.events.len()).map(|position| {
        let record = header.take().unwrap_or_else(|| {
            let event = &closed.events[position - header_records];
            on_event(event);
            let row = Row::Event(Arc::clone(event)).encode();
            match &mut writer {
                Some(writer) => writer.pack(RowKind::Event, row),
                None => row,
            }
        });
        bytes += record.len() as u64;
        index.add(&record);
        record
    });
    let (id, name) = (closed.info.id, slice::file_name(closed.info.id));
    let pieces = slice::encode(id, records).inspect(|it| hash = it.last_chunk().copied());
    match files.replace(&name, pieces) {
        Ok(()) => {
            let index = hash.and_then(|hash| index.encode(files, id, hash));
            Ok(bytes + index.map_or(0, |it| index::write(files, id, &it)))
        }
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
        error!(%error, "cannot remove old history slices; will retry");
    }
}

/// Continues past a failed removal, and returns the first error.
fn try_remove_others<'a>(
    files: &mut Directory,
    kept: impl IntoIterator<Item = &'a Arc<SliceInfo>>,
) -> Result<(), WalError> {
    let names = BTreeSet::from_iter(files.list().map_err(|e| file_error("", e))?);
    let mut kept_names = BTreeSet::new();
    for info in kept {
        let name = slice::file_name(info.id);
        kept_names.extend(names.contains(&name).then(|| index::file_name(info.id)));
        kept_names.extend([lost_marker(&name), name]);
    }
    let mut result = Ok(());
    let mut is_changed = false;
    for name in names.difference(&kept_names) {
        // Remove only slices, indexes, `.lost` markers and the leftovers of interrupted writes.
        let stem = name.strip_suffix(".new").or(name.strip_suffix(".lost"));
        if slice::id_of(stem.unwrap_or(name)).is_some() {
            let removed = files.remove(name).map_err(|e| file_error(name, e));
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
#[derive(Debug)]
pub struct Survey(BTreeMap<SliceId, Result<Surveyed, WalError>>);

#[derive(Debug)]
enum Surveyed {
    /// An older slice that startup skips. It is verified when it is read, by a request or by the
    /// background scrubber.
    Unread,
    /// The sum over an unpacked slice's events; `None` if a record is not an event.
    Unpacked(Option<SliceSum>),
    /// The description in a packed slice's header, and the values that it refers to.
    Packed(SliceInfo, Vec<ValueRef>),
}

impl Surveyed {
    fn of(records: &SliceRecords) -> Self {
        match records.iter().next().and_then(PackedHeader::parse) {
            Some(header) => Self::Packed(header.info, references_in(records)),
            None => Self::Unpacked(SliceSum::of(records.iter())),
        }
    }

    /// Whether the file agrees with the checkpoint's `info`, and none of its values is missing.
    fn matches(&self, info: &SliceInfo, values: &Values) -> bool {
        match self {
            Self::Unread => true,
            Self::Unpacked(sum) => sum.is_some_and(|sum| info.adds_up_to(&sum)),
            Self::Packed(found, references) => {
                found == info
                    && !references
                        .iter()
                        .any(|it| matches!(values.locate_intact(it), Ok(None)))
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
pub fn survey(files: &Directory) -> Result<Survey, StartError> {
    let names = files.list();
    let names = names.map_err(|error| wal_error(files.path(), file_error("", error)))?;
    let ids = names.iter().filter_map(|name| slice::id_of(name));
    let ids = BTreeSet::from_iter(ids.filter(|id| slice::file_name(*id) != index::file_name(*id)));
    let mut bytes = 0;
    let survey = ids.into_iter().rev().map(|id| {
        if bytes >= files.disk().limits().surveyed_bytes_max {
            return (id, Ok(Surveyed::Unread));
        }
        let slice = open(files, id).ok().flatten();
        bytes += slice
            .map_or(0, |it| it.unpacked_bytes)
            .max(SURVEYED_BYTES_MIN);
        (id, read_records(files, id).map(|it| Surveyed::of(&it)))
    });
    Ok(Survey(survey.collect()))
}

/// Returns the slices in `kept` that are missing or corrupt and not yet marked, each with its
/// problem.
///
/// # Errors
///
/// A slice cannot be read for another reason, such as its permissions or a newer format.
pub fn verify<'a>(
    files: &Directory,
    mut survey: Survey,
    values: &Values,
    kept: impl IntoIterator<Item = &'a Arc<SliceInfo>>,
) -> Result<Vec<(SliceId, String)>, StartError> {
    let mut lost = Vec::new();
    for info in kept {
        if is_evicted(files, info.id) {
            continue;
        }
        if is_marked(files, info.id) {
            warn!(slice = %info.id, "skipping a history slice marked .lost");
            continue;
        }
        let problem = match survey.0.remove(&info.id) {
            Some(Ok(found)) if found.matches(info, values) => continue,
            Some(Ok(Surveyed::Packed(found, _))) if found == **info => {
                "a value file that it needs is missing or corrupt".to_owned()
            }
            Some(Ok(_)) => "it does not match the checkpoint".to_owned(),
            Some(Err(error @ WalError::Damaged { .. })) => error.to_string(),
            Some(Err(WalError::Missing { .. })) | None => "its file is missing".to_owned(),
            Some(Err(error)) => return Err(wal_error(files.path(), error)),
        };
        lost.push((info.id, problem));
    }
    Ok(lost)
}

/// Reads and verifies the file of a slice. An unreadable sector counts as corruption.
pub(crate) fn read_records(files: &Directory, id: SliceId) -> Result<SliceRecords, WalError> {
    let file = slice::file_name(id);
    match files.disk().read(&files.path().join(&file)) {
        Ok(bytes) => slice::parse(id, bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(WalError::Missing { file }),
        Err(error) if is_unreadable(&error) => Err(WalError::Damaged {
            file,
            offset: 0,
            what: "the file cannot be read",
        }),
        Err(error) => Err(file_error(&file, FileError::Other(error.to_string()))),
    }
}

/// Opens the file of a slice, unless it is missing or marked `.lost`, in which case it may be
/// corrupt.
pub(crate) fn open(files: &Directory, id: SliceId) -> io::Result<Option<OpenSlice>> {
    let path = files.path().join(slice::file_name(id));
    let file = unless_missing(files.disk().open(&path, Mode::Read))?;
    let Some(file) = file.filter(|_| !is_marked(files, id)) else {
        return Ok(None);
    };
    let length = file.length()?;
    let start = read_range(&*file, 0..length.min(HEADER_END_MAX))?;
    let header = slice::first_record(id, &start).and_then(PackedHeader::parse);
    Ok(Some(OpenSlice {
        id,
        file,
        file_bytes: length,
        is_packed: header.is_some(),
        unpacked_bytes: header.map_or(length, |header| header.file_bytes),
    }))
}

/// The open file of a slice, which stays readable if a checkpoint removes it.
#[derive(Debug)]
pub(crate) struct OpenSlice {
    id: SliceId,
    pub(crate) file: Box<dyn File>,
    pub(crate) file_bytes: u64,
    pub(crate) is_packed: bool,
    pub(crate) unpacked_bytes: u64,
}

impl OpenSlice {
    /// The values that the slice refers to. A corrupt slice has none.
    pub(crate) fn references(&self) -> io::Result<Vec<ValueRef>> {
        if !self.is_packed {
            return Ok(Vec::new());
        }
        let records = slice::parse(self.id, read_all(&*self.file)?);
        Ok(records.as_ref().map(references_in).unwrap_or_default())
    }

    /// The unpacked file in pieces. They end early, before the one with a value that cannot be
    /// read: a receiver keeps what it has got, and may resume the transfer with another sender.
    pub(crate) fn unpack(
        &self,
        values: Arc<Values>,
    ) -> Result<impl Iterator<Item = Vec<u8>> + use<>, String> {
        let id = self.id;
        let bytes = read_all(&*self.file).map_err(|error| error.to_string())?;
        let records = slice::parse(id, bytes).map_err(|error| error.to_string())?;
        let records = Vec::from_iter(records.iter().skip(1).map(<[u8]>::to_vec));
        let is_intact = Rc::new(Cell::new(true));
        let has_read_all = Rc::clone(&is_intact);
        // The deletion of many large values is a single slice, so they are read one at a time.
        let events = records.into_iter().map(move |record| {
            let Some(packed) = Packed::parse(&record) else {
                return record;
            };
            let (mut reader, mut row) = (Reader::new(&values), Vec::new());
            let unpacked = packed.unpack(&mut row, |reference, row| {
                row.extend_from_slice(reader.read(reference)?);
                Ok(())
            });
            if let Err(error) = unpacked {
                warn!(slice = %id, %error, "cannot read history slice");
                has_read_all.set(false);
            }
            row
        });
        Ok(slice::encode(id, events).take_while(move |_| is_intact.get()))
    }
}

/// Reuses a local slice for an incoming snapshot, so that the sender need not transfer it. Returns
/// its sum, for the snapshot's verification, or `None` if it is unreadable.
///
/// A packed slice refers to value files that are deleted with the current tables. So its values are
/// added to `writer`, and the slice is copied into the directory `to`.
pub(crate) fn adopt(
    files: &SliceFiles,
    id: SliceId,
    writer: &mut Writer,
    to: &Directory,
) -> Result<Option<SliceSum>, FileError> {
    let Ok(records) = read_records(&files.directory, id) else {
        return Ok(None);
    };
    if records
        .iter()
        .next()
        .and_then(PackedHeader::parse)
        .is_none()
    {
        return Ok(SliceSum::of(records.iter()));
    }
    let values = files.values.load_full();
    let (mut reader, mut is_intact) = (Reader::new(&values), true);
    // Skip the header. The sum is over the unpacked events, as the sender has computed it.
    let sum = SliceSum::of_owned(records.iter().skip(1).map(|record| {
        let (Some(packed), mut row) = (Packed::parse(record), Vec::new()) else {
            return record.to_vec();
        };
        let unpacked = packed.unpack(&mut row, |reference, row| {
            let value = reader.read(reference)?;
            writer.add(*reference, value);
            row.extend_from_slice(value);
            Ok(())
        });
        is_intact &= unpacked.is_ok();
        row
    }));
    to.replace(&slice::file_name(id), slice::encode(id, records.iter()))?;
    Ok(sum.filter(|_| is_intact))
}

/// Reads a slice in full. Returns the values that it refers to, or `None` if it is corrupt.
pub(crate) fn verified_references(
    files: &Directory,
    id: SliceId,
) -> Result<Option<Vec<ValueRef>>, WalError> {
    match read_records(files, id) {
        Ok(records) => Ok(Some(references_in(&records))),
        // It was trimmed or evicted.
        Err(WalError::Missing { .. }) => Ok(Some(Vec::new())),
        Err(WalError::Damaged { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

pub(crate) fn references_in(records: &SliceRecords) -> Vec<ValueRef> {
    let mut references = Vec::new();
    for packed in records.iter().filter_map(Packed::parse) {
        references.extend(packed.references());
    }
    references
}

fn decode(record: &[u8]) -> Option<Arc<Event>> {
    let Row::Event(event) = Row::decode(&RowKey::Event(SliceId::ZERO), record)? else {
        return None;
    };
    Some(event)
}

fn file_error(file: &str, error: FileError) -> WalError {
    WalError::File {
        file: file.to_owned(),
        error,
    }
}

/// The name of the marker file that says that this slice is not to be used.
pub fn lost_marker(name: &str) -> String {
    format!("{name}.lost")
}

/// Whether a slice is marked as lost or evicted.
#[must_use]
pub fn is_marked(files: &Directory, id: SliceId) -> bool {
    files.len(&lost_marker(&slice::file_name(id))).is_ok()
}

/// Marks a slice as lost, durably, and logs why. Returns `false` if it had a marker.
pub(crate) fn mark_lost(files: &Directory, id: SliceId, problem: &str) -> io::Result<bool> {
    let path = files.path().join(slice::file_name(id));
    let marker = files.path().join(lost_marker(&slice::file_name(id)));
    let is_new = match files.disk().open(&marker, Mode::CreateNew) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => false,
        created => created.map(|_| true)?,
    };
    if is_new {
        error!(
            ?path,
            problem,
            "dropped a corrupt history slice; no key is lost, but watches and reads that need it \
             fail at this member; check the disk"
        );
    }
    if is_new && matches!(files.disk().exists(&path), Ok(false)) {
        // An idle member has no checkpoint that would remove the index of a deleted slice.
        let index = files.path().join(index::file_name(id));
        let _ = files.disk().remove_file(&index);
    }
    files.disk().sync_directory(files.path())?;
    Ok(is_new)
}

/// The length of the `.lost` marker of an evicted slice. That of a corrupt slice is empty.
const EVICTED_MARKER_BYTES: u64 = 1;

/// Replaces a slice, which need not exist, by a durable marker. The marker is a sparse file, so
/// this works on a full disk.
pub(crate) fn evict(files: &Directory, id: SliceId) -> io::Result<()> {
    let (disk, directory, name) = (files.disk(), files.path(), slice::file_name(id));
    let marker = disk.open(&directory.join(lost_marker(&name)), Mode::Create)?;
    // Each startup repeats the earlier evictions, possibly thousands. Leave a correct marker
    // untouched, because syncing an unchanged file is fast.
    if marker.length()? != EVICTED_MARKER_BYTES {
        marker.set_length(EVICTED_MARKER_BYTES)?;
    }
    marker.sync_all()?;
    disk.sync_directory(directory)?;
    unless_missing(disk.remove_file(&directory.join(name)))?;
    unless_missing(disk.remove_file(&directory.join(index::file_name(id)))).map(drop)
}

/// Whether a slice was deleted to free disk space.
#[must_use]
pub fn is_evicted(files: &Directory, id: SliceId) -> bool {
    files.len(&lost_marker(&slice::file_name(id))) == Ok(EVICTED_MARKER_BYTES)
}

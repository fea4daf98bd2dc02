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
mod file;
pub(crate) mod index;
mod key_scan;
mod reader;
mod sum;
mod unpack;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use cache::Cache;
use file::PackedHeader;
pub(crate) use file::{OpenSlice, add_references, visit_records};
pub use key_scan::KeyScan;
use quorate_core::replica::MemoryPlan;
use quorate_core::store::{
    ClosedSlice, Record, RowKind, SliceEvents, SliceId, SliceInfo, Stored, ValueSource,
};
use quorate_core::wal::{FileError, Files, WalError, slice};
pub use reader::{read, serve};
pub(crate) use sum::Summer;
use tracing::{error, warn};
pub(crate) use unpack::adopt;

use crate::disk::{Mode, unless_missing};
use crate::error::StartError;
use crate::files::Directory;
use crate::layout::{INCOMING, wal_error};
use crate::sync::lock;
use crate::values::{ValueRef, Values, Writer};

/// The survey reads a limited number of bytes. A slice counts as at least this many against that
/// limit, since opening it has a cost too.
const SURVEYED_BYTES_MIN: u64 = 128 << 10;

/// The cached pages of indexes may take the memory of the cached events, divided by this.
const INDEX_CACHE_DIVISOR: usize = 8;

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
    events: Cache<SliceEvents>,
    /// The number of snapshots installed. A slice may then refer to other value files, so it is
    /// cached under this number.
    snapshots: AtomicU64,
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
            events: Cache::new(bytes_max),
            snapshots: AtomicU64::new(0),
        }
    }

    pub(crate) fn check_invariants(&self) {
        self.index_pages.check_invariants(|page| page.len());
        (self.events).check_invariants(|events| events.iter().map(Record::resident_bytes).sum());
    }

    /// Switches to the value files of a snapshot whose slices are in place.
    pub(crate) fn switch_to(&self, values: Arc<Values>) {
        self.snapshots.fetch_add(1, Ordering::SeqCst);
        self.values.swap(values).release_retired(true);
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
        self.events.resize(bytes_max);
        self.index_pages.age();
        self.events.age();
    }

    pub(crate) fn trim_caches(&self, kept: &[Arc<SliceInfo>]) {
        self.index_pages.trim(kept.first().map(|it| it.id));
        self.events.trim(kept.first().map(|it| it.id));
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

    /// Reads a slice. The replica uses a snapshot while its slices are still being moved from
    /// `incoming/`, and the file that each replaces may refer to values that the snapshot lacks.
    fn read_from<T>(
        &self,
        read: impl Fn(&Directory) -> Result<T, WalError>,
    ) -> Result<T, WalError> {
        if self.values.load().is_replaced() {
            let path = self.directory.path().with_file_name(INCOMING);
            if let Ok(found) = read(&Directory::new(path, self.directory.disk().clone())) {
                return Ok(found);
            }
        }
        read(&self.directory)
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
    on_event: &mut dyn FnMut(&Record),
) -> Result<u64, WalError> {
    assert_eq!(
        closed.events.len() as u64,
        closed.info.rows,
        "the slice is incomplete"
    );
    let bytes_min = files.disk().limits().value_bytes_min;
    // The slice is packed if there is a writer and a large value. The header is then record 0.
    let mut header = (writer.as_ref()).and_then(|_| packed_header(closed, bytes_min));
    let mut writer = writer.filter(|_| header.is_some());
    let (header_records, mut bytes) = (usize::from(header.is_some()), 0);
    let (mut index, mut hash) = (index::Builder::new(files, closed.info.id), None);
    let source = ValueSource::default();
    let records = (0..header_records + closed.events.len()).map(|position| {
        let record = header.take().unwrap_or_else(|| {
            let event = &closed.events[position - header_records];
            on_event(event);
            match &mut writer {
                Some(writer) => writer.pack(RowKind::Event, event.split()),
                None => (event.split().join(&source)).expect("a slice with a cold value is packed"),
            }
        });
        bytes += record.len() as u64;
        index.add(&record);
        record
    });
    let (id, name) = (closed.info.id, slice::file_name(closed.info.id));
    let pieces = slice::encode(id, records).inspect(|it| hash = it.last_chunk().copied());
    match files.replace(&name, pieces) {
        Ok(()) => Ok(bytes + hash.map_or(0, |hash| index.finish(hash).write(files, id))),
        Err(FileError::Full) => Err(WalError::Full),
        Err(error) => Err(file_error(&name, error)),
    }
}

/// The first record of `closed` as a packed slice, unless it has no large value.
fn packed_header(closed: &ClosedSlice, value_bytes_min: usize) -> Option<Vec<u8>> {
    let is_large = |value: &Stored| value.reference().is_some() || value.len() >= value_bytes_min;
    let may_be_large = |record: &&Record| {
        record.shared().is_some()
            || record.payload_bytes() >= value_bytes_min
            || record.previous_reference().is_some()
    };
    let mut candidates = closed.events.iter().filter(may_be_large).map(Record::event);
    candidates.find(|it| it.values().into_iter().flatten().any(is_large))?;
    let header = PackedHeader {
        file_bytes: slice::file_bytes(closed.events.iter().map(Record::joined_bytes)),
        info: (*closed.info).clone(),
    };
    Some(header.encode())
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
    /// The sum over an unpacked slice's events.
    Unpacked(Summer),
    /// The description in a packed slice's header, and the values that it refers to.
    Packed(SliceInfo, Vec<ValueRef>),
}

impl Surveyed {
    fn read(files: &Directory, id: SliceId) -> Result<Self, WalError> {
        let mut found = Self::Unread;
        visit_records(files, id, |record| match &mut found {
            Self::Unread => {
                found = match PackedHeader::parse(record) {
                    Some(header) => Self::Packed(header.info, Vec::new()),
                    None => {
                        let mut sum = Summer::default();
                        sum.add(record);
                        Self::Unpacked(sum)
                    }
                }
            }
            Self::Unpacked(sum) => sum.add(record),
            Self::Packed(_, references) => add_references(references, record),
        })?;
        Ok(match found {
            Self::Unread => Self::Unpacked(Summer::default()),
            Self::Unpacked(_) | Self::Packed(..) => found,
        })
    }

    /// Whether the file agrees with the checkpoint's `info`, and none of its values is missing.
    fn matches(&self, info: &SliceInfo, values: &Values) -> bool {
        match self {
            Self::Unread => true,
            Self::Unpacked(sum) => sum.finish().is_some_and(|sum| info.adds_up_to(&sum)),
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
        (id, Surveyed::read(files, id))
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

/// Opens the file of a slice, unless it is missing or marked `.lost`, in which case it may be
/// corrupt.
pub(crate) fn open(files: &Directory, id: SliceId) -> io::Result<Option<OpenSlice>> {
    if is_marked(files, id) {
        return Ok(None);
    }
    unless_missing(OpenSlice::new(files, id))
}

/// Reads a slice in full. Returns the values that it refers to, or `None` if it is corrupt.
pub(crate) fn verified_references(
    files: &Directory,
    id: SliceId,
) -> Result<Option<Vec<ValueRef>>, WalError> {
    let mut references = Vec::new();
    match visit_records(files, id, |it| add_references(&mut references, it)) {
        Ok(_) => Ok(Some(references)),
        // It was trimmed or evicted.
        Err(WalError::Missing { .. }) => Ok(Some(Vec::new())),
        Err(WalError::Damaged { .. }) => Ok(None),
        Err(error) => Err(error),
    }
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

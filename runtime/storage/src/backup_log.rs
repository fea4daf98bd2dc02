//! Retains the latest applied entries on disk while a continuous backup runs, so that it can
//! resume after an outage.
//!
//! The driver queues batches. The checkpoint thread writes them, and syncs them before each
//! checkpoint. An entry is therefore durable here before the WAL can drop it, and a restart, which
//! applies the WAL again, leaves no gap.
//!
//! The files hold one contiguous run of entries. After an error or a skipped entry they are
//! deleted, which is harmless: the backup reads another member's log, or takes a full backup.
//!
//! Each file is a *segment*, named after the index of the entry before its first. A backup turns
//! the retention on with a *request*, which it must repeat within a day. A purge also deletes the
//! entries here, after a grace period in which the backup can still fetch them.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::mem;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use quorate_core::{Instant, Replica};
use tracing::{error, info};

use crate::disk::{Disk, File, Mode, unless_missing};
use crate::error::is_unreadable;
use crate::log_batch::{Frame, LogBatch, LogPosition};
use crate::sync::lock;

/// How long one request keeps the retention on, and the greatest age of a segment.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// The default limit on the retained log.
pub const BYTES_DEFAULT: u64 = 1 << 30;

const SEGMENT_BYTES_MAX: u64 = 4 << 20;

/// The log takes at most a quarter of the space that would be free without it.
const FREE_SPACE_DIVISOR: u64 = 4;

/// The least time between two batches that carry a hash of the store. Hashes do not compress, so
/// one in every batch would enlarge the backup.
const HASH_INTERVAL: Duration = Duration::from_millis(100);

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The file whose modification time is that of the last request.
const REQUESTED: &str = "requested";

/// The retained log.
#[derive(Debug)]
pub struct BackupLog {
    is_active: AtomicBool,
    /// The unwritten batches. They are bounded, as core limits the log that awaits a checkpoint.
    queue: Mutex<Vec<LogBatch>>,
    /// Held during I/O, so the driver never takes it.
    files: Mutex<Segments>,
    bytes_max: u64,
    disk: Disk,
}

/// How far the applied entries have been queued.
#[derive(Debug)]
pub struct Cursor {
    position: LogPosition,
    /// When a batch may carry a hash again. It starts at the clock's origin, which is past.
    next_hash: Instant,
}

impl Cursor {
    /// Starts at the entry that `replica` has applied.
    #[must_use]
    pub fn new(replica: &Replica) -> Self {
        Self {
            position: LogPosition::applied(replica.store()),
            next_hash: Instant::default(),
        }
    }

    /// The entries applied since the last call, if they are to be pushed to `log`. Call it after
    /// each round of the event loop, and before each checkpoint, which lets Raft trim its log.
    pub fn advance(
        &mut self,
        log: &BackupLog,
        replica: &Replica,
        now: Instant,
    ) -> Option<LogBatch> {
        let store = replica.store();
        let applied = LogPosition::applied(store);
        let after = mem::replace(&mut self.position, applied);
        if after == applied || !log.is_active() {
            return None;
        }
        // If a snapshot was installed, the entries since `after` are not in the log. An empty batch
        // at the new position then tells the writer that there is a gap.
        let batch = LogBatch::applied(replica, now, log.disk.wall_clock(), after);
        let mut batch = batch.unwrap_or(LogBatch {
            after: applied,
            ..LogBatch::default()
        });
        // While the store is partway through a large entry, or through recording one in history,
        // the hash describes no applied index.
        if now >= self.next_hash && !store.has_backlog() && store.is_hash_comparable() {
            self.next_hash = now + HASH_INTERVAL;
            batch.hash = Some(store.redacted_hash());
        }
        Some(batch)
    }
}

#[derive(Debug)]
struct Segments {
    disk: Disk,
    directory: PathBuf,
    /// The start of each segment's file name. It names the format and the cluster, since
    /// `--force-new-cluster` keeps the directory.
    prefix: String,
    requested_at: Option<SystemTime>,
    list: VecDeque<Segment>,
    /// The last segment, if this process has created it.
    open: Option<Box<dyn File>>,
    end: Option<LogPosition>,
    /// The entry of the latest purge, and when its grace period began.
    purge: Option<(u64, Instant)>,
    warned_at: Option<SystemTime>,
}

#[derive(Debug)]
struct Segment {
    /// The index of the entry before its first.
    after: u64,
    bytes: u64,
    written_at: SystemTime,
}

impl BackupLog {
    pub(crate) fn open(directory: PathBuf, cluster_id: u64, bytes_max: u64, disk: &Disk) -> Self {
        let requested = disk.metadata(&directory.join(REQUESTED));
        let mut files = Segments {
            disk: disk.clone(),
            directory,
            prefix: format!("v1.{cluster_id:016x}."),
            requested_at: requested.ok().map(|it| it.modified),
            list: VecDeque::new(),
            open: None,
            end: None,
            purge: None,
            warned_at: None,
        };
        if files.requested_at.is_none() || files.load().is_err() {
            files.clear();
        }
        Self {
            is_active: files.requested_at.is_some().into(),
            queue: Mutex::default(),
            files: Mutex::new(files),
            bytes_max,
            disk: disk.clone(),
        }
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        lock(&self.files).bytes()
    }

    /// Whether the driver is to queue the entries that it applies.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Queues a batch for the checkpoint thread.
    pub fn push(&self, batch: LogBatch) {
        lock(&self.queue).push(batch);
    }

    /// Turns the retention on, or extends it.
    pub fn request(&self) -> io::Result<()> {
        let (mut files, now) = (lock(&self.files), self.disk.wall_clock());
        self.disk.make_directory(&files.directory)?;
        let file = files.create(REQUESTED)?;
        file.set_modified(now)?;
        file.sync_all()?;
        for directory in files.directory.ancestors().take(2) {
            self.disk.sync_directory(directory)?;
        }
        if files.requested_at.replace(now).is_none() {
            let bytes_max = self.bytes_max;
            info!(bytes_max, "retaining the log for a continuous backup");
        }
        self.is_active.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// How much longer the retention stays on.
    pub fn remaining(&self) -> Duration {
        let files = lock(&self.files);
        let age = files.requested_at.map(|at| files.age(at));
        RETENTION.saturating_sub(age.unwrap_or(RETENTION))
    }

    /// Writes the queue, and enforces the limits. If `is_low_on_space`, nothing is kept.
    pub(crate) fn flush(&self, is_low_on_space: bool, should_sync: bool) {
        let mut files = lock(&self.files);
        if files
            .requested_at
            .is_some_and(|at| files.age(at) >= RETENTION)
        {
            info!("no continuous backup has run for a day; deleting the log retained for it");
            self.is_active.store(false, Ordering::Relaxed);
            files.requested_at = None;
            files.clear();
            let _ = self.disk.remove_directory(&files.directory);
        }
        self.write(&mut files, is_low_on_space, should_sync);
    }

    /// Deletes the entries through `index`. Returns `false` during the grace period in which a
    /// backup may still fetch them, and the caller then tries again.
    pub(crate) fn purge(&self, index: u64, now: Instant) -> io::Result<bool> {
        let mut files = lock(&self.files);
        let (is_low_on_space, should_sync) = (false, false);
        self.write(&mut files, is_low_on_space, should_sync);
        // No segment has entries through `index`, so no grace period is needed.
        if files.list.front().is_none_or(|first| first.after >= index) {
            return files.erase_unlisted().map(|()| true);
        }
        if files.purge.is_some_and(|(earlier, _)| earlier != index) {
            files.purge = None;
        }
        let (_, began) = *files.purge.get_or_insert((index, now));
        if now.since(began) < self.disk.limits().purge_grace {
            return Ok(false);
        }
        files.delete_through(index)?;
        files.erase_unlisted().map(|()| true)
    }

    /// Reads a page of encoded batches, starting with the batch that holds the entry after `index`.
    /// Returns `None` if that entry is not retained.
    pub fn read(&self, index: u64, is_low_on_space: bool) -> Option<Vec<u8>> {
        let mut files = lock(&self.files);
        self.write(&mut files, is_low_on_space, false);
        let started_segments = files.list.partition_point(|it| it.after <= index);
        let (mut page, mut last) = (Vec::new(), index);
        let page_bytes = self.disk.limits().backup_page_bytes;
        for segment in files.list.range(started_segments.checked_sub(1)?..) {
            // A corrupt batch in the previous segment leaves a gap, which ends the page.
            let has_gap = segment.after > last;
            if has_gap || page.len() >= page_bytes {
                break;
            }
            let Ok(bytes) = self.disk.read(&files.path(segment.after)) else {
                break;
            };
            let unread = Frame::all(&bytes).skip_while(|frame| frame.last <= index);
            for frame in unread.take_while(Frame::is_intact) {
                page.extend_from_slice(frame.bytes);
                last = frame.last;
                if page.len() >= page_bytes {
                    break;
                }
            }
        }
        (last > index).then_some(page)
    }

    pub(crate) fn segments(&self) -> VecDeque<u64> {
        lock(&self.files).list.iter().map(|it| it.after).collect()
    }

    /// Verifies a segment, and returns its size and whether it was corrupt or missing. It is then
    /// deleted with all older ones, so that the rest is contiguous.
    pub(crate) fn scrub(&self, after: u64) -> (u64, bool) {
        let mut files = lock(&self.files);
        let Some(at) = files.list.iter().position(|it| it.after == after) else {
            return (0, false);
        };
        let (path, size) = (files.path(after), files.list[at].bytes);
        self.disk.evict_from_cache(&path);
        let bytes = match unless_missing(self.disk.read(&path)) {
            // Such an error says nothing about the file.
            Err(error) if !is_unreadable(&error) => return (0, false),
            read => read.ok().flatten().unwrap_or_default(),
        };
        // A crash may have left a torn batch after the last entry.
        let found = Frame::all(&bytes).take_while(Frame::is_intact).last();
        let next = files.list.get(at + 1).map(|it| it.after);
        let is_corrupt = found.map(|it| it.last) < next.or(files.end.map(|it| it.index));
        if is_corrupt {
            error!(
                ?path,
                "dropping corrupt log that was retained for a backup; check the disk"
            );
            let later_bytes = files.list.range(at + 1..).map(|it| it.bytes).sum();
            if files.trim(later_bytes).is_err() {
                files.clear();
            }
        }
        (size, is_corrupt)
    }

    /// Appends the queued batches within the size limit. After an error, deletes all segments.
    fn write(&self, files: &mut Segments, is_low_on_space: bool, should_sync: bool) {
        let batches = mem::take(&mut *lock(&self.queue));
        if files.requested_at.is_some() {
            let volume = self.disk.volume(&files.directory);
            let free = volume.map_or(u64::MAX, |it| it.available.saturating_add(files.bytes()));
            let limit = match is_low_on_space {
                true => 0,
                false => self.bytes_max.min(free / FREE_SPACE_DIVISOR),
            };
            if let Err(error) = files.append(batches, limit, should_sync) {
                files.clear();
                if files
                    .warned_at
                    .is_none_or(|at| files.age(at) >= WARNING_INTERVAL)
                {
                    files.warned_at = Some(self.disk.wall_clock());
                    let path = files.directory.display();
                    error!(%path, %error, "cannot retain the log for the continuous backup");
                }
            }
        }
    }
}

impl Segments {
    fn path(&self, after: u64) -> PathBuf {
        self.directory.join(format!("{}{after:020}", self.prefix))
    }

    fn bytes(&self) -> u64 {
        self.list.iter().map(|segment| segment.bytes).sum()
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.disk.open(&self.directory.join(name), Mode::Truncate)
    }

    fn age(&self, time: SystemTime) -> Duration {
        let age = self.disk.wall_clock().duration_since(time);
        age.unwrap_or_default()
    }

    fn load(&mut self) -> io::Result<()> {
        for name in self.disk.names(&self.directory)? {
            let path = self.directory.join(&name);
            if let Some(Ok(after)) = name.strip_prefix(&self.prefix).map(str::parse) {
                let metadata = self.disk.metadata(&path)?;
                self.list.push_back(Segment {
                    after,
                    bytes: metadata.length,
                    written_at: metadata.modified,
                });
            } else if name != REQUESTED {
                self.disk.remove_file(&path)?;
            }
        }
        self.list.make_contiguous().sort_by_key(|it| it.after);
        while let Some(path) = self.list.back().map(|it| self.path(it.after)) {
            let bytes = self.disk.read(&path)?;
            if let Some(mut frame) = Frame::all(&bytes).take_while(Frame::is_intact).last() {
                self.end = LogBatch::read(&mut frame.bytes)?.map(|batch| batch.last());
                // The previous process may not have synced this segment. This process appends only
                // to new segments, so no later sync would cover it.
                return self.disk.open(&path, Mode::Read)?.sync_all();
            }
            self.disk.remove_file(&path)?;
            self.list.pop_back();
        }
        Ok(())
    }

    /// Writes `batches`, and deletes the oldest segments beyond `limit` bytes. A segment takes at
    /// most about an eighth of the limit, so that deleting one keeps most of the log.
    fn append(&mut self, batches: Vec<LogBatch>, limit: u64, should_sync: bool) -> io::Result<()> {
        let segment_bytes = SEGMENT_BYTES_MAX.min(limit / 8);
        let mut buffer = Vec::new();
        let batches = if limit > 0 { batches } else { Vec::new() };
        for mut batch in batches {
            if let Some(end) = self.end {
                // After a restart, the member applies entries that are here already.
                if batch.last().index < end.index {
                    continue;
                }
                // After a gap, start over, because the files must be contiguous.
                if !batch.skip_to(end) {
                    buffer.clear();
                    self.clear();
                }
            }
            if batch.entries.is_empty() {
                continue;
            }
            let written = self.list.back().map_or(0, |it| it.bytes);
            if self.open.is_none() || written + buffer.len() as u64 >= segment_bytes {
                self.write(&mut buffer, true)?;
                self.trim(limit)?;
                self.start(batch.after.index)?;
            }
            batch.encode(&mut buffer);
            self.end = Some(batch.last());
        }
        self.write(&mut buffer, should_sync)?;
        self.trim(limit)
    }

    fn start(&mut self, after: u64) -> io::Result<()> {
        self.open = Some(self.create(&format!("{}{after:020}", self.prefix))?);
        self.list.push_back(Segment {
            after,
            bytes: 0,
            written_at: self.disk.wall_clock(),
        });
        self.disk.sync_directory(&self.directory)
    }

    fn write(&mut self, buffer: &mut Vec<u8>, should_sync: bool) -> io::Result<()> {
        let Some((file, segment)) = self.open.as_mut().zip(self.list.back_mut()) else {
            return Ok(());
        };
        file.append(buffer)?;
        segment.bytes += buffer.len() as u64;
        buffer.clear();
        if should_sync {
            file.sync_data()
        } else {
            Ok(())
        }
    }

    fn trim(&mut self, limit: u64) -> io::Result<()> {
        let mut bytes = self.bytes();
        while let Some(first) = self.list.front() {
            // A segment has expired if the next one has, because all of its entries are older.
            let is_old = |next: &Segment| self.age(next.written_at) >= RETENTION;
            if bytes <= limit && !self.list.get(1).is_some_and(is_old) {
                return Ok(());
            }
            unless_missing(self.disk.remove_file(&self.path(first.after)))?;
            bytes -= first.bytes;
            self.list.pop_front();
        }
        (self.open, self.end) = (None, None);
        Ok(())
    }

    /// Deletes the entries through `index`. Rewrites the segment that also has later entries, so
    /// that a backup which is up to date gets no gap.
    fn delete_through(&mut self, index: u64) -> io::Result<()> {
        let mut bytes = Vec::new();
        while let Some(first) = self.list.front().filter(|it| it.after < index) {
            let path = self.path(first.after);
            if self.list.get(1).is_none_or(|next| next.after > index) {
                bytes = self.disk.read(&path).unwrap_or_default();
            }
            unless_missing(self.disk.remove_file(&path))?;
            self.list.pop_front();
        }
        if self.list.is_empty() {
            (self.open, self.end) = (None, None);
        }
        let (mut unread, mut kept, mut last) = (&bytes[..], Vec::new(), None);
        while let Ok(Some(mut batch)) = LogBatch::read(&mut unread) {
            let purge = batch.entries.iter().find(|(_, it)| it.id.index.0 == index);
            let start = purge.map_or(batch.after, |(_, entry)| LogPosition::of(entry));
            if start.index >= index && batch.skip_to(start) && !batch.entries.is_empty() {
                batch.encode(&mut kept);
                last = Some(batch.last());
            }
        }
        if last.is_some() {
            // List the segment before writing it, so that it is deleted in time even if that fails.
            let mut file = self.create(&format!("{}{index:020}", self.prefix))?;
            self.list.push_front(Segment {
                after: index,
                bytes: kept.len() as u64,
                written_at: self.disk.wall_clock(),
            });
            self.end = self.end.or(last);
            file.append(&kept)?;
            file.sync_data()?;
        }
        Ok(())
    }

    /// Deletes the segments that [`clear`](Self::clear) failed to, and syncs all earlier deletions.
    fn erase_unlisted(&self) -> io::Result<()> {
        let Some(names) = unless_missing(self.disk.names(&self.directory))? else {
            return Ok(());
        };
        let listed = BTreeSet::from_iter(self.list.iter().map(|it| self.path(it.after)));
        for name in names.iter().filter(|name| *name != REQUESTED) {
            let path = self.directory.join(name);
            if !listed.contains(&path) {
                self.disk.remove_file(&path)?;
            }
        }
        self.disk.sync_directory(&self.directory)
    }

    /// Deletes all segments, including any that are not listed.
    fn clear(&mut self) {
        self.list.clear();
        self.end = None;
        let open = self.open.take();
        let names = self.disk.names(&self.directory);
        let mut is_empty = names.is_ok();
        for name in names.into_iter().flatten().filter(|it| it != REQUESTED) {
            let path = self.directory.join(name);
            if let Err(error) = self.disk.remove_file(&path) {
                error!(path = %path.display(), %error, "cannot delete a retained log file");
                is_empty = false;
            }
        }
        // The next start lists what is left again, and syncs only the newest segment.
        if let Some(open) = open.filter(|_| !is_empty) {
            let _ = open.sync_data();
        }
        let _ = self.disk.sync_directory(&self.directory);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::ops::RangeInclusive;
    use std::path::Path;

    use quorate_core::raft::{Entry, Payload};
    use quorate_core::{ClusterTime, Index, LogId, Term};

    use super::*;
    use crate::os::Os;
    use crate::testing::{Corruption, DiskSpace, Scratch};

    fn open(directory: &Path, cluster_id: u64, bytes_max: u64) -> BackupLog {
        let directory = directory.join("log");
        BackupLog::open(directory, cluster_id, bytes_max, &Os::disk())
    }

    fn batch(indexes: RangeInclusive<u64>) -> LogBatch {
        let entry = |index| Entry {
            id: LogId {
                term: Term(1),
                index: Index(index),
            },
            stamp: ClusterTime(index),
            payload: Payload::Empty,
        };
        LogBatch {
            after: LogPosition::of(&entry(indexes.start() - 1)),
            entries: indexes.map(|index| (index, entry(index))).collect(),
            ..LogBatch::default()
        }
    }

    fn indexes(log: &BackupLog, after: u64) -> Vec<u64> {
        let page = log.read(after, false).unwrap_or_default();
        let mut page = &page[..];
        let batches = std::iter::from_fn(|| LogBatch::read(&mut page).unwrap());
        let entries = batches.flat_map(|batch| batch.entries);
        entries.map(|(_, entry)| entry.id.index.0).collect()
    }

    #[test]
    fn a_restart_after_a_torn_write_leaves_each_entry_once() {
        let directory = Scratch::new();
        let log = open(directory.path(), 7, 1 << 20);
        log.flush(false, true);
        assert!(!log.is_active() && !directory.path().join("log").exists());
        log.request().unwrap();
        log.push(batch(2..=4));
        log.push(batch(5..=6));
        log.flush(false, false);
        let path = lock(&log.files).path(1);
        let bytes = fs::read(&path).unwrap();
        fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();

        let log = open(directory.path(), 7, 1 << 20);
        assert!(log.is_active());
        log.push(batch(2..=2));
        log.push(batch(3..=8));
        assert_eq!(indexes(&log, 1), [2, 3, 4, 5, 6, 7, 8]);
        assert_eq!(indexes(&log, 4), [5, 6, 7, 8]);
        assert!(log.read(0, false).is_none());
        assert!(open(directory.path(), 8, 1 << 20).read(1, false).is_none());
    }

    #[test]
    fn a_segment_that_may_outlive_its_deletion_is_synced() {
        let (directory, space) = (Scratch::new(), DiskSpace::default());
        let log = BackupLog::open(
            directory.path().join("log"),
            7,
            BYTES_DEFAULT,
            &space.disk(),
        );
        log.request().unwrap();
        log.push(batch(2..=4));
        log.flush(false, false);
        let mut files = lock(&log.files);
        assert!(!space.has_synced(&files.path(1)));
        // Not even root can remove a directory as a file.
        fs::create_dir(files.path(0)).unwrap();
        files.clear();
        assert!(space.has_synced(&files.path(1)));
    }

    #[test]
    fn the_scrub_drops_a_corrupt_segment_and_keeps_the_later_ones() {
        for corruption in [Corruption::Flip { at: 30, mask: 1 }, Corruption::Delete] {
            let directory = Scratch::new();
            let log = open(directory.path(), 7, 4096);
            log.request().unwrap();
            (2..60).for_each(|index| log.push(batch(index..=index)));
            log.flush(false, false);
            let before = log.segments();
            corruption.apply(&lock(&log.files).path(before[1]));
            assert!(log.read(before[1], false).is_none());
            let found = before.iter().filter(|it| log.scrub(**it).1);
            assert_eq!(Vec::from_iter(found), [&before[1]]);
            assert_eq!(log.segments()[0], before[2]);
            assert_eq!(indexes(&log, before[2]), Vec::from_iter(before[2] + 1..60));
        }
    }

    #[test]
    fn entries_are_dropped_at_the_size_limit_on_low_space_after_a_gap_and_on_expiry() {
        let directory = Scratch::new();
        let log = open(directory.path(), 7, 4096);
        log.request().unwrap();
        (2..500).for_each(|index| log.push(batch(index..=index)));
        assert!(log.read(1, false).is_none());
        assert_eq!(indexes(&log, 497), [498, 499]);
        assert!((1..=4096).contains(&log.disk_bytes()));

        log.push(batch(600..=601));
        assert!(log.read(497, false).is_none());
        assert_eq!(indexes(&log, 599), [600, 601]);

        log.flush(true, false);
        assert_eq!(Os::disk().usage(&directory.path().join("log")), 0);

        log.push(batch(602..=603));
        lock(&log.files).requested_at = Some(SystemTime::now() - RETENTION);
        log.flush(false, false);
        assert!(!log.is_active() && !directory.path().join("log").exists());
    }
}

//! Writing the log: append, trim, reset, purge.

use alloc::vec;
use alloc::vec::Vec;
use core::mem;

use super::disk::Disk;
use super::error::WalError;
use super::files::Files;
use super::frame;
use super::list::List;
use super::pool::Pool;
use super::rebuild::rebuild_list;
use super::record::{self, EMPTY_BYTES, Kind, Position};
use super::recover::{Recovered, Replayed, UnsyncedRecord, replay};
use super::scrub::{Scrub, verify_small_files};
use super::seals::Seals;
use super::segment::{Cut, generation_of, segment_name};
use crate::ids::{Index, LogId, WriteSeq};
use crate::protocol::{HardState, Write};

/// The size and number of WAL segments. The simulator may lower them to the minimum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalLimits {
    /// The segment size in bytes. A larger batch gets a larger segment of its own.
    pub segment_bytes: u64,
    /// How many segments are preallocated ahead of the active one. The log keeps working on a full
    /// disk until they are used up.
    pub ready_segments: usize,
    /// How many trimmed segments are kept for recycling. Further ones are removed.
    pub spare_segments: usize,
}

impl WalLimits {
    /// The minimum `segment_bytes`: an opening record, an empty batch and a closing record.
    pub const SEGMENT_BYTES_MIN: u64 = 3 * EMPTY_BYTES as u64;

    /// Asserts that the limits are usable.
    ///
    /// # Panics
    /// If `segment_bytes` is below the minimum or not a multiple of 8, or `ready_segments` is zero.
    pub fn check(&self) {
        assert!(
            self.segment_bytes >= Self::SEGMENT_BYTES_MIN
                && self.segment_bytes.is_multiple_of(frame::ALIGNMENT as u64),
            "segments of {} bytes",
            self.segment_bytes
        );
        assert!(self.ready_segments > 0, "no segment is preallocated");
    }
}

impl Default for WalLimits {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            ready_segments: 1,
            spare_segments: 4,
        }
    }
}

/// The progress of [`Wal::purge`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogPurge {
    /// No file holds an entry through the purge's index.
    Done,
    /// The old segments can be deleted once a checkpoint covers this entry.
    Awaits(Index),
    /// The disk has no space for a new segment or a new segment list.
    Full,
}

#[derive(Clone, Copy, Debug)]
struct Rotation {
    /// The log index of the purge.
    index: Index,
    /// The last entry in the old segments.
    last: Index,
}

/// A member's write-ahead log.
///
/// Invariants after it is resumed: everything up to `position` is durable. Any later bytes on disk
/// were never acknowledged and cannot be mistaken for part of the log.
#[derive(Debug)]
pub struct Wal<F> {
    disk: Disk<F>,
    limits: WalLimits,
    pool: Pool,
    /// The end of the log in the active segment. Zero until the opening record is written.
    offset: u64,
    position: Position,
    seals: Seals,
    /// Work left by recovery, to be done before the first write. `None` once the log is resumed.
    pending: Option<Pending>,
    /// The record being built, kept to reuse its allocation.
    buffer: Vec<u8>,
    /// The purge in progress. It waits for a checkpoint of the old segments' last entry. If a new
    /// leader replaces that entry, the log may never reach its index again, so this is cleared and
    /// the purge starts over.
    rotation: Option<Rotation>,
}

/// Problems that recovery found and `resume` must fix.
#[derive(Debug)]
struct Pending {
    unsynced: UnsyncedRecord,
    torn: bool,
    /// Corrupt data follows the end of the log and must be abandoned.
    damaged: bool,
    /// The list names ready segments that are not intact.
    stale: bool,
    /// See [`Wal::doubt`].
    doubt: Option<WalError>,
    /// Whether the doubt has raised the repair target, which is stored with a cut.
    is_distrusted: bool,
}

impl<F: Files> Wal<F> {
    /// Creates an empty log, removing any leftovers of an interrupted earlier call.
    ///
    /// `secret` should be random: a client that knows it can write values that recovery would
    /// mistake for records after a torn write.
    ///
    /// # Errors
    /// `Exists`, `Full` or `File`.
    pub fn create(files: F, limits: WalLimits, secret: u64) -> Result<Self, WalError> {
        limits.check();
        match List::load(&files) {
            // A log that has only lost its segment list must not be treated as absent.
            Err(WalError::Missing { .. }) if !was_written(&files)? => {}
            Err(error @ WalError::File { .. }) => return Err(error),
            Ok(_) | Err(_) => return Err(WalError::Exists),
        }
        let names = files.list().map_err(|error| WalError::of("", error))?;
        let mut wal = Self {
            disk: Disk::new(files),
            limits,
            pool: Pool::new(limits, Vec::new(), Vec::new(), None, &names),
            offset: 0,
            position: Position::default(),
            seals: Seals::default(),
            pending: None,
            buffer: Vec::new(),
            rotation: None,
        };
        wal.pool.begin(secret);
        wal.pool.remove_unlisted(&mut wal.disk)?;
        wal.seals.create(&mut wal.disk.files)?;
        wal.pool.prepare_one(&mut wal.disk, 0)?;
        wal.pool.enter_next(wal.position);
        wal.prepare()?;
        Ok(wal)
    }

    /// Reads the log. Nothing on disk is changed before [`resume`](Self::resume) or the first call
    /// that writes.
    ///
    /// # Errors
    /// `Missing`, `Damaged` or `Version` if the log cannot be trusted, and `File` on a read error.
    /// The files are left untouched.
    pub fn recover(files: F, limits: WalLimits) -> Result<(Self, Recovered), WalError> {
        let replayed = replay(&files, &List::load(&files)?)?;
        Self::open(files, limits, replayed)
    }

    /// Like [`recover`](Self::recover), but does without a corrupt or missing segment list if the
    /// other files are intact. That leaves a [`doubt`](Self::doubt).
    ///
    /// # Errors
    /// The same as for `recover`.
    pub fn salvage(files: F, limits: WalLimits) -> Result<(Self, Recovered), WalError> {
        let replayed = match List::load(&files) {
            Err(error @ (WalError::Missing { .. } | WalError::Damaged { .. })) => {
                let replayed = rebuild_list(&files).and_then(|list| replay(&files, &list).ok());
                let Some(replayed) = replayed.filter(|it| it.recovered.damage.is_none()) else {
                    return Err(error);
                };
                Replayed {
                    stale: true,
                    doubt: Some(error),
                    ..replayed
                }
            }
            list => replay(&files, &list?)?,
        };
        Self::open(files, limits, replayed)
    }

    /// Until the log is resumed: the fault because of which it may lack acknowledged writes,
    /// although none is known to be lost. A member that has peers must then call
    /// [`distrust`](Self::distrust).
    #[must_use]
    pub fn doubt(&self) -> Option<&WalError> {
        self.pending.as_ref()?.doubt.as_ref()
    }

    /// If there is a doubt, makes the log need a repair through at least one more entry than it and
    /// the tables, which end at `applied`, have. The member thus votes again only after a leader
    /// has extended its log. Its peers' reminders restore a lost term, and raise the target.
    pub fn distrust(&mut self, recovered: &mut Recovered, applied: Index) {
        if let Some(pending) = self.pending.as_mut().filter(|it| it.doubt.is_some()) {
            let target = self.position.last.index.max(applied).next();
            recovered.held = recovered.held.max(Some(target));
            self.pool.repair_target = recovered.held;
            self.pool.forget_ready();
            pending.is_distrusted = true;
        }
    }

    fn open(
        files: F,
        limits: WalLimits,
        replayed: Replayed,
    ) -> Result<(Self, Recovered), WalError> {
        limits.check();
        let Replayed {
            recovered,
            live,
            ready,
            offset,
            unsynced,
            position,
            seals,
            stale,
            doubt,
        } = replayed;
        let names = files.list().map_err(|error| WalError::of("", error))?;
        let wal = Self {
            disk: Disk::new(files),
            limits,
            pool: Pool::new(limits, live, ready, recovered.held, &names),
            offset,
            position,
            seals,
            pending: Some(Pending {
                unsynced,
                torn: recovered.torn.is_some(),
                damaged: recovered.damage.is_some(),
                stale,
                doubt,
                is_distrusted: false,
            }),
            buffer: Vec::new(),
            rotation: None,
        };
        Ok((wal, recovered))
    }

    /// Prepares the recovered log for writing: makes its last write durable, clears a torn write
    /// and permanently abandons corrupt data. Call this before reporting the log's contents to any
    /// peer or client.
    ///
    /// # Errors
    /// `Full` can be retried. All other errors are fatal.
    pub fn resume(&mut self) -> Result<(), WalError> {
        self.disk.check()?;
        let Some(pending) = self.pending.take() else {
            return Ok(());
        };
        let result = self.fix_pending(&pending);
        if result.is_err() {
            self.pending = Some(pending);
        }
        result
    }

    fn fix_pending(&mut self, pending: &Pending) -> Result<(), WalError> {
        let made = self.seals.create(&mut self.disk.files);
        self.disk.record_failure(made)?;
        if !pending.damaged {
            if pending.torn {
                self.zero_after_end()?;
            }
            // The last write may exist only in the page cache. If the previous process died of a
            // failed sync, its pages are marked clean and another sync alone would write nothing.
            if !pending.unsynced.bytes.is_empty() {
                self.write_again(&pending.unsynced)?;
            }
            let tail = segment_name(self.pool.tail().generation);
            self.disk.sync(&tail)?;
            self.disk.sync_dir()?;
        }
        if pending.damaged || pending.is_distrusted {
            let (at, then) = (self.offset, self.position);
            self.pool.abandon_after(&mut self.disk, Cut { at, then })?;
            self.offset = 0;
        } else if pending.stale {
            self.pool.store(&mut self.disk)?;
        }
        // Remove unlisted files last. Until the new segment list is stored, they may hold the later
        // writes from which the next recovery would detect the corruption.
        self.pool.remove_unlisted(&mut self.disk)
    }

    /// Makes `write` durable. See [`append_all`](Self::append_all).
    ///
    /// # Errors
    /// The same as for `append_all`.
    pub fn append(&mut self, write: &Write) -> Result<(), WalError> {
        self.append_all(core::slice::from_ref(write))
    }

    /// Makes all `writes` durable. This takes one sync if they fit in a segment and none installs a
    /// snapshot, which [resets](Self::reset) the log first. Writes at or before
    /// [`persisted`](Self::persisted) are skipped, so a call that failed with `Full` can be
    /// repeated unchanged.
    ///
    /// # Errors
    /// After `Full`, the writes after `persisted` are not on disk and can be retried. All other
    /// errors are fatal, because it is unknown what is durable.
    ///
    /// # Panics
    /// If the sequence numbers are not consecutive, or the entries leave a gap.
    pub fn append_all(&mut self, writes: &[Write]) -> Result<(), WalError> {
        self.resume()?;
        self.seals.write_due(&mut self.disk)?;
        let done = self.position.seq;
        let mut rest = writes.iter().skip_while(|w| w.seq <= done).peekable();
        while rest.peek().is_some() {
            // Each iteration packs as many writes as possible into one record, and syncs it.
            // `after` is the position after the writes packed so far.
            let mut buffer = mem::take(&mut self.buffer);
            buffer.clear();
            let at = record::begin(&mut buffer);
            let mut highest = Index::ZERO;
            let mut count = 0;
            if let Some(start) = rest.peek().and_then(|write| write.install) {
                self.reset(start)?;
            }
            let mut after = self.position;
            while let Some(write) = rest.peek() {
                let has_earlier_write = after.seq != self.position.seq;
                // A snapshot resets the log, so its write must begin a record.
                if write.install.is_some() && has_earlier_write {
                    break;
                }
                let before = buffer.len();
                put_entries(&mut buffer, write);
                // One sync must write one record. If it wrote two, a crash could tear the first and
                // leave the second intact, which recovery would take for corruption. The record
                // must therefore fit in a segment, unless it holds a single write.
                if has_earlier_write && !self.fits_a_segment(buffer.len()) {
                    buffer.truncate(before);
                    break;
                }
                let first = write.entries.first().map(|entry| entry.id.index);
                if let (Some(first), Some(rotation)) = (first, self.rotation)
                    && first <= rotation.last
                {
                    // This write replaces the old segments' last entry, so a purge starts over.
                    self.rotation = None;
                }
                highest = highest.max(advance(&mut after, write));
                count += u32::try_from(write.entries.len()).expect("a batch is bounded");
                rest.next();
            }
            after.chain = record::finish(&mut buffer, at, Kind::Batch, &after, count);
            let result = self.write_record(&mut buffer, after, highest, count == 0);
            self.buffer = buffer;
            result?;
        }
        Ok(())
    }

    /// Preallocates segments. Call this between appends, so that appends need not allocate.
    ///
    /// # Errors
    /// After `Full`, the log keeps working until the ready segments are used up. All other errors
    /// are fatal.
    pub fn prepare(&mut self) -> Result<(), WalError> {
        self.resume()?;
        self.pool.prepare(&mut self.disk)
    }

    /// The size of the file that [`prepare`](Self::prepare) would allocate; `None` if a segment is
    /// ready or can be recycled.
    #[must_use]
    pub fn next_allocation(&self) -> Option<u64> {
        self.pool.next_allocation()
    }

    /// Releases the segments whose entries are all below `below`. A durable checkpoint must cover
    /// those entries.
    ///
    /// # Errors
    /// `Full` changes nothing and can be retried. All other errors are fatal.
    pub fn trim(&mut self, below: Index) -> Result<(), WalError> {
        self.resume()?;
        self.pool.trim(&mut self.disk, below)
    }

    /// Deletes every file that holds an entry through `index`, which must have been appended.
    ///
    /// Segments are recycled without being cleared, so the first call continues the log in new
    /// files. The old ones are deleted once their entries are all below `below`, which a durable
    /// checkpoint must cover. Repeat the call until it returns [`LogPurge::Done`].
    ///
    /// # Errors
    /// All errors are fatal.
    pub fn purge(&mut self, index: Index, below: Index) -> Result<LogPurge, WalError> {
        match self.try_purge(index, below) {
            Err(WalError::Full) => Ok(LogPurge::Full),
            result => result,
        }
    }

    fn try_purge(&mut self, index: Index, below: Index) -> Result<LogPurge, WalError> {
        self.resume()?;
        let last = match self.rotation.filter(|it| it.index == index) {
            Some(rotation) => rotation.last,
            None => {
                self.rotation = None;
                self.buffer = Vec::new();
                let made = self.seals.create(&mut self.disk.files);
                self.disk.record_failure(made)?;
                self.pool.mark_for_deletion(&mut self.disk)?;
                self.close_segment(0)?;
                let last = self.position.last.index;
                self.rotation.insert(Rotation { index, last }).last
            }
        };
        if last >= below {
            return Ok(LogPurge::Awaits(last));
        }
        self.pool.remove_marked(&mut self.disk)?;
        Ok(LogPurge::Done)
    }

    /// Verifies the segment list and the seal file, and begins a verification of the segments in
    /// pieces of about `piece_bytes`.
    ///
    /// # Errors
    /// A file is corrupt or unreadable. The log remains usable.
    pub fn begin_scrub(&self, piece_bytes: u64) -> Result<Scrub, WalError> {
        verify_small_files(self.files(), &self.seals)?;
        Ok(Scrub::new(&self.pool, piece_bytes))
    }

    /// Verifies the next piece, and returns whether another follows.
    ///
    /// # Errors
    /// The same as for [`begin_scrub`](Self::begin_scrub).
    pub fn scrub(&self, scrub: &mut Scrub) -> Result<bool, WalError> {
        scrub.step(self.files(), &self.pool, self.offset)
    }

    /// Makes the next [`purge`](Self::purge) replace every file that exists now, even if it is the
    /// continuation of an earlier one.
    pub const fn on_corruption(&mut self) {
        (self.rotation, self.seals.is_suspect) = (None, true);
    }

    /// Discards all entries and restarts the log after `start`, which must be in the tables. The
    /// term, vote and write sequence number are kept.
    ///
    /// # Errors
    /// `Full` changes nothing and can be retried. All other errors are fatal.
    pub fn reset(&mut self, start: LogId) -> Result<(), WalError> {
        self.resume()?;
        let position = Position {
            last: start,
            ..self.position
        };
        self.pool.restart(&mut self.disk, position)?;
        self.rotation = None;
        self.position = position;
        self.offset = 0;
        Ok(())
    }

    /// The last write that is durable.
    #[must_use]
    pub const fn persisted(&self) -> WriteSeq {
        self.position.seq
    }

    /// Term and vote as they are on disk.
    #[must_use]
    pub const fn hard_state(&self) -> HardState {
        self.position.hard_state
    }

    /// The last entry of the log on disk.
    #[must_use]
    pub const fn last(&self) -> LogId {
        self.position.last
    }

    /// The total size of the live and preallocated segments.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.pool.listed().map(|listed| listed.bytes).sum()
    }

    /// The directory.
    pub const fn files(&self) -> &F {
        &self.disk.files
    }

    /// The directory, for access to the member's other files.
    pub const fn files_mut(&mut self) -> &mut F {
        &mut self.disk.files
    }

    /// Closes the log and returns its directory.
    pub fn into_files(self) -> F {
        self.disk.files
    }

    /// Appends a padded record and syncs it. A write that changes nothing also seals the log: it
    /// records the log's end in the seal file, so that recovery can detect the loss of the last
    /// record. So does the first write after a closed segment, in case its closing record is lost.
    fn write_record(
        &mut self,
        record: &mut [u8],
        after: Position,
        highest: Index,
        is_empty: bool,
    ) -> Result<(), WalError> {
        if !self.fits_here(record.len()) {
            self.close_segment(record.len())?;
        }
        let tail = self.pool.tail();
        let name = segment_name(tail.generation);
        if self.offset == 0 {
            let opening = record::empty(Kind::Open, &self.position, tail.generation, 0);
            self.disk.write(&name, 0, &opening)?;
            self.offset = EMPTY_BYTES as u64;
        }
        frame::stamp(record, tail.generation, self.offset);
        self.disk.write(&name, self.offset, record)?;
        self.disk.sync(&name)?;

        let is_idle = is_empty && after.hard_state == self.position.hard_state;
        let sealed = self.seals.newest.map(|seal| seal.seq);
        let follows_closed = self.pool.live().nth(1).is_some();
        let seals = is_idle || follows_closed && sealed <= Some(self.pool.tail_start().seq);
        self.offset += record.len() as u64;
        self.position = after;
        self.pool.record_entry(highest);
        self.pool.clear_repair_target_if_reached(after.last);
        assert!(
            self.offset + EMPTY_BYTES as u64 <= tail.bytes,
            "no room to close {name}"
        );
        self.seals.due = seals.then_some(after);
        self.seals.write_due(&mut self.disk)
    }

    /// Closes the active segment and continues in one with space for a record of `bytes`.
    fn close_segment(&mut self, bytes: usize) -> Result<(), WalError> {
        self.pool.prepare_one(&mut self.disk, space_for(bytes))?;
        // Sync the closing record before using the next segment. Otherwise a crash could keep later
        // writes but not this record, and recovery would see a gap in the log.
        let tail = self.pool.tail();
        let name = segment_name(tail.generation);
        let closing = record::empty(Kind::Close, &self.position, tail.generation, self.offset);
        self.disk.write(&name, self.offset, &closing)?;
        self.disk.sync(&name)?;
        self.pool.enter_next(self.position);
        self.offset = 0;
        Ok(())
    }

    /// Rewrites part of the log in place and syncs it. The part may be the closing record of the
    /// previous segment.
    fn write_again(&mut self, part: &UnsyncedRecord) -> Result<(), WalError> {
        let name = segment_name(part.generation);
        self.disk.write(&name, part.from, &part.bytes)?;
        self.disk.sync(&name)
    }

    /// Zeroes the active segment after the end of the log, so that a torn write can never reappear.
    fn zero_after_end(&mut self) -> Result<(), WalError> {
        const PIECE_BYTES: u64 = 1 << 20;
        let tail = self.pool.tail();
        let name = segment_name(tail.generation);
        let mut at = self.offset;
        while at < tail.bytes {
            let piece = (tail.bytes - at).min(PIECE_BYTES);
            let zeros = vec![0; usize::try_from(piece).expect("a piece fits memory")];
            self.disk.write(&name, at, &zeros)?;
            at += piece;
        }
        Ok(())
    }

    /// Whether the active segment has space for a record of `bytes` and its closing record.
    fn fits_here(&self, bytes: usize) -> bool {
        let opening = if self.offset == 0 { EMPTY_BYTES } else { 0 };
        self.offset + (opening + bytes + EMPTY_BYTES) as u64 <= self.pool.tail().bytes
    }

    const fn fits_a_segment(&self, bytes: usize) -> bool {
        space_for(bytes) <= self.limits.segment_bytes
    }
}

/// Whether the directory holds any log record. An interrupted `create` leaves none.
fn was_written<F: Files>(files: &F) -> Result<bool, WalError> {
    let names = files.list().map_err(|error| WalError::of("", error))?;
    let is_used = |generation| {
        let mut header = [0; frame::HEADER_BYTES];
        let read = files.read_at(&segment_name(generation), 0, &mut header);
        read.is_ok() && frame::begins(&header, generation, 0)
    };
    let sealed = Seals::load(files).newest.is_some();
    Ok(sealed
        || names
            .iter()
            .filter_map(|name| generation_of(name))
            .any(is_used))
}

/// The segment size needed for a record of `bytes` plus the opening and closing records.
const fn space_for(bytes: usize) -> u64 {
    (bytes.next_multiple_of(frame::ALIGNMENT) + 2 * EMPTY_BYTES) as u64
}

fn put_entries(buffer: &mut Vec<u8>, write: &Write) {
    for entry in &*write.entries {
        record::put_entry(buffer, entry);
    }
}

/// Advances `after` past `write`, and returns the index of the last entry.
fn advance(after: &mut Position, write: &Write) -> Index {
    assert_eq!(write.seq, after.seq.next(), "writes are dense");
    assert!(
        write.hard_state.term >= after.hard_state.term,
        "term falls from {} to {}",
        after.hard_state.term,
        write.hard_state.term
    );
    if let Some(first) = write.entries.first() {
        assert!(
            first.id.index <= after.last.index.next(),
            "a gap from {} to {}",
            after.last,
            first.id
        );
    }
    for pair in write.entries.windows(2) {
        assert_eq!(
            pair[1].id.index,
            pair[0].id.index.next(),
            "entries are contiguous"
        );
    }
    after.seq = write.seq;
    after.hard_state = write.hard_state;
    after.last = write.entries.last().map_or(after.last, |entry| entry.id);
    after.last.index
}

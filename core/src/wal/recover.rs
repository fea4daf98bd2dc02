//! Reads and verifies the WAL without modifying it.
//!
//! Records are accepted in order while each is intact and chains to its predecessor. The remainder
//! is then scanned. An intact record of a later write proves that the missing data was once
//! durable, which means corruption; otherwise it is the torn tail of an unacknowledged write. If
//! read errors prevent this distinction, the log cannot be trusted.
//!
//! For example, if the record of write 7 is unreadable and that of write 8 is intact, write 7 was
//! synced before 8 began, and may have been acknowledged. If nothing shows a write after 6, write 7
//! was interrupted.
//!
//! A segment that has lost its closing record looks like the active one, and the next like a ready
//! one if its start cannot be read. The writer therefore seals the first write of each segment.
//! That seal can be lost too, and releases up to 0.4.0 did not write it. So without such a seal, an
//! unreadable start leaves a *doubt*: the log is probably complete, but nothing proves it.

use alloc::string::String;
use alloc::vec::Vec;

use super::error::WalError;
use super::files::Files;
use super::list::{LIST, List};
use super::record::{EMPTY_BYTES, Kind, Position, Record};
use super::seals::Seals;
use super::segment::{Cut, Listed, Live, SegmentImage};
use crate::ids::{Index, LogId, WriteSeq};
use crate::protocol::{Entry, HardState};

/// The contents of the log, as found by recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The entry just before `entries`, or zero if they start at index 1.
    pub start: LogId,
    /// The entries, contiguous.
    pub entries: Vec<Entry>,
    /// The term and vote of the newest known write, even if it lies beyond a corrupt record.
    pub hard_state: HardState,
    /// The newest known write.
    pub persisted: WriteSeq,
    /// Set after corruption found at this or an earlier start. The log must be repaired through
    /// this index before the member votes, campaigns or acknowledges. `entries` end below it.
    pub held: Option<Index>,
    /// Corruption of durable data found at this start.
    pub damage: Option<Damage>,
    /// The location of a torn write, which was never acknowledged.
    pub torn: Option<Torn>,
}

impl Recovered {
    /// Whether the log contains the entry `id` or starts right after it.
    #[must_use]
    pub(crate) fn contains(&self, id: LogId) -> bool {
        let mut ids = self.entries.iter().map(|entry| entry.id);
        self.start == id || ids.any(|entry| entry == id)
    }
}

/// A location where durable log data is corrupt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The file name.
    pub file: String,
    /// The byte offset in the file.
    pub offset: u64,
    /// The last log index according to the newest readable write.
    pub held: Index,
    /// A description of the corruption.
    pub what: &'static str,
}

/// The location of an incomplete write at the end of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Torn {
    /// The file name.
    pub file: String,
    /// The byte offset in the file.
    pub offset: u64,
}

#[derive(Debug)]
pub(super) struct Replayed {
    pub(super) recovered: Recovered,
    /// Never empty.
    pub(super) live: Vec<Live>,
    pub(super) ready: Vec<Listed>,
    /// Where the log ends in the last of `live`.
    pub(super) offset: u64,
    pub(super) unsynced: UnsyncedRecord,
    /// The position at the end of the log. After corruption, it reflects the newest known write.
    pub(super) position: Position,
    pub(super) seals: Seals,
    /// Whether the list has ready segments that are missing, truncated or unreadable.
    pub(super) stale: bool,
    pub(super) doubt: Option<WalError>,
}

/// A copy of the last write that recovery read. Its sync may have failed, in which case the page
/// cache can drop it at any time. The verified bytes are kept so that they can be written again.
#[derive(Debug, Default)]
pub(super) struct UnsyncedRecord {
    pub(super) generation: u64,
    /// The write's offset in the segment `generation`.
    pub(super) from: u64,
    /// Empty if the segment list already records the end of the log.
    pub(super) bytes: Vec<u8>,
}

pub(super) fn replay<F: Files>(files: &F, list: &List) -> Result<Replayed, WalError> {
    let seals = Seals::load(files);
    let mut log = Log::new(list);
    let (image, at) = read_segments(files, list, &mut log)?;

    // Reading stopped at the offset `at` in `image`. Search the rest of that segment and all later
    // ones for evidence of later writes.
    let segments_read = log.live.len();
    let mut later_writes = LaterWrites::new();
    later_writes.search(&image, at, log.position)?;
    let newest_in_last_segment = later_writes.newest;
    let mut ready = Vec::new();
    let mut stale = false;
    // The faults that could hide a segment's first write, in the segments after the newest write.
    let mut unreadable_start = None;
    let mut deleted_start = None;
    later_writes.skip(list.segments[segments_read - 1].cut);
    for listed in &list.segments[segments_read..] {
        let image = SegmentImage::read(files, listed)?;
        let known = later_writes.newest;
        later_writes.search(&image, 0, log.position)?;
        later_writes.skip(listed.cut);
        if later_writes.newest != known {
            unreadable_start = None;
            deleted_start = None;
        } else if image.missing || image.short {
            deleted_start = Some(image.lost_end());
        } else if let Some(at) = image.unread_at(0).or(image.unread_at(EMPTY_BYTES)) {
            unreadable_start = Some(image.damaged(at, "read error"));
        }
        if image.is_intact() {
            ready.push(*listed);
        } else {
            stale = true;
        }
    }
    if list.segments[segments_read - 1..]
        .iter()
        .any(|s| s.cut.is_some())
    {
        // Reading did not get past a cut. The repair target in the list belongs to that cut, but
        // `log` clears it if the records before the cut reach its index. Restore it.
        log.repair_target = list.held;
    }
    // The lost end of this segment may have held any number of writes, unless a later segment shows
    // that the log continued there.
    if (image.missing || image.short) && later_writes.newest == newest_in_last_segment {
        return Err(image.lost_end());
    }
    // An unreadable range where the log may continue could hide acknowledged writes. A seal does
    // not help, because it does not show whether writes followed it.
    if let Some(error) = later_writes.read_error {
        return Err(error);
    }
    let mut newest = later_writes.newest;
    if let Some(seal) = seals.newest
        && seal.seq > log.position.seq
    {
        // No readable record shows where the sealed write is. It may be at the lost start of a
        // later segment, followed by acknowledged writes.
        if let Some(error) = unreadable_start.clone().or(deleted_start)
            && newest.is_none_or(|newest| newest.seq < seal.seq)
        {
            return Err(error);
        }
        newest = newer(newest, seal);
    }

    let damage = newest.map(|newest| Damage {
        file: image.name.clone(),
        offset: at as u64,
        held: newest.last.index,
        what: if image.missing {
            "it is missing"
        } else {
            "a record that was durable is lost"
        },
    });
    let torn = (damage.is_none() && image.is_torn(at)).then(|| Torn {
        file: image.name.clone(),
        offset: at as u64,
    });
    if let Some(newest) = newest {
        log.abandon_lost_writes(newest);
        ready.clear();
    }
    let mut replayed = log.end(at, ready, seals, stale, damage, torn);
    // For a deleted segment, the seal must do. An operator who frees space tends to delete the
    // ready segment of every member, and no leader would be left to repair them.
    replayed.doubt = unreadable_start;
    Ok(replayed)
}

/// Reads segments until the log ends or breaks. Returns that segment and the offset in it.
fn read_segments<F: Files>(
    files: &F,
    list: &List,
    log: &mut Log,
) -> Result<(SegmentImage, usize), WalError> {
    for (number, listed) in list.segments.iter().enumerate() {
        log.enter(listed);
        let image = SegmentImage::read(files, listed)?;
        if let Some(at) = log.read(&image, listed.cut, list.held)? {
            let next = list.segments.get(number + 1);
            if listed.cut.is_some() || !log.continues_in(files, next)? {
                return Ok((image, at));
            }
        }
    }
    let what = "the log continues in an unlisted segment";
    Err(WalError::damaged(LIST, 0, what))
}

/// Evidence of writes beyond the point where sequential reading stopped.
#[derive(Debug)]
struct LaterWrites {
    newest: Option<Position>,
    /// Whether the write after that one would start where the next search begins.
    next_write_starts_here: bool,
    /// Set if the location of that next write is unreadable.
    read_error: Option<WalError>,
}

impl LaterWrites {
    const fn new() -> Self {
        Self {
            newest: None,
            next_write_starts_here: true,
            read_error: None,
        }
    }

    /// Scans a segment, from offset `from`, for writes later than `position`.
    fn search(
        &mut self,
        image: &SegmentImage,
        from: usize,
        position: Position,
    ) -> Result<(), WalError> {
        // `end` is the offset in this segment at which the write after the newest would begin. If
        // that place is unreadable, it could hide an acknowledged write.
        let mut end = core::mem::take(&mut self.next_write_starts_here).then_some(from);
        for found in image.records(from) {
            let (record, after) = found?;
            let seq = self.newest.map_or(position.seq, |newest| newest.seq);
            if record.after.seq > seq {
                self.newest = Some(record.after);
            }
            if self
                .newest
                .is_some_and(|newest| newest.seq == record.after.seq)
            {
                self.next_write_starts_here = record.kind == Kind::Close;
                end = Some(after);
            }
        }
        if let Some(end) = end {
            let unread = image
                .unread_at(end)
                .filter(|_| !self.next_write_starts_here);
            self.read_error = unread.map(|at| image.damaged(at, "read error"));
        }
        Ok(())
    }

    /// Accounts for a cut: an earlier start abandoned the rest of the segment for the next one.
    fn skip(&mut self, cut: Option<Cut>) {
        if let Some(Cut { then, .. }) = cut {
            self.newest = newer(self.newest, then);
            (self.next_write_starts_here, self.read_error) = (true, None);
        }
    }
}

fn newer(newest: Option<Position>, other: Position) -> Option<Position> {
    Some(newest.map_or(other, |newest| {
        if newest.seq < other.seq {
            other
        } else {
            newest
        }
    }))
}

/// The log as far as it has been read.
///
/// Invariant: `entries` are contiguous from the one after `start`, and the last of them, or
/// `start`, is `position.last`.
struct Log {
    start: LogId,
    entries: Vec<Entry>,
    position: Position,
    live: Vec<Live>,
    last_write: UnsyncedRecord,
    repair_target: Option<Index>,
}

impl Log {
    fn new(list: &List) -> Self {
        let mut log = Self {
            start: list.start.last,
            entries: Vec::new(),
            position: list.start,
            live: Vec::new(),
            last_write: UnsyncedRecord::default(),
            repair_target: list.held,
        };
        log.clear_repair_target_if_reached();
        log
    }

    fn enter(&mut self, listed: &Listed) {
        self.live.push(Live {
            listed: *listed,
            start: self.position,
            last: Index::ZERO,
        });
    }

    /// Replays the records of a segment. Returns the offset where they stop, or `None` if the log
    /// continues in the next segment.
    fn read(
        &mut self,
        image: &SegmentImage,
        cut: Option<Cut>,
        repair_target: Option<Index>,
    ) -> Result<Option<usize>, WalError> {
        let mut at = 0;
        let mut opened = false;
        loop {
            if let Some(cut) = cut
                && cut.at == at as u64
            {
                self.skip_abandoned_range(cut.then, repair_target)?;
                return Ok(None);
            }
            let Some((record, end)) = image.record(at)? else {
                // The opening record is redundant, so the log is intact without it.
                let skip = cut.is_some_and(|cut| cut.at == EMPTY_BYTES as u64);
                if at == 0 && (skip || image.record(EMPTY_BYTES)?.is_some()) {
                    at = EMPTY_BYTES;
                    continue;
                }
                return Ok(Some(at));
            };
            // Checksums cover offset and generation, and no offset is acknowledged twice with
            // different bytes, so an intact record normally follows its predecessor. The exception
            // is a lost write that the disk performs late, over newer data. The chain hash of the
            // next record exposes that.
            if record.before != self.position.chain {
                return Ok(Some(at));
            }
            // A segment's first batch was written together with the preceding `Open` record, so
            // keep both.
            if !opened {
                self.last_write.bytes.clear();
                self.last_write.generation = image.generation;
                self.last_write.from = at as u64;
            }
            self.last_write.bytes.extend(&image.bytes[at..end]);
            opened = record.kind == Kind::Open;
            match record.kind {
                Kind::Open => {}
                Kind::Batch => self
                    .apply_batch(&record)
                    .map_err(|what| image.damaged(at, what))?,
                Kind::Close => return Ok(None),
                Kind::Seal => return Err(image.damaged(at, "a seal in a segment")),
            }
            at = end;
        }
    }

    /// Whether `next` continues the log from the current position. If so, only the closing record
    /// of this segment is corrupt.
    fn continues_in<F: Files>(&self, files: &F, next: Option<&Listed>) -> Result<bool, WalError> {
        let Some(next) = next else { return Ok(false) };
        let image = SegmentImage::read(files, next)?;
        let first = match image.record(0)? {
            Some(opening) => Some(opening),
            None => image.record(EMPTY_BYTES)?,
        };
        Ok(first.is_some_and(|(record, _)| {
            record.before == self.position.chain && record.after.seq >= self.position.seq
        }))
    }

    /// Applies a batch record to the log. Fails if it cannot follow, despite its checksum and
    /// chain.
    fn apply_batch(&mut self, record: &Record<'_>) -> Result<(), &'static str> {
        if record.after.seq <= self.position.seq {
            return Err("duplicate write sequence number");
        }
        if record.after.hard_state.term < self.position.hard_state.term {
            return Err("term decreases");
        }
        for entry in record.entries()? {
            self.push(entry)?;
        }
        if record.after.last != self.last() {
            return Err("entries do not match the record header");
        }
        self.position = record.after;
        self.clear_repair_target_if_reached();
        Ok(())
    }

    fn push(&mut self, entry: Entry) -> Result<(), &'static str> {
        let index = entry.id.index;
        let live = self.live.last_mut().expect("a segment was entered");
        live.last = live.last.max(index);
        if index <= self.start.index {
            // The entry overwrites a trimmed part of the log, so it need not be kept either.
            self.entries.clear();
            self.start = entry.id;
            return Ok(());
        }
        if index.0 - 1 > self.last().index.0 {
            return Err("a gap between entries");
        }
        self.truncate(Index(index.0 - 1));
        if entry.id.term < self.last().term {
            return Err("entry from an outdated term");
        }
        self.entries.push(entry);
        Ok(())
    }

    fn truncate(&mut self, last: Index) {
        let keep = last.0.saturating_sub(self.start.index.0);
        self.entries
            .truncate(usize::try_from(keep).unwrap_or(usize::MAX));
    }

    fn skip_abandoned_range(
        &mut self,
        then: Position,
        repair_target: Option<Index>,
    ) -> Result<(), WalError> {
        if then.last.index <= self.start.index {
            // The log was cut back to an entry that has since been trimmed.
            self.entries.clear();
            self.start = then.last;
        }
        self.truncate(then.last.index);
        if self.last() != then.last {
            return Err(WalError::damaged(
                LIST,
                0,
                "truncation does not match the log",
            ));
        }
        self.position = then;
        self.last_write.bytes.clear();
        self.repair_target = repair_target;
        self.clear_repair_target_if_reached();
        Ok(())
    }

    /// Abandons the unreadable writes between the current position and `newest`.
    fn abandon_lost_writes(&mut self, newest: Position) {
        if newest.last.index <= self.start.index {
            // The lost writes overwrote all entries here and were trimmed, so no repair is needed.
            self.entries.clear();
            self.start = newest.last;
        } else if newest.last != self.position.last {
            self.repair_target = self.repair_target.max(Some(newest.last.index));
            // The lost writes may have overwritten entries that are still here. Keep the log
            // shorter than it was: then only a leader's append can complete the repair, and its
            // consistency check verifies all earlier entries.
            self.truncate(Index(newest.last.index.0 - 1));
        }
        self.position = Position {
            last: self.last(),
            ..newest
        };
        self.clear_repair_target_if_reached();
    }

    /// Clears the repair target once the log has regained its former length. Later truncations are
    /// ordinary Raft truncations.
    fn clear_repair_target_if_reached(&mut self) {
        self.repair_target = self
            .repair_target
            .filter(|&target| self.position.last.index < target);
    }

    fn last(&self) -> LogId {
        self.entries.last().map_or(self.start, |entry| entry.id)
    }

    fn end(
        self,
        at: usize,
        ready: Vec<Listed>,
        seals: Seals,
        stale: bool,
        damage: Option<Damage>,
        torn: Option<Torn>,
    ) -> Replayed {
        assert_eq!(self.position.last, self.last(), "the log lost its end");
        Replayed {
            recovered: Recovered {
                start: self.start,
                entries: self.entries,
                hard_state: self.position.hard_state,
                persisted: self.position.seq,
                held: self.repair_target,
                damage,
                torn,
            },
            live: self.live,
            ready,
            offset: at as u64,
            unsynced: self.last_write,
            position: self.position,
            seals,
            stale,
            doubt: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::ids::{Term, id};
    use crate::protocol::Payload;
    use crate::rng::Rng;
    use crate::time::ClusterTime;
    use crate::wal::segment::{first_generation, segment_name};
    use crate::wal::{MemoryFiles, Wal, WalLimits, frame, record};

    const LIMITS: WalLimits = WalLimits {
        segment_bytes: 1024,
        ready_segments: 1,
        spare_segments: 0,
    };

    fn position(seq: u64, term: u64, last: LogId, chain: u64) -> Position {
        Position {
            seq: WriteSeq(seq),
            hard_state: HardState {
                term: Term(term),
                vote: None,
            },
            last,
            chain,
        }
    }

    /// Recovers a new log whose segment holds `bodies` as frames with valid checksums.
    fn recover(bodies: &[Vec<u8>]) -> Result<Recovered, WalError> {
        let wal = Wal::create(MemoryFiles::new(), LIMITS, 0).expect("the disk has space");
        let mut files = wal.into_files();
        let mut segment = vec![0; EMPTY_BYTES];
        for body in bodies {
            frame::append(&mut segment, 1, body);
        }
        files
            .write_at(&segment_name(1), 0, &segment)
            .expect("the file exists");
        Wal::recover(files, LIMITS).map(|(_, recovered)| recovered)
    }

    /// Encodes a record that leaves the log at `after`. Returns its body and its chain hash.
    fn encode_record(kind: Kind, after: &Position, entries: &[LogId]) -> (Vec<u8>, u64) {
        let mut bytes = Vec::new();
        record::begin(&mut bytes);
        for &id in entries {
            let entry = Entry {
                id,
                stamp: ClusterTime::ZERO,
                payload: Payload::Empty,
            };
            record::put_entry(&mut bytes, &entry);
        }
        let count = u32::try_from(entries.len()).expect("the count is small");
        let length = bytes.len();
        let chain = record::finish(&mut bytes, 0, kind, after, count);
        (bytes[frame::HEADER_BYTES..length].to_vec(), chain)
    }

    /// Recovers a fixed batch and a second one with `entries`. `after` gets the first's chain hash.
    fn recover_two(after: fn(u64) -> Position, entries: &[LogId]) -> Result<Recovered, WalError> {
        let (first, chain) = encode_record(
            Kind::Batch,
            &position(1, 2, id(2, 2), 0),
            &[id(1, 1), id(2, 2)],
        );
        let (second, _) = encode_record(Kind::Batch, &after(chain), entries);
        recover(&[first, second])
    }

    fn refusal(result: Result<Recovered, WalError>) -> &'static str {
        match result {
            Err(WalError::Damaged { file, what, .. }) => {
                assert_eq!(file, segment_name(1));
                what
            }
            other => panic!("expected a corrupt segment: {other:?}"),
        }
    }

    #[test]
    fn a_later_batch_overwrites_entries() {
        let found = recover_two(|chain| position(2, 3, id(3, 2), chain), &[id(3, 2)]);
        let ids: Vec<_> = found
            .expect("the data is intact")
            .entries
            .iter()
            .map(|entry| entry.id)
            .collect();
        assert_eq!(ids, [id(1, 1), id(3, 2)]);
    }

    #[test]
    fn a_batch_that_cannot_follow_is_refused() {
        let gap = recover_two(|chain| position(2, 3, id(3, 4), chain), &[id(3, 4)]);
        assert_eq!(refusal(gap), "a gap between entries");
        let mismatch = recover_two(|chain| position(2, 3, id(3, 4), chain), &[id(3, 3)]);
        assert_eq!(refusal(mismatch), "entries do not match the record header");
        let old_entry = recover_two(|chain| position(2, 3, id(1, 3), chain), &[id(1, 3)]);
        assert_eq!(refusal(old_entry), "entry from an outdated term");
        let lower_term = recover_two(|chain| position(2, 1, id(2, 2), chain), &[]);
        assert_eq!(refusal(lower_term), "term decreases");
        let duplicate = recover_two(|chain| position(1, 2, id(2, 2), chain), &[]);
        assert_eq!(refusal(duplicate), "duplicate write sequence number");
        let huge_index = recover_two(
            |chain| position(2, 2, id(2, u64::MAX), chain),
            &[id(2, u64::MAX)],
        );
        assert_eq!(refusal(huge_index), "a gap between entries");
    }

    #[test]
    fn a_batch_that_does_not_chain_is_corruption() {
        let found = recover_two(|chain| position(2, 3, id(3, 2), chain ^ 1), &[id(3, 2)]);
        let found = found.expect("the records before it are readable");
        assert_eq!(found.damage.map(|damage| damage.held), Some(Index(2)));
        assert_eq!(found.held, Some(Index(2)));
        assert_eq!(
            (found.persisted, found.hard_state.term),
            (WriteSeq(2), Term(3))
        );
        // Entry 2 may have been overwritten by the lost write.
        assert_eq!(found.entries.len(), 1);
    }

    #[test]
    fn invalid_records_are_refused() {
        let (good, _) = encode_record(Kind::Batch, &position(1, 1, id(1, 1), 0), &[id(1, 1)]);
        let with_byte = |at: usize, value: u8| {
            let mut body = good.clone();
            body[at] = value;
            refusal(recover(&[body]))
        };
        assert_eq!(with_byte(0, 9), "record of an unknown kind");
        assert_eq!(with_byte(2, 2), "record of an unknown version");
        assert_eq!(with_byte(4, 0), "trailing bytes in a record");
        assert_eq!(with_byte(7, 255), "entry that is malformed");
        assert_eq!(with_byte(good.len() - 1, 77), "entry that is malformed");
        assert_eq!(refusal(recover(&[vec![1; 20]])), "short record");
        let (seal, _) = encode_record(Kind::Seal, &position(0, 0, LogId::ZERO, 0), &[]);
        assert_eq!(refusal(recover(&[seal])), "a seal in a segment");
    }

    /// A client value inside a torn write contains a forged record. The forgery works only if the
    /// client knew the offset and guessed the log's secret.
    #[test]
    fn records_cannot_be_forged_without_the_secret() {
        let is_parsed = |guess: u64| {
            let wal = Wal::create(MemoryFiles::new(), LIMITS, 7).expect("the disk has space");
            let mut files = wal.into_files();
            let (body, _) = encode_record(Kind::Batch, &position(9, 9, id(9, 9), 0), &[id(9, 9)]);
            let mut segment = vec![0; 2 * EMPTY_BYTES];
            frame::append(&mut segment, first_generation(guess), &body);
            let name = segment_name(first_generation(7));
            files.write_at(&name, 0, &segment).expect("the file exists");
            let (_, found) = Wal::recover(files, LIMITS).expect("a log is found");
            found.damage.is_some()
        };
        assert!(
            is_parsed(7),
            "recovery parses a record with the right secret"
        );
        assert!(!is_parsed(0) && !is_parsed(8));
    }

    #[test]
    fn arbitrary_records_never_panic() {
        for seed in 0..3000 {
            let mut rng = Rng::new(seed);
            let (mut good, _) =
                encode_record(Kind::Batch, &position(1, 1, id(1, 1), 0), &[id(1, 1)]);
            for _ in 0..=rng.below(3) {
                let at =
                    usize::try_from(rng.below(good.len() as u64)).expect("the offset fits usize");
                good[at] = rng.next_u64().to_le_bytes()[0] >> rng.below(8);
            }
            drop(recover(&[good.clone(), good]));
        }
    }
}

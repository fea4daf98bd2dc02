//! The retained part of the Raft log, held in memory.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use crate::ids::{Index, LogId, Term};
use crate::raft::{Entries, Entry};
use crate::time::ClusterTime;

/// The entries after `start`.
///
/// Invariants: indexes are contiguous from `start`; terms and stamps never decrease; `offsets` has
/// one more element than `entries`.
#[derive(Clone, Debug)]
pub(super) struct Log {
    start: LogId,
    start_stamp: ClusterTime,
    entries: VecDeque<Entry>,
    offsets: Offsets,
    /// The most recent batch, cached because the WAL and the peers usually need the same one.
    last_batch: Entries,
}

/// The running sum of the entries' weights, at `start` and after each entry.
#[derive(Clone)]
struct Offsets(VecDeque<u64>);

/// Omits the sums, because the simulator's exhaustive search compares states by their `Debug`
/// output.
impl fmt::Debug for Offsets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Offsets")
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct BatchLimits {
    /// A larger entry forms its own batch.
    pub(super) bytes_max: usize,
    pub(super) entries_max: usize,
}

impl Log {
    pub(super) fn new(start: LogId, start_stamp: ClusterTime, entries: Vec<Entry>) -> Self {
        let mut log = Self {
            start,
            start_stamp,
            entries: VecDeque::with_capacity(entries.len()),
            offsets: Offsets(VecDeque::from([0])),
            last_batch: Arc::default(),
        };
        for entry in entries {
            log.append(entry);
        }
        log
    }

    pub(super) fn append(&mut self, entry: Entry) {
        let last = self.last();
        assert_eq!(entry.id.index, last.index.next(), "a gap in the log");
        assert!(
            entry.id.term >= last.term,
            "terms fall: {} after {last}",
            entry.id
        );
        assert!(
            entry.stamp >= self.last_stamp(),
            "stamps fall: {} at {} after {}",
            entry.stamp,
            entry.id,
            self.last_stamp(),
        );
        let offset = self.offsets.0[self.entries.len()];
        self.offsets.0.push_back(offset + entry.weight() as u64);
        self.entries.push_back(entry);
    }

    /// Removes the entries from `from` on. There must be at least one.
    pub(super) fn truncate(&mut self, from: Index) {
        assert!(
            from > self.start.index,
            "truncating at {from}, before the log's start"
        );
        assert!(from <= self.last().index, "nothing to truncate at {from}");
        self.entries.truncate(self.start.offset(from));
        self.offsets.0.truncate(self.entries.len() + 1);
        // Invalidate the cache, because a faulty peer may send a different entry with the same ID.
        self.last_batch = Arc::default();
    }

    /// Trims the first entry, which must exist.
    pub(super) fn trim_first(&mut self) {
        let entry = self.entries.pop_front().expect("the log is not empty");
        self.offsets.0.pop_front();
        self.start = entry.id;
        self.start_stamp = entry.stamp;
        if !self.last_batch.is_empty() {
            self.last_batch = Arc::default();
        }
    }

    pub(super) fn restart(&mut self, start: LogId, stamp: ClusterTime) {
        *self = Self::new(start, stamp, Vec::new());
    }

    /// Returns the largest batch in `(after, through]` that starts right after `after` and fits the
    /// limits. It is empty only if the range is.
    pub(super) fn slice(&mut self, after: Index, through: Index, limits: BatchLimits) -> Entries {
        assert!(
            after >= self.start.index,
            "a slice from {after}, before the log's start"
        );
        assert!(
            through <= self.last().index,
            "a slice through {through}, past the end"
        );
        if after >= through {
            return Arc::default();
        }
        let begin = self.start.offset(after.next());
        let end = self.start.offset(through) + 1;
        let (base, bytes_max) = (self.offsets.0[begin], limits.bytes_max as u64);
        let offsets = self.offsets.0.range(begin + 1..=end);
        let fitting = offsets.take_while(|&offset| offset - base <= bytes_max);
        let range = begin..begin + fitting.take(limits.entries_max).count().max(1);
        // An ID identifies an entry (Raft §5.3), so batches with equal ends are equal.
        let ends = |batch: &[Entry]| Some((batch.first()?.id, batch.last()?.id));
        if ends(&self.last_batch) != Some((self.entries[begin].id, self.entries[range.end - 1].id))
        {
            self.last_batch = self.entries.range(range).cloned().collect();
        }
        self.last_batch.clone()
    }

    pub(super) fn start(&self) -> LogId {
        self.start
    }

    /// The first index in memory, or the next index if the log is empty.
    pub(super) fn first(&self) -> Index {
        self.start.index.next()
    }

    pub(super) fn last(&self) -> LogId {
        self.entries.back().map_or(self.start, |entry| entry.id)
    }

    pub(super) fn last_stamp(&self) -> ClusterTime {
        self.entries
            .back()
            .map_or(self.start_stamp, |entry| entry.stamp)
    }

    pub(super) fn bytes(&self) -> usize {
        self.weight(self.start.index, self.last().index)
    }

    pub(super) fn get(&self, index: Index) -> Option<&Entry> {
        (index > self.start.index && index <= self.last().index)
            .then(|| &self.entries[self.start.offset(index)])
    }

    pub(super) fn id_at(&self, index: Index) -> Option<LogId> {
        if index == self.start.index {
            Some(self.start)
        } else {
            self.get(index).map(|entry| entry.id)
        }
    }

    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        self.id_at(index).map(|id| id.term)
    }

    pub(super) fn stamp_at(&self, index: Index) -> Option<ClusterTime> {
        if index == self.start.index {
            Some(self.start_stamp)
        } else {
            self.get(index).map(|entry| entry.stamp)
        }
    }

    /// Returns the last entry whose index and term are both at most those of `limit`, or `None` if
    /// it precedes `start`.
    ///
    /// Another log that contains `limit` cannot match this one between the result and `limit`.
    /// Backtracking therefore takes one probe per term instead of one per entry (Raft §5.3, end).
    pub(super) fn last_possible_match(&self, limit: LogId) -> Option<LogId> {
        if limit.index < self.start.index || limit.term < self.start.term {
            return None;
        }
        let older = self
            .entries
            .partition_point(|entry| entry.id.term <= limit.term);
        let within = self
            .entries
            .partition_point(|entry| entry.id.index <= limit.index);
        match older.min(within).checked_sub(1) {
            Some(offset) => Some(self.entries[offset].id),
            None => Some(self.start),
        }
    }

    /// Whether those entries in `(after, through]` that are in memory weigh at most `most`.
    pub(super) fn fits_in_bytes(&self, after: Index, through: Index, most: usize) -> bool {
        self.weight(after.max(self.start.index), through.min(self.last().index)) <= most
    }

    /// The weight of the entries in `(after, through]`, in O(1).
    pub(super) fn weight(&self, after: Index, through: Index) -> usize {
        assert!(after >= self.start.index && through <= self.last().index);
        if after >= through {
            return 0;
        }
        let (first, last) = (self.start.offset(after.next()), self.start.offset(through));
        let bytes = self.offsets.0[last + 1] - self.offsets.0[first];
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }
}

impl LogId {
    fn offset(self, index: Index) -> usize {
        assert!(index > self.index, "{index} is not after {self}");
        usize::try_from(index.0 - self.index.0 - 1).expect("as many entries as fit in memory")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::id;
    use crate::raft::Payload;
    use crate::rng::Rng;

    const UNLIMITED: BatchLimits = BatchLimits {
        bytes_max: usize::MAX,
        entries_max: usize::MAX,
    };

    fn entry(index: u64, term: u64) -> Entry {
        Entry {
            id: id(term, index),
            stamp: ClusterTime(index),
            payload: Payload::Empty,
        }
    }

    #[test]
    fn behaves_like_a_vector() {
        let mut rng = Rng::new(3);
        for _ in 0..200 {
            let mut log = Log::new(LogId::ZERO, ClusterTime::ZERO, Vec::new());
            let mut model: Vec<LogId> = Vec::from([LogId::ZERO]);
            let (mut trimmed, mut term) = (0_usize, 1);
            for _ in 0..60 {
                term += rng.below(4) / 3;
                let last = model.len() - 1;
                match rng.below(6) {
                    0 if last > trimmed => {
                        let from = trimmed + 1 + random_below(&mut rng, last - trimmed);
                        log.truncate(Index(from as u64));
                        model.truncate(from);
                    }
                    1 => {
                        let keep = trimmed + random_below(&mut rng, last - trimmed + 1);
                        (trimmed..keep).for_each(|_| log.trim_first());
                        trimmed = keep;
                    }
                    _ => {
                        let next = entry(last as u64 + 1, term);
                        model.push(next.id);
                        log.append(next);
                    }
                }
                assert_matches_model(&mut log, &model, trimmed, &mut rng);
            }
        }
    }

    fn random_below(rng: &mut Rng, bound: usize) -> usize {
        usize::try_from(rng.below(bound as u64)).unwrap()
    }

    fn assert_matches_model(log: &mut Log, model: &[LogId], trimmed: usize, rng: &mut Rng) {
        let last = model.len() - 1;
        assert_eq!(log.last(), model[last]);
        assert_eq!(log.start(), model[trimmed]);
        assert_eq!(log.bytes(), (last - trimmed) * entry(1, 1).weight());
        for (position, &id) in model.iter().enumerate() {
            let expected = (position >= trimmed).then_some(id.term);
            assert_eq!(log.term_at(Index(position as u64)), expected);
        }
        assert_eq!(log.term_at(Index(last as u64 + 1)), None);

        let after = trimmed + random_below(rng, last - trimmed + 1);
        let through = trimmed + random_below(rng, last - trimmed + 1);
        let slice = log.slice(Index(after as u64), Index(through as u64), UNLIMITED);
        let expected = model.get(after + 1..=through).unwrap_or(&[]);
        let weight = log.weight(Index(after as u64), Index(through as u64));
        assert_eq!(weight, slice.iter().map(Entry::weight).sum());
        assert!(
            slice
                .iter()
                .map(|entry| entry.id)
                .eq(expected.iter().copied())
        );

        let index = rng.below(last as u64 + 3);
        let limit = id(rng.below(20), index);
        let expected = model[trimmed..]
            .iter()
            .rfind(|id| id.index <= limit.index && id.term <= limit.term);
        assert_eq!(log.last_possible_match(limit), expected.copied());
    }

    #[test]
    fn a_batch_respects_its_limits_but_has_at_least_one_entry() {
        let entries = (1..=9).map(|index| entry(index, 1)).collect();
        let mut log = Log::new(LogId::ZERO, ClusterTime::ZERO, entries);
        let weight = entry(1, 1).weight();
        for (bytes_max, entries_max, expected) in [
            (1, 9, 1),
            (3 * weight, 9, 3),
            (3 * weight + 1, 9, 3),
            (usize::MAX, 4, 4),
        ] {
            let limits = BatchLimits {
                bytes_max,
                entries_max,
            };
            assert_eq!(log.slice(Index(2), Index(9), limits).len(), expected);
        }
    }

    #[test]
    fn equal_batches_share_one_allocation_and_others_do_not() {
        let entries = (1..=4).map(|index| entry(index, 1)).collect();
        let mut log = Log::new(LogId::ZERO, ClusterTime::ZERO, entries);
        let first = log.slice(Index(1), Index(4), UNLIMITED);
        assert!(Arc::ptr_eq(
            &first,
            &log.slice(Index(1), Index(4), UNLIMITED)
        ));
        log.truncate(Index(4));
        let other = Entry {
            stamp: ClusterTime(9),
            ..entry(4, 1)
        };
        log.append(other.clone());
        assert_eq!(log.slice(Index(1), Index(4), UNLIMITED)[2], other);
    }

    #[test]
    #[should_panic(expected = "terms fall")]
    fn appending_a_lower_term_panics() {
        let mut log = Log::new(id(3, 3), ClusterTime(3), Vec::new());
        log.append(entry(4, 2));
    }

    #[test]
    #[should_panic(expected = "stamps fall")]
    fn appending_an_earlier_stamp_panics() {
        let mut log = Log::new(id(3, 3), ClusterTime(9), Vec::new());
        log.append(entry(4, 3));
    }
}

//! A simple model of the write-ahead log.

use quorate_core::raft::Entry;
use quorate_core::wal::Recovered;
use quorate_core::{HardState, Index, LogId, Write, WriteSeq};

/// The contents of a log after some write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Log {
    /// The entry before the first one in `entries`.
    pub start: LogId,
    /// The entries, without gaps.
    pub entries: Vec<Entry>,
    /// The term and vote of the last write.
    pub hard_state: HardState,
    /// The number of the last write.
    pub seq: WriteSeq,
    /// After corruption, the highest index that the log once held. Cleared when the log reaches it
    /// again.
    pub repair_target: Option<Index>,
}

impl Log {
    /// The ID of the last entry.
    #[must_use]
    pub fn last(&self) -> LogId {
        self.entries.last().map_or(self.start, |entry| entry.id)
    }

    /// Applies a write, whose entries replace those at and after their first index.
    ///
    /// # Panics
    /// Panics if the write would leave a gap in the log.
    pub fn apply(&mut self, write: &Write) {
        self.seq = write.seq;
        self.hard_state = write.hard_state;
        if let Some(first) = write.entries.first() {
            self.truncate(first.id.index);
            assert_eq!(
                first.id.index,
                self.last().index.next(),
                "the log must have no gap"
            );
        }
        self.entries.extend_from_slice(&write.entries);
        let end = self.last().index;
        self.repair_target = self.repair_target.filter(|&target| end < target);
    }

    /// The next write without entries. It *seals* the log, so that recovery can tell the loss of
    /// the previous write from a torn one.
    #[must_use]
    pub fn seal_write(&self) -> Write {
        Write {
            seq: self.seq.next(),
            hard_state: self.hard_state,
            entries: [].into(),
            install: None,
        }
    }

    /// Drops all entries, and continues after a snapshot that ends at `start`.
    pub fn reset(&mut self, start: LogId) {
        self.entries.clear();
        self.start = start;
    }

    /// Drops the entries below `index`.
    pub fn trim(&mut self, index: Index) {
        let count = self.count_below(index);
        if let Some(last) = self.entries.drain(..count).next_back() {
            self.start = last.id;
        }
    }

    /// Loses the entries after `index`, in a way that recovery detects.
    pub fn corrupt_after(&mut self, index: Index) {
        let last = self.last().index;
        self.truncate(index.next());
        if self.last().index < last {
            self.repair_target = self.repair_target.max(Some(last));
        }
    }

    /// The entries after `id`, if the log has that entry.
    #[must_use]
    pub fn entries_after(&self, id: LogId) -> Option<&[Entry]> {
        let (through, after) = self.entries.split_at(self.count_below(id.index.next()));
        (through.last().map_or(self.start, |entry| entry.id) == id).then_some(after)
    }

    /// Whether `recovered` equals this log, apart from trimmed entries.
    #[must_use]
    pub fn matches(&self, recovered: &Recovered) -> bool {
        self.has_same_last_write(recovered)
            && self.entries_after(recovered.start) == Some(&recovered.entries)
    }

    /// Whether `recovered` has the same last write.
    #[must_use]
    pub fn has_same_last_write(&self, recovered: &Recovered) -> bool {
        recovered.hard_state == self.hard_state && recovered.persisted == self.seq
    }

    /// Whether the log in `recovered` is a prefix of this one.
    #[must_use]
    pub fn has_prefix(&self, recovered: &Recovered) -> bool {
        let after = self.entries_after(recovered.start);
        after.is_some_and(|entries| entries.starts_with(&recovered.entries))
    }

    fn truncate(&mut self, from: Index) {
        self.entries.truncate(self.count_below(from));
    }

    fn count_below(&self, index: Index) -> usize {
        self.entries.partition_point(|entry| entry.id.index < index)
    }
}

impl From<Recovered> for Log {
    fn from(recovered: Recovered) -> Self {
        Self {
            start: recovered.start,
            entries: recovered.entries,
            hard_state: recovered.hard_state,
            seq: recovered.persisted,
            repair_target: recovered.held,
        }
    }
}

//! A simple reference model of the WAL's contents.

use arbitrary::Arbitrary;
use quorate_core::raft::{Entry, Payload};
use quorate_core::store::{Command, Content, Operation, Path, Put, When};
use quorate_core::wal::Recovered;
use quorate_core::{ClusterTime, HardState, Index, LogId, NodeId, Write, WriteSeq};

/// The contents of the log after some write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Model {
    start: LogId,
    entries: Vec<Entry>,
    hard_state: HardState,
    pub(super) seq: WriteSeq,
    /// After corruption, the highest index that the log once held. Cleared when the log reaches it
    /// again.
    pub(super) repair_target: Option<Index>,
}

/// The parameters of a write, relative to the current log.
#[derive(Clone, Debug, Arbitrary)]
pub(super) struct WriteSpec {
    /// Selects by how much the term rises first.
    term_increase: u8,
    vote: Option<u8>,
    /// Selects how many of the last entries are overwritten.
    overwrites: u8,
    /// The size of each entry's value.
    entries: [Option<u8>; 3],
}

impl WriteSpec {
    /// A write that is larger than most fuzzed segments.
    pub(super) const fn large() -> Self {
        Self {
            term_increase: 0,
            vote: None,
            overwrites: 0,
            entries: [Some(255); 3],
        }
    }
}

impl Model {
    pub(super) fn last(&self) -> LogId {
        self.entries.last().map_or(self.start, |entry| entry.id)
    }

    /// Applies and returns the write that `spec` describes.
    pub(super) fn write(&mut self, spec: &WriteSpec) -> Write {
        let mut hard_state = self.hard_state;
        // Term 0 has no entries.
        let leaves_term_0 = u64::from(hard_state.term.0 == 0);
        let overwrites = usize::from(spec.overwrites % 4).min(self.entries.len());
        // Only entries of a later term may overwrite others.
        let increase =
            u64::from(spec.term_increase % 3) + leaves_term_0 + u64::from(overwrites > 0);
        if increase > 0 {
            hard_state.term.0 += increase;
            hard_state.vote = spec.vote.map(|vote| NodeId(vote.into()));
        }
        let lengths: Vec<u8> = spec.entries.iter().flatten().copied().collect();
        if !lengths.is_empty() {
            self.entries.truncate(self.entries.len() - overwrites);
        }
        let mut entries = Vec::new();
        for length in lengths {
            let before = entries.last().map_or(self.last(), |entry: &Entry| entry.id);
            let id = LogId {
                term: hard_state.term,
                index: before.index.next(),
            };
            entries.push(entry(id, length));
        }
        self.entries.extend_from_slice(&entries);
        self.hard_state = hard_state;
        let end = self.last().index;
        self.repair_target = self.repair_target.filter(|&target| end < target);
        self.next_write(entries)
    }

    /// Applies and returns a seal: an empty write that records where the log ends.
    pub(super) fn seal(&mut self) -> Write {
        self.next_write(Vec::new())
    }

    fn next_write(&mut self, entries: Vec<Entry>) -> Write {
        self.seq = self.seq.next();
        Write {
            seq: self.seq,
            hard_state: self.hard_state,
            entries: entries.into(),
            install: None,
        }
    }

    /// This state after a snapshot through `start` has replaced all entries.
    pub(super) fn after_snapshot(&self, start: LogId) -> Self {
        Self {
            start,
            entries: Vec::new(),
            ..self.clone()
        }
    }

    /// Whether `recovered` equals this model, apart from trimmed entries.
    pub(super) fn matches(&self, recovered: &Recovered) -> bool {
        self.has_same_last_write(recovered)
            && self.entries_after(recovered.start) == Some(&recovered.entries)
    }

    /// Whether `recovered` has the same last write.
    pub(super) fn has_same_last_write(&self, recovered: &Recovered) -> bool {
        recovered.hard_state == self.hard_state && recovered.persisted == self.seq
    }

    /// Whether the log in `recovered` is a prefix of this one.
    pub(super) fn has_prefix(&self, recovered: &Recovered) -> bool {
        let after = self.entries_after(recovered.start);
        after.is_some_and(|entries| entries.starts_with(&recovered.entries))
    }

    /// The entries after `id`, if the log has that entry.
    pub(super) fn entries_after(&self, id: LogId) -> Option<&[Entry]> {
        if id == self.start {
            return Some(&self.entries);
        }
        let position = self.entries.iter().position(|entry| entry.id == id)?;
        Some(&self.entries[position + 1..])
    }
}

impl From<Recovered> for Model {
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

/// An entry with a value of `length` bytes. Lengths 0 and 1 select other payloads.
fn entry(id: LogId, length: u8) -> Entry {
    let payload = match length {
        0 => Payload::Empty,
        1 => Payload::Expire {
            limit: 1,
            until: ClusterTime(9),
        },
        _ => {
            let put = Put {
                path: Path::root().child(b"key"),
                content: Content::Value(vec![length; length.into()].into()),
                when: When::Always,
                ttl: None,
            };
            let command = Command {
                client: None,
                admitted: None,
                operation: Operation::Put(put),
            };
            Payload::Command(command.into())
        }
    };
    Entry {
        id,
        stamp: ClusterTime(id.index.0),
        payload,
    }
}

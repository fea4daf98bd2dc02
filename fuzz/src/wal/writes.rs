//! Fuzzed writes to the WAL.

use arbitrary::Arbitrary;
use quorate_core::raft::{Entry, Payload};
use quorate_core::store::{Command, Content, Operation, Path, Put, When};
use quorate_core::{ClusterTime, Index, LogId, NodeId, Write};
use quorate_core_testing::Log;

#[derive(Clone, Debug, Arbitrary)]
pub(super) struct WriteSpec {
    /// Selects by how much the term rises first.
    term_increase: u8,
    vote: Option<u8>,
    /// Selects how many of the last entries are overwritten.
    overwrites: u8,
    /// Up to three entries, each given by the size of its value.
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

    pub(super) fn apply(&self, log: &mut Log) -> Write {
        let mut hard_state = log.hard_state;
        // Term 0 has no entries.
        let leaves_term_0 = u64::from(hard_state.term.0 == 0);
        let overwrites = usize::from(self.overwrites % 4).min(log.entries.len());
        // Only entries of a later term may overwrite others.
        let increase =
            u64::from(self.term_increase % 3) + leaves_term_0 + u64::from(overwrites > 0);
        if increase > 0 {
            hard_state.term.0 += increase;
            hard_state.vote = self.vote.map(|vote| NodeId(vote.into()));
        }
        let indexes = (log.last().index.0 + 1 - overwrites as u64..).map(Index);
        let ids = indexes.map(|index| LogId {
            term: hard_state.term,
            index,
        });
        let lengths = self.entries.iter().flatten();
        let write = Write {
            seq: log.seq.next(),
            hard_state,
            entries: ids
                .zip(lengths)
                .map(|(id, &length)| entry(id, length))
                .collect(),
            install: None,
        };
        log.apply(&write);
        write
    }
}

/// Applies a seal to `log`, and returns it.
pub(super) fn seal(log: &mut Log) -> Write {
    let write = log.seal_write();
    log.apply(&write);
    write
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

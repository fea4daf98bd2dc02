//! The list of all committed entries, against which the checkers compare each member.

use quorate_core::raft::{Entry, Payload};
use quorate_core::{ClusterTime, Index, LogId, Term};

use crate::env::clock::Time;

/// A committed entry, with what only the simulator knows about it.
#[derive(Clone, Debug)]
pub(crate) struct Committed {
    /// The entry's term and index.
    pub id: LogId,
    /// The hash of all entries through this one.
    pub chain: u128,
    /// The cluster time that its leader assigned.
    pub stamp: ClusterTime,
    /// The entry's content.
    pub payload: Payload,
    /// The true time at which its leader appended it.
    pub stamped: Time,
    /// The term of the first node that knew it to be committed.
    pub committed_in: Term,
    /// The true time at which the first node knew it to be committed.
    pub committed: Time,
}

impl Committed {
    /// The entry as it appears in the logs.
    #[must_use]
    pub(crate) fn entry(&self) -> Entry {
        Entry {
            id: self.id,
            stamp: self.stamp,
            payload: self.payload.clone(),
        }
    }
}

/// All committed entries from index 1 on, without gaps. Append-only.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    entries: Vec<Committed>,
}

impl Ledger {
    /// Appends the next entry.
    ///
    /// # Panics
    /// Panics if the entry would leave a gap or repeat an index.
    pub(crate) fn push(&mut self, entry: Committed) {
        assert_eq!(entry.id.index, self.last().next(), "a gap in the ledger");
        self.entries.push(entry);
    }

    /// The last index.
    #[must_use]
    pub const fn last(&self) -> Index {
        Index(self.entries.len() as u64)
    }

    /// The entry at `index`, once committed.
    #[must_use]
    pub(crate) fn get(&self, index: Index) -> Option<&Committed> {
        let position = usize::try_from(index.0.checked_sub(1)?).ok()?;
        self.entries.get(position)
    }

    /// The hash of all entries through `index`, or zero for the empty log.
    #[must_use]
    pub fn chain(&self, index: Index) -> Option<u128> {
        if index == Index::ZERO {
            return Some(0);
        }
        self.get(index).map(|entry| entry.chain)
    }

    /// The last index committed before `term`, which that term's leader must hold (Raft §5.4).
    #[must_use]
    pub(crate) fn last_before(&self, term: Term) -> Index {
        let after = self
            .entries
            .partition_point(|entry| entry.committed_in < term);
        Index(after as u64)
    }

    /// All entries, for binary searches. Terms, stamps and commit times never decrease.
    pub(crate) fn entries(&self) -> &[Committed] {
        &self.entries
    }

    /// All entries.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &Committed> {
        self.entries.iter()
    }
}

/// The hash of the log through `entry`, given that of the log before it.
#[must_use]
pub(crate) fn chain_hash(before: u128, entry: &Entry) -> u128 {
    let bytes = Vec::with_capacity(entry.weight());
    let bytes = postcard::to_extend(entry, bytes).expect("an entry encodes");
    let seed = xxhash_rust::xxh3::xxh3_64(&before.to_le_bytes());
    xxhash_rust::xxh3::xxh3_128_with_seed(&bytes, seed)
}

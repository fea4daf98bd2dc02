//! The format of WAL records.
//!
//! ```text
//! kind: u8 | voted: u8 | version: u16 | entries: u32
//! | sequence: u64 | term: u64 | vote: u64 | last term: u64 | last index: u64 | chain: u64
//! | the entries, postcard
//! ```
//!
//! Every record repeats the term, vote and last entry ID, so any surviving record provides them.
//! `voted` is whether `vote` is set. `chain` is the hash of all earlier batches, which links each
//! record to its predecessor.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::frame;
use crate::encoding;
use crate::ids::{Index, LogId, NodeId, Term, WriteSeq};
use crate::protocol::{Entry, HardState};

pub(super) const VERSION: u16 = 1;

const FIXED_BYTES: usize = 56;

pub(super) const EMPTY_BYTES: usize = frame::HEADER_BYTES + FIXED_BYTES;

const _: () = assert!(EMPTY_BYTES.is_multiple_of(frame::ALIGNMENT));

/// The state of the log at one point: its last write, term, vote, last entry and chain hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) seq: WriteSeq,
    pub(super) hard_state: HardState,
    pub(super) last: LogId,
    /// A hash chained over all batches so far, which exposes a lost write in the middle.
    pub(super) chain: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Open,
    Batch,
    /// The end of a segment. It is durable before the next segment is written to.
    Close,
    /// Only in the seal file: the log was durable up to this position.
    Seal,
}

#[derive(Clone, Debug)]
pub(super) struct Record<'a> {
    pub(super) kind: Kind,
    /// The chain hash before this record.
    pub(super) before: u64,
    pub(super) after: Position,
    entry_count: u32,
    entries: &'a [u8],
}

/// Starts a record at the end of `buffer` and returns its offset. Add entries with [`put_entry`].
pub(super) fn begin(buffer: &mut Vec<u8>) -> usize {
    let at = frame::begin(buffer);
    buffer.extend_from_slice(&[0; FIXED_BYTES]);
    at
}

pub(super) fn put_entry(buffer: &mut Vec<u8>, entry: &Entry) {
    encoding::put(buffer, entry);
}

/// Completes the record at `at`, except for the checksum that [`frame::stamp`] adds. `after.chain`
/// must be the chain hash before the record. Returns the chain hash after it.
pub(super) fn finish(
    buffer: &mut Vec<u8>,
    at: usize,
    kind: Kind,
    after: &Position,
    entry_count: u32,
) -> u64 {
    let mut fixed = [0; FIXED_BYTES];
    fixed[0] = match kind {
        Kind::Open => 0,
        Kind::Batch => 1,
        Kind::Close => 2,
        Kind::Seal => 3,
    };
    fixed[1] = u8::from(after.hard_state.vote.is_some());
    fixed[2..4].copy_from_slice(&VERSION.to_le_bytes());
    fixed[4..8].copy_from_slice(&entry_count.to_le_bytes());
    let words = [
        after.seq.0,
        after.hard_state.term.0,
        after.hard_state.vote.map_or(0, |node| node.0),
        after.last.term.0,
        after.last.index.0,
        after.chain,
    ];
    for (to, word) in fixed[8..].chunks_exact_mut(8).zip(words) {
        to.copy_from_slice(&word.to_le_bytes());
    }
    let body = at + frame::HEADER_BYTES;
    buffer[body..body + FIXED_BYTES].copy_from_slice(&fixed);
    let chain = chain_after(kind, after.chain, &buffer[body..]);
    frame::pad(buffer, at);
    chain
}

/// Encodes a record without entries, to be written at `offset` of the file `owner`, such as a
/// segment's number. The checksum covers both.
pub(super) fn empty(kind: Kind, at: &Position, owner: u64, offset: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(EMPTY_BYTES);
    begin(&mut bytes);
    finish(&mut bytes, 0, kind, at, 0);
    frame::stamp(&mut bytes, owner, offset);
    bytes
}

impl<'a> Record<'a> {
    /// Decodes the record in a frame body. Its checksum matched, so an error means that a newer or
    /// faulty program wrote it.
    pub(super) fn decode(body: &'a [u8]) -> Result<Self, &'static str> {
        let (fixed, entries) = body.split_at_checked(FIXED_BYTES).ok_or("short record")?;
        let kind = match fixed[0] {
            0 => Kind::Open,
            1 => Kind::Batch,
            2 => Kind::Close,
            3 => Kind::Seal,
            _ => return Err("record of an unknown kind"),
        };
        if u16::from_le_bytes([fixed[2], fixed[3]]) != VERSION {
            return Err("record of an unknown version");
        }
        let entry_count = u32::from_le_bytes([fixed[4], fixed[5], fixed[6], fixed[7]]);
        // The 64-bit fields after the first eight bytes, in the order of `words` in `finish`.
        let word = |number: usize| {
            let bytes = &fixed[8 * (number + 1)..8 * (number + 2)];
            u64::from_le_bytes(bytes.try_into().expect("the slice has eight bytes"))
        };
        let before = word(5);
        let after = Position {
            seq: WriteSeq(word(0)),
            hard_state: HardState {
                term: Term(word(1)),
                vote: (fixed[1] != 0).then(|| NodeId(word(2))),
            },
            last: LogId {
                term: Term(word(3)),
                index: Index(word(4)),
            },
            chain: chain_after(kind, before, body),
        };
        Ok(Self {
            kind,
            before,
            after,
            entry_count,
            entries,
        })
    }

    /// Decodes the entries in write order. An entry whose index is not above its predecessor's
    /// overwrites the log from that index on.
    pub(super) fn entries(&self) -> Result<Vec<Entry>, &'static str> {
        let mut entries = Vec::new();
        let mut rest = self.entries;
        for _ in 0..self.entry_count {
            let (entry, more) =
                encoding::take_prefix(rest).map_err(|_| "entry that is malformed")?;
            entries.push(entry);
            rest = more;
        }
        if rest.is_empty() {
            Ok(entries)
        } else {
            Err("trailing bytes in a record")
        }
    }
}

/// Only batches advance the chain. The other records carry no new information, so corruption of one
/// of them loses nothing.
fn chain_after(kind: Kind, before: u64, body: &[u8]) -> u64 {
    match kind {
        Kind::Batch => xxh3_64_with_seed(body, before),
        Kind::Open | Kind::Close | Kind::Seal => before,
    }
}

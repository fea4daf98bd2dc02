//! Applied log entries in the form that members retain, and that a continuous backup stores.

use std::io::{self, Read};
use std::time::{SystemTime, UNIX_EPOCH};

use quorate_core::raft::Entry;
use quorate_core::store::Store;
use quorate_core::{Index, Instant, Replica};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A *frame* is an encoded batch. Its header has the body's length (4 bytes), the last log index
/// (8) and a checksum (8), all little-endian. The index seeds the checksum, and so is covered too.
const HEADER_BYTES: usize = 20;

/// Far above what a member applies in one round. Bounds what a corrupt length can allocate.
const BODY_BYTES_MAX: u64 = 1 << 30;

/// Identifies a log entry. The stamp, its cluster time, tells apart two logs that reused a term and
/// an index, as after a lone member's directory was replaced by an older copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    /// The entry's index in the Raft log.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// Its cluster time.
    pub stamp: u64,
}

impl LogPosition {
    /// Creates a position.
    #[must_use]
    pub const fn new(index: u64, term: u64, stamp: u64) -> Self {
        Self { index, term, stamp }
    }

    /// The last entry that `store` has applied.
    #[must_use]
    pub const fn applied(store: &Store) -> Self {
        let id = store.applied();
        Self::new(id.index.0, id.term.0, store.clock().0)
    }

    /// The position of `entry`.
    #[must_use]
    pub const fn of(entry: &Entry) -> Self {
        Self::new(entry.id.index.0, entry.id.term.0, entry.stamp.0)
    }
}

/// Consecutive committed entries, and a summary of the state after them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogBatch {
    /// The entry before the first one.
    pub after: LogPosition,
    /// The entries without secrets, each with its approximate Unix time in milliseconds.
    pub entries: Vec<(u64, Entry)>,
    /// The v2 index after the last entry.
    pub v2_index: u64,
    /// The v3 revision after the last entry.
    pub revision: i64,
    /// [`Store::redacted_hash`] after the last entry, in some batches.
    pub hash: Option<u128>,
}

impl LogBatch {
    /// The entries that `replica` has applied since `after`; `None` if its log lacks some.
    #[must_use]
    pub fn applied(
        replica: &Replica,
        now: Instant,
        wall_clock: SystemTime,
        after: LogPosition,
    ) -> Option<Self> {
        let (store, raft) = (replica.store(), replica.raft());
        let cluster_time = raft.cluster_time(now);
        let entries = (after.index..store.applied().index.0).map(|before| {
            let entry = raft.entry(Index(before + 1))?;
            // The entry's time is now minus its age in cluster time, the clock of the stamps. That
            // clock never runs fast, so the age is never too high, and the result is never earlier
            // than the true time.
            let time = wall_clock.checked_sub(cluster_time.since(entry.stamp));
            Some((time.map_or(0, unix_millis), entry.redacted()))
        });
        Some(Self {
            after,
            entries: entries.collect::<Option<_>>()?,
            v2_index: store.revision().0,
            revision: store.v3_revision(),
            hash: None,
        })
    }

    /// The position of the last entry.
    #[must_use]
    pub fn last(&self) -> LogPosition {
        let last = self.entries.last();
        last.map_or(self.after, |(_, entry)| LogPosition::of(entry))
    }

    /// Drops the entries up to `position`, and returns whether the rest directly follows that
    /// position.
    #[must_use]
    pub fn skip_to(&mut self, position: LogPosition) -> bool {
        let entries = &mut self.entries;
        let known = entries.partition_point(|(_, entry)| entry.id.index.0 <= position.index);
        if let Some((_, entry)) = entries.drain(..known).next_back() {
            self.after = LogPosition::of(&entry);
        }
        self.after == position
    }

    /// Appends this batch as a frame.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend([0; HEADER_BYTES]);
        *out = postcard::to_extend(self, std::mem::take(out)).expect("plain data encodes");
        let (header, body) = out[start..].split_at_mut(HEADER_BYTES);
        let (length, last) = (u32::try_from(body.len()), self.last().index);
        header[..4].copy_from_slice(&length.unwrap_or(u32::MAX).to_le_bytes());
        header[4..12].copy_from_slice(&last.to_le_bytes());
        header[12..].copy_from_slice(&xxh3_64_with_seed(body, last).to_le_bytes());
    }

    /// Reads the next frame; `None` at the end of the input.
    ///
    /// # Errors
    /// Reading fails, or the frame is truncated or corrupt.
    pub fn read(input: &mut impl Read) -> io::Result<Option<Self>> {
        let invalid = |what| io::Error::new(io::ErrorKind::InvalidData, what);
        let mut bytes = Vec::new();
        input.take(HEADER_BYTES as u64).read_to_end(&mut bytes)?;
        let Some(length) = bytes.first_chunk().map(|it| u32::from_le_bytes(*it)) else {
            return match bytes.is_empty() {
                true => Ok(None),
                false => Err(invalid("truncated batch of log entries")),
            };
        };
        let length = u64::from(length).min(BODY_BYTES_MAX);
        input.take(length).read_to_end(&mut bytes)?;
        let frame = Frame::split(&bytes).filter(Frame::is_intact);
        let frame = frame.ok_or_else(|| invalid("corrupt batch of log entries"))?;
        match postcard::take_from_bytes(&frame.bytes[HEADER_BYTES..]) {
            Ok((batch, [])) => Ok(Some(batch)),
            Ok(_) | Err(_) => Err(invalid("unknown kind of log entry; use a newer version")),
        }
    }
}

pub(crate) struct Frame<'a> {
    /// The index of its last entry.
    pub(crate) last: u64,
    pub(crate) bytes: &'a [u8],
    checksum: u64,
}

impl<'a> Frame<'a> {
    /// The complete frames at the start of `bytes`, unverified.
    pub(crate) fn all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let frame = Self::split(bytes)?;
            bytes = &bytes[frame.bytes.len()..];
            Some(frame)
        })
    }

    fn split(bytes: &'a [u8]) -> Option<Self> {
        let (length, rest) = bytes.split_first_chunk()?;
        let (last, rest) = rest.split_first_chunk()?;
        let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
        Some(Self {
            last: u64::from_le_bytes(*last),
            checksum: u64::from_le_bytes(*rest.first_chunk()?),
            bytes: bytes.get(..length.checked_add(HEADER_BYTES)?)?,
        })
    }

    pub(crate) fn is_intact(&self) -> bool {
        xxh3_64_with_seed(&self.bytes[HEADER_BYTES..], self.last) == self.checksum
    }
}

/// Milliseconds since the Unix epoch; zero before it.
#[must_use]
pub fn unix_millis(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

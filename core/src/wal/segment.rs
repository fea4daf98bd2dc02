//! Names, describes and reads the WAL's segments.

use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::error::WalError;
use super::files::{FileError, Files};
use super::frame;
use super::record::{Position, Record};
use crate::ids::Index;

const PREFIX: &str = "wal.";

/// The size of the pieces in which a segment is reread after a read error.
const PIECE_BYTES: usize = 512;

/// Derives the generation of a log's first segment from `secret`. Recovery scans torn writes and
/// recycled files for records, including the bytes of client values. Checksums cover the
/// generation, so a client cannot embed a valid record without knowing the secret.
pub(super) const fn first_generation(secret: u64) -> u64 {
    // In the decimal file name, nine digits of the secret are followed by a ten-digit counter that
    // starts at 1. The secret 7 gives `wal.70000000001`.
    secret % 1_000_000_000 * 10_000_000_000 + 1
}

pub(super) fn segment_name(generation: u64) -> String {
    format!("{PREFIX}{generation:010}")
}

pub(super) fn generation_of(name: &str) -> Option<u64> {
    let generation = name.strip_prefix(PREFIX)?.parse().ok()?;
    (segment_name(generation) == name).then_some(generation)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Listed {
    /// Higher than that of any earlier segment, so that stale records in a recycled file never
    /// verify.
    pub(super) generation: u64,
    pub(super) bytes: u64,
    /// Set if the log leaves this segment at a corrupt record instead of a closing record.
    pub(super) cut: Option<Cut>,
}

/// Marks abandoned corrupt data: the log leaves the segment at offset `at`, and continues in the
/// next one from position `then`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cut {
    pub(super) at: u64,
    pub(super) then: Position,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Live {
    pub(super) listed: Listed,
    pub(super) start: Position,
    /// The highest entry index in the segment, or zero if it has no entries.
    pub(super) last: Index,
}

/// The readable contents of a segment.
#[derive(Clone, Debug)]
pub(super) struct SegmentImage {
    pub(super) name: String,
    pub(super) generation: u64,
    /// The file contents, with zeros in place of unreadable pieces.
    pub(super) bytes: Vec<u8>,
    /// The offsets of the unreadable pieces, each [`PIECE_BYTES`] long.
    unread: Vec<usize>,
    pub(super) missing: bool,
    /// Whether the file is shorter than its listed size.
    pub(super) short: bool,
}

impl SegmentImage {
    pub(super) fn read<F: Files>(files: &F, listed: &Listed) -> Result<Self, WalError> {
        let name = segment_name(listed.generation);
        let found = match files.len(&name) {
            Ok(length) => Some(length),
            Err(FileError::NotFound) => None,
            Err(error) => return Err(WalError::of(&name, error)),
        };
        let length = found.unwrap_or(0).min(listed.bytes);
        let mut bytes = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
        let whole = files.read_at(&name, 0, &mut bytes);
        let unread = whole.map_or_else(|_| read_pieces(files, &name, &mut bytes), |()| Vec::new());
        Ok(Self {
            name,
            generation: listed.generation,
            bytes,
            unread,
            missing: found.is_none(),
            short: length < listed.bytes,
        })
    }

    /// Returns the record at `at` and the offset after it, or `None` if no intact frame is there.
    /// Fails if the checksum matches but the record is invalid.
    pub(super) fn record(&self, at: usize) -> Result<Option<(Record<'_>, usize)>, WalError> {
        let Some(frame) = frame::parse(&self.bytes, self.generation, at) else {
            return Ok(None);
        };
        let record =
            Record::decode(frame.body).map_err(|description| self.damaged(at, description))?;
        Ok(Some((record, frame.end)))
    }

    /// Scans for intact records at any offset from `from` on, and yields each with its end offset.
    pub(super) fn records(
        &self,
        from: usize,
    ) -> impl Iterator<Item = Result<(Record<'_>, usize), WalError>> {
        (from..self.bytes.len())
            .step_by(frame::ALIGNMENT)
            .filter_map(|at| self.record(at).transpose())
    }

    /// Whether a frame of this generation, intact or not, starts at or after `from`. After the end
    /// of the log, that shows an interrupted write.
    pub(super) fn is_torn(&self, from: usize) -> bool {
        (from..self.bytes.len())
            .step_by(frame::ALIGNMENT)
            .any(|at| frame::begins(&self.bytes, self.generation, at))
    }

    pub(super) const fn is_intact(&self) -> bool {
        !self.missing && !self.short && self.unread.is_empty()
    }

    /// Returns the offset of the first unreadable piece that overlaps a possible record at `at`.
    pub(super) fn unread_at(&self, at: usize) -> Option<usize> {
        let end = frame::claimed_end(&self.bytes, self.generation, at);
        let mut unread = self.unread.iter().copied();
        unread.find(|&piece| piece < end && at < piece + PIECE_BYTES)
    }

    /// The error for a file that is missing or too short.
    pub(super) fn lost_end(&self) -> WalError {
        if self.missing {
            let file = self.name.clone();
            return WalError::Missing { file };
        }
        self.damaged(self.bytes.len(), "file is truncated")
    }

    pub(super) fn damaged(&self, at: usize, description: &'static str) -> WalError {
        WalError::damaged(&self.name, at as u64, description)
    }
}

/// Reads piece by piece, so that one bad sector does not lose the whole segment.
/// Returns the offsets of the unreadable pieces.
fn read_pieces<F: Files>(files: &F, name: &str, bytes: &mut [u8]) -> Vec<usize> {
    let mut unread = Vec::new();
    for (number, piece) in bytes.chunks_mut(PIECE_BYTES).enumerate() {
        let at = number * PIECE_BYTES;
        if files.read_at(name, at as u64, piece).is_err() {
            piece.fill(0);
            unread.push(at);
        }
    }
    unread
}

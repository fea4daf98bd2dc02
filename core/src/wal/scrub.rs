//! Verifies the files of a log that is in use, a piece at a time.

use alloc::string::String;
use alloc::vec;
use core::ops::Range;

use super::error::WalError;
use super::files::Files;
use super::frame;
use super::list::List;
use super::pool::Pool;
use super::record::{Kind, Record};
use super::seals::{SEALS, Seals};
use super::segment::segment_name;

/// One verification of the segments that a log had when it began. See
/// [`Wal::scrub`](super::Wal::scrub).
#[derive(Debug)]
pub struct Scrub {
    generation: u64,
    piece: Range<u64>,
    piece_bytes: u64,
    last_generation: u64,
}

impl Scrub {
    pub(super) fn new(pool: &Pool, piece_bytes: u64) -> Self {
        Self {
            generation: 0,
            piece: 0..0,
            piece_bytes: piece_bytes.max(frame::HEADER_BYTES as u64),
            last_generation: pool.tail().generation,
        }
    }

    /// The file and the range that are read next.
    #[must_use]
    pub fn next_piece(&self) -> (String, Range<u64>) {
        (segment_name(self.generation), self.piece.clone())
    }

    /// Verifies one piece, and returns whether another follows. The log ends at `offset` in the
    /// active segment.
    pub(super) fn step<F: Files>(
        &mut self,
        files: &F,
        pool: &Pool,
        offset: u64,
    ) -> Result<bool, WalError> {
        // The segment may have been trimmed since the last piece.
        if let Some(segment) = pool.live().find(|it| it.generation == self.generation) {
            let end = match segment.cut {
                Some(cut) => cut.at,
                None if *segment == pool.tail() => offset,
                None => segment.bytes,
            };
            if let Some(next) = self.verify_piece(files, end)? {
                self.piece = next;
                return Ok(true);
            }
        }
        let Some(next) = pool.live().find(|it| it.generation > self.generation) else {
            return Ok(false);
        };
        (self.generation, self.piece) = (next.generation, 0..self.piece_bytes);
        Ok(self.generation <= self.last_generation)
    }

    /// Verifies the complete records in the piece, of a segment that ends with its closing record
    /// or at `end`. Returns the segment's next piece, if it has one.
    fn verify_piece<F: Files>(&self, files: &F, end: u64) -> Result<Option<Range<u64>>, WalError> {
        let (name, Range { start, end: until }) = self.next_piece();
        let length = usize::try_from(until.min(end) - start).expect("a piece fits memory");
        let mut piece = vec![0; length];
        let read = files.read_at(&name, start, &mut piece);
        read.map_err(|error| WalError::of(&name, error))?;
        let mut at = 0;
        while start + (at as u64) < end {
            let offset = start + at as u64;
            let bytes = (frame::claimed_end(&piece, self.generation, at) - at) as u64;
            let bytes = bytes.next_multiple_of(frame::ALIGNMENT as u64);
            if until < offset + bytes && offset + bytes <= end {
                return Ok(Some(offset..offset + bytes.max(self.piece_bytes)));
            }
            let frame = frame::parse_in_piece(&piece, start, self.generation, at);
            let lost = || WalError::damaged(&name, offset, "a record that was durable is lost");
            let frame = frame.ok_or_else(lost)?;
            if Record::decode(frame.body).is_ok_and(|it| it.kind == Kind::Close) {
                break;
            }
            at = frame.end;
        }
        Ok(None)
    }
}

pub(super) fn verify_small_files<F: Files>(files: &F, seals: &Seals) -> Result<(), WalError> {
    List::load(files)?;
    if Seals::load(files).newest != seals.newest {
        return Err(WalError::damaged(SEALS, 0, "the newest seal is lost"));
    }
    Ok(())
}

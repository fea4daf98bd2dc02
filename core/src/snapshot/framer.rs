//! Splits a checkpoint into snapshot frames: first the values of a packed one, then the history
//! slice files, and then the table rows.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::{Cursor, SnapshotFrame, SnapshotHeader};
use crate::store::{Value, ValueId, ValueRef};

/// Read access to a checkpoint that does not change meanwhile.
pub trait CheckpointReader {
    /// Reads about `bytes` of the values above `after` that a packed snapshot needs, ascending by
    /// ID. Those are the values of the rows, and of the slices whose places are not in `have`.
    ///
    /// # Errors
    /// Why they cannot be read.
    fn next_values(
        &mut self,
        after: Option<ValueId>,
        have: &[u32],
        bytes: usize,
    ) -> Result<Vec<(ValueRef, Value)>, String>;

    /// Reads exactly `length` bytes of the slice at `place` in the header.
    ///
    /// # Errors
    /// Why they cannot be read.
    fn read_slice(&mut self, place: usize, offset: u64, length: usize) -> Result<Value, String>;

    /// Returns the first row whose key is above `after`. One [`Framer`] reads rows consecutively.
    ///
    /// # Errors
    /// Why it cannot be read.
    fn next_row(&mut self, after: Option<&[u8]>) -> Result<Option<(Value, Value)>, String>;
}

/// Produces the frames of one stream, from the position that the receiver asked for.
#[derive(Clone, Debug)]
pub struct Framer {
    cursor: Cursor,
    have: Vec<u32>,
    frame_bytes: usize,
}

impl Framer {
    /// Starts at `cursor`, and skips the slices whose positions in the header are in `have`.
    #[must_use]
    pub fn new(cursor: Cursor, have: Vec<u32>, frame_bytes: usize) -> Self {
        Self {
            cursor,
            have,
            frame_bytes: frame_bytes.max(1),
        }
    }

    /// The next frame; `None` after the last one or an error.
    pub fn next_frame(
        &mut self,
        header: &SnapshotHeader,
        reader: &mut impl CheckpointReader,
    ) -> Option<Result<SnapshotFrame, String>> {
        // The cursor stays at `End` unless a frame moves it on, so an error ends the
        // stream.
        match core::mem::replace(&mut self.cursor, Cursor::End) {
            Cursor::Values { after } => Some(self.values(header, reader, after)),
            Cursor::Slice { place, offset } => Some(self.chunk(header, reader, place, offset)),
            Cursor::Rows { after, count } => Some(self.rows(reader, after, count)),
            Cursor::End => None,
        }
    }

    fn values(
        &mut self,
        header: &SnapshotHeader,
        reader: &mut impl CheckpointReader,
        after: Option<ValueId>,
    ) -> Result<SnapshotFrame, String> {
        let values = reader.next_values(after, &self.have, self.frame_bytes)?;
        self.cursor = match values.last() {
            Some((last, _)) => Cursor::Values {
                after: Some(last.id),
            },
            None => header.next(0, &self.have),
        };
        Ok(SnapshotFrame::Values(values))
    }

    fn chunk(
        &mut self,
        header: &SnapshotHeader,
        reader: &mut impl CheckpointReader,
        place: u32,
        offset: u64,
    ) -> Result<SnapshotFrame, String> {
        // The position comes from the peer, so it must be validated.
        let total = header.sent_bytes(place);
        if offset >= total {
            return Err(format!("slice {place} has no data at offset {offset}"));
        }
        let left = usize::try_from(total - offset).unwrap_or(usize::MAX);
        let length = left.min(self.frame_bytes);
        let bytes = reader.read_slice(place as usize, offset, length)?;
        self.cursor = if length == left {
            header.next(place + 1, &self.have)
        } else {
            let offset = offset + length as u64;
            Cursor::Slice { place, offset }
        };
        Ok(SnapshotFrame::Slice {
            place,
            offset,
            bytes,
        })
    }

    fn rows(
        &mut self,
        reader: &mut impl CheckpointReader,
        mut after: Option<Value>,
        count: u64,
    ) -> Result<SnapshotFrame, String> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < self.frame_bytes
            && let Some((key, row)) = reader.next_row(after.as_deref())?
        {
            bytes += key.len() + row.len();
            after = Some(key.clone());
            batch.push((key, row));
        }
        if batch.is_empty() {
            return Ok(SnapshotFrame::End { rows: count });
        }
        let count = count.saturating_add(batch.len() as u64);
        self.cursor = Cursor::Rows { after, count };
        Ok(SnapshotFrame::Rows(batch))
    }
}

//! The resumable snapshot transfer protocol.
//!
//! ```text
//! sender    Header                    Slice … Slice  Rows … Rows  End
//! receiver          From(cursor)                                       Received
//! ```
//!
//! The receiver answers the header with a cursor: the start, or the point where an earlier transfer
//! of the same snapshot stopped. Closed slices follow in chunks, oldest first, then table rows in
//! key order. Each frame has a checksum, and the receiver verifies the state hash on loading.
//!
//! From cluster format 6 on, a snapshot is *packed*. Its slices and rows travel as the sender
//! stores them, with references to their large values. Each of those is sent once, before the
//! slices.
//!
//! [`Sender`] and [`Receiver`] make the decisions at the two ends; their drivers move the bytes. A
//! slice's *place* is its position in the header's list.

mod framer;
mod limits;
mod receiver;
mod sender;

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

pub use framer::{CheckpointReader, Framer};
pub use limits::TransferLimits;
pub use receiver::{Offer, Receiver};
pub use sender::{SendStep, Sender};

use crate::ids::LogId;
use crate::store::{SliceId, Value, ValueId, ValueRef};

/// Describes a snapshot. Snapshots with equal headers have equal contents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct SnapshotHeader {
    /// The last entry it contains.
    pub last: LogId,
    /// The hash of the state.
    pub hash: u128,
    /// The closed slices of history that the state lists, oldest first.
    pub slices: Vec<SliceFile>,
    /// Set if it is packed. It has a [frame](SnapshotFrame::PackedHeader) of its own then.
    #[serde(skip)]
    #[cfg_attr(feature = "arbitrary", arbitrary(default))]
    pub packing: Option<Packing>,
}

/// How the sender of a packed snapshot stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packing {
    /// Differs between senders whose references may differ, so that a transfer does not mix them.
    pub source: u64,
    /// The size of each slice as it is sent.
    pub slice_bytes: Vec<u64>,
}

/// The file of a closed slice of history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct SliceFile {
    /// The slice's ID.
    pub id: SliceId,
    /// The file size with all values, or `None` if the sender has deleted this slice or marked it
    /// as lost.
    pub bytes: Option<u64>,
}

/// A frame from the sender of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum SnapshotFrame {
    /// The first frame.
    Header(SnapshotHeader),
    /// The next chunk of a slice's file.
    Slice {
        /// The slice's position in the header's list.
        place: u32,
        /// The chunk's offset in the file.
        offset: u64,
        /// The chunk's contents.
        bytes: Value,
    },
    /// The next rows, ascending by key.
    Rows(Vec<(Value, Value)>),
    /// The last frame.
    End {
        /// The total number of rows.
        rows: u64,
    },
    /// The first frame of a packed snapshot.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    PackedHeader(SnapshotHeader, Packing),
    /// The next values of a packed snapshot, ascending by ID. An empty frame follows the last.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Values(Vec<(ValueRef, Value)>),
}

/// A frame from the receiver of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum SnapshotReply {
    /// Tells the sender where to start or resume.
    From {
        /// The first part that the receiver needs.
        cursor: Cursor,
        /// The slices that the receiver already has, as ascending positions in the header's list.
        have: Vec<u32>,
    },
    /// The snapshot is complete and verified. The receiver's later Raft replies show whether it was
    /// installed.
    Received,
    /// The receiver refuses the snapshot.
    Refused(SnapshotRefusal),
}

/// Why a snapshot was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum SnapshotRefusal {
    /// Another transfer is in progress.
    Busy,
    /// The frames violated the protocol, or the data does not match the header.
    Damaged,
    /// The receiver's disk is full, or failed.
    Disk,
}

/// The next part of a snapshot that the receiver needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum Cursor {
    /// A byte of a slice's file.
    Slice {
        /// The slice's position in the header's list.
        place: u32,
        /// The offset in the file.
        offset: u64,
    },
    /// A table row.
    Rows {
        /// The last key received, or `None` before the first.
        after: Option<Value>,
        /// The number of rows received.
        count: u64,
    },
    /// The transfer is complete.
    End,
    /// A value of a packed snapshot. These come first.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Values {
        /// The last value received, or `None` before the first.
        after: Option<ValueId>,
    },
}

/// What the receiver must do with an accepted frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// Verify these values against their references, and add them to the value files.
    Values(Vec<(ValueRef, Value)>),
    /// Append these bytes to the slice's file.
    Slice {
        /// The slice's ID.
        id: SliceId,
        /// The bytes to append.
        bytes: Value,
        /// Whether they complete the file.
        is_last: bool,
    },
    /// Put these rows into the tables.
    Rows(Vec<(Value, Value)>),
    /// Verify and load the snapshot.
    End,
}

impl SnapshotFrame {
    /// The approximate payload size of a frame. A larger row gets a frame of its own.
    pub const BYTES: usize = 256 << 10;

    /// The first frame of the snapshot `header`.
    #[must_use]
    pub fn of_header(mut header: SnapshotHeader) -> Self {
        match header.packing.take() {
            Some(packing) => Self::PackedHeader(header, packing),
            None => Self::Header(header),
        }
    }

    /// The header, if this is a first frame.
    #[must_use]
    pub fn into_header(self) -> Option<SnapshotHeader> {
        match self {
            Self::Header(header) => Some(header),
            Self::PackedHeader(header, packing) => Some(SnapshotHeader {
                packing: Some(packing),
                ..header
            }),
            Self::Values(_) | Self::Slice { .. } | Self::Rows(_) | Self::End { .. } => None,
        }
    }
}

impl SnapshotHeader {
    /// The most slices that a snapshot may list: far more than any history has.
    pub(crate) const SLICES_MAX: usize = 1 << 16;

    /// The bytes to send for the slice at `place`; 0 if there is none.
    fn sent_bytes(&self, place: u32) -> u64 {
        let whole = self.slices.get(place as usize).and_then(|it| it.bytes);
        let sent = whole.and_then(|whole| match &self.packing {
            Some(packing) => packing.slice_bytes.get(place as usize).copied(),
            None => Some(whole),
        });
        sent.unwrap_or(0)
    }

    /// Returns a cursor at the first slice from position `place` on that must be sent, or at the
    /// first row if there is none. `have` lists the slices that the receiver has, in ascending
    /// order.
    #[must_use]
    pub fn next(&self, place: u32, have: &[u32]) -> Cursor {
        let from = usize::try_from(place).unwrap_or(usize::MAX);
        let mut slices = (place..).zip(self.slices.get(from..).unwrap_or_default());
        let wanted = slices
            .find(|(place, _)| self.sent_bytes(*place) > 0 && have.binary_search(place).is_err());
        match wanted {
            Some((place, _)) => Cursor::Slice { place, offset: 0 },
            None => Cursor::Rows {
                after: None,
                count: 0,
            },
        }
    }
}

/// Tracks an incoming snapshot, and accepts frames only in order.
///
/// Invariant: everything before `cursor` was accepted exactly once.
#[derive(Clone, Debug)]
pub(crate) struct Assembly {
    header: SnapshotHeader,
    have: Vec<u32>,
    cursor: Cursor,
}

impl Assembly {
    /// Starts receiving the snapshot `header`. `have` lists the positions of the slices that are
    /// already present.
    ///
    /// # Errors
    /// Describes why the header is invalid.
    pub(crate) fn new(header: SnapshotHeader, mut have: Vec<u32>) -> Result<Self, &'static str> {
        if header.slices.len() > SnapshotHeader::SLICES_MAX {
            return Err("too many history slices");
        }
        if header
            .slices
            .windows(2)
            .any(|pair| pair[0].id >= pair[1].id)
        {
            return Err("slices out of order");
        }
        have.sort_unstable();
        let cursor = match header.packing {
            Some(_) => Cursor::Values { after: None },
            None => header.next(0, &have),
        };
        Ok(Self {
            header,
            have,
            cursor,
        })
    }

    /// The snapshot's header.
    #[must_use]
    pub(crate) const fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// The reply that tells the sender where to continue.
    #[must_use]
    pub(crate) fn resume(&self) -> SnapshotReply {
        SnapshotReply::From {
            cursor: self.cursor.clone(),
            have: self.have.clone(),
        }
    }

    /// Accepts the next frame.
    ///
    /// # Errors
    /// Describes why the frame is invalid or out of order. The cursor does not move in that case.
    pub(crate) fn accept(&mut self, frame: SnapshotFrame) -> Result<Part, &'static str> {
        match frame {
            SnapshotFrame::Header(_) | SnapshotFrame::PackedHeader(..) => Err("a second header"),
            SnapshotFrame::Values(values) => self.accept_values(values),
            SnapshotFrame::Slice {
                place,
                offset,
                bytes,
            } => self.accept_slice(place, offset, bytes),
            SnapshotFrame::Rows(rows) => self.accept_rows(rows),
            SnapshotFrame::End { rows } => match self.cursor {
                Cursor::Rows { count, .. } if count == rows => {
                    self.cursor = Cursor::End;
                    Ok(Part::End)
                }
                Cursor::Values { .. }
                | Cursor::Rows { .. }
                | Cursor::Slice { .. }
                | Cursor::End => Err("snapshot ended before it was complete"),
            },
        }
    }

    fn accept_values(&mut self, values: Vec<(ValueRef, Value)>) -> Result<Part, &'static str> {
        let Cursor::Values { after } = self.cursor else {
            return Err("unexpected values frame");
        };
        let ids = values.iter().map(|(reference, _)| reference.id);
        if !after
            .into_iter()
            .chain(ids.clone())
            .is_sorted_by(|a, b| a < b)
        {
            return Err("values that do not ascend");
        }
        self.cursor = match ids.clone().next_back() {
            Some(last) => Cursor::Values { after: Some(last) },
            None => self.header.next(0, &self.have),
        };
        Ok(Part::Values(values))
    }

    fn accept_slice(
        &mut self,
        place: u32,
        offset: u64,
        bytes: Value,
    ) -> Result<Part, &'static str> {
        let next = Cursor::Slice { place, offset };
        if self.cursor != next || bytes.is_empty() {
            return Err("history chunk out of order");
        }
        let at = usize::try_from(place).map_err(|_| "no such slice")?;
        let (id, length) = (self.header.slices[at].id, self.header.sent_bytes(place));
        let end = offset + bytes.len() as u64;
        if end > length {
            return Err("a slice longer than its header says");
        }
        let is_last = end == length;
        self.cursor = match is_last {
            true => self.header.next(place + 1, &self.have),
            false => Cursor::Slice { place, offset: end },
        };
        Ok(Part::Slice { id, bytes, is_last })
    }

    fn accept_rows(&mut self, rows: Vec<(Value, Value)>) -> Result<Part, &'static str> {
        let Cursor::Rows { after, count } = &mut self.cursor else {
            return Err("unexpected rows frame");
        };
        // Pair each key with the one before it. The first row of all has `None` before it, which is
        // less than any key.
        let keys = rows.iter().map(|(key, _)| Some(key));
        let before = core::iter::once(after.as_ref()).chain(keys.clone());
        if rows.is_empty() || before.zip(keys).any(|(before, key)| before >= key) {
            return Err("rows that do not ascend");
        }
        *count += rows.len() as u64;
        *after = rows.last().map(|(key, _)| key.clone());
        Ok(Part::Rows(rows))
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::ids::{ChangeId, V2Index};

    fn slice(revision: u64, bytes: Option<u64>) -> SliceFile {
        let id = ChangeId::first_of(V2Index(revision));
        SliceFile { id, bytes }
    }

    fn header() -> SnapshotHeader {
        SnapshotHeader {
            packing: None,
            last: LogId::ZERO,
            hash: 7,
            slices: vec![
                slice(1, Some(4)),
                slice(5, None),
                slice(9, Some(3)),
                slice(12, Some(2)),
            ],
        }
    }

    fn slice_chunk(place: u32, offset: u64, bytes: &[u8]) -> SnapshotFrame {
        SnapshotFrame::Slice {
            place,
            offset,
            bytes: Value::new(bytes),
        }
    }

    fn rows(keys: &[&str]) -> SnapshotFrame {
        let row = |key: &&str| (Value::from(*key), Value::new(&[0]));
        SnapshotFrame::Rows(keys.iter().map(row).collect())
    }

    #[test]
    fn the_oldest_slices_beyond_the_limit_are_declined() {
        for (history_bytes_max, first) in [(9, 0), (8, 2), (4, 3)] {
            let mut receiver = Receiver::new(&TransferLimits {
                history_bytes_max,
                ..TransferLimits::default()
            });
            let reply = receiver.on_header(header(), &[None; 4], None).reply;
            let SnapshotReply::From { cursor, .. } = reply else {
                panic!("the snapshot is accepted: {reply:?}");
            };
            assert_eq!(cursor, header().next(first, &[]));
        }
    }

    #[test]
    fn frames_are_accepted_only_once_and_in_order() {
        let mut assembly = Assembly::new(header(), vec![2]).expect("the header is valid");
        let frames = [
            slice_chunk(0, 0, b"ab"),
            slice_chunk(0, 2, b"cd"),
            slice_chunk(3, 0, b"yz"),
            rows(&["a", "b"]),
            rows(&["c"]),
            SnapshotFrame::End { rows: 3 },
        ];
        for (position, expected) in frames.iter().enumerate() {
            for wrong in frames.iter().filter(|&frame| frame != expected) {
                // A skipped rows frame cannot be detected here, only by the state hash.
                let skips_rows = matches!(expected, SnapshotFrame::Rows(_))
                    && matches!(wrong, SnapshotFrame::Rows(_));
                let is_refused = assembly.clone().accept(wrong.clone()).is_err();
                assert!(
                    skips_rows || is_refused,
                    "{wrong:?} must be refused as frame {position}"
                );
            }
            assembly
                .accept(expected.clone())
                .expect("the next frame is accepted");
        }
        assert!(assembly.accept(SnapshotFrame::End { rows: 3 }).is_err());
    }

    #[test]
    fn the_end_of_a_slice_is_reported() {
        let mut assembly = Assembly::new(header(), vec![2]).expect("the header is valid");
        let ends_slice = |part| match part {
            Ok(Part::Slice { is_last, .. }) => is_last,
            Ok(Part::Values(_) | Part::Rows(_) | Part::End) | Err(_) => {
                panic!("expected part of a slice")
            }
        };
        assert!(!ends_slice(assembly.accept(slice_chunk(0, 0, b"abc"))));
        assert!(
            assembly.accept(slice_chunk(0, 3, b"de")).is_err(),
            "the chunk exceeds the slice"
        );
        assert!(ends_slice(assembly.accept(slice_chunk(0, 3, b"d"))));
    }

    #[test]
    fn a_broken_stream_resumes_where_it_ended() {
        let mut assembly = Assembly::new(header(), vec![]).expect("the header is valid");
        assembly
            .accept(slice_chunk(0, 0, b"ab"))
            .expect("the first chunk is accepted");
        let cursor = Cursor::Slice {
            place: 0,
            offset: 2,
        };
        let have = vec![];
        assert_eq!(assembly.resume(), SnapshotReply::From { cursor, have });
        for frame in [
            slice_chunk(0, 2, b"cd"),
            slice_chunk(2, 0, b"xyz"),
            slice_chunk(3, 0, b"yz"),
            rows(&["a", "b"]),
        ] {
            assembly.accept(frame).expect("the next frame is accepted");
        }
        let SnapshotReply::From { cursor, .. } = assembly.resume() else {
            panic!("the transfer must resume");
        };
        let after = Some(Value::from("b"));
        assert_eq!(cursor, Cursor::Rows { after, count: 2 });
    }

    #[test]
    fn a_header_with_unordered_slices_is_refused() {
        let mut header = header();
        header.slices.swap(0, 1);
        assert!(Assembly::new(header, vec![]).is_err());
    }

    #[test]
    fn rows_that_do_not_ascend_are_refused() {
        let mut assembly = Assembly::new(header(), vec![0, 2, 3]).expect("the header is valid");
        assert!(assembly.accept(rows(&["b", "a"])).is_err());
        assert!(assembly.accept(rows(&["a", "a"])).is_err());
        assert!(assembly.accept(rows(&[])).is_err());
        assembly
            .accept(rows(&["a", "b"]))
            .expect("ascending rows are accepted");
        assert!(assembly.accept(rows(&["b", "c"])).is_err());
        assert!(assembly.accept(SnapshotFrame::End { rows: 3 }).is_err());
    }
}

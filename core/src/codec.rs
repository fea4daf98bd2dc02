//! Encodes and decodes peer messages as versioned, checksummed frames of bounded size.
//!
//! ```text
//! version: u8 | tag: u8 | length of the body: u32 | crc32c of all but itself: u32 | body: postcard
//! ```
//!
//! Integers are little-endian. postcard encodes enum variants by position, so variants are only
//! ever appended; golden tests pin the bytes. The length is checked before allocating.

use alloc::vec::Vec;
use core::iter;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use crate::encoding::{DecodeError, VERSION};
use crate::encoding::{put, take};
use crate::ids::LogId;
use crate::protocol::{Entry, Message, MessageBody, PeerMessage};
use crate::snapshot::{SnapshotFrame, SnapshotReply};
use crate::store::Value;

/// The maximum frame size in bytes, including the header. Longer frames are rejected unread.
pub const FRAME_BYTES_MAX: usize = 64 << 20;

/// The size of the frame header.
pub const HEADER_BYTES: usize = 10;

/// The tag of the frame of a [`Message`].
pub const TAG_MESSAGE: u8 = b'm';
const TAG_SNAPSHOT: u8 = b's';
const TAG_REPLY: u8 = b'r';

/// The offset of the checksum, which covers the header bytes before it and the body.
const CHECKSUM_AT: usize = 6;

/// Encodes a message to a peer as a frame.
///
/// # Panics
/// If it is longer than [`FRAME_BYTES_MAX`].
#[must_use]
pub fn encode_peer_message(message: &PeerMessage) -> Vec<u8> {
    match message {
        PeerMessage::Raft(message) => encode_message(message),
    }
}

/// Whether frames with this tag hold a [`PeerMessage`].
#[must_use]
pub const fn is_peer_message(tag: u8) -> bool {
    tag == TAG_MESSAGE
}

/// Decodes a peer's message from exactly one frame.
///
/// # Errors
/// The frame is corrupt or holds something else.
pub fn decode_peer_message(bytes: &[u8]) -> Result<PeerMessage, DecodeError> {
    decode_message(bytes).map(PeerMessage::Raft)
}

/// Encodes `message` as a frame, with a single allocation.
///
/// # Panics
/// If the frame exceeds [`FRAME_BYTES_MAX`]. `Config::batch_bytes_max` keeps it far below that.
#[must_use]
pub fn encode_message(message: &Message) -> Vec<u8> {
    let hint = match &message.body {
        MessageBody::Append { entries, .. } => size_hint(entries.iter().map(Entry::weight)),
        MessageBody::Propose { requests } => {
            size_hint(requests.iter().map(|request| request.command.weight()))
        }
        MessageBody::ProposeRefused { tickets } => 10 * tickets.len() + size_hint(iter::empty()),
        MessageBody::PreVote { .. }
        | MessageBody::PreVoteReply { .. }
        | MessageBody::Vote { .. }
        | MessageBody::VoteReply { .. }
        | MessageBody::AppendReply { .. }
        | MessageBody::Heartbeat { .. }
        | MessageBody::HeartbeatReply { .. }
        | MessageBody::Membership(_)
        | MessageBody::TimeoutNow
        | MessageBody::ReadIndex { .. }
        | MessageBody::ReadIndexReply { .. } => size_hint(iter::empty()),
    };
    encode(TAG_MESSAGE, message, hint)
}

/// Decodes a message from exactly one frame.
///
/// # Errors
/// If the frame is invalid; see [`DecodeError`].
pub fn decode_message(bytes: &[u8]) -> Result<Message, DecodeError> {
    let message: Message = decode(TAG_MESSAGE, bytes)?;
    if let MessageBody::Append {
        previous, entries, ..
    } = &message.body
        && !are_consecutive(*previous, entries)
    {
        return Err(DecodeError::Malformed);
    }
    Ok(message)
}

/// Encodes one frame of a snapshot transfer.
///
/// # Panics
/// If the frame exceeds [`FRAME_BYTES_MAX`].
#[must_use]
pub fn encode_snapshot(frame: &SnapshotFrame) -> Vec<u8> {
    const SLACK: usize = 64;
    let hint = match frame {
        SnapshotFrame::Header(header) | SnapshotFrame::PackedHeader(header, _) => {
            SLACK * header.slices.len()
        }
        SnapshotFrame::Values(values) => values.iter().map(|it| SLACK + it.1.len()).sum(),
        SnapshotFrame::Slice { bytes, .. } => bytes.len(),
        SnapshotFrame::Rows(rows) => {
            let row = |(key, row): &(Value, Value)| key.len() + row.len() + 10;
            rows.iter().map(row).sum()
        }
        SnapshotFrame::End { .. } => 0,
    };
    encode(TAG_SNAPSHOT, frame, SLACK + hint)
}

/// Decodes exactly one frame of a snapshot transfer.
///
/// # Errors
/// If the frame is invalid; see [`DecodeError`].
pub fn decode_snapshot(bytes: &[u8]) -> Result<SnapshotFrame, DecodeError> {
    decode(TAG_SNAPSHOT, bytes)
}

/// Encodes the snapshot receiver's reply as a frame.
///
/// # Panics
/// If the frame exceeds [`FRAME_BYTES_MAX`].
#[must_use]
pub fn encode_snapshot_reply(reply: &SnapshotReply) -> Vec<u8> {
    encode(TAG_REPLY, reply, 64)
}

/// Decodes the snapshot receiver's reply from exactly one frame.
///
/// # Errors
/// If the frame is invalid; see [`DecodeError`].
pub fn decode_snapshot_reply(bytes: &[u8]) -> Result<SnapshotReply, DecodeError> {
    decode(TAG_REPLY, bytes)
}

/// Encodes `value` as a frame with a caller-defined tag, so that other data can share a stream with
/// messages.
///
/// # Panics
/// If the frame exceeds [`FRAME_BYTES_MAX`].
#[must_use]
pub fn encode_frame<T: Serialize>(tag: u8, value: &T) -> Vec<u8> {
    encode(tag, value, 0)
}

/// Decodes a value from exactly one frame, which must have the tag `tag`.
///
/// # Errors
/// If the frame is invalid; see [`DecodeError`].
pub fn decode_frame<T: DeserializeOwned>(tag: u8, frame: &[u8]) -> Result<T, DecodeError> {
    decode(tag, frame)
}

/// Returns the tag of the frame that starts with `bytes`, or `None` if it has not arrived yet.
#[must_use]
pub fn frame_tag(bytes: &[u8]) -> Option<u8> {
    bytes.get(1).copied()
}

/// Returns the total length of the frame that starts with `bytes`, or `None` if more bytes are
/// needed to tell. Readers use this to split a stream into frames.
///
/// # Errors
/// `Version` or `TooLong`. The rest of the stream cannot be decoded after either.
pub fn frame_bytes(bytes: &[u8]) -> Result<Option<usize>, DecodeError> {
    if let Some(&found) = bytes.first()
        && found != VERSION
    {
        return Err(DecodeError::Version { found });
    }
    let Some(length) = bytes.get(2..CHECKSUM_AT) else {
        return Ok(None);
    };
    let length = u32::from_le_bytes(length.try_into().expect("the slice has four bytes"));
    match usize::try_from(length) {
        Ok(body) if body <= FRAME_BYTES_MAX - HEADER_BYTES => Ok(Some(HEADER_BYTES + body)),
        Ok(_) | Err(_) => Err(DecodeError::TooLong),
    }
}

fn encode<T: Serialize>(tag: u8, value: &T, hint: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + hint);
    bytes.extend_from_slice(&[VERSION, tag, 0, 0, 0, 0, 0, 0, 0, 0]);
    put(&mut bytes, value);
    assert!(
        bytes.len() <= FRAME_BYTES_MAX,
        "a frame of {} bytes",
        bytes.len()
    );
    let length = u32::try_from(bytes.len() - HEADER_BYTES).expect("FRAME_BYTES_MAX fits 32 bits");
    bytes[2..CHECKSUM_AT].copy_from_slice(&length.to_le_bytes());
    let sum = checksum(&bytes);
    bytes[CHECKSUM_AT..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
    bytes
}

fn decode<T: DeserializeOwned>(tag: u8, bytes: &[u8]) -> Result<T, DecodeError> {
    let length = frame_bytes(bytes)?.ok_or(DecodeError::Truncated)?;
    if bytes.len() < length {
        return Err(DecodeError::Truncated);
    }
    if bytes.len() > length {
        return Err(DecodeError::TooLong);
    }
    if bytes[CHECKSUM_AT..HEADER_BYTES] != checksum(bytes).to_le_bytes() {
        return Err(DecodeError::Checksum);
    }
    if bytes[1] != tag {
        return Err(DecodeError::Tag { found: bytes[1] });
    }
    take(&bytes[HEADER_BYTES..])
}

/// Whether `entries` directly follow `previous`, with the contiguous indexes and non-decreasing
/// terms that [`Entries`](crate::raft::Entries) requires.
fn are_consecutive(mut previous: LogId, entries: &[Entry]) -> bool {
    entries.iter().all(|entry| {
        let before = core::mem::replace(&mut previous, entry.id);
        before.index.0.checked_add(1) == Some(entry.id.index.0) && before.term <= entry.id.term
    })
}

fn checksum(frame: &[u8]) -> u32 {
    crc32c::crc32c_append(
        crc32c::crc32c(&frame[..CHECKSUM_AT]),
        &frame[HEADER_BYTES..],
    )
}

/// Slightly overestimates the size of a body with these weights, so that the buffer rarely grows.
fn size_hint(weights: impl Iterator<Item = usize>) -> usize {
    /// A varint takes up to ten bytes, whereas a weight counts the eight it takes in memory.
    const SLACK: usize = 32;
    3 * SLACK + weights.map(|weight| SLACK + weight).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use alloc::sync::Arc;
    use alloc::vec;

    use super::*;
    use crate::ids::{DiskId, Index, Term, id};
    use crate::protocol::Payload;
    use crate::store::{Command, Content, Operation, Path, Put, When};
    use crate::time::{ClusterTime, Duration};

    #[test]
    fn the_buffer_is_allocated_once() {
        let command = Command {
            client: None,
            admitted: None,
            operation: Operation::Put(Put {
                path: Path::root().child(&[b'k'; 200]),
                content: Content::Value(Value::from(vec![7; 5000])),
                when: When::Always,
                ttl: Some(Duration::MAX),
            }),
        };
        let entries: Vec<_> = (1..50)
            .map(|index| Entry {
                id: id(u64::MAX, index),
                stamp: ClusterTime(u64::MAX),
                payload: Payload::Command(Arc::new(command.clone())),
            })
            .collect();
        let hint = HEADER_BYTES + size_hint(entries.iter().map(Entry::weight));
        let message = Message {
            bootstrap: u128::MAX,
            from_disk: DiskId(u128::MAX),
            to_disk: DiskId(u128::MAX),
            term: Term(u64::MAX),
            body: MessageBody::Append {
                previous: id(u64::MAX, 0),
                entries: entries.into(),
                committed: Index(u64::MAX),
                round: u64::MAX,
            },
        };
        let bytes = encode_message(&message);
        assert!(
            bytes.len() <= hint,
            "{} bytes must fit the hint of {hint}",
            bytes.len()
        );
        assert!(
            hint < bytes.len() * 21 / 20,
            "the hint of {hint} must be within 5% of {} bytes",
            bytes.len()
        );
        assert_eq!(bytes.capacity(), hint, "the buffer never grows");
        assert_eq!(decode_message(&bytes), Ok(message));
    }
}

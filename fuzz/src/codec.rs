//! Fuzzes the encoding and decoding of peer messages.

use arbitrary::{Arbitrary, Result, Unstructured};
use quorate_core::codec::{
    DecodeError, HEADER_BYTES, TAG_MESSAGE, VERSION, decode_message, encode_message, frame_bytes,
};
use quorate_core::raft::{Entries, Entry, Message, MessageBody};
use quorate_core::{Index, LogId};

/// Checks that decoding arbitrary bytes does not panic, and that encoding round-trips.
pub fn codec(data: &[u8]) {
    check_decoding(data);
    // Wrap the bytes in a valid frame, so that they get past the checksum to the decoder.
    check_decoding(&valid_frame(TAG_MESSAGE, data));
    // Running out of input is not a failure.
    let _ = check_round_trip(&mut Unstructured::new(data));
}

fn check_decoding(bytes: &[u8]) {
    let frame_length = frame_bytes(bytes);
    if let Ok(message) = decode_message(bytes) {
        assert_eq!(
            frame_length,
            Ok(Some(bytes.len())),
            "a decoded frame has its announced length"
        );
        assert_eq!(decode_message(&encode_message(&message)), Ok(message));
    }
}

fn valid_frame(tag: u8, body: &[u8]) -> Vec<u8> {
    let mut frame = vec![VERSION, tag];
    let length = u32::try_from(body.len()).expect("a fuzz input is below 4 GiB");
    frame.extend_from_slice(&length.to_le_bytes());
    let sum = crc32c::crc32c_append(crc32c::crc32c(&frame), body);
    frame.extend_from_slice(&sum.to_le_bytes());
    frame.extend_from_slice(body);
    assert_eq!(frame_bytes(&frame), Ok(Some(frame.len())));
    frame
}

fn check_round_trip(input: &mut Unstructured<'_>) -> Result<()> {
    let (position, mask): (usize, u8) = input.arbitrary()?;
    let mut message = Message::arbitrary(input)?;
    if let MessageBody::Append {
        previous, entries, ..
    } = &mut message.body
    {
        *entries = make_consecutive(previous, entries);
    }
    let bytes = encode_message(&message);
    check_corruption_is_rejected(&bytes, position, mask);
    assert_eq!(decode_message(&bytes), Ok(message));
    Ok(())
}

/// Renumbers the entries to follow `previous` consecutively, as [`Entries`] requires.
fn make_consecutive(previous: &mut LogId, entries: &Entries) -> Entries {
    // Halve the index, so that those of the entries cannot overflow.
    previous.index.0 >>= 1;
    let mut last = *previous;
    let renumber = |entry: &Entry| {
        last = LogId {
            term: last.term.max(entry.id.term),
            index: Index(last.index.0 + 1),
        };
        Entry {
            id: last,
            ..entry.clone()
        }
    };
    entries.iter().map(renumber).collect()
}

fn check_corruption_is_rejected(frame: &[u8], position: usize, mask: u8) {
    let position = position % frame.len();
    let error = decode_message(&frame[..position]).err();
    assert_eq!(
        error,
        Some(DecodeError::Truncated),
        "truncated to {position} bytes"
    );
    let mut bytes = frame.to_vec();
    bytes.push(mask);
    assert_eq!(decode_message(&bytes), Err(DecodeError::TooLong));
    bytes.pop();
    bytes[position] ^= mask.max(1);
    let error = decode_message(&bytes).err();
    assert!(
        error.is_some(),
        "a change in byte {position} of {} must be detected",
        frame.len()
    );
    if position >= HEADER_BYTES {
        assert_eq!(error, Some(DecodeError::Checksum));
    }
}

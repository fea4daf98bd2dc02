//! Reads and writes history slice files, whose records this module treats as opaque.
//!
//! A file has a header frame, one frame per record, and a final frame with a hash of them all. The
//! store provides the records. A slice is written before the checkpoint that lists it.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::error::WalError;
use super::files::Files;
use super::{frame, metadata_file};
use crate::ids::{ChangeId, V2Index};

/// The maximum size of a slice file; a larger one counts as corrupt. The limit is high because all
/// removals by one command go into a single slice.
pub(crate) const BYTES_MAX: usize = 1 << 40;

const VERSION: u16 = 1;
const PREFIX: &str = "slice.";
const PIECE_BYTES: usize = 1 << 20;

/// The size of the header, whose fields are version: u16, reserved: u16, sub: u32, revision: u64,
/// records: u64.
const HEADER_BYTES: usize = 24;

/// The name of the file of slice `id`.
#[must_use]
pub fn file_name(id: ChangeId) -> String {
    format!("{PREFIX}{:020}.{}", id.revision.0, id.sub)
}

/// Parses the slice ID from a file name, or returns `None` if the file is not a slice.
#[must_use]
pub fn id_of(name: &str) -> Option<ChangeId> {
    let (revision, sub) = name.strip_prefix(PREFIX)?.split_once('.')?;
    let id = ChangeId {
        revision: V2Index(revision.parse().ok()?),
        sub: sub.parse().ok()?,
    };
    (file_name(id) == name).then_some(id)
}

/// Writes slice `id` atomically and durably.
///
/// # Errors
/// `Full` if nothing was changed. After `File`, the directory's durability cannot be trusted.
pub fn write<F: Files>(
    files: &mut F,
    id: ChangeId,
    records: &[impl AsRef<[u8]>],
) -> Result<(), WalError> {
    let bytes = encode(id, records.iter()).collect::<Vec<_>>().concat();
    metadata_file::replace(files, &file_name(id), &bytes)
}

/// The file of slice `id` in pieces of about a megabyte, for a caller that writes it without
/// holding all of it in memory.
pub fn encode(
    id: ChangeId,
    mut records: impl ExactSizeIterator<Item: AsRef<[u8]>>,
) -> impl Iterator<Item = Vec<u8>> {
    let mut header = [0; HEADER_BYTES];
    header[..2].copy_from_slice(&VERSION.to_le_bytes());
    header[4..8].copy_from_slice(&id.sub.to_le_bytes());
    header[8..16].copy_from_slice(&id.revision.0.to_le_bytes());
    header[16..].copy_from_slice(&(records.len() as u64).to_le_bytes());
    let mut first = Vec::new();
    frame::append(&mut first, owner(id), &header);

    // `next` is the piece to fill, or `None` after the last one. `start` is its offset in the file.
    let (mut next, mut start, mut hash) = (Some(first), 0, Xxh3Default::new());
    core::iter::from_fn(move || {
        let mut piece = next.take()?;
        while piece.len() < PIECE_BYTES
            && let Some(record) = records.next()
        {
            frame::append_to_piece(&mut piece, start, owner(id), record.as_ref());
        }
        hash.update(&piece);
        if records.len() > 0 {
            next = Some(Vec::with_capacity(PIECE_BYTES + PIECE_BYTES / 16));
        } else {
            let footer = hash.digest128().to_le_bytes();
            frame::append_to_piece(&mut piece, start, owner(id), &footer);
        }
        start += piece.len() as u64;
        assert!(start <= BYTES_MAX as u64, "slice {id} is too long");
        Some(piece)
    })
}

/// Reads and verifies slice `id`.
///
/// # Errors
/// `Missing`, `Damaged` or `Version` if the slice is unusable, and `File` on a read error.
pub fn read<F: Files>(files: &F, id: ChangeId) -> Result<SliceRecords, WalError> {
    parse(id, metadata_file::read(files, &file_name(id), BYTES_MAX)?)
}

/// Verifies `bytes`, the file of slice `id`.
///
/// # Errors
/// `Damaged` or `Version` if the slice is unusable.
pub fn parse(id: ChangeId, bytes: Vec<u8>) -> Result<SliceRecords, WalError> {
    let name = file_name(id);
    let damaged = |at: usize, description| WalError::damaged(&name, at as u64, description);
    let frame_at =
        |at| frame::parse(&bytes, owner(id), at).ok_or_else(|| damaged(at, "checksum mismatch"));

    let header = frame_at(0)?;
    let count = check_header(&name, id, header.body)?;
    let mut at = header.end;
    let mut spans = Vec::new();
    for _ in 0..count {
        let record = frame_at(at)?;
        let begin = at + frame::HEADER_BYTES;
        spans.push(begin..begin + record.body.len());
        at = record.end;
    }
    let footer = frame_at(at)?;
    if footer.body != xxh3_128(&bytes[..at]).to_le_bytes() {
        return Err(damaged(at, "file hash mismatch"));
    }
    if footer.end != bytes.len() {
        return Err(damaged(footer.end, "trailing bytes"));
    }
    Ok(SliceRecords { bytes, spans })
}

/// The first record of slice `id`, if it is intact and within `start`, the start of the file.
#[must_use]
pub fn first_record(id: ChangeId, start: &[u8]) -> Option<&[u8]> {
    let header = frame::parse(start, owner(id), 0)?;
    Some(frame::parse(start, owner(id), header.end)?.body)
}

/// The length of the file for records of these lengths.
pub fn file_bytes(records: impl Iterator<Item = usize>) -> u64 {
    let bodies = records.chain([HEADER_BYTES, size_of::<u128>()]);
    let frames = bodies.map(|body| frame::HEADER_BYTES + body.next_multiple_of(frame::ALIGNMENT));
    frames.map(|bytes| bytes as u64).sum()
}

/// The records of a slice, in the order written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SliceRecords {
    bytes: Vec<u8>,
    spans: Vec<Range<usize>>,
}

impl SliceRecords {
    /// Each record's bytes.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.spans.iter().map(|span| &self.bytes[span.clone()])
    }

    /// The hash of the file, which is also its last bytes.
    #[must_use]
    pub fn hash(&self) -> [u8; 16] {
        self.bytes.last_chunk().copied().unwrap_or_default()
    }
}

/// Validates the header and returns the number of records.
fn check_header(name: &str, id: ChangeId, header: &[u8]) -> Result<u64, WalError> {
    let damaged = |description| WalError::damaged(name, 0, description);
    let header: &[u8; HEADER_BYTES] = header
        .try_into()
        .map_err(|_| damaged("its header has a wrong length"))?;
    let found = u16::from_le_bytes([header[0], header[1]]);
    if found != VERSION {
        return Err(WalError::Version {
            file: name.into(),
            found,
        });
    }
    if header[4..8] != id.sub.to_le_bytes() || header[8..16] != id.revision.0.to_le_bytes() {
        return Err(damaged("slice ID mismatch"));
    }
    let count = header[16..].try_into().expect("eight bytes are left");
    Ok(u64::from_le_bytes(count))
}

/// A number for the slice that goes into each frame's checksum, so that the frames of one slice
/// fail verification in another. The v2 index and the rotated `sub` share no bits in practice; if
/// they do, the header still distinguishes the slices.
fn owner(id: ChangeId) -> u64 {
    id.revision.0 ^ u64::from(id.sub).rotate_right(16)
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::wal::MemoryFiles;

    const ID: ChangeId = ChangeId {
        revision: V2Index(300),
        sub: 2,
    };

    fn files_with_slice() -> MemoryFiles {
        let mut files = MemoryFiles::new();
        let records = [b"one".to_vec(), vec![], vec![7; 100]];
        write(&mut files, ID, &records).expect("the disk has space");
        files
    }

    #[test]
    fn written_data_is_read_back() {
        let files = files_with_slice();
        let bytes = files.bytes(&file_name(ID));
        assert_eq!(file_bytes([3, 0, 100].into_iter()), bytes.len() as u64);
        assert_eq!(first_record(ID, &bytes[..64]), Some(b"one".as_slice()));
        let read = read(&files, ID).expect("the data is intact");
        let records: Vec<&[u8]> = read.iter().collect();
        assert_eq!(records, [b"one".as_slice(), b"", &[7; 100]]);
    }

    #[test]
    fn a_slice_of_several_pieces_is_read_back() {
        let records: Vec<Vec<u8>> = (0..7).map(|n| vec![n; PIECE_BYTES / 3 + 1]).collect();
        assert_eq!(encode(ID, records.iter()).count(), 3);
        let mut files = MemoryFiles::new();
        write(&mut files, ID, &records).expect("the disk has space");
        let read = read(&files, ID).expect("the data is intact");
        assert!(read.iter().eq(records.iter().map(Vec::as_slice)));
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let files = files_with_slice();
        let name = file_name(ID);
        for at in 0..files.bytes(&name).len() {
            let mut flipped = files.clone();
            flipped.flip(&name, at, 0x40);
            let mut truncated = files.clone();
            truncated.cut(&name, at);
            for files in [flipped, truncated] {
                let error = read(&files, ID).expect_err("the file is corrupt");
                assert!(matches!(error, WalError::Damaged { file, .. } if file == name));
            }
        }
        let mut longer = files.clone();
        longer.cut(&name, files.bytes(&name).len() + 8);
        assert!(read(&longer, ID).is_err());
    }

    #[test]
    fn a_renamed_slice_is_rejected() {
        let mut files = files_with_slice();
        let other = ChangeId { sub: 3, ..ID };
        files
            .rename(&file_name(ID), &file_name(other))
            .expect("the file exists");
        assert!(matches!(read(&files, other), Err(WalError::Damaged { .. })));
        let file = file_name(ID);
        assert_eq!(read(&files, ID), Err(WalError::Missing { file }));
    }

    #[test]
    fn file_names_identify_the_slice() {
        assert_eq!(file_name(ID), "slice.00000000000000000300.2");
        assert_eq!(id_of(&file_name(ID)), Some(ID));
        for name in ["slice.300.2", "slice.00000000000000000300.02", "wal.seals"] {
            assert_eq!(id_of(name), None, "{name}");
        }
    }
}

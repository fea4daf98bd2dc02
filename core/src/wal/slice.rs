//! Reads and writes history slice files, whose records this module treats as opaque.
//!
//! A file has a header frame, one frame per record, and a final frame with a hash of them all. The
//! store provides the records. A slice is written before the checkpoint that lists it.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::ops::Range;

use xxhash_rust::xxh3::Xxh3Default;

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
pub fn read<F: Files>(files: &F, id: ChangeId) -> Result<Vec<Vec<u8>>, WalError> {
    parse(id, &metadata_file::read(files, &file_name(id), BYTES_MAX)?)
}

/// Verifies `bytes`, the file of slice `id`, and returns its records.
///
/// # Errors
/// `Damaged` or `Version` if the slice is unusable.
pub fn parse(id: ChangeId, bytes: &[u8]) -> Result<Vec<Vec<u8>>, WalError> {
    let mut rest = bytes;
    let read = |_, buffer: &mut [u8]| {
        buffer.copy_from_slice(rest.split_off(..buffer.len()).unwrap_or_default());
        Ok(())
    };
    let (mut decoder, mut records) = (Decoder::new(id, bytes.len() as u64, read)?, Vec::new());
    while let Some(record) = decoder.next_record()? {
        records.push(record.to_vec());
    }
    Ok(records)
}

/// Reads and verifies a slice's file piece by piece. A large delete makes a slice as large as the
/// store, which must not be in memory twice.
pub struct Decoder<R> {
    id: ChangeId,
    /// Fills a buffer from an offset in the file. The calls are consecutive.
    read: R,
    file_bytes: u64,
    /// The part of the file from the offset `start` on.
    piece: Vec<u8>,
    start: u64,
    /// The offset of the next frame in `piece`.
    next: usize,
    records_left: u64,
    /// The hash of the file up to the next frame, or up to the last once that was read.
    hash: Xxh3Default,
    is_finished: bool,
}

impl<R: FnMut(u64, &mut [u8]) -> Result<(), WalError>> Decoder<R> {
    /// Reads the header of slice `id`.
    ///
    /// # Errors
    /// As [`next_record`](Self::next_record), or `Version`.
    pub fn new(id: ChangeId, file_bytes: u64, read: R) -> Result<Self, WalError> {
        let mut decoder = Self {
            id,
            read,
            file_bytes,
            piece: Vec::new(),
            start: 0,
            next: 0,
            records_left: 0,
            hash: Xxh3Default::new(),
            is_finished: false,
        };
        let header = decoder.next_frame(true)?;
        decoder.records_left = check_header(&file_name(id), id, &decoder.piece[header])?;
        Ok(decoder)
    }

    /// The number of records that have not been returned.
    pub const fn records_left(&self) -> u64 {
        self.records_left
    }

    /// The next record, or `None` once the whole file is verified.
    ///
    /// # Errors
    /// `Damaged` if the slice is unusable, or the error from reading it.
    pub fn next_record(&mut self) -> Result<Option<&[u8]>, WalError> {
        if self.records_left > 0 {
            self.records_left -= 1;
            let record = self.next_frame(true)?;
            return Ok(Some(&self.piece[record]));
        }
        if !self.is_finished {
            let footer = self.next_frame(false)?;
            if self.piece[footer] != self.hash() {
                return Err(self.damaged("file hash mismatch"));
            }
            if self.offset() != self.file_bytes {
                return Err(self.damaged("trailing bytes"));
            }
            self.is_finished = true;
        }
        Ok(None)
    }

    /// After the last record, the hash of the file, which is also its last bytes.
    pub fn hash(&self) -> [u8; 16] {
        self.hash.digest128().to_le_bytes()
    }

    /// Verifies the next frame, and returns where `piece` has its body.
    fn next_frame(&mut self, is_hashed: bool) -> Result<Range<usize>, WalError> {
        self.fill(frame::HEADER_BYTES)?;
        let claimed = frame::claimed_end(&self.piece, owner(self.id), self.next) - self.next;
        self.fill(claimed.saturating_add(frame::ALIGNMENT))?;
        let frame = frame::parse_in_piece(&self.piece, self.start, owner(self.id), self.next);
        let frame = frame.ok_or_else(|| self.damaged("checksum mismatch"))?;
        let body = self.next + frame::HEADER_BYTES;
        if is_hashed {
            self.hash.update(&self.piece[self.next..frame.end]);
        }
        self.next = frame.end;
        Ok(body..body + frame.body.len())
    }

    /// Makes `piece` hold `bytes` from the next frame on, or else the rest of the file.
    fn fill(&mut self, bytes: usize) -> Result<(), WalError> {
        let (buffered, offset) = (self.piece.len() - self.next, self.offset());
        let rest = usize::try_from(self.file_bytes - offset).unwrap_or(usize::MAX);
        if buffered >= bytes.min(rest) {
            return Ok(());
        }
        self.piece.drain(..self.next);
        (self.start, self.next) = (offset, 0);
        self.piece.resize(bytes.max(PIECE_BYTES).min(rest), 0);
        (self.read)(offset + buffered as u64, &mut self.piece[buffered..])
    }

    const fn offset(&self) -> u64 {
        self.start + self.next as u64
    }

    fn damaged(&self, description: &'static str) -> WalError {
        WalError::damaged(&file_name(self.id), self.offset(), description)
    }
}

impl<R> fmt::Debug for Decoder<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Decoder({})", self.id)
    }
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
        assert_eq!(read, [b"one".as_slice(), b"", &[7; 100]]);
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

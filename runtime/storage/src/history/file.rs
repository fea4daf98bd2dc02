//! Reads the file of one slice, piece by piece.

use std::io;
use std::sync::Arc;

use quorate_core::store::{SliceId, SliceInfo};
use quorate_core::wal::slice::{self, Decoder};
use quorate_core::wal::{FileError, WalError};
use serde::{Deserialize, Serialize};

use crate::disk::{File, Mode, read_range};
use crate::error::is_unreadable;
use crate::files::Directory;
use crate::values::ValueRef;
use crate::values::packed::Packed;

/// Starts the first record of a packed slice. No event starts like this, packed or not.
pub(super) const HEADER_MARKER: [u8; 2] = [0x81, 0];

/// That record ends within this many bytes of the file.
const HEADER_END_MAX: u64 = 256;

/// The last bytes of a slice's file, which are a hash of the others.
pub(super) type SliceHash = [u8; 16];

type ReadAt = Box<dyn FnMut(u64, &mut [u8]) -> Result<(), WalError>>;

/// Describes a packed slice, which could otherwise be checked only by reading all its values.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PackedHeader {
    /// The length of the unpacked file.
    pub(super) file_bytes: u64,
    pub(super) info: SliceInfo,
}

impl PackedHeader {
    pub(super) fn parse(record: &[u8]) -> Option<Self> {
        postcard::from_bytes(record.strip_prefix(&HEADER_MARKER)?).ok()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, HEADER_MARKER.to_vec()).expect("plain data encodes")
    }
}

/// The open file of a slice, which stays readable if a checkpoint removes it.
#[derive(Debug)]
pub(crate) struct OpenSlice {
    pub(super) id: SliceId,
    pub(crate) file: Arc<dyn File>,
    pub(crate) file_bytes: u64,
    pub(crate) is_packed: bool,
    pub(crate) unpacked_bytes: u64,
}

impl OpenSlice {
    /// Opens the file, whether or not the slice is marked as lost.
    pub(super) fn new(files: &Directory, id: SliceId) -> io::Result<Self> {
        let path = files.path().join(slice::file_name(id));
        let file = files.disk().open(&path, Mode::Read)?;
        let length = file.length()?;
        let start = read_range(&*file, 0..length.min(HEADER_END_MAX))?;
        let header = slice::first_record(id, &start).and_then(PackedHeader::parse);
        Ok(Self {
            id,
            file: file.into(),
            file_bytes: length,
            is_packed: header.is_some(),
            unpacked_bytes: header.map_or(length, |header| header.file_bytes),
        })
    }

    /// Its records, with the header of a packed slice first.
    pub(super) fn records(&self) -> Result<Decoder<ReadAt>, WalError> {
        decoder(self.id, Arc::clone(&self.file))
    }

    /// The values that the slice refers to. A corrupt slice has none.
    pub(crate) fn references(&self) -> io::Result<Vec<ValueRef>> {
        let mut references = Vec::new();
        if !self.is_packed {
            return Ok(references);
        }
        let add = |record: &[u8]| add_references(&mut references, record);
        match self.records().and_then(|records| visit_all(records, add)) {
            Ok(_) => Ok(references),
            Err(WalError::Damaged { .. } | WalError::Version { .. }) => Ok(Vec::new()),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

/// Passes each record of a slice to `visit`, and verifies the file. After an error, the records
/// that were visited must not be used. An unreadable sector counts as corruption.
pub(crate) fn visit_records(
    files: &Directory,
    id: SliceId,
    visit: impl FnMut(&[u8]),
) -> Result<SliceHash, WalError> {
    let path = files.path().join(slice::file_name(id));
    let file = files.disk().open(&path, Mode::Read);
    let file = file.map_err(|error| read_error(id, &error))?;
    visit_all(decoder(id, file.into())?, visit)
}

/// Appends the references of a record, if it is packed.
pub(crate) fn add_references(references: &mut Vec<ValueRef>, record: &[u8]) {
    references.extend(Packed::parse(record).iter().flat_map(Packed::references));
}

fn decoder(id: SliceId, file: Arc<dyn File>) -> Result<Decoder<ReadAt>, WalError> {
    let length = file.length().map_err(|error| read_error(id, &error))?;
    let read = move |offset, buffer: &mut [u8]| {
        (file.read_at(buffer, offset)).map_err(|error| read_error(id, &error))
    };
    Decoder::new(id, length, Box::new(read) as ReadAt)
}

fn visit_all(
    mut records: Decoder<ReadAt>,
    mut visit: impl FnMut(&[u8]),
) -> Result<SliceHash, WalError> {
    while let Some(record) = records.next_record()? {
        visit(record);
    }
    Ok(records.hash())
}

fn read_error(id: SliceId, error: &io::Error) -> WalError {
    let file = slice::file_name(id);
    if error.kind() == io::ErrorKind::NotFound {
        WalError::Missing { file }
    } else if is_unreadable(error) {
        let (offset, what) = (0, "the file cannot be read");
        WalError::Damaged { file, offset, what }
    } else {
        let error = FileError::Other(error.to_string());
        WalError::File { file, error }
    }
}

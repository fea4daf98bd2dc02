//! The format of a value file.
//!
//! ```text
//! values | contents | length of the contents: u32 | XXH3 of the contents: u64 | magic "qrv1"
//! ```
//!
//! The values follow each other without gaps. The contents list their [`ValueRef`]s in postcard,
//! and their hash is seeded with the file's number. Integers are little-endian.

use std::io::{self, ErrorKind};
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ValueRef;
use crate::disk::{Disk, Mode};
use crate::error::is_unreadable;

/// The suffix of a file that is being written.
pub(super) const UNFINISHED: &str = ".new";
const MAGIC: [u8; 4] = *b"qrv1";
const TRAILER_BYTES: u64 = 16;

pub(super) fn name(number: u32) -> String {
    format!("{number:010}")
}

pub(super) fn number_of(file_name: &str) -> Option<u32> {
    let number = file_name.parse().ok()?;
    (name(number) == file_name).then_some(number)
}

/// Everything that follows the values in file `number`.
pub(super) fn encode_contents(contents: &[ValueRef], number: u32) -> Vec<u8> {
    let mut bytes = postcard::to_allocvec(contents).expect("plain data encodes");
    let length = u32::try_from(bytes.len()).expect("a file has a limited number of values");
    let hash = xxh3_64_with_seed(&bytes, number.into());
    bytes.extend(length.to_le_bytes());
    bytes.extend(hash.to_le_bytes());
    bytes.extend(MAGIC);
    bytes
}

/// Lists the values of file `number`, in order.
///
/// # Errors
///
/// `InvalidData` if the list is corrupt. Each error names the file.
pub(super) fn read_contents(disk: &Disk, path: &Path, number: u32) -> io::Result<Vec<ValueRef>> {
    let read = || {
        let corrupt = || io::Error::new(ErrorKind::InvalidData, "the list of values is corrupt");
        let file = disk.open(path, Mode::Read)?;
        let end = file.length()?.checked_sub(TRAILER_BYTES);
        let end = end.ok_or_else(corrupt)?;
        let (mut length, mut hash, mut magic) = ([0; 4], [0; 8], [0; 4]);
        file.read_at(&mut length, end)?;
        file.read_at(&mut hash, end + 4)?;
        file.read_at(&mut magic, end + 12)?;
        let length = u32::from_le_bytes(length);
        let start = end.checked_sub(length.into()).filter(|_| magic == MAGIC);
        let start = start.ok_or_else(corrupt)?;
        let mut bytes = vec![0; length as usize];
        file.read_at(&mut bytes, start)?;
        if xxh3_64_with_seed(&bytes, number.into()) != u64::from_le_bytes(hash) {
            return Err(corrupt());
        }
        let contents: Vec<ValueRef> = postcard::from_bytes(&bytes).map_err(|_| corrupt())?;
        let total: u64 = contents.iter().map(|value| u64::from(value.length)).sum();
        (total == start).then_some(contents).ok_or_else(corrupt)
    };
    read().map_err(|error| at(path, &error))
}

/// Adds the file's path to an error. An unreadable sector counts as invalid data.
pub(super) fn at(path: &Path, error: &io::Error) -> io::Error {
    let kind = match is_unreadable(error) {
        true => ErrorKind::InvalidData,
        false => error.kind(),
    };
    io::Error::new(kind, format!("{}: {error}", path.display()))
}

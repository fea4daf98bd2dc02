//! The format of a value file.
//!
//! ```text
//! values | contents | length of the contents: u32 | XXH3 of the contents: u64 | magic "qrv1"
//! ```
//!
//! The values follow each other without gaps. The contents list their [`ValueRef`]s in postcard,
//! and their hash is seeded with the file's number. Integers are little-endian.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;

use postcard::experimental::serialized_size;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ValueRef;
use crate::disk::{Disk, File, Mode, read_range};
use crate::error::is_unreadable;

pub(super) const UNFINISHED: &str = ".new";
/// The suffix of an empty file, which marks a value file as having lost a value.
pub(super) const LOST: &str = ".lost";
const MAGIC: [u8; 4] = *b"qrv1";
const TRAILER_BYTES: u64 = 16;
/// `peek` reads this much of the list: enough for two varints, the count and the first v2 index.
const PEEK_BYTES: u64 = 20;

pub(super) fn name(number: u32) -> String {
    format!("{number:010}")
}

pub(super) fn number_of(file_name: &str) -> Option<u32> {
    let number = file_name.parse().ok()?;
    (name(number) == file_name).then_some(number)
}

#[derive(Default)]
pub(super) struct Contents {
    pub(super) values: Vec<ValueRef>,
    /// The total size of the values, which is also the offset of the list in the file.
    pub(super) bytes: u64,
    encoded: Vec<u8>,
}

impl Contents {
    pub(super) fn new(values: Vec<ValueRef>) -> Self {
        Self {
            bytes: values.iter().map(|value| u64::from(value.length)).sum(),
            encoded: postcard::to_allocvec(&values).expect("plain data encodes"),
            values,
        }
    }

    pub(super) fn encode(&self, number: u32, out: &mut Vec<u8>) {
        let length = u32::try_from(self.encoded.len());
        out.extend(&self.encoded);
        out.extend(length.expect("a file has few enough values").to_le_bytes());
        out.extend(xxh3_64_with_seed(&self.encoded, number.into()).to_le_bytes());
        out.extend(MAGIC);
    }

    pub(super) const fn file_bytes(&self) -> u64 {
        self.bytes + self.encoded.len() as u64 + TRAILER_BYTES
    }

    /// The file offset of the list's first reference, which follows the number of references.
    pub(super) fn list_offset(&self) -> u64 {
        self.bytes + encoded_size(&self.values.len()) as u64
    }

    /// The part of the encoded list that holds `values`. It starts `offset` bytes after
    /// `list_offset`.
    pub(super) fn list(&self, offset: usize, values: &[ValueRef]) -> &[u8] {
        let start = encoded_size(&self.values.len()) + offset;
        let length: usize = values.iter().map(encoded_size).sum();
        &self.encoded[start..start + length]
    }
}

fn encoded_size(value: &impl Serialize) -> usize {
    serialized_size(value).expect("plain data encodes")
}

/// The size of the values in a file, and the v2 index of the first. Neither is verified.
pub(super) fn peek(disk: &Disk, path: &Path) -> io::Result<(u64, u64)> {
    let read = || {
        let file = disk.open(path, Mode::Read)?;
        let (list, _) = read_trailer(&*file)?;
        let bytes = read_range(&*file, list.start..list.end.min(list.start + PEEK_BYTES))?;
        let first = postcard::from_bytes::<(u64, u64)>(&bytes).map_or(0, |(_, index)| index);
        Ok((list.start, first))
    };
    read().map_err(|error| at(path, &error))
}

/// Lists the values of file `number`. Each error names the file, and a corrupt list is
/// `InvalidData`.
pub(super) fn read_contents(disk: &Disk, path: &Path, number: u32) -> io::Result<Contents> {
    let read = || contents_of(&*disk.open(path, Mode::Read)?, number);
    read().map_err(|error| at(path, &error))
}

pub(super) fn contents_of(file: &dyn File, number: u32) -> io::Result<Contents> {
    let (list, hash) = read_trailer(file)?;
    let bytes = read_range(file, list.clone())?;
    if xxh3_64_with_seed(&bytes, number.into()) != hash {
        return Err(corrupt_list());
    }
    let contents = Contents::new(postcard::from_bytes(&bytes).map_err(|_| corrupt_list())?);
    let is_valid = contents.bytes == list.start && contents.encoded == bytes;
    is_valid.then_some(contents).ok_or_else(corrupt_list)
}

/// Returns where the list is, and its hash.
fn read_trailer(file: &dyn File) -> io::Result<(Range<u64>, u64)> {
    let end = file.length()?.checked_sub(TRAILER_BYTES);
    let end = end.ok_or_else(corrupt_list)?;
    let trailer = read_range(file, end..end + TRAILER_BYTES)?;
    let fields = postcard::from_bytes::<([u8; 4], [u8; 8], [u8; 4])>(&trailer);
    let (length, hash, magic) = fields.map_err(|_| corrupt_list())?;
    let start = end.checked_sub(u32::from_le_bytes(length).into());
    let start = start.filter(|_| magic == MAGIC).ok_or_else(corrupt_list)?;
    Ok((start..end, u64::from_le_bytes(hash)))
}

pub(super) fn corrupt_list() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the list of values is corrupt")
}

/// Adds the file's path to an error. An unreadable sector counts as invalid data.
pub(super) fn at(path: &Path, error: &io::Error) -> io::Error {
    let kind = match is_unreadable(error) {
        true => ErrorKind::InvalidData,
        false => error.kind(),
    };
    io::Error::new(kind, format!("{}: {error}", path.display()))
}

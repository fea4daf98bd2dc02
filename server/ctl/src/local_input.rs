//! Opens an input file, and reads its start, so that an endless one is refused by its format.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd as _;
use std::path::Path;

/// The start of an input, by which its format is recognized before the rest is read.
pub(crate) const START_BYTES: u64 = 64 << 10;

/// Opens a file, or standard input for `-`.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    match path.as_os_str() == "-" {
        true => Ok(io::stdin().as_fd().try_clone_to_owned()?.into()),
        false => File::open(path),
    }
}

/// Reads the first [`START_BYTES`], or all of a shorter input.
pub(crate) fn start(input: impl Read) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    input.take(START_BYTES).read_to_end(&mut start)?;
    Ok(start)
}

//! Reads and parses the JSON file of an import, which may be a pipe.

use std::io::Read as _;
use std::path::Path;

use quorate_backup::tree::{self, Export};
use quorate_util::encoding::decode_lossy;

use crate::atomic_file::in_file;
use crate::error::Result;
use crate::file_kind;
use crate::local_input::{self, START_BYTES};

/// The most that is read from a pipe or a device, which may never end. A regular file has no limit.
const PIPE_BYTES_MAX: u64 = 1 << 30;

pub(super) fn read(path: &Path) -> Result<Export> {
    let mut file = local_input::open(path).map_err(in_file(path))?;
    let mut text = local_input::start(&file).map_err(in_file(path))?;
    if let Some(advice) = file_kind::advice(&text) {
        return Err(in_file(path)(advice));
    }
    // For a short file, the parser has the better message.
    let is_object = decode_lossy(&text).trim_start().starts_with('{');
    if !is_object && text.len() as u64 == START_BYTES {
        return Err(in_file(path)(
            "not a JSON object; name a file from `quoratectl export`",
        ));
    }
    if file.metadata().map_err(in_file(path))?.is_file() {
        file.read_to_end(&mut text).map_err(in_file(path))?;
    } else {
        let mut rest = file.take(PIPE_BYTES_MAX + 1 - text.len() as u64);
        rest.read_to_end(&mut text).map_err(in_file(path))?;
        if rest.limit() == 0 {
            return Err(in_file(path)(
                "a pipe may deliver at most 1 GiB; import a larger export from a regular file",
            ));
        }
    }
    tree::parse_export(&text).map_err(in_file(path))
}

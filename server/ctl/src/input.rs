//! Reads standard input, up to a limit, so that an endless pipe gets an error.

use std::io::{self, BufRead as _, Read as _};

use quorate_util::text::byte_size;

use crate::error::{Error, Result};

/// Far more than any password or answer to a question.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// The largest request that a member can be configured to accept.
pub(crate) const REQUEST_BYTES_MAX: u64 = quorate_config::BODY_BYTES_MAX as u64;

/// Reads all of the input as the value of a key.
pub(crate) fn value(bytes_max: u64) -> Result<Vec<u8>> {
    let mut value = Vec::new();
    let mut input = io::stdin().take(bytes_max.saturating_add(1));
    if input.read_to_end(&mut value)? as u64 > bytes_max {
        return Err(too_large(bytes_max));
    }
    Ok(value)
}

/// Reads a password or an answer, without its line break. `None` at the end of the input.
pub(crate) fn short_line() -> Result<Option<String>> {
    let mut input = io::stdin().lock().take(LINE_BYTES_MAX + 1);
    let line = input.by_ref().lines().next();
    if input.limit() == 0 {
        return Err(Error::new(format!(
            "the line on standard input exceeds {}; expected a password or an answer",
            byte_size(LINE_BYTES_MAX)
        )));
    }
    Ok(line.transpose()?)
}

pub(crate) fn too_large(bytes_max: u64) -> Error {
    Error::new(format!(
        "standard input exceeds {}, which is too large for one request; split it",
        byte_size(bytes_max)
    ))
}

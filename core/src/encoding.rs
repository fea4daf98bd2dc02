//! The postcard encoding that peer frames, log records and table rows share.

use alloc::vec::Vec;
use core::fmt;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The version this code writes, and the only one it reads.
pub const VERSION: u8 = 1;

/// Why bytes from a peer or from disk could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// The input ends too early.
    Truncated,
    /// The declared length exceeds the limit, or the input has trailing bytes.
    TooLong,
    /// The checksum does not match.
    Checksum,
    /// The format version is not supported.
    Version {
        /// The version in the input.
        found: u8,
    },
    /// The tag is not the expected one.
    Tag {
        /// The tag in the input.
        found: u8,
    },
    /// The input is intact but invalid, so a newer or faulty program wrote it.
    Malformed,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Truncated => write!(f, "is truncated"),
            Self::TooLong => write!(f, "is too long"),
            Self::Checksum => write!(f, "fails its checksum"),
            Self::Version { found } => write!(f, "has version {found}, not {VERSION}"),
            Self::Tag { found } => write!(f, "has the unexpected tag {found}"),
            Self::Malformed => write!(f, "is malformed"),
        }
    }
}

impl core::error::Error for DecodeError {}

pub(crate) fn put<T: Serialize + ?Sized>(buffer: &mut Vec<u8>, value: &T) {
    postcard::serialize_with_flavor(value, Appending(buffer))
        .expect("numbers, bytes and sequences of known length encode");
}

pub(crate) fn take<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, [..])) | Err(_) => Err(DecodeError::Malformed),
    }
}

/// Decodes the value at the front of `bytes`. Returns it and the remaining bytes.
pub(crate) fn take_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), DecodeError> {
    postcard::take_from_bytes(bytes).map_err(|_| DecodeError::Malformed)
}

/// Lets postcard append to a buffer that has a header in it already.
struct Appending<'a>(&'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for Appending<'_> {
    type Output = ();

    fn try_extend(&mut self, data: &[u8]) -> postcard::Result<()> {
        // Most integers take one byte, for which a call to memcpy is slow.
        match data {
            &[byte] => self.0.push(byte),
            _ => self.0.extend_from_slice(data),
        }
        Ok(())
    }

    fn try_push(&mut self, data: u8) -> postcard::Result<()> {
        self.0.push(data);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

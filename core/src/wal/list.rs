//! The segment list, which lets recovery detect a missing segment.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::error::WalError;
use super::files::Files;
use super::metadata_file;
use super::record::{Position, VERSION};
use super::segment::Listed;
use crate::encoding;
use crate::ids::Index;

pub(super) const LIST: &str = "wal.segments";

/// The segments of the log, in order. The first one begins at `start`. Those after the last written
/// one are preallocated, and their contents are not part of the log.
///
/// A segment is listed before it is written, and unlisted before it is recycled or removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct List {
    pub(super) start: Position,
    pub(super) segments: Vec<Listed>,
    /// The repair target.
    pub(super) held: Option<Index>,
}

impl List {
    pub(super) fn load<F: Files>(files: &F) -> Result<Self, WalError> {
        let bytes = metadata_file::load(files, LIST)?;
        let malformed = || WalError::damaged(LIST, 0, "malformed segment list");
        let (version, body) = bytes.split_first_chunk().ok_or_else(malformed)?;
        let found = u16::from_le_bytes(*version);
        if found != VERSION {
            let file = LIST.into();
            return Err(WalError::Version { file, found });
        }
        let list: Self = encoding::take(body).map_err(|_| malformed())?;
        let ascending = list
            .segments
            .windows(2)
            .all(|pair| pair[0].generation < pair[1].generation);
        // The log always continues after a cut, so the last segment must exist and have none.
        let last_is_cut = list.segments.last().is_none_or(|last| last.cut.is_some());
        if ascending && !last_is_cut {
            Ok(list)
        } else {
            Err(malformed())
        }
    }

    pub(super) fn store<F: Files>(&self, files: &mut F) -> Result<(), WalError> {
        let mut bytes = Vec::from(VERSION.to_le_bytes());
        encoding::put(&mut bytes, self);
        metadata_file::store(files, LIST, &bytes)
    }
}

//! The encodings of the rows that have [`Stored`] values: keys and events.
//!
//! | Encoding | A value's length is followed by | Use |
//! |---|---|---|
//! | Canonical | Its bytes | Sizes, backups, and the state hash before cluster format 6 |
//! | Digested | Its digest | The state hash from cluster format 6 on |
//! | Split | Its bytes, unless it is large | Checkpoints |

use alloc::vec::Vec;

use super::row::{RowKey, hash_and_size_with};
use super::stored::Stored;
use super::value_source::{Unreadable, ValueSource};
use crate::membership::ClusterFormat;

const DIGEST_BYTES: u64 = size_of::<u64>() as u64;

pub(super) trait Valued {
    /// Appends the canonical encoding, except that `value` appends each value.
    fn encode_with(&self, row: &mut Vec<u8>, value: impl FnMut(&Stored, &mut Vec<u8>));

    fn split(&self) -> SplitRow {
        let (mut rest, mut values) = (Vec::with_capacity(128), Vec::new());
        self.encode_with(&mut rest, |value, row| {
            value.encode_small(row);
            if value.reference().is_some() {
                values.push((row.len(), value.clone()));
            }
        });
        SplitRow { rest, values }
    }

    /// The row's contribution to the state hash, and its size in canonical encoding with its key.
    /// A cold value gives the right result only with [`Scheme::Digests`].
    fn hash(&self, key: &RowKey, scheme: Scheme, scratch: &mut Vec<u8>) -> (u128, u64) {
        if scheme == Scheme::Bytes {
            let encode = |row: &mut Vec<u8>| self.encode_with(row, Stored::encode_resident);
            return hash_and_size_with(key, scratch, encode);
        }
        let (mut value_bytes, mut digest_bytes) = (0, 0);
        let (hash, bytes) = hash_and_size_with(key, scratch, |row| {
            self.encode_with(row, |value, row| {
                value.encode_digest(row);
                value_bytes += value.len() as u64;
                digest_bytes += DIGEST_BYTES;
            });
        });
        (hash, bytes + value_bytes - digest_bytes)
    }
}

/// What the state hash covers of the values of keys and events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Scheme {
    #[default]
    Bytes,
    Digests,
}

impl Scheme {
    pub(super) fn of(format: ClusterFormat) -> Self {
        match format >= ClusterFormat::V6 {
            true => Self::Digests,
            false => Self::Bytes,
        }
    }
}

/// An encoded row whose large values are cut out, so that storage can keep them in value files.
#[derive(Clone, Debug, Default)]
pub struct SplitRow {
    /// The row without those values. Their lengths stay.
    pub rest: Vec<u8>,
    /// Each of them, with the offset in `rest` at which it belongs.
    pub values: Vec<(usize, Stored)>,
}

impl From<Vec<u8>> for SplitRow {
    fn from(rest: Vec<u8>) -> Self {
        let values = Vec::new();
        Self { rest, values }
    }
}

impl SplitRow {
    /// The length of the canonical encoding.
    #[must_use]
    pub fn joined_bytes(&self) -> usize {
        self.rest.len() + self.values.iter().map(|it| it.1.len()).sum::<usize>()
    }

    /// Takes the large value of a key, and leaves `rest` with an empty one.
    pub(super) fn take_key_value(&mut self) -> Option<Stored> {
        let (position, value) = self.values.pop()?;
        let mut length = Vec::new();
        crate::encoding::put(&mut length, &value.len());
        self.rest.splice(position - length.len()..position, [0]);
        Some(value)
    }

    /// The canonical encoding.
    ///
    /// # Errors
    /// A value is cold, and cannot be read from `source`.
    pub fn join(self, source: &ValueSource) -> Result<Vec<u8>, Unreadable> {
        if self.values.is_empty() {
            return Ok(self.rest);
        }
        let (mut row, mut copied) = (Vec::with_capacity(self.joined_bytes()), 0);
        for (position, value) in &self.values {
            row.extend_from_slice(&self.rest[copied..*position]);
            row.extend_from_slice(&source.load_one(value)?);
            copied = *position;
        }
        row.extend_from_slice(&self.rest[copied..]);
        Ok(row)
    }
}

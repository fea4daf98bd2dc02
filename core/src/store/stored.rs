//! A client's value as the store holds it: its bytes, or only a reference to them on disk.
//!
//! A value whose bytes are in memory is *resident*, and any other is *cold*. That differs between
//! members, so nothing replicated may depend on it. [`Stored`] therefore does not dereference to
//! bytes, and its length is always that of the value.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::encoding;
use crate::ids::V2Index;
use crate::protocol::Value;
use crate::thresholds::LARGE_VALUE_BYTES;

/// Identifies a value. The hash is not cryptographic, but each write has a v2 index of its own, so
/// clients cannot make two IDs collide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct ValueId {
    /// The v2 index of the write that first stored it. A restore numbers the values anew.
    pub index: u64,
    /// The value's *digest*, its XXH3, which also serves as its checksum.
    #[serde(with = "postcard::fixint::le")]
    pub hash: u64,
}

/// Refers to a value in a member's value files. Its encoding is part of their format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct ValueRef {
    /// The value's ID.
    pub id: ValueId,
    /// Its length in bytes.
    pub length: u32,
}

impl ValueRef {
    /// The reference to `value`, which was written at the v2 index `index`. `None` for the index 0,
    /// which identifies no write.
    #[must_use]
    pub fn new(index: u64, value: &[u8]) -> Option<Self> {
        let length = value.len().try_into().ok().filter(|_| index > 0)?;
        let hash = XxHash3_64::oneshot(value);
        let id = ValueId { index, hash };
        Some(Self { id, length })
    }

    /// See [`ValueId::index`].
    #[must_use]
    pub const fn index(&self) -> u64 {
        self.id.index
    }

    /// Whether `value` has this length and digest.
    #[must_use]
    pub fn matches(&self, value: &[u8]) -> bool {
        value.len() == self.length as usize && XxHash3_64::oneshot(value) == self.id.hash
    }
}

/// The value of a key or of a history record. Cloning is cheap.
#[derive(Clone)]
pub struct Stored(Form);

#[derive(Clone)]
enum Form {
    Small(Arc<[u8]>),
    Large(Arc<Large>),
}

struct Large {
    reference: ValueRef,
    bytes: Option<Value>,
    /// Whether the tables may have it inside its row, where no reference can find it.
    is_pinned: bool,
}

impl Stored {
    /// A value of the write at `written`, which is large from `large_bytes` on.
    pub(super) fn new(value: Value, written: V2Index, large_bytes: usize, is_pinned: bool) -> Self {
        let is_large = value.len() >= large_bytes;
        match is_large.then(|| ValueRef::new(written.0, &value)).flatten() {
            Some(reference) => Self::large(reference, Some(value), is_pinned),
            None => Self(Form::Small(value.into_shared())),
        }
    }

    /// A value that was decoded from inside a row.
    pub(super) fn unpacked(value: Value, written: V2Index) -> Self {
        Self::new(value, written, LARGE_VALUE_BYTES, true)
    }

    /// A value in the value files. The caller has verified any `bytes` against `reference`.
    #[must_use]
    pub fn filed(reference: ValueRef, bytes: Option<Value>) -> Self {
        Self::large(reference, bytes, false)
    }

    fn large(reference: ValueRef, bytes: Option<Value>, is_pinned: bool) -> Self {
        Self(Form::Large(Arc::new(Large {
            reference,
            bytes,
            is_pinned,
        })))
    }

    /// The same value for a key that is written again at `written`. A resident value gets a new ID,
    /// which is the one that its row would get if it were packed later.
    pub(super) fn rewritten(&self, written: V2Index, is_pinned: bool) -> Self {
        match &self.0 {
            Form::Large(large) if large.bytes.is_some() => {
                let mut reference = large.reference;
                reference.id.index = written.0;
                Self::large(reference, large.bytes.clone(), is_pinned)
            }
            Form::Small(_) | Form::Large(_) => self.clone(),
        }
    }

    /// The length of the value, whether or not it is resident.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Small(bytes) => bytes.len(),
            Form::Large(large) => large.reference.length as usize,
        }
    }

    /// Whether the value has no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The bytes, if they are resident.
    #[must_use]
    pub fn bytes(&self) -> Option<&[u8]> {
        match &self.0 {
            Form::Small(bytes) => Some(bytes),
            Form::Large(large) => large.bytes.as_deref(),
        }
    }

    /// The value if it is resident, and otherwise the reference by which to read it.
    ///
    /// # Errors
    /// It is cold.
    pub fn resident(&self) -> Result<Value, ValueRef> {
        match &self.0 {
            Form::Small(bytes) => Ok(Value::from_shared(bytes.clone())),
            Form::Large(large) => large.bytes.clone().ok_or(large.reference),
        }
    }

    /// The reference of a large value.
    #[must_use]
    pub fn reference(&self) -> Option<ValueRef> {
        self.as_large().map(|large| large.reference)
    }

    /// The reference of a cold value.
    #[must_use]
    pub fn cold(&self) -> Option<ValueRef> {
        let large = self.as_large().filter(|large| large.bytes.is_none());
        large.map(|large| large.reference)
    }

    /// Whether the value can be cold, once a checkpoint has saved it.
    pub(super) fn is_evictable(&self) -> bool {
        self.as_large().is_some_and(|large| !large.is_pinned)
    }

    /// Appends the value as postcard encodes bytes, but with `content` in place of those.
    fn encode_with(&self, row: &mut Vec<u8>, content: &[u8]) {
        encoding::put(row, &self.len());
        row.extend_from_slice(content);
    }

    /// Appends the value as the state hash covers it from cluster format 6 on: with its digest in
    /// place of its bytes. Small values are no exception, so the hash does not depend on which
    /// values count as large.
    pub(super) fn encode_digest(&self, row: &mut Vec<u8>) {
        let digest = match &self.0 {
            Form::Small(bytes) => XxHash3_64::oneshot(bytes),
            Form::Large(large) => large.reference.id.hash,
        };
        self.encode_with(row, &digest.to_le_bytes());
    }

    /// Appends the canonical encoding. A cold value gets no bytes, so the row does not decode.
    pub(super) fn encode_resident(&self, row: &mut Vec<u8>) {
        self.encode_with(row, self.bytes().unwrap_or_default());
    }

    /// Appends the canonical encoding, but only the length of a large value.
    pub(super) fn encode_small(&self, row: &mut Vec<u8>) {
        match &self.0 {
            Form::Small(bytes) => self.encode_with(row, bytes),
            Form::Large(_) => self.encode_with(row, &[]),
        }
    }

    fn as_large(&self) -> Option<&Large> {
        match &self.0 {
            Form::Small(_) => None,
            Form::Large(large) => Some(large),
        }
    }
}

impl Default for Stored {
    fn default() -> Self {
        Self(Form::Small(Value::default().into_shared()))
    }
}

impl fmt::Debug for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.resident() {
            Ok(value) => value.fmt(f),
            Err(reference) => reference.fmt(f),
        }
    }
}

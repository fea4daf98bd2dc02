//! Shared, immutable byte strings for keys and values, without spare capacity.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::borrow::Borrow;
use core::cmp::Ordering;
use core::fmt;
use core::hash::{Hash, Hasher};
use core::ops::Deref;

use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An immutable byte string shared by the log, the tables, history and responses. The bytes are
/// copied once, on arrival.
///
/// It is a two-word handle to an allocation of the exact size, because a slice of a larger buffer
/// would keep that buffer alive.
#[derive(Clone)]
pub struct Value(Storage);

/// From this size on, the `Arc`'s reference counts are allocated separately from the bytes.
/// Allocators round a size up by as much as a quarter, so a value of exactly 4 KiB plus 16 bytes of
/// counts would otherwise take 5 KiB.
const LARGE_BYTES: usize = 2048;

#[derive(Clone)]
enum Storage {
    Small(Arc<[u8]>),
    Large(Arc<Box<[u8]>>),
}

const _: () = assert!(size_of::<Value>() == 2 * size_of::<usize>());

impl Value {
    /// Copies `bytes`.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Self {
        Self(match bytes.len() {
            ..LARGE_BYTES => Storage::Small(Arc::from(bytes)),
            _ => Storage::Large(Arc::new(Box::from(bytes))),
        })
    }

    /// Whether another handle keeps these bytes in memory too, as the store does for its values.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        match &self.0 {
            Storage::Small(bytes) => Arc::strong_count(bytes) > 1,
            Storage::Large(bytes) => Arc::strong_count(bytes) > 1,
        }
    }

    /// The bytes in a single allocation. That copies those of a large value.
    pub(crate) fn into_shared(self) -> Arc<[u8]> {
        match self.0 {
            Storage::Small(bytes) => bytes,
            Storage::Large(bytes) => Arc::from(&**bytes),
        }
    }

    pub(crate) const fn from_shared(bytes: Arc<[u8]>) -> Self {
        Self(Storage::Small(bytes))
    }
}

impl PartialEq for Value {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        let (left, right): (&[u8], &[u8]) = (self, other);
        core::ptr::eq(left, right) || left == right
    }
}

impl Eq for Value {}

impl PartialOrd for Value {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Value {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(other)
    }
}

impl Hash for Value {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl Default for Value {
    fn default() -> Self {
        Self::new(&[])
    }
}

impl Deref for Value {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Storage::Small(bytes) => bytes,
            Storage::Large(bytes) => bytes,
        }
    }
}

/// Allows map lookups by bytes without constructing a `Value`. Both have the same order.
impl Borrow<[u8]> for Value {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::new(text.as_bytes())
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Self {
        Self::new(&bytes)
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.escape_ascii())
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Write readable text to JSON, which only the simulator uses. Binary formats take the
        // bytes, and so avoid the cost of the UTF-8 check.
        if serializer.is_human_readable()
            && let Ok(text) = str::from_utf8(self)
        {
            return serializer.serialize_str(text);
        }
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Bytes;

        impl<'de> Visitor<'de> for Bytes {
            type Value = Value;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Value, E> {
                Ok(Value::new(bytes))
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Value, E> {
                Ok(Value::new(text.as_bytes()))
            }

            fn visit_seq<A: de::SeqAccess<'de>>(self, mut bytes: A) -> Result<Value, A::Error> {
                let mut value = Vec::new();
                while let Some(byte) = bytes.next_element::<u8>()? {
                    value.push(byte);
                }
                Ok(Value::new(&value))
            }
        }

        if deserializer.is_human_readable() {
            deserializer.deserialize_any(Bytes)
        } else {
            deserializer.deserialize_bytes(Bytes)
        }
    }
}

#[cfg(feature = "arbitrary")]
impl<'a> arbitrary::Arbitrary<'a> for Value {
    fn arbitrary(u: &mut arbitrary::Unstructured<'a>) -> arbitrary::Result<Self> {
        Ok(Self::new(u.arbitrary()?))
    }
}

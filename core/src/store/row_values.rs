//! Finds clients' values in encoded rows without copying them, so that storage can keep the large
//! ones in separate files.

use super::event::{EventRef, EventStart, NodeStateRef};
use super::keyspace::KeyRowRef;
use super::request::CachedResponseRef;
use super::row::{EVENT_PREFIX, KEY_PREFIX, NUMBERED_PREFIX, OPAQUE_PREFIX};
use crate::ids::V2Index;

/// A kind of row that can hold clients' values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowKind {
    /// A [`KeyRow`](super::KeyRow).
    Key,
    /// A [`CachedResponse`](super::CachedResponse).
    Response,
    /// An [`Event`](super::Event).
    Event,
}

/// A value in an encoded row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowValue<'a> {
    /// The v2 index of its write. It is zero for the reserved rows of the key table.
    pub written: V2Index,
    /// The part of the row that is the value, without its length prefix.
    pub bytes: &'a [u8],
}

impl RowKind {
    /// The kind of the row with this encoded key, if it can hold values.
    #[must_use]
    pub fn of(key: &[u8]) -> Option<Self> {
        match *key.first()? {
            KEY_PREFIX => Some(Self::Key),
            OPAQUE_PREFIX | NUMBERED_PREFIX => Some(Self::Response),
            EVENT_PREFIX => Some(Self::Event),
            _ => None,
        }
    }

    /// The row's value and then, for an event, the key's previous one. A malformed row has none.
    pub fn values(self, row: &[u8]) -> impl Iterator<Item = RowValue<'_>> {
        self.decode(row).into_iter().flatten().flatten()
    }

    /// The offset at which an encoded event has its new value. `event` may end there.
    #[must_use]
    pub fn event_value_offset(event: &[u8]) -> Option<usize> {
        // A node begins with its optional value, and a value with its length.
        let (_, rest) = postcard::take_from_bytes::<(EventStart<'_>, Option<usize>)>(event).ok()?;
        Some(event.len() - rest.len())
    }

    fn decode(self, row: &[u8]) -> Option<[Option<RowValue<'_>>; 2]> {
        let event: EventRef<'_> = match self {
            Self::Key => {
                let key: KeyRowRef<'_> = postcard::from_bytes(row).ok()?;
                let value = RowValue {
                    written: key.changed.modified().revision,
                    bytes: key.value,
                };
                return Some([Some(value), None]);
            }
            Self::Response => {
                let response: CachedResponseRef<'_> = postcard::from_bytes(row).ok()?;
                response.outcome.ok().flatten()?
            }
            Self::Event => postcard::from_bytes(row).ok()?,
        };
        Some([
            value_of(&event.node),
            event.previous.as_ref().and_then(value_of),
        ])
    }
}

fn value_of<'a>(node: &NodeStateRef<'a>) -> Option<RowValue<'a>> {
    Some(RowValue {
        written: node.modified.revision,
        bytes: node.value?,
    })
}

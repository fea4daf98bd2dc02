//! A history record as it is kept in memory.
//!
//! One entry can remove every key, and all its records stay in memory until a checkpoint has saved
//! them. An [`Event`] takes more memory than a small key does, so a removal's record is kept
//! encoded. A delete then frees about as much as it allocates.

use alloc::borrow::Cow;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::num::NonZeroUsize;

use super::event::{Audience, Event, EventRef, EventStart, credits};
use super::tag::{Effect, RevisionTag};
use crate::encoding;
use crate::ids::{ChangeId, V3Revision};
use crate::protocol::Value;
use crate::time::ClusterTime;

/// From this payload on, a removal shares its key and value instead of copying them. The size of an
/// [`Event`] matters little beside them.
const SHARED_BYTES_MIN: usize = 1024;

const VALID: &str = "the bytes were encoded from an event";

/// An event in history. Cloning is cheap.
#[derive(Clone, PartialEq, Eq)]
pub struct Record(Form);

#[derive(Clone, PartialEq, Eq)]
enum Form {
    Decoded(Arc<Event>),
    Encoded(Arc<[u8]>),
}

impl From<Arc<Event>> for Record {
    fn from(event: Arc<Event>) -> Self {
        if !event.action.removes() || event.payload_bytes() >= SHARED_BYTES_MIN {
            return Self(Form::Decoded(event));
        }
        let mut bytes = Vec::with_capacity(event.payload_bytes() + 128);
        encoding::put(&mut bytes, &*event);
        Self(Form::Encoded(bytes.into()))
    }
}

impl Record {
    /// Decodes the event of a record, or returns `None` if it is malformed.
    #[must_use]
    pub fn decode_event(bytes: &[u8]) -> Option<Event> {
        encoding::take(bytes).ok()
    }

    /// The canonical encoding, which is also that of its table row.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode_into(&mut bytes);
        bytes
    }

    pub(super) fn encode_into(&self, bytes: &mut Vec<u8>) {
        match &self.0 {
            Form::Decoded(event) => encoding::put(bytes, &**event),
            Form::Encoded(encoded) => bytes.extend_from_slice(encoded),
        }
    }

    /// The whole event. The other methods cost less, because they allocate nothing.
    #[must_use]
    pub fn event(&self) -> Cow<'_, Event> {
        match &self.0 {
            Form::Decoded(event) => Cow::Borrowed(event),
            Form::Encoded(bytes) => Cow::Owned(encoding::take(bytes).expect(VALID)),
        }
    }

    /// The event, if it shares its key and values. Only such an event can have a large value.
    #[must_use]
    pub fn shared(&self) -> Option<&Event> {
        match &self.0 {
            Form::Decoded(event) => Some(event),
            Form::Encoded(_) => None,
        }
    }

    /// The event without its v3 fields, as responses and v2 watches carry it.
    #[must_use]
    pub fn to_v2(&self) -> Arc<Event> {
        match &self.0 {
            Form::Decoded(event) => event.to_v2(),
            Form::Encoded(_) => self.event().with_audience(self.audience().v2()),
        }
    }

    /// See [`Event::id`].
    #[must_use]
    pub fn id(&self) -> ChangeId {
        self.get(|event| event.id, |start| start.id)
    }

    pub(super) fn at(&self) -> ClusterTime {
        self.get(|event| event.at, |start| start.at)
    }

    pub(super) fn removes(&self) -> bool {
        self.get(|event| event.action, |start| start.action)
            .removes()
    }

    pub(super) fn audience(&self) -> Audience {
        self.get(|event| event.audience, |start| start.audience)
    }

    /// See [`Event::path`].
    #[must_use]
    pub fn path(&self) -> &[u8] {
        self.get(|event| &*event.path, |start| start.path)
    }

    /// The path as a key, which shares its memory with the event if it can.
    #[must_use]
    pub fn key(&self) -> Value {
        self.get(|it| it.path.as_key().clone(), |it| Value::new(it.path))
    }

    /// The store's v3 revision after this record; 0 before cluster format 3.
    pub(super) fn v3_revision(&self) -> V3Revision {
        self.tag().map_or(0, |tag| tag.revision)
    }

    pub(super) fn effect(&self) -> Effect {
        self.tag().map_or(Effect::None, |tag| tag.effect)
    }

    pub(super) fn tag(&self) -> Option<RevisionTag> {
        self.audience().tag().copied()
    }

    /// See [`Event::payload_bytes`].
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        match &self.0 {
            Form::Decoded(event) => event.payload_bytes(),
            Form::Encoded(bytes) => {
                let event: EventRef<'_> = postcard::from_bytes(bytes).expect(VALID);
                let previous = event.previous.and_then(|node| node.value);
                let values = event.node.value.into_iter().chain(previous);
                event.start.path.len() + values.map(<[u8]>::len).sum::<usize>()
            }
        }
    }

    /// See [`Event::credits`].
    pub(super) fn credits(&self, credit_bytes: Option<NonZeroUsize>) -> u32 {
        credits(self.payload_bytes(), credit_bytes)
    }

    /// Tells apart two copies of a record that were read from disk separately.
    #[must_use]
    pub fn address(&self) -> usize {
        match &self.0 {
            Form::Decoded(event) => Arc::as_ptr(event).addr(),
            Form::Encoded(bytes) => bytes.as_ptr().addr(),
        }
    }

    /// The length of the canonical encoding.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        match &self.0 {
            Form::Decoded(event) => encoding::size(&**event),
            Form::Encoded(bytes) => bytes.len(),
        }
    }

    /// Reads one of the fields before the nodes, from whichever form the record has.
    #[inline]
    fn get<'a, T>(
        &'a self,
        of_event: impl FnOnce(&'a Event) -> T,
        of_start: impl FnOnce(EventStart<'a>) -> T,
    ) -> T {
        match &self.0 {
            Form::Decoded(event) => of_event(event),
            Form::Encoded(bytes) => of_start(decode_start(bytes)),
        }
    }
}

fn decode_start(bytes: &[u8]) -> EventStart<'_> {
    postcard::from_bytes(bytes).expect(VALID)
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.event().fmt(f)
    }
}

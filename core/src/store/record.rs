//! A history record as it is kept in memory.
//!
//! One entry can remove every key, and all its records stay in memory until a checkpoint has saved
//! them. An [`Event`] takes more memory than a small or cold key does, so a removal's record is
//! kept encoded. A delete then frees about as much as it allocates.

use alloc::borrow::Cow;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::num::NonZeroUsize;

use postcard::experimental::serialized_size;

use super::event::{Audience, Event, EventRef, EventStart, credits};
use super::stored::{Stored, ValueRef};
use super::tag::{Effect, RevisionTag};
use super::value_source::{Unreadable, ValueSource};
use super::valued::{SplitRow, Valued};
use crate::encoding;
use crate::ids::{ChangeId, V3Revision};
use crate::protocol::Value;
use crate::time::ClusterTime;

/// A removal shares a longer path instead of copying it. The size of an [`Event`] matters little
/// beside it.
const COPIED_PATH_BYTES_MAX: usize = 1024;

const VALID: &str = "the bytes were encoded from an event";

/// An event in history, whose values may be cold. Cloning is cheap.
#[derive(Clone)]
pub struct Record(Form);

#[derive(Clone)]
enum Form {
    Decoded(Arc<Event<Stored>>),
    /// The canonical encoding. A cold previous value is empty there, and its reference follows. The
    /// last byte is the length of that reference, so that it is found without decoding the event.
    Encoded(Arc<[u8]>),
}

impl From<Event<Stored>> for Record {
    fn from(event: Event<Stored>) -> Self {
        let is_shared = |value: &Stored| value.reference().is_some() && value.cold().is_none();
        if !event.action.removes()
            || event.path.len() > COPIED_PATH_BYTES_MAX
            || event.node.value.as_ref().is_some_and(|it| !it.is_empty())
            || event.previous_value().is_some_and(is_shared)
        {
            return Self(Form::Decoded(Arc::new(event)));
        }
        let mut bytes = Vec::with_capacity(256);
        event.encode_with(&mut bytes, |value, bytes| match value.cold() {
            Some(_) => bytes.push(0),
            None => value.encode_resident(bytes),
        });
        let event_bytes = bytes.len();
        if let Some(reference) = event.previous_value().and_then(Stored::cold) {
            encoding::put(&mut bytes, &reference);
        }
        bytes.push(u8::try_from(bytes.len() - event_bytes).expect("a reference is short"));
        Self(Form::Encoded(bytes.into()))
    }
}

/// An event that was decoded with all its values.
impl From<Event> for Record {
    fn from(event: Event) -> Self {
        event.into_stored([None, None]).into()
    }
}

impl Record {
    /// The whole event. The other methods cost less, because they allocate nothing.
    #[must_use]
    pub fn event(&self) -> Cow<'_, Event<Stored>> {
        match &self.0 {
            Form::Decoded(event) => Cow::Borrowed(event),
            Form::Encoded(bytes) => {
                let (event, cold) = parts(bytes);
                let event: Event = encoding::take(event).expect(VALID);
                let cold = cold.map(|it| Stored::filed(it, None));
                Cow::Owned(event.into_stored([None, cold]))
            }
        }
    }

    /// The event, if it shares its values. Only such an event can have a resident large value.
    #[must_use]
    pub fn shared(&self) -> Option<&Event<Stored>> {
        match &self.0 {
            Form::Decoded(event) => Some(event),
            Form::Encoded(_) => None,
        }
    }

    /// The event as responses and v2 watches carry it, without its v3 fields. `None` if one of its
    /// values is cold.
    #[must_use]
    pub fn to_v2(&self) -> Option<Arc<Event>> {
        let mut event = self.event().try_map(Stored::resident).ok()?;
        event.audience = event.audience.v2();
        Some(Arc::new(event))
    }

    /// The event with all its values.
    ///
    /// # Errors
    /// A value is cold, and cannot be read from `source`.
    pub fn load(&self, source: &ValueSource) -> Result<Event, Unreadable> {
        self.event().try_map(|value| source.load_one(value))
    }

    /// The references of its value and its previous value, if they are cold.
    #[must_use]
    pub fn cold_values(&self) -> [Option<ValueRef>; 2] {
        match &self.0 {
            Form::Decoded(event) => event.values().map(|value| value?.cold()),
            Form::Encoded(bytes) => [None, parts(bytes).1],
        }
    }

    /// The reference of its previous value, if that is large.
    #[must_use]
    pub fn previous_reference(&self) -> Option<ValueRef> {
        match &self.0 {
            Form::Decoded(event) => event.previous_value()?.reference(),
            Form::Encoded(bytes) => parts(bytes).1,
        }
    }

    /// A copy in which the cold values that `find` returns are resident.
    pub(super) fn filled(&self, mut find: impl FnMut(ValueRef) -> Option<Value>) -> Self {
        let mut event = self.event().into_owned();
        for value in event.values_mut().into_iter().flatten() {
            if let Some(reference) = value.cold() {
                *value = Stored::filed(reference, find(reference));
            }
        }
        event.into()
    }

    /// The encoding for a checkpoint.
    #[must_use]
    pub fn split(&self) -> SplitRow {
        match &self.0 {
            Form::Encoded(bytes) if parts(bytes).1.is_none() => parts(bytes).0.to_vec().into(),
            Form::Encoded(_) | Form::Decoded(_) => self.event().split(),
        }
    }

    /// The length of its canonical encoding.
    #[must_use]
    pub fn joined_bytes(&self) -> usize {
        let Form::Encoded(bytes) = &self.0 else {
            return self.split().joined_bytes();
        };
        let (event, cold) = parts(bytes);
        // A cold value and its length replace the one byte of an empty value.
        let added =
            |it: ValueRef| serialized_size(&it.length).expect(VALID) + it.length as usize - 1;
        event.len() + cold.map_or(0, added)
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

    /// See [`Event::payload_bytes`]. Cold values count too.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        match &self.0 {
            Form::Decoded(event) => event.payload_bytes(),
            Form::Encoded(bytes) => {
                let (event, cold) = parts(bytes);
                let event: EventRef<'_> = postcard::from_bytes(event).expect(VALID);
                let previous = event.previous.and_then(|node| node.value);
                let cold_bytes = cold.map_or(0, |it| it.length as usize);
                event.start.path.len() + previous.map_or(0, <[u8]>::len) + cold_bytes
            }
        }
    }

    /// About the part of [`payload_bytes`](Self::payload_bytes) that is in memory.
    #[must_use]
    pub fn resident_bytes(&self) -> usize {
        if let Form::Encoded(bytes) = &self.0 {
            return bytes.len();
        }
        let cold = self.cold_values().into_iter().flatten();
        self.payload_bytes() - cold.map(|it| it.length as usize).sum::<usize>()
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

    /// Reads one of the fields before the nodes, from whichever form the record has.
    #[inline]
    fn get<'a, T>(
        &'a self,
        of_event: impl FnOnce(&'a Event<Stored>) -> T,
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

/// The event's encoding and the reference in a [`Form::Encoded`].
fn parts(bytes: &[u8]) -> (&[u8], Option<ValueRef>) {
    let (&length, bytes) = bytes.split_last().expect(VALID);
    let (event, reference) = bytes.split_at(bytes.len() - usize::from(length));
    (
        event,
        (length > 0).then(|| encoding::take(reference).expect(VALID)),
    )
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.event().fmt(f)
    }
}

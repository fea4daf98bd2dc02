//! The v3 fields of a history record. From cluster format 3 on, one record serves both APIs.
//!
//! An [`Event`] with these fields is *tagged*. The tag is stored in its [`Audience`], which
//! otherwise says which v2 watchers see it.

use serde::{Deserialize, Serialize};

use super::key::Key;
use super::stored::Stored;
use super::v3::KeyValue;
use super::{Audience, Event, Value};
use crate::ids::V3Revision;

/// The meaning of a history record in the v3 API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionTag {
    pub(super) visibility: Visibility,
    pub(super) effect: Effect,
    pub(super) by_v2: bool,
    /// The store's revision after the record. It never decreases along history.
    pub(super) revision: V3Revision,
    /// The key's metadata before this change; all zero if it did not exist. With `Effect::None`, it
    /// is also the metadata afterwards.
    pub(super) before: Meta,
    pub(super) lease: i64,
}

/// Which v2 watchers see a tagged record. [`Audience`] has the same variants for untagged records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Visibility {
    Everyone,
    Nobody,
    /// A descendant record.
    Records,
}

impl Visibility {
    pub(super) const fn of(is_visible: bool) -> Self {
        if is_visible {
            Self::Everyone
        } else {
            Self::Nobody
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Effect {
    None,
    Put,
    Delete,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Meta {
    pub(super) create_revision: V3Revision,
    pub(super) mod_revision: V3Revision,
    pub(super) version: i64,
    pub(super) lease: i64,
}

impl Meta {
    pub(super) const fn of(kv: &KeyValue) -> Self {
        Self {
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }

    pub(super) const fn to_kv(self, key: Value, value: Value) -> KeyValue {
        KeyValue {
            key,
            value,
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
        }
    }

    pub(super) fn is_valid_at(self, revision: V3Revision) -> bool {
        (1..=self.mod_revision).contains(&self.create_revision)
            && self.mod_revision <= revision
            && self.version > 0
    }
}

impl RevisionTag {
    pub(super) fn new(
        visibility: Visibility,
        effect: Effect,
        revision: V3Revision,
        before: Option<Meta>,
    ) -> Self {
        Self {
            visibility,
            effect,
            by_v2: false,
            revision,
            before: before.unwrap_or_default(),
            lease: 0,
        }
    }

    /// The tag for removing a key, or a directory if `before` is `None`.
    pub(super) fn removal(
        visibility: Visibility,
        revision: V3Revision,
        before: Option<Meta>,
    ) -> Self {
        Self::new(
            visibility,
            before.map_or(Effect::None, |_| Effect::Delete),
            revision,
            before,
        )
    }

    pub(super) fn after(&self) -> Meta {
        match self.effect {
            Effect::None => self.before,
            Effect::Put => Meta {
                create_revision: match self.before.create_revision {
                    0 => self.revision,
                    created => created,
                },
                mod_revision: self.revision,
                version: self.before.version.saturating_add(1),
                lease: self.lease,
            },
            Effect::Delete => Meta {
                mod_revision: self.revision,
                ..Meta::default()
            },
        }
    }
}

impl Audience {
    pub(super) const fn tag(&self) -> Option<&RevisionTag> {
        match self {
            Self::Versioned(tag) => Some(tag),
            Self::Everyone | Self::Nobody | Self::Records => None,
        }
    }

    /// The audience in v2, which is never [`Audience::Versioned`].
    #[must_use]
    pub const fn v2(&self) -> Self {
        let Self::Versioned(tag) = self else {
            return *self;
        };
        match tag.visibility {
            Visibility::Everyone => Self::Everyone,
            Visibility::Nobody => Self::Nobody,
            Visibility::Records => Self::Records,
        }
    }
}

impl Event<Stored> {
    pub(super) const fn tag(&self) -> Option<&RevisionTag> {
        self.audience.tag()
    }

    /// The store's v3 revision after this record; 0 before cluster format 3.
    pub(super) fn v3_revision(&self) -> V3Revision {
        self.tag().map_or(0, |tag| tag.revision)
    }

    pub(super) fn key_before(&self) -> Option<Key> {
        let tag = self.tag()?;
        Some(Key::from_node(
            self.previous.as_ref()?,
            tag.before,
            tag.by_v2,
        ))
    }

    pub(super) fn key_after(&self) -> Option<Key> {
        let tag = self.tag()?;
        Some(Key::from_node(&self.node, tag.after(), tag.by_v2))
    }
}

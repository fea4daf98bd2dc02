//! Table rows, in the form used by the set hash, checkpoints and loading.
//!
//! A row is named by a [`RowKey`], whose encoding is a table's prefix byte and a key in big-endian
//! order, so that encoded keys sort as the tables do. The prefixes are in every data directory and
//! never change their meaning.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::auth::AuthHead;
use super::event::Event;
use super::history::{SliceId, SliceInfo};
use super::key::Key;
use super::keyspace::{DirectoryRow, KeyRow};
use super::lease::LeaseRow;
use super::request::{Answer, Session};
use crate::encoding;
use crate::ids::{ChangeId, Index, LeaseId, LogId, NodeId, Revision};
use crate::membership::Configuration;
use crate::protocol::{Role, Settings, User, Value};
use crate::time::ClusterTime;

/// The version of the encoding of rows. A store of another version is refused.
pub(super) const FORMAT: u16 = 1;

/// Names a row: its table and its key there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowKey {
    /// What there is once: see [`Head`].
    Head,
    /// The replicated settings.
    Settings,
    /// Who votes, as of the last entry applied.
    Configuration,
    /// What a member published of itself.
    Member(NodeId),
    /// Table `cur`: a key that is there.
    Key(Value),
    /// Table `cur`: a key that is gone, until history forgets it.
    Tombstone(Value),
    /// Table `dir`.
    Directory(Value),
    /// Table `lease`.
    Lease(LeaseId),
    /// Table `req`: the answer to an opaque request id.
    Opaque(Value),
    /// Table `req`: the answer to a numbered request, by session and sequence.
    Numbered(u64, u64),
    /// Table `req`: a session.
    Session(u64),
    /// Table `hist`: a closed slice, whose events are in a file of their own.
    Slice(SliceId),
    /// Table `hist`: an event of the open slice. What a checkpoint says of those stands between
    /// the rows before and after them.
    Event(ChangeId),
    /// What there is once of users and roles.
    Auth,
    /// A user, by name.
    User(String),
    /// A role, by name.
    Role(String),
    /// Table `req`: the last entry whose answer to an opaque request id is forgotten.
    Forgotten,
}

impl RowKey {
    /// The key as the tables on disk know it.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode_into(&mut bytes);
        bytes
    }

    /// Reads a key back; `None` where it is none.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&prefix, key) = bytes.split_first()?;
        Some(match prefix {
            1 if key.is_empty() => Self::Head,
            2 if key.is_empty() => Self::Settings,
            3 if key.is_empty() => Self::Configuration,
            4 => Self::Member(NodeId(u64_of(key)?)),
            5 => Self::Key(Value::new(key)),
            6 => Self::Tombstone(Value::new(key)),
            7 => Self::Directory(Value::new(key)),
            8 => Self::Lease(LeaseId(u64_of(key)?)),
            9 => Self::Opaque(Value::new(key)),
            10 => {
                let (client, sequence) = key.split_at_checked(8)?;
                Self::Numbered(u64_of(client)?, u64_of(sequence)?)
            }
            11 => Self::Session(u64_of(key)?),
            12 => Self::Slice(change_of(key)?),
            13 => Self::Event(change_of(key)?),
            14 if key.is_empty() => Self::Auth,
            15 => Self::User(text_of(key)?),
            16 => Self::Role(text_of(key)?),
            17 if key.is_empty() => Self::Forgotten,
            _ => return None,
        })
    }

    fn encode_into(&self, bytes: &mut Vec<u8>) {
        let mut put = |prefix: u8, parts: &[&[u8]]| {
            bytes.push(prefix);
            for part in parts {
                bytes.extend_from_slice(part);
            }
        };
        match self {
            Self::Head => put(1, &[]),
            Self::Settings => put(2, &[]),
            Self::Configuration => put(3, &[]),
            Self::Member(node) => put(4, &[&node.0.to_be_bytes()]),
            Self::Key(key) => put(5, &[key]),
            Self::Tombstone(key) => put(6, &[key]),
            Self::Directory(key) => put(7, &[key]),
            Self::Lease(lease) => put(8, &[&lease.0.to_be_bytes()]),
            Self::Opaque(id) => put(9, &[id]),
            Self::Numbered(client, sequence) => {
                put(10, &[&client.to_be_bytes(), &sequence.to_be_bytes()]);
            }
            Self::Session(client) => put(11, &[&client.to_be_bytes()]),
            Self::Slice(id) => put(12, &[&id.revision.0.to_be_bytes(), &id.sub.to_be_bytes()]),
            Self::Event(id) => put(13, &[&id.revision.0.to_be_bytes(), &id.sub.to_be_bytes()]),
            Self::Auth => put(14, &[]),
            Self::User(name) => put(15, &[name.as_bytes()]),
            Self::Role(name) => put(16, &[name.as_bytes()]),
            Self::Forgotten => put(17, &[]),
        }
    }
}

fn u64_of(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.try_into().ok()?))
}

fn text_of(bytes: &[u8]) -> Option<String> {
    String::from_utf8(bytes.to_vec()).ok()
}

fn change_of(bytes: &[u8]) -> Option<ChangeId> {
    let (revision, sub) = bytes.split_at_checked(8)?;
    Some(ChangeId {
        revision: Revision(u64_of(revision)?),
        sub: u32::from_be_bytes(sub.try_into().ok()?),
    })
}

/// What a row holds. Cheap to clone: whatever is large is shared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Row {
    /// Of [`RowKey::Head`].
    Head(Arc<Head>),
    /// Of [`RowKey::Settings`].
    Settings(Arc<Settings>),
    /// Of [`RowKey::Configuration`].
    Configuration(Arc<Configuration>),
    /// Of [`RowKey::Member`].
    Member(Arc<super::Member>),
    /// Of [`RowKey::Key`].
    Key(KeyRow),
    /// Of [`RowKey::Tombstone`]: the change that removed the key.
    Tombstone(ChangeId),
    /// Of [`RowKey::Directory`].
    Directory(DirectoryRow),
    /// Of [`RowKey::Lease`].
    Lease(LeaseRow),
    /// Of [`RowKey::Opaque`] and [`RowKey::Numbered`].
    Answer(Arc<Answer>),
    /// Of [`RowKey::Session`].
    Session(Session),
    /// Of [`RowKey::Slice`].
    Slice(Arc<SliceInfo>),
    /// Of [`RowKey::Event`].
    Event(Arc<Event>),
    /// Of [`RowKey::Auth`].
    Auth(AuthHead),
    /// Of [`RowKey::User`].
    User(Arc<User>),
    /// Of [`RowKey::Role`].
    Role(Arc<Role>),
    /// Of [`RowKey::Forgotten`].
    Forgotten(Index),
}

// The size of a row determines resident memory in a large store.
const _: () = assert!(size_of::<KeyRow>() <= 56 && size_of::<Row>() <= 64);

impl Row {
    /// The row as the tables on disk hold it.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode_into(&mut bytes);
        bytes
    }

    /// Reads back the row of `key`; `None` where the bytes are none, or more than one.
    /// A key's v3 fields are left out.
    #[must_use]
    pub fn decode(key: &RowKey, bytes: &[u8]) -> Option<Self> {
        Some(match key {
            RowKey::Head => Self::Head(Arc::new(encoding::take(bytes).ok()?)),
            RowKey::Settings => Self::Settings(Arc::new(encoding::take(bytes).ok()?)),
            RowKey::Configuration => Self::Configuration(Arc::new(encoding::take(bytes).ok()?)),
            RowKey::Member(_) => Self::Member(Arc::new(encoding::take(bytes).ok()?)),
            RowKey::Key(_) => Self::Key(Key::decode(bytes).and(postcard::from_bytes(bytes).ok())?),
            RowKey::Tombstone(_) => Self::Tombstone(encoding::take(bytes).ok()?),
            RowKey::Directory(_) => Self::Directory(encoding::take(bytes).ok()?),
            RowKey::Lease(_) => Self::Lease(encoding::take(bytes).ok()?),
            RowKey::Opaque(_) | RowKey::Numbered(..) => {
                Self::Answer(Arc::new(encoding::take(bytes).ok()?))
            }
            RowKey::Session(_) => Self::Session(encoding::take(bytes).ok()?),
            RowKey::Slice(_) => Self::Slice(Arc::new(encoding::take(bytes).ok()?)),
            RowKey::Event(_) => Self::Event(Arc::new(encoding::take(bytes).ok()?)),
            RowKey::Auth => Self::Auth(encoding::take(bytes).ok()?),
            RowKey::User(_) => Self::User(Arc::new(encoding::take(bytes).ok()?)),
            RowKey::Role(_) => Self::Role(Arc::new(encoding::take(bytes).ok()?)),
            RowKey::Forgotten => Self::Forgotten(encoding::take(bytes).ok()?),
        })
    }

    fn encode_into(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Head(row) => encoding::put(bytes, &**row),
            Self::Settings(row) => encoding::put(bytes, &**row),
            Self::Configuration(row) => encoding::put(bytes, &**row),
            Self::Member(row) => encoding::put(bytes, &**row),
            Self::Key(row) => encoding::put(bytes, row),
            Self::Tombstone(row) => encoding::put(bytes, row),
            Self::Directory(row) => encoding::put(bytes, row),
            Self::Lease(row) => encoding::put(bytes, row),
            Self::Answer(row) => encoding::put(bytes, &**row),
            Self::Session(row) => encoding::put(bytes, row),
            Self::Slice(row) => encoding::put(bytes, &**row),
            Self::Event(row) => encoding::put(bytes, &**row),
            Self::Auth(row) => encoding::put(bytes, row),
            Self::User(row) => encoding::put(bytes, &**row),
            Self::Role(row) => encoding::put(bytes, &**row),
            Self::Forgotten(row) => encoding::put(bytes, row),
        }
    }
}

/// What there is once. Its own hash is part of the state's, all but the field that holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The version of the encoding of all rows.
    pub format: u16,
    /// The last entry applied.
    pub applied: LogId,
    /// Cluster time: the stamp of that entry.
    pub clock: ClusterTime,
    /// The store's counter.
    pub revision: Revision,
    /// The oldest v2 index that history still answers for.
    pub oldest: Revision,
    /// The state's hash, by which a load is checked. Zero while it is computed.
    pub hash: u128,
}

/// What one row adds to the set hash, and how long its canonical encoding is. `scratch` saves the
/// allocation; what is in it does not matter.
///
/// The length of the key is hashed after it: where a key ends and a row begins must not be a guess.
pub(super) fn weigh(key: &RowKey, row: &Row, scratch: &mut Vec<u8>) -> (u128, u64) {
    weigh_with(key, scratch, |bytes| row.encode_into(bytes))
}

/// As [`weigh`], for the row that `encode` appends.
pub(super) fn weigh_with(
    key: &RowKey,
    scratch: &mut Vec<u8>,
    encode: impl FnOnce(&mut Vec<u8>),
) -> (u128, u64) {
    scratch.clear();
    key.encode_into(scratch);
    let key_length = scratch.len() as u64;
    encode(scratch);
    let length = scratch.len() as u64;
    scratch.extend_from_slice(&key_length.to_le_bytes());
    (xxh3_128(scratch), length)
}

/// What a row adds that is encoded already.
pub(super) fn weigh_encoded(key: &RowKey, row: &[u8], scratch: &mut Vec<u8>) -> u128 {
    weigh_with(key, scratch, |bytes| bytes.extend_from_slice(row)).0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The encoding of keys is in every data directory.
    #[test]
    fn keys_encode_in_order_and_decode_to_themselves() {
        let id = ChangeId {
            revision: Revision(0x0102),
            sub: 3,
        };
        let keys = [
            RowKey::Head,
            RowKey::Settings,
            RowKey::Configuration,
            RowKey::Member(NodeId(7)),
            RowKey::Key(Value::from("/a!")),
            RowKey::Key(Value::from("/a/b")),
            RowKey::Tombstone(Value::from("/")),
            RowKey::Directory(Value::from("/a")),
            RowKey::Lease(LeaseId(u64::MAX)),
            RowKey::Opaque(Value::default()),
            RowKey::Numbered(1, 256),
            RowKey::Numbered(256, 1),
            RowKey::Session(5),
            RowKey::Slice(id),
            RowKey::Event(id),
            RowKey::Auth,
            RowKey::User("a".into()),
            RowKey::User("ab".into()),
            RowKey::Role("a".into()),
            RowKey::Forgotten,
        ];
        assert!(keys.is_sorted());
        let encoded: Vec<_> = keys.iter().map(RowKey::encode).collect();
        assert!(encoded.is_sorted());
        assert_eq!(encoded[14], [13, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3]);
        for (key, bytes) in keys.iter().zip(&encoded) {
            assert_eq!(RowKey::decode(bytes).as_ref(), Some(key));
        }
        for bad in [
            &[][..],
            &[0],
            &[17, 0],
            &[18],
            &[1, 0],
            &[8, 1],
            &[10, 0],
            &[13, 0],
            &[14, 0],
            &[15, 255],
        ] {
            assert_eq!(RowKey::decode(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn a_row_with_something_behind_it_is_no_row() {
        let key = RowKey::Tombstone(Value::from("/a"));
        let mut bytes = Row::Tombstone(ChangeId::ZERO).encode();
        assert!(Row::decode(&key, &bytes).is_some());
        bytes.push(0);
        assert_eq!(Row::decode(&key, &bytes), None);
    }
}

//! Table rows, in the form used by the state hash, checkpoints and loading.
//!
//! A [`RowKey`] is encoded as a prefix byte for its kind, followed by a big-endian key, so encoded
//! keys sort like `RowKey`s. The prefixes are stored in every data directory and never change their
//! meaning.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

use super::auth::AuthHead;
use super::event::Event;
use super::history::{SliceId, SliceInfo};
use super::key::Key;
use super::keyspace::{DirectoryRow, KeyRow};
use super::lease::LeaseRow;
use super::request::{CachedResponse, Session};
use super::stored::Stored;
use crate::encoding;
use crate::ids::{ChangeId, Index, LeaseId, LogId, NodeId, V2Index};
use crate::membership::Configuration;
use crate::protocol::{Role, Settings, User, Value};
use crate::time::ClusterTime;

/// The version of the encoding of rows. A store of another version is refused.
pub(super) const FORMAT: u16 = 1;

// The prefixes of the rows that can hold clients' values.
pub(super) const KEY_PREFIX: u8 = 5;
pub(super) const OPAQUE_PREFIX: u8 = 9;
pub(super) const NUMBERED_PREFIX: u8 = 10;
pub(super) const EVENT_PREFIX: u8 = 13;

/// Identifies a row by its table and its key in that table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowKey {
    /// The store header; see [`Head`].
    Head,
    /// The replicated settings.
    Settings,
    /// The Raft configuration as of the last applied entry.
    Configuration,
    /// The name and client URLs that a member published.
    Member(NodeId),
    /// Table `cur`: a live key.
    Key(Value),
    /// Table `cur`: a deleted key, kept while its deletion is in history.
    Tombstone(Value),
    /// Table `dir`: a directory.
    Directory(Value),
    /// Table `lease`: a v2 TTL.
    Lease(LeaseId),
    /// Table `req`: the response cached for retries, by a request ID that the client chose freely.
    Opaque(Value),
    /// Table `req`: the response to a numbered request, by session and sequence number.
    Numbered(u64, u64),
    /// Table `req`: a session.
    Session(u64),
    /// Table `hist`: a closed slice, whose events are in a file of their own.
    Slice(SliceId),
    /// Table `hist`: an event of the open slice. A checkpoint carries these separately, and inserts
    /// them here in key order.
    Event(ChangeId),
    /// The global authentication state.
    Auth,
    /// A user, by name.
    User(String),
    /// A role, by name.
    Role(String),
    /// Table `req`: the highest entry index of an evicted response to an opaque request ID.
    Forgotten,
}

impl RowKey {
    /// Encodes the key for the tables on disk.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode_into(&mut bytes);
        bytes
    }

    /// Decodes a key, or returns `None` if it is malformed.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&prefix, key) = bytes.split_first()?;
        Some(match prefix {
            1 if key.is_empty() => Self::Head,
            2 if key.is_empty() => Self::Settings,
            3 if key.is_empty() => Self::Configuration,
            4 => Self::Member(NodeId(u64_of(key)?)),
            KEY_PREFIX => Self::Key(Value::new(key)),
            6 => Self::Tombstone(Value::new(key)),
            7 => Self::Directory(Value::new(key)),
            8 => Self::Lease(LeaseId(u64_of(key)?)),
            OPAQUE_PREFIX => Self::Opaque(Value::new(key)),
            NUMBERED_PREFIX => {
                let (client, sequence) = key.split_at_checked(8)?;
                Self::Numbered(u64_of(client)?, u64_of(sequence)?)
            }
            11 => Self::Session(u64_of(key)?),
            12 => Self::Slice(change_of(key)?),
            EVENT_PREFIX => Self::Event(change_of(key)?),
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
            Self::Key(key) => put(KEY_PREFIX, &[key]),
            Self::Tombstone(key) => put(6, &[key]),
            Self::Directory(key) => put(7, &[key]),
            Self::Lease(lease) => put(8, &[&lease.0.to_be_bytes()]),
            Self::Opaque(id) => put(OPAQUE_PREFIX, &[id]),
            Self::Numbered(client, sequence) => {
                put(
                    NUMBERED_PREFIX,
                    &[&client.to_be_bytes(), &sequence.to_be_bytes()],
                );
            }
            Self::Session(client) => put(11, &[&client.to_be_bytes()]),
            Self::Slice(id) => put(12, &[&id.revision.0.to_be_bytes(), &id.sub.to_be_bytes()]),
            Self::Event(id) => put(
                EVENT_PREFIX,
                &[&id.revision.0.to_be_bytes(), &id.sub.to_be_bytes()],
            ),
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
        revision: V2Index(u64_of(revision)?),
        sub: u32::from_be_bytes(sub.try_into().ok()?),
    })
}

/// The contents of a row. Cloning is cheap, because large parts are shared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Row {
    /// The row for [`RowKey::Head`].
    Head(Arc<Head>),
    /// The row for [`RowKey::Settings`].
    Settings(Arc<Settings>),
    /// The row for [`RowKey::Configuration`].
    Configuration(Arc<Configuration>),
    /// The row for [`RowKey::Member`].
    Member(Arc<super::Member>),
    /// The row for [`RowKey::Key`].
    Key(KeyRow),
    /// The row for [`RowKey::Tombstone`]: the change that removed the key.
    Tombstone(ChangeId),
    /// The row for [`RowKey::Directory`].
    Directory(DirectoryRow),
    /// The row for [`RowKey::Lease`].
    Lease(LeaseRow),
    /// The row for [`RowKey::Opaque`] and [`RowKey::Numbered`]: a response cached for retries.
    Answer(Arc<CachedResponse>),
    /// The row for [`RowKey::Session`].
    Session(Session),
    /// The row for [`RowKey::Slice`].
    Slice(Arc<SliceInfo>),
    /// The row for [`RowKey::Event`].
    Event(Arc<Event>),
    /// The row for [`RowKey::Auth`].
    Auth(AuthHead),
    /// The row for [`RowKey::User`].
    User(Arc<User>),
    /// The row for [`RowKey::Role`].
    Role(Arc<Role>),
    /// The row for [`RowKey::Forgotten`].
    Forgotten(Index),
}

// The size of a row determines resident memory in a large store.
const _: () = assert!(size_of::<KeyRow>() <= 56 && size_of::<Row>() <= 64);

impl Row {
    /// Encodes the row for the tables on disk.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode_into(&mut bytes);
        bytes
    }

    /// Decodes the row for `key`, or returns `None` if it is malformed or has trailing bytes. A
    /// key's v3 fields are omitted.
    #[must_use]
    pub fn decode(key: &RowKey, bytes: &[u8]) -> Option<Self> {
        Some(match key {
            RowKey::Head => Self::Head(Arc::new(encoding::take(bytes).ok()?)),
            RowKey::Settings => Self::Settings(Arc::new(encoding::take(bytes).ok()?)),
            RowKey::Configuration => Self::Configuration(Arc::new(encoding::take(bytes).ok()?)),
            RowKey::Member(_) => Self::Member(Arc::new(encoding::take(bytes).ok()?)),
            // `Key::decode` validates the whole row. A `KeyRow` is only the part before the v3
            // fields, so it is read with `postcard`, which ignores what follows.
            RowKey::Key(_) => Self::Key(
                Key::decode(bytes, Some(Stored::default()))
                    .and(postcard::from_bytes(bytes).ok())?,
            ),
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

/// The store header. The state hash covers all its fields except `hash`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The version of the encoding of all rows.
    pub format: u16,
    /// The last entry applied.
    pub applied: LogId,
    /// The timestamp of that entry, in cluster time (the replicated clock for TTLs).
    pub clock: ClusterTime,
    /// The v2 index.
    pub revision: V2Index,
    /// The oldest v2 index retained in history.
    pub oldest: V2Index,
    /// The state hash, which is verified on load. It is zero while the hash is being computed.
    pub hash: u128,
}

/// Returns a row's contribution to the state hash, and its encoded size. `scratch` is a reusable
/// buffer whose contents are ignored.
///
/// The key's length is hashed too, so that the boundary between key and row is unambiguous.
pub(super) fn hash_and_size(key: &RowKey, row: &Row, scratch: &mut Vec<u8>) -> (u128, u64) {
    hash_and_size_with(key, scratch, |bytes| row.encode_into(bytes))
}

/// As [`hash_and_size`], for the row that `encode` appends.
pub(super) fn hash_and_size_with(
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
    // Unlike xxhash-rust, twox-hash detects AVX2 at run time, which halves the work.
    (XxHash3_128::oneshot(scratch), length)
}

pub(super) fn hash_encoded(key: &RowKey, row: &[u8], scratch: &mut Vec<u8>) -> u128 {
    hash_and_size_with(key, scratch, |bytes| bytes.extend_from_slice(row)).0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key encoding is stored in every data directory and must not change.
    #[test]
    fn keys_encode_in_order_and_decode_to_themselves() {
        let id = ChangeId {
            revision: V2Index(0x0102),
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

    /// Earlier releases computed the state hash with xxhash-rust.
    #[test]
    fn rows_of_any_length_keep_their_hash() {
        let (row, mut scratch) = (Vec::from_iter((0..251).cycle().take(4200)), Vec::new());
        for length in 0..row.len() {
            let hash = hash_encoded(&RowKey::Head, &row[..length], &mut scratch);
            assert_eq!(hash, xxhash_rust::xxh3::xxh3_128(&scratch), "{length}");
        }
    }

    #[test]
    fn a_row_with_trailing_bytes_is_rejected() {
        let key = RowKey::Tombstone(Value::from("/a"));
        let mut bytes = Row::Tombstone(ChangeId::ZERO).encode();
        assert!(Row::decode(&key, &bytes).is_some());
        bytes.push(0);
        assert_eq!(Row::decode(&key, &bytes), None);
    }
}

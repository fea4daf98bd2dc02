//! The commands that log entries apply to the store.
//!
//! Options are explicit here. The server's v2 layer maps HTTP parameters to them by etcd's rules.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::auth::AuthEdit;
use super::path::Path;
use super::v3::{Call, Request};
use super::value::Value;
use crate::ids::{Index, NodeId, V2Index};
use crate::time::Duration;

/// A write request, as stored in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Command {
    /// The request ID, by which a retry finds the stored response.
    pub client: Option<ClientRequest>,
    /// The [version](crate::store::Auth::changed) of the users and roles that authorized this
    /// command. If they have changed by the time it is applied, the command is refused, unless it
    /// is a retry with a stored response. `None` skips the check.
    pub admitted: Option<Index>,
    /// The change to make.
    pub operation: Operation,
}

impl Command {
    pub(crate) fn is_renewal(&self) -> bool {
        matches!(&self.operation, Operation::V3(call) if matches!(call.request, Request::Renew(_)))
    }

    /// The TTL that the command grants, if any.
    #[must_use]
    pub const fn granted(&self) -> Option<Duration> {
        match &self.operation {
            Operation::Put(put)
            | Operation::Guarded {
                write: GuardedWrite::Put(put),
                ..
            } => put.ttl,
            Operation::V3(call) => call.request.granted(),
            Operation::Append(append) => append.ttl,
            Operation::Delete(_)
            | Operation::Guarded { .. }
            | Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Capacity(_)
            | Operation::Authorize(_) => None,
        }
    }

    /// The approximate size in bytes, in memory and on the wire.
    #[must_use]
    pub fn weight(&self) -> usize {
        let client = match &self.client {
            Some(ClientRequest::Opaque(id) | ClientRequest::Passed { id, .. }) => id.len(),
            Some(ClientRequest::Numbered { .. }) | None => 0,
        };
        let operation = match &self.operation {
            Operation::V3(call) => call.weight(),
            Operation::Put(put)
            | Operation::Guarded {
                write: GuardedWrite::Put(put),
                ..
            } => {
                let content = match &put.content {
                    Content::Value(value) => value.len(),
                    Content::Directory | Content::Kept => 0,
                };
                let condition = match &put.when {
                    When::Matches(compare) => compare_weight(compare),
                    When::Always | When::Missing | When::Exists => 0,
                };
                put.path.as_key().len() + content + condition
            }
            Operation::Append(append) => {
                append.directory.as_key().len()
                    + append.value.as_ref().map_or(0, |value| value.len())
            }
            Operation::Delete(delete)
            | Operation::Guarded {
                write: GuardedWrite::Delete(delete),
                ..
            } => {
                let condition = match &delete.scope {
                    Scope::Matches(compare) => compare_weight(compare),
                    Scope::Key | Scope::EmptyDirectory | Scope::Tree => 0,
                };
                delete.path.as_key().len() + condition
            }
            Operation::Configure(_) | Operation::Capacity(_) => 0,
            Operation::Publish(publish) => {
                publish.name.len() + publish.client_urls.iter().map(String::len).sum::<usize>()
            }
            Operation::Authorize(edits) => edits.iter().map(AuthEdit::weight).sum(),
        };
        client + operation
    }
}

/// The encoded form of a command, where `C` is the request ID and `O` the operation. Variants are
/// only appended. The first two match, byte for byte, the encoding from before commands had an
/// `admitted` field.
#[derive(Serialize, Deserialize)]
enum EncodedCommand<C, O> {
    Plain(O),
    Named(C, O),
    Admitted(Index, Option<C>, O),
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let encoded = match (self.admitted, &self.client) {
            (None, None) => EncodedCommand::Plain(&self.operation),
            (None, Some(client)) => EncodedCommand::Named(client, &self.operation),
            (Some(at), client) => EncodedCommand::Admitted(at, client.as_ref(), &self.operation),
        };
        encoded.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (admitted, client, operation) = match EncodedCommand::deserialize(deserializer)? {
            EncodedCommand::Plain(operation) => (None, None, operation),
            EncodedCommand::Named(client, operation) => (None, Some(client), operation),
            EncodedCommand::Admitted(at, client, operation) => (Some(at), client, operation),
        };
        Ok(Self {
            client,
            admitted,
            operation,
        })
    }
}

/// A request ID, which makes retries idempotent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum ClientRequest {
    /// An arbitrary ID of at most [`ClientRequest::OPAQUE_BYTES_MAX`] bytes. Its response is stored
    /// for a limited time.
    Opaque(Value),
    /// A numbered request of a session.
    Numbered {
        /// The session ID.
        client: u64,
        /// Increases by one with each new request of the session.
        sequence: u64,
        /// The client has received all responses through this number, so they can be dropped. It is
        /// below `sequence`.
        acked: u64,
    },
    /// An opaque ID on a write that a follower forwards to the leader, and may send several times.
    /// If the store may have executed an earlier copy and evicted its response, it refuses the
    /// write rather than risk executing it twice.
    Passed {
        /// The client's opaque ID.
        id: Value,
        /// The write was first sent after this log index, so every copy of it has a higher index.
        /// Only responses evicted from later entries can therefore be its own.
        since: Index,
    },
}

impl ClientRequest {
    /// The longest opaque id, in bytes.
    pub const OPAQUE_BYTES_MAX: usize = 64;
}

/// A change to the store. Variant numbers are stored in the log, so variants are only appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
// `arbitrary` skips the newer variants, so that the saved fuzz corpora keep their meaning.
pub enum Operation {
    /// Writes a key or a directory.
    Put(Put),
    /// Creates an in-order child of a directory (v2's POST).
    Append(Append),
    /// Deletes a key or a directory.
    Delete(Delete),
    /// Changes the replicated settings.
    Configure(Settings),
    /// Publishes a member's name and client URLs.
    Publish(Publish),
    /// Changes users and roles atomically.
    Authorize(Vec<AuthEdit>),
    /// A v3 write. Needs cluster format 3.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    V3(Box<Call>),
    /// A v2 write by a user who may change only one kind of node at its path. It is refused with
    /// `NotAKey` or `NotADirectory` if the other kind is there. Needs cluster format 3.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Guarded {
        /// Whether the permitted kind is a directory.
        directory: bool,
        /// The write.
        write: GuardedWrite,
    },
    /// Announces how much data a member can hold. Needs cluster format 6.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Capacity(Capacity),
}

/// How much data a member can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// The member.
    pub member: NodeId,
    /// The live data that fits on its disk.
    pub disk_bytes: u64,
    /// The memory for the keys and the small values.
    pub memory_bytes: u64,
}

impl Operation {
    /// Whether it is a client's write that a full disk accepts, since it adds no live data.
    pub(crate) fn is_cleanup(&self) -> bool {
        match self {
            Self::Delete(_)
            | Self::Guarded {
                write: GuardedWrite::Delete(_),
                ..
            } => true,
            // Keys keep expiring on a full disk, so clients must be able to refresh TTLs. A refresh
            // that would create the key adds data, and is refused.
            Self::Put(put)
            | Self::Guarded {
                write: GuardedWrite::Put(put),
                ..
            } => put.content == Content::Kept && put.when != When::Missing,
            Self::V3(call) => !call.request.adds_data(),
            Self::Append(_)
            | Self::Configure(_)
            | Self::Publish(_)
            | Self::Capacity(_)
            | Self::Authorize(_) => false,
        }
    }
}

/// The write of an [`Operation::Guarded`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum GuardedWrite {
    /// As [`Operation::Put`].
    Put(Put),
    /// As [`Operation::Delete`].
    Delete(Delete),
}

impl GuardedWrite {
    /// The same write without the guard.
    #[must_use]
    pub fn to_operation(&self) -> Operation {
        match self {
            Self::Put(put) => Operation::Put(put.clone()),
            Self::Delete(delete) => Operation::Delete(delete.clone()),
        }
    }
}

/// Writes a key or a directory. Missing parent directories are created, unless [`When`] requires
/// the node to exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Put {
    /// The node's path.
    pub path: Path,
    /// The new contents.
    pub content: Content,
    /// The precondition.
    pub when: When,
    /// The new TTL. `None` makes the node permanent, removing any earlier TTL.
    pub ttl: Option<Duration>,
}

/// The contents that a [`Put`] writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum Content {
    /// A key with this value.
    Value(Value),
    /// A directory.
    Directory,
    /// Keeps the contents and only sets the TTL, without notifying watches (v2's `refresh`).
    Kept,
}

/// The precondition of a [`Put`], which also determines the action of its event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum When {
    /// Unconditional (`set`). Resets the node's created index.
    Always,
    /// The node must not exist (`create`).
    Missing,
    /// The node must exist (`update`). Keeps its created index.
    Exists,
    /// A key must exist and match the comparison (`compareAndSwap`).
    Matches(Compare),
}

/// The expected state of a key. Every field that is set must match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Compare {
    /// The expected value.
    pub value: Option<Value>,
    /// The expected v2 `modifiedIndex`.
    pub modified: Option<V2Index>,
}

/// Creates a child of `directory`, named after the v2 index of this change in 20 decimal digits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Append {
    /// The parent directory, which is created if it is missing.
    pub directory: Path,
    /// The value of a key, or `None` for a directory.
    pub value: Option<Value>,
    /// The child's TTL.
    pub ttl: Option<Duration>,
}

/// Deletes a key or a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Delete {
    /// The node's path.
    pub path: Path,
    /// The kinds of node that may be deleted, or the precondition.
    pub scope: Scope,
}

/// What a [`Delete`] may remove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum Scope {
    /// A key only.
    Key,
    /// A key, or a directory without children (v2's `dir`).
    EmptyDirectory,
    /// A key, or a directory with its descendants (v2's `recursive`).
    Tree,
    /// A key that matches the comparison (`compareAndDelete`).
    Matches(Compare),
}

/// The replicated settings. Limits on history and stored responses affect the replicated state, so
/// they must be equal on all members and are set through the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Settings {
    /// How long events are retained, in cluster time. History is dropped in whole slices.
    pub history_age: Duration,
    /// Maximum bytes of history, in canonical encoding. History is dropped in whole slices.
    pub history_bytes: u64,
    /// Maximum v2 events retained, including refreshes and expiries. Zero means no limit.
    pub history_events: u64,
    /// The size, in canonical encoding, at which a history slice is closed at the latest.
    pub slice_bytes: u64,
    /// How long a response is stored for retries, in cluster time.
    pub request_age: Duration,
    /// Maximum stored responses, counted separately for opaque and numbered requests. The oldest
    /// are evicted first.
    pub requests_max: u64,
    /// Maximum bytes of stored responses, counted separately for opaque and numbered requests. The
    /// oldest are evicted first.
    pub request_bytes_max: u64,
}

impl Settings {
    /// Maximum responses of each kind that one entry evicts, so that a large eviction does not
    /// stall it. A limit can therefore be exceeded until enough entries have followed.
    pub const FORGOTTEN_PER_ENTRY_MAX: usize = 256;
    /// Maximum tombstones that one entry deletes. They become obsolete when a history slice is
    /// dropped, and this spreads their removal over many entries.
    pub const TOMBSTONES_RETIRED_MAX: usize = 256;
    /// Maximum sessions of numbered requests. The least recently used one is evicted, after which
    /// its sequence numbers would count as new.
    pub(crate) const SESSIONS_MAX: usize = 1 << 18;
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            history_age: Duration::from_secs(72 * 3600),
            history_bytes: 512 << 20,
            history_events: 0,
            slice_bytes: 8 << 20,
            request_age: Duration::from_secs(600),
            requests_max: 100_000,
            request_bytes_max: 64 << 20,
        }
    }
}

/// The attributes that a member publishes once it serves clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Publish {
    /// The member's ID.
    pub member: NodeId,
    /// Its name.
    pub name: String,
    /// Its client URLs.
    pub client_urls: Vec<String>,
}

fn compare_weight(compare: &Compare) -> usize {
    compare.value.as_ref().map_or(0, |value| value.len())
}

//! The commands that log entries apply to the store.
//!
//! Options are explicit here. The server's v2 layer maps HTTP parameters to them by etcd's rules.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::auth::AuthEdit;
use super::path::Path;
use super::v3::Call;
use super::value::Value;
use crate::ids::{Index, NodeId, Revision};
use crate::time::Duration;

/// One request for a change, as it stands in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Command {
    /// The client's own id of this request, with which a retry finds the first answer.
    pub client: Option<ClientRequest>,
    /// The [version](crate::store::Auth::changed) of the users and roles that authorized it. If the
    /// version differs when it is applied, it is refused, unless it is a retry with a stored
    /// response. `None` skips the check.
    pub admitted: Option<Index>,
    /// What to do.
    pub operation: Operation,
}

impl Command {
    /// The time to live of what it writes, if it has one.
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
            | Operation::Authorize(_) => None,
        }
    }

    /// About how many bytes it takes, in memory and on its way.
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
            Operation::Configure(_) => 0,
            Operation::Publish(publish) => {
                publish.name.len() + publish.client_urls.iter().map(String::len).sum::<usize>()
            }
            Operation::Authorize(edits) => edits.iter().map(AuthEdit::weight).sum(),
        };
        client + operation
    }
}

/// A command as it is written. Variants are only ever appended: the first two are, byte for byte,
/// what commands were before users and roles.
#[derive(Serialize, Deserialize)]
enum Written<C, O> {
    Plain(O),
    Named(C, O),
    Admitted(Index, Option<C>, O),
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let written = match (self.admitted, &self.client) {
            (None, None) => Written::Plain(&self.operation),
            (None, Some(client)) => Written::Named(client, &self.operation),
            (Some(at), client) => Written::Admitted(at, client.as_ref(), &self.operation),
        };
        written.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (admitted, client, operation) = match Written::deserialize(deserializer)? {
            Written::Plain(operation) => (None, None, operation),
            Written::Named(client, operation) => (None, Some(client), operation),
            Written::Admitted(at, client, operation) => (Some(at), client, operation),
        };
        Ok(Self {
            client,
            admitted,
            operation,
        })
    }
}

/// How a client names a request so that a retry is not a second request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum ClientRequest {
    /// Any text, kept for a time. At most [`ClientRequest::OPAQUE_BYTES_MAX`] bytes.
    Opaque(Value),
    /// A numbered request of a session.
    Numbered {
        /// The session.
        client: u64,
        /// Rises by one with each new request of the session.
        sequence: u64,
        /// The client has the answers up to here: they need not be kept. Below `sequence`.
        acked: u64,
    },
    /// The text of a client, on a write that members pass on, and may pass on again. Not done where
    /// it may have been done, and the answer is forgotten.
    Passed {
        /// The text.
        id: Value,
        /// This attempt began after this entry: nothing of it stands before.
        since: Index,
    },
}

impl ClientRequest {
    /// The longest opaque id, in bytes.
    pub const OPAQUE_BYTES_MAX: usize = 64;
}

/// A change to make. Variants are only ever appended: their numbers are in every log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
// `arbitrary` skips the newer variants, so that the saved fuzz corpora keep their meaning.
pub enum Operation {
    /// Write a key or a directory.
    Put(Put),
    /// Make a child of a directory, named by its index (v2's POST).
    Append(Append),
    /// Remove a key or a directory.
    Delete(Delete),
    /// Change the replicated settings.
    Configure(Settings),
    /// Make known under which name and client URLs a member serves.
    Publish(Publish),
    /// Change users and roles: all of it or nothing.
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
            // Expiry continues on full disks, so refreshes must too, unless they create the key.
            Self::Put(put)
            | Self::Guarded {
                write: GuardedWrite::Put(put),
                ..
            } => put.content == Content::Kept && put.when != When::Missing,
            Self::V3(call) => !call.request.adds_data(),
            Self::Append(_) | Self::Configure(_) | Self::Publish(_) | Self::Authorize(_) => false,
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

/// Write a key or a directory. Missing parent directories are made, unless [`When`] needs the node
/// itself to exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Put {
    /// What to write.
    pub path: Path,
    /// What it shall be.
    pub content: Content,
    /// On which condition.
    pub when: When,
    /// How long it shall live; `None` is for ever, and so takes an earlier limit away.
    pub ttl: Option<Duration>,
}

/// What a [`Put`] leaves at its path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum Content {
    /// A key with this value.
    Value(Value),
    /// A directory.
    Directory,
    /// What is there, with a new TTL and without waking a watcher (v2's `refresh`).
    Kept,
}

/// The condition of a [`Put`], which also names the action of its event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum When {
    /// Always: `set`. Renews the node's creation.
    Always,
    /// If nothing is there: `create`.
    Missing,
    /// If something is there: `update`. Keeps the node's creation.
    Exists,
    /// If a key is there that compares equal: `compareAndSwap`.
    Matches(Compare),
}

/// What a key is compared with; both parts must hold where both are given.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Compare {
    /// Its value.
    pub value: Option<Value>,
    /// Its v2 `modifiedIndex`.
    pub modified: Option<Revision>,
}

/// Make a child of `directory`, named by the index of this change in 20 decimal digits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Append {
    /// Where; made if missing.
    pub directory: Path,
    /// The value of a key, or `None` for a directory.
    pub value: Option<Value>,
    /// How long it shall live.
    pub ttl: Option<Duration>,
}

/// Remove a key or a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Delete {
    /// What to remove.
    pub path: Path,
    /// How far it may go, or on which condition.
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
    /// A key, or a directory and all in it (v2's `recursive`).
    Tree,
    /// A key that compares equal: `compareAndDelete`.
    Matches(Compare),
}

/// The replicated settings: limits that move the history floor or forget requests must be equal on
/// all replicas, so they are in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Settings {
    /// How long a change stays in history, in cluster time. The floor moves by whole slices.
    pub history_age: Duration,
    /// Bytes of history kept, in canonical encoding. The floor moves by whole slices.
    pub history_bytes: u64,
    /// v2 events kept, refreshes and expiries counted; zero is no limit by count.
    pub history_events: u64,
    /// Canonical bytes after which a slice of history is closed, at the latest.
    pub slice_bytes: u64,
    /// How long an answer is kept for a retry, in cluster time.
    pub request_age: Duration,
    /// How many answers are kept, and as many more to numbered requests. Reached: the oldest is
    /// forgotten.
    pub requests_max: u64,
    /// Bytes of answers kept, and as many more of those to numbered requests. Reached: the oldest
    /// is forgotten.
    pub request_bytes_max: u64,
}

impl Settings {
    /// Answers forgotten with one entry, so that many due at once do not stall it: a limit may be
    /// exceeded until as many entries have followed as this goes into the excess.
    pub const FORGOTTEN_PER_ENTRY_MAX: usize = 256;
    /// Tombstones that leave the tables with one entry, once history has forgotten them: what a
    /// slice forgets at once is spread over many entries.
    pub const TOMBSTONES_RETIRED_MAX: usize = 256;
    /// Sessions of numbered requests that are remembered. Reached: the one idle for longest is
    /// forgotten, and its numbers would be new ones.
    pub const SESSIONS_MAX: usize = 1 << 18;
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

/// What a member tells of itself once it serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Publish {
    /// Which member.
    pub member: NodeId,
    /// Its name.
    pub name: String,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
}

fn compare_weight(compare: &Compare) -> usize {
    compare.value.as_ref().map_or(0, |value| value.len())
}

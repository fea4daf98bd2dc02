//! Change events, shared between history, watches and write responses.
//!
//! Both APIs share them, so some are invisible to v2, as their `Audience` says. "Index" means the
//! v2 index.

use alloc::vec::Vec;
use core::fmt;
use core::num::NonZeroUsize;

use serde::{Deserialize, Deserializer, Serialize, de};

use super::stored::Stored;
use super::tag::RevisionTag;
use super::valued::Valued;
use crate::encoding;
use crate::ids::{ChangeId, LeaseId};
use crate::protocol::{Path, Value};
use crate::time::{ClusterTime, Duration};

/// A change to one key or directory.
///
/// Clients get its values as [`Value`]s. History has them as [`Stored`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Event<V = Value> {
    /// Its position in history.
    pub id: ChangeId,
    /// The cluster time of its log entry.
    pub at: ClusterTime,
    /// The kind of change.
    pub action: Action,
    /// Which watches can see it.
    pub audience: Audience,
    /// The node's path. In a history record that v2 does not see, it can be any v3 key.
    pub path: Path,
    /// The node after the change. After a removal, only `created`, `modified` and whether it was a
    /// directory are meaningful.
    pub node: NodeState<V>,
    /// The node before the change, if it existed.
    pub previous: Option<NodeState<V>>,
}

/// An [`Event`] whose values are borrowed from its encoding.
#[derive(Deserialize)]
pub(super) struct EventRef<'a> {
    #[serde(borrow)]
    pub(super) start: EventStart<'a>,
    pub(super) node: NodeStateRef<'a>,
    pub(super) previous: Option<NodeStateRef<'a>>,
}

/// The fields of an [`Event`] before its nodes.
#[derive(Deserialize)]
pub(super) struct EventStart<'a> {
    pub(super) id: ChangeId,
    pub(super) at: ClusterTime,
    pub(super) action: Action,
    pub(super) audience: Audience,
    pub(super) path: &'a [u8],
}

#[derive(Deserialize)]
struct RawEvent {
    id: ChangeId,
    at: ClusterTime,
    action: Action,
    audience: Audience,
    path: Value,
    node: NodeState,
    previous: Option<NodeState>,
}

impl<'de> Deserialize<'de> for Event {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let row = RawEvent::deserialize(deserializer)?;
        // A v3 key need not be a valid v2 path. Skip the check only for a record that has v3 data
        // and that v2 does not deliver.
        let is_v3_only = matches!(
            (row.audience, row.audience.v2()),
            (Audience::Versioned(_), Audience::Nobody)
        );
        let path = match is_v3_only && !row.path.is_empty() {
            true => Path::unchecked(row.path),
            false => {
                Path::from_key(row.path).ok_or_else(|| de::Error::custom("not a clean path"))?
            }
        };
        Ok(Self {
            id: row.id,
            at: row.at,
            action: row.action,
            audience: row.audience,
            path,
            node: row.node,
            previous: row.previous,
        })
    }
}

impl<V> Event<V> {
    /// Its value and its previous value.
    pub fn values(&self) -> [Option<&V>; 2] {
        [self.node.value.as_ref(), self.previous_value()]
    }

    pub(super) fn values_mut(&mut self) -> [Option<&mut V>; 2] {
        let previous = self.previous.as_mut().and_then(|node| node.value.as_mut());
        [self.node.value.as_mut(), previous]
    }

    pub(super) fn previous_value(&self) -> Option<&V> {
        self.previous.as_ref()?.value.as_ref()
    }

    pub(super) fn try_map<W, E>(
        &self,
        mut convert: impl FnMut(&V) -> Result<W, E>,
    ) -> Result<Event<W>, E> {
        let previous = self.previous.as_ref();
        Ok(Event {
            id: self.id,
            at: self.at,
            action: self.action,
            audience: self.audience,
            path: self.path.clone(),
            node: self.node.try_map(&mut convert)?,
            previous: previous.map(|it| it.try_map(convert)).transpose()?,
        })
    }
}

impl Event<Stored> {
    pub(super) fn removal(
        id: ChangeId,
        at: ClusterTime,
        action: Action,
        audience: Audience,
        path: Path,
        previous: NodeState<Stored>,
    ) -> Self {
        let node = NodeState {
            value: previous.value.as_ref().map(|_| Stored::default()),
            created: previous.created,
            modified: id,
            lease: None,
        };
        Self {
            id,
            at,
            action,
            audience,
            path,
            node,
            previous: Some(previous),
        }
    }

    /// Decodes an event, or returns `None` if it is malformed. `filed` replaces its value and its
    /// previous value, where a packed row has left them out.
    #[must_use]
    pub fn decode(bytes: &[u8], filed: [Option<Stored>; 2]) -> Option<Self> {
        Some(encoding::take::<Event>(bytes).ok()?.into_stored(filed))
    }

    /// The bytes of its path, its value and the previous value, whether or not they are cold.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        let values = self.values().into_iter().flatten();
        self.path.len() + values.map(Stored::len).sum::<usize>()
    }
}

impl Valued for Event<Stored> {
    fn encode_with(&self, row: &mut Vec<u8>, mut value: impl FnMut(&Stored, &mut Vec<u8>)) {
        // postcard encodes an `Option` as a `bool`, followed by its content.
        let mut encode_node = |node: &NodeState<Stored>, row: &mut Vec<u8>| {
            row.push(node.value.is_some().into());
            node.value.iter().for_each(|it| value(it, row));
            encoding::put(row, &(node.created, node.modified, node.lease));
        };
        let start = (self.id, self.at, self.action, &self.audience, &self.path);
        encoding::put(row, &start);
        encode_node(&self.node, row);
        row.push(self.previous.is_some().into());
        self.previous.iter().for_each(|it| encode_node(it, row));
    }
}

impl Event {
    pub(super) fn into_stored(self, [value, previous]: [Option<Stored>; 2]) -> Event<Stored> {
        Event {
            id: self.id,
            at: self.at,
            action: self.action,
            audience: self.audience,
            path: self.path,
            node: self.node.into_stored(value),
            previous: self.previous.map(|node| node.into_stored(previous)),
        }
    }

    /// The bytes of its path, its value and the previous value.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        let bytes = |node: &NodeState| node.value.as_ref().map_or(0, |value| value.len());
        self.path.len() + bytes(&self.node) + self.previous.as_ref().map_or(0, bytes)
    }

    /// The flow-control cost of delivering this event: one, plus one per `credit_bytes` of payload.
    #[must_use]
    pub fn credits(&self, credit_bytes: Option<NonZeroUsize>) -> u32 {
        credits(self.payload_bytes(), credit_bytes)
    }
}

pub(super) fn credits(payload_bytes: usize, credit_bytes: Option<NonZeroUsize>) -> u32 {
    let extra = credit_bytes.map_or(0, |unit| payload_bytes / unit);
    u32::try_from(extra + 1).unwrap_or(u32::MAX)
}

/// The v2 action of an event. Variant numbers are stored on disk and must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Action {
    /// The node was written unconditionally.
    Set,
    /// The node was created.
    Create,
    /// An existing node was updated.
    Update,
    /// The key was updated after a successful comparison.
    CompareAndSwap,
    /// The node was deleted.
    Delete,
    /// The key was deleted after a successful comparison.
    CompareAndDelete,
    /// The node's TTL expired.
    Expire,
}

impl Action {
    /// Whether the node is gone afterwards.
    #[must_use]
    pub const fn removes(self) -> bool {
        match self {
            Self::Delete | Self::CompareAndDelete | Self::Expire => true,
            Self::Set | Self::Create | Self::Update | Self::CompareAndSwap => false,
        }
    }
}

/// The visibility of an [`Event`]. Variant numbers are stored on disk and must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Audience {
    /// An ordinary v2 event, which takes an index and is delivered to watches.
    Everyone,
    /// A TTL refresh, which takes an index and a place in v2's event window, but is not delivered
    /// to watches.
    Nobody,
    /// The record of a node that was removed with its directory. It is not a v2 event and takes no
    /// index, but determines which watches inside the directory see the removal.
    Records,
    /// A history record that also has v3 data, which exists from cluster format 3 on. The tag holds
    /// that data, and which of the other three audiences applies in v2. Responses and watch events
    /// never have this audience.
    Versioned(RevisionTag),
}

/// The state of a key or directory at one point in history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeState<V = Value> {
    /// The value of a key, `None` for a directory. Empty after a removal of a key.
    pub value: Option<V>,
    /// The change that created the node.
    pub created: ChangeId,
    /// The change that last modified it.
    pub modified: ChangeId,
    /// Its TTL, if any.
    pub lease: Option<Lease>,
}

/// A [`NodeState`] whose value is borrowed from its encoding.
#[derive(Deserialize)]
pub(super) struct NodeStateRef<'a> {
    pub(super) value: Option<&'a [u8]>,
    _created: ChangeId,
    pub(super) modified: ChangeId,
    _lease: Option<Lease>,
}

impl NodeState {
    fn into_stored(self, filed: Option<Stored>) -> NodeState<Stored> {
        let unpacked = |value| Stored::unpacked(value, self.modified.revision);
        NodeState {
            value: self.value.map(|it| filed.unwrap_or_else(|| unpacked(it))),
            created: self.created,
            modified: self.modified,
            lease: self.lease,
        }
    }
}

impl<V> NodeState<V> {
    pub(super) fn try_map<W, E>(
        &self,
        convert: impl FnOnce(&V) -> Result<W, E>,
    ) -> Result<NodeState<W>, E> {
        Ok(NodeState {
            value: self.value.as_ref().map(convert).transpose()?,
            created: self.created,
            modified: self.modified,
            lease: self.lease,
        })
    }

    /// Whether this is a directory.
    #[must_use]
    pub const fn is_directory(&self) -> bool {
        self.value.is_none()
    }
}

/// The TTL of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The lease ID.
    pub id: LeaseId,
    /// The granted TTL.
    pub granted: Duration,
    /// The expiry time. A node stays past its deadline until a log entry removes it.
    pub deadline: ClusterTime,
}

/// The one-line format used in traces, golden scripts and logs.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.id, self.action, self.path)?;
        if !self.action.removes() {
            write!(f, " {}", self.node)?;
        }
        if let Some(previous) = &self.previous {
            write!(f, " was {previous}")?;
        }
        match self.audience.v2() {
            Audience::Everyone | Audience::Versioned(_) => Ok(()),
            Audience::Nobody => write!(f, " (refresh)"),
            Audience::Records => write!(f, " (record)"),
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Set => "set",
            Self::Create => "create",
            Self::Update => "update",
            Self::CompareAndSwap => "compareAndSwap",
            Self::Delete => "delete",
            Self::CompareAndDelete => "compareAndDelete",
            Self::Expire => "expire",
        })
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(value) => write!(f, "\"{value}\"")?,
            None => write!(f, "dir")?,
        }
        write!(f, " {}/{}", self.created, self.modified)?;
        match &self.lease {
            Some(lease) => write!(f, " until {}", lease.deadline),
            None => Ok(()),
        }
    }
}

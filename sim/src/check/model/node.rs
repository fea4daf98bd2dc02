//! The v2 data types of the reference model: nodes, change events and read results.

use std::time::Duration;

use quorate_core::store::{Action, Audience, Event, NodeState, Path, Tree, Value};
use quorate_core::{ClusterTime, Index};

/// A key or a directory, as a client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The value, or `None` for a directory.
    pub value: Option<Value>,
    /// v2's `createdIndex`.
    pub created: u64,
    /// v2's `modifiedIndex`.
    pub modified: u64,
    /// The node's TTL or lease, if any.
    pub lease: Option<Lease>,
}

/// A v2 TTL or a v3 lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The granted duration.
    pub granted: Duration,
    /// When it expires.
    pub deadline: ClusterTime,
    /// The entry that granted it. Zero in a node that only mirrors the v3 lease of its key.
    pub by: Index,
}

/// A v2 event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Its v2 index.
    pub index: u64,
    /// The entry that made it.
    pub by: Index,
    /// The kind of change.
    pub action: Action,
    /// Whether watchers see it: refreshes are silent.
    pub visible: bool,
    /// The path that changed.
    pub path: Path,
    /// The node after the change.
    pub node: Node,
    /// The node before the change.
    pub previous: Option<Node>,
}

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The node's path.
    pub path: Path,
    /// The node at that path.
    pub node: Node,
    /// Its children, sorted by name.
    pub children: Vec<Self>,
}

impl Lease {
    /// A v3 lease as v2 shows it on an attached key.
    pub(super) const fn mirrored(self) -> Self {
        Self {
            by: Index::ZERO,
            ..self
        }
    }

    pub(super) fn is_mirrored(&self) -> bool {
        self.by == Index::ZERO
    }

    /// The path that stands for a v3 lease in reports.
    pub(crate) fn label(id: i64) -> Path {
        Path::root().child(format!("<lease {id}>").as_bytes())
    }
}

impl Node {
    pub(super) const fn directory(index: u64) -> Self {
        Self {
            value: None,
            created: index,
            modified: index,
            lease: None,
        }
    }

    pub(crate) fn ttl(&self) -> Option<Lease> {
        self.lease.filter(|lease| !lease.is_mirrored())
    }

    /// Whether the store's node matches this one. Lease IDs are internal and not compared.
    #[must_use]
    pub(crate) fn matches(&self, actual: &NodeState) -> bool {
        self.value == actual.value
            && self.created == actual.created.index().0
            && self.modified == actual.modified.index().0
            && self.lease.map(|lease| (lease.granted, lease.deadline))
                == actual.lease.map(|lease| (lease.granted, lease.deadline))
    }
}

impl Change {
    /// Whether the node is gone afterwards.
    #[must_use]
    pub(crate) const fn removes(&self) -> bool {
        matches!(
            self.action,
            Action::Delete | Action::CompareAndDelete | Action::Expire
        )
    }

    /// Whether the store's event matches this one.
    #[must_use]
    pub(crate) fn matches(&self, actual: &Event) -> bool {
        let audience = if self.visible {
            Audience::Everyone
        } else {
            Audience::Nobody
        };
        if self.path.is_root() {
            // This is a change to a v3 key that is not a valid v2 path. It only uses up an index.
            return self.index == actual.id.index().0 && audience == actual.audience.v2();
        }
        self.index == actual.id.index().0
            && self.action == actual.action
            && audience == actual.audience.v2()
            && self.path == actual.path
            && self.node.matches(&actual.node)
            && match (&self.previous, &actual.previous) {
                (Some(expected), Some(actual_node)) => expected.matches(actual_node),
                (None, None) => true,
                (Some(_), None) | (None, Some(_)) => false,
            }
    }
}

impl Found {
    /// Whether the store's read result matches this one.
    #[must_use]
    pub(crate) fn matches(&self, actual: &Tree) -> bool {
        self.path == actual.path
            && self.node.matches(&actual.node)
            && self.children.len() == actual.children.len()
            && self
                .children
                .iter()
                .zip(&actual.children)
                .all(|(expected, actual_node)| expected.matches(actual_node))
    }
}

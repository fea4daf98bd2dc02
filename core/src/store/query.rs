//! Read-only queries and their results.

use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::event::{Event, NodeState};
use crate::ids::V2Index;
use crate::protocol::{Header, Path};

/// A v2 read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Query {
    /// The key or directory to read.
    pub path: Path,
    /// Whether to return all descendants of a directory instead of its direct children.
    pub recursive: bool,
    /// The required consistency.
    pub consistency: Consistency,
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum Consistency {
    /// Reflects every write that completed before the read began. Uses ReadIndex (thesis §6.4).
    Linearizable,
    /// Reads this member's applied state, once its v2 index has reached `at_least`.
    Local {
        /// The minimum v2 index. Zero does not wait.
        at_least: V2Index,
    },
}

/// The response to a query or command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The point in the log that it reflects.
    pub header: Header,
    /// The result.
    pub body: Body,
}

/// The result of a query or command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// A write took effect and produced this event.
    Changed(Arc<Event>),
    /// A command without an event of its own took effect.
    Done,
    /// The result of a read.
    Found(Tree),
}

/// A node and its requested descendants. Hidden descendants are omitted, but a hidden node can be
/// read by its own path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tree {
    /// The node's path.
    pub path: Path,
    /// The node. The root's `created` and `modified` are zero.
    pub node: NodeState,
    /// The children, sorted by name. Empty for a key, and for a directory that was not expanded.
    pub children: Vec<Self>,
}

//! Computes the stored size of the model's cached responses, on which their eviction depends.

use std::sync::Arc;

use quorate_core::store::v3::Error;
use quorate_core::store::{
    self, Audience, CachedResponse, ClientRequest, Event, NodeState, Row, RowKey, StoreError,
};
use quorate_core::{ChangeId, ClusterTime, Index, LeaseId, V2Index};
use serde::Serialize;

use super::{Change, CommandResult, Node, V3Response, returns_keys};

/// The size of the row that caches `result`. `change` is the response's event, if any.
#[must_use]
pub(super) fn row_size(
    request: &ClientRequest,
    (at, stamp): (Index, ClusterTime),
    v2_index: u64,
    result: &CommandResult,
    change: Option<&Change>,
) -> u64 {
    let key = match request {
        ClientRequest::Opaque(id) | ClientRequest::Passed { id, .. } => RowKey::Opaque(id.clone()),
        ClientRequest::Numbered {
            client, sequence, ..
        } => RowKey::Numbered(*client, *sequence),
    };
    let outcome = match result {
        CommandResult::Done => Ok(None),
        CommandResult::Changed(_) => {
            let change = change.expect("a change has an event");
            Ok(Some(Arc::new(event(change, stamp))))
        }
        CommandResult::Refused(reason, v2_index) => Err(StoreError {
            reason: reason.clone(),
            revision: V2Index(*v2_index),
        }),
    };
    let row = Row::Answer(Arc::new(CachedResponse {
        at,
        stamp,
        revision: V2Index(v2_index),
        outcome,
    }));
    (key.encode().len() + row.encode().len()) as u64
}

/// The bytes that a v3 response adds to the row for [`CommandResult::Done`]. The store encodes the
/// response, and keeps it as the value of an otherwise blank event.
pub(super) fn v3_response_size((revision, reply): &V3Response) -> u64 {
    /// The encoded size of that event without its value, in bytes.
    const BLANK_EVENT: u64 = 14;
    // A response that returns keys is too large to cache, so a retry gets `ResultLost`.
    let stored = if returns_keys(reply) {
        &Err(Error::ResultLost)
    } else {
        reply
    };
    let value = encode(&(revision, stored));
    BLANK_EVENT + encode(&value).len() as u64
}

pub(super) fn last_use_size(at: Index, stamp: ClusterTime) -> u64 {
    encode(&(at, stamp)).len() as u64
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(value).expect("encoding to memory cannot fail")
}

pub(crate) fn event(change: &Change, at: ClusterTime) -> Event {
    Event {
        id: change_id(change.index),
        at,
        action: change.action,
        audience: Audience::Everyone,
        path: change.path.clone(),
        node: node_state(&change.node),
        previous: change.previous.as_ref().map(node_state),
    }
}

fn node_state(node: &Node) -> NodeState {
    let lease = node.lease.map(|lease| store::Lease {
        id: if lease.is_mirrored() {
            LeaseId(0)
        } else {
            LeaseId::PRIVATE
        },
        granted: lease.granted,
        deadline: lease.deadline,
    });
    NodeState {
        value: node.value.clone(),
        created: change_id(node.created),
        modified: change_id(node.modified),
        lease,
    }
}

/// The ID of the event with this v2 index. `sub` is zero, because a v2 command makes one event.
pub(crate) const fn change_id(index: u64) -> ChangeId {
    ChangeId {
        revision: V2Index(index),
        sub: 0,
    }
}

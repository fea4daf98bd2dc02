//! Computes the encoded size of a cached response, independently of the real encoder. The store
//! caches the response to each request that has an ID, as one row of its tables.
//!
//! Eviction depends on exact sizes. Integers are varints, an enum tag takes one byte, and byte
//! strings have a length prefix.

use std::time::Duration;

use quorate_core::store::v3::Error;
use quorate_core::store::{ClientRequest, Refusal};
use quorate_core::{ClusterTime, Index, LeaseId};

use super::{Change, CommandResult, Lease, Node, V3Response, returns_keys};

/// The size of an enum or `Option` tag.
const TAG: u64 = 1;

/// The size of the table prefix in a row's key.
const TABLE_PREFIX: u64 = 1;

/// The size of the row that caches `result` to `request`. `at` and `stamp` identify the entry,
/// `revision` is the v2 index after it, and `change` is the response's event, if any.
#[must_use]
pub(super) fn row_size(
    request: &ClientRequest,
    (at, stamp): (Index, ClusterTime),
    revision: u64,
    result: &CommandResult,
    change: Option<&Change>,
) -> u64 {
    let outcome = match result {
        CommandResult::Done => TAG + TAG,
        CommandResult::Changed(_) => {
            let change = change.expect("a change has an event");
            TAG + TAG + event_size(change, stamp)
        }
        CommandResult::Refused(refusal, revision) => {
            TAG + refusal_size(refusal) + varint_size(*revision)
        }
    };
    key_size(request) + last_use_size(at, stamp) + varint_size(revision) + outcome
}

/// The bytes that a v3 response adds to [`CommandResult::Done`]. It is stored as the value of a
/// blank event.
pub(super) fn v3_response_size((revision, reply): &V3Response) -> u64 {
    const BLANK_EVENT: u64 = 14;
    let stored = if returns_keys(reply) {
        &Err(Error::ResultLost)
    } else {
        reply
    };
    BLANK_EVENT
        + bytes_size(&postcard::to_allocvec(&(revision, stored)).expect("a response encodes"))
}

/// The part of a row's size taken by the index and timestamp of the entry that last used it.
pub(super) fn last_use_size(at: Index, stamp: ClusterTime) -> u64 {
    varint_size(at.0) + varint_size(stamp.0)
}

fn key_size(request: &ClientRequest) -> u64 {
    match request {
        ClientRequest::Opaque(id) | ClientRequest::Passed { id, .. } => {
            TABLE_PREFIX + id.len() as u64
        }
        // Fixed-width integers, so that keys sort numerically.
        ClientRequest::Numbered { .. } => TABLE_PREFIX + 8 + 8,
    }
}

fn event_size(change: &Change, stamp: ClusterTime) -> u64 {
    let action_and_audience = TAG + TAG;
    let previous = change.previous.as_ref().map_or(0, node_size);
    event_id_size(change.index)
        + varint_size(stamp.0)
        + action_and_audience
        + bytes_size(&change.path)
        + node_size(&change.node)
        + TAG
        + previous
}

fn node_size(node: &Node) -> u64 {
    let value = node.value.as_ref().map_or(0, |value| bytes_size(value));
    let lease = node.lease.map_or(0, lease_size);
    TAG + value + event_id_size(node.created) + event_id_size(node.modified) + TAG + lease
}

fn lease_size(lease: Lease) -> u64 {
    let id = if lease.is_mirrored() {
        0
    } else {
        LeaseId::PRIVATE.0
    };
    varint_size(id) + duration_size(lease.granted) + varint_size(lease.deadline.0)
}

/// The size of an event ID. A v2 command makes one event, so the sub-index is zero.
fn event_id_size(index: u64) -> u64 {
    varint_size(index) + varint_size(0)
}

fn refusal_size(refusal: &Refusal) -> u64 {
    let fields = match refusal {
        Refusal::NotFound(path)
        | Refusal::NotADirectory(path)
        | Refusal::Exists(path)
        | Refusal::NotEmpty(path)
        | Refusal::TooLong(path) => bytes_size(path),
        Refusal::NotAKey(path) => TAG + path.as_ref().map_or(0, |path| bytes_size(path)),
        Refusal::CompareFailed { value, modified } => {
            let values = value.as_ref();
            let values = values.map_or(0, |(expected, found)| {
                bytes_size(expected) + bytes_size(found)
            });
            let indexes = modified.map_or(0, |(expected, found)| {
                varint_size(expected.0) + varint_size(found.0)
            });
            TAG + values + TAG + indexes
        }
        Refusal::RootIsReadOnly
        | Refusal::Expired
        | Refusal::AuthChanged
        | Refusal::QuotaExceeded { .. }
        | Refusal::Membership(_) => 0,
    };
    TAG + fields
}

fn duration_size(time: Duration) -> u64 {
    varint_size(time.as_secs()) + varint_size(u64::from(time.subsec_nanos()))
}

fn bytes_size(bytes: &[u8]) -> u64 {
    let length = bytes.len() as u64;
    varint_size(length) + length
}

fn varint_size(number: u64) -> u64 {
    let bits = u64::BITS - (number | 1).leading_zeros();
    u64::from(bits.div_ceil(7))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_core::raft::Payload;
    use quorate_core::store::{
        Append, Command, Compare, Content, Delete, Operation, Put, Scope, Store, When,
    };
    use quorate_core::{LogId, Term, V2Index};

    use super::*;
    use crate::check::model::Model;
    use crate::check::testing::path_of;

    #[test]
    fn a_varint_holds_seven_bits_per_byte() {
        let sizes = [0, 127, 128, 1 << 14, (1 << 21) - 1, u64::MAX].map(varint_size);
        assert_eq!(sizes, [1, 1, 2, 3, 3, 10]);
    }

    fn put(path: &str, value: &str, when: When, ttl: Option<u64>) -> Operation {
        Operation::Put(Put {
            path: path_of(path),
            content: Content::Value(value.into()),
            when,
            ttl: ttl.map(Duration::from_millis),
        })
    }

    fn delete(path: &str, scope: Scope) -> Operation {
        let path = path_of(path);
        Operation::Delete(Delete { path, scope })
    }

    /// Operations that produce each kind of response.
    fn operations() -> Vec<Operation> {
        let matching = |value: Option<&str>, modified| Compare {
            value: value.map(Into::into),
            modified,
        };
        let swap = |value, modified| When::Matches(matching(value, modified));
        let long = "x".repeat(300);
        vec![
            put("/a/b", "v", When::Always, None),
            put("/a/b", &long, When::Always, Some(9_500)),
            put("/a/b", "w", When::Exists, Some(200)),
            put("/a/b", "z", swap(Some("w"), None), None),
            put("/a/b", "z", swap(Some("no"), Some(V2Index(300))), None),
            put("/a/b", "z", When::Missing, None),
            put("/a/b/c", "z", When::Always, None),
            put("/a", "z", When::Always, None),
            put("/", "z", When::Always, None),
            Operation::Append(Append {
                directory: path_of("/q"),
                value: None,
                ttl: Some(Duration::from_secs(1)),
            }),
            delete("/a", Scope::EmptyDirectory),
            delete("/", Scope::Matches(matching(None, Some(V2Index(1))))),
            delete("/a/b", Scope::Matches(matching(Some("z"), None))),
            delete("/nothing/there", Scope::Key),
            delete("/q", Scope::Tree),
            Operation::Configure(quorate_core::store::Settings::default()),
        ]
    }

    #[test]
    fn the_computed_size_equals_that_of_the_encoded_row() {
        let (mut store, mut model) = (Store::new(), Model::new());
        let mut rows = BTreeMap::new();
        for (position, operation) in (1..).zip(operations()) {
            let request = match position % 2 {
                0 => ClientRequest::Opaque(format!("id {position}").as_str().into()),
                _ => ClientRequest::Numbered {
                    client: 7,
                    sequence: position,
                    acked: 0,
                },
            };
            let (index, stamp) = (Index(position), ClusterTime(position << 30));
            let client = Some(request.clone());
            let command = Command {
                client,
                admitted: None,
                operation,
            };
            let term = Term(1);
            let actual = store.apply(LogId { term, index }, stamp, &command);
            model.apply(stamp, &Payload::Command(command.clone().into()));
            let before = rows.clone();
            rows = store
                .encode()
                .filter(|(key, _)| [9, 10].contains(&key[0]))
                .collect();
            let mut new = rows.iter().filter(|(key, _)| !before.contains_key(*key));
            let (key, row) = new.next().expect("the response is cached");
            let result = model.result_at(index).expect("a command");
            let change = model.changes().last();
            let size = row_size(&request, (index, stamp), model.revision(), result, change);
            let encoded_size = (key.len() + row.len()) as u64;
            assert_eq!(size, encoded_size, "{command:?} returns {actual:?}");
        }
    }
}

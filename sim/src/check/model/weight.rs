//! Computes the encoded size of a cached response, independently of the encoder.
//!
//! Eviction depends on exact sizes. Integers are varints, an enum tag takes one byte, and byte
//! strings have a length prefix.

use std::time::Duration;

use quorate_core::store::v3::Error;
use quorate_core::store::{ClientRequest, Refusal};
use quorate_core::{ClusterTime, Index, LeaseId};

use super::{Answer, Change, Lease, Node, V3Response, returns_keys};

/// The size of an enum or `Option` tag.
const CHOICE: u64 = 1;

/// The size of the table prefix in a row's key.
const TABLE: u64 = 1;

/// The size of the row that caches `answer` to `request`. `at` and `stamp` identify the entry,
/// `revision` is the v2 index after it, and `change` is the response's event, if any.
#[must_use]
pub(super) fn of_answer(
    request: &ClientRequest,
    (at, stamp): (Index, ClusterTime),
    revision: u64,
    answer: &Answer,
    change: Option<&Change>,
) -> u64 {
    let outcome = match answer {
        Answer::Done => CHOICE + CHOICE,
        Answer::Changed(_) => {
            let change = change.expect("what changed is at hand");
            CHOICE + CHOICE + of_change(change, stamp)
        }
        Answer::Refused(refusal, revision) => CHOICE + of_refusal(refusal) + number(*revision),
    };
    of_name(request) + of_arrival(at, stamp) + number(revision) + outcome
}

/// What a v3 response adds to [`Answer::Done`]. It is stored as the value of a blank event.
pub(super) fn of_v3((revision, reply): &V3Response) -> u64 {
    const BLANK_EVENT: u64 = 14;
    let kept = if returns_keys(reply) {
        &Err(Error::ResultLost)
    } else {
        reply
    };
    BLANK_EVENT + bytes(&postcard::to_allocvec(&(revision, kept)).expect("a response encodes"))
}

/// The part of a row's size taken by the index and timestamp of the entry that last used it.
pub(super) fn of_arrival(at: Index, stamp: ClusterTime) -> u64 {
    number(at.0) + number(stamp.0)
}

fn of_name(request: &ClientRequest) -> u64 {
    match request {
        ClientRequest::Opaque(id) | ClientRequest::Passed { id, .. } => TABLE + id.len() as u64,
        // Fixed-width integers, so that keys sort numerically.
        ClientRequest::Numbered { .. } => TABLE + 8 + 8,
    }
}

fn of_change(change: &Change, stamp: ClusterTime) -> u64 {
    let action_and_audience = CHOICE + CHOICE;
    let previous = change.previous.as_ref().map_or(0, of_node);
    of_place(change.index)
        + number(stamp.0)
        + action_and_audience
        + bytes(&change.path)
        + of_node(&change.node)
        + CHOICE
        + previous
}

fn of_node(node: &Node) -> u64 {
    let value = node.value.as_ref().map_or(0, |value| bytes(value));
    let lease = node.lease.map_or(0, of_lease);
    CHOICE + value + of_place(node.created) + of_place(node.modified) + CHOICE + lease
}

fn of_lease(lease: Lease) -> u64 {
    let id = if lease.is_mirrored() {
        0
    } else {
        LeaseId::PRIVATE.0
    };
    number(id) + span(lease.granted) + number(lease.deadline.0)
}

/// The size of an event ID. A v2 command makes one event, so the sub-index is zero.
fn of_place(index: u64) -> u64 {
    number(index) + number(0)
}

fn of_refusal(refusal: &Refusal) -> u64 {
    let inside = match refusal {
        Refusal::NotFound(path)
        | Refusal::NotADirectory(path)
        | Refusal::Exists(path)
        | Refusal::NotEmpty(path)
        | Refusal::TooLong(path) => bytes(path),
        Refusal::NotAKey(path) => CHOICE + path.as_ref().map_or(0, |path| bytes(path)),
        Refusal::CompareFailed { value, modified } => {
            let values = value.as_ref();
            let values = values.map_or(0, |(expected, found)| bytes(expected) + bytes(found));
            let indexes =
                modified.map_or(0, |(expected, found)| number(expected.0) + number(found.0));
            CHOICE + values + CHOICE + indexes
        }
        Refusal::RootIsReadOnly
        | Refusal::Expired
        | Refusal::AuthChanged
        | Refusal::QuotaExceeded { .. }
        | Refusal::Membership(_) => 0,
    };
    CHOICE + inside
}

fn span(time: Duration) -> u64 {
    number(time.as_secs()) + number(u64::from(time.subsec_nanos()))
}

fn bytes(bytes: &[u8]) -> u64 {
    let length = bytes.len() as u64;
    number(length) + length
}

fn number(number: u64) -> u64 {
    let bits = u64::BITS - (number | 1).leading_zeros();
    u64::from(bits.div_ceil(7))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_core::raft::Payload;
    use quorate_core::store::{
        Append, Command, Compare, Content, Delete, Operation, Path, Put, Scope, Store, When,
    };
    use quorate_core::{LogId, Term, V2Index};

    use super::*;
    use crate::check::model::Model;

    #[test]
    fn numbers_grow_by_seven_bits() {
        let grown = [0, 127, 128, 1 << 14, (1 << 21) - 1, u64::MAX].map(number);
        assert_eq!(grown, [1, 1, 2, 3, 3, 10]);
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

    fn path_of(text: &str) -> Path {
        Path::new(text.as_bytes()).expect("a clean path")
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
    fn a_cached_response_weighs_as_much_as_its_row() {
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
            let real = store.apply(LogId { term, index }, stamp, &command);
            model.apply(stamp, &Payload::Command(command.clone().into()));
            let before = rows.clone();
            rows = store
                .encode()
                .filter(|(key, _)| [9, 10].contains(&key[0]))
                .collect();
            let mut new = rows.iter().filter(|(key, _)| !before.contains_key(*key));
            let (key, row) = new.next().expect("its answer");
            let answer = model.answer(index).expect("a command");
            let change = model.changes().last();
            let weight = of_answer(&request, (index, stamp), model.revision(), answer, change);
            let long = (key.len() + row.len()) as u64;
            assert_eq!(weight, long, "{command:?} is answered {real:?}");
        }
    }
}

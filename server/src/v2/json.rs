//! The JSON documents of the keys API, written straight into one buffer, byte for byte as Go writes
//! them: field order, escapes and the line feed at the end.

use std::io::Write as _;

#[cfg(test)]
use quorate_core::store::Tree;
use quorate_core::store::{Action, Event, Lease, NodeState};
use quorate_core::time::until_certain;
use quorate_core::{ClusterTime, V2Index};

use crate::calendar::Calendar;
use crate::http::json::number;
pub(crate) use crate::http::json::string;

/// A buffer that usually holds a document with these nodes without growing.
pub(super) fn buffer<'a>(path: &[u8], nodes: impl IntoIterator<Item = &'a NodeState>) -> Vec<u8> {
    /// Field names, indexes and a TTL.
    const FIXED_BYTES: usize = 192;
    /// A longer value may be streamed instead.
    const VALUE_BYTES_MAX: usize = 4 << 10;
    let bytes = nodes.into_iter().map(|node| {
        let value = node.value.as_ref().map_or(0, |value| value.len());
        FIXED_BYTES + path.len() + value.min(VALUE_BYTES_MAX)
    });
    Vec::with_capacity(bytes.sum())
}

/// Writes an event's document, which is both the response to a write and what watchers receive.
///
/// Its `ttl` fields are as of the event's time, so the document is the same whenever it is read.
pub(crate) fn event(out: &mut Vec<u8>, event: &Event, calendar: &Calendar) {
    out.extend_from_slice(b"{\"action\":\"");
    out.extend_from_slice(action(event.action).as_bytes());
    out.extend_from_slice(b"\",\"node\":{");
    key(out, &event.path);
    if event.action.removes() {
        if event.node.is_directory() {
            out.extend_from_slice(b",\"dir\":true");
        }
    } else {
        state(out, &event.node, event.at, calendar);
    }
    indexes(out, &event.node);
    if let Some(previous) = &event.previous {
        out.extend_from_slice(b"},\"prevNode\":{");
        key(out, &event.path);
        state(out, previous, event.at, calendar);
        indexes(out, previous);
    }
    out.extend_from_slice(b"}}\n");
}

/// Writes the response for `noValueOnSuccess`: the action without any nodes.
pub(crate) fn bare(out: &mut Vec<u8>, action_name: &str) {
    let _ = writeln!(out, r#"{{"action":"{action_name}"}}"#);
}

/// Writes the response to a GET, with the TTLs remaining at `now`. This is the model for
/// `listing`, which writes the same document in pieces.
#[cfg(test)]
pub(super) fn found(out: &mut Vec<u8>, found: &Tree, now: ClusterTime, calendar: &Calendar) {
    out.extend_from_slice(b"{\"action\":\"get\",\"node\":");
    tree(out, found, now, calendar);
    out.extend_from_slice(b"}\n");
}

/// Writes an error document; an empty `cause` is left out.
pub(crate) fn error(out: &mut Vec<u8>, code: u64, message: &str, cause: &[u8], index: V2Index) {
    let _ = write!(out, r#"{{"errorCode":{code},"message":"#);
    string(out, message.as_bytes());
    if !cause.is_empty() {
        out.extend_from_slice(b",\"cause\":");
        string(out, cause);
    }
    let _ = writeln!(out, r#","index":{index}}}"#);
}

/// The name of an action in documents.
#[must_use]
pub(crate) const fn action(action: Action) -> &'static str {
    match action {
        Action::Set => "set",
        Action::Create => "create",
        Action::Update => "update",
        Action::CompareAndSwap => "compareAndSwap",
        Action::Delete => "delete",
        Action::CompareAndDelete => "compareAndDelete",
        Action::Expire => "expire",
    }
}

#[cfg(test)]
fn tree(out: &mut Vec<u8>, found: &Tree, now: ClusterTime, calendar: &Calendar) {
    out.push(b'{');
    if !found.path.is_root() {
        key(out, &found.path);
    }
    state(out, &found.node, now, calendar);
    if !found.children.is_empty() {
        name(out, "nodes");
        array(out, &found.children, |out, it| tree(out, it, now, calendar));
    }
    indexes(out, &found.node);
    out.push(b'}');
}

pub(super) fn array<T>(out: &mut Vec<u8>, items: &[T], write: impl Fn(&mut Vec<u8>, &T)) {
    out.push(b'[');
    for (position, item) in items.iter().enumerate() {
        if position > 0 {
            out.push(b',');
        }
        write(out, item);
    }
    out.push(b']');
}

pub(super) fn key(out: &mut Vec<u8>, path: &[u8]) {
    name(out, "key");
    string(out, path);
}

pub(super) fn state(out: &mut Vec<u8>, node: &NodeState, now: ClusterTime, calendar: &Calendar) {
    match &node.value {
        Some(value) => {
            name(out, "value");
            string(out, value);
        }
        None => {
            name(out, "dir");
            out.extend_from_slice(b"true");
        }
    }
    expiration(out, node, now, calendar);
}

pub(super) fn expiration(
    out: &mut Vec<u8>,
    node: &NodeState,
    now: ClusterTime,
    calendar: &Calendar,
) {
    if let Some(lease) = node.lease {
        name(out, "expiration");
        out.push(b'"');
        calendar.write(out, lease.deadline);
        out.push(b'"');
        let seconds = seconds_left(&lease, now);
        if seconds > 0 {
            name(out, "ttl");
            number(out, seconds);
        }
    }
}

/// What remains of a lease at `now`, rounded up.
///
/// Cluster time lags real time by up to 0.1%, so that nothing expires early. Users count in real
/// time: two seconds after setting a TTL of 100 they expect 98, not 98.002 rounded up.
fn seconds_left(lease: &Lease, now: ClusterTime) -> u64 {
    let left = lease.deadline.since(now);
    if left.is_zero() {
        return 0;
    }
    let passed = until_certain(lease.granted.saturating_sub(left));
    let left = left.min(lease.granted.saturating_sub(passed));
    let rounded = left.as_secs() + u64::from(left.subsec_nanos() > 0);
    rounded.max(1)
}

/// Writes a node's indexes; the root has none.
pub(super) fn indexes(out: &mut Vec<u8>, node: &NodeState) {
    if node.created.index() > V2Index::ZERO {
        let (modified, created) = (node.modified.index(), node.created.index());
        name(out, "modifiedIndex");
        number(out, modified.0);
        name(out, "createdIndex");
        number(out, created.0);
    }
}

fn name(out: &mut Vec<u8>, name: &str) {
    if out.last() != Some(&b'{') {
        out.push(b',');
    }
    out.push(b'"');
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

#[cfg(test)]
mod tests {
    use quorate_core::store::{Audience, Path, Value};
    use quorate_core::time::Duration;
    use quorate_core::{ChangeId, LeaseId};

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn change(revision: u64) -> ChangeId {
        ChangeId {
            revision: V2Index(revision),
            sub: 0,
        }
    }

    fn node(value: Option<&str>, created: u64, modified: u64) -> NodeState {
        NodeState {
            value: value.map(Value::from),
            created: change(created),
            modified: change(modified),
            lease: None,
        }
    }

    fn lease(granted: u64, deadline: u64) -> Lease {
        Lease {
            id: LeaseId::PRIVATE,
            granted: Duration::from_secs(granted),
            deadline: ClusterTime(deadline),
        }
    }

    fn check_event(case: &Event, expected: &str) {
        let mut out = Vec::new();
        event(&mut out, case, &Calendar::default());
        assert_eq!(String::from_utf8(out).unwrap(), format!("{expected}\n"));
    }

    fn some_event(action: Action, node: NodeState, previous: Option<NodeState>) -> Event {
        Event {
            id: node.modified,
            at: ClusterTime(5 * SECOND),
            action,
            audience: Audience::Everyone,
            path: Path::new(b"/a").unwrap(),
            node,
            previous,
        }
    }

    #[test]
    fn a_set_shows_both_nodes_and_the_ttl_as_of_the_event() {
        let mut new = node(Some("2"), 8, 8);
        new.lease = Some(lease(30, 35 * SECOND));
        let mut old = node(Some(""), 7, 7);
        old.lease = Some(lease(30, 9 * SECOND + 1));
        check_event(
            &some_event(Action::Set, new, Some(old)),
            concat!(
                r#"{"action":"set","node":{"key":"/a","value":"2","#,
                r#""expiration":"1970-01-01T00:00:35Z","ttl":30,"#,
                r#""modifiedIndex":8,"createdIndex":8},"prevNode":{"key":"/a","value":"","#,
                r#""expiration":"1970-01-01T00:00:09.000000001Z","ttl":4,"#,
                r#""modifiedIndex":7,"createdIndex":7}}"#
            ),
        );
    }

    #[test]
    fn a_removal_shows_indexes_only_and_an_overdue_lease_no_ttl() {
        let mut old = node(Some("x"), 7, 7);
        old.lease = Some(lease(4, 4 * SECOND));
        check_event(
            &some_event(Action::Expire, node(Some(""), 7, 9), Some(old)),
            concat!(
                r#"{"action":"expire","node":{"key":"/a","modifiedIndex":9,"createdIndex":7},"#,
                r#""prevNode":{"key":"/a","value":"x","expiration":"1970-01-01T00:00:04Z","#,
                r#""modifiedIndex":7,"createdIndex":7}}"#
            ),
        );
        check_event(
            &some_event(Action::Delete, node(None, 7, 9), Some(node(None, 7, 7))),
            concat!(
                r#"{"action":"delete","node":{"key":"/a","dir":true,"modifiedIndex":9,"#,
                r#""createdIndex":7},"prevNode":{"key":"/a","dir":true,"modifiedIndex":7,"#,
                r#""createdIndex":7}}"#
            ),
        );
    }

    #[test]
    fn the_remaining_ttl_is_in_real_time_and_never_zero() {
        let check = |granted, left_nanos, expected| {
            let lease = lease(granted, 1000 * SECOND);
            let now = ClusterTime(1000 * SECOND - left_nanos);
            assert_eq!(
                seconds_left(&lease, now),
                expected,
                "{granted} s, {left_nanos} ns left"
            );
        };
        check(100, 100 * SECOND, 100);
        check(100, 98 * SECOND + 1_990_000, 98);
        check(100, 98 * SECOND + 2_100_000, 99);
        check(100, 1, 1);
        check(100, 0, 0);
        check(0, 0, 0);
        check(u64::MAX, 1000 * SECOND, 1000);
    }

    #[test]
    fn the_root_has_no_key_and_no_indexes() {
        let leaf = |path: &[u8], value| Tree {
            path: Path::new(path).unwrap(),
            node: node(value, 3, 4),
            children: Vec::new(),
        };
        let root = Tree {
            path: Path::root(),
            node: node(None, 0, 0),
            children: vec![leaf(b"/a", Some("1")), leaf(b"/d", None)],
        };
        let mut out = Vec::new();
        found(&mut out, &root, ClusterTime::ZERO, &Calendar::default());
        assert_eq!(
            String::from_utf8(out).unwrap(),
            concat!(
                r#"{"action":"get","node":{"dir":true,"nodes":["#,
                r#"{"key":"/a","value":"1","modifiedIndex":4,"createdIndex":3},"#,
                r#"{"key":"/d","dir":true,"modifiedIndex":4,"createdIndex":3}]}}"#,
                "\n"
            )
        );
    }
}

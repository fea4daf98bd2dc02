//! Checks members against the writes of a [workload](super::workload): an acknowledged write keeps
//! its key and index, a refused one has no effect, and none is applied twice.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use quorate_harness::blocking::{Lines, NoResponse, TIMEOUT};
use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::wait::unless_unavailable;
use crate::support::workload::{DIRECTORY, Kind, Write, counter_value};

/// The value of the write that follows the workload, and so ends the history.
const END: &str = "end";

/// A key with one of its values, as a response, a listing or an event shows it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Node {
    index: u64,
    key: String,
    value: String,
}

impl Node {
    pub(crate) fn parse(node: &Value) -> Self {
        let text = |field: &str| node[field].as_str().expect("a string").to_owned();
        Self {
            index: node["modifiedIndex"].as_u64().expect("an index"),
            key: text("key"),
            value: text("value"),
        }
    }

    /// The node in the response to `write`, if that reports success.
    pub(crate) fn acknowledged(write: &Write) -> Option<Self> {
        Some(Self::parse(&write.acknowledgement()?.document()["node"]))
    }
}

/// Writes [`END`], and checks that `members` have the same keys and state hash, and that `writes`
/// explain the keys.
pub(crate) async fn check_state(cluster: &Cluster, members: &[usize], writes: &[Write]) {
    let request = async |member, method, target: &str| {
        let attempt =
            || async { unless_unavailable(cluster.ask(member, method, target, "").await) };
        let response = cluster.until(target, attempt).await;
        assert!(response.is_done(), "{response:?}");
        response
    };
    for &member in members {
        cluster.wait_for_health(member).await;
    }
    let end = request(members[0], "PUT", &format!("/v2/keys/end?value={END}")).await;
    let target = format!("{DIRECTORY}?recursive=true&sorted=true");
    let mut listings = Vec::new();
    for &member in members {
        listings.push(request(member, "GET", &target).await.document());
    }
    assert!(
        listings.iter().all(|it| *it == listings[0]),
        "members differ"
    );
    cluster.wait_for_equal_state(members).await;

    let nodes = leaves(&listings[0]["node"]);
    let origins = origins(&nodes, writes);
    let by_key = BTreeMap::from_iter(nodes.iter().map(|node| (&node.key, node)));
    let mut last_indexes = BTreeMap::new();
    for write in writes {
        let Some(written) = Node::acknowledged(write) else {
            continue;
        };
        let before = last_indexes.insert(write.writer, written.index);
        assert!(
            before < Some(written.index) && written.index < end.index(),
            "the index went back: {write:?}"
        );
        let found = *by_key
            .get(&written.key)
            .unwrap_or_else(|| panic!("lost {write:?}"));
        let is_overwritten = matches!(write.kind, Kind::Overwrite(_) | Kind::Count)
            && found.index > written.index
            && origins[&found.value].began > write.began;
        assert!(
            *found == written || is_overwritten,
            "{found:?}: lost {write:?}"
        );
    }
}

/// Checks every change that the members have applied, including those that were overwritten. Call
/// [`check_state`] first. The members must have their whole history.
pub(crate) fn check_history(addresses: &[SocketAddr], writes: &[Write]) {
    let events = history(addresses[0]);
    for &address in &addresses[1..] {
        assert!(history(address) == events, "histories differ");
    }
    let nodes = Vec::from_iter(events.iter().map(|event| Node::parse(&event["node"])));
    assert!(
        nodes.is_sorted_by(|a, b| a.index < b.index),
        "an index repeats"
    );
    origins(&nodes, writes);
    for written in writes.iter().filter_map(Node::acknowledged) {
        assert!(nodes.binary_search(&written).is_ok(), "lost {written:?}");
    }
    let swaps = events.iter().filter(|it| it["action"] == "compareAndSwap");
    for pair in Vec::from_iter(swaps).windows(2) {
        let [before, after] = [0, 1].map(|it| Node::parse(&pair[it]["node"]).value);
        assert_eq!(pair[1]["prevNode"]["value"], before, "{pair:?}");
        assert_eq!(
            counter_value(&after),
            counter_value(&before) + 1,
            "{pair:?}"
        );
    }
}

/// Maps each value to the write that sent it, leaving out refused writes. Checks that every node
/// comes from such a write, that no value appears twice, and that a node has the key and index with
/// which its write was acknowledged.
fn origins<'a>(nodes: &[Node], writes: &'a [Write]) -> BTreeMap<&'a String, &'a Write> {
    let candidates = writes.iter().filter(|write| !is_refused(write));
    let origins = BTreeMap::from_iter(candidates.map(|write| (&write.value, write)));
    let mut values = BTreeSet::new();
    for node in nodes {
        assert!(values.insert(&node.value), "{node:?}: applied twice");
        let write = origins.get(&node.value);
        let write = write.unwrap_or_else(|| panic!("{node:?}: refused but applied"));
        let is_moved = Node::acknowledged(write).is_some_and(|it| it != *node);
        assert!(!is_moved, "{node:?}: acknowledged as {write:?}");
    }
    origins
}

/// Whether the write had no effect, and never will. Fails on a response that no fault explains.
fn is_refused(write: &Write) -> bool {
    let response = match &write.result {
        Ok(response) => response,
        Err(error) => return *error == NoResponse::NotSent,
    };
    let says = |text| response.body.contains(text);
    match response.status {
        ..300 => false,
        // The compare-and-swap lost a race with another writer.
        300..500 if write.kind == Kind::Count => true,
        500.. if says("too busy") || says("server stopped") => true,
        // "Raft Internal Error", such as a timeout: the write may still be applied.
        500 if response.document()["errorCode"] == 300 => false,
        _ => panic!("unexpected response: {write:?}"),
    }
}

fn leaves(node: &Value) -> Vec<Node> {
    if node["dir"] != true {
        return vec![Node::parse(node)];
    }
    let children = node["nodes"].as_array().into_iter().flatten();
    children.flat_map(leaves).collect()
}

/// All events from index 1 up to the write of [`END`].
fn history(address: SocketAddr) -> Vec<Value> {
    let target = "/v2/keys/?wait=true&stream=true&recursive=true&waitIndex=1";
    let mut lines = Lines::get(address, target, TIMEOUT).expect("a member");
    let next = || serde_json::from_slice(&lines.read().expect("an event")).expect("JSON");
    let events = std::iter::repeat_with(next);
    events
        .take_while(|it: &Value| it["node"]["value"] != END)
        .collect()
}

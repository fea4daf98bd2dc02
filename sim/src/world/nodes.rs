//! The nodes of a run, and queries that need nothing else.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use quorate_core::{NodeId, RequestId, WatchId};

use super::node::Node;
use crate::env::clock::Time;
use crate::workload::client::AttemptId;

/// The initial members, followed by the spare machines.
#[derive(Debug)]
pub(crate) struct Nodes(pub(super) Vec<Node>);

impl Nodes {
    /// Whether the process `incarnation` of a node is still running. Events of earlier processes
    /// are ignored.
    pub(super) fn is_current_process(&self, node_index: usize, incarnation: u64) -> bool {
        self[node_index].incarnation == incarnation && self[node_index].process().is_some()
    }

    pub(super) fn index_of(&self, id: NodeId) -> Option<usize> {
        self.iter().position(|node| node.id == id)
    }

    /// The running leader with the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let leaders = self.iter().enumerate().filter_map(|(node_index, node)| {
            let raft = node.process()?.replica.raft();
            raft.is_leader()
                .then(|| (raft.hard_state().term, node_index))
        });
        leaders.max().map(|(_, node_index)| node_index)
    }

    /// The indexes of the nodes that satisfy `is_wanted`.
    pub(super) fn indexes_where(&self, is_wanted: impl Fn(usize) -> bool) -> Vec<usize> {
        (0..self.len())
            .filter(|&node_index| is_wanted(node_index))
            .collect()
    }

    /// The nodes that are running or will be restarted.
    pub(super) fn in_service(&self) -> Vec<usize> {
        self.indexes_where(|node_index| !self[node_index].dead)
    }

    /// The client and the stream that own `watch`.
    pub(super) fn watcher(&self, node_index: usize, watch: WatchId) -> Option<(usize, u64)> {
        self[node_index].process()?.watches.get(&watch).copied()
    }

    /// The member's pending requests for this attempt.
    pub(super) fn open_requests(&self, node_index: usize, id: AttemptId) -> Vec<RequestId> {
        let Some(process) = self[node_index].process() else {
            return Vec::new();
        };
        process
            .requests
            .iter()
            .filter(|(_, caller)| caller.attempt().id() == id)
            .map(|(&request, _)| request)
            .collect()
    }

    /// The staleness that a member reports.
    pub(super) fn staleness(&self, now: Time, node_index: usize) -> Option<Duration> {
        let node = &self[node_index];
        let raft = node.process()?.replica.raft();
        raft.age(node.clock.read(now))
    }
}

impl Deref for Nodes {
    type Target = [Node];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Nodes {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

//! Cluster data shared by all states of a search.

use quorate_core::membership::JoinTicket;
use quorate_core::{BootstrapRecord, Config, NodeId, RequestId};

use super::operations::Request;
use super::{Bounds, MEMBERS};
use crate::check::consistency::linearizability::Invocation;
use crate::world::member::node::bootstrap_record;

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) bounds: Bounds,
    pub(super) bootstrap: BootstrapRecord,
    pub(super) nodes: [NodeId; MEMBERS],
    pub(super) tickets: [Option<JoinTicket>; MEMBERS],
    pub(super) config: Config,
    /// The operations in the order in which they are issued, followed by those of the setup.
    pub(super) operations: Vec<Request>,
    /// Makes crashes lose durable state, to test that the search detects it.
    pub(super) disks_lose_data: bool,
}

impl Cluster {
    pub(super) fn new(bounds: Bounds) -> Self {
        let bootstrap = bootstrap_record(MEMBERS.saturating_sub(bounds.learners).max(1));
        let ids: Vec<NodeId> = bootstrap.nodes().map(|(node, _)| node).collect();
        let nodes = std::array::from_fn(|it| ids.get(it).copied().unwrap_or(NodeId(it as u64)));
        Self {
            bootstrap,
            nodes,
            tickets: Default::default(),
            config: super::member::config(bounds.budget.batch),
            operations: bounds.budget.operations.requests(nodes),
            disks_lose_data: false,
            bounds,
        }
    }

    pub(super) fn operation(&self, request: RequestId) -> &Request {
        &self.operations[usize::try_from(request.0).expect("the request ID fits usize")]
    }

    pub(super) fn node_index_of(&self, node: NodeId) -> usize {
        let node_index = self.nodes.iter().position(|&other| other == node);
        node_index.expect("messages name only members")
    }

    /// For a write, the submission number that `ClientHistory::on_submit` returned.
    pub(super) fn submission_number(&self, request: RequestId) -> Option<u64> {
        let position = usize::try_from(request.0).expect("the request ID fits usize");
        let is_write = |it: &&Request| matches!(it, Request::Client(Invocation::Write(_)));
        let before = self.operations[..position].iter().filter(is_write).count();
        is_write(&&self.operations[position]).then_some(before as u64)
    }
}

//! Cluster data shared by all states of a search.

use quorate_core::{BootstrapRecord, Config, NodeId, RequestId};

use super::{Budget, MEMBERS};
use crate::check::linearizability::Invocation;
use crate::world::node::bootstrap_record;

/// The members, their configuration and the client operations.
#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) bootstrap: BootstrapRecord,
    pub(super) nodes: [NodeId; MEMBERS],
    pub(super) config: Config,
    /// In the order in which they are issued.
    pub(super) operations: Vec<Invocation>,
    /// Makes crashes lose durable state, to test that the search detects it.
    pub(super) disks_forget: bool,
}

impl Cluster {
    pub(super) fn new(budget: &Budget) -> Self {
        let bootstrap = bootstrap_record(MEMBERS);
        let ids: Vec<NodeId> = bootstrap.nodes().map(|(node, _)| node).collect();
        Self {
            bootstrap,
            nodes: std::array::from_fn(|node_index| ids[node_index]),
            config: super::member::config(budget.batch),
            operations: budget.operations.asked(),
            disks_forget: false,
        }
    }

    /// The index of member `node`.
    pub(super) fn node_index_of(&self, node: NodeId) -> usize {
        let node_index = self.nodes.iter().position(|&other| other == node);
        node_index.expect("messages name only members")
    }

    /// For a write, the submission number that [`ClientHistory::hands_in`] returned.
    ///
    /// [`ClientHistory::hands_in`]: crate::check::linearizability::ClientHistory::hands_in
    pub(super) fn handed(&self, request: RequestId) -> Option<u64> {
        let position = usize::try_from(request.0).expect("there are few");
        let is_write = |invocation: &&Invocation| matches!(invocation, Invocation::Write(_));
        let before = self.operations[..position].iter().filter(is_write).count();
        is_write(&&self.operations[position]).then_some(before as u64)
    }
}

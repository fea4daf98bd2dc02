//! Describes the state of every member, for the report of a failure.

use quorate_core::{NodeId, Replica};

use crate::trace::readable::align;
use crate::world::Simulation;
use crate::world::member::node::ProcessState;

const COLUMNS: &str = "member role term vote leader last synced committed applied saved notes";

impl Simulation {
    pub(crate) fn node_ids(&self) -> Vec<NodeId> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    /// A table with a heading, and a row for each member that has joined.
    pub(crate) fn describe_members(&self) -> Vec<String> {
        let mut rows = vec![COLUMNS.split(' ').map(str::to_owned).collect()];
        for node_index in self.nodes.indexes_where(|it| self.roster.has_joined(it)) {
            let mut row = vec![format!("n{node_index}")];
            match self.nodes[node_index].state() {
                ProcessState::Down => row.push("down".to_owned()),
                ProcessState::Starting(_) => row.push("starting".to_owned()),
                ProcessState::Up(process) => {
                    let replica = &process.replica;
                    row.extend(self.describe_replica(replica));
                    let notes = [
                        (!self.nodes.is_unpaused(self.ctx.now, node_index), "paused"),
                        (process.disk_full, "disk full"),
                        (replica.raft().repairing().is_some(), "under repair"),
                        (replica.holdings().is_throttled, "throttled"),
                        (replica.impairment().is_some(), "steps aside"),
                        (replica.is_removed(), "removed"),
                    ];
                    let notes = notes
                        .into_iter()
                        .filter_map(|(holds, note)| holds.then_some(note));
                    row.push(Vec::from_iter(notes).join(", "));
                }
            }
            rows.push(row);
        }
        align(&rows)
    }

    fn describe_replica(&self, replica: &Replica) -> [String; 9] {
        let raft = replica.raft();
        let name = |id: Option<NodeId>| match id.and_then(|id| self.nodes.index_of(id)) {
            Some(node_index) => format!("n{node_index}"),
            None => "-".to_owned(),
        };
        [
            format!("{:?}", raft.role()).to_lowercase(),
            raft.hard_state().term.to_string(),
            name(raft.hard_state().vote),
            name(raft.leader()),
            raft.last().to_string(),
            raft.persisted_index().to_string(),
            raft.committed().to_string(),
            replica.store().applied().index.to_string(),
            replica.checkpointed().index.to_string(),
        ]
    }
}

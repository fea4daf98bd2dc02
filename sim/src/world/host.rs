//! The machines that the runtime drives beside a replica: peers, snapshots and disk space.

use std::sync::Arc;

use quorate_core::snapshot::SnapshotHeader;
use quorate_core::store::SliceInfo;

use super::World;
use super::connections::Connections;
use super::purge::LogPurging;
use super::space::{Space, slices_of};
use crate::check::Verdict;
use crate::check::transfer::CheckedReceiver;

/// The state of a node's current or latest process, besides the released [`Process`].
///
/// [`Process`]: super::node::Process
#[derive(Debug)]
pub(super) struct Host {
    pub(super) connections: Connections,
    pub(super) receiver: CheckedReceiver,
    /// The header of the snapshot that is being stored.
    pub(super) stored_header: Option<SnapshotHeader>,
    /// The header and the slices of the last verified snapshot.
    pub(super) verified: Option<(SnapshotHeader, Vec<Arc<SliceInfo>>)>,
    pub(super) space: Space,
    pub(super) log_purge: LogPurging,
}

impl World {
    /// Creates the machines of a process that has just started.
    pub(super) fn start_host(&mut self, node_index: usize) -> Verdict {
        self.hosts[node_index] = Some(Host {
            connections: self.new_connections(node_index)?,
            receiver: CheckedReceiver::new(node_index, &self.transfer_limits()),
            stored_header: None,
            verified: None,
            space: self.new_space(node_index),
            log_purge: LogPurging::default(),
        });
        let process = self.nodes[node_index]
            .process()
            .expect("the node has just started");
        self.adopt_tables(node_index, slices_of(process.replica.store()))
    }

    pub(super) fn host(&self, node_index: usize) -> &Host {
        self.hosts[node_index]
            .as_ref()
            .expect("the node has started")
    }

    pub(super) fn host_mut(&mut self, node_index: usize) -> &mut Host {
        self.hosts[node_index]
            .as_mut()
            .expect("the node has started")
    }
}

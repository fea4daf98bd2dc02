//! The state machines that the runtime drives beside a replica: for peer admission, snapshots, disk
//! space and the comparison of state hashes.

use std::collections::BTreeSet;
use std::ops;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::snapshot::SnapshotHeader;
use quorate_core::store::{SliceId, SliceInfo};
use quorate_core::{Index, Instant, NodeId};

use super::Simulation;
use super::connections::Connections;
use super::purge::LogPurging;
use super::space::{Space, slices_of};
use crate::check::Verdict;
use crate::check::hashes::HashChecks;
use crate::check::transfer::CheckedReceiver;
use crate::rng::{Purpose, Seed};

/// Separates these draws from those of the options.
const STREAM: u64 = 1 << 53;

/// In half of the runs, one node reports wrong hashes from some index on. The alarms are checked,
/// but have no effect on the replicas.
pub(super) fn hash_checks(seed: Seed, nodes: &[NodeId]) -> HashChecks {
    let mut draw = seed.draw(Purpose::Options, STREAM, 0);
    let corruption = (*draw.pick(nodes), Index(draw.below(300))..Index(u64::MAX));
    let corruption = draw.percent(50).then_some(corruption);
    let mut checks = HashChecks::new(draw, Duration::from_secs(5));
    checks.corruption = corruption;
    checks
}

/// The state of a node's current or latest process that the published [`Process`] has no field for.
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

/// By node index. Indexing panics for a node that has never started.
#[derive(Debug)]
pub(super) struct Hosts(Vec<Option<Host>>);

impl Hosts {
    pub(super) fn new(node_count: usize) -> Self {
        Self((0..node_count).map(|_| None).collect())
    }

    pub(super) fn get_mut(&mut self, node_index: usize) -> Option<&mut Host> {
        self.0[node_index].as_mut()
    }
}

impl ops::Index<usize> for Hosts {
    type Output = Host;

    fn index(&self, node_index: usize) -> &Host {
        self.0[node_index].as_ref().expect("the node has started")
    }
}

impl ops::IndexMut<usize> for Hosts {
    fn index_mut(&mut self, node_index: usize) -> &mut Host {
        self.get_mut(node_index).expect("the node has started")
    }
}

/// The state that the marker files on a node's disk record.
#[derive(Clone, Debug, Default)]
pub(super) struct Markers {
    /// The history files (slices) that were evicted to free space.
    pub(super) evicted: BTreeSet<SliceId>,
    /// The last purge (erasure of old values) that has finished.
    pub(super) purged: Option<Index>,
}

impl Simulation {
    /// Creates the state machines of a process that has just started.
    pub(super) fn start_host(&mut self, node_index: usize) -> Verdict {
        self.hosts.0[node_index] = Some(Host {
            connections: self.new_connections(node_index)?,
            receiver: CheckedReceiver::new(node_index, &self.transfer_limits()),
            stored_header: None,
            verified: None,
            space: Space::new(self.seed, &self.options.config, &self.limits, node_index),
            log_purge: LogPurging::default(),
        });
        self.hash_checks.members.remove(&self.nodes[node_index].id);
        let process = self.nodes[node_index].running();
        self.reset_space_policy(node_index, slices_of(process.replica.store()))
    }

    /// Steps the comparison of state hashes (E6) after a poll.
    pub(super) fn compare_hashes(&mut self, node_index: usize) -> Verdict {
        let process = self.nodes[node_index].process();
        if let Some(process) = process.filter(|_| self.checks.is_enabled()) {
            (self.hash_checks).step(Instant(self.now.0), node_index, &process.replica)?;
        }
        Ok(())
    }
}

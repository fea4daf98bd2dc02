//! The state machines that the runtime drives beside a replica: for peer admission, the quota alarm
//! and the comparison of state hashes.

use std::collections::BTreeMap;
use std::ops;
use std::time::Duration;

use quorate_core::{Index, Instant, NodeId, Replica};

use super::connections::Connections;
use super::context::Context;
use super::heal::Obstruction;
use super::nodes::Nodes;
use super::policy::MemberPolicy;
use super::quota_alarm::CheckedAlarm;
use crate::check::Verdict;
use crate::check::hashes::HashChecks;
use crate::env::clock::Time;
use crate::rng::{Purpose, Seed};

/// Separates these draws from those of the options.
const STREAM: u64 = 1 << 53;

/// In half of the runs, one node reports wrong hashes from some index on. The alarms are checked,
/// but have no effect on the replicas.
fn hash_checks(seed: Seed, nodes: &[NodeId]) -> HashChecks {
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
    pub(super) quota_alarm: CheckedAlarm,
}

/// The [`Host`] of each node, by node index. Indexing panics for a node that has never started.
#[derive(Debug)]
pub(super) struct Hosts {
    all: Vec<Option<Host>>,
    /// The members whose checkpoints a scenario keeps from completing.
    pub(super) obstructions: BTreeMap<usize, Obstruction>,
    hash_checks: HashChecks,
}

impl Hosts {
    pub(super) fn new(seed: Seed, ids: &[NodeId]) -> Self {
        Self {
            all: ids.iter().map(|_| None).collect(),
            obstructions: BTreeMap::new(),
            hash_checks: hash_checks(seed, ids),
        }
    }

    pub(super) fn get_mut(&mut self, node_index: usize) -> Option<&mut Host> {
        self.all[node_index].as_mut()
    }

    /// Creates the state machines of a process that has just started.
    pub(super) fn start(&mut self, ctx: &Context, nodes: &Nodes, node_index: usize) {
        let policy = MemberPolicy::of(ctx.seed, &nodes.versions, node_index);
        self.all[node_index] = Some(Host {
            connections: Connections::new(&ctx.bootstrap, nodes, node_index),
            quota_alarm: CheckedAlarm::new(node_index, policy.map(MemberPolicy::quota_bytes)),
        });
        self.hash_checks.members.remove(&nodes[node_index].id);
    }

    /// Steps the comparison of state hashes (E6) after a poll.
    pub(super) fn compare_hashes(
        &mut self,
        now: Time,
        node_index: usize,
        replica: &Replica,
    ) -> Verdict {
        self.hash_checks.step(Instant(now.0), node_index, replica)?;
        Ok(())
    }
}

impl ops::Index<usize> for Hosts {
    type Output = Host;

    fn index(&self, node_index: usize) -> &Host {
        self.all[node_index].as_ref().expect("the node has started")
    }
}

impl ops::IndexMut<usize> for Hosts {
    fn index_mut(&mut self, node_index: usize) -> &mut Host {
        self.get_mut(node_index).expect("the node has started")
    }
}

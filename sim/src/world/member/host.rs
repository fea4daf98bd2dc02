//! The state machines that the runtime drives beside a replica.

use std::collections::BTreeMap;
use std::ops;
use std::time::Duration;

use quorate_core::{Index, Instant, NodeId, Replica};

use crate::check::Verdict;
use crate::check::consistency::hashes::HashChecks;
use crate::env::clock::Time;
use crate::rng::{Purpose, Seed};
use crate::world::cluster::connections::Connections;
use crate::world::event_loop::context::Context;
use crate::world::heal::Obstruction;
use crate::world::member::nodes::Nodes;
use crate::world::member::policy::MemberPolicy;
use crate::world::member::quota_alarm::CheckedAlarm;

const STREAM: u64 = 1 << 53;

/// In half of the runs, one node reports wrong hashes. The alarms are checked, but have no effect.
fn hash_checks(seed: Seed, nodes: &[NodeId]) -> HashChecks {
    let mut draw = seed.draw(Purpose::Options, STREAM, 0);
    let corruption = (*draw.pick(nodes), Index(draw.below(300))..Index(u64::MAX));
    let corruption = draw.percent(50).then_some(corruption);
    let mut checks = HashChecks::new(draw, Duration::from_secs(5));
    checks.corruption = corruption;
    checks
}

/// What the runtime keeps beside the replica of a node's latest process.
#[derive(Debug)]
pub(in crate::world) struct Host {
    pub(in crate::world) connections: Connections,
    pub(in crate::world) quota_alarm: CheckedAlarm,
}

#[derive(Debug)]
pub(in crate::world) struct Hosts {
    all: Vec<Option<Host>>,
    pub(in crate::world) obstructions: BTreeMap<usize, Obstruction>,
    hash_checks: HashChecks,
}

impl Hosts {
    pub(in crate::world) fn new(seed: Seed, ids: &[NodeId]) -> Self {
        Self {
            all: ids.iter().map(|_| None).collect(),
            obstructions: BTreeMap::new(),
            hash_checks: hash_checks(seed, ids),
        }
    }

    pub(in crate::world) fn get_mut(&mut self, node_index: usize) -> Option<&mut Host> {
        self.all[node_index].as_mut()
    }

    pub(in crate::world) fn start(&mut self, ctx: &Context, nodes: &Nodes, node_index: usize) {
        let policy = MemberPolicy::of(ctx, node_index);
        self.all[node_index] = Some(Host {
            connections: Connections::new(&ctx.bootstrap, nodes, node_index),
            quota_alarm: CheckedAlarm::new(node_index, policy.map(MemberPolicy::quota_bytes)),
        });
        self.hash_checks.members.remove(&nodes[node_index].id);
    }

    pub(in crate::world) fn compare_hashes(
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

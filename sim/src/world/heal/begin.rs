//! Begins the heal phase: picks a healthy majority and isolates the other members.

use std::time::Duration;

use super::probe::ProbePhase;
use super::{Choice, Cluster, Heal, Stage};
use crate::env::network::Direction;
use crate::marks::Mark;
use crate::rng::Draw;

impl Heal {
    pub(in crate::world) fn begin(cluster: &mut Cluster<'_>) -> Self {
        let mut heal = Self {
            healthy: Vec::new(),
            begun: cluster.ctx.now,
            stage: Stage::AwaitLeader,
            since: cluster.ctx.now,
            backlog_time: Duration::ZERO,
            all_running: false,
            leader: None,
            expiry_window: None,
            excluded: Vec::new(),
            has_converged: false,
            idle_baseline: None,
            probe_phase: ProbePhase::LeaderWrite,
            probe_latency: Duration::ZERO,
            slow_writer: None,
            scenario: None,
        };
        if cluster.ctx.options.has_churn() {
            heal.begin_finish_change(cluster);
        } else {
            heal.choose_majority(cluster);
        }
        heal
    }

    /// In half of the runs, the healthy members are a bare majority, and the others are cut off.
    pub(super) fn choose_majority(&mut self, cluster: &mut Cluster<'_>) {
        let mut draw = cluster.draw(Choice::Majority);
        let mut node_indexes = cluster.roster.voters();
        draw.shuffle(&mut node_indexes);
        node_indexes.sort_by_key(|&node_index| cluster.nodes[node_index].is_impaired());
        let majority = node_indexes.len() / 2 + 1;
        // Only the `beyond` profile corrupts so many logs that no intact quorum remains.
        let lacks_quorum = cluster.nodes[node_indexes[majority - 1]].is_impaired();
        cluster
            .coverage_mut()
            .marks
            .add_if(lacks_quorum, Mark::NoCore);
        if !lacks_quorum && draw.percent(50) {
            for node_index in node_indexes.split_off(majority) {
                exclude(cluster, node_index, &mut draw);
            }
        }
        node_indexes.sort_unstable();
        for &node_index in &node_indexes {
            cluster.start(node_index);
        }
        self.healthy = node_indexes;
        let stage = if lacks_quorum {
            Stage::NoQuorum
        } else {
            Stage::AwaitLeader
        };
        self.enter_stage(cluster, stage);
    }
}

fn exclude(cluster: &mut Cluster<'_>, node_index: usize, draw: &mut Draw) {
    // Kill it or partition it in one or both directions, which can provoke election livelocks.
    match draw.below(4) {
        0 => cluster.decommission(node_index),
        1 => cluster.network_mut().block(node_index, Direction::Both),
        2 => {
            cluster.network_mut().block(node_index, Direction::Outgoing);
            cluster.coverage_mut().on_one_way_partition();
        }
        _ => {
            cluster.network_mut().block(node_index, Direction::Incoming);
            cluster.coverage_mut().on_one_way_partition();
        }
    }
}

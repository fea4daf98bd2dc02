//! Scenario: a leader is partitioned with writes in flight, all of which must get a response. It
//! alone is isolated until it needs a snapshot or while its log diverges, or all members are.

use super::{Choice, Cluster, Heal, Stage};
use crate::check::Verdict;
use crate::check::progress::liveness;
use crate::env::network::Direction;

/// The largest log retention or checkpoint size, in bytes, at which a few writes force a snapshot.
const RETAINED_BYTES_MAX: usize = 10_000;

/// The number of large writes that forces a snapshot within that limit.
const LARGE_WRITES: u64 = 6;

impl Heal {
    pub(super) fn begin_partition(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let mut draw = cluster.draw(Choice::Partition);
        let (is_chosen, forces_snapshot) = (draw.percent(40), draw.percent(70));
        let is_chosen = is_chosen && cluster.roster.voters().len() > 2 && cluster.all_may_lead();
        let all = cluster.roster.voters();
        let Some((term, node_index)) = cluster.nodes.leader_of(&all).filter(|_| is_chosen) else {
            return self.begin_full_disk(cluster);
        };
        let config = &cluster.ctx.options.config;
        let forces_snapshot = forces_snapshot
            && config.log_bytes_max.max(config.checkpoint_bytes) <= RETAINED_BYTES_MAX;
        if !forces_snapshot && draw.percent(50) {
            // This expires during the isolation, so the leader appends an entry of its own.
            cluster.send_probe(cluster.short_ttl_write(), node_index);
            self.enter_stage(cluster, Stage::GrantBeforeIsolation(node_index));
            return Ok(());
        }
        for client in 0..cluster.ctx.options.clients {
            let is_elsewhere = !forces_snapshot && client % 4 == 1;
            let node_index = if is_elsewhere {
                cluster.roster.next_voter(node_index)
            } else {
                node_index
            };
            cluster.send_request(client, cluster.unique_write(client), node_index);
            cluster.send_duplicate(client);
        }
        if forces_snapshot {
            // If it can still send, the others commit writes whose outcome it does not learn.
            let direction = if draw.percent(50) {
                Direction::Incoming
            } else {
                Direction::Both
            };
            cluster.network_mut().block(node_index, direction);
            self.healthy.retain(|&other| other != node_index);
            let writes = 0;
            self.enter_stage(cluster, Stage::ForceSnapshot { node_index, writes });
        } else {
            for node_index in all {
                cluster.network_mut().block(node_index, Direction::Both);
            }
            self.enter_stage(cluster, Stage::AllIsolated((term, node_index)));
        }
        Ok(())
    }

    pub(super) fn force_snapshot(
        &mut self,
        cluster: &mut Cluster<'_>,
        node_index: usize,
        writes: u64,
    ) -> Verdict {
        let waited = self.waited(cluster);
        let leader = cluster.nodes.leader_of(&self.healthy);
        let timeout_max = cluster.ctx.timeout_max();
        self.check_elected(cluster, leader, waited, timeout_max * 2)?;
        let Some((_, leader)) = leader.filter(|_| !cluster.is_probe_pending()) else {
            if waited > timeout_max * 20 + self.backlog_time {
                liveness::check_no_pending_request(cluster.find_unanswered(&self.healthy))?;
            }
            return Ok(());
        };
        let raft = |node_index| cluster.nodes.raft(node_index);
        let first_needed = raft(node_index).map(|raft| raft.committed().next());
        let first_retained = raft(leader).map(|raft| raft.log_start().index.next());
        if first_needed < first_retained || writes == LARGE_WRITES {
            self.reconnect_all(cluster, Stage::AwaitResponses);
            return Ok(());
        }
        let writes = writes + 1;
        self.stage = Stage::ForceSnapshot { node_index, writes };
        cluster.send_probe(cluster.large_write(), leader);
        Ok(())
    }

    /// If `node_index` was reelected, sends it a write before it can commit its earlier entries.
    pub(in crate::world) fn write_after_reelection(
        &mut self,
        cluster: &mut Cluster<'_>,
        node_index: usize,
    ) {
        let Stage::AwaitReelection((term, former_leader)) = self.stage else {
            return;
        };
        let raft = cluster.nodes.raft(node_index);
        if node_index == former_leader
            && raft.is_some_and(|it| it.is_leader() && it.hard_state().term > term)
        {
            self.stage = Stage::AwaitResponses;
            cluster.send_write_probe(node_index);
        }
    }

    pub(super) fn reconnect_all(&mut self, cluster: &mut Cluster<'_>, stage: Stage) {
        cluster.network_mut().heal();
        self.healthy = cluster.roster.voters();
        self.enter_stage(cluster, stage);
    }

    pub(super) fn await_responses(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let waited = self.waited(cluster);
        let timeout_max = cluster.ctx.timeout_max();
        let leader = cluster.nodes.leader_of(&self.healthy);
        let unanswered = cluster.find_unanswered(&self.healthy);
        if leader.is_some() && unanswered.is_none() {
            return self.begin_full_disk(cluster);
        }
        let waited = waited.saturating_sub(self.backlog_time);
        self.check_elected(cluster, leader, waited, timeout_max)?;
        if waited > timeout_max * 20 {
            liveness::check_no_pending_request(unanswered)?;
        }
        Ok(())
    }
}

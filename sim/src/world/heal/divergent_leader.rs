//! Scenario: an isolated leader with a divergent, possibly corrupt log rejoins and leads again.

use super::{Choice, Cluster, Heal, Stage};
use crate::check::Verdict;
use crate::check::progress::liveness::{self, Leader};
use crate::env::network::Direction;
use crate::faults::kind::Fault;

impl Heal {
    pub(super) fn isolate_with_writes(&mut self, cluster: &mut Cluster<'_>, node_index: usize) {
        cluster.isolate_with_writes(node_index);
        // The next leader's entries then replace those of a write that is still in flight.
        if has_stalled_disk(cluster) {
            self.slow_writer = Some((node_index, cluster.ctx.timeout_max() * 4));
        }
        self.healthy.retain(|&other| other != node_index);
        self.enter_stage(cluster, Stage::LeaderIsolated(node_index));
    }

    pub(super) fn await_successor(
        &mut self,
        cluster: &mut Cluster<'_>,
        node_index: usize,
    ) -> Verdict {
        let waited = self.waited(cluster);
        let leader = cluster.nodes.leader_of(&self.healthy);
        let timeout_max = cluster.ctx.timeout_max();
        self.check_elected(cluster, leader, waited, timeout_max)?;
        if leader.is_some() && waited >= timeout_max * 2 {
            maybe_corrupt_log_tail(cluster, node_index);
            self.reconnect_all(cluster, Stage::LeaderRejoined(node_index));
        }
        Ok(())
    }

    pub(super) fn await_repair(&mut self, cluster: &mut Cluster<'_>, node_index: usize) -> Verdict {
        let waited = self.waited(cluster);
        let timeout_max = cluster.ctx.timeout_max();
        let leader = cluster.nodes.leader_of(&self.healthy);
        let unanswered = cluster.find_unanswered(&self.healthy);
        let raft = cluster.nodes.raft(node_index);
        let unrepaired = raft.and_then(|raft| raft.repairing());
        if let Some((_, leader)) = leader.filter(|_| unanswered.is_none() && unrepaired.is_none()) {
            self.enter_stage(cluster, Stage::TransferBack(node_index));
            return if leader == node_index {
                Ok(())
            } else {
                cluster.transfer_leadership(leader, node_index)
            };
        }
        let waited = waited.saturating_sub(self.backlog_time);
        self.check_elected(cluster, leader, waited, timeout_max)?;
        // Allow for a client's timeout too, since it may still wait for a member that has died.
        if waited > timeout_max * 20 + cluster.ctx.options.client_timeout() {
            liveness::check_no_pending_request(unanswered)?;
            liveness::check_repaired(node_index, unrepaired)?;
        }
        Ok(())
    }

    /// If it leads again, it must expire keys (T2) and keep leading with a slow disk (V2).
    pub(super) fn check_leads_again(
        &mut self,
        cluster: &mut Cluster<'_>,
        node_index: usize,
    ) -> Verdict {
        let timeout_max = cluster.ctx.timeout_max();
        if self.waited(cluster) < timeout_max * 2 {
            return Ok(());
        }
        let leader = cluster.nodes.leader_of(&self.healthy);
        let Some(elected) = leader.filter(|&(_, leader)| leader == node_index) else {
            return self.begin_full_disk(cluster);
        };
        cluster.send_probe(cluster.short_ttl_write(), node_index);
        self.enter_stage(cluster, Stage::AwaitExpiry(elected));
        self.expiry_window = Some(self.new_expiry_window(cluster));
        self.slow_writer = Some((node_index, timeout_max / 5));
        Ok(())
    }

    pub(super) fn check_expiry(&mut self, cluster: &mut Cluster<'_>, elected: Leader) -> Verdict {
        self.check_leader_stable(cluster, Some(elected))?;
        if self.waited(cluster) < cluster.ctx.timeout_max() * 8 + self.backlog_time {
            return Ok(());
        }
        self.check_nothing_overdue(cluster)?;
        self.begin_full_disk(cluster)
    }
}

impl Cluster<'_> {
    pub(super) fn isolate_with_writes(&mut self, node_index: usize) {
        self.network_mut().block(node_index, Direction::Both);
        for client in 0..self.ctx.options.clients {
            self.send_request(client, self.unique_write(client), node_index);
            // These lengthen only the isolated log, because clients do not retry them elsewhere.
            (0..5).for_each(|_| self.send_duplicate(client));
        }
    }
}

fn has_stalled_disk(cluster: &Cluster<'_>) -> bool {
    cluster.draw(Choice::StalledLeader).percent(40)
}

fn maybe_corrupt_log_tail(cluster: &mut Cluster<'_>, node_index: usize) {
    let mut draw = cluster.draw(Choice::CorruptLogTail);
    let is_wanted = draw.percent(60) && !has_stalled_disk(cluster);
    if is_wanted && cluster.roster.can_repair(&cluster.nodes, node_index) {
        cluster.restart(node_index);
        let is_hit = cluster.storages[node_index]
            .files
            .corrupt_log(Fault::BIT_ROT, 0, &mut draw);
        cluster.node_mut(node_index).impaired |= is_hit;
    }
}

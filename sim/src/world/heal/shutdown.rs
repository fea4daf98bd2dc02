//! Final checks, and the leadership transfer, shutdown and leader failure scenarios.
//!
//! Each `begin_` or `maybe_` function either starts its scenario or passes on to the next.

use std::time::Duration;

use quorate_core::Term;
use quorate_core::replica::Input;

use super::probe::ProbePhase;
use super::{Choice, Cluster, Heal, Stage};
use crate::check::Verdict;
use crate::check::progress::liveness::{self, Leader};
use crate::env::file_system::Fullness;
use crate::env::network::Direction;
use crate::faults::kind::Fault;

/// Ten messages with their processing, and two syncs, each of which may wait for another.
const LATENCY_MAX: Duration = Duration::from_millis(25);

impl Heal {
    /// Repeats the probes, unless heartbeats are too frequent to notice a wait for one.
    pub(super) fn begin_latency_check(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let all = cluster.roster.voters();
        let is_too_short = cluster.ctx.options.config.heartbeat_interval < LATENCY_MAX * 2;
        let Some((_, leader)) = cluster.nodes.leader_of(&all).filter(|_| !is_too_short) else {
            return self.run_final_checks(cluster);
        };
        self.enter_stage(cluster, Stage::CheckLatency);
        self.probe_phase = ProbePhase::LeaderWrite;
        self.send_next_probe(cluster, leader);
        Ok(())
    }

    pub(super) fn check_latency(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let all = cluster.roster.voters();
        let leader = cluster.nodes.leader_of(&all);
        let is_pending = cluster.is_probe_pending();
        let probe_latency = if is_pending {
            self.waited(cluster)
        } else {
            self.probe_latency
        };
        liveness::check_idle_latency(self.probe_phase as u64, probe_latency, LATENCY_MAX)?;
        match leader {
            Some((_, leader)) if self.probe_phase != ProbePhase::Done => {
                self.since = cluster.ctx.now;
                self.send_next_probe(cluster, leader);
                Ok(())
            }
            Some(_) | None => self.run_final_checks(cluster),
        }
    }

    /// Requests must have finished (V5) and watches caught up (V6). Scenarios may follow.
    pub(super) fn run_final_checks(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let all = cluster.roster.voters();
        liveness::check_no_pending_request(cluster.find_unanswered(&all))?;
        if cluster.checks.is_enabled() {
            // A watch that needs corrupt history (D18) ends when the read fails, and its client
            // keeps reopening it. It is therefore behind whenever that read is in flight.
            let may_fail_again = |node_index: usize| {
                let process = cluster.nodes[node_index].running();
                let mut slices = process.replica.store().slices();
                process.reads_history()
                    && slices.any(|it| cluster.storages.is_slice_hit(node_index, it.id))
            };
            let (streams, model) = (&cluster.checks.streams, &cluster.checks.model);
            let lagging = streams.find_lagging(model, may_fail_again);
            liveness::check_watches_caught_up(lagging)?;
            for node_index in cluster.nodes.running() {
                cluster.check_idle_member(node_index, &self.healthy)?;
            }
        }
        if let Some(process) = cluster.nodes[all[0]].process() {
            cluster
                .checks
                .check_export(all[0], process.replica.store())?;
        }
        self.check_nothing_overdue(cluster)?;
        cluster.nodes.versions.check_format(&cluster.roster)?;
        if self.begin_slow_link(cluster) || self.begin_prelude(cluster) {
            return Ok(());
        }
        self.begin_last_scenario(cluster)
    }

    pub(super) fn begin_last_scenario(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        if self.begin_scenario(cluster) {
            return Ok(());
        }
        let all = cluster.roster.voters();
        let mut draw = cluster.draw(Choice::Transfer);
        let is_chosen = cluster.roster.voters().len() > 1 && draw.percent(50);
        let Some((term, leader)) = cluster.nodes.leader_of(&all).filter(|_| is_chosen) else {
            return self.begin_partition(cluster);
        };
        let to = cluster.roster.other_voter(leader, &mut draw);
        if !cluster.nodes[to].may_lead() {
            return self.begin_partition(cluster);
        }
        self.enter_stage(cluster, Stage::TransferLeadership((term, to)));
        // The target must catch up and take over despite a write.
        let other = all
            .into_iter()
            .find(|&node_index| node_index != leader && node_index != to);
        cluster.send_write_probe(other.unwrap_or(to));
        cluster.transfer_leadership(leader, to)
    }

    pub(super) fn check_transfer(&mut self, cluster: &mut Cluster<'_>, target: Leader) -> Verdict {
        let (old_term, target_index) = target;
        let current = cluster.nodes.leader_of(&self.healthy);
        let timeout_max = cluster.ctx.timeout_max();
        if liveness::check_transfer_progress(
            &self.healthy,
            target,
            current,
            self.waited(cluster),
            timeout_max,
        )? {
            return self.begin_partition(cluster);
        }
        // Another member has won the election, which is allowed. Ask it for the transfer again.
        if let Some((term, winner)) = current
            && term > old_term
        {
            return cluster.transfer_leadership(winner, target_index);
        }
        Ok(())
    }

    /// May shut a member down (P10), sometimes partitioned and with a request that it cannot serve.
    pub(super) fn maybe_shut_down(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let mut draw = cluster.draw(Choice::Shutdown);
        let (is_chosen, is_full) = (draw.percent(50), draw.percent(50));
        let node_index = *draw.pick(&cluster.roster.voters());
        if !is_chosen {
            self.begin_simultaneous_election(cluster);
            return Ok(());
        }
        if !cluster.nodes.is_running(node_index) {
            cluster.finish();
            return Ok(());
        }
        if cluster.roster.voters().len() > 1 && draw.percent(30) {
            self.enter_stage(cluster, Stage::StopIsolated(node_index));
            // If only its outgoing messages are blocked, it still learns of a new leader.
            let direction = if draw.percent(50) {
                Direction::Outgoing
            } else {
                Direction::Both
            };
            cluster.network_mut().block(node_index, direction);
            let request = if draw.percent(50) {
                cluster.unique_write(cluster.ctx.probe_client())
            } else {
                cluster.read_of_next_index(node_index)
            };
            cluster.send_probe(request, node_index);
            return Ok(());
        }
        let all = cluster.roster.voters();
        if all.len() > 2 && draw.percent(30) {
            self.begin_with_dead_member(cluster, node_index);
            return Ok(());
        }
        if !is_full && draw.percent(60) {
            self.enter_stage(cluster, Stage::StopOnRequest(node_index));
            cluster.send_write_probe(node_index);
            return Ok(());
        }
        let led_term = self.transferable_term(cluster, node_index);
        // Its disk may be full (D12), with or without the reserve.
        let fullness = match is_full {
            true if draw.percent(50) => Fullness::AllBut(0),
            true => Fullness::Full,
            false => Fullness::None,
        };
        cluster.set_fullness(node_index, fullness);
        self.begin_shutdown(cluster, node_index, led_term)
    }

    /// If all clocks are identical, kills the leader and makes latency constant. The others then
    /// time out together, and only randomized timeouts prevent endless split votes (Raft §5.2).
    fn begin_simultaneous_election(&mut self, cluster: &mut Cluster<'_>) {
        let clock_faults = [
            Fault::CLOCK_DRIFT,
            Fault::EXCESSIVE_DRIFT,
            Fault::COARSE_CLOCK,
        ];
        let all = cluster.roster.voters();
        let leader = cluster.nodes.leader_of(&all).map(|(_, leader)| leader);
        let Some(leader) = leader.filter(|_| {
            let clocks_are_equal = clock_faults
                .iter()
                .all(|&fault| !cluster.ctx.options.enables(fault));
            all.len() > 2 && clocks_are_equal && cluster.all_may_lead()
        }) else {
            return cluster.finish();
        };
        let latency = cluster.ctx.options.config.election_timeout / 100;
        cluster.network_mut().set_latency(latency);
        cluster.decommission(leader);
        self.healthy.retain(|&node_index| node_index != leader);
        self.enter_stage(cluster, Stage::SimultaneousElection);
    }

    pub(super) fn check_simultaneous_election(&self, cluster: &mut Cluster<'_>) -> Verdict {
        let leader = cluster.nodes.leader_of(&self.healthy);
        self.check_elected(
            cluster,
            leader,
            self.waited(cluster),
            cluster.ctx.timeout_max(),
        )?;
        if leader.is_some() {
            cluster.finish();
        }
        Ok(())
    }

    /// Begins a graceful shutdown. `led_term` is the member's term if it must transfer leadership.
    pub(super) fn begin_shutdown(
        &mut self,
        cluster: &mut Cluster<'_>,
        node_index: usize,
        led_term: Option<Term>,
    ) -> Verdict {
        let node = cluster.node_mut(node_index);
        let stage = Stage::Stop {
            node_index,
            incarnation: node.incarnation,
            led_term,
        };
        node.running_mut().stopping = true;
        self.enter_stage(cluster, stage);
        cluster.step_replica(node_index, Input::Shutdown)
    }

    /// Kills a follower. The leader is shut down later, and must not transfer leadership to it.
    fn begin_with_dead_member(&mut self, cluster: &mut Cluster<'_>, node_index: usize) {
        let all = cluster.roster.voters();
        let Some((_, leader)) = cluster.nodes.leader_of(&all) else {
            return cluster.finish();
        };
        let victim = if node_index == leader {
            cluster.roster.next_voter(node_index)
        } else {
            node_index
        };
        cluster.decommission(victim);
        self.healthy.retain(|&node_index| node_index != victim);
        self.enter_stage(cluster, Stage::StopBesideDeadMember(leader));
    }

    /// The term in which `node_index` leads the healthy members, if each of them could take over.
    pub(super) fn transferable_term(
        &self,
        cluster: &Cluster<'_>,
        node_index: usize,
    ) -> Option<Term> {
        let healthy = &self.healthy;
        let (term, _) = cluster
            .nodes
            .leader_of(healthy)
            .filter(|&(_, leader)| leader == node_index)?;
        let mut members = cluster.nodes.iter().filter_map(|node| node.process());
        let can_take_over = members
            .all(|process| !process.disk_full && process.replica.raft().repairing().is_none());
        (can_take_over && healthy.len() > 1).then_some(term)
    }
}

pub(super) fn check_shutdown(
    cluster: &mut Cluster<'_>,
    node_index: usize,
    incarnation: u64,
    led_term: Option<Term>,
    waited: Duration,
) -> Verdict {
    let has_stopped = cluster.nodes[node_index].incarnation != incarnation;
    liveness::check_shutdown_time(node_index, has_stopped, waited, cluster.ctx.timeout_max())?;
    if !has_stopped {
        return Ok(());
    }
    let others = cluster.nodes.indexes_where(|other| other != node_index);
    let rafts = others.into_iter().filter_map(|it| cluster.nodes.raft(it));
    let terms = rafts.map(|raft| raft.hard_state().term);
    liveness::check_leadership_transferred(node_index, led_term, terms.max())?;
    cluster.finish();
    Ok(())
}

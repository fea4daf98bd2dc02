//! Final checks, and the leadership transfer, shutdown and leader failure scenarios.

use std::time::Duration;

use quorate_core::Term;
use quorate_core::replica::Input;

use super::probe::PROBES;
use super::{Heal, Stage};
use crate::check::leadership::check_fresh;
use crate::check::liveness::Leader;
use crate::check::{Verdict, idle, liveness, space};
use crate::env::network::Direction;
use crate::faults::kind::Fault;
use crate::rng::Purpose;
use crate::world::Simulation;

/// The maximum latency of a read or write: ten messages with their processing, and two syncs, each
/// of which may wait for another.
const LATENCY_MAX: Duration = Duration::from_millis(25);

impl Simulation {
    /// Repeats the probes for latency, if a heartbeat interval is long enough to be distinguished
    /// from a few messages and syncs.
    pub(super) fn begin_latency_check(&mut self, heal: &mut Heal) -> Verdict {
        let all = self.roster.voters();
        let is_too_short = self.options.config.heartbeat_interval < LATENCY_MAX * 2;
        let Some((_, leader)) = self.nodes.leader_of(&all).filter(|_| !is_too_short) else {
            return self.run_final_checks(heal);
        };
        self.enter_stage(heal, Stage::CheckLatency);
        heal.probes_done = 0;
        self.send_next_probe(heal, leader);
        Ok(())
    }

    /// Checks that each probe completes without waiting for a timer (V3).
    pub(super) fn check_latency(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        let all = self.roster.voters();
        let leader = self.nodes.leader_of(&all);
        let is_open = self.clients[self.probe_client()].pending.is_some();
        let probe_latency = if is_open { waited } else { heal.probe_latency };
        liveness::check_idle_latency(heal.probes_done, probe_latency, LATENCY_MAX)?;
        match leader {
            Some((_, leader)) if heal.probes_done < PROBES => {
                heal.since = self.now;
                self.send_next_probe(heal, leader);
                Ok(())
            }
            Some(_) | None => self.run_final_checks(heal),
        }
    }

    /// Runs the final checks, including that requests finished (V5) and watches caught up (V6).
    /// Further scenarios may follow.
    pub(super) fn run_final_checks(&mut self, heal: &mut Heal) -> Verdict {
        let all = self.roster.voters();
        liveness::check_no_pending_request(self.find_unanswered(&all))?;
        if self.checks.is_enabled() {
            liveness::check_watches_caught_up(
                self.checks.streams.find_lagging(&self.checks.model),
            )?;
            for node_index in 0..self.nodes.len() {
                if let Some(process) = self.nodes[node_index].process() {
                    let reads_history = process.reads_history();
                    self.checks
                        .check_idle_watches(node_index, &process.replica, reads_history)?;
                    if heal.healthy.len() == self.roster.voters().len() {
                        space::check_no_snapshot_transfers(
                            node_index,
                            process.replica.raft().sending().len(),
                        )?;
                    }
                    if heal.healthy.contains(&node_index) {
                        check_fresh(
                            node_index,
                            self.nodes.staleness(self.now, node_index),
                            self.options.election_timeout_max(),
                        )?;
                        let is_full = self.hosts[node_index].space.full_disk.is_full();
                        idle::check_recovered(node_index, &process.replica, is_full)?;
                    }
                    self.checks.check_all_paths(node_index, &process.replica)?;
                    self.check_files(node_index)?;
                }
            }
        }
        if let Some(process) = self.nodes[all[0]].process() {
            self.checks.check_export(all[0], process.replica.store())?;
        }
        self.check_nothing_overdue(heal)?;
        self.check_format()?;
        if self.begin_slow_link(heal) || self.begin_scenario(heal) {
            return Ok(());
        }
        let mut draw = self.seed.draw(Purpose::Heal, 0, 2);
        let is_chosen = self.roster.voters().len() > 1 && draw.percent(50);
        let Some((term, leader)) = self.nodes.leader_of(&all).filter(|_| is_chosen) else {
            return self.begin_partition(heal);
        };
        let to = self.roster.other_voter(leader, &mut draw);
        if !self.nodes[to].may_lead() {
            return self.begin_partition(heal);
        }
        self.enter_stage(heal, Stage::TransferLeadership((term, to)));
        // Concurrent writes must not keep the target from catching up.
        let other = all
            .into_iter()
            .find(|&node_index| node_index != leader && node_index != to);
        self.send_probe(self.unique_write(self.probe_client()), other.unwrap_or(to));
        let to = self.nodes[to].id;
        self.transfer_leadership(leader, to)
    }

    /// Checks the progress of a leadership transfer (M8).
    pub(super) fn check_transfer(
        &mut self,
        heal: &mut Heal,
        target: Leader,
        waited: Duration,
    ) -> Verdict {
        let (old_term, target_index) = target;
        let current = self.nodes.leader_of(&heal.healthy);
        let timeout_max = self.options.election_timeout_max();
        if liveness::check_transfer_progress(&heal.healthy, target, current, waited, timeout_max)? {
            return self.begin_partition(heal);
        }
        if let Some((term, winner)) = current
            && term > old_term
        {
            let to = self.nodes[target_index].id;
            return self.transfer_leadership(winner, to);
        }
        Ok(())
    }

    /// May shut a member down (P10). Sometimes it is partitioned first, while a client waits for a
    /// request that it can never serve.
    pub(super) fn maybe_shut_down(&mut self, heal: &mut Heal) -> Verdict {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 3);
        let (is_chosen, is_full) = (draw.percent(50), draw.percent(50));
        let node_index = *draw.pick(&self.roster.voters());
        if !is_chosen {
            self.begin_simultaneous_election(heal);
            return Ok(());
        }
        if self.nodes[node_index].process().is_none() {
            self.finish();
            return Ok(());
        }
        if self.roster.voters().len() > 1 && draw.percent(30) {
            self.enter_stage(heal, Stage::StopIsolated(node_index));
            // If it can still receive, it learns of its successor.
            let direction = if draw.percent(50) {
                Direction::Outgoing
            } else {
                Direction::Both
            };
            self.network.block(node_index, direction);
            let request = if draw.percent(50) {
                self.unique_write(self.probe_client())
            } else {
                self.read_of_next_index(node_index)
            };
            self.send_probe(request, node_index);
            return Ok(());
        }
        let all = self.roster.voters();
        if all.len() > 2 && draw.percent(30) {
            self.begin_with_dead_member(heal, node_index);
            return Ok(());
        }
        if !is_full && draw.percent(60) {
            self.enter_stage(heal, Stage::StopOnRequest(node_index));
            self.send_probe(self.unique_write(self.probe_client()), node_index);
            return Ok(());
        }
        let led_term = self.transferable_term(&all, node_index);
        // Its disk may be full (D12), with or without the reserve.
        let mut disk = self.nodes[node_index].disk.borrow_mut();
        if is_full && draw.percent(50) {
            disk.fill(0)
        } else {
            disk.set_full(is_full)
        }
        drop(disk);
        self.begin_shutdown(heal, node_index, led_term)
    }

    /// If all clocks are identical, kills the leader and makes latency constant. The others then
    /// time out together, and only randomized timeouts prevent endless split votes (Raft §5.2).
    fn begin_simultaneous_election(&mut self, heal: &mut Heal) {
        let clock_faults = [
            Fault::CLOCK_DRIFT,
            Fault::EXCESSIVE_DRIFT,
            Fault::COARSE_CLOCK,
        ];
        let all = self.roster.voters();
        let leader = self.nodes.leader_of(&all).map(|(_, leader)| leader);
        let Some(leader) = leader.filter(|_| {
            let clocks_are_equal = clock_faults
                .iter()
                .all(|&fault| !self.options.enables(fault));
            all.len() > 2 && clocks_are_equal && self.all_may_lead()
        }) else {
            return self.finish();
        };
        self.network
            .set_latency(self.options.config.election_timeout / 100);
        self.decommission(leader);
        heal.healthy.retain(|&node_index| node_index != leader);
        self.enter_stage(heal, Stage::SimultaneousElection);
    }

    /// Checks that the survivors elect a leader.
    pub(super) fn check_simultaneous_election(&mut self, heal: &Heal, waited: Duration) -> Verdict {
        let leader = self.nodes.leader_of(&heal.healthy);
        let states = || self.nodes.describe(&heal.healthy);
        liveness::check_elected(
            &heal.healthy,
            leader,
            waited,
            self.options.election_timeout_max(),
            states,
        )?;
        if leader.is_some() {
            self.finish();
        }
        Ok(())
    }

    /// Begins a graceful shutdown. `led_term` is the member's term if it must transfer leadership.
    pub(super) fn begin_shutdown(
        &mut self,
        heal: &mut Heal,
        node_index: usize,
        led_term: Option<Term>,
    ) -> Verdict {
        let node = &mut self.nodes[node_index];
        let stage = Stage::Stop {
            node_index,
            incarnation: node.incarnation,
            led_term,
        };
        node.running_mut().stopping = true;
        self.enter_stage(heal, stage);
        self.step_replica(node_index, Input::Shutdown)
    }

    /// Kills `node_index` or the next member, before the leader is shut down. It must not transfer
    /// leadership to the dead member.
    fn begin_with_dead_member(&mut self, heal: &mut Heal, node_index: usize) {
        let all = self.roster.voters();
        let Some((_, leader)) = self.nodes.leader_of(&all) else {
            return self.finish();
        };
        let victim = if node_index == leader {
            self.roster.next_voter(node_index)
        } else {
            node_index
        };
        self.decommission(victim);
        heal.healthy.retain(|&node_index| node_index != victim);
        self.enter_stage(heal, Stage::StopBesideDeadMember(leader));
    }

    /// The term in which `node_index` leads the `healthy` members, if each of them could take over.
    pub(super) fn transferable_term(&self, healthy: &[usize], node_index: usize) -> Option<Term> {
        let (term, _) = self
            .nodes
            .leader_of(healthy)
            .filter(|&(_, leader)| leader == node_index)?;
        let mut members = self.nodes.iter().filter_map(|node| node.process());
        let can_take_over = members
            .all(|process| !process.disk_full && process.replica.raft().repairing().is_none());
        (can_take_over && healthy.len() > 1).then_some(term)
    }

    /// Checks that the member stops in time and, if it should transfer leadership, has a successor.
    pub(super) fn check_shutdown(
        &mut self,
        node_index: usize,
        incarnation: u64,
        led_term: Option<Term>,
        waited: Duration,
    ) -> Verdict {
        let has_stopped = self.nodes[node_index].incarnation != incarnation;
        liveness::check_shutdown_time(
            node_index,
            has_stopped,
            waited,
            self.options.election_timeout_max(),
        )?;
        if !has_stopped {
            return Ok(());
        }
        let others = self
            .nodes
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != node_index);
        let terms = others.filter_map(|(_, node)| {
            let raft = node.process()?.replica.raft();
            Some(raft.hard_state().term)
        });
        liveness::check_leadership_transferred(node_index, led_term, terms.max())?;
        self.finish();
        Ok(())
    }
}

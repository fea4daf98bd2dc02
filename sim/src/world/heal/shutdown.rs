//! Final checks, and the leadership transfer, shutdown and leader failure scenarios.

use std::time::Duration;

use quorate_core::Term;
use quorate_core::replica::Input;

use super::probe::PROBES;
use super::{Heal, Stage};
use crate::check::leadership::fresh;
use crate::check::liveness::Leader;
use crate::check::{Verdict, idle, liveness, space};
use crate::faults::kind::Fault;
use crate::rng::Purpose;
use crate::world::World;

/// The maximum latency of a read or write: ten messages with their processing, and two syncs, each
/// of which may wait for another.
const PROMPT: Duration = Duration::from_millis(25);

impl World {
    /// Repeats the probes for latency, if a heartbeat interval is long enough to be distinguished
    /// from a few messages and syncs.
    pub(super) fn begin_prompt(&mut self, heal: &mut Heal) -> Verdict {
        let all = self.voters();
        let is_too_short = self.options.config.heartbeat_interval < PROMPT * 2;
        let Some((_, leader)) = self.leader_of(&all).filter(|_| !is_too_short) else {
            return self.end(heal);
        };
        self.advance(heal, Stage::Prompt);
        heal.probes = 0;
        self.probe(heal, leader);
        Ok(())
    }

    /// Checks that each probe completes without waiting for a timer (V3).
    pub(super) fn prompt(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        let all = self.voters();
        let leader = self.leader_of(&all);
        let is_open = self.clients[self.options.clients].pending.is_some();
        let took = if is_open { waited } else { heal.took };
        liveness::prompt(heal.probes, took, PROMPT)?;
        match leader {
            Some((_, leader)) if heal.probes < PROBES => {
                heal.since = self.now;
                self.probe(heal, leader);
                Ok(())
            }
            Some(_) | None => self.end(heal),
        }
    }

    /// Runs the final checks, including that requests finished (V5) and watches caught up (V6).
    /// Further scenarios may follow.
    pub(super) fn end(&mut self, heal: &mut Heal) -> Verdict {
        let all = self.voters();
        liveness::answered(self.still_waits(&all))?;
        if self.checks.are_on() {
            liveness::told(self.checks.streams.behind(&self.checks.model))?;
            for (node_index, node) in self.nodes.iter().enumerate() {
                if let Some(process) = node.process() {
                    let reads = process.reads_history();
                    self.checks
                        .watches_meet(node_index, &process.replica, reads)?;
                    if heal.core.len() == self.voters().len() {
                        space::sent_all(node_index, process.replica.raft().sending().len())?;
                    }
                    if heal.core.contains(&node_index) {
                        fresh(node_index, self.age(node_index), self.options.unit())?;
                        let is_full = self.host(node_index).space.full_disk.is_full();
                        idle::is_restored(node_index, &process.replica, is_full)?;
                    }
                    self.checks.holds_everything(node_index, &process.replica)?;
                    self.look_at_files(node_index)?;
                }
            }
        }
        if let Some(process) = self.nodes[all[0]].process() {
            self.checks.check_export(all[0], process.replica.store())?;
        }
        self.nothing_overdue(heal)?;
        self.check_format()?;
        if self.begin_slow_link(heal) || self.begin_scenario(heal) {
            return Ok(());
        }
        let mut draw = self.seed.draw(Purpose::Heal, 0, 2);
        let wanted = self.voters().len() > 1 && draw.percent(50);
        let Some((term, leader)) = self.leader_of(&all).filter(|_| wanted) else {
            return self.begin_apart(heal);
        };
        let to = self.other_voter(leader, &mut draw);
        if !self.nodes[to].may_lead() {
            return self.begin_apart(heal);
        }
        self.advance(heal, Stage::HandOver((term, to)));
        // Concurrent writes must not keep the target from catching up.
        let other = all
            .into_iter()
            .find(|&node_index| node_index != leader && node_index != to);
        self.send_probe(self.fresh(self.options.clients), other.unwrap_or(to));
        let to = self.nodes[to].id;
        self.transfer_leadership(leader, to)
    }

    /// Checks the progress of a leadership transfer (M8).
    pub(super) fn hand_over(
        &mut self,
        heal: &mut Heal,
        asked: Leader,
        waited: Duration,
    ) -> Verdict {
        let leads = self.leader_of(&heal.core);
        let unit = self.options.unit();
        if liveness::handed_over(&heal.core, asked, leads, waited, unit)? {
            return self.begin_apart(heal);
        }
        if let Some((term, winner)) = leads
            && term > asked.0
        {
            let to = self.nodes[asked.1].id;
            return self.transfer_leadership(winner, to);
        }
        Ok(())
    }

    /// May shut a member down (P10). Sometimes it is partitioned first, while a client waits for a
    /// request that it can never serve.
    pub(super) fn begin_stop(&mut self, heal: &mut Heal) -> Verdict {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 3);
        let (wanted, is_full) = (draw.percent(50), draw.percent(50));
        let node_index = *draw.pick(&self.voters());
        if !wanted {
            self.begin_orphans(heal);
            return Ok(());
        }
        if self.nodes[node_index].process().is_none() {
            self.finish();
            return Ok(());
        }
        if self.voters().len() > 1 && draw.percent(30) {
            self.advance(heal, Stage::CutOff(node_index));
            // If it can still receive, it learns of its successor.
            self.network.isolate(node_index, draw.percent(50), false);
            let asked = match draw.percent(50) {
                true => self.fresh(self.options.clients),
                false => self.yet_to_come(node_index),
            };
            self.send_probe(asked, node_index);
            return Ok(());
        }
        let all = self.voters();
        if all.len() > 2 && draw.percent(30) {
            self.begin_with_dead_member(heal, node_index);
            return Ok(());
        }
        if !is_full && draw.percent(60) {
            self.advance(heal, Stage::Busy(node_index));
            self.send_probe(self.fresh(self.options.clients), node_index);
            return Ok(());
        }
        let led = self.led_and_can_hand_over(&all, node_index);
        // Its disk may be full (D12), with or without the reserve.
        let mut disk = self.nodes[node_index].disk.borrow_mut();
        match is_full && draw.percent(50) {
            true => disk.fill(0),
            false => disk.set_full(is_full),
        }
        drop(disk);
        self.ask_to_stop(heal, node_index, led)
    }

    /// If all clocks are identical, kills the leader and makes latency constant. The others then
    /// time out together, and only randomized timeouts prevent endless split votes (Raft §5.2).
    fn begin_orphans(&mut self, heal: &mut Heal) {
        let differs = [Fault::C3, Fault::C4, Fault::C6];
        let all = self.voters();
        let leader = self.leader_of(&all).map(|(_, leader)| leader);
        let Some(leader) = leader.filter(|_| {
            let alike = differs.iter().all(|&fault| !self.options.dials.on(fault));
            all.len() > 2 && alike && self.all_may_lead()
        }) else {
            return self.finish();
        };
        self.network
            .level(self.options.config.election_timeout / 100);
        self.decommission(leader);
        heal.core.retain(|&node_index| node_index != leader);
        self.advance(heal, Stage::Orphans);
    }

    /// Checks that the survivors elect a leader.
    pub(super) fn orphans(&mut self, heal: &Heal, waited: Duration) -> Verdict {
        let leader = self.leader_of(&heal.core);
        let states = || self.states(&heal.core);
        liveness::elected(&heal.core, leader, waited, self.options.unit(), states)?;
        if leader.is_some() {
            self.finish();
        }
        Ok(())
    }

    pub(super) fn ask_to_stop(
        &mut self,
        heal: &mut Heal,
        node_index: usize,
        led: Option<Term>,
    ) -> Verdict {
        let node = &mut self.nodes[node_index];
        let stage = Stage::Stop {
            node_index,
            incarnation: node.incarnation,
            led,
        };
        let process = node.process_mut().expect("nothing ends it but this");
        process.stopping = true;
        self.advance(heal, stage);
        self.input(node_index, Input::Shutdown)
    }

    /// Kills `node_index` or the next member, before the leader is shut down. It must not transfer
    /// leadership to the dead member.
    fn begin_with_dead_member(&mut self, heal: &mut Heal, node_index: usize) {
        let all = self.voters();
        let Some((_, leader)) = self.leader_of(&all) else {
            return self.finish();
        };
        let gone = if node_index == leader {
            self.next_voter(node_index)
        } else {
            node_index
        };
        self.decommission(gone);
        heal.core.retain(|&node_index| node_index != gone);
        self.advance(heal, Stage::Bereft(leader));
    }

    /// The term in which `node_index` leads `core`, each of which could take over.
    pub(super) fn led_and_can_hand_over(&self, core: &[usize], node_index: usize) -> Option<Term> {
        let (term, _) = self
            .leader_of(core)
            .filter(|leader| leader.1 == node_index)?;
        let mut members = self.nodes.iter().filter_map(|node| node.process());
        let can = members.all(|one| !one.disk_full && one.replica.raft().repairing().is_none());
        (can && core.len() > 1).then_some(term)
    }

    pub(super) fn stop(
        &mut self,
        node_index: usize,
        incarnation: u64,
        led: Option<Term>,
        waited: Duration,
    ) -> Verdict {
        let is_gone = self.nodes[node_index].incarnation != incarnation;
        liveness::stopped(node_index, is_gone, waited, self.options.unit())?;
        if !is_gone {
            return Ok(());
        }
        let others = self.nodes.iter().enumerate();
        let others = others.filter(|(other, _)| *other != node_index);
        let terms = others.filter_map(|(_, node)| {
            let raft = node.process()?.replica.raft();
            Some(raft.hard_state().term)
        });
        liveness::succeeded(node_index, led, terms.max())?;
        self.finish();
        Ok(())
    }
}

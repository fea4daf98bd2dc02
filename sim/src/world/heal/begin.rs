//! Ends the fault phase: picks a healthy majority and isolates the other members.

use std::time::Duration;

use super::{Heal, Stage};
use crate::env::clock::Time;
use crate::env::network::Direction;
use crate::rng::{Draw, Purpose};
use crate::trace::coverage::Mark;
use crate::trace::event::Event;
use crate::world::Simulation;

impl Simulation {
    /// Ends the fault phase.
    pub(crate) fn begin_heal(&mut self) {
        self.faults.stop();
        self.network.heal();
        self.finish_upgrade();
        for node_index in 0..self.nodes.len() {
            self.end_faults(node_index);
        }
        self.restore_timeouts();
        let mut heal = Heal {
            healthy: Vec::new(),
            begun: self.now,
            stage: Stage::AwaitLeader,
            since: self.now,
            backlog_time: Duration::ZERO,
            all_running: false,
            leader: None,
            expiry_window: None,
            excluded: Vec::new(),
            has_converged: false,
            idle_baseline: None,
            probes_done: 0,
            probe_latency: Duration::ZERO,
            drops_next_transfer: false,
            slow_writer: None,
            large_messages: 0,
            scenario: None,
        };
        if self.options.has_churn() {
            self.begin_finish_change(&mut heal)
        } else {
            self.choose_majority(&mut heal)
        }
        self.heal = Some(heal);
        self.queue.push(self.now, Event::Tick);
    }

    /// Picks the healthy majority among voters that no longer change, and cuts the others off.
    pub(super) fn choose_majority(&mut self, heal: &mut Heal) {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 0);
        let mut node_indexes = self.roster.voters();
        draw.shuffle(&mut node_indexes);
        // Members with a corrupt log go last.
        node_indexes.sort_by_key(|&node_index| self.nodes[node_index].is_impaired());
        let majority = node_indexes.len() / 2 + 1;
        // Only the `beyond` profile corrupts a majority.
        let lacks_quorum = self.nodes[node_indexes[majority - 1]].is_impaired();
        self.coverage.marks.add_if(lacks_quorum, Mark::NoCore);
        if !lacks_quorum && draw.percent(50) {
            for node_index in node_indexes.split_off(majority) {
                self.exclude(node_index, &mut draw);
            }
        }
        node_indexes.sort_unstable();
        for &node_index in &node_indexes {
            self.queue.push(self.now, Event::start(node_index));
        }
        heal.healthy = node_indexes;
        self.enter_stage(
            heal,
            if lacks_quorum {
                Stage::NoQuorum
            } else {
                Stage::AwaitLeader
            },
        );
    }

    /// Ends all faults at `node_index`.
    fn end_faults(&mut self, node_index: usize) {
        self.nodes[node_index].disk.borrow_mut().set_full(false);
        self.storages.end_faults(node_index);
        self.nodes[node_index].paused_until = Time(0);
        self.nodes[node_index].clock.wake(self.now);
        self.resume(node_index);
        self.nodes[node_index].restore_disk_speed();
        if let Some(host) = self.hosts.get_mut(node_index) {
            host.space.full_disk.set_checkpoint_waiting(false);
        }
        if self.nodes[node_index]
            .process()
            .is_some_and(|process| process.stopping)
        {
            self.crash(node_index, Some(Duration::from_millis(1)));
        }
        if let Some(process) = self.nodes[node_index].process_mut() {
            process.disarm_crashes();
        }
        // A timer can be two election timeouts late (C7), which would depose a leader.
        self.reset_timer(node_index);
        self.end_stalls(node_index);
    }

    /// Completes any stalled disk jobs (D2).
    fn end_stalls(&mut self, node_index: usize) {
        let incarnation = self.nodes[node_index].incarnation;
        if self.nodes[node_index].is_starting() {
            self.queue
                .push(self.now, Event::recovery_done(node_index, incarnation));
        }
        let Some(process) = self.nodes[node_index].process() else {
            return;
        };
        let log = process
            .writing
            .as_ref()
            .map(|writing| Event::wal_done(node_index, incarnation, writing.number));
        let checkpoint = process
            .checkpoint
            .as_ref()
            .map(|_| Event::checkpoint_done(node_index, incarnation));
        let switching = process
            .switching
            .as_ref()
            .map(|_| Event::tables_switched(node_index, incarnation));
        let storing = process
            .storing
            .iter()
            .map(|storing| storing.number)
            .chain(self.storages.snapshot_in_build(node_index))
            .map(|number| Event::snapshot_stored(node_index, incarnation, number));
        let reading = process
            .reading
            .iter()
            .map(|&slice| Event::slice_read(node_index, incarnation, slice));
        let completions = log.into_iter().chain(checkpoint).chain(switching);
        for event in completions.chain(storing).chain(reading) {
            self.queue.push(self.now, event);
        }
    }

    /// Excludes a node from the healthy majority.
    fn exclude(&mut self, node_index: usize, draw: &mut Draw) {
        // Kill it or partition it in one or both directions, which can provoke election livelocks.
        match draw.below(4) {
            0 => self.decommission(node_index),
            1 => self.network.block(node_index, Direction::Both),
            2 => {
                self.network.block(node_index, Direction::Outgoing);
                self.coverage.on_one_way_partition();
            }
            _ => {
                self.network.block(node_index, Direction::Incoming);
                self.coverage.on_one_way_partition();
            }
        }
    }
}

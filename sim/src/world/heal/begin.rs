//! Ends the fault phase: picks a healthy majority and isolates the other members.

use std::time::Duration;

use super::{Heal, Stage};
use crate::env::clock::Time;
use crate::rng::{Draw, Purpose};
use crate::trace::coverage::Mark;
use crate::world::World;
use crate::world::event::Event;
use crate::world::node::ProcessState;

impl World {
    /// Ends the fault phase.
    pub(crate) fn begin_heal(&mut self) {
        self.fates.end();
        self.network.heal();
        self.finish_upgrade();
        for node_index in 0..self.nodes.len() {
            self.end_faults(node_index);
        }
        self.restore_timeouts();
        let mut heal = Heal {
            core: Vec::new(),
            begun: self.now,
            stage: Stage::Elect,
            since: self.now,
            backlog: Duration::ZERO,
            is_whole: false,
            leader: None,
            working: None,
            apart: Vec::new(),
            equal: false,
            quiet: None,
            probes: 0,
            took: Duration::ZERO,
            loses_lead: false,
            slow: None,
            large_messages: 0,
            scenario: None,
        };
        match self.options.has_churn() {
            true => self.begin_finish_change(&mut heal),
            false => self.choose_core(&mut heal),
        }
        self.heal = Some(heal);
        self.queue.push(self.now, Event::Tick);
    }

    /// Picks the healthy majority among voters that no longer change, and cuts the others off.
    pub(super) fn choose_core(&mut self, heal: &mut Heal) {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 0);
        let mut node_indexes = self.voters();
        draw.shuffle(&mut node_indexes);
        node_indexes.sort_by_key(|&node_index| self.nodes[node_index].is_impaired());
        let majority = node_indexes.len() / 2 + 1;
        // Only the `beyond` profile corrupts a majority.
        let is_stuck = self.nodes[node_indexes[majority - 1]].is_impaired();
        self.marking.marks.add_if(is_stuck, Mark::NoCore);
        if !is_stuck && draw.percent(50) {
            for node_index in node_indexes.split_off(majority) {
                self.leave_out(node_index, &mut draw);
            }
        }
        node_indexes.sort_unstable();
        for &node_index in &node_indexes {
            self.queue.push(self.now, Event::Start { seat: node_index });
        }
        heal.core = node_indexes;
        self.advance(
            heal,
            if is_stuck {
                Stage::DeadEnd
            } else {
                Stage::Elect
            },
        );
    }

    /// Ends all faults at `node_index`.
    fn end_faults(&mut self, node_index: usize) {
        self.nodes[node_index].disk.borrow_mut().set_full(false);
        self.nodes[node_index].paused_until = Time(0);
        self.nodes[node_index].clock.wake(self.now);
        self.resume(node_index);
        self.nodes[node_index].pace.heal();
        if let Some(host) = &mut self.hosts[node_index] {
            host.space.set_checkpoint_waiting(false);
        }
        if self.nodes[node_index]
            .process()
            .is_some_and(|process| process.stopping)
        {
            self.crash(node_index, Some(Duration::from_millis(1)));
        }
        if let Some(process) = self.nodes[node_index].process_mut() {
            process.fuse = None;
            process.log_fuse = false;
        }
        // A timer can be two election timeouts late (C7), which would depose a leader.
        self.reset_alarm(node_index);
        self.end_stalls(node_index);
    }

    /// Completes any stalled disk jobs (D2).
    fn end_stalls(&mut self, node_index: usize) {
        let incarnation = self.nodes[node_index].incarnation;
        if matches!(self.nodes[node_index].life, ProcessState::Starting { .. }) {
            self.queue.push(
                self.now,
                Event::Started {
                    seat: node_index,
                    incarnation,
                },
            );
        }
        let Some(process) = self.nodes[node_index].process() else {
            return;
        };
        let log = process.writing.as_ref().map(|writing| Event::LogDone {
            seat: node_index,
            incarnation,
            job: writing.number,
        });
        let checkpoint = process.checkpoint.as_ref();
        let checkpoint = checkpoint.map(|_| Event::CheckpointDone {
            seat: node_index,
            incarnation,
        });
        let switching = process.switching.as_ref();
        let switching = switching.map(|_| Event::Switched {
            seat: node_index,
            incarnation,
        });
        let storing = process.storing.iter().map(|storing| Event::SnapshotStored {
            seat: node_index,
            incarnation,
            number: storing.number,
        });
        let reading = process.reading.iter().map(|&slice| Event::SliceRead {
            seat: node_index,
            incarnation,
            slice,
        });
        let ends = log.into_iter().chain(checkpoint).chain(switching);
        for event in ends.chain(storing).chain(reading) {
            self.queue.push(self.now, event);
        }
    }

    /// Excludes a node from the healthy majority.
    fn leave_out(&mut self, node_index: usize, draw: &mut Draw) {
        // Kill it or partition it in one or both directions, which can provoke election livelocks.
        match draw.below(4) {
            0 => self.decommission(node_index),
            1 => self.network.isolate(node_index, false, false),
            2 => {
                self.network.isolate(node_index, true, false);
                self.marking.goes_one_way();
            }
            _ => {
                self.network.isolate(node_index, false, true);
                self.marking.goes_one_way();
            }
        }
    }
}

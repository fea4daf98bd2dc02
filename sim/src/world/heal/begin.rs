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
        for seat in 0..self.nodes.len() {
            self.mend(seat);
        }
        self.lose_patience();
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
        let mut seats = self.voters();
        draw.shuffle(&mut seats);
        seats.sort_by_key(|&seat| self.nodes[seat].is_impaired());
        let majority = seats.len() / 2 + 1;
        // Only the `beyond` profile corrupts a majority.
        let is_stuck = self.nodes[seats[majority - 1]].is_impaired();
        self.marking.marks.add_if(is_stuck, Mark::NoCore);
        if !is_stuck && draw.percent(50) {
            for seat in seats.split_off(majority) {
                self.leave_out(seat, &mut draw);
            }
        }
        seats.sort_unstable();
        for &seat in &seats {
            self.queue.push(self.now, Event::Start { seat });
        }
        heal.core = seats;
        self.advance(heal, if is_stuck { Stage::Stuck } else { Stage::Elect });
    }

    /// Ends all faults at `seat`.
    fn mend(&mut self, seat: usize) {
        self.nodes[seat].disk.borrow_mut().set_full(false);
        self.nodes[seat].paused_until = Time(0);
        self.nodes[seat].clock.wake(self.now);
        self.resume(seat);
        self.nodes[seat].pace.heal();
        if let Some(host) = &mut self.hosts[seat] {
            host.space.set_checkpoint_waiting(false);
        }
        if self.nodes[seat]
            .process()
            .is_some_and(|process| process.stopping)
        {
            self.crash(seat, Some(Duration::from_millis(1)));
        }
        if let Some(process) = self.nodes[seat].process_mut() {
            process.fuse = None;
            process.log_fuse = false;
        }
        // A timer can be two election timeouts late (C7), which would depose a leader.
        self.set_alarm_anew(seat);
        self.end_stalls(seat);
    }

    /// Completes any stalled disk jobs (D2).
    fn end_stalls(&mut self, seat: usize) {
        let incarnation = self.nodes[seat].incarnation;
        if matches!(self.nodes[seat].life, ProcessState::Starting { .. }) {
            self.queue
                .push(self.now, Event::Started { seat, incarnation });
        }
        let Some(process) = self.nodes[seat].process() else {
            return;
        };
        let log = process.writing.as_ref().map(|writing| Event::LogDone {
            seat,
            incarnation,
            job: writing.number,
        });
        let checkpoint = process.checkpoint.as_ref();
        let checkpoint = checkpoint.map(|_| Event::CheckpointDone { seat, incarnation });
        let switching = process.switching.as_ref();
        let switching = switching.map(|_| Event::Switched { seat, incarnation });
        let storing = process.storing.iter().map(|storing| Event::SnapshotStored {
            seat,
            incarnation,
            number: storing.number,
        });
        let reading = process.reading.iter().map(|&slice| Event::SliceRead {
            seat,
            incarnation,
            slice,
        });
        let ends = log.into_iter().chain(checkpoint).chain(switching);
        for event in ends.chain(storing).chain(reading) {
            self.queue.push(self.now, event);
        }
    }

    /// Excludes a node from the healthy majority.
    fn leave_out(&mut self, seat: usize, draw: &mut Draw) {
        // Kill it or partition it in one or both directions, which can provoke election livelocks.
        match draw.below(4) {
            0 => self.decommission(seat),
            1 => self.network.isolate(seat, false, false),
            2 => {
                self.network.isolate(seat, true, false);
                self.marking.goes_one_way();
            }
            _ => {
                self.network.isolate(seat, false, true);
                self.marking.goes_one_way();
            }
        }
    }
}

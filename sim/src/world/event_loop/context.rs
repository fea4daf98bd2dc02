//! What every part of a run needs: its parameters, virtual time, the event queue and the faults.

use std::time::Duration;

use quorate_core::BootstrapRecord;
use quorate_core::wal::WalLimits;

use crate::env::clock::Time;
use crate::faults::kind::Fault;
use crate::faults::schedule::{FaultSchedule, Place};
use crate::options::Options;
use crate::rng::{Draw, Purpose, Seed};
use crate::trace::Trace;
use crate::trace::log::Log;
use crate::world::event_loop::agenda::{EventQueue, Scheduled};

#[derive(Debug)]
pub(crate) struct Context {
    pub(in crate::world) seed: Seed,
    pub(in crate::world) options: Options,
    pub(in crate::world) bootstrap: BootstrapRecord,
    pub(in crate::world) limits: WalLimits,
    pub(crate) now: Time,
    pub(in crate::world) queue: EventQueue,
    pub(crate) faults: FaultSchedule,
    pub(in crate::world) fault_phase_ended: Option<Time>,
    pub(crate) trace: Trace,
    pub(crate) log: Log,
}

impl Context {
    pub(in crate::world) fn timeout_max(&self) -> Duration {
        self.options.election_timeout_max()
    }

    pub(in crate::world) const fn is_fault_phase(&self) -> bool {
        self.fault_phase_ended.is_none()
    }

    pub(in crate::world) const fn probe_client(&self) -> usize {
        self.options.clients
    }

    pub(in crate::world) fn schedule(&mut self, delay: Duration, due: impl Into<Scheduled>) {
        self.queue.push(self.now + delay, due);
    }

    pub(in crate::world) fn schedule_now(&mut self, due: impl Into<Scheduled>) {
        self.queue.push(self.now, due);
    }

    pub(in crate::world) fn trace(&mut self, kind: u8, node_index: usize, payload: u64) {
        self.trace.event(self.now, kind, node_index as u64, payload);
    }

    pub(in crate::world) fn log(&mut self, node_indexes: &[usize], text: impl FnOnce() -> String) {
        self.log
            .line(self.now, self.trace.steps(), node_indexes, text);
    }

    /// Decides whether `fault` occurs at a site, and records it if so. A plan looks that up. Other
    /// runs draw it, with a probability of `percent` scaled by the fault's intensity.
    pub(in crate::world) fn injects(
        &mut self,
        fault: Fault,
        percent: u64,
        (place, count): (Place, u64),
        draw: &mut Draw,
    ) -> bool {
        let is_drawn = draw.percent(self.faults.scale(fault, percent));
        self.faults.try_inject(fault, place, count, is_drawn)
    }

    /// Like [`Self::injects`], for a fault that takes effect later and is counted only then.
    pub(in crate::world) fn arms(
        &mut self,
        fault: Fault,
        percent: u64,
        (place, count): (Place, u64),
        draw: &mut Draw,
    ) -> bool {
        let is_drawn = draw.percent(self.faults.scale(fault, percent));
        self.faults.try_arm(fault, place, count, is_drawn)
    }

    pub(in crate::world) fn draw(&self, purpose: Purpose, stream: u64, count: u64) -> Draw {
        self.seed.draw(purpose, stream, count)
    }

    pub(in crate::world) fn draw_at(
        &self,
        purpose: Purpose,
        node_index: usize,
        count: u64,
    ) -> Draw {
        self.seed.draw(purpose, node_index as u64, count)
    }

    pub(in crate::world) fn record(&mut self, fault: Fault, node_index: usize, count: u64) {
        let place = Place::Node(node_index);
        self.faults.record_and_count(fault, place, count);
    }
}

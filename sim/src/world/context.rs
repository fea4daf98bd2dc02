//! What every part of a run needs: its parameters, virtual time, the event queue and the faults.

use std::time::Duration;

use quorate_core::BootstrapRecord;
use quorate_core::wal::WalLimits;

use super::agenda::{EventQueue, Scheduled};
use crate::env::clock::Time;
use crate::faults::id::FaultId;
use crate::faults::kind::Fault;
use crate::faults::schedule::{FaultSchedule, Place};
use crate::options::Options;
use crate::rng::{Draw, Purpose, Seed};
use crate::trace::Trace;
use crate::trace::log::Log;

#[derive(Debug)]
pub(crate) struct Context {
    pub(super) seed: Seed,
    pub(super) options: Options,
    pub(super) bootstrap: BootstrapRecord,
    pub(super) limits: WalLimits,
    pub(crate) now: Time,
    pub(super) queue: EventQueue,
    pub(crate) faults: FaultSchedule,
    pub(super) fault_phase_ended: Option<Time>,
    pub(crate) trace: Trace,
    pub(crate) log: Log,
}

impl Context {
    pub(super) fn timeout_max(&self) -> Duration {
        self.options.election_timeout_max()
    }

    pub(super) const fn is_fault_phase(&self) -> bool {
        self.fault_phase_ended.is_none()
    }

    pub(super) const fn probe_client(&self) -> usize {
        self.options.clients
    }

    pub(super) fn schedule(&mut self, delay: Duration, due: impl Into<Scheduled>) {
        self.queue.push(self.now + delay, due);
    }

    pub(super) fn schedule_now(&mut self, due: impl Into<Scheduled>) {
        self.queue.push(self.now, due);
    }

    pub(super) fn trace(&mut self, kind: u8, node_index: usize, payload: u64) {
        self.trace.event(self.now, kind, node_index as u64, payload);
    }

    pub(super) fn log(&mut self, node_indexes: &[usize], text: impl FnOnce() -> String) {
        self.log
            .line(self.now, self.trace.steps(), node_indexes, text);
    }

    /// Decides whether `fault` occurs at a site, and records it if so. A plan looks that up. Other
    /// runs draw it, with a probability of `percent` scaled by the fault's intensity.
    pub(super) fn injects(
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
    pub(super) fn arms(
        &mut self,
        fault: Fault,
        percent: u64,
        (place, count): (Place, u64),
        draw: &mut Draw,
    ) -> bool {
        let is_drawn = draw.percent(self.faults.scale(fault, percent));
        self.faults.try_arm(fault, place, count, is_drawn)
    }

    pub(super) fn draw(&self, purpose: Purpose, stream: u64, count: u64) -> Draw {
        self.seed.draw(purpose, stream, count)
    }

    pub(super) fn draw_at(&self, purpose: Purpose, node_index: usize, count: u64) -> Draw {
        self.seed.draw(purpose, node_index as u64, count)
    }

    pub(super) fn record(&mut self, fault: impl Into<FaultId>, node_index: usize, count: u64) {
        let place = Place::Node(node_index);
        self.faults.record_and_count(fault, place, count);
    }
}

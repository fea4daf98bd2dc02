//! Reports a checkpoint's progress to the replica, which paces writes by it.
//!
//! A *unit* of work takes a microsecond or two.

use quorate_core::replica::Input;
use quorate_core::store::{Changes, Record};

use crate::shared::Shared;

/// The most reports of one checkpoint, and the least work between two of them.
const REPORTS_MAX: u64 = 512;
const REPORT_UNITS_MIN: u64 = 512;

/// A new value is written and synced, which takes a unit for this many bytes.
const UNIT_BYTES: usize = 512;

pub(super) struct Progress<'a> {
    shared: &'a Shared,
    done: u64,
    total: u64,
    next_report: u64,
}

impl<'a> Progress<'a> {
    /// The progress of writing `changes` and `rows`. If it `is_packing`, large previous values
    /// are looked up in the value files.
    pub(super) fn new(
        shared: &'a Shared,
        changes: &Changes,
        rows: usize,
        is_packing: bool,
    ) -> Self {
        let units = events(changes).map(|event| {
            units(event) + 2 * u64::from(is_packing && event.previous_reference().is_some())
        });
        let mut progress = Self {
            shared,
            done: 0,
            total: units.sum::<u64>() + rows as u64,
            next_report: 0,
        };
        progress.plan_report();
        progress
    }

    /// Counts a row or a lookup.
    pub(super) fn on_step(&mut self) {
        self.add(1);
    }

    pub(super) fn on_event(&mut self, event: &Record) {
        self.add(units(event));
    }

    fn add(&mut self, units: u64) {
        self.done += units;
        if self.done >= self.next_report || self.done == self.total {
            let (done, total) = (self.done, self.total);
            self.shared
                .notify(Input::CheckpointProgress { done, total });
            self.plan_report();
        }
    }

    fn plan_report(&mut self) {
        self.next_report = self.done + (self.total / REPORTS_MAX).max(REPORT_UNITS_MIN);
    }
}

/// Tells the replica that there will be reports. Until the first one, it would stop writes instead
/// of pacing them, and the first checkpoint may be that of a large delete.
pub(super) fn announce(shared: &Shared) {
    shared.notify(Input::CheckpointProgress { done: 0, total: 0 });
}

/// All events that a checkpoint writes.
pub(super) fn events(changes: &Changes) -> impl Iterator<Item = &Record> {
    let closed = changes.closed.iter().flat_map(|it| it.events.iter());
    closed.chain(&changes.history)
}

fn units(event: &Record) -> u64 {
    let value = event.shared().and_then(|it| it.node.value.as_ref());
    2 + (value.and_then(|it| it.bytes()).map_or(0, <[u8]>::len) / UNIT_BYTES) as u64
}

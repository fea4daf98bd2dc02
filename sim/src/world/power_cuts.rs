//! Recovers copies of all disks to check that a power cut would lose nothing (property R11).
//!
//! An `Image` summarizes the state that one node recovers. The *tables* hold its last checkpoint,
//! and it is `impaired` if its log was corrupted and may need repair. If `storages.are_used()`,
//! members run the production storage code. Otherwise only the WAL is production code.
//!
//! Checks are numbered by `count`, which selects their random numbers and the extra work they do.

use std::time::Duration;

use quorate_core::RecoveredState;

use super::context::Context;
use super::nodes::Nodes;
use super::roster::Roster;
use super::storage::Storages;
use crate::check::durability::{Image, check_unreadable_tail};
use crate::check::{Checks, Verdict, Violation};
use crate::env::clock::nanos;
use crate::env::disk::Sector;
use crate::env::recovery::{Refusal, recover, recover_log};
use crate::faults::kind::{Fault, Intensities};
use crate::faults::schedule::{FaultSchedule, Place};
use crate::rng::Purpose;
use crate::trace::event::Event;

/// One check in this many also loads the checkpoint tables.
const TABLES_EVERY: u64 = 8;
/// One check in this many also tries a forced recovery.
const RECOVERY_EVERY: u64 = 4;
/// The random seed passed to recovery. Its value is arbitrary, since no replica is started.
const REPLICA_SEED: u64 = 0;

/// Recovers copies of the disks for the checkers. It cannot change the run.
pub(super) struct Auditor<'a> {
    pub(super) ctx: &'a Context,
    pub(super) checks: &'a mut Checks,
    pub(super) nodes: &'a Nodes,
    pub(super) storages: &'a Storages,
    pub(super) roster: &'a Roster,
}

/// Schedules the `count`-th check.
pub(super) fn schedule_check(ctx: &mut Context, count: u64) {
    let mut draw = ctx.draw(Purpose::POWER_CUT_CHECK, count, 0);
    let timeout_max = nanos(ctx.timeout_max());
    let after = match ctx.options.power_cut_interval() {
        None => timeout_max / 8,
        Some(interval) => draw.skewed(timeout_max * interval),
    };
    ctx.schedule(Duration::from_nanos(after), Event::power_cut_check(count));
}

impl Auditor<'_> {
    /// Whether power cuts are checked. Not while a member has yet to repair a file that it needs.
    pub(super) fn is_active(&self) -> bool {
        self.checks.is_enabled() && self.storages.unrepaired.is_none()
    }

    /// Checks the result of `--force-new-cluster` on one member's disk after a power cut now (O3).
    pub(super) fn check_forced_recovery(&mut self, count: u64) -> Verdict {
        if !self.is_active() || count % RECOVERY_EVERY != 1 {
            return Ok(());
        }
        let mut draw = self.ctx.draw(Purpose::POWER_CUT_CHECK, count, u64::MAX);
        let node_index = draw.index(self.ctx.options.members);
        if self.storages.are_used() {
            let state = self.storages.state_after_power_cut(node_index, &mut draw)?;
            return self
                .checks
                .check_recovery(node_index, state.store, &state.entries);
        }
        let node = &self.nodes[node_index];
        let mut faults = FaultSchedule::random(Intensities::off());
        let (disk, tables) =
            node.after_power_cut(faults.site(Place::Node(node_index), 0), &mut draw);
        match recover(
            &self.ctx.bootstrap,
            node.id,
            &disk,
            &tables,
            self.ctx.limits,
            node.impaired,
            REPLICA_SEED,
        ) {
            Ok((recovered, _)) => {
                self.checks
                    .check_recovery(node_index, recovered.store, &recovered.entries)
            }
            // `check_power_cut` decides whether a failed recovery is allowed.
            Err(_) => Ok(()),
        }
    }

    /// Runs the `count`-th check that a power cut now would lose no acknowledged write (R11).
    pub(super) fn check_power_cut(&self, count: u64) -> Verdict {
        // Some runs deliberately corrupt more disks than Raft tolerates. An acknowledged write may
        // then have no intact copy, so the check does not apply.
        if !self.is_active() || self.ctx.options.exceeds_fault_model() {
            return Ok(());
        }
        if self.storages.are_used() {
            let image = |node_index| {
                let mut draw =
                    self.ctx
                        .draw(Purpose::POWER_CUT_CHECK, count, node_index as u64 + 1);
                if !self.roster.has_joined(node_index) {
                    return Ok(Image::default());
                }
                self.storages
                    .state_after_power_cut(node_index, &mut draw)
                    .map(image_of)
            };
            let images: Result<Vec<_>, _> = (0..self.nodes.len()).map(image).collect();
            return self.checks.check_power_loss(&images?);
        }
        let mut images = Vec::new();
        for node_index in 0..self.nodes.len() {
            match self.after_power_cut(node_index, count, None) {
                Ok(image) => images.push(image),
                Err(refusal) => {
                    let description =
                        format!("n{node_index} could not start after a power cut: {refusal:?}");
                    return Err(Violation::new("R11", &[node_index], description));
                }
            }
        }
        self.checks.check_power_loss(&images)?;
        let node_index =
            usize::try_from(count % self.nodes.len() as u64).expect("the node index fits usize");
        self.check_unreadable_tail(node_index, count, &images[node_index])
    }

    /// Repeats the recovery of `node_index` with an unreadable WAL tail (D10). `intact` is the
    /// state that the node recovers without that fault, for comparison.
    fn check_unreadable_tail(&self, node_index: usize, count: u64, intact: &Image) -> Verdict {
        let node = &self.nodes[node_index];
        let mut draw = self.ctx.draw(Purpose::POWER_CUT_CHECK, count, 0);
        let Some(unreadable) = node.disk.borrow().end_of_log(&mut draw) else {
            return Ok(());
        };
        match self.after_power_cut(node_index, count, Some(unreadable)) {
            Ok(recovered) if !node.impaired => {
                check_unreadable_tail(node_index, &recovered, intact)
            }
            // A member that detects the loss refuses to start, and is replaced.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// The state that `node_index` would recover after a power cut now, optionally with one
    /// unreadable sector.
    fn after_power_cut(
        &self,
        node_index: usize,
        count: u64,
        unreadable: Option<Sector>,
    ) -> Result<Image, Refusal> {
        if !self.roster.has_joined(node_index) {
            return Ok(Image::default());
        }
        let node = &self.nodes[node_index];
        let mut draw = self
            .ctx
            .draw(Purpose::POWER_CUT_CHECK, count, node_index as u64 + 1);
        // Enable every kind of loss, regardless of this run's faults.
        let losses = [
            Fault::UNSYNCED_LOSS,
            Fault::TORN_WRITE,
            Fault::REORDERED_WRITES,
            Fault::LOST_RENAME,
        ]
        .map(|fault| (fault, 100));
        let mut faults = FaultSchedule::random(Intensities::off().with(&losses));
        let site = faults.site(Place::Node(node_index), 0);
        let (disk, tables) = node.after_power_cut(site, &mut draw);
        if let Some(unreadable) = unreadable {
            disk.borrow_mut().make_unreadable(unreadable);
        }
        let (bootstrap, limits, impaired) = (&self.ctx.bootstrap, self.ctx.limits, node.impaired);
        // A power cut does not affect the tables, so loading them occasionally is enough.
        if count.is_multiple_of(TABLES_EVERY)
            || self.ctx.options.power_cut_interval().is_none()
            || self.ctx.options.has_churn()
        {
            let (recovered, _) = recover(
                bootstrap,
                node.id,
                &disk,
                &tables,
                limits,
                impaired,
                REPLICA_SEED,
            )?;
            return Ok(image_of(recovered));
        }
        let log = recover_log(bootstrap, &disk, &tables, limits, impaired)?;
        let tail = log.tail;
        let image = Image::recovered(log.hard_state, tables.applied, tail.start, &tail.entries);
        Ok(image.needing_repair(tail.held))
    }
}

fn image_of(state: RecoveredState) -> Image {
    let (hard_state, applied) = (state.hard_state, state.store.applied());
    Image::recovered(hard_state, applied, state.log_start, &state.entries)
        .needing_repair(state.held)
}

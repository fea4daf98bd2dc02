//! Recovers copies of all disks to check that a power cut would lose nothing (R11).

use std::time::Duration;

use crate::check::raft::durability::Image;
use crate::check::{Checks, Verdict};
use crate::env::clock::nanos;
use crate::rng::Purpose;
use crate::trace::event::Event;
use crate::world::cluster::roster::Roster;
use crate::world::event_loop::context::Context;
use crate::world::member::host::Hosts;
use crate::world::member::nodes::Nodes;
use crate::world::storage::{Storages, check_repair_is_due, image_of};

const RECOVERY_EVERY: u64 = 4;

/// Recovers copies of the disks for the checkers. It cannot change the run.
pub(in crate::world) struct Auditor<'a> {
    pub(in crate::world) ctx: &'a Context,
    pub(in crate::world) checks: &'a mut Checks,
    pub(in crate::world) nodes: &'a Nodes,
    pub(in crate::world) hosts: &'a Hosts,
    pub(in crate::world) storages: &'a Storages,
    pub(in crate::world) roster: &'a Roster,
}

pub(in crate::world) fn schedule_check(ctx: &mut Context, count: u64) {
    let mut draw = ctx.draw(Purpose::PowerCutCheck, count, 0);
    let timeout_max = nanos(ctx.timeout_max());
    let after = match ctx.options.power_cut_interval() {
        None => timeout_max / 8,
        Some(interval) => draw.skewed(timeout_max * interval),
    };
    ctx.schedule(Duration::from_nanos(after), Event::power_cut_check(count));
}

impl Auditor<'_> {
    pub(in crate::world) fn is_active(&self) -> bool {
        self.checks.is_enabled() && self.storages.unrepaired.is_none()
    }

    /// Checks the result of `--force-new-cluster` on one member's disk after a power cut now (O3).
    pub(in crate::world) fn check_forced_recovery(&mut self, count: u64) -> Verdict {
        if !self.is_active() || count % RECOVERY_EVERY != 1 {
            return Ok(());
        }
        let mut draw = self.ctx.draw(Purpose::PowerCutCheck, count, u64::MAX);
        let node_index = draw.index(self.ctx.options.members);
        // Beyond the fault model, a member with a corrupt log may refuse to start.
        if self.ctx.options.exceeds_fault_model() && self.nodes[node_index].impaired {
            return Ok(());
        }
        let state = self.storages.state_after_power_cut(node_index, &mut draw)?;
        self.checks
            .check_recovery(node_index, state.store, &state.entries)
    }

    pub(in crate::world) fn check_power_cut(&self, count: u64) -> Verdict {
        // Beyond the fault model, an acknowledged write may have no intact copy.
        if !self.is_active() || self.ctx.options.exceeds_fault_model() {
            return Ok(());
        }
        let mut images = vec![Image::default(); self.nodes.len()];
        for node_index in self.nodes.indexes_where(|it| self.roster.has_joined(it)) {
            let mut draw = self
                .ctx
                .draw(Purpose::PowerCutCheck, count, node_index as u64 + 1);
            let state = self.storages.state_after_power_cut(node_index, &mut draw)?;
            check_repair_is_due(node_index, &self.nodes[node_index], &state)?;
            images[node_index] = image_of(&state);
        }
        self.checks.check_power_loss(&images)
    }
}

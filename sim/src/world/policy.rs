//! Chooses each member's [`Policy`], its local resource limits and thresholds. It starts from
//! [`Policy::production`], whose numbers the seed lowers (P12).
//!
//! One run in ten has no policy, like a program that embeds the library without setting one.
//! Members that run the old version never have one, so mixed clusters check that a policy changes
//! no replicated state.

use std::num::NonZeroUsize;
use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::store::Event;
use quorate_core::{AutoCompaction, Config, Policy, Thresholds, WatchId};

use super::Simulation;
use crate::check::Verdict;
use crate::faults::id::FaultId;
use crate::rng::{Draw, Purpose};
use crate::workload::client::Attempt;

/// Separates these draws from those of the other options.
const STREAM: u64 = 1 << 32;

/// With a probability of `percent`, replaces `value` with one of the `choices` if that is lower.
fn lower<T: Copy + Ord>(draw: &mut Draw, percent: u64, value: &mut T, choices: &[T]) {
    let choice = *draw.pick(choices);
    if draw.percent(percent) {
        *value = choice.min(*value);
    }
}

/// Lowers the thresholds that only select a code path.
fn lower_sizes(thresholds: &mut Thresholds, draw: &mut Draw, percent: u64) {
    let millis = Duration::from_millis;
    lower(draw, percent, &mut thresholds.inline_read_keys, &[0, 1, 4]);
    lower(draw, percent, &mut thresholds.cheap_read_keys, &[0, 2, 8]);
    lower(draw, percent / 2, &mut thresholds.views_max, &[1, 2, 4]);
    lower(
        draw,
        percent / 2,
        &mut thresholds.view_bytes_max,
        &[500, 20_000],
    );
    lower(
        draw,
        percent / 2,
        &mut thresholds.view_idle_max,
        &[millis(100), millis(2_000)],
    );
    lower(draw, percent, &mut thresholds.comparisons_per_unit, &[1, 2]);
    lower(
        draw,
        percent,
        &mut thresholds.inline_history_units,
        &[1, 2, 4],
    );
    lower(draw, percent, &mut thresholds.orphans_per_step, &[1, 2]);
    lower(draw, percent, &mut thresholds.step_work_max, &[1, 12, 100]);
    lower(draw, percent, &mut thresholds.offer_backlog_max, &[0, 1, 4]);
    lower(draw, percent, &mut thresholds.scans_per_index, &[0, 1]);
    lower(draw, percent, &mut thresholds.matched_rows_max, &[0, 1, 3]);
    lower(draw, percent, &mut thresholds.backup_batch, &[1, 2, 7]);
    lower(draw, percent, &mut thresholds.keepalive_batch_max, &[1, 2]);
    lower(
        draw,
        percent / 2,
        &mut thresholds.keepalive_interval,
        &[millis(1)],
    );
    lower(
        draw,
        percent,
        &mut thresholds.compaction_interval_max,
        &[millis(500), millis(3_000)],
    );
    lower(draw, percent, &mut thresholds.trim_step, &[1, 8]);
    lower(draw, percent, &mut thresholds.repair_padding, &[2, 8]);
    lower(
        draw,
        percent,
        &mut thresholds.pipeline_gap_min,
        &[Duration::ZERO],
    );
    lower(
        draw,
        percent / 2,
        &mut thresholds.pipeline_depth_max,
        &[2, 3, 8],
    );
    lower(
        draw,
        percent / 2,
        &mut thresholds.pipeline_bytes_max,
        &[200, 2_000],
    );
}

/// Lowers the limits that delay or refuse requests. The bounds of the heal phase assume
/// production's, so these end with the other faults.
fn lower_limits(policy: &mut Policy, config: &Config, draw: &mut Draw, percent: u64) {
    let bytes = config.checkpoint_bytes;
    let backlogs = [0, bytes / 4, bytes, 4 * bytes].map(Some);
    lower(draw, percent, &mut policy.checkpoint_backlog_max, &backlogs);
    let thresholds = &mut policy.thresholds;
    lower(
        draw,
        percent / 2,
        &mut thresholds.expiry_holds_max,
        &[0, 1, 3],
    );
    lower(
        draw,
        percent / 2,
        &mut thresholds.forward_bytes_per_timeout,
        &[2_000],
    );
    lower(
        draw,
        percent / 2,
        &mut thresholds.leftover_bytes_max,
        &[200, 2_000],
    );
    lower(
        draw,
        percent / 2,
        &mut thresholds.drain_bytes_max,
        &[200, 2_000],
    );
    lower(
        draw,
        percent / 2,
        &mut thresholds.member_requests_max,
        &[1, 2],
    );
    lower(draw, percent / 2, &mut thresholds.member_queue_max, &[1, 2]);
    lower(draw, percent, &mut thresholds.catch_up_bytes_min, &[0]);
    lower(
        draw,
        percent,
        &mut thresholds.catch_up_rate_max,
        &[20_000, 200_000],
    );
}

impl Simulation {
    /// Random numbers that are the same throughout a run; `None` if `node_index` has no policy.
    fn policy_draw(&self, node_index: usize, topic: u64) -> Option<Draw> {
        let is_enabled = self.seed.draw(Purpose::Options, STREAM, 0).percent(90);
        let draw = || {
            self.seed
                .draw(Purpose::Options, STREAM | topic, node_index as u64)
        };
        (is_enabled && !self.versions[node_index].is_old()).then(draw)
    }

    /// The policy with which a member starts.
    pub(super) fn policy(&mut self, node_index: usize) -> Policy {
        let Some(mut draw) = self.policy_draw(node_index, 1) else {
            return Policy::default();
        };
        let reserve_bytes = *draw.pick(&[0, 1_600, 8_000]);
        let mut policy = Policy::production(&self.options.config, reserve_bytes);
        lower(
            &mut draw,
            75,
            &mut policy.removal_step,
            &[1, 1, 3].map(NonZeroUsize::new),
        );
        lower(
            &mut draw,
            66,
            &mut policy.watch_credit_bytes,
            &[8, 100].map(NonZeroUsize::new),
        );
        let modes = [
            AutoCompaction::Periodic(self.options.election_timeout_max() * 5),
            AutoCompaction::Revisions(20),
        ];
        let mode = *draw.pick(&modes);
        if self.options.run.has_v3() && draw.one_in(3) {
            policy.auto_compaction = Some(mode);
        }
        let intensity = self.options.intensities().level(FaultId::LOW_THRESHOLDS);
        if intensity > 0 {
            self.faults.counters.record(FaultId::LOW_THRESHOLDS);
            let percent = 50 + intensity / 3;
            lower_sizes(&mut policy.thresholds, &mut draw, percent);
            if self.is_fault_phase() {
                lower_limits(&mut policy, &self.options.config, &mut draw, percent);
            }
        }
        policy
    }

    /// The round trip to `peer` that the transport of `node_index` reports. Any value must be safe,
    /// so half of the links report a distant peer whatever their latency.
    pub(super) fn reported_round_trip(&self, node_index: usize, peer: usize) -> Option<Duration> {
        let mut draw = self.policy_draw(node_index, 3 + peer as u64)?;
        let at_least = Duration::from_millis(*draw.pick(&[0, 0, 2, 30]));
        Some(self.network.round_trip(node_index, peer).max(at_least))
    }

    /// Gives the running members production's limits when the fault phase ends.
    pub(super) fn restore_policies(&mut self) -> Verdict {
        for node_index in self
            .nodes
            .indexes_where(|node_index| self.nodes[node_index].process().is_some())
        {
            let policy = self.policy(node_index);
            self.step_replica(node_index, Input::SetPolicy(policy))?;
        }
        Ok(())
    }

    /// Sets the quota for a write that is about to arrive. Retries and probes are exempt, because
    /// clients repeat a refused write until it succeeds.
    pub(super) fn set_quota(&mut self, write: &Attempt) {
        let node_index = write.node_index();
        let Some(mut draw) = self.policy_draw(node_index, 2) else {
            return;
        };
        let applies =
            write.id().number == 1 && write.client < self.options.clients && self.is_fault_phase();
        if let Some(process) = self.nodes[node_index].process_mut() {
            let mut policy = process.replica.policy().clone();
            policy.quota_bytes = applies.then(|| *draw.pick(&[1_000, 3_000, 10_000, 8 << 30]));
            self.feed_input(node_index, Input::SetPolicy(policy));
        }
    }

    /// Grants back the credit that a large event cost beyond the single unit that clients account
    /// for.
    pub(super) fn refund_credit(&mut self, node_index: usize, watch: WatchId, event: &Event) {
        let local = self.nodes[node_index].clock.read(self.now);
        if let Some(process) = self.nodes[node_index].process_mut() {
            let events = event.credits(process.replica.policy().watch_credit_bytes) - 1;
            if events > 0 {
                process
                    .replica
                    .handle_input(local, Input::Credit { watch, events });
            }
        }
    }
}

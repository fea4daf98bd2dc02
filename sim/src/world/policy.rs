//! Chooses each member's [`Policy`], its local resource limits and thresholds. It starts from
//! [`Policy::production`], whose numbers the seed lowers (P12).
//!
//! One run in ten has no policy, like a program that embeds the library without setting one.
//! Members that run the old version never have one, so mixed clusters check that a policy changes
//! no replicated state.

use std::num::NonZeroUsize;
use std::time::Duration;

use quorate_core::{AutoCompaction, Config, Policy, Thresholds};

use super::context::Context;
use super::upgrade::Versions;
use crate::env::network::Network;
use crate::faults::id::FaultId;
use crate::rng::{Draw, Purpose, Seed};

/// Separates these draws from those of the other options.
const STREAM: u64 = 1 << 32;

// Added to `STREAM`, these give each choice its own random numbers.
const INITIAL: u64 = 1;
const QUOTA: u64 = 2;
/// The peer's node index is added to this one.
const ROUND_TRIP: u64 = 3;

/// The choices of a member that has a policy, which are the same throughout a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberPolicy {
    seed: Seed,
    node_index: usize,
}

impl MemberPolicy {
    pub(super) fn of(seed: Seed, versions: &Versions, node_index: usize) -> Option<Self> {
        let is_enabled = seed.draw(Purpose::Options, STREAM, 0).percent(90);
        (is_enabled && !versions[node_index].is_old()).then_some(Self { seed, node_index })
    }

    /// The policy with which the member starts.
    pub(super) fn initial(self, ctx: &mut Context) -> Policy {
        let mut draw = self.draw(INITIAL);
        let reserve_bytes = *draw.pick(&[0, 1_600, 8_000]);
        let mut policy = Policy::production(&ctx.options.config, reserve_bytes);
        let steps = [1, 1, 3].map(NonZeroUsize::new);
        lower(&mut draw, 75, &mut policy.removal_step, &steps);
        let credits = [8, 100].map(NonZeroUsize::new);
        lower(&mut draw, 66, &mut policy.watch_credit_bytes, &credits);
        let modes = [
            AutoCompaction::Periodic(ctx.timeout_max() * 5),
            AutoCompaction::Revisions(20),
        ];
        let mode = *draw.pick(&modes);
        if ctx.options.run.has_v3() && draw.one_in(3) {
            policy.auto_compaction = Some(mode);
        }
        let intensity = ctx.options.intensities().level(FaultId::LOW_THRESHOLDS);
        if intensity > 0 {
            ctx.faults.counters.record(FaultId::LOW_THRESHOLDS);
            let percent = 50 + intensity / 3;
            let mut lowering = Lowering { draw, percent };
            lower_sizes(&mut policy.thresholds, &mut lowering);
            if ctx.is_fault_phase() {
                lower_limits(&mut policy, &ctx.options.config, &mut lowering);
            }
        }
        policy
    }

    /// The member's quota, where one applies.
    pub(super) fn quota_bytes(self) -> u64 {
        *self.draw(QUOTA).pick(&[1_000, 3_000, 10_000, 8 << 30])
    }

    /// The round trip to `peer` that the member's transport reports. Any value must be safe, so
    /// half of the links report a distant peer whatever their latency.
    pub(super) fn round_trip(self, network: &Network, peer: usize) -> Duration {
        let mut draw = self.draw(ROUND_TRIP + peer as u64);
        let at_least = Duration::from_millis(*draw.pick(&[0, 0, 2, 30]));
        network.round_trip(self.node_index, peer).max(at_least)
    }

    fn draw(self, topic: u64) -> Draw {
        self.seed
            .draw(Purpose::Options, STREAM | topic, self.node_index as u64)
    }
}

/// Lowers numbers at random.
struct Lowering {
    draw: Draw,
    percent: u64,
}

impl Lowering {
    fn often<T: Copy + Ord>(&mut self, value: &mut T, choices: &[T]) {
        lower(&mut self.draw, self.percent, value, choices);
    }

    fn sometimes<T: Copy + Ord>(&mut self, value: &mut T, choices: &[T]) {
        lower(&mut self.draw, self.percent / 2, value, choices);
    }
}

/// With a probability of `percent`, replaces `value` with one of the `choices` if that is lower.
fn lower<T: Copy + Ord>(draw: &mut Draw, percent: u64, value: &mut T, choices: &[T]) {
    let choice = *draw.pick(choices);
    if draw.percent(percent) {
        *value = choice.min(*value);
    }
}

/// Lowers the thresholds that only select a code path.
fn lower_sizes(sizes: &mut Thresholds, lower: &mut Lowering) {
    let millis = Duration::from_millis;
    lower.often(&mut sizes.inline_read_keys, &[0, 1, 4]);
    lower.often(&mut sizes.cheap_read_keys, &[0, 2, 8]);
    lower.sometimes(&mut sizes.views_max, &[1, 2, 4]);
    lower.sometimes(&mut sizes.view_bytes_max, &[500, 20_000]);
    lower.sometimes(&mut sizes.view_idle_max, &[millis(100), millis(2_000)]);
    lower.often(&mut sizes.comparisons_per_unit, &[1, 2]);
    lower.often(&mut sizes.inline_history_units, &[1, 2, 4]);
    lower.often(&mut sizes.orphans_per_step, &[1, 2]);
    lower.often(&mut sizes.step_work_max, &[1, 12, 100]);
    lower.often(&mut sizes.offer_backlog_max, &[0, 1, 4]);
    lower.often(&mut sizes.scans_per_index, &[0, 1]);
    lower.often(&mut sizes.matched_rows_max, &[0, 1, 3]);
    lower.often(&mut sizes.backup_batch, &[1, 2, 7]);
    lower.often(&mut sizes.keepalive_batch_max, &[1, 2]);
    lower.sometimes(&mut sizes.keepalive_interval, &[millis(1)]);
    lower.often(
        &mut sizes.compaction_interval_max,
        &[millis(500), millis(3_000)],
    );
    lower.often(&mut sizes.trim_step, &[1, 8]);
    lower.often(&mut sizes.repair_padding, &[2, 8]);
    lower.often(&mut sizes.pipeline_gap_min, &[Duration::ZERO]);
    lower.sometimes(&mut sizes.pipeline_depth_max, &[2, 3, 8]);
    lower.sometimes(&mut sizes.pipeline_bytes_max, &[200, 2_000]);
}

/// Lowers the limits that delay or refuse requests. The bounds of the heal phase assume
/// production's, so these end with the other faults.
fn lower_limits(policy: &mut Policy, config: &Config, lower: &mut Lowering) {
    let bytes = config.checkpoint_bytes;
    let backlogs = [0, bytes / 4, bytes, 4 * bytes].map(Some);
    lower.often(&mut policy.checkpoint_backlog_max, &backlogs);
    let limits = &mut policy.thresholds;
    lower.sometimes(&mut limits.expiry_holds_max, &[0, 1, 3]);
    lower.sometimes(&mut limits.forward_bytes_per_timeout, &[2_000]);
    lower.sometimes(&mut limits.leftover_bytes_max, &[200, 2_000]);
    lower.sometimes(&mut limits.drain_bytes_max, &[200, 2_000]);
    lower.sometimes(&mut limits.member_requests_max, &[1, 2]);
    lower.sometimes(&mut limits.member_queue_max, &[1, 2]);
    lower.often(&mut limits.catch_up_bytes_min, &[0]);
    lower.often(&mut limits.catch_up_rate_max, &[20_000, 200_000]);
}

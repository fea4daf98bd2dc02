//! Chooses each member's [`Policy`]: production's, with values lowered at random (P12), so that a
//! short run reaches the code beyond each limit.
//!
//! One run in ten has no policy, like a program that embeds the library and turns it all off.

use std::num::NonZeroUsize;
use std::time::Duration;

use quorate_core::replica::MemoryLimit;
use quorate_core::{AutoCompaction, Config, Policy, Thresholds};

use crate::env::network::Network;
use crate::faults::kind::Fault;
use crate::options::calm;
use crate::rng::{Draw, Purpose, Seed};
use crate::world::event_loop::context::Context;

/// Separates these draws from those of the options.
const STREAM: u64 = 1 << 32;

const INITIAL: u64 = 1;
const QUOTA: u64 = 2;
/// The link to peer `n` uses `ROUND_TRIP + n`.
const ROUND_TRIP: u64 = 3;
const PRIORITY: u64 = 1 << 8;
const VALUES: u64 = 1 << 9;

#[derive(Clone, Copy, Debug)]
pub(in crate::world) struct MemberPolicy {
    seed: Seed,
    node_index: usize,
}

impl MemberPolicy {
    pub(in crate::world) fn of(ctx: &Context, node_index: usize) -> Option<Self> {
        let seed = ctx.seed;
        let is_enabled =
            ctx.options.is_calm() || seed.draw(Purpose::Options, STREAM, 0).percent(90);
        is_enabled.then_some(Self { seed, node_index })
    }

    pub(in crate::world) fn initial(self, ctx: &mut Context) -> Policy {
        let mut draw = self.draw(INITIAL);
        let reserve_bytes = *draw.pick(&[0, 1_600, 8_000]);
        let mut policy = Policy::production(&ctx.options.config, reserve_bytes);
        let steps = [1, 1, 3].map(NonZeroUsize::new);
        maybe_lower(&mut draw, 75, &mut policy.removal_step, &steps);
        let credits = [8, 100].map(NonZeroUsize::new);
        maybe_lower(&mut draw, 66, &mut policy.watch_credit_bytes, &credits);
        let modes = [
            AutoCompaction::Periodic(ctx.timeout_max() * 5),
            AutoCompaction::Revisions(20),
        ];
        let mode = *draw.pick(&modes);
        if ctx.options.run.has_v3 && draw.one_in(3) && !ctx.options.is_watched() {
            policy.auto_compaction = Some(mode);
        }
        // The heal phase expects a leader to stay.
        if ctx.options.intensities.of(Fault::PRIORITIES) > 0 && ctx.is_fault_phase() {
            ctx.faults.counters.count(Fault::PRIORITIES);
            policy.leader_priority = *self.draw(PRIORITY).pick(&[0, 1, 1, 2, u16::MAX]);
        }
        if ctx.options.is_calm() && ctx.is_fault_phase() {
            policy.checkpoint_backlog_max = Some(calm::BACKLOG_BYTES);
        }
        let intensity = ctx.options.intensities.of(Fault::LOW_THRESHOLDS);
        if intensity > 0 {
            ctx.faults.counters.count(Fault::LOW_THRESHOLDS);
            let percent = 50 + intensity / 3;
            let mut lowering = Lowering { draw, percent };
            lower_sizes(&mut policy.thresholds, &mut lowering);
            if ctx.is_fault_phase() && !ctx.options.is_calm() {
                lower_limits(&mut policy, &ctx.options.config, &mut lowering);
            }
        }
        self.choose_residency(&mut policy);
        policy
    }

    /// A run's values are far smaller than production's large ones, and its data fits in any
    /// memory. So each member has sizes of its own, and they evict differently.
    fn choose_residency(self, policy: &mut Policy) {
        let (mut draw, sizes) = (self.draw(VALUES), &mut policy.thresholds);
        maybe_lower(&mut draw, 80, &mut sizes.large_value_bytes, &[1, 1, 4, 16]);
        maybe_lower(&mut draw, 60, &mut sizes.value_batch_max, &[1, 2, 8]);
        maybe_lower(&mut draw, 70, &mut sizes.detached_keys_min, &[1, 2, 4]);
        if draw.percent(70) {
            let memory = policy.memory.get_or_insert(MemoryLimit::new(u64::MAX, 0));
            memory.cache_bytes_max = Some(*draw.pick(&[0, 2_000, 4_000, 8_000]));
        }
        policy.disk_bytes = draw.percent(30).then_some(1 << 40);
    }

    /// Not in the initial policy: it is set for selected writes, and passed to the quota alarm.
    pub(in crate::world) fn quota_bytes(self) -> u64 {
        *self.draw(QUOTA).pick(&[1_000, 3_000, 10_000, 8 << 30])
    }

    /// Core must be correct whatever round trip is reported, so half of the links exaggerate it.
    pub(in crate::world) fn round_trip(self, network: &Network, peer: usize) -> Duration {
        let mut draw = self.draw(ROUND_TRIP + peer as u64);
        let at_least = Duration::from_millis(*draw.pick(&[0, 0, 2, 30]));
        network.round_trip(self.node_index, peer).max(at_least)
    }

    fn draw(self, topic: u64) -> Draw {
        self.seed
            .draw(Purpose::Options, STREAM | topic, self.node_index as u64)
    }
}

/// Lowers values at random: `often` with a probability of `percent`, `sometimes` with half of that.
struct Lowering {
    draw: Draw,
    percent: u64,
}

impl Lowering {
    fn often<T: Copy + Ord>(&mut self, value: &mut T, choices: &[T]) {
        maybe_lower(&mut self.draw, self.percent, value, choices);
    }

    fn sometimes<T: Copy + Ord>(&mut self, value: &mut T, choices: &[T]) {
        maybe_lower(&mut self.draw, self.percent / 2, value, choices);
    }
}

fn maybe_lower<T: Copy + Ord>(draw: &mut Draw, percent: u64, value: &mut T, choices: &[T]) {
    let choice = *draw.pick(choices);
    if draw.percent(percent) {
        *value = choice.min(*value);
    }
}

/// Lowers the thresholds that choose how work is done. These may stay low in the heal phase.
fn lower_sizes(sizes: &mut Thresholds, lowering: &mut Lowering) {
    let millis = Duration::from_millis;
    lowering.often(&mut sizes.inline_read_keys, &[0, 1, 4]);
    lowering.often(&mut sizes.cheap_read_keys, &[0, 2, 8]);
    lowering.sometimes(&mut sizes.views_max, &[1, 2, 4]);
    lowering.sometimes(&mut sizes.view_bytes_max, &[500, 20_000]);
    lowering.sometimes(&mut sizes.view_idle_max, &[millis(100), millis(2_000)]);
    lowering.often(&mut sizes.comparisons_per_unit, &[1, 2]);
    lowering.often(&mut sizes.inline_history_units, &[1, 2, 4]);
    lowering.often(&mut sizes.orphans_per_step, &[1, 2]);
    lowering.often(&mut sizes.step_work_max, &[1, 12, 100]);
    lowering.often(&mut sizes.offer_backlog_max, &[0, 1, 4]);
    // With 0, watches in many slices would evict each other's unfinished indexes and never scan.
    lowering.often(&mut sizes.scans_per_index, &[1, 2]);
    lowering.often(&mut sizes.matched_rows_max, &[0, 1, 3]);
    lowering.often(&mut sizes.searched_slices_max, &[1, 2, 4]);
    lowering.often(&mut sizes.absent_key_bytes_max, &[0, 300]);
    lowering.often(&mut sizes.backup_batch, &[1, 2, 7]);
    lowering.often(&mut sizes.keepalive_batch_max, &[1, 2]);
    lowering.sometimes(&mut sizes.keepalive_interval, &[millis(1)]);
    lowering.often(
        &mut sizes.compaction_interval_max,
        &[millis(500), millis(3_000)],
    );
    lowering.often(&mut sizes.trim_step, &[1, 8]);
    lowering.often(&mut sizes.repair_padding, &[2, 8]);
    lowering.often(&mut sizes.pipeline_gap_min, &[Duration::ZERO]);
    lowering.sometimes(&mut sizes.pipeline_depth_max, &[2, 3, 8]);
    lowering.sometimes(&mut sizes.pipeline_bytes_max, &[200, 2_000]);
}

/// Lowers the limits that delay or refuse requests. Only in the fault phase, since a correct
/// cluster with lower limits could miss the heal phase's deadlines.
fn lower_limits(policy: &mut Policy, config: &Config, lowering: &mut Lowering) {
    let bytes = config.checkpoint_bytes;
    let backlogs = [0, bytes / 4, bytes, 4 * bytes].map(Some);
    lowering.often(&mut policy.checkpoint_backlog_max, &backlogs);
    let limits = &mut policy.thresholds;
    lowering.sometimes(&mut limits.expiry_holds_max, &[0, 1, 3]);
    lowering.sometimes(&mut limits.forward_bytes_per_timeout, &[2_000]);
    lowering.sometimes(&mut limits.leftover_bytes_max, &[200, 2_000]);
    lowering.sometimes(&mut limits.drain_bytes_max, &[200, 2_000]);
    lowering.sometimes(&mut limits.member_requests_max, &[1, 2]);
    lowering.sometimes(&mut limits.member_queue_max, &[1, 2]);
    lowering.often(&mut limits.catch_up_bytes_min, &[0]);
    lowering.often(&mut limits.catch_up_rate_max, &[20_000, 200_000]);
    if lowering.draw.percent(lowering.percent / 2) {
        // A run's data takes a few thousand bytes, so the plan changes as it grows and shrinks.
        let mut memory = MemoryLimit::new(*lowering.draw.pick(&[5_000, 20_000, 50_000]), 0);
        memory.reserved_bytes = 0;
        memory.full_room_bytes = 32_000;
        policy.memory = Some(memory);
    }
}

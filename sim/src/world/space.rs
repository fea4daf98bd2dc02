//! Drives core's disk-space policy, with limits and a volume size drawn from the seed. They are
//! often small, so that a short run reaches them.
//!
//! When space is short, the policy's *reclaimer* evicts the oldest slices, the immutable files of
//! event history. It also decides when to compact the tables that hold the checkpoint.
//!
//! Here the volume and the size of the tables are only numbers. An evicted slice is marked and no
//! longer counts, but its file stays. The marks are in `hosts.markers`, and outlive the process.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_core::Config;
use quorate_core::replica::Input;
use quorate_core::space::{Eviction, FullDisk, SpaceLimits, Usage};
use quorate_core::store::{Changes, SliceId, SliceInfo, Store};
use quorate_core::wal::WalLimits;

use super::context::Context;
use super::host::Hosts;
use super::nodes::Nodes;
use crate::check::reclaim::{CheckedReclaimer, check_eviction, payload_bytes};
use crate::check::{Checks, Verdict};
use crate::rng::{Draw, Purpose, Seed};

/// The high bit of the random streams used here, which keeps them apart from those of the options.
/// The low bits are 0 for the limits, 1 for snapshots, and 2 plus the node index for measurements.
const STREAM: u64 = 1 << 51;
/// The size of a large volume, which no other program fills.
const LARGE_VOLUME_BYTES: u64 = 1 << 30;

/// The space policy of one process.
#[derive(Debug)]
pub(super) struct Space {
    pub(super) full_disk: FullDisk,
    reclaimer: CheckedReclaimer,
    total_bytes: u64,
    /// The slices that the tables list.
    stored: Vec<Arc<SliceInfo>>,
    /// The bytes in the tables that a compaction would free.
    dead_bytes: u64,
    is_compaction_paused: bool,
    /// How often the volume was measured, which selects the random numbers for the next time.
    measurements: u64,
}

impl Space {
    pub(super) fn new(seed: Seed, config: &Config, wal: &WalLimits, node_index: usize) -> Self {
        let mut draw = seed.draw(Purpose::Options, STREAM, node_index as u64);
        let reserve_bytes = *draw.pick(&[0, 1_000, 20_000]);
        let mut limits = SpaceLimits::new(config, wal, reserve_bytes);
        limits.headroom_bytes = limits.headroom_bytes.min(*draw.pick(&[2_000, u64::MAX]));
        limits.compaction_bytes_max = *draw.pick(&[500, 5_000, limits.compaction_bytes_max]);
        limits.dead_bytes_min = *draw.pick(&[100, limits.dead_bytes_min]);
        limits.row_overhead_bytes = *draw.pick(&[8, limits.row_overhead_bytes]);
        Self {
            full_disk: FullDisk::default(),
            reclaimer: CheckedReclaimer::new(node_index, limits),
            total_bytes: *draw.pick(&[20_000, 100_000, LARGE_VOLUME_BYTES]),
            stored: Vec::new(),
            dead_bytes: 0,
            is_compaction_paused: false,
            measurements: 0,
        }
    }
}

/// Runs the space policies, and tells the replicas what they decide.
pub(super) struct SpaceKeeper<'a> {
    pub(super) ctx: &'a mut Context,
    pub(super) nodes: &'a mut Nodes,
    pub(super) hosts: &'a mut Hosts,
    pub(super) checks: &'a mut Checks,
}

impl SpaceKeeper<'_> {
    /// Resets the space policy for new tables, after a start or an installed snapshot, and repeats
    /// the evictions that are marked on disk.
    pub(super) fn reset_space_policy(
        &mut self,
        node_index: usize,
        slices: Vec<Arc<SliceInfo>>,
    ) -> Verdict {
        let host = &mut self.hosts[node_index];
        host.space.stored = slices;
        host.space.full_disk.set_checkpoint_waiting(false);
        (host.space.dead_bytes, host.space.is_compaction_paused) = (0, false);
        if !self.nodes.reclaims(node_index) {
            return Ok(());
        }
        let (stored, marked) = (
            &self.hosts[node_index].space.stored,
            &self.hosts.markers[node_index].evicted,
        );
        let eviction = Eviction::marked(stored, |id| marked.contains(&id));
        // History is evicted oldest first, so only the marked slices at the front are expected.
        let kept = stored.iter().position(|slice| !marked.contains(&slice.id));
        let expected = &stored[..kept.unwrap_or(stored.len())];
        check_eviction(node_index, eviction.as_ref(), expected)?;
        self.evict(node_index, eviction);
        Ok(())
    }

    /// Updates the space policy after a checkpoint has become durable.
    pub(super) fn on_checkpoint_written(
        &mut self,
        node_index: usize,
        changes: &Changes,
    ) -> Verdict {
        let space = &mut self.hosts[node_index].space;
        space.stored.clone_from(&changes.slices);
        space.dead_bytes += payload_bytes(changes);
        space.reclaimer.on_checkpoint();
        space.full_disk.set_checkpoint_waiting(false);
        self.reclaim_space(node_index, None)
    }

    /// Consults the reclaimer, as the checkpoint thread does before `checkpoint` and when idle.
    pub(super) fn reclaim_space(
        &mut self,
        node_index: usize,
        checkpoint: Option<&Changes>,
    ) -> Verdict {
        if !self.nodes.reclaims(node_index) {
            return Ok(());
        }
        let process = self.nodes[node_index].running();
        let live_bytes = process.replica.store().row_bytes();
        let (mut usage, mut draw) = self.measure(node_index, live_bytes, checkpoint);
        let space = &mut self.hosts[node_index].space;
        let was_under_pressure = space.reclaimer.is_under_pressure();
        let eviction = space
            .reclaimer
            .make_room(usage, &space.stored, checkpoint)?;
        let is_under_pressure = space.reclaimer.is_under_pressure();
        if checkpoint.is_none() {
            let slices = eviction.iter().flat_map(|it| &it.slices);
            usage.available_bytes += slices.map(|slice| slice.bytes).sum::<u64>();
            compact(space, live_bytes, usage, &mut draw)?;
        }
        self.evict(node_index, eviction);
        if is_under_pressure != was_under_pressure {
            self.nodes.feed(
                self.ctx,
                self.checks,
                node_index,
                Input::DiskPressure(is_under_pressure),
            );
        }
        Ok(())
    }

    /// Makes up a measurement of the volume, and returns it with the random stream for further
    /// choices. While faults are injected, it often pretends that another program has filled a
    /// small volume until space is short. `live` is the size of the live rows in the tables, in
    /// bytes.
    fn measure(
        &mut self,
        node_index: usize,
        live: u64,
        checkpoint: Option<&Changes>,
    ) -> (Usage, Draw) {
        self.hosts[node_index].space.measurements += 1;
        let (node, space) = (&self.nodes[node_index], &self.hosts[node_index].space);
        let count = (node.incarnation << 32) | space.measurements;
        let stream = STREAM | (2 + node_index as u64);
        let mut draw = self.ctx.draw(Purpose::Options, stream, count);
        let mut usage = Usage::default();
        usage.total_bytes = space.total_bytes;
        usage.table_bytes = live + space.dead_bytes;
        usage.is_full = space.full_disk.is_full();
        // Often report free space at or just below a threshold of the reclaimer, short by amounts
        // that evicting history can or cannot make up.
        let (needed, ample) = space.reclaimer.bounds(usage, checkpoint);
        let history = kept_bytes(&space.stored, &self.hosts.markers[node_index].evicted);
        let is_shared = space.total_bytes < LARGE_VOLUME_BYTES && self.ctx.is_fault_phase();
        usage.available_bytes = if node.disk.borrow().is_full() {
            0
        } else if is_shared && draw.percent(25) {
            let threshold = draw.between(needed, ample);
            let threshold = *draw.pick(&[needed, threshold, threshold]);
            let shortfall = [0, 1, history, history + 1, draw.below(history + 1)];
            threshold.saturating_sub(*draw.pick(&shortfall))
        } else {
            ample + draw.below(space.total_bytes)
        };
        (usage, draw)
    }

    fn evict(&mut self, node_index: usize, eviction: Option<Eviction>) {
        let Some(eviction) = eviction else {
            return;
        };
        let through = eviction.through;
        self.nodes.feed(
            self.ctx,
            self.checks,
            node_index,
            Input::HistoryEvicted { through },
        );
        for slice in &eviction.slices {
            self.hosts.markers[node_index].evicted.insert(slice.id);
            self.hosts[node_index].space.reclaimer.on_evicted(slice);
        }
    }
}

impl Nodes {
    /// Whether `node_index` runs with production's resource policy, which includes eviction.
    /// Only that policy sets `removal_step`, so the field serves to recognize it.
    fn reclaims(&self, node_index: usize) -> bool {
        self[node_index]
            .process()
            .is_some_and(|it| it.replica.policy().removal_step.is_some())
    }

    /// The free space that a member sees when a snapshot of `bytes` arrives.
    pub(super) fn space_for_snapshot(
        &self,
        ctx: &Context,
        node_index: usize,
        bytes: u64,
        number: u64,
    ) -> Option<u64> {
        let mut draw = ctx.draw(Purpose::Options, STREAM | 1, number);
        self.reclaims(node_index).then(|| draw.below(4 * bytes + 1))
    }
}

/// Pauses or resumes background compaction, and rewrites the tables if that is due.
fn compact(space: &mut Space, live_bytes: u64, mut usage: Usage, draw: &mut Draw) -> Verdict {
    let reclaimer = &mut space.reclaimer;
    space.is_compaction_paused = reclaimer.pauses_compaction(space.is_compaction_paused)?;
    // Sometimes replace the measurements with random ones, to vary the reclaimer's decision.
    if draw.percent(30) {
        usage.table_bytes = live_bytes + draw.below(4 * live_bytes + 1_000);
    }
    if draw.percent(20) {
        usage.available_bytes = draw.below(4 * live_bytes + 1);
    }
    // Ask twice, since the checkpoint thread checks again soon even if nothing has changed.
    for _ in 0..2 {
        let compacts = !space.is_compaction_paused && draw.percent(10);
        if reclaimer.should_rewrite(live_bytes, usage)? || compacts {
            space.dead_bytes = 0;
        }
        usage.table_bytes += draw.below(2);
    }
    Ok(())
}

fn kept_bytes(slices: &[Arc<SliceInfo>], evicted: &BTreeSet<SliceId>) -> u64 {
    slices
        .iter()
        .filter(|slice| !evicted.contains(&slice.id))
        .map(|slice| slice.bytes)
        .sum()
}

pub(super) fn slices_of(store: &Store) -> Vec<Arc<SliceInfo>> {
    store.slices().cloned().collect()
}

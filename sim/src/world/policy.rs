//! Drives the member-local [`Policy`] as the runtime does, with limits drawn from the seed.
//!
//! Half of the runs use one. Members that run the old version never do, so mixed clusters check
//! that a policy changes no replicated state.

use std::num::NonZeroUsize;

use quorate_core::replica::Input;
use quorate_core::store::{Event, slices_to_evict};
use quorate_core::{AutoCompaction, Policy, WatchId};

use super::World;
use crate::rng::{Draw, Purpose};
use crate::workload::client::Attempt;

/// Separates these draws from those of the other options.
const STREAM: u64 = 1 << 32;

impl World {
    /// Random numbers that are the same throughout a run; `None` if `seat` has no policy.
    fn policy_draw(&self, seat: usize, concern: u64) -> Option<Draw> {
        let is_enabled = self.seed.draw(Purpose::Options, STREAM, 0).percent(50);
        let draw = || {
            self.seed
                .draw(Purpose::Options, STREAM | concern, seat as u64)
        };
        (is_enabled && !self.versions[seat].is_old()).then(draw)
    }

    /// The policy with which a member starts.
    pub(super) fn policy(&self, seat: usize) -> Policy {
        let mut policy = Policy::default();
        if let Some(mut draw) = self.policy_draw(seat, 1) {
            policy.removal_step = NonZeroUsize::new(*draw.pick(&[1, 1, 3, 1024]));
            policy.watch_credit_bytes = NonZeroUsize::new(*draw.pick(&[8, 100, 16 << 10]));
            policy.full_disk_allowance = *draw.pick(&[0, 200, 1_000]);
            policy.reserve_first_indexes = true;
            policy.steps_aside = true;
            if self.options.run.has_v3() && draw.one_in(4) {
                policy.auto_compaction = Some(AutoCompaction::Periodic(self.options.unit() * 5));
            }
        }
        policy
    }

    /// Sets the quota for a write that is about to arrive. Retries and probes are exempt, because
    /// clients repeat a refused write until it succeeds.
    pub(super) fn set_quota(&mut self, write: &Attempt) {
        let Some(mut draw) = self.policy_draw(write.seat, 2) else {
            return;
        };
        let applies =
            write.attempt == 1 && write.client < self.options.clients && self.chaos_ended.is_none();
        if let Some(process) = self.nodes[write.seat].process_mut() {
            let mut policy = process.replica.policy().clone();
            policy.quota_bytes = applies.then(|| *draw.pick(&[1_000, 3_000, 10_000, 8 << 30]));
            self.absorb(write.seat, Input::SetPolicy(policy));
        }
    }

    /// Returns what a large event cost beyond the one credit that clients account for.
    pub(super) fn refund_credit(&mut self, seat: usize, watch: WatchId, event: &Event) {
        let local = self.nodes[seat].clock.read(self.now);
        if let Some(process) = self.nodes[seat].process_mut() {
            let events = event.credits(process.replica.policy().watch_credit_bytes) - 1;
            if events > 0 {
                process
                    .replica
                    .handle_input(local, Input::Credit { watch, events });
            }
        }
    }

    /// Evicts the history that exceeds the member's space, which is none on a full disk. Only the
    /// replica's side is simulated: the slice files stay.
    pub(super) fn reclaim_space(&mut self, seat: usize) {
        if let Some(mut draw) = self.policy_draw(seat, 3)
            && let Some(process) = self.nodes[seat].process_mut()
        {
            let space = match process.disk_full {
                true => 0,
                false => *draw.pick(&[2_000, 20_000, u64::MAX]),
            };
            let store = process.replica.store();
            let sizes = || store.slices().map(|slice| slice.bytes);
            let count = slices_to_evict(sizes(), space, sizes().sum());
            let last = store
                .slices()
                .take(count)
                .last()
                .map(|slice| slice.last_index);
            let (through, is_short) = (last.unwrap_or_default(), process.disk_full);
            self.absorb(seat, Input::HistoryEvicted { through });
            self.absorb(seat, Input::DiskPressure(is_short));
        }
    }
}

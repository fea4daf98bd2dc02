//! Checks how a member reacts to the free space on its volume, as `docs/operations.md` describes.
//!
//! * **F1.** It evicts no history while space is ample. F5 checks that the oldest goes first.
//! * **F2.** It is under pressure while its disk is full, and not while space is ample. It holds
//!   all of its reserve or none.

use std::sync::atomic::Ordering;

use quorate_core::space::SpaceLimits;
use quorate_storage::disk::FileSystem as _;

use super::{RESERVE_BYTES, Running};
use crate::check::{Verdict, ensure};
use crate::world::power_cuts::Auditor;

/// More than any one checkpoint of a run writes.
const CHECKPOINT_BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    available_bytes: u64,
    evicted_bytes: u64,
    is_full: bool,
}

impl Running {
    pub(super) fn measure_space(&self) -> Space {
        let volume = self.shared.layout.disk().volume("/history".as_ref());
        Space {
            available_bytes: volume.map_or(0, |it| it.available),
            evicted_bytes: self.metrics.files.evicted_bytes.get(),
            is_full: self.shared.is_full.load(Ordering::Relaxed),
        }
    }
}

impl Auditor<'_> {
    /// Checks that a reserve that did not fit is gone. On ext4, it would keep the last free blocks.
    pub(super) fn check_reserve(&self, node_index: usize) -> Verdict {
        let files = &self.storages[node_index].files;
        let reserve = files.metadata("/reserve".as_ref());
        let is_partial = reserve.is_ok_and(|it| it.allocated < RESERVE_BYTES);
        ensure(
            !is_partial || files.failures() > 0,
            "F2",
            &[node_index],
            || format!("n{node_index} keeps a part of its reserve"),
        )
    }

    pub(super) fn check_reclaiming(&self, node_index: usize, before: Space) -> Verdict {
        let storage = &self.storages[node_index];
        let limits = SpaceLimits::new(&self.ctx.options.config, &self.ctx.limits, RESERVE_BYTES);
        // Ample space holds the log's headroom, the next checkpoint and a copy of all files.
        let ample_bytes = limits.headroom_bytes + CHECKPOINT_BYTES_MAX + storage.files.used();
        let is_ample = before.available_bytes >= ample_bytes;
        let metrics = &storage.running().metrics.files;
        let has_evicted = metrics.evicted_bytes.get() > before.evicted_bytes;
        ensure(!has_evicted || !is_ample, "F1", &[node_index], || {
            format!("n{node_index} evicts history at {before:?}")
        })?;
        let has_pressure = metrics.pressure.get() > 0;
        let is_right = has_pressure == before.is_full || has_pressure && !is_ample;
        ensure(is_right, "F2", &[node_index], || {
            format!("n{node_index} reports pressure={has_pressure} at {before:?}")
        })
    }
}

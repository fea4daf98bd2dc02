//! Checks how a member reacts to the free space on its volume, as `docs/operations.md` describes.
//!
//! * **F1.** It evicts history only until its log's headroom, the checkpoint and a compaction fit.
//!   F5 checks that the oldest goes first.
//! * **F2.** It is under pressure while its disk is full, or lacks the headroom even without
//!   history and old values. It is not while the headroom and the checkpoint fit. It holds all of
//!   its reserve or none.
//! * **A3.** It gives up only the history that it had while its own disk was short or corrupt, or
//!   that a snapshot has left out.

use std::path::Path;
use std::sync::atomic::Ordering;

use quorate_core::V2Index;
use quorate_core::replica::Input;
use quorate_core::space::SpaceLimits;
use quorate_core::store::{Changes, SliceInfo, Store};
use quorate_core::wal::slice;
use quorate_storage::disk::FileSystem as _;
use quorate_storage::shared::{CheckpointMail, Report};

use super::{RESERVE_BYTES, Storage};
use crate::check::{Verdict, ensure};
use crate::env::file_system::FileKind;
use crate::world::observers::power_cuts::Auditor;

/// The state before a step of the checkpoint worker.
#[derive(Clone, Debug, Default)]
pub(super) struct Space {
    evicted_bytes: u64,
    is_full: bool,
    /// An upper bound on the size of the step's checkpoint.
    checkpoint_bytes: u64,
    /// The last v2 index of each slice on disk, and a lower bound on what its eviction frees.
    slices: Vec<(V2Index, u64)>,
    /// The most space that it can expect to free, if it has no history left.
    garbage_bytes: Option<u64>,
}

impl Storage {
    /// Excuses the eviction of the history through `index`, if the volume is small or full now.
    pub(super) fn note_shortage(&mut self, index: V2Index) {
        if !self.files.is_ample() {
            self.excuse_eviction(index);
        }
    }

    /// Whether the volume may have been small or full at any time.
    pub(super) fn has_lacked_space(&self) -> bool {
        self.evictable_through > V2Index::ZERO || !self.files.is_ample() || self.running().was_full
    }

    pub(super) fn excuse_eviction(&mut self, index: V2Index) {
        self.evictable_through = self.evictable_through.max(index);
    }

    pub(super) fn measure_space(&self, store: &Store) -> Space {
        let running = self.running();
        self.files.take_reported();
        let mut space = Space {
            evicted_bytes: running.metrics.files.evicted_bytes.get(),
            is_full: running.shared.is_full.load(Ordering::Relaxed),
            ..Space::default()
        };
        // The rest takes time, and cannot matter on such a volume.
        if self.files.is_ample() {
            return space;
        }
        space.slices = store.slices().filter_map(|it| self.freed_by(it)).collect();
        space.garbage_bytes = self.garbage_bytes_max();
        for mail in &running.checkpoint_mail {
            if let CheckpointMail::Write(changes) = mail {
                space.checkpoint_bytes = checkpoint_bytes_max(changes, &running.space);
            }
        }
        space
    }

    fn garbage_bytes_max(&self) -> Option<u64> {
        let bytes = |kind| {
            (self.files.contents(kind).iter())
                .map(|(_, it)| it.len() as u64)
                .sum()
        };
        let has_history = bytes(FileKind::History) > 0 || !self.hits().slices.is_empty();
        (!has_history && self.damage.is_empty()).then(|| bytes(FileKind::Values))
    }

    fn freed_by(&self, info: &SliceInfo) -> Option<(V2Index, u64)> {
        let name = slice::file_name(info.id);
        let file = |name: &str| self.files.metadata(&Path::new("/history").join(name)).ok();
        let is_marked = file(&format!("{name}.lost")).is_some();
        // A lost slice takes all older ones with it, however much space there is.
        let is_doomed = info.id.revision <= self.lost_through;
        let length = file(&name).filter(|_| !is_marked && !is_doomed)?.length;
        Some((info.last_index, length.min(info.bytes)))
    }
}

fn checkpoint_bytes_max(changes: &Changes, limits: &SpaceLimits) -> u64 {
    let rows: usize = changes
        .split()
        .map(|(key, row)| key.len() + row.map_or(0, |it| it.joined_bytes()))
        .sum();
    let slices: u64 = changes.closed.iter().map(|it| it.info.bytes).sum();
    rows as u64 + changes.len() as u64 * limits.row_overhead_bytes + slices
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

    /// Checks a step of the checkpoint worker, whose reports have not been delivered yet.
    pub(super) fn check_reclaiming(&self, node_index: usize, before: &Space) -> Verdict {
        let storage = &self.storages[node_index];
        let (files, running) = (&storage.files, storage.running());
        // A member without a directory measures nothing.
        let Some((available, most_available)) = files.take_reported() else {
            return Ok(());
        };
        let reserve = if before.is_full { RESERVE_BYTES } else { 0 };
        let headroom = running.space.headroom_bytes.min(files.capacity() / 4);
        let needed = reserve + headroom + before.checkpoint_bytes;
        let wanted = needed
            + files
                .table_bytes_max()
                .min(running.space.compaction_bytes_max);

        let metrics = &running.metrics.files;
        let has_evicted = metrics.evicted_bytes.get() > before.evicted_bytes;
        let mut slices = &before.slices[..];
        for report in running.reports().iter().filter(|_| has_evicted) {
            let Report::Input(Input::HistoryEvicted { through }) = report else {
                continue;
            };
            let evicted;
            (evicted, slices) =
                slices.split_at(slices.partition_point(|(last, _)| last <= through));
            let all_but_last = evicted.iter().filter(|(last, _)| last < through);
            let freed: u64 = all_but_last.map(|(_, bytes)| bytes).sum();
            ensure(available + freed < wanted, "F1", &[node_index], || {
                format!(
                    "n{node_index} evicts the history through v2 index {through}, although \
                     {available} bytes were free, the older slices free {freed}, and it needs at \
                     most {wanted}"
                )
            })?;
        }
        let (has_pressure, is_full) = (metrics.pressure.get() > 0, before.is_full);
        let garbage = (before.garbage_bytes.filter(|_| !has_evicted))
            .and_then(|bytes| Some(bytes.max(storage.garbage_bytes_max()?)));
        let is_short = garbage.is_some_and(|bytes| most_available + bytes < headroom);
        let is_right = match has_pressure {
            true => is_full || available < needed,
            false => !is_full && !is_short,
        };
        ensure(is_right, "F2", &[node_index], || {
            format!(
                "n{node_index} reports pressure={has_pressure} with full={is_full} and \
                 {available} free bytes, of which it needs between {headroom} and {needed}"
            )
        })
    }

    /// Checks that a fault explains why the member gives up its history through a v2 index (A3).
    pub(super) fn check_eviction(&self, node_index: usize, through: V2Index) -> Verdict {
        let storage = &self.storages[node_index];
        let mut slices = self.nodes.replica(node_index).store().slices();
        // If the store has dropped that slice already, nothing is lost.
        let has_cause = slices
            .find(|it| it.last_index == through)
            .is_none_or(|last| {
                last.id.revision <= storage.evictable_through || storage.is_slice_hit(last.id)
            });
        ensure(has_cause, "A3", &[node_index], || {
            format!(
                "n{node_index} deletes the history through v2 index {through}, although its disk \
                 has not been short of space or corrupt since {}",
                storage.evictable_through
            )
        })
    }
}

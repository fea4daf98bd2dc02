//! The scrub's checks of history: the presence and length of each slice, and its contents.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::store::{SliceId, SliceInfo};
use quorate_core::wal::{Files as _, WalError, slice};

use crate::history::{self, index};
use crate::shared::Shared;
use crate::values::Values;

/// Locating a value counts as this many bytes, since it may read part of a value file's list.
const LOOKUP_BYTES: u64 = 256;

/// The state of the checkpoint's slice files at the last listing.
#[derive(Default)]
pub(super) struct SliceListing {
    /// The length of each file, which the checkpoint does not record. `None` if it was missing.
    lengths: BTreeMap<SliceId, Option<u64>>,
    /// The slices without an index that were queued for a rebuild. If that fails, the next listing
    /// must not have them read again.
    unindexed: BTreeSet<SliceId>,
}

impl SliceListing {
    /// Records the lengths of the slices that have closed since the last call.
    pub(super) fn add_new(&mut self, shared: &Shared, slices: &[Arc<SliceInfo>]) {
        let newest = self.lengths.keys().next_back().copied();
        for info in &slices[slices.partition_point(|it| Some(it.id) <= newest)..] {
            let length = shared.history.directory.len(&slice::file_name(info.id));
            self.lengths.insert(info.id, length.ok());
        }
    }

    /// Marks the slices as lost whose files have disappeared. Those with a new length or without an
    /// index are verified next.
    pub(super) fn check(&mut self, shared: &Shared, slices: &[Arc<SliceInfo>]) {
        let files = &shared.history.directory;
        let Ok(names) = shared.layout.disk().names(files.path()) else {
            return;
        };
        let exists = |name: &String| names.binary_search(name).is_ok();
        let may_index = !shared.history.is_low_on_space.load(Ordering::Relaxed);
        let before = std::mem::take(self);
        for id in slices.iter().map(|info| info.id) {
            let name = slice::file_name(id);
            let length = files.len(&name).ok();
            self.lengths.insert(id, length);
            if exists(&history::lost_marker(&name)) {
                continue;
            }
            if !exists(&name) {
                let is_new = history::mark_lost(files, id, "its file is missing").unwrap_or(false);
                shared.metrics().files.lost_slices.inc_by(is_new.into());
                continue;
            }
            let needs_index = may_index && !exists(&index::file_name(id));
            self.unindexed.extend(needs_index.then_some(id));
            let has_changed = before.lengths.get(&id).is_some_and(|it| *it != length);
            if has_changed || needs_index && !before.unindexed.contains(&id) {
                shared.history.request_scrub(id);
            }
        }
    }
}

/// Verifies a slice, its index and that its values exist. Returns about how much it has read.
pub(super) fn verify_slice(shared: &Shared, values: &Values, id: SliceId) -> u64 {
    let files = &shared.history.directory;
    // The slice is already known to be lost, or was deleted for disk space.
    if history::is_marked(files, id) {
        return 0;
    }
    for name in [slice::file_name(id), index::file_name(id)] {
        files.disk().evict_from_cache(&files.path().join(name));
    }
    let (mut references, mut bytes) = (Vec::new(), index::file_bytes(files, id));
    let visit = |record: &[u8]| {
        history::add_references(&mut references, record);
        bytes += record.len() as u64;
    };
    match index::Built::read(files, id, visit) {
        Ok(index) => {
            let order = values.disk_order(&references).unwrap_or_default();
            // A value is missing, so ask the next garbage collection to repair history.
            if order.iter().any(|(location, _)| location.is_none()) {
                values.suspect_history();
            }
            shared.history.repair_index(id, &index);
            bytes + references.len() as u64 * LOOKUP_BYTES
        }
        Err(error) => {
            if matches!(error, WalError::Damaged { .. }) {
                values.suspect_history();
            }
            0
        }
    }
}

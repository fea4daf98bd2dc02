//! Tracks which history each member has given up, so that other checkers excuse the consequences
//! only at that member, and only while they last.

use quorate_core::V2Index;
use quorate_core::store::{Command, Operation, Settings, Store};

use crate::check::{Checks, Machine};

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct LostHistory {
    /// It has evicted or lost events through this index.
    pub(in crate::check) dropped_through: V2Index,
    /// The last index at which its open slice had lost values, or that of a snapshot's sender.
    open_slice_lost_at: Option<V2Index>,
    /// Whether it has lost a cold value. Alone, it then closes the open slice too.
    pub(in crate::check) lacks_values: bool,
    /// The settings during those times, which it repeats in order to close the slice.
    settings: Vec<Settings>,
}

impl LostHistory {
    pub(in crate::check) fn on_evicted(&mut self, through: V2Index) {
        self.dropped_through = self.dropped_through.max(through);
    }

    pub(in crate::check) fn observe(&mut self, store: &Store) {
        if store.lost_slice().is_some() {
            self.open_slice_lost_at = self.open_slice_lost_at.max(Some(store.revision()));
        }
        let may_close = store.lost_slice().is_some() || self.lacks_values;
        if may_close && !self.settings.contains(store.settings()) {
            self.settings.push(store.settings().clone());
        }
        // That slice is dropped in full, however far it has grown until it closed.
        if let Some(at) = self.open_slice_lost_at {
            let closed = store
                .slices()
                .find(|it| it.id.revision <= at && at <= it.last_index);
            self.on_evicted(closed.map_or(at, |it| it.last_index));
        }
    }

    /// Whether the history of `store` still includes a slice that had lost values.
    pub(in crate::check) fn has_lost_slice(&self, store: &Store) -> bool {
        let first = store.slices().next().map(|it| it.id.revision);
        store.lost_slice().is_some() || first.is_some() && first <= self.open_slice_lost_at
    }
}

/// A snapshot passes on the gaps in its sender's history, and the lack of a state hash.
pub(in crate::check) fn inherit(machines: &mut [Machine], node_index: usize, snapshot: &Store) {
    let latest = machines
        .iter()
        .filter_map(|it| it.lost.open_slice_lost_at)
        .max();
    // The slice of the newest v3 revision stays after its v2 events have expired. The v2 indexes
    // then do not show whether the sender has evicted it.
    let newest = snapshot.revision();
    let is_pinned_slice_evicted =
        snapshot.oldest() > newest && machines.iter().any(|it| it.lost.dropped_through >= newest);
    let lost = &mut machines[node_index].lost;
    if snapshot.oldest_available() > snapshot.oldest() || is_pinned_slice_evicted {
        lost.on_evicted(V2Index(snapshot.oldest_available().0 - 1));
    }
    if !snapshot.is_hash_comparable() {
        lost.open_slice_lost_at = latest;
    }
}

impl Checks {
    /// Whether a member may have proposed `command` by itself. It closes a slice with lost values
    /// by changing the size of slices, and changing it back.
    pub(in crate::check) fn may_close_lost_slice(&self, command: &Command) -> bool {
        let Operation::Configure(proposed) = &command.operation else {
            return false;
        };
        let mut seen = self.machines.iter().flat_map(|it| &it.lost.settings);
        seen.any(|it| {
            let slice_bytes = proposed.slice_bytes;
            *proposed
                == Settings {
                    slice_bytes,
                    ..it.clone()
                }
        })
    }
}

//! Keeps space free for the WAL and the tables: evicts history, and schedules table compaction.
//!
//! *Headroom* is the space kept free for the WAL.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;

use super::SpaceLimits;
use crate::ids::V2Index;
use crate::store::{
    Changes, Record, Row, RowKey, SliceId, SliceInfo, Stored, Written, slices_to_evict,
};

/// Slices share their large values with the live keys. If evicting all history would free less than
/// its size divided by this number, it "takes hardly any space of its own".
const FREED_DIVISOR: u64 = 8;

/// A measurement of the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The size of the volume.
    pub total_bytes: u64,
    /// Its free space.
    pub available_bytes: u64,
    /// The size of the tables.
    pub table_bytes: u64,
    /// See [`FullDisk::is_full`](super::FullDisk::is_full).
    pub is_full: bool,
    /// Space that is about to be freed, so that no history need be evicted for it.
    pub garbage_bytes: u64,
}

/// History to delete. The driver first reports `HistoryEvicted`, or the replica would mistake a
/// missing file for lost history. It then calls [`Reclaimer::on_evicted`] for each deleted slice.
#[derive(Clone, Debug)]
pub struct Eviction {
    /// The last v2 index in the slices.
    pub through: V2Index,
    /// The slices, oldest first.
    pub slices: Vec<Arc<SliceInfo>>,
}

impl Eviction {
    fn of(slices: Vec<Arc<SliceInfo>>) -> Option<Self> {
        let through = slices.last()?.last_index;
        Some(Self { through, slices })
    }

    /// The slices at the start of `slices` that an earlier process or a received snapshot has
    /// marked as evicted.
    pub fn marked(slices: &[Arc<SliceInfo>], is_marked: impl Fn(SliceId) -> bool) -> Option<Self> {
        let marked = slices.iter().take_while(|slice| is_marked(slice.id));
        Self::of(marked.cloned().collect())
    }
}

/// Decides what to delete when space is short. The driver consults it before every checkpoint, and
/// periodically in case another program fills the disk.
#[derive(Clone, Debug)]
pub struct Reclaimer {
    limits: SpaceLimits,
    evicted: V2Index,
    is_under_pressure: bool,
    can_compact: bool,
    is_short: bool,
    shortage_bytes: u64,
    pending_bytes: u64,
    headroom_bytes: u64,
    was_short: bool,
    /// The tables were rewritten since the last checkpoint, so they hold no dead rows.
    is_rewritten: bool,
}

impl Reclaimer {
    /// A reclaimer that has evicted nothing.
    #[must_use]
    pub const fn new(limits: SpaceLimits) -> Self {
        Self {
            limits,
            evicted: V2Index::ZERO,
            is_under_pressure: false,
            can_compact: true,
            is_short: false,
            shortage_bytes: 0,
            pending_bytes: 0,
            headroom_bytes: 0,
            was_short: false,
            is_rewritten: false,
        }
    }

    /// Whether a slice is evicted, so that a checkpoint does not write it.
    #[must_use]
    pub fn is_evicted(&self, slice: &SliceInfo) -> bool {
        slice.last_index <= self.evicted
    }

    /// Reports that the driver has deleted a slice.
    pub fn on_evicted(&mut self, slice: &SliceInfo) {
        self.evicted = self.evicted.max(slice.last_index);
    }

    /// Selects the least history to evict so that the headroom, `checkpoint` and a compaction fit.
    /// `stored` are the slices of the previous checkpoint. The new checkpoint's own slices are
    /// evicted last.
    ///
    /// Slices share their values with each other and with the live keys, so `freed_by` gives the
    /// space that evicting a slice frees after the older ones.
    ///
    /// History that takes hardly any space of its own is evicted only if that ends the shortage, or
    /// if the disk is full.
    pub fn make_room(
        &mut self,
        usage: Usage,
        stored: &[Arc<SliceInfo>],
        checkpoint: Option<&Changes>,
        freed_by: &dyn Fn(&SliceInfo) -> u64,
    ) -> Option<Eviction> {
        let closed = checkpoint.iter().flat_map(|changes| &changes.closed);
        let new = closed
            .map(|slice| &slice.info)
            .filter(|slice| !self.is_evicted(slice));
        let new_bytes: u64 = new.clone().map(|slice| slice.bytes).sum();
        let stored = stored.iter().filter(|slice| !self.is_evicted(slice));
        let candidates = stored.chain(new);

        let limits = &self.limits;
        // A full disk has released its reserve, and accepts writes once that fits again.
        let reserve = if usage.is_full {
            limits.reserve_bytes
        } else {
            0
        };
        let headroom = limits.headroom_bytes.min(usage.total_bytes / 4);
        let pending = new_bytes + checkpoint.map_or(0, |changes| self.row_bytes(changes));
        // Below `needed`, the disk is under pressure. `wanted` also leaves space for a compaction.
        let needed = reserve.saturating_add(headroom + pending);
        let wanted = needed.saturating_add(usage.table_bytes.min(limits.compaction_bytes_max));
        let sizes = candidates.clone().map(|slice| freed_by(slice));
        let available = usage.available_bytes.saturating_add(usage.garbage_bytes);
        let mut count = slices_to_evict(sizes.clone(), available, wanted);
        // Keep the history if evicting all of it would neither end the shortage nor free much.
        if count > 0 && !usage.is_full {
            let freed = sizes.clone().fold(0, u64::saturating_add);
            let lost: u64 = candidates.clone().map(|slice| slice.bytes).sum();
            if available.saturating_add(freed) < wanted && freed < lost / FREED_DIVISOR {
                count = 0;
            }
        }
        let free = sizes.take(count).fold(available, u64::saturating_add);
        let eviction = Eviction::of(candidates.take(count).cloned().collect());

        self.is_short = usage.is_full || usage.available_bytes < wanted;
        self.shortage_bytes = wanted.saturating_sub(usage.available_bytes);
        self.pending_bytes = pending;
        self.headroom_bytes = headroom;
        self.was_short |= usage.available_bytes < wanted;
        self.can_compact = free >= wanted;
        self.is_under_pressure = usage.is_full || free < needed;
        eviction
    }

    fn row_bytes(&self, changes: &Changes) -> u64 {
        let events = changes.history.iter().map(Record::resident_bytes);
        let mut bytes: usize = events.sum();
        for (key, row) in changes.rows.iter() {
            if let RowKey::Key(name) | RowKey::Tombstone(name) | RowKey::Directory(name) = key {
                bytes += name.len();
            }
            if let Some(Written::Row(Row::Key(key))) = row {
                bytes += key.value.len();
            } else if let Some(Written::Key(record)) = row {
                // The key's value is stored even if the record's slice is evicted.
                bytes += record.event().node.value.as_ref().map_or(0, Stored::len);
            } else if let Some(Written::Row(Row::Answer(answer))) = row
                && let Ok(Some(event)) = &answer.outcome
            {
                // A response that is cached for retries holds a copy of its event.
                bytes += event.payload_bytes();
            }
        }
        bytes as u64 + changes.len() as u64 * self.limits.row_overhead_bytes
    }

    /// Whether the last `make_room` found space short, not counting what it chose to evict.
    #[must_use]
    pub const fn is_short(&self) -> bool {
        self.is_short
    }

    /// How much space the last `make_room` found missing, not counting what it chose to evict.
    #[must_use]
    pub const fn shortage_bytes(&self) -> u64 {
        self.shortage_bytes
    }

    /// Whether the checkpoint given to the last `make_room` must wait for space that is being
    /// freed. Evicted history and garbage count as free, but their values leave the disk only with
    /// a collection.
    ///
    /// While one runs, the headroom may therefore consist of garbage alone. The checkpoint must
    /// then leave half of the headroom really free, which the WAL may fill before the next one.
    #[must_use]
    pub const fn delays_checkpoint(&self, available_bytes: u64, is_collecting: bool) -> bool {
        let log_bytes = if is_collecting {
            self.headroom_bytes / 2
        } else {
            0
        };
        available_bytes.saturating_sub(log_bytes) < self.pending_bytes
    }

    /// Whether space is short even without history. The driver reports changes as `DiskPressure`.
    #[must_use]
    pub const fn is_under_pressure(&self) -> bool {
        self.is_under_pressure
    }

    /// Whether background compaction should be paused, given whether it is now. It pauses under
    /// pressure, and resumes only once a compaction fits.
    #[must_use]
    pub const fn pauses_compaction(&self, is_paused: bool) -> bool {
        self.is_under_pressure || is_paused && !self.can_compact
    }

    /// Reports a successful checkpoint, which may have left dead rows.
    pub const fn on_checkpoint(&mut self) {
        self.is_rewritten = false;
    }

    /// Whether to rewrite the tables now: space is short, a copy of the `live_bytes` of current
    /// rows fits, and the dead rows exceed them, or a quarter of them under pressure. `measure`
    /// is called only if space is short.
    pub fn should_rewrite(
        &mut self,
        live_bytes: u64,
        measure: impl FnOnce() -> Option<Usage>,
    ) -> bool {
        if self.is_rewritten {
            return false;
        }
        let was_short = mem::take(&mut self.was_short);
        if !was_short && !self.is_under_pressure {
            return false;
        }
        let tolerated = match self.is_under_pressure {
            true => live_bytes / 4,
            false => live_bytes,
        };
        self.is_rewritten = measure().is_some_and(|usage| {
            usage.available_bytes > live_bytes
                && usage.table_bytes > live_bytes + tolerated + self.limits.dead_bytes_min
        });
        self.is_rewritten
    }
}

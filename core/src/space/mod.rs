//! The disk-space policy of one member. None of it changes replicated state.
//!
//! As a disk fills up, the [`Reclaimer`] first evicts history, then reports pressure and has the
//! tables rewritten. If an allocation fails all the same, [`FullDisk`] releases the reserve, and
//! the member refuses new data. [`QuotaAlarm`] reports on the limit for live data. While space is
//! plentiful, [`MergePolicy`] and [`CollectionPolicy`] use some of it to write less.

mod alarm;
mod full_disk;
mod merge;
mod reclaim;
mod values;

pub use alarm::QuotaAlarm;
pub use full_disk::FullDisk;
pub use merge::MergePolicy;
pub(crate) use merge::scaled_checkpoint_bytes;
pub use reclaim::{Eviction, Reclaimer, Usage};
pub use values::{Collection, CollectionPolicy, ValueFile, ValueUsage};

use crate::config::Config;
use crate::wal::WalLimits;

/// The thresholds of the policy, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceLimits {
    /// The size of the reserve file, which is released when the disk is full.
    pub reserve_bytes: u64,
    /// Kept free so that the WAL can grow until the next checkpoint has finished. A quarter of the
    /// volume is kept instead, if that is less.
    pub headroom_bytes: u64,
    /// Space is also kept free for a copy of the tables, but no more than this.
    pub compaction_bytes_max: u64,
    /// Dead rows up to this size never cause a rewrite of the tables.
    pub dead_bytes_min: u64,
    /// The assumed size of a table row besides its values.
    pub row_overhead_bytes: u64,
}

impl SpaceLimits {
    /// The limits that production uses with these settings.
    #[must_use]
    pub const fn new(config: &Config, wal: &WalLimits, reserve_bytes: u64) -> Self {
        let checkpoint_bytes = config.checkpoint_bytes as u64;
        let per_checkpoint = wal.segment_bytes.saturating_add(checkpoint_bytes);
        Self {
            reserve_bytes,
            headroom_bytes: per_checkpoint.saturating_mul(2),
            compaction_bytes_max: 512 << 20,
            dead_bytes_min: wal.segment_bytes / 4,
            row_overhead_bytes: 64,
        }
    }
}

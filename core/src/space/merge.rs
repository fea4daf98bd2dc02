//! Trades disk space for fewer writes, by merging the tables rarely and all at once. Each
//! checkpoint adds files to them.
//!
//! The tables are only ever scanned, so dead rows and unmerged checkpoints cost space but slow down
//! no request. Continuous compaction rewrites each changed row about three times. Waiting until
//! half of the rows are dead rewrites it about once. The number of unmerged checkpoints is limited
//! too, so the saving shrinks as a store grows beyond 48 checkpoints. Checkpoints may therefore
//! grow with the store.

use super::Usage;
use crate::config::Config;

/// Merges are deferred only while the live data is within these bounds, in multiples of the size of
/// a checkpoint. With checkpoints of 16 MiB, that is 64 MiB to 2.5 GiB, or to 10 GiB if they grow
/// with the store. Continuous compaction of a smaller store is as cheap. During one merge of a
/// larger store, too many checkpoints would accumulate.
const LIVE_MIN: u64 = 4;
const LIVE_MAX: u64 = 160;

/// The free space that deferring needs besides two copies of the tables, in multiples of
/// `Config::checkpoint_bytes`.
const SPARE: u64 = 64;

/// A merge needs at least the minimum number of unmerged checkpoints, and is due at the maximum.
const UNMERGED_MIN: usize = 4;
const UNMERGED_MAX: usize = 48;

/// Checkpoints that have added less than 1/8 to the tables are not worth a merge.
const GROWTH_DIVISOR: u64 = 8;

/// A scaled checkpoint is 1/32 of the store, but at most `SCALE_MAX` times the configured size. By
/// default, that maximum is a quarter of the log that may wait for a checkpoint.
const STORE_DIVISOR: u64 = 32;
const SCALE_MAX: u64 = 4;

/// How many bytes of applied log trigger a checkpoint of a store with `row_bytes` of rows: at least
/// `base_bytes`.
pub(crate) fn scaled_checkpoint_bytes(base_bytes: u64, row_bytes: u64) -> u64 {
    (row_bytes / STORE_DIVISOR).clamp(base_bytes, base_bytes.saturating_mul(SCALE_MAX))
}

/// Decides between continuous compaction and deferred merges, and when to merge.
#[derive(Clone, Debug)]
pub struct MergePolicy {
    checkpoint_bytes: u64,
    scales_checkpoints: bool,
    is_deferring: bool,
    has_failed: bool,
    merged_bytes: u64,
    /// Whether continuous compaction is on for now, because many small checkpoints have accumulated
    /// that are not worth a merge.
    is_absorbing: bool,
}

impl MergePolicy {
    /// Begins with continuous compaction.
    #[must_use]
    pub const fn new(config: &Config) -> Self {
        Self {
            checkpoint_bytes: config.checkpoint_bytes as u64,
            scales_checkpoints: false,
            is_deferring: false,
            has_failed: false,
            merged_bytes: 0,
            is_absorbing: false,
        }
    }

    /// Sets whether checkpoints grow with the store, as in
    /// [`Policy::scales_checkpoints`](crate::Policy::scales_checkpoints).
    #[must_use]
    pub const fn with_scaled_checkpoints(mut self, is_scaled: bool) -> Self {
        self.scales_checkpoints = is_scaled;
        self
    }

    /// Chooses the mode for `live_bytes` of current rows. The limits for starting to defer are 25%
    /// stricter than those for continuing, because each change reopens the tables.
    pub fn update(&mut self, usage: Usage, live_bytes: u64) {
        let margin = |it: u64| if self.is_deferring { 0 } else { it / 4 };
        let with_margin = |it: u64| it.saturating_add(margin(it));
        let checkpoints = |count| self.checkpoint_bytes.saturating_mul(count);
        let needed = (usage.table_bytes.saturating_mul(2)).saturating_add(checkpoints(SPARE));
        let checkpoint_bytes = match self.scales_checkpoints {
            true => scaled_checkpoint_bytes(self.checkpoint_bytes, live_bytes),
            false => self.checkpoint_bytes,
        };
        self.is_deferring = !self.has_failed
            && !usage.is_full
            && live_bytes >= with_margin(checkpoints(LIVE_MIN))
            && with_margin(live_bytes) <= checkpoint_bytes.saturating_mul(LIVE_MAX)
            && usage.available_bytes >= with_margin(needed);
    }

    /// Notes the tables' size and their `unmerged` checkpoints, while no merge is running. An idle
    /// member's timer makes small checkpoints, which must not cause a rewrite of all rows.
    pub const fn observe(&mut self, table_bytes: u64, unmerged: usize) {
        if unmerged <= UNMERGED_MIN {
            (self.merged_bytes, self.is_absorbing) = (table_bytes, false);
        } else if unmerged >= UNMERGED_MAX {
            let growth = table_bytes.saturating_sub(self.merged_bytes);
            self.is_absorbing |= growth < self.merged_bytes / GROWTH_DIVISOR;
        }
    }

    /// Whether continuous compaction is to be off.
    #[must_use]
    pub const fn is_deferring(&self) -> bool {
        self.is_deferring && !self.is_absorbing
    }

    /// Whether to merge tables of `table_bytes`, which include `unmerged` checkpoints.
    #[must_use]
    pub const fn is_due(&self, table_bytes: u64, live_bytes: u64, unmerged: usize) -> bool {
        let is_half_dead = table_bytes / 2 > live_bytes && unmerged >= UNMERGED_MIN;
        self.is_deferring() && (is_half_dead || unmerged >= UNMERGED_MAX)
    }

    /// Reports a failed merge. Continuous compaction takes over permanently, since it needs less
    /// space.
    pub const fn on_failure(&mut self) {
        (self.is_deferring, self.has_failed) = (false, true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn defers(policy: &mut MergePolicy, live: u64, available: u64) -> bool {
        let usage = Usage {
            table_bytes: live * MIB,
            available_bytes: available * MIB,
            ..Usage::default()
        };
        policy.update(usage, live * MIB);
        policy.is_deferring()
    }

    #[test]
    fn merges_are_deferred_only_for_medium_stores_on_large_disks() {
        let mut policy = MergePolicy::new(&Config::default());
        for (live, available, expected) in [
            (70, 9000, false),
            (80, 9000, true),
            (70, 9000, true),
            (2500, 9000, true),
            (2600, 9000, false),
            (2500, 9000, false),
            (1000, 3500, false),
            (1000, 4000, true),
            (1000, 3500, true),
            (1000, 3000, false),
            (1000, 9000, true),
        ] {
            let found = defers(&mut policy, live, available);
            assert_eq!(found, expected, "{live} MiB with {available} MiB free");
        }
        assert!(policy.is_due(202, 100, 4) && policy.is_due(100, 100, 48));
        assert!(!policy.is_due(199, 100, 47) && !policy.is_due(900, 100, 3));
        policy.on_failure();
        assert!(!defers(&mut policy, 1000, 9000) && !policy.is_due(900, 100, 48));
    }

    #[test]
    fn scaled_checkpoints_let_a_store_of_the_default_quota_defer_merges() {
        let mut policy = MergePolicy::new(&Config::default()).with_scaled_checkpoints(true);
        assert!(defers(&mut policy, 8192, 50_000));
        assert!(!defers(&mut policy, 11_000, 50_000));
    }

    #[test]
    fn small_checkpoints_are_compacted_without_a_merge() {
        let mut policy = MergePolicy::new(&Config::default());
        assert!(defers(&mut policy, 1000, 9000));
        policy.observe(1000, 0);
        policy.observe(1001, 48);
        assert!(!policy.is_deferring() && !policy.is_due(1001, 1000, 48));
        policy.observe(1001, 0);
        assert!(policy.is_deferring());
        policy.observe(1700, 48);
        assert!(policy.is_due(1700, 1000, 48));
    }
}

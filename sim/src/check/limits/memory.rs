//! The sizes that a member's log and caches may have in its memory, by the rules in
//! `docs/limits.md`. Checks that read them from the replica would accept any wrong plan.

use quorate_core::store::Store;
use quorate_core::{Config, Policy, Replica};

use crate::check::{Checks, to_usize};

/// Sizes shrink in sixteenths.
const PARTS: u64 = 16;

/// The memory of a key beyond what the quota counts for it.
const KEY_EXTRA_BYTES: u64 = 96;

/// They change with the policy, after a checkpoint, and with a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::check) struct Sizes {
    pub log_bytes: usize,
    /// The least further log while a snapshot is sent.
    pub snapshot_log_bytes: usize,
    /// The most log that a checkpoint may wait for.
    pub checkpoint_bytes: usize,
    pub backlog_bytes: Option<usize>,
    pub view_bytes: u64,
}

impl Sizes {
    pub(in crate::check) fn new(config: &Config, policy: &Policy, store: &Store) -> Self {
        let data_bytes = store.live_bytes() + store.key_count() as u64 * KEY_EXTRA_BYTES;
        let parts = policy.memory.map_or(PARTS, |memory| {
            let taken = memory.reserved_bytes + 2 * data_bytes;
            let room = (memory.total_bytes / 5 * 4).saturating_sub(taken);
            let part_bytes = memory.full_room_bytes / PARTS;
            (room.max(memory.total_bytes / 8) / part_bytes).clamp(1, PARTS)
        });
        let share = |full: usize, parts: u64| {
            let bytes = (full as u128 * u128::from(parts)).div_ceil(PARTS.into());
            usize::try_from(bytes).expect("a share is no larger than the whole")
        };
        let has_fixed_log = policy.memory.is_some_and(|it| it.has_fixed_log);
        let log_parts = if has_fixed_log { PARTS } else { parts };
        let checkpoint_bytes = match policy.scales_checkpoints {
            true => share(4 * config.checkpoint_bytes, parts),
            false => config.checkpoint_bytes,
        };
        let backlog = |full| share(full, parts).max(4 * checkpoint_bytes).min(full);
        Self {
            log_bytes: share(config.log_bytes_max, log_parts),
            snapshot_log_bytes: share(config.log_bytes_max, log_parts.max(PARTS / 2)),
            checkpoint_bytes,
            backlog_bytes: policy.checkpoint_backlog_max.map(backlog),
            view_bytes: share(to_usize(policy.thresholds.view_bytes_max), parts) as u64,
        }
    }
}

impl Checks {
    /// The sizes that are in force. A member that has not taken a step has none recorded yet.
    pub(in crate::check) fn sizes(&self, node_index: usize, replica: &Replica) -> Sizes {
        let first = || Sizes::new(&self.config, replica.policy(), replica.store());
        self.records[node_index].sizes.unwrap_or_else(first)
    }
}

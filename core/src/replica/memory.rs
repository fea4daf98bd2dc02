//! Divides a member's memory: derives the sizes of its log and caches from what its data leaves.
//!
//! The allocator, the process, the clients and two copies of the data come first. The second copy
//! is a received snapshot, the log that a leader keeps while it sends one, the keys of an old
//! revision, or the writes beside the checkpoint of a large delete. The rest is the *room*. While
//! that is less than the log and the caches can take at their full sizes, all of them shrink by the
//! same factor.
//!
//! The plan is made again after each checkpoint, which is also when the log is trimmed.

use serde::{Deserialize, Serialize};

use super::{Policy, Replica};
use crate::config::Config;
use crate::space::scaled_checkpoint_bytes;

/// The memory of a member without data or clients, with the pages of its program.
const PROCESS_BYTES: u64 = 48 << 20;

/// The memory of the log and the caches under load, at their smallest sizes.
const WORKING_BYTES: u64 = 48 << 20;

/// The memory that the log and the caches can take at their full sizes. It is over twice their sum,
/// because a tiny change takes about four times the bytes that it counts for.
const FULL_ROOM_BYTES: u64 = 2 << 30;

/// Sizes shrink in sixteenths. Below one, checkpoints would take much of the disk's time.
const SHARES: usize = 16;

/// A transfer of history takes long even for a small store, and begins again if the log runs out.
/// So that log keeps half of its size, and the writes beside it slow down to as little as a quarter
/// of their usual rates, which makes it last as long.
const SNAPSHOT_LOG_SHARES_MIN: usize = 8;
const CATCH_UP_RATE_SHARES_MIN: usize = 4;

/// Deleted data needs no second copy, so the backlog's limit grows by this fraction of it while the
/// delete is saved. Paced writes can reach twice the limit, and tiny ones take four times their
/// size in memory.
const DELETED_DIVISOR: u64 = 8;

/// A watch that reads slowly keeps its slice loaded, and must not hold up all others.
const COLD_SLICES_MIN: usize = 2;

/// The memory that a member may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryLimit {
    /// For the whole process.
    pub total_bytes: u64,
    /// The part for the clients and the process itself.
    pub reserved_bytes: u64,
    /// The room from which on nothing shrinks. The simulator lowers it.
    pub full_room_bytes: u64,
    /// Whether the operator has chosen [`Config::log_bytes_max`], so that it does not shrink.
    pub has_fixed_log: bool,
    /// Writes may not grow [`Store::memory_bytes`](crate::store::Store::memory_bytes) beyond this.
    #[serde(default)]
    pub data_bytes_max: Option<u64>,
    /// Large values leave memory while they and the rest of the data take more than this.
    #[serde(default)]
    pub cache_bytes_max: Option<u64>,
}

/// The sizes that are in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    /// In place of [`Config::log_bytes_max`].
    pub log_bytes: usize,
    /// While a snapshot is sent, the log may grow by this much, or by the store's size if that is
    /// more.
    pub snapshot_log_bytes: usize,
    /// The log that triggers a checkpoint is at most this.
    pub checkpoint_bytes_max: usize,
    /// In place of [`Policy::checkpoint_backlog_max`].
    pub checkpoint_backlog_max: Option<usize>,
    /// In place of [`Config::cold_slices_max`].
    pub cold_slices: usize,
    /// In place of [`Thresholds::view_bytes_max`](crate::Thresholds::view_bytes_max).
    pub view_bytes: u64,
    catch_up_rate: u64,
    shares: usize,
    /// The memory of the data that the plan is for, and that of the recently deleted data.
    data_bytes: u64,
    deleted_bytes: u64,
}

/// With this eighth, values of 2 KiB or more reach the quota before the limit of the memory.
const fn memory_for(quota_bytes: u64) -> u64 {
    quota_bytes.saturating_add(quota_bytes / 8)
}

impl MemoryLimit {
    /// A limit of `total_bytes`, of which clients have a budget of `client_bytes`.
    #[must_use]
    pub const fn new(total_bytes: u64, client_bytes: u64) -> Self {
        Self {
            total_bytes,
            reserved_bytes: client_bytes.saturating_add(PROCESS_BYTES),
            full_room_bytes: FULL_ROOM_BYTES,
            has_fixed_log: false,
            data_bytes_max: None,
            cache_bytes_max: None,
        }
    }

    /// Limits the data to what fits beside a second copy, for which a quota of `fitting_bytes`
    /// leaves room.
    #[must_use]
    pub const fn holding(self, fitting_bytes: u64) -> Self {
        Self {
            data_bytes_max: Some(memory_for(fitting_bytes)),
            cache_bytes_max: Some(memory_for(fitting_bytes)),
            ..self
        }
    }

    /// Lets a quota that was chosen use the room of the second copy too, but no more.
    #[must_use]
    pub fn allowing(self, quota_bytes: u64) -> Self {
        let chosen = memory_for(quota_bytes).min(self.copies_bytes());
        Self {
            data_bytes_max: self.data_bytes_max.map(|bytes| bytes.max(chosen)),
            ..self
        }
    }

    /// The most that all copies of the data can take together.
    const fn copies_bytes(self) -> u64 {
        (self.total_bytes / 5 * 4).saturating_sub(PROCESS_BYTES + WORKING_BYTES)
    }

    /// The cold values that one response may load, beside a store of `live_bytes`.
    ///
    /// A store that fits in the cache can be read at once. Its values are cold only after a start,
    /// so a read that the client budget refuses succeeds later. A larger store stays cold, and its
    /// limit must be one that the budget grants: half of it, since the keys need memory too.
    fn loaded_bytes_max(self, live_bytes: u64) -> Option<u64> {
        let data_bytes_max = self.data_bytes_max?;
        let client_bytes = self.reserved_bytes.saturating_sub(PROCESS_BYTES);
        Some(match self.cache_bytes_max {
            Some(cache_bytes) if live_bytes > cache_bytes => data_bytes_max.min(client_bytes / 2),
            Some(_) | None => data_bytes_max,
        })
    }

    /// The sixteenths of their full sizes that the log and the caches get beside this much data.
    fn shares(self, data_bytes: u64) -> usize {
        // A fifth is lost to the allocator.
        let usable = (self.total_bytes / 5 * 4).saturating_sub(self.reserved_bytes);
        // The default quota leaves no room by this sum. But a full client budget and a snapshot
        // rarely come together, and a large store needs large checkpoints.
        let room = usable
            .saturating_sub(2 * data_bytes)
            .max(self.total_bytes / 8);
        let shares = room / (self.full_room_bytes / SHARES as u64).max(1);
        usize::try_from(shares).map_or(SHARES, |it| it.clamp(1, SHARES))
    }
}

impl MemoryPlan {
    /// The plan for keys and values that take `data_bytes` of memory, after a delete of
    /// `deleted_bytes`.
    pub(super) fn new(
        config: &Config,
        policy: &Policy,
        data_bytes: u64,
        deleted_bytes: u64,
    ) -> Self {
        let shares = policy.memory.map_or(SHARES, |it| it.shares(data_bytes));
        let has_fixed_log = policy.memory.is_some_and(|it| it.has_fixed_log);
        let log_shares = if has_fixed_log { SHARES } else { shares };
        let log_bytes = shrink(config.log_bytes_max, log_shares);
        let snapshot_log_bytes = shrink(
            config.log_bytes_max,
            log_shares.max(SNAPSHOT_LOG_SHARES_MIN),
        );
        let full_rate = usize::try_from(policy.thresholds.catch_up_rate_max).unwrap_or(usize::MAX);
        let catch_up_rate = shrink(full_rate, log_shares.max(CATCH_UP_RATE_SHARES_MIN)) as u64;
        let shrink = |full| shrink(full, shares);
        let checkpoint_bytes_max = if policy.scales_checkpoints {
            let largest = scaled_checkpoint_bytes(config.checkpoint_bytes as u64, u64::MAX);
            shrink(usize::try_from(largest).unwrap_or(usize::MAX))
        } else {
            config.checkpoint_bytes
        };
        // Writes must not be throttled while a checkpoint takes its usual time.
        let backlog_min = checkpoint_bytes_max.saturating_mul(4);
        let second_copy =
            (policy.memory).map_or(0, |it| it.copies_bytes().saturating_sub(data_bytes));
        let extra = deleted_bytes.min(second_copy) / DELETED_DIVISOR;
        let extra = usize::try_from(extra).unwrap_or(usize::MAX);
        let backlog = |full| {
            shrink(full)
                .max(backlog_min)
                .saturating_add(extra)
                .min(full)
        };
        let view_bytes = usize::try_from(policy.thresholds.view_bytes_max).unwrap_or(usize::MAX);
        let cold_slices = shrink(config.cold_slices_max).max(COLD_SLICES_MIN);
        Self {
            log_bytes,
            snapshot_log_bytes,
            catch_up_rate,
            checkpoint_bytes_max,
            checkpoint_backlog_max: policy.checkpoint_backlog_max.map(backlog),
            cold_slices: cold_slices.min(config.cold_slices_max),
            view_bytes: shrink(view_bytes) as u64,
            shares,
            data_bytes,
            deleted_bytes,
        }
    }

    /// The size for a cache of the driver that has `full_bytes` when memory is plentiful.
    #[must_use]
    pub const fn cache_bytes(&self, full_bytes: usize) -> usize {
        shrink(full_bytes, self.shares)
    }
}

impl Replica {
    /// The sizes of the log and the caches.
    #[must_use]
    pub const fn memory_plan(&self) -> &MemoryPlan {
        &self.memory
    }

    /// An estimate of the least memory in which this member survives heavy writes and, unless it is
    /// alone, a snapshot transfer. It leaves out the client budget.
    #[must_use]
    pub fn memory_needed(&self) -> u64 {
        let copies = self.membership().members().len().clamp(1, 2) as u64;
        PROCESS_BYTES + WORKING_BYTES + copies * self.store.memory_bytes()
    }

    fn data_bytes(&self) -> u64 {
        self.store.memory_bytes() + self.store.cached_bytes()
    }

    /// Raises the backlog's limit as far as the data has shrunk since the plan was made.
    pub(super) fn plan_for_deletes(&mut self) {
        let planned = self.memory.data_bytes;
        let deleted = planned.saturating_sub(self.data_bytes());
        if deleted > self.memory.deleted_bytes {
            self.memory = MemoryPlan::new(&self.config, &self.policy, planned, deleted);
        }
    }

    pub(super) fn plan_memory(&mut self) {
        // The writes beside one checkpoint make up the next. If the limit fell back at once, they
        // could exceed it, and stop all further writes.
        let deleted = self.memory.deleted_bytes / 2;
        self.memory = MemoryPlan::new(&self.config, &self.policy, self.data_bytes(), deleted);
        self.raft
            .set_log_limits(self.memory.log_bytes, self.memory.snapshot_log_bytes);
        self.raft.thresholds.catch_up_rate_max = self.memory.catch_up_rate;
        self.raft.thresholds = self.raft.thresholds.usable();
        self.schedule.limit_to(self.memory.checkpoint_bytes_max);
        self.watches.set_cold_slices_max(self.memory.cold_slices);
        self.store.thresholds.view_bytes_max = self.memory.view_bytes;
        let live_bytes = self.store.live_bytes();
        let loaded = (self.policy.memory).and_then(|it| it.loaded_bytes_max(live_bytes));
        let limit = self.policy.thresholds.loaded_bytes_max;
        self.store.thresholds.loaded_bytes_max = loaded.map_or(limit, |it| it.min(limit));
    }
}

const fn shrink(full: usize, shares: usize) -> usize {
    // In two parts, so that it cannot overflow.
    full / SHARES * shares + (full % SHARES * shares).div_ceil(SHARES)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The log, the largest checkpoint, its backlog and the views. All sizes are in MiB.
    fn sizes(memory: u64, data: u64, has_flags: bool) -> [usize; 4] {
        sizes_after_delete(memory, data, 0, has_flags)
    }

    fn sizes_after_delete(memory: u64, data: u64, deleted: u64, has_flags: bool) -> [usize; 4] {
        let config = Config::default();
        let mut policy = Policy::production(&config, 0);
        let mut limit = MemoryLimit::new(memory << 20, (memory / 4) << 20);
        limit.has_fixed_log = has_flags;
        policy.memory = Some(limit);
        policy.scales_checkpoints = !has_flags;
        let plan = MemoryPlan::new(&config, &policy, data << 20, deleted << 20);
        let backlog = plan.checkpoint_backlog_max.unwrap();
        let views = plan.view_bytes.try_into().unwrap();
        [plan.log_bytes, plan.checkpoint_bytes_max, backlog, views].map(|it| it >> 20)
    }

    #[test]
    fn sizes_shrink_with_the_memory_and_as_data_grows() {
        assert_eq!(sizes(16_384, 6_000, false), [128, 64, 256, 128]);
        assert_eq!(sizes(4096, 0, false), [128, 64, 256, 128]);
        assert_eq!(sizes(4096, 550, false), [64, 32, 128, 64]);
        assert_eq!(sizes(4096, 1228, false), [32, 16, 64, 32]);
        assert_eq!(sizes(512, 150, false), [8, 4, 16, 8]);
        assert_eq!(sizes(0, 150, false), [8, 4, 16, 8]);
    }

    #[test]
    fn a_delete_raises_the_backlog_as_far_as_a_second_copy_would_fit() {
        assert_eq!(sizes_after_delete(512, 150, 80, false), [8, 4, 26, 8]);
        assert_eq!(sizes_after_delete(512, 300, 300, false), [8, 4, 17, 8]);
        assert_eq!(sizes_after_delete(16_384, 6_000, 6_000, false)[2], 256);
    }

    #[test]
    fn sizes_that_the_operator_has_chosen_stay() {
        assert_eq!(sizes(512, 150, true), [128, 16, 64, 8]);
    }
}

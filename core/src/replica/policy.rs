//! Member-local resource policies.
//!
//! None of them changes what an entry does, so members with different policies stay consistent.

use core::num::NonZeroUsize;

use serde::{Deserialize, Serialize};

use super::{AutoCompaction, MemoryLimit, Replica};
use crate::config::Config;
use crate::ids::RequestId;
use crate::protocol::RequestError;
use crate::raft::Throttle;
use crate::store::{Command, Refusal, StoreError};
use crate::thresholds::Thresholds;
use crate::time::Instant;
use crate::work;

/// A follower with a full disk accepts new data up to 1/8 of its reserved space. The data
/// is stored in the WAL, the tables and history, and votes, deletes and compaction need the
/// remaining space.
const RESERVE_DIVISOR: u64 = 8;

/// The bytes of log that may wait for a checkpoint: this many, or four checkpoints' worth if that
/// is more.
const CHECKPOINT_BACKLOG_BYTES: usize = 256 << 20;

/// The bytes of committed log that may wait to be applied. Applying them takes a few seconds, which
/// is less than the timeout of a request.
const APPLY_BACKLOG_BYTES: usize = 64 << 20;

/// After a throttle, expiry waits this many heartbeat intervals for the renewals that were refused.
/// Members retry them once per interval.
const RENEWAL_RETRY_HEARTBEATS: u32 = 3;

/// Behavior that a driver opts into. The default enables nothing; [`Replica::builder`] starts from
/// [`production`](Self::production).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Policy {
    /// Writes received by this member may not grow the live data beyond this many bytes.
    pub quota_bytes: Option<u64>,
    /// As the leader, compact v3 history automatically.
    pub auto_compaction: Option<AutoCompaction>,
    /// Large removals are recorded in history in steps of about this many nodes, one step per
    /// [`Input::Deadline`](super::Input::Deadline). Other work is then divided too: see
    /// [`Thresholds::step_work_max`].
    pub removal_step: Option<NonZeroUsize>,
    /// Large events use more watch credit, which the driver must return: see
    /// [`Event::credits`](crate::store::Event::credits).
    pub watch_credit_bytes: Option<NonZeroUsize>,
    /// As the leader of a new cluster, use up v2 indexes 1 and 2 before any client write.
    pub reserve_first_indexes: bool,
    /// A follower whose disk becomes full writes this many more bytes of new data, to reach the
    /// deletes behind them. The driver must have reserved the space.
    pub full_disk_allowance: usize,
    /// While a checkpoint is due or being written, at most about this many bytes of log are applied
    /// beyond the previous one. Then a leader delays new data, and a follower stops acknowledging.
    /// If that lasts, the leader transfers leadership to a member that keeps up. While there are
    /// [reports of progress](super::Input::CheckpointProgress), writes only slow down at the limit,
    /// and may double it. With any limit, a large delete makes a checkpoint due, which frees its
    /// memory.
    pub checkpoint_backlog_max: Option<usize>,
    /// The same limit for the committed log that waits to be applied. If either backlog exceeds its
    /// own limit by a further `apply_backlog_max` bytes, a leader refuses deletes and keepalives.
    #[serde(default)]
    pub apply_backlog_max: Option<usize>,
    /// While this member cannot keep up with a healthy majority, it refuses requests and ends its
    /// watches, but keeps renewing leases: see [`Impairment`](super::Impairment).
    #[serde(default)]
    pub steps_aside: bool,
    /// A v3 transaction is refused if applying it would take more than this much work, which is one
    /// unit per compared key. It is also refused if the total work of this member's writes in
    /// flight would exceed this.
    #[serde(default)]
    pub write_cost_max: Option<u64>,
    /// Checkpoints grow with the store, up to four times [`Config::checkpoint_bytes`], so that a
    /// large store's tables need fewer merges.
    #[serde(default)]
    pub scales_checkpoints: bool,
    /// Leadership moves to the healthy member for which this is highest. Elections ignore it.
    #[serde(default)]
    pub leader_priority: u16,
    /// The sizes at which the member switches to another code path.
    #[serde(default)]
    pub thresholds: Thresholds,
    /// The log and the caches shrink to fit this: see [`Replica::memory_plan`].
    #[serde(default)]
    pub memory: Option<MemoryLimit>,
    /// The live data that fits on this member's disk.
    #[serde(default)]
    pub disk_bytes: Option<u64>,
    /// Whether the lowest `disk_bytes` of the members replaces `quota_bytes` in cluster format 6.
    #[serde(default)]
    pub has_default_quota: bool,
}

impl Policy {
    /// The [`watch_credit_bytes`](Self::watch_credit_bytes) of production.
    pub const WATCH_CREDIT_BYTES: Option<NonZeroUsize> = NonZeroUsize::new(16 << 10);

    /// The policy of a server with `reserve_bytes` of reserved disk space. The operator's quota and
    /// automatic compaction are left to the caller.
    #[must_use]
    pub fn production(config: &Config, reserve_bytes: u64) -> Self {
        let backlog = config.checkpoint_bytes.saturating_mul(4);
        Self {
            // A few milliseconds of work.
            removal_step: NonZeroUsize::new(1024),
            watch_credit_bytes: Self::WATCH_CREDIT_BYTES,
            reserve_first_indexes: true,
            steps_aside: true,
            scales_checkpoints: true,
            write_cost_max: Some(work::WRITE_COST_MAX),
            full_disk_allowance: usize::try_from(reserve_bytes / RESERVE_DIVISOR)
                .unwrap_or(usize::MAX),
            checkpoint_backlog_max: Some(backlog.max(CHECKPOINT_BACKLOG_BYTES)),
            apply_backlog_max: Some(APPLY_BACKLOG_BYTES),
            ..Self::default()
        }
    }

    /// The most [work](Replica::work_done) of one step, or `None` if this policy does not divide
    /// work. Add the work that grows with the size of one request, such as hashing its value, and a
    /// quarter of a unit for each open watch.
    #[must_use]
    pub fn step_work_bound(&self, config: &Config) -> Option<u64> {
        let (rows, limits) = (self.removal_step?.get() as u64, &self.thresholds);
        // Seven activities have a budget: applying, two kinds of reads, delivery for each API,
        // scanning history, and eviction. Each can begin one more operation just before its budget
        // ends. Four more kinds of work come on top: one indivisible part of an entry, recording a
        // removal in history, one scan for a watch that is catching up, and a batch of values for
        // each purpose.
        let entry = rows * (2 * work::ROW + limits.comparisons_per_unit as u64 * work::VISIT)
            + u64::from(config.expiry_batch_max) * 2 * work::ROW;
        let history = (rows + limits.inline_history_units as u64) * work::ROW;
        let scan = (config.watch_scan_max + limits.matched_rows_max) as u64 * work::ROW;
        let values = limits.value_batch_max as u64 * 2 * work::ROW;
        Some(7 * (limits.step_work_max + 8 * work::ROW) + entry + history + scan + values)
    }
}

impl Replica {
    pub(super) fn on_policy(&mut self, mut policy: Policy) {
        policy.thresholds = policy.thresholds.usable();
        self.store.thresholds = policy.thresholds;
        self.raft.thresholds = policy.thresholds;
        self.expiry.holds_max = policy.thresholds.expiry_holds_max;
        self.forwards.bytes_per_timeout = policy.thresholds.forward_bytes_per_timeout;
        self.store.defer_removals(policy.removal_step);
        self.watches.credit_bytes = policy.watch_credit_bytes;
        self.raft
            .set_full_disk_allowance(policy.full_disk_allowance);
        self.schedule.counts_freed = policy.checkpoint_backlog_max.is_some();
        self.policy = policy;
        self.plan_memory();
        if !self.policy.scales_checkpoints {
            // The threshold for an empty store is the configured one.
            self.schedule.scale_to(0);
        }
        self.begin_step();
    }

    /// The policy in force.
    #[must_use]
    pub const fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Whether a slow checkpoint limits the rate of writes.
    #[must_use]
    pub const fn is_paced(&self) -> bool {
        self.raft.checkpoint_rate.is_some()
    }

    /// Whether a checkpoint is slow, and paces writes or will end after the next is due.
    #[must_use]
    pub const fn has_slow_checkpoint(&self) -> bool {
        self.schedule.is_saturated
    }

    /// Adds the next part of a large removal to history.
    pub(super) fn record_backlog(&mut self) {
        self.store
            .work_off_backlog(|store| self.watches.applied(store));
        // History has its own budget, so that entries need not wait for it.
        self.store.work.begin_step(self.step_budget());
    }

    pub(super) const fn on_disk_pressure(&mut self, is_short: bool) {
        self.schedule.set_disk_pressure(is_short);
    }

    /// Throttles writes that arrive faster than this member can apply and checkpoint them, because
    /// they stay in memory and in the WAL until then. New data also waits while a checkpoint waits
    /// for disk space.
    pub(super) fn update_throttle(&mut self, now: Instant) {
        self.plan_for_deletes();
        let limit = self.memory.checkpoint_backlog_max;
        let rate = self
            .schedule
            .write_rate(now, limit, self.raft.accepted_bytes());
        if self.raft.set_checkpoint_rate(now, rate) {
            self.forwards.retry_throttled();
        }
        let excess =
            |bytes: usize, limit: Option<usize>| bytes.saturating_sub(limit.unwrap_or(bytes));
        let unsaved = excess(self.schedule.backlog(), limit.filter(|_| !self.is_paced()));
        let unapplied = excess(self.raft.unapplied_bytes(), self.policy.apply_backlog_max);
        // Paced writes must not use up the margin for deletes and keepalives.
        let in_margin = limit.map_or(0, |it| self.schedule.unpaced_excess(it));
        let throttle = if unsaved.max(unapplied) == 0 && !self.schedule.awaits_space() {
            Throttle::Off
        } else if excess(in_margin.max(unapplied), self.policy.apply_backlog_max) == 0 {
            Throttle::NewData
        } else {
            Throttle::AllWrites
        };
        let before = self
            .raft
            .set_throttle(now, throttle, self.has_slow_checkpoint());
        if before != Throttle::Off && throttle == Throttle::Off && self.raft.is_leader() {
            // The queued writes go first, or new ones could use up the capacity each time.
            self.forwards.retry_throttled();
        }
        if self.throttles_renewals(now) {
            let delay = self.config.heartbeat_interval * RENEWAL_RETRY_HEARTBEATS;
            self.expiry.postpone(now + delay);
        }
    }

    /// Whether the throttle keeps clients from renewing their TTLs, so that none may expire.
    ///
    /// `NewData` lets keepalives pass, but a v2 client may renew a key by writing its value again,
    /// which is new data. So it counts if there are v2 TTLs, with two exceptions. A short throttle
    /// is covered by the margin that clients leave. On full disks expiry must go on, because it
    /// frees space.
    fn throttles_renewals(&self, now: Instant) -> bool {
        let raft = &self.raft;
        match raft.throttle {
            Throttle::Off => false,
            Throttle::NewData => {
                let is_full = raft.is_disk_full() || raft.is_quorum_full();
                self.store.lease_count() > 0 && raft.is_throttle_lasting(now) && !is_full
            }
            Throttle::AllWrites => true,
        }
    }

    /// The live data at which this member refuses growth: its quota, or less if the memory runs
    /// out before that, as with small keys. That depends on the data, so it shows only once half of
    /// the memory is used.
    #[must_use]
    pub fn quota_bytes(&self) -> Option<u64> {
        let (live, memory) = (self.store.live_bytes(), self.store.memory_bytes());
        let memory_max = self.data_bytes_max().filter(|&max| memory >= max / 2);
        let fitting = memory_max.map(|it| it.saturating_add(live).saturating_sub(memory));
        self.disk_quota_bytes().into_iter().chain(fitting).min()
    }

    /// Checks a write against the quota and the memory, and reserves its growth until it is
    /// answered.
    pub(super) fn reserve_quota(
        &mut self,
        now: Instant,
        request: RequestId,
        command: &Command,
    ) -> Result<(), RequestError> {
        let (quota, memory_max) = (self.disk_quota_bytes(), self.data_bytes_max());
        if quota.is_none() && memory_max.is_none() {
            return Ok(());
        }
        let growth = self.store.growth(command);
        let pending = self.requests.reserved() + growth;
        let needed = self.store.live_bytes() + pending.live;
        let quota = quota.filter(|&quota| growth.live > 0 && needed > quota);
        let memory = self.store.memory_bytes() + pending.memory;
        let memory_max = memory_max.filter(|&max| growth.memory > 0 && memory > max);
        // Clients get one error for both limits, in terms of the live data.
        let fitting = memory_max.map(|max| needed.saturating_sub(memory - max));
        let Some(quota) = quota.or(fitting) else {
            self.requests.reserve(request, growth);
            return Ok(());
        };
        let header = self.header(now);
        let error = StoreError {
            reason: Refusal::QuotaExceeded { needed, quota },
            revision: header.revision,
        };
        Err(RequestError::Store { header, error })
    }
}

//! Applies the operator's options to core's policy, and reports the store's size.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use quorate_core::replica::Reply;
use quorate_core::store::Refusal;
use quorate_core::{Policy, RequestError};
use tracing::warn;

use super::Driver;
use crate::config::Options;
use crate::metrics::gauge;

pub(super) const QUOTA_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The live data may take this fraction of the disk. History and garbage need the rest, and a
/// received snapshot is a second copy.
const DISK_DIVISOR: u64 = 4;

/// `disk_bytes` is the size of the data directory's file system, if that is known.
pub(crate) fn policy(options: &Options, disk_bytes: Option<u64>) -> Policy {
    let mut policy = Policy::production(&options.core, options.reserve_bytes);
    policy.quota_bytes = options.quota_bytes;
    policy.auto_compaction = options.auto_compaction;
    policy.scales_checkpoints = options.scales_checkpoints;
    policy.leader_priority = options.leader_priority;
    policy.has_default_quota =
        options.quota_bytes.is_some() && options.quota_bytes == options.default_quota_bytes;
    policy.memory = options.memory.map(|limit| match policy.has_default_quota {
        true => limit,
        false => limit.allowing(options.quota_bytes.unwrap_or(u64::MAX)),
    });
    // What the quota has allowed before cluster format 6 must stay allowed.
    let disk_bytes = disk_bytes.map(|bytes| bytes / DISK_DIVISOR);
    policy.disk_bytes = disk_bytes.max(options.quota_bytes);
    policy
}

impl Driver {
    pub(super) fn publish_store_stats(&mut self) {
        let (store, metrics) = (self.replica.store(), &self.shared.metrics.space);
        metrics
            .quota_bytes
            .set(self.replica.quota_bytes().map_or(0, gauge));
        metrics.oldest_index.set(gauge(store.oldest_available().0));
        metrics.v3_revision.set(store.v3_revision());
        metrics.v3_floor.set(store.v3_floor());
        metrics.v3_leases.set(gauge(store.v3_lease_count()));
        metrics.live_bytes.set(gauge(store.live_bytes()));
        metrics
            .memory_needed
            .set(gauge(self.replica.memory_needed()));
        let (space, plan) = (&self.shared.space, self.replica.memory_plan());
        self.shared.storage.history.follow_plan(plan);
        space.view_bytes.store(plan.view_bytes, Relaxed);
        let was_live = space.live_bytes.swap(store.live_bytes(), Relaxed);
        let quota = self.replica.disk_quota_bytes();
        space.quota_bytes.store(quota.unwrap_or(0), Relaxed);
        space
            .alarm()
            .on_size(store.live_bytes(), space.quota_bytes());
        metrics.cold_keys.set(gauge(store.cold_key_count()));
        metrics.cached_bytes.set(gauge(store.cached_bytes()));
        // The count of displaced bytes restarts when a received snapshot replaces the whole store.
        // All previously live bytes then count as displaced.
        let displaced = store.displaced_bytes().checked_sub(self.displaced_bytes);
        let displaced = displaced.unwrap_or(was_live);
        space.displaced_bytes.fetch_add(displaced, Relaxed);
        metrics.displaced_bytes.inc_by(displaced);
        self.displaced_bytes = store.displaced_bytes();
    }

    pub(super) fn report_row_bytes(&self) {
        let bytes = self.replica.store().row_bytes();
        self.shared.storage.row_bytes.store(bytes, Relaxed);
        self.shared.metrics.space.row_bytes.set(gauge(bytes));
    }

    pub(super) fn report_quota_refusal(&self, result: &Result<Reply, RequestError>) {
        if let Err(RequestError::Store { error, .. }) = result
            && let Refusal::QuotaExceeded { needed, quota } = error.reason
        {
            self.shared.metrics.space.quota_refusals.inc();
            let mut alarm = self.shared.space.alarm();
            alarm.on_size(self.replica.store().live_bytes(), Some(quota));
            alarm.on_refusal();
            drop(alarm);
            if let Some(suppressed) = self.quota_log.admit(Instant::now()) {
                let advice = match self.replica.disk_quota_bytes() == Some(quota) {
                    true => "by the quota; delete keys or raise --quota-backend-bytes",
                    false => "because the keys fill the memory; delete keys or add memory",
                };
                warn!(needed, quota, suppressed, "write refused {advice}");
            }
        }
    }
}

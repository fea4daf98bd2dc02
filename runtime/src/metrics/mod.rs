//! The Prometheus metrics of one member, in a registry of its own.
//!
//! A metric with etcd's meaning has etcd's name. Values that core tracks are copied from its status
//! at each scrape; the others are updated as events happen.

mod groups;
mod hashes;
mod peers;
mod space;
mod syncs;
mod text;
mod v3;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_core::Duration;
use quorate_storage::os::oldest_operation;

use groups::{RaftMetrics, StoreMetrics};
use hashes::HashMetrics;
pub(crate) use peers::{DropLabel, PeerLabel, PeerMetrics, RefusalLabel};
pub(crate) use quorate_storage::metrics::gauge;
use space::SpaceMetrics;
use syncs::RecentSyncs;
pub use text::{CONTENT_TYPE, encode};
use v3::V3Metrics;

use crate::util::lock;

/// etcd's threshold for a slow apply.
const SLOW_ROUND: Duration = Duration::from_millis(100);

/// The metrics of one member.
pub struct Metrics {
    registry: Mutex<Registry>,
    pub(crate) raft: RaftMetrics,
    pub(crate) store: StoreMetrics,
    pub(crate) storage: Arc<quorate_storage::metrics::Metrics>,
    pub(crate) space: SpaceMetrics,
    pub(crate) v3: V3Metrics,
    pub(crate) hashes: HashMetrics,
    pub(crate) peers: Arc<PeerMetrics>,
    syncs: Mutex<RecentSyncs>,
    /// The driver's longest time without reading its inbox, in nanoseconds. A request may have been
    /// delayed by that much.
    longest_pause: AtomicU64,
    longest_pause_gauge: Gauge<f64, AtomicU64>,
}

impl Metrics {
    /// Encodes all metrics in Prometheus text format 0.0.4, as etcd does.
    #[must_use]
    pub fn encode(&self) -> String {
        self.longest_pause_gauge
            .set(self.longest_pause().as_secs_f64());
        (self.space.oldest_operation).set(oldest_operation().as_secs_f64());
        let registry = lock(&self.registry);
        encode(&registry)
    }
}

#[doc(hidden)]
impl Metrics {
    pub(crate) fn new() -> Self {
        let mut registry = Registry::default();
        let raft = RaftMetrics::registered(&mut registry);
        let store = StoreMetrics::registered(&mut registry);
        let storage = Arc::new(quorate_storage::metrics::Metrics::registered(&mut registry));
        let space = SpaceMetrics::registered(&mut registry);
        let v3 = V3Metrics::registered(&mut registry);
        let hashes = HashMetrics::registered(&mut registry);
        let peers = Arc::new(PeerMetrics::registered(&mut registry));
        peers.exported.register(&mut registry);
        let longest_pause_gauge = Gauge::<f64, AtomicU64>::default();
        registry.register(
            "quorate_driver_pause_seconds_max",
            "Longest iteration of the event loop",
            longest_pause_gauge.clone(),
        );
        Self {
            registry: Mutex::new(registry),
            raft,
            store,
            storage,
            space,
            v3,
            hashes,
            peers,
            syncs: Mutex::default(),
            longest_pause: AtomicU64::new(0),
            longest_pause_gauge,
        }
    }

    /// Registers additional metrics in this member's registry.
    pub fn register<T>(&self, add: impl FnOnce(&mut Registry) -> T) -> T {
        add(&mut lock(&self.registry))
    }

    /// The longest time the driver took for one round since start or [`Metrics::reset_pause`].
    #[must_use]
    pub fn longest_pause(&self) -> Duration {
        Duration::from_nanos(self.longest_pause.load(Ordering::Relaxed))
    }

    /// Resets the longest pause, so that a benchmark can measure a single phase.
    pub fn reset_pause(&self) {
        self.longest_pause.store(0, Ordering::Relaxed);
    }

    /// The number of completed checkpoints, and the bytes of rows and history slices that they
    /// wrote. The bytes reflect changes rather than the store's size, and exclude compaction, which
    /// shows only in the operating system's I/O counters.
    #[must_use]
    pub fn checkpoints(&self) -> (u64, u64) {
        let written =
            self.storage.checkpoint.bytes.get() + self.storage.checkpoint.slice_bytes.get();
        (self.storage.checkpoint.done.get(), written)
    }

    /// The total time spent writing checkpoints.
    #[must_use]
    pub fn checkpoint_time(&self) -> Duration {
        Duration::from_nanos(self.storage.checkpoint.nanos.load(Ordering::Relaxed))
    }

    /// The number of v3 leases at the last [`Node::view`](crate::Node::view).
    #[must_use]
    pub fn v3_leases(&self) -> u64 {
        self.space.v3_leases.get().unsigned_abs()
    }

    /// The number of syncs of the WAL, and their total duration.
    #[must_use]
    pub fn log_syncs(&self) -> (u64, Duration) {
        let log = &self.storage.log;
        let total = Duration::try_from_secs_f64(log.sync_time.get());
        (log.syncs.get(), total.unwrap_or_default())
    }

    /// About how long this member's disk delayed a recent write that was pending between two times.
    #[must_use]
    pub fn disk_wait(&self, from: Instant, to: Instant) -> Duration {
        self.syncs().wait_between(from, to)
    }

    pub(crate) fn syncs(&self) -> MutexGuard<'_, RecentSyncs> {
        lock(&self.syncs)
    }

    /// Records an iteration of the event loop, and counts it if it was slow enough to delay
    /// requests or heartbeats. `heartbeat_interval` is `None` unless this member is the leader.
    pub(crate) fn round_ended(&self, took: Duration, heartbeat_interval: Option<Duration>) {
        self.record_pause(took);
        if took > SLOW_ROUND {
            self.raft.slow_rounds.inc();
        }
        if heartbeat_interval.is_some_and(|interval| took > interval) {
            self.raft.late_heartbeats.inc();
        }
    }

    pub(crate) fn record_pause(&self, pause: Duration) {
        let nanos = u64::try_from(pause.as_nanos()).unwrap_or(u64::MAX);
        // Only the driver raises this value, so the load and store can race only with a reset.
        if nanos > self.longest_pause.load(Ordering::Relaxed) {
            self.longest_pause.store(nanos, Ordering::Relaxed);
        }
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Metrics")
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::V2Index;
    use quorate_core::store::StoreStats;

    use super::*;

    #[test]
    fn counters_and_gauges_use_text_format_0_0_4() {
        let metrics = Metrics::new();
        metrics.raft.leader_changes.inc();
        metrics.raft.committed.set(7);
        metrics.storage.log.sync_seconds.observe(0.003);
        let text = metrics.encode();
        for line in [
            "# TYPE etcd_server_leader_changes_seen_total counter",
            "etcd_server_leader_changes_seen_total 1",
            "# TYPE etcd_server_proposals_committed_total gauge",
            "etcd_server_proposals_committed_total 7",
            "# TYPE etcd_disk_wal_fsync_duration_seconds histogram",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.004\"} 1",
            "etcd_disk_wal_fsync_duration_seconds_count 1",
        ] {
            assert!(
                text.lines().any(|found| found == line),
                "{line} not in\n{text}"
            );
        }
        assert!(!text.contains("EOF"));
        // Every name in a `TYPE` line has a sample.
        let stats = StoreStats::default();
        metrics.store.publish(&stats, 0, V2Index::ZERO, 0);
        let text = metrics.encode();
        for name in text.lines().filter_map(|l| l.strip_prefix("# TYPE ")) {
            let (name, _) = name.split_once(' ').expect("a kind");
            assert!(text.lines().any(|l| l.starts_with(name)), "{name}");
        }
    }

    #[test]
    fn maximum_durations_keep_fractions_of_a_second() {
        let metrics = Metrics::new();
        metrics.record_pause(Duration::from_millis(5));
        metrics
            .storage
            .checkpoint
            .count(7, Duration::from_millis(250));
        metrics
            .storage
            .checkpoint
            .count(7, Duration::from_millis(3));
        let text = metrics.encode();
        for line in [
            "quorate_driver_pause_seconds_max 0.005",
            "quorate_checkpoint_seconds_max 0.25",
            "quorate_checkpoint_bytes_total 14",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
    }

    #[test]
    fn slow_rounds_are_counted_and_delay_only_a_leaders_heartbeats() {
        let (metrics, interval) = (Metrics::new(), Some(Duration::from_millis(50)));
        for (millis, interval) in [(1, interval), (60, interval), (150, None), (200, None)] {
            metrics.round_ended(Duration::from_millis(millis), interval);
        }
        assert_eq!(metrics.raft.slow_rounds.get(), 2);
        assert_eq!(metrics.raft.late_heartbeats.get(), 1);
    }

    #[test]
    fn the_longest_pause_stays_until_it_is_reset() {
        let metrics = Metrics::new();
        metrics.record_pause(Duration::from_millis(5));
        metrics.record_pause(Duration::from_millis(2));
        assert_eq!(metrics.longest_pause(), Duration::from_millis(5));
        metrics.reset_pause();
        assert_eq!(metrics.longest_pause(), Duration::ZERO);
    }
}

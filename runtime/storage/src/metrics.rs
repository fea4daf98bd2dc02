//! The Prometheus metrics of the storage workers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
pub use prometheus_client::registry::Registry;

/// All metrics of one member's storage.
#[derive(Debug)]
pub struct Metrics {
    /// Of the WAL.
    pub log: LogMetrics,
    /// Of checkpoints and the tables.
    pub checkpoint: CheckpointMetrics,
    /// Of disk space and corruption.
    pub files: FileMetrics,
}

impl Metrics {
    /// Creates the metrics in `registry`.
    pub fn registered(registry: &mut Registry) -> Self {
        Self {
            log: LogMetrics::registered(registry),
            checkpoint: CheckpointMetrics::registered(registry),
            files: FileMetrics::registered(registry),
        }
    }
}

/// Metrics of disk space and corruption.
#[derive(Debug, Default)]
#[expect(missing_docs, reason = "`registered` describes each")]
pub struct FileMetrics {
    pub pressure: Gauge,
    pub backup_log_bytes: Gauge,
    pub corrupt_files: Gauge,
    pub evicted_bytes: Counter,
    pub scrubbed_bytes: Counter,
    pub scrub_passes: Counter,
    pub corruptions: Counter,
    pub repairs: Counter,
    pub lost_slices: Counter,
}

impl FileMetrics {
    fn registered(registry: &mut Registry) -> Self {
        let all = Self::default();
        let gauges = [
            (
                "quorate_disk_pressure",
                "Whether disk space is low even after evicting history: 1 or 0",
                &all.pressure,
            ),
            (
                "quorate_backup_log_bytes",
                "Size of the log that is retained for a continuous backup",
                &all.backup_log_bytes,
            ),
            (
                "quorate_value_files_corrupt",
                "Corrupt or missing value files that await repair",
                &all.corrupt_files,
            ),
        ];
        for (name, help, gauge) in gauges {
            registry.register(name, help, gauge.clone());
        }
        let counters = [
            (
                "quorate_history_evicted_bytes",
                "Bytes of history discarded early to free disk space",
                &all.evicted_bytes,
            ),
            (
                "quorate_scrub_bytes",
                "Bytes of value files and history verified in the background",
                &all.scrubbed_bytes,
            ),
            (
                "quorate_scrub_passes",
                "Completed background verifications of all value files and history",
                &all.scrub_passes,
            ),
            (
                "quorate_value_file_corruptions",
                "Value files found corrupt or missing",
                &all.corruptions,
            ),
            (
                "quorate_value_file_repairs",
                "Corrupt or missing value files that were replaced",
                &all.repairs,
            ),
            (
                "quorate_history_lost_slices",
                "History slices dropped because of corruption",
                &all.lost_slices,
            ),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
        all
    }
}

/// Metrics of the WAL thread.
#[derive(Debug)]
#[expect(missing_docs, reason = "`registered` describes each")]
pub struct LogMetrics {
    pub written_bytes: Gauge,
    pub sync_seconds: Histogram,
    /// The count and sum of `sync_seconds`, which the histogram does not expose.
    pub syncs: Counter,
    pub sync_time: Counter<f64, AtomicU64>,
    pub batch_entries: Histogram,
    pub disk_bytes: Gauge,
    pub full: Gauge,
}

/// Metrics of the checkpoint thread.
#[derive(Debug)]
#[expect(missing_docs, reason = "`registered` describes each")]
pub struct CheckpointMetrics {
    pub done: Counter,
    pub failed: Counter,
    pub reopened: Counter,
    pub seconds: Histogram,
    pub seconds_max: Gauge<f64, AtomicU64>,
    /// The sum of `seconds`, which the histogram does not expose.
    pub nanos: AtomicU64,
    pub bytes: Counter,
    pub slice_bytes: Counter,
    pub table_bytes: Gauge,
    pub level0: Gauge,
    pub compactions: Gauge,
}

impl LogMetrics {
    fn registered(registry: &mut Registry) -> Self {
        let all = Self {
            // etcd's buckets for the same histogram.
            sync_seconds: Histogram::new(exponential_buckets(0.001, 2.0, 14)),
            batch_entries: Histogram::new(exponential_buckets(1.0, 2.0, 13)),
            syncs: Counter::default(),
            sync_time: Counter::default(),
            written_bytes: Gauge::default(),
            disk_bytes: Gauge::default(),
            full: Gauge::default(),
        };
        registry.register(
            "etcd_disk_wal_fsync_duration_seconds",
            "Latency of writing and syncing one WAL batch",
            all.sync_seconds.clone(),
        );
        // Requests wait for this sync as they do for etcd's commit, and never for a checkpoint.
        registry.register(
            "etcd_disk_backend_commit_duration_seconds",
            "The same as etcd_disk_wal_fsync_duration_seconds",
            all.sync_seconds.clone(),
        );
        registry.register(
            "quorate_wal_batch_entries",
            "Entries per WAL sync",
            all.batch_entries.clone(),
        );
        registry.register(
            "etcd_disk_wal_write_bytes_total",
            "Bytes written to the WAL",
            all.written_bytes.clone(),
        );
        registry.register(
            "quorate_wal_disk_bytes",
            "Disk space used by WAL segments, including preallocated ones",
            all.disk_bytes.clone(),
        );
        registry.register(
            "quorate_disk_full",
            "Whether the disk is full: 1 or 0",
            all.full.clone(),
        );
        all
    }
}

impl CheckpointMetrics {
    fn registered(registry: &mut Registry) -> Self {
        let all = Self {
            done: Counter::default(),
            failed: Counter::default(),
            reopened: Counter::default(),
            seconds: Histogram::new(exponential_buckets(0.001, 2.0, 16)),
            seconds_max: Gauge::default(),
            nanos: AtomicU64::new(0),
            bytes: Counter::default(),
            slice_bytes: Counter::default(),
            table_bytes: Gauge::default(),
            level0: Gauge::default(),
            compactions: Gauge::default(),
        };
        let counters = [
            ("quorate_checkpoints", "Completed checkpoints", &all.done),
            (
                "quorate_checkpoints_failed",
                "Checkpoints that failed",
                &all.failed,
            ),
            (
                "quorate_tables_reopened",
                "Times the table store was reopened after an error or to free disk space",
                &all.reopened,
            ),
            (
                "quorate_checkpoint_bytes",
                "Bytes of changed rows written",
                &all.bytes,
            ),
            (
                "quorate_history_bytes",
                "Bytes of history slices written",
                &all.slice_bytes,
            ),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
        registry.register(
            "quorate_checkpoint_seconds",
            "Checkpoint duration",
            all.seconds.clone(),
        );
        registry.register(
            "quorate_checkpoint_seconds_max",
            "Longest checkpoint duration",
            all.seconds_max.clone(),
        );
        registry.register(
            "quorate_table_bytes",
            "Bytes of the tables on disk",
            all.table_bytes.clone(),
        );
        registry.register(
            "quorate_table_level0",
            "Level 0 tables waiting for compaction",
            all.level0.clone(),
        );
        registry.register(
            "quorate_table_compactions",
            "Compactions completed since the table store was opened",
            all.compactions.clone(),
        );
        all
    }

    /// Records a completed checkpoint that wrote `bytes` of rows.
    pub fn count(&self, bytes: u64, took: Duration) {
        self.done.inc();
        self.bytes.inc_by(bytes);
        self.seconds.observe(took.as_secs_f64());
        // Only the checkpoint thread writes this.
        self.seconds_max
            .set(self.seconds_max.get().max(took.as_secs_f64()));
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
    }
}

/// Converts a count to a gauge's value, saturating.
pub fn gauge(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

//! The Prometheus metrics of the storage workers, and the macro that defines those of every crate.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
pub use prometheus_client::registry::Registry;

/// Defines a struct of metrics, with one entry for each: `field: Type => "name", "help";`.
///
/// `= value` after the type replaces the default. A second `=> "name", "help"` exports the same
/// metric under another name, and a field without a name is not exported. The registry adds
/// `_total` to a counter's name.
#[macro_export]
macro_rules! metrics {
    (@initial) => { Default::default() };
    (@initial $value:expr) => { $value };
    ($(#[$doc:meta])* $vis:vis struct $table:ident {$(
        $(#[$field_doc:meta])*
        $field:ident: $kind:ty $(= $value:expr)? $(=> $name:literal, $help:literal)*;
    )*}) => {
        $(#[$doc])*
        #[derive(Debug)]
        $vis struct $table {
            $($(#[$field_doc])* $(#[doc = $help])* $vis $field: $kind,)*
        }

        impl Default for $table {
            fn default() -> Self {
                Self { $($field: $crate::metrics!(@initial $($value)?),)* }
            }
        }

        impl $table {
            /// Creates the metrics in `registry`.
            $vis fn registered(registry: &mut $crate::metrics::Registry) -> Self {
                let all = Self::default();
                all.register(registry);
                all
            }

            /// Exports the metrics through `registry`.
            $vis fn register(&self, registry: &mut $crate::metrics::Registry) {
                $($(registry.register($name, $help, self.$field.clone());)*)*
            }
        }
    };
}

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

metrics! {
    /// Metrics of disk space and corruption.
    pub struct FileMetrics {
        pressure: Gauge => "quorate_disk_pressure",
            "Whether disk space is low even after evicting history: 1 or 0";
        backup_log_bytes: Gauge => "quorate_backup_log_bytes",
            "Size of the log that is retained for a continuous backup";
        corrupt_files: Gauge => "quorate_value_files_corrupt",
            "Corrupt or missing files of any kind that await repair";
        evicted_bytes: Counter => "quorate_history_evicted_bytes",
            "Bytes of history discarded early to free disk space";
        scrubbed_bytes: Counter
            => "quorate_scrub_bytes", "Bytes of files verified in the background";
        scrub_passes: Counter => "quorate_scrub_passes",
            "Completed background verifications of the files that were due";
        corruptions: Counter
            => "quorate_value_file_corruptions", "Files of any kind found corrupt or missing";
        repairs: Counter
            => "quorate_value_file_repairs", "Corrupt or missing files that were replaced";
        lost_slices: Counter
            => "quorate_history_lost_slices", "History slices dropped because of corruption";
    }
}

metrics! {
    /// Metrics of the WAL thread.
    pub struct LogMetrics {
        written_bytes: Gauge => "etcd_disk_wal_write_bytes_total", "Bytes written to the WAL";
        // etcd's buckets for the same histogram.
        sync_seconds: Histogram = histogram(0.001, 14) => "etcd_disk_wal_fsync_duration_seconds",
            "Latency of writing and syncing one WAL batch"
            // Requests wait for this sync as for etcd's commit, and never for a checkpoint.
            => "etcd_disk_backend_commit_duration_seconds",
            "The same as etcd_disk_wal_fsync_duration_seconds";
        /// The count of `sync_seconds`, which the histogram does not expose.
        syncs: Counter;
        /// Its sum.
        sync_time: Counter<f64, AtomicU64>;
        batch_entries: Histogram = histogram(1.0, 13)
            => "quorate_wal_batch_entries", "Entries per WAL sync";
        disk_bytes: Gauge => "quorate_wal_disk_bytes",
            "Disk space used by WAL segments, including preallocated ones";
        full: Gauge => "quorate_disk_full", "Whether the disk is full: 1 or 0";
    }
}

metrics! {
    /// Metrics of the checkpoint thread.
    pub struct CheckpointMetrics {
        done: Counter => "quorate_checkpoints", "Completed checkpoints";
        failed: Counter => "quorate_checkpoints_failed", "Checkpoints that failed";
        reopened: Counter => "quorate_tables_reopened",
            "Times the table store was reopened after an error or to free disk space";
        seconds: Histogram = histogram(0.001, 16)
            => "quorate_checkpoint_seconds", "Checkpoint duration";
        seconds_max: Gauge<f64, AtomicU64>
            => "quorate_checkpoint_seconds_max", "Longest checkpoint duration";
        /// The sum of `seconds`, which the histogram does not expose.
        nanos: AtomicU64;
        bytes: Counter => "quorate_checkpoint_bytes", "Bytes of changed rows written";
        slice_bytes: Counter => "quorate_history_bytes", "Bytes of history slices written";
        table_bytes: Gauge => "quorate_table_bytes", "Bytes of the tables on disk";
        level0: Gauge => "quorate_table_level0", "Level 0 tables waiting for compaction";
        compactions: Gauge => "quorate_table_compactions",
            "Compactions completed since the table store was opened";
    }
}

impl CheckpointMetrics {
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

/// A histogram with `count` buckets, whose limits double from `first` on.
pub fn histogram(first: f64, count: u16) -> Histogram {
    Histogram::new(exponential_buckets(first, 2.0, count))
}

/// Converts a count to a gauge's value, saturating.
pub fn gauge(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

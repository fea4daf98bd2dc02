//! Metrics of the quota, the store's size and the disk.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_storage::metrics;

metrics! {
    pub(crate) struct SpaceMetrics {
        quota_bytes: Gauge
            => "etcd_server_quota_backend_bytes", "Quota for live data; 0 if there is none";
        live_bytes: Gauge
            => "quorate_live_bytes", "Size of the live data, as the quota counts it"
            => "etcd_mvcc_db_total_size_in_bytes", "The same as quorate_live_bytes"
            // Alerts advise a defragmentation if this is much smaller.
            => "etcd_mvcc_db_total_size_in_use_in_bytes", "The same as quorate_live_bytes";
        memory_needed: Gauge => "quorate_memory_needed_bytes",
            "Estimated memory for the live data under load and during a snapshot transfer";
        cold_keys: Gauge => "quorate_cold_keys", "Keys whose values are only on disk";
        cached_bytes: Gauge => "quorate_value_cache_bytes",
            "Size of the values in memory that could be left on disk";
        row_bytes: Gauge => "quorate_table_row_bytes",
            "Bytes of current rows in the tables, as of the last checkpoint";
        oldest_index: Gauge => "quorate_history_oldest_index",
            "Oldest v2 index from which this member can serve a watch";
        v3_revision: Gauge
            => "quorate_v3_revision", "Current v3 revision; 0 until v3 is active"
            => "etcd_debugging_mvcc_current_revision", "The same as quorate_v3_revision";
        v3_floor: Gauge => "etcd_debugging_mvcc_compact_revision",
            "Oldest v3 revision that this member can serve";
        v3_leases: Gauge => "quorate_v3_leases", "Number of v3 leases";
        quota_refusals: Counter => "quorate_quota_refusals", "Writes refused because of the quota";
        oldest_operation: Gauge<f64, AtomicU64> => "quorate_disk_operation_seconds",
            "Age of the oldest unfinished disk operation; 0 if there is none";
        displaced_bytes: Counter => "quorate_store_displaced_bytes",
            "Bytes of memory overwritten, removed or copied by writes";
    }
}

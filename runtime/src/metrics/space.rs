//! Metrics of the quota and of the store's size.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Default)]
pub(crate) struct SpaceMetrics {
    pub(crate) quota_bytes: Gauge,
    pub(crate) live_bytes: Gauge,
    pub(crate) row_bytes: Gauge,
    pub(crate) oldest_index: Gauge,
    pub(crate) v3_revision: Gauge,
    pub(crate) v3_floor: Gauge,
    pub(crate) v3_leases: Gauge,
    pub(crate) quota_refusals: Counter,
    pub(crate) displaced_bytes: Counter,
}

impl SpaceMetrics {
    pub(super) fn registered(registry: &mut Registry) -> Self {
        let all = Self::default();
        let gauges = [
            (
                "etcd_server_quota_backend_bytes",
                "Quota for live data; 0 if there is none",
                &all.quota_bytes,
            ),
            (
                "quorate_live_bytes",
                "Size of the live data, as the quota counts it",
                &all.live_bytes,
            ),
            (
                "etcd_mvcc_db_total_size_in_bytes",
                "The same as quorate_live_bytes",
                &all.live_bytes,
            ),
            // Alerts advise a defragmentation if this is much smaller.
            (
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "The same as quorate_live_bytes",
                &all.live_bytes,
            ),
            (
                "quorate_table_row_bytes",
                "Bytes of current rows in the tables, as of the last checkpoint",
                &all.row_bytes,
            ),
            (
                "quorate_history_oldest_index",
                "Oldest v2 index from which this member can serve a watch",
                &all.oldest_index,
            ),
            (
                "quorate_v3_revision",
                "Current v3 revision; 0 until v3 is active",
                &all.v3_revision,
            ),
            (
                "etcd_debugging_mvcc_current_revision",
                "The same as quorate_v3_revision",
                &all.v3_revision,
            ),
            (
                "etcd_debugging_mvcc_compact_revision",
                "Oldest v3 revision that this member can serve",
                &all.v3_floor,
            ),
            ("quorate_v3_leases", "Number of v3 leases", &all.v3_leases),
        ];
        for (name, help, gauge) in gauges {
            registry.register(name, help, gauge.clone());
        }
        let counters = [
            (
                "quorate_quota_refusals",
                "Writes refused because of the quota",
                &all.quota_refusals,
            ),
            (
                "quorate_store_displaced_bytes",
                "Bytes of memory overwritten, removed or copied by writes",
                &all.displaced_bytes,
            ),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
        all
    }
}

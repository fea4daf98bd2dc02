//! Metrics of v3 leases and watches that come from the replica.

use std::sync::Mutex;
use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_core::{Duration, Instant, Replica};
use quorate_storage::metrics;

use super::gauge;
use crate::util::lock;

const WATCH_SCAN_INTERVAL: Duration = Duration::from_secs(1);

metrics! {
    pub(crate) struct V3Metrics {
        granted: Counter => "etcd_debugging_lease_granted", "v3 leases granted";
        renewed: Counter => "etcd_debugging_lease_renewed", "v3 lease renewals";
        revoked: Counter => "etcd_debugging_lease_revoked", "v3 leases revoked or expired";
        expired: Counter => "etcd_debugging_server_lease_expired", "v3 leases expired";
        slow_watches: Gauge
            => "etcd_debugging_mvcc_slow_watcher_total", "v3 watches that are behind the store";
        pending_revisions: Gauge => "etcd_debugging_mvcc_pending_events_total",
            "Revisions that slow v3 watches have yet to scan for events";
        auth_revision: Gauge => "etcd_debugging_auth_revision", "Version of the users and roles";
        next_watch_scan: Mutex<Instant>;
    }
}

impl V3Metrics {
    pub(crate) fn publish(&self, now: Instant, replica: &Replica) {
        let store = replica.store();
        let leases = store.lease_stats();
        for (counter, count) in [
            (&self.granted, leases.granted),
            (&self.renewed, leases.renewed),
            (&self.revoked, leases.revoked),
            (&self.expired, leases.expired),
        ] {
            counter.inner().store(count, Ordering::Relaxed);
        }
        self.auth_revision.set(gauge(store.auth().revision()));
        let mut next_scan = lock(&self.next_watch_scan);
        if now >= *next_scan {
            *next_scan = now + WATCH_SCAN_INTERVAL;
            let (watches, revisions) = replica.watches().backlog_v3(store);
            self.slow_watches.set(gauge(watches));
            self.pending_revisions.set(gauge(revisions));
        }
    }
}

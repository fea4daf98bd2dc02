//! Raft and store metrics.

use std::sync::atomic::Ordering;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use quorate_core::V2Index;
use quorate_core::raft::{Role, Status};
use quorate_core::store::StoreStats;
use quorate_storage::metrics;
use quorate_storage::metrics::gauge;

metrics! {
    pub(crate) struct RaftMetrics {
        id: Family<IdLabel, Gauge> => "etcd_server_id", "This member's ID, as a label";
        has_leader: Gauge => "etcd_server_has_leader", "Whether a leader is known: 1 or 0";
        is_leader: Gauge => "etcd_server_is_leader", "Whether this member is the leader: 1 or 0";
        is_learner: Gauge => "etcd_server_is_learner", "Whether this member is a learner: 1 or 0";
        stepped_aside: Gauge => "quorate_stepped_aside",
            "Whether this member sends its clients to other members: 1 or 0";
        leader_changes: Counter => "etcd_server_leader_changes_seen", "Leader changes seen";
        recent_elections: Gauge => "quorate_recent_elections",
            "Elections and transfers of leadership in the last ten minutes";
        leader_priority: Gauge => "quorate_leader_priority", "This member's --leader-priority";
        // etcd's names end in _total though they are gauges.
        committed: Gauge => "etcd_server_proposals_committed_total", "Raft commit index";
        applied: Gauge => "etcd_server_proposals_applied_total", "Raft applied index";
        pending: Gauge => "etcd_server_proposals_pending", "Proposals waiting to be committed";
        failed: Counter => "etcd_server_proposals_failed",
            "Writes refused or dropped before they reached the store";
        reads_failed: Counter => "etcd_server_read_indexes_failed",
            "Reads refused or dropped before they reached the store";
        term: Gauge => "quorate_term", "Current Raft term";
        state_hash: Gauge => "quorate_state_hash",
            "Low 53 bits of the state hash; equal on all members at the same applied index, but 0 \
             while a large removal is being recorded";
        inbox: Gauge => "quorate_inbox", "Requests queued for the event loop";
        faults: Counter => "quorate_peer_faults", "Peer messages that violated the Raft protocol";
        busy: Counter => "quorate_busy", "Requests refused because the queue was full";
        slow_rounds: Counter => "etcd_server_slow_apply",
            "Iterations of the event loop, which applies entries, that took over 100 ms";
        late_heartbeats: Counter => "etcd_server_heartbeat_send_failures",
            "Iterations of the leader's event loop that took longer than a heartbeat interval";
    }
}

metrics! {
    /// etcd's `etcd_debugging_store_*` metrics, except for reads, which the server crate counts.
    pub(crate) struct StoreMetrics {
        // v2 and v3 share one store, so its keys are counted under etcd's v3 name.
        keys: Gauge => "etcd_debugging_mvcc_keys_total", "Keys in the store";
        revision: Gauge
            => "quorate_v2_index", "Current v2 index, which differs from the v3 revision";
        writes: Family<Action, Counter>
            => "etcd_debugging_store_writes", "Successful writes, by action";
        writes_failed: Family<Action, Counter>
            => "etcd_debugging_store_writes_failed", "Failed writes, by action";
        expires: Counter => "etcd_debugging_store_expires", "Keys and directories that expired";
        watch_requests: Counter => "etcd_debugging_store_watch_requests", "Watch requests received";
        watchers: Gauge => "etcd_debugging_store_watchers", "Open watches";
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Action {
    action: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct IdLabel {
    server_id: String,
}

impl RaftMetrics {
    pub(crate) fn publish(&self, status: &Status, inbox: usize) {
        let server_id = status.id.to_string();
        self.id.get_or_create(&IdLabel { server_id }).set(1);
        self.has_leader.set(status.leader.is_some().into());
        self.is_leader.set((status.role == Role::Leader).into());
        self.committed.set(gauge(status.committed.0));
        self.applied.set(gauge(status.applied.index.0));
        self.pending.set(gauge(status.pending.0));
        self.term.set(gauge(status.term.0));
        // Prometheus stores samples as 64-bit floats, which hold only 53 bits exactly.
        let low = u64::try_from(status.state_hash & ((1 << 53) - 1)).expect("53 bits");
        self.state_hash.set(gauge(low));
        self.inbox.set(gauge(inbox));
    }
}

impl StoreMetrics {
    pub(crate) fn publish(
        &self,
        stats: &StoreStats,
        keys: usize,
        revision: V2Index,
        watchers: usize,
    ) {
        self.watchers.set(gauge(watchers));
        self.keys.set(gauge(keys));
        self.revision.set(gauge(revision.0));
        let counts = [
            ("set", stats.sets),
            ("create", stats.creates),
            ("update", stats.updates),
            ("compareAndSwap", stats.swaps),
            ("delete", stats.deletes),
            ("compareAndDelete", stats.compare_deletes),
        ];
        for (action, count) in counts {
            let label = Action { action };
            let writes = self.writes.get_or_create(&label);
            writes.inner().store(count.success, Ordering::Relaxed);
            let failed = self.writes_failed.get_or_create(&label);
            failed.inner().store(count.fail, Ordering::Relaxed);
        }
        self.expires.inner().store(stats.expired, Ordering::Relaxed);
    }
}

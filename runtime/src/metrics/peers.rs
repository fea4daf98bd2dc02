//! Per-peer transport and replication metrics.
//!
//! Peers have no IDs before bootstrap, so the transport counts by name. etcd's metrics are exported
//! with both the ID and the name.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use quorate_core::membership::MemberProgress;
use quorate_core::{Index, MemberIdentity, NodeId};
use quorate_storage::metrics;
use quorate_storage::metrics::histogram;

use super::gauge;

metrics! {
    pub(crate) struct PeerMetrics {
        connected: Family<PeerLabel, Gauge>;
        disconnected: Family<PeerLabel, Counter>;
        sent: Family<PeerLabel, Counter>
            => "quorate_peer_messages_sent", "Raft messages sent to the peer";
        sent_bytes: Family<PeerLabel, Counter>;
        send_failures: Family<PeerLabel, Counter>;
        received: Family<PeerLabel, Counter>
            => "quorate_peer_messages_received", "Raft messages received from the peer";
        received_bytes: Family<PeerLabel, Counter>;
        dropped: Family<DropLabel, Counter>
            => "quorate_peer_messages_dropped", "Messages dropped, by queue and reason";
        refused: Family<RefusalLabel, Counter>
            => "quorate_peer_refused", "Peer connections refused, by reason and refusing side";
        dials_failed: Family<PeerLabel, Counter>
            => "quorate_peer_dials_failed", "Failed attempts to connect to the peer";
        packets_sent: Family<PeerLabel, Counter>
            => "quorate_peer_packets_sent", "QUIC packets sent to the peer";
        packets_lost: Family<PeerLabel, Counter>
            => "quorate_peer_packets_lost", "QUIC packets to the peer that were lost";
        exported: ExportedMetrics;
    }
}

metrics! {
    /// The metrics that are exported under etcd's names and labels, and replication lag.
    pub(crate) struct ExportedMetrics {
        connected: Family<Labels<3>, Gauge>
            => "etcd_network_active_peers", "Whether the peer is connected: 1 or 0";
        disconnected: Family<Labels<3>, Counter>
            => "etcd_network_disconnected_peers", "Disconnections from the peer";
        sent_bytes: Family<Labels<2>, Counter>
            => "etcd_network_peer_sent_bytes", "Message bytes sent to the peer";
        send_failures: Family<Labels<2>, Counter>
            => "etcd_network_peer_sent_failures", "Messages to the peer that were dropped";
        received_bytes: Family<Labels<2>, Counter>
            => "etcd_network_peer_received_bytes", "Message bytes received from the peer";
        // In etcd's buckets.
        round_trip: Family<Labels<2>, Histogram> =
            Family::new_with_constructor(|| histogram(0.0001, 16))
            => "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time to the peer, sampled every second";
        snapshots_in_flight: Family<Labels<2>, Gauge>
            => "etcd_network_snapshot_send_inflights_total", "Snapshots being sent to the peer";
        snapshots_sent: Family<Labels<2>, Counter>
            => "etcd_network_snapshot_send_success", "Snapshots sent successfully";
        snapshots_failed: Family<Labels<2>, Counter>
            => "etcd_network_snapshot_send_failures", "Failed snapshot transfers";
        lag: Family<PeerLabel, Gauge> => "quorate_follower_lag_entries",
            "Log entries the follower has not yet acknowledged; reported by the leader";
        lag_time: Family<PeerLabel, Gauge<f64, AtomicU64>> => "quorate_follower_lag_seconds",
            "How long the follower or learner has lacked log entries; reported by the leader";
    }
}

/// Labels as pairs, because etcd's label names (`To`, `From`) are not snake-case field names.
type Labels<const N: usize> = [(&'static str, String); N];

/// A peer's name. Only names from the configuration or the membership become labels, which bounds
/// the number of series.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PeerLabel {
    pub(crate) peer: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct DropLabel {
    pub(crate) queue: &'static str,
    pub(crate) reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RefusalLabel {
    pub(crate) reason: &'static str,
    pub(crate) by: &'static str,
}

impl PeerMetrics {
    pub(crate) fn publish(&self, peers: &BTreeMap<NodeId, MemberIdentity>, me: NodeId) {
        let exported = &self.exported;
        for (&node, member) in peers {
            let peer = PeerLabel {
                peer: member.name.clone(),
            };
            let both = pair_labels(me, node, &member.name);
            let connected = self.connected.get_or_create(&peer).get();
            exported.connected.get_or_create(&both).set(connected);
            let counters = [
                ("To", &self.sent_bytes, &exported.sent_bytes),
                ("To", &self.send_failures, &exported.send_failures),
                ("From", &self.received_bytes, &exported.received_bytes),
            ];
            for (side, by_name, family) in counters {
                let labels = labels(side, node, &member.name);
                copy(by_name, &peer, &family.get_or_create(&labels));
            }
            let disconnected = exported.disconnected.get_or_create(&both);
            copy(&self.disconnected, &peer, &disconnected);
        }
    }

    pub(crate) fn remove_member(&self, me: NodeId, node: NodeId, name: &str) {
        let exported = &self.exported;
        let (pair, to) = (pair_labels(me, node, name), labels("To", node, name));
        exported.connected.remove(&pair);
        exported.disconnected.remove(&pair);
        exported.received_bytes.remove(&labels("From", node, name));
        exported.sent_bytes.remove(&to);
        exported.send_failures.remove(&to);
        exported.round_trip.remove(&to);
        exported.snapshots_in_flight.remove(&to);
        exported.snapshots_sent.remove(&to);
        exported.snapshots_failed.remove(&to);
    }

    pub(crate) fn remove_name(&self, name: &str) {
        let label = PeerLabel {
            peer: name.to_owned(),
        };
        self.connected.remove(&label);
        for family in [
            &self.disconnected,
            &self.sent,
            &self.sent_bytes,
            &self.send_failures,
            &self.received,
            &self.received_bytes,
            &self.dials_failed,
            &self.packets_sent,
            &self.packets_lost,
        ] {
            family.remove(&label);
        }
    }

    /// Publishes how far each follower is behind. Only the leader knows this, so other members
    /// export no such series.
    pub(crate) fn publish_lag(&self, last: Index, followers: &BTreeMap<String, MemberProgress>) {
        self.exported.lag.clear();
        self.exported.lag_time.clear();
        for (name, progress) in followers {
            let peer = PeerLabel { peer: name.clone() };
            // A new leader does not know a follower's log until the follower responds.
            if progress.last_heard.is_some() {
                let lag = last.0.saturating_sub(progress.matched.0);
                self.exported.lag.get_or_create(&peer).set(gauge(lag));
            }
            let seconds = progress.lag.as_secs_f64();
            self.exported.lag_time.get_or_create(&peer).set(seconds);
        }
    }

    pub(crate) fn record_round_trip(&self, to: NodeId, name: &str, seconds: f64) {
        let times = &self.exported.round_trip;
        times
            .get_or_create(&labels("To", to, name))
            .observe(seconds);
    }

    pub(crate) fn snapshot_begun(&self, to: NodeId, name: &str) {
        let to = labels("To", to, name);
        self.exported.snapshots_in_flight.get_or_create(&to).set(1);
    }

    pub(crate) fn snapshot_ended(&self, to: NodeId, name: &str, delivered: bool) {
        let to = labels("To", to, name);
        let exported = &self.exported;
        exported.snapshots_in_flight.get_or_create(&to).set(0);
        let count = if delivered {
            &exported.snapshots_sent
        } else {
            &exported.snapshots_failed
        };
        count.get_or_create(&to).inc();
    }
}

fn labels(side: &'static str, node: NodeId, name: &str) -> Labels<2> {
    [(side, node.to_string()), ("peer", name.to_owned())]
}

fn pair_labels(me: NodeId, node: NodeId, name: &str) -> Labels<3> {
    let [remote, peer] = labels("Remote", node, name);
    [("Local", me.to_string()), remote, peer]
}

fn copy(by_name: &Family<PeerLabel, Counter>, peer: &PeerLabel, exported: &Counter) {
    let count = by_name.get_or_create(peer).get();
    exported.inner().store(count, Ordering::Relaxed);
}

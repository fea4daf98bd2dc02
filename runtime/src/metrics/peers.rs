//! Per-peer transport and replication metrics.
//!
//! Peers have no IDs before bootstrap, so the transport counts by name. etcd's metrics are exported
//! with both the ID and the name.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use quorate_core::{Index, MemberIdentity, NodeId};

use super::gauge;

#[derive(Debug, Default)]
pub(crate) struct PeerMetrics {
    pub(crate) connected: Family<PeerLabel, Gauge>,
    pub(crate) disconnected: Family<PeerLabel, Counter>,
    pub(crate) sent: Family<PeerLabel, Counter>,
    pub(crate) sent_bytes: Family<PeerLabel, Counter>,
    pub(crate) send_failures: Family<PeerLabel, Counter>,
    pub(crate) received: Family<PeerLabel, Counter>,
    pub(crate) received_bytes: Family<PeerLabel, Counter>,
    pub(crate) dropped: Family<DropLabel, Counter>,
    pub(crate) refused: Family<RefusalLabel, Counter>,
    pub(crate) dials_failed: Family<PeerLabel, Counter>,
    exported: ExportedMetrics,
}

/// The metrics that are exported under etcd's names and labels, and replication lag.
#[derive(Debug, Default)]
struct ExportedMetrics {
    connected: Family<Labels<3>, Gauge>,
    disconnected: Family<Labels<3>, Counter>,
    sent_bytes: Family<Labels<2>, Counter>,
    send_failures: Family<Labels<2>, Counter>,
    received_bytes: Family<Labels<2>, Counter>,
    round_trip: RoundTripTimes,
    snapshots_in_flight: Family<Labels<2>, Gauge>,
    snapshots_sent: Family<Labels<2>, Counter>,
    snapshots_failed: Family<Labels<2>, Counter>,
    lag: Family<PeerLabel, Gauge>,
}

/// Labels as pairs, because etcd's label names (`To`, `From`) are not snake-case field names.
type Labels<const N: usize> = [(&'static str, String); N];

/// Round trip times, in etcd's buckets.
#[derive(Debug)]
struct RoundTripTimes(Family<Labels<2>, Histogram, fn() -> Histogram>);

impl Default for RoundTripTimes {
    fn default() -> Self {
        Self(Family::new_with_constructor(|| {
            Histogram::new(exponential_buckets(0.0001, 2.0, 16))
        }))
    }
}

/// A peer's name. Only names from the configuration or the membership become labels, which bounds
/// the number of series.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct PeerLabel {
    pub(crate) peer: String,
}

/// The queue that dropped a message, and the reason.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct DropLabel {
    pub(crate) queue: &'static str,
    pub(crate) reason: &'static str,
}

/// Why a connection was refused, and by whom: `this` member or the `peer`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RefusalLabel {
    pub(crate) reason: &'static str,
    pub(crate) by: &'static str,
}

impl PeerMetrics {
    pub(super) fn registered(registry: &mut Registry) -> Self {
        let all = Self::default();
        let families = [
            (
                "quorate_peer_messages_sent",
                "Raft messages sent to the peer",
                &all.sent,
            ),
            (
                "quorate_peer_messages_received",
                "Raft messages received from the peer",
                &all.received,
            ),
            (
                "quorate_peer_dials_failed",
                "Failed attempts to connect to the peer",
                &all.dials_failed,
            ),
        ];
        for (name, help, family) in families {
            registry.register(name, help, family.clone());
        }
        registry.register(
            "quorate_peer_messages_dropped",
            "Messages dropped, by queue and reason",
            all.dropped.clone(),
        );
        registry.register(
            "quorate_peer_refused",
            "Peer connections refused, by reason and refusing side",
            all.refused.clone(),
        );
        all.exported.register(registry);
        all
    }

    /// Copies the counts by name into etcd's series, which are labeled by ID.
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

    /// Removes the series labeled with the ID of a former member.
    pub(crate) fn remove_member(&self, me: NodeId, node: NodeId, name: &str) {
        let exported = &self.exported;
        let (pair, to) = (pair_labels(me, node, name), labels("To", node, name));
        exported.connected.remove(&pair);
        exported.disconnected.remove(&pair);
        exported.received_bytes.remove(&labels("From", node, name));
        exported.sent_bytes.remove(&to);
        exported.send_failures.remove(&to);
        exported.round_trip.0.remove(&to);
        exported.snapshots_in_flight.remove(&to);
        exported.snapshots_sent.remove(&to);
        exported.snapshots_failed.remove(&to);
    }

    /// Removes the series labeled only with a name that no member has any more.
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
        ] {
            family.remove(&label);
        }
    }

    /// Publishes how many entries each follower is behind. Only the leader knows this, so other
    /// members export no such series.
    pub(crate) fn publish_lag(&self, last: Index, matched: &BTreeMap<String, Index>) {
        self.exported.lag.clear();
        for (name, matched) in matched {
            let peer = PeerLabel { peer: name.clone() };
            let lag = last.0.saturating_sub(matched.0);
            self.exported.lag.get_or_create(&peer).set(gauge(lag));
        }
    }

    /// Records a sample of the round-trip time to a member.
    pub(crate) fn record_round_trip(&self, to: NodeId, name: &str, seconds: f64) {
        let times = &self.exported.round_trip.0;
        times
            .get_or_create(&labels("To", to, name))
            .observe(seconds);
    }

    /// Records the start of a snapshot transfer to a member.
    pub(crate) fn snapshot_begun(&self, to: NodeId, name: &str) {
        let to = labels("To", to, name);
        self.exported.snapshots_in_flight.get_or_create(&to).set(1);
    }

    /// Records the outcome of a snapshot transfer.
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

impl ExportedMetrics {
    fn register(&self, registry: &mut Registry) {
        registry.register(
            "etcd_network_active_peers",
            "Whether the peer is connected: 1 or 0",
            self.connected.clone(),
        );
        registry.register(
            "etcd_network_disconnected_peers",
            "Disconnections from the peer",
            self.disconnected.clone(),
        );
        registry.register(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time to the peer, sampled every second",
            self.round_trip.0.clone(),
        );
        registry.register(
            "etcd_network_snapshot_send_inflights_total",
            "Snapshots being sent to the peer",
            self.snapshots_in_flight.clone(),
        );
        registry.register(
            "quorate_follower_lag_entries",
            "Log entries the follower has not yet acknowledged; reported by the leader",
            self.lag.clone(),
        );
        let counters = [
            (
                "etcd_network_peer_sent_bytes",
                "Message bytes sent to the peer",
                &self.sent_bytes,
            ),
            (
                "etcd_network_peer_sent_failures",
                "Messages to the peer that were dropped",
                &self.send_failures,
            ),
            (
                "etcd_network_peer_received_bytes",
                "Message bytes received from the peer",
                &self.received_bytes,
            ),
            (
                "etcd_network_snapshot_send_success",
                "Snapshots sent successfully",
                &self.snapshots_sent,
            ),
            (
                "etcd_network_snapshot_send_failures",
                "Failed snapshot transfers",
                &self.snapshots_failed,
            ),
        ];
        for (name, help, family) in counters {
            registry.register(name, help, family.clone());
        }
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

//! One peer's URLs, connections and receive budgets.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_core::NodeId;
use quorate_core::membership::{PeerHandle, PeerId, RosterEntry};
use tokio::sync::{Notify, Semaphore};

use super::diagnosis::PeerError;
use super::link::{CONTROL_BYTES, Link};
use super::options::Limits;
use crate::metrics::{PeerLabel, PeerMetrics};
use crate::util::lock;

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) handle: PeerHandle,
    pub(super) name: String,
    /// Unset until bootstrap completes.
    pub(super) id: OnceLock<PeerId>,
    /// Whether the membership lists this peer, so that it is dialed.
    pub(super) is_listed: AtomicBool,
    urls: Mutex<Vec<String>>,
    slots: Mutex<Slots>,
    pub(super) lost: Notify,
    /// Budget, in bytes, for received appends that wait for the driver.
    pub(super) append_budget: Arc<Semaphore>,
    /// The same for heartbeats, votes and replies, which must not wait for appends.
    pub(super) priority_budget: Arc<Semaphore>,
    /// The same for forwarded proposals.
    pub(super) forward_budget: Arc<Semaphore>,
    /// The same for control frames, including bootstrap confirmations from unknown peers.
    pub(super) control_budget: Arc<Semaphore>,
    pub(super) counts: Counts,
}

#[derive(Debug, Default)]
pub(super) struct Slots {
    /// The connection with the member's disk ID and key.
    pub(super) member: Option<Arc<Link>>,
    /// A connection that only has the member's name, typically after its disk was wiped. It gets
    /// bootstrap responses, which explain the problem, and never displaces the member.
    pub(super) unknown: Option<Arc<Link>>,
    pub(super) error: Option<PeerError>,
}

#[derive(Debug)]
pub(super) struct Counts {
    pub(super) connected: Gauge,
    pub(super) disconnected: Counter,
    pub(super) send_failures: Counter,
    pub(super) sent: Counter,
    pub(super) sent_bytes: Counter,
    pub(super) received: Counter,
    pub(super) received_bytes: Counter,
    pub(super) dials_failed: Counter,
    pub(super) packets_sent: Counter,
    pub(super) packets_lost: Counter,
}

impl Peer {
    pub(super) fn new(entry: &RosterEntry, limits: &Limits, metrics: &PeerMetrics) -> Self {
        let name = entry.name.clone();
        let label = PeerLabel { peer: name.clone() };
        Self {
            handle: entry.handle,
            id: entry.id.map_or_else(OnceLock::new, OnceLock::from),
            is_listed: AtomicBool::new(entry.is_listed),
            urls: Mutex::new(entry.urls.clone()),
            slots: Mutex::new(Slots::default()),
            lost: Notify::new(),
            append_budget: Arc::new(Semaphore::new(limits.receive_budget_bytes)),
            priority_budget: Arc::new(Semaphore::new(limits.receive_budget_bytes)),
            forward_budget: Arc::new(Semaphore::new(limits.receive_budget_bytes)),
            control_budget: Arc::new(Semaphore::new(CONTROL_BYTES)),
            counts: Counts {
                connected: metrics.connected.get_or_create(&label).clone(),
                disconnected: metrics.disconnected.get_or_create(&label).clone(),
                send_failures: metrics.send_failures.get_or_create(&label).clone(),
                sent: metrics.sent.get_or_create(&label).clone(),
                sent_bytes: metrics.sent_bytes.get_or_create(&label).clone(),
                received: metrics.received.get_or_create(&label).clone(),
                received_bytes: metrics.received_bytes.get_or_create(&label).clone(),
                dials_failed: metrics.dials_failed.get_or_create(&label).clone(),
                packets_sent: metrics.packets_sent.get_or_create(&label).clone(),
                packets_lost: metrics.packets_lost.get_or_create(&label).clone(),
            },
            name,
        }
    }

    pub(super) fn node(&self) -> Option<NodeId> {
        self.id.get().map(|id| id.node)
    }

    pub(super) fn is_listed(&self) -> bool {
        self.is_listed.load(Ordering::Relaxed)
    }

    pub(super) fn urls(&self) -> Vec<String> {
        lock(&self.urls).clone()
    }

    /// Copies the roster's entry. New URLs take effect at the next dial; an open connection stays.
    pub(super) fn follow(&self, entry: &RosterEntry) {
        if let Some(id) = entry.id {
            self.id.get_or_init(|| id);
        }
        self.is_listed.store(entry.is_listed, Ordering::Relaxed);
        let mut urls = lock(&self.urls);
        urls.clone_from(&entry.urls);
    }

    pub(super) fn member(&self) -> Option<Arc<Link>> {
        self.slots().member.clone()
    }

    /// Whether dialing is unnecessary: the member is connected, or a dial to its address has
    /// reached an unknown peer.
    pub(super) fn is_connected(&self) -> bool {
        let slots = self.slots();
        let unknown = slots.unknown.as_ref();
        slots.member.is_some() || unknown.is_some_and(|link| link.dialed)
    }

    pub(super) async fn wait_until_disconnected(&self) {
        while self.is_connected() {
            self.lost.notified().await;
        }
    }

    pub(super) fn slots(&self) -> MutexGuard<'_, Slots> {
        lock(&self.slots)
    }
}

impl Slots {
    pub(super) fn links(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.member.iter().chain(&self.unknown)
    }
}

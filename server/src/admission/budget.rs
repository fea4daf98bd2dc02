//! The memory budget and connection limit of one set of listeners. [`Admission`], called *core*
//! here, decides which clients wait or are evicted; [`Budget`] gives it the time and carries out
//! its decisions. A *slot* is the permit for one open connection.

use std::future::pending;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_core::Instant as CoreInstant;
use quorate_core::session::{
    Admission, AdmissionOutput, Cause, Eviction, Measure, Vacancy, WriteWeight,
};
use quorate_runtime::Node;
use quorate_runtime::internal::FairSemaphore;
use quorate_storage::metrics;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::account::Holder;
use super::charge::Waiter;
use super::lock;
use super::report::{Action, Limit, Report};
use super::resident::Resident;
use crate::usage::Activity;

/// How long a new connection is spared from eviction. In a burst of new connections, clients must
/// not evict each other before their first request.
const GRACE: Duration = Duration::from_millis(250);

/// The time between polls while clients wait, and between measurements of the process.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const MEASURE_INTERVAL: Duration = Duration::from_millis(500);

/// How long a new connection waits for a slot before it looks for a victim again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How many accounts [`Budget::collect_activity`] lists each time that it takes the lock.
const SURVEY_BATCH: usize = 256;

pub(crate) type Core = Admission<Weak<dyn Holder>, Waiter>;

#[derive(Debug)]
pub(crate) struct Budget {
    total: usize,
    core: Mutex<Core>,
    started: Instant,
    /// A copy of [`Admission::is_plentiful`], which needs no lock.
    is_plentiful: AtomicBool,
    /// Whether connections must stop reading for now: at index 0 for those with a login, at index 1
    /// for guests. A copy of [`Admission::pauses_input`].
    pauses_input: [AtomicBool; 2],
    /// Wakes [`Self::run`] when core has waiting charges or memory to free, and must be polled.
    strained: Notify,
    connections_max: usize,
    slots: Arc<Semaphore>,
    pub(super) write_window: FairSemaphore,
    resident: OnceLock<Resident>,
    activity: OnceLock<Arc<Activity>>,
    report: Arc<Report>,
    pub(super) metrics: Metrics,
}

metrics! {
    pub(super) struct Metrics {
        used: Gauge => "quorate_client_memory_used_bytes", "Memory that clients hold";
        waits: Counter => "quorate_client_memory_waits",
            "Requests, messages and connections that had to wait for memory";
        refusals: Counter => "quorate_client_memory_refusals",
            "Requests, watches and connections refused for lack of memory";
        evictions: Counter => "quorate_client_memory_evictions",
            "Streams ended and connections closed to free memory";
        displaced: Counter => "quorate_client_connections_displaced",
            "Connections that were idle or had no login, and were closed to make room for others";
        limit: Gauge => "quorate_client_memory_limit_bytes", "The memory budget for clients";
    }
}

impl Budget {
    pub(crate) fn new(total: usize, connections_max: usize) -> Arc<Self> {
        Self::with(total, connections_max, GRACE, Arc::new(Report::new()))
    }

    /// A budget that limits only the number of connections: its memory is in effect unlimited.
    #[cfg(test)]
    pub(crate) fn for_connections(connections_max: usize) -> Arc<Self> {
        Self::new(usize::MAX / 4, connections_max)
    }

    /// A separate budget for the peer ports, whose limits are counted in the same metric.
    pub(crate) fn for_peers(&self, total: usize, connections_max: usize) -> Arc<Self> {
        Self::with(total, connections_max, GRACE, Arc::clone(&self.report))
    }

    /// Like [`Self::for_peers`], for the metrics ports. It has no grace period, because a probe
    /// would time out while it waits for an idle connection to be evicted.
    pub(crate) fn for_probes(&self, total: usize, connections_max: usize) -> Arc<Self> {
        let report = Arc::clone(&self.report);
        Self::with(total, connections_max, Duration::ZERO, report)
    }

    fn with(total: usize, connections: usize, grace: Duration, report: Arc<Report>) -> Arc<Self> {
        let connections_max = connections.min(Semaphore::MAX_PERMITS);
        Arc::new(Self {
            total,
            core: Mutex::new(Admission::new(total, grace)),
            started: Instant::now(),
            is_plentiful: AtomicBool::new(true),
            pauses_input: Default::default(),
            strained: Notify::new(),
            connections_max,
            slots: Arc::new(Semaphore::new(connections_max)),
            write_window: FairSemaphore::new(
                WriteWeight::SHARED_PERMITS,
                WriteWeight::SPARE_PERMITS,
            ),
            resident: OnceLock::new(),
            activity: OnceLock::new(),
            report,
            metrics: Metrics::default(),
        })
    }

    /// Starts measuring the memory of the process, for the backstop. A proxy has no `node`.
    pub(crate) fn enable_backstop(&self, node: Option<Node>) {
        if let Some(resident) = Resident::open(node) {
            let _ = self.resident.set(resident);
        }
    }

    pub(crate) fn count_in(&self, activity: Arc<Activity>) {
        let _ = self.activity.set(activity);
    }

    pub(super) fn activity(&self) -> Option<&Activity> {
        self.activity.get().map(Arc::as_ref)
    }

    /// Adds the counts of all open connections and streams to the activity. `revision` is the
    /// store's, against which the lag of watches is measured. Blocks.
    pub(crate) fn collect_activity(&self, revision: i64) {
        let Some(activity) = self.activity() else {
            return;
        };
        let list =
            |first| self.update(|core| Some(Vec::from_iter(core.accounts(first, SURVEY_BATCH)?)));
        activity.collect(|| {
            let now = self.now();
            for open in (0..).step_by(SURVEY_BATCH).map_while(list).flatten() {
                let stalled = match (open.stalled_since, open.connection_bytes) {
                    (Some(since), None) => now.since(since),
                    _ => Duration::ZERO,
                };
                let memory = open.connection_bytes.unwrap_or(0);
                if let Some(holder) = open.handle.upgrade() {
                    holder
                        .account()
                        .facts(|facts| facts.survey(activity, memory, stalled, revision));
                }
            }
        });
    }

    /// The time on core's clock, which starts when the budget is created.
    pub(super) fn now(&self) -> CoreInstant {
        CoreInstant::default() + self.started.elapsed()
    }

    pub(super) fn instant(&self, at: CoreInstant) -> Instant {
        self.started + at.since(CoreInstant::default())
    }

    pub(crate) const fn total(&self) -> usize {
        self.total
    }

    /// `limit` is `--client-memory-bytes`, which includes the part for the metrics ports.
    pub(crate) fn register_metrics(&self, registry: &mut Registry, limit: usize) {
        self.metrics.limit.set(limit as i64);
        self.metrics.register(registry);
        self.report.register_metrics(registry);
    }

    pub(crate) fn is_plentiful(&self) -> bool {
        self.is_plentiful.load(Ordering::Relaxed)
    }

    pub(crate) fn pauses_input(&self, is_guest: bool) -> bool {
        self.pauses_input[usize::from(is_guest)].load(Ordering::Relaxed)
    }

    pub(crate) fn resize_shared(&self, old: usize, new: usize) {
        self.update(|core| core.resize_shared(old, new));
    }

    pub(crate) fn free_slots(&self) -> usize {
        self.slots.available_permits()
    }

    pub(crate) fn try_acquire_slot(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.slots).try_acquire_owned().ok()
    }

    /// Waits for a slot for a new connection. `None` if all are taken and no other connection may
    /// be evicted, in which case the caller closes the new one.
    pub(crate) async fn acquire_slot(
        &self,
        client: Option<SocketAddr>,
    ) -> Option<OwnedSemaphorePermit> {
        if let Some(slot) = self.try_acquire_slot() {
            return Some(slot);
        }
        let (address, began) = (address_name(client), Instant::now());
        // `vacate` evicts another connection if it may. Its slot is free only once it has closed.
        while self.update(|core| core.vacate(self.now(), &address, began.elapsed()))
            != Vacancy::None
        {
            let slot = Arc::clone(&self.slots).acquire_owned();
            if let Ok(slot) = timeout(RETRY_INTERVAL, slot).await {
                return slot.ok();
            }
        }
        self.report(Limit::Connections, Action::Refused, client, &address);
        None
    }

    pub(crate) async fn drained(&self) {
        let all = u32::try_from(self.connections_max).unwrap_or(u32::MAX);
        let _ = self.slots.acquire_many(all).await;
    }

    /// Passes the time and the measured memory to core. Never returns.
    pub(crate) async fn run(&self) {
        loop {
            self.wait(MEASURE_INTERVAL, self.strained.notified()).await;
            self.measure();
            while self.update(|core| core.is_strained()) {
                self.wait(POLL_INTERVAL, pending()).await;
                self.measure();
            }
        }
    }

    /// Waits up to `longest` for `event`, and tells core by how much this task overslept.
    async fn wait(&self, longest: Duration, event: impl Future<Output = ()>) {
        let began = Instant::now();
        let _ = timeout(longest, event).await;
        let lag = began.elapsed().saturating_sub(longest);
        lock(&self.core).record_lag(self.now(), lag);
    }

    #[inline(never)] // `benches/instructions.py` finds periodic work by name.
    pub(super) fn measure(&self) {
        if let Some(resident) = self.resident.get()
            && let Some(bytes) = resident.bytes()
        {
            let needed_max = resident.needed_max(self.total);
            self.update(|core| core.on_measurement(self.now(), bytes, needed_max));
        }
    }

    /// Runs `change` on core, then grants and evicts as core has decided, outside of the lock.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Core) -> T) -> T {
        let mut core = lock(&self.core);
        let result = change(&mut core);
        self.follow_up(core);
        result
    }

    fn follow_up(&self, mut core: MutexGuard<'_, Core>) {
        let outputs = core.is_strained().then(|| core.poll(self.now()));
        self.metrics.used.set(core.used() as i64);
        self.is_plentiful
            .store(core.is_plentiful(), Ordering::Relaxed);
        for is_guest in [false, true] {
            let pauses = &self.pauses_input[usize::from(is_guest)];
            pauses.store(core.pauses_input(is_guest), Ordering::Relaxed);
        }
        drop(core);
        if let Some(outputs) = outputs {
            self.strained.notify_one();
            for output in outputs {
                if let AdmissionOutput::Granted(waiter) = output {
                    waiter.grant();
                } else if let AdmissionOutput::Evict(eviction) = output {
                    self.evict(&eviction);
                }
            }
        }
    }

    pub(super) fn report(
        &self,
        limit: Limit,
        action: Action,
        client: Option<SocketAddr>,
        owner: &str,
    ) {
        if (limit, action) == (Limit::Memory, Action::Refused) {
            self.metrics.refusals.inc();
        }
        if let Some(activity) = self.activity() {
            activity.add_refusal(limit.name());
        }
        self.report.record(limit, action, client, owner);
    }

    fn evict(&self, eviction: &Eviction<Weak<dyn Holder>>) {
        let Some(victim) = eviction.handle.upgrade() else {
            return;
        };
        let limit = match eviction.cause {
            Cause::Connections => Limit::Connections,
            Cause::Backstop => Limit::Backstop,
            Cause::Memory => Limit::Memory,
        };
        let action = match eviction.measure {
            Measure::End => Action::Ended,
            Measure::Drain => Action::Drained,
            Measure::Close => Action::Closed,
        };
        if eviction.is_displaced {
            self.metrics.displaced.inc();
        } else if limit != Limit::Connections {
            self.metrics.evictions.inc();
        }
        self.report(limit, action, victim.account().client(), &eviction.owner);
        victim.evict(eviction.measure, limit);
    }
}

/// The key under which a client address is counted. One host can use a whole IPv6 /64, so that is
/// one key. All Unix socket clients share one key.
pub(crate) fn address_key(address: Option<IpAddr>) -> IpAddr {
    match address.map(|it| it.to_canonical()) {
        Some(IpAddr::V6(address)) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        Some(address) => address,
        None => Ipv6Addr::UNSPECIFIED.into(),
    }
}

pub(super) fn address_name(client: Option<SocketAddr>) -> Arc<str> {
    format!("address {}", address_key(client.map(|it| it.ip()))).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_network_has_one_share() {
        let of = |text: &str| address_key(text.parse().ok());
        assert_eq!(of("2001:db8:0:1::1"), of("2001:db8:0:1:ffff::2"));
        assert_ne!(of("2001:db8:0:1::1"), of("2001:db8:0:2::1"));
        assert_ne!(of("::ffff:10.0.0.1"), of("::ffff:10.0.0.2"));
    }
}

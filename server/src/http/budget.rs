//! Tracks the memory that clients hold, and closes the connections that are selected for eviction.
//!
//! From a connection's first byte, memory is charged to the connection and to its user or IP
//! address. Each may hold only its *share*, which core's [`MemoryBudget`] derives from the free
//! memory. Root, probes, logins and lease keepalives may also use a *reserve*.
//!
//! [`MemoryBudget`] and [`Occupancy`] select the connections to evict. Closing a connection is the
//! only way to free what it has already queued.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
#[cfg(doc)]
use quorate_core::session::MemoryBudget;
use quorate_core::session::{Class, Holder};
use quorate_runtime::LogThrottle;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::handle::Connection;
use super::occupancy::{Occupancy, Owner};

/// The buffers and state of a new TCP connection.
pub(super) const CONNECTION_BYTES: usize = 16 << 10;

/// The memory of a request's or stream's handler, without its body and its transport's charge.
const HANDLER_BYTES: usize = 12 << 10;

/// An untrusted connection (see [`Occupancy`]) that exceeds its share is closed if it buffers more
/// than this. Up to this size, the client receives an error response instead of a disconnect.
const UNTRUSTED_INPUT_BYTES_MAX: usize = 96 << 10;

/// The time between checks while memory is scarce.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The memory for all clients of a member or proxy.
#[derive(Debug)]
pub(crate) struct Budget {
    /// `--client-memory-bytes`.
    limit: usize,
    /// The part of `limit` that this budget hands out.
    total: usize,
    occupancy: Mutex<Occupancy>,
    started: Instant,
    is_plentiful: AtomicBool,
    scarce: Notify,
    used: Gauge,
    refused: Counter,
    evicted: Counter,
    /// Counts the idle or unauthenticated connections that were closed in favor of other clients.
    displaced: Counter,
    warnings: LogThrottle<&'static str>,
}

/// The client that a request is charged to, and the reserve that the request may use.
#[derive(Clone, Debug)]
pub(crate) struct Payer {
    pub(crate) class: Class,
    pub(crate) client: Client,
}

/// What is known about the sender of a request.
#[derive(Clone, Debug)]
pub(crate) enum Client {
    /// The request has no valid credentials, or needs none. It is charged to the client's IP
    /// address.
    Guest,
    /// Authentication is off, or is left to another server. The request is charged to the client's
    /// IP address.
    Unchecked,
    User(Arc<str>),
    /// A user with the root role.
    Root,
}

/// The budget's state in a connection.
#[derive(Debug, Default)]
pub(super) struct ConnectionShare(OnceLock<Arc<Registration>>);

/// A connection's entry in a [`Budget`], which is removed when this is dropped.
#[derive(Debug)]
struct Registration {
    budget: Arc<Budget>,
    id: u64,
    address: IpAddr,
    /// The name under which the budget counts the memory of `address`.
    address_name: Arc<str>,
    transport: Mutex<Transport>,
    /// Held by the first message that waits for memory.
    waiting: tokio::sync::Mutex<()>,
    /// Held by the one message that may exceed the connection's share.
    overdraft: Arc<tokio::sync::Mutex<()>>,
}

/// The memory of a connection itself.
#[derive(Debug)]
struct Transport {
    /// Covers `fixed_bytes` and the buffers.
    charge: Charge,
    fixed_bytes: usize,
    /// The [`Payer::rank`] of the charge.
    rank: u8,
}

/// The memory of one request. It is released when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Account(Arc<AccountState>);

#[derive(Debug)]
struct AccountState {
    connection: Arc<Registration>,
    /// A charge of zero bytes, from which further charges for the same payer are made.
    empty: Charge,
    /// The memory that is held until the request ends.
    held: Mutex<Charge>,
}

/// Bytes that count against the budget until this is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<Budget>,
    connection: u64,
    holder: Holder,
    /// Whether this charge may evict active unauthenticated connections.
    is_urgent: bool,
    bytes: usize,
    overdraft: Option<OwnedMutexGuard<()>>,
}

/// The connection, its user or its address has reached its share of the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("quorate: this client has reached its share of --client-memory-bytes")]
pub(crate) struct Exhausted;

impl Budget {
    pub(crate) fn new(total: usize) -> Arc<Self> {
        Self::with_set_aside(total, 0)
    }

    /// A budget of `limit` minus the `set_aside` bytes, which belong to another budget.
    pub(crate) fn with_set_aside(limit: usize, set_aside: usize) -> Arc<Self> {
        let total = limit - set_aside;
        Arc::new(Self {
            limit,
            total,
            occupancy: Mutex::new(Occupancy::new(total)),
            started: Instant::now(),
            is_plentiful: AtomicBool::new(true),
            scarce: Notify::new(),
            used: Gauge::default(),
            refused: Counter::default(),
            evicted: Counter::default(),
            displaced: Counter::default(),
            warnings: LogThrottle::new(1, Duration::from_secs(10)),
        })
    }

    /// A budget for listeners that limit only the number of their connections.
    pub(crate) fn unlimited() -> Arc<Self> {
        Self::new(usize::MAX / 4)
    }

    pub(crate) const fn total(&self) -> usize {
        self.total
    }

    #[cfg(test)]
    pub(super) fn used(&self) -> usize {
        self.lock().memory.used()
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let limit: Gauge = Gauge::default();
        limit.set(self.limit as i64);
        registry.register(
            "quorate_client_memory_limit_bytes",
            "The memory budget for clients",
            limit,
        );
        registry.register(
            "quorate_client_memory_used_bytes",
            "Memory that clients hold",
            self.used.clone(),
        );
        registry.register(
            "quorate_client_memory_refusals",
            "Requests and watches refused because their client had reached its share of memory",
            self.refused.clone(),
        );
        registry.register(
            "quorate_client_memory_evictions",
            "Connections closed to free memory",
            self.evicted.clone(),
        );
        registry.register(
            "quorate_client_connections_displaced",
            "Connections that were idle or had no login, and were closed to make room for others",
            self.displaced.clone(),
        );
    }

    /// Charges a new connection to its address. It may use the reserve, because it may carry a
    /// login or a probe.
    pub(super) fn accept(
        self: &Arc<Self>,
        connection: &Connection,
        bytes: usize,
    ) -> Result<(), Exhausted> {
        let mut transport = self.register(connection).transport();
        transport.charge.try_add(bytes)?;
        transport.fixed_bytes = bytes;
        Ok(())
    }

    /// Admits a request.
    pub(crate) fn admit(
        self: &Arc<Self>,
        connection: &Connection,
        payer: Payer,
    ) -> Result<Account, Exhausted> {
        let registration = self.register(connection);
        let mut held = registration.assign_payer(&payer)?;
        held.try_add(HANDLER_BYTES)?;
        Ok(Account(Arc::new(AccountState {
            connection: Arc::clone(registration),
            empty: held.sibling(),
            held: Mutex::new(held),
        })))
    }

    /// An empty charge for a cache that serves all clients, and belongs to no connection.
    pub(crate) fn shared_charge(self: &Arc<Self>) -> Charge {
        self.empty_charge(0, Class::Ordinary, None)
    }

    /// At the connection limit, evicts a connection for a new one from `address`, unless the victim
    /// is younger than `age_min`. Returns whether it evicted one.
    pub(super) fn evict_for(&self, address: Option<IpAddr>, age_min: Duration) -> bool {
        let has_evicted = self.update(|occupancy| {
            let victim = occupancy.victim_for(address_key(address));
            victim.is_some_and(|(since, id)| since.elapsed() >= age_min && occupancy.evict(id))
        });
        self.displaced.inc_by(has_evicted.into());
        has_evicted
    }

    /// See [`MemoryBudget::is_plentiful`].
    pub(super) fn is_plentiful(&self) -> bool {
        self.is_plentiful.load(Ordering::Relaxed)
    }

    /// Closes connections when memory stays scarce or the budget is exceeded. Never returns.
    pub(super) async fn enforce(&self) {
        loop {
            self.scarce.notified().await;
            while self.evict_largest() {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Closes the connections that the budget selects, and returns whether memory is still scarce.
    fn evict_largest(&self) -> bool {
        let now = quorate_core::Instant::default() + self.started.elapsed();
        let (closed, is_scarce) = self.update(|occupancy| {
            let victims = occupancy.memory.poll_evictions(now).into_iter();
            let closed = victims.filter(|&id| occupancy.evict(id)).count();
            (closed, occupancy.memory.is_scarce())
        });
        self.report_evicted(closed);
        is_scarce
    }

    fn report_evicted(&self, closed: usize) {
        self.evicted.inc_by(closed as u64);
        if closed > 0
            && let Some(suppressed) = self.admit_warning("evicted")
        {
            warn!(
                closed,
                limit = self.limit,
                suppressed,
                "--client-memory-bytes is used up; closed the connections that hold the most"
            );
        }
    }

    fn register<'a>(self: &Arc<Self>, connection: &'a Connection) -> &'a Arc<Registration> {
        connection.0.share.0.get_or_init(|| {
            let address = address_key(connection.client().map(|it| it.ip()));
            let address_name: Arc<str> = format!("address {address}").into();
            let close = Arc::clone(&connection.0.close);
            let id = self.lock().add(address, close, Instant::now());
            let charge = self.empty_charge(id, Class::Essential, Some(Arc::clone(&address_name)));
            Arc::new(Registration {
                budget: Arc::clone(self),
                id,
                address,
                address_name,
                transport: Mutex::new(Transport {
                    charge,
                    fixed_bytes: 0,
                    rank: 0,
                }),
                waiting: tokio::sync::Mutex::default(),
                overdraft: Arc::default(),
            })
        })
    }

    fn empty_charge(self: &Arc<Self>, id: u64, class: Class, name: Option<Arc<str>>) -> Charge {
        Charge {
            budget: Arc::clone(self),
            connection: id,
            holder: Holder::new(class, name, id),
            is_urgent: class != Class::Ordinary,
            bytes: 0,
            overdraft: None,
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut Occupancy) -> T) -> T {
        let mut occupancy = self.lock();
        let result = change(&mut occupancy);
        let memory = &occupancy.memory;
        self.used.set(memory.used() as i64);
        self.is_plentiful
            .store(memory.is_plentiful(), Ordering::Relaxed);
        if memory.is_scarce() {
            self.scarce.notify_one();
        }
        result
    }

    fn admit_warning(&self, kind: &'static str) -> Option<u64> {
        self.warnings.admit_key(kind, std::time::Instant::now())
    }

    fn refuse(&self, holder: &Holder, bytes: usize) -> Exhausted {
        self.refused.inc();
        if let Some(suppressed) = self.admit_warning("refused") {
            warn!(
                user = holder.user(),
                bytes,
                limit = self.limit,
                suppressed,
                "refused a client that has reached its share of --client-memory-bytes"
            );
        }
        Exhausted
    }

    fn report_displaced(&self, closed: usize) {
        self.displaced.inc_by(closed as u64);
        if let Some(suppressed) = self.admit_warning("displaced") {
            warn!(
                closed,
                limit = self.limit,
                suppressed,
                "a share of --client-memory-bytes is used up; closed connections that were idle or \
                 had no login"
            );
        }
    }

    fn lock(&self) -> MutexGuard<'_, Occupancy> {
        lock(&self.occupancy)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The key under which a client address is charged. One host can use a whole IPv6 /64, so that is
/// one key. All Unix socket clients share one key.
pub(crate) fn address_key(address: Option<IpAddr>) -> IpAddr {
    match address.map(|it| it.to_canonical()) {
        Some(IpAddr::V6(address)) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        Some(address) => address,
        None => Ipv6Addr::UNSPECIFIED.into(),
    }
}

impl Payer {
    /// Decides which payer the connection itself is charged to: the first one with the highest rank
    /// so far. A connection usually begins with a login, and then belongs to the user who has
    /// logged in.
    fn rank(&self) -> u8 {
        let client = match self.client {
            Client::Guest => 0,
            Client::Unchecked => 1,
            Client::User(_) | Client::Root => 2,
        };
        2 * client + u8::from(self.class != Class::Essential)
    }
}

impl Registration {
    fn transport(&self) -> MutexGuard<'_, Transport> {
        lock(&self.transport)
    }

    /// Returns an empty charge for `payer`. If `payer` has a higher rank than the connection's
    /// current payer, the connection's own charge moves to it.
    fn assign_payer(&self, payer: &Payer) -> Result<Charge, Exhausted> {
        let name = match &payer.client {
            Client::Guest | Client::Unchecked => Some(Arc::clone(&self.address_name)),
            Client::User(name) => Some(Arc::clone(name)),
            Client::Root => None,
        };
        let empty = self.budget.empty_charge(self.id, payer.class, name);
        let mut transport = self.transport();
        if payer.rank() > transport.rank {
            let owner = match &payer.client {
                Client::Guest => None,
                Client::Unchecked => Some(Owner::Address(self.address)),
                Client::User(name) => Some(Owner::User(Arc::clone(name))),
                Client::Root => Some(Owner::Root),
            };
            if let Some(owner) = owner {
                self.budget.lock().trust(self.id, owner, Instant::now());
            }
            let mut charge = empty.sibling();
            charge.try_add(transport.charge.bytes)?;
            (transport.charge, transport.rank) = (charge, payer.rank());
        }
        Ok(empty)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.budget.lock().remove(self.id);
    }
}

impl ConnectionShare {
    /// Sets what the connection has buffered. See [`Charge::resize_input`].
    pub(super) fn set_buffer_bytes(&self, bytes: usize) {
        if let Some(registration) = self.0.get() {
            let mut transport = registration.transport();
            let bytes = transport.fixed_bytes + bytes;
            transport.charge.resize_input(bytes);
        }
    }

    /// Charges input that no request has an account for. See [`Charge::resize_input`].
    pub(super) fn charge_input(&self, bytes: usize) -> Option<Charge> {
        let mut charge = self.0.get()?.transport().charge.sibling();
        charge.resize_input(bytes);
        Some(charge)
    }

    /// Reserves `bytes` for an optional performance buffer, if memory is plentiful.
    pub(super) fn charge_optional(&self, bytes: usize) -> Option<Charge> {
        let registration = self.0.get().filter(|it| it.budget.is_plentiful())?;
        let mut charge = registration.transport().charge.sibling();
        charge.take(bytes).then_some(charge)
    }

    /// See [`Occupancy::set_working`].
    pub(super) fn set_working(&self, is_working: bool) {
        if let Some(Registration { budget, id, .. }) = self.0.get().map(Arc::as_ref) {
            budget.lock().set_working(*id, is_working, Instant::now());
        }
    }
}

impl Account {
    /// The account that the router has opened for a request, if any.
    pub(crate) fn of(head: &Parts) -> Option<&Self> {
        head.extensions.get()
    }

    /// The address that the request's connection was first charged to.
    pub(crate) fn address(&self) -> IpAddr {
        self.0.connection.address
    }

    /// Reserves `bytes` until the request ends.
    pub(crate) fn hold(&self, bytes: usize) -> Result<(), Exhausted> {
        lock(&self.0.held).try_add(bytes)
    }

    /// Reserves `bytes` for a buffer that is yet to be allocated.
    pub(crate) fn try_charge(&self, bytes: usize) -> Result<Charge, Exhausted> {
        let mut charge = self.charge(0);
        charge.try_add(bytes)?;
        Ok(charge)
    }

    /// Counts a buffer that already exists.
    pub(crate) fn charge(&self, bytes: usize) -> Charge {
        let mut charge = self.0.empty.sibling();
        charge.resize(bytes);
        charge
    }

    /// Waits for the memory of a message that cannot be refused. The charge may be smaller than
    /// `bytes`, so that a huge message does not wait forever.
    pub(crate) async fn wait_for(&self, bytes: usize) -> Charge {
        let (budget, mut charge) = (self.budget(), self.charge(0));
        let bytes = bytes.min(budget.total / 32);
        if charge.take_or_evict(bytes) {
            return charge;
        }
        // Wait in a task: a stream whose client stops reading is no longer polled, and would keep
        // the `waiting` lock.
        let (account, mut task) = (self.clone(), JoinSet::new());
        task.spawn(async move { account.wait_in_turn(bytes).await });
        let charged = task.join_next().await.and_then(Result::ok);
        charged.unwrap_or(charge)
    }

    /// Waits behind the connection's earlier messages. One message at a time may exceed the share.
    async fn wait_in_turn(&self, bytes: usize) -> Charge {
        let (budget, connection) = (self.budget(), &self.0.connection);
        let mut charge = self.charge(0);
        let _turn = connection.waiting.lock().await;
        let mut pause = Duration::from_millis(1);
        while !charge.take(bytes) {
            if let Ok(overdraft) = Arc::clone(&connection.overdraft).try_lock_owned()
                && budget.update(|it| it.take_free(connection.id, &charge.holder, bytes))
            {
                (charge.bytes, charge.overdraft) = (bytes, Some(overdraft));
                break;
            }
            sleep(pause).await;
            pause = CHECK_INTERVAL.min(2 * pause);
        }
        if pause > Duration::from_millis(1) {
            budget.update(|occupancy| occupancy.memory.postpone_evictions());
        }
        charge
    }

    /// See [`MemoryBudget::is_plentiful`].
    pub(crate) fn is_plentiful(&self) -> bool {
        self.budget().is_plentiful()
    }

    fn budget(&self) -> &Arc<Budget> {
        &self.0.connection.budget
    }
}

impl Charge {
    /// Adds `bytes`, if they fit in the client's share or evictions free enough memory.
    pub(crate) fn try_add(&mut self, bytes: usize) -> Result<(), Exhausted> {
        if !self.take_or_evict(bytes) {
            return Err(self.budget.refuse(&self.holder, bytes));
        }
        Ok(())
    }

    /// Sets the size, even beyond the client's share.
    pub(crate) fn resize(&mut self, bytes: usize) {
        let old = std::mem::replace(&mut self.bytes, bytes);
        if bytes != old {
            self.budget.update(|it| match bytes.checked_sub(old) {
                Some(more) => it.force(self.connection, &self.holder, more),
                None => it.release(self.connection, &self.holder, old - bytes),
            });
        }
    }

    /// Sets the size of a buffer that the client fills. Such input cannot be refused, and grows at
    /// the speed of the network. If it exceeds the share, connections are therefore closed at once:
    /// idle ones, or else this one if it is untrusted, or else the largest if the total is
    /// exceeded.
    pub(crate) fn resize_input(&mut self, bytes: usize) {
        if bytes <= self.bytes {
            return self.resize(bytes);
        }
        if self.take_or_evict(bytes - self.bytes) {
            return;
        }
        self.resize(bytes);
        let (id, budget) = (self.connection, &self.budget);
        let is_large = bytes > UNTRUSTED_INPUT_BYTES_MAX;
        if is_large && budget.update(|it| !it.is_trusted(id) && it.evict(id)) {
            budget.report_displaced(1);
        } else if budget.lock().memory.used() > budget.total {
            budget.evict_largest();
        }
    }

    /// Keeps this charge until the last copy of `bytes` is dropped.
    pub(crate) fn attach(self, bytes: Bytes) -> Bytes {
        let _charge = self;
        Bytes::from_owner(ChargedBytes { bytes, _charge })
    }

    /// An empty charge with the same holder.
    fn sibling(&self) -> Self {
        Self {
            budget: Arc::clone(&self.budget),
            holder: self.holder.clone(),
            bytes: 0,
            overdraft: None,
            ..*self
        }
    }

    fn take(&mut self, bytes: usize) -> bool {
        let is_taken = (self.budget).update(|it| it.take(self.connection, &self.holder, bytes));
        self.bytes += usize::from(is_taken) * bytes;
        is_taken
    }

    fn take_or_evict(&mut self, bytes: usize) -> bool {
        if self.take(bytes) {
            return true;
        }
        let (id, holder) = (self.connection, &self.holder);
        let take = |it: &mut Occupancy| it.take_by_evicting(id, holder, bytes, self.is_urgent);
        let Some(closed) = self.budget.update(take) else {
            let closed = self
                .budget
                .update(|it| it.evict_largest_for(id, Instant::now()));
            self.budget.report_evicted(closed);
            return closed > 0 && self.take(bytes);
        };
        self.bytes += bytes;
        self.budget.report_displaced(closed);
        true
    }
}

struct ChargedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::timeout;

    use super::*;

    const MIB: usize = 1 << 20;

    fn admit(budget: &Arc<Budget>, connection: &Connection) -> Account {
        let (class, client) = (Class::Ordinary, Client::Unchecked);
        let account = budget.admit(connection, Payer { class, client });
        account.expect("free memory")
    }

    #[tokio::test(start_paused = true)]
    async fn only_lasting_scarcity_closes_the_largest_connection() {
        let budget = Budget::new(128 * MIB);
        let enforcer = Arc::clone(&budget);
        tokio::spawn(async move { enforcer.enforce().await });
        let from = |host| Connection::new(Some(([10, 0, 0, host], 1).into()));
        let (stalled, healthy) = (from(1), from(2));
        let backlog = admit(&budget, &stalled).charge(80 * MIB);
        for _ in 0..10 {
            let _response = admit(&budget, &healthy).charge(15 * MIB);
            sleep(Duration::from_secs(1)).await;
        }
        assert!(stalled.closed().now_or_never().is_none());

        let response = admit(&budget, &healthy).charge(15 * MIB);
        sleep(Duration::from_secs(4)).await;
        assert!(stalled.closed().now_or_never().is_some());
        assert!(healthy.closed().now_or_never().is_none());
        drop((backlog, response, stalled, healthy));
        assert_eq!(budget.used.get(), 0);
        assert!(budget.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_overdraft_does_not_fail_a_modest_client() {
        let budget = Budget::new(128 * MIB);
        let from = |host| Connection::new(Some(([10, 0, 0, host], 1).into()));
        let (stalled, modest) = (from(1), from(2));
        let (greedy, polite) = (admit(&budget, &stalled), admit(&budget, &modest));
        let _backlog = greedy.charge(100 * MIB);
        assert_eq!(polite.hold(MIB), Ok(()));
        assert!(stalled.closed().now_or_never().is_some());
        assert!(modest.closed().now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_search_without_victims_is_not_repeated_for_every_refusal() {
        let budget = Budget::new(128 * MIB);
        let from = |host| Connection::new(Some(([10, 0, 0, host], 1).into()));
        let connections: Vec<_> = (0..250).map(from).collect();
        let accounts: Vec<_> = connections.iter().map(|it| admit(&budget, it)).collect();
        // Each is too small to be closed.
        let _held: Vec<_> = accounts[1..]
            .iter()
            .map(|it| it.charge(400 << 10))
            .collect();
        let id = accounts[0].0.connection.id;
        let search = || budget.update(|it| it.evict_largest_for(id, Instant::now()));
        assert_eq!(search(), 0);
        let _large = accounts[1].charge(20 * MIB);
        assert_eq!(search(), 0);
        sleep(Duration::from_millis(150)).await;
        assert_eq!(search(), 1);
        assert!(connections[1].closed().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_beyond_its_share_sends_one_message_at_a_time() {
        let (budget, connection) = (Budget::new(128 * MIB), Connection::default());
        let account = admit(&budget, &connection);
        let _watches = account.charge(70 * MIB);
        assert_eq!(account.hold(1), Err(Exhausted));
        let first = account.wait_for(MIB).await;
        let wait = || timeout(Duration::from_secs(9), account.wait_for(MIB));
        assert!(wait().await.is_err());
        drop(first);
        assert!(wait().await.is_ok());
    }

    #[test]
    fn an_ipv6_network_has_one_share() {
        let of = |text: &str| address_key(text.parse().ok());
        assert_eq!(of("2001:db8:0:1::1"), of("2001:db8:0:1:ffff::2"));
        assert_ne!(of("2001:db8:0:1::1"), of("2001:db8:0:2::1"));
        assert_ne!(of("::ffff:10.0.0.1"), of("::ffff:10.0.0.2"));
    }
}

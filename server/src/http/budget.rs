//! Charges the memory that clients hold to core's [`MemoryBudget`], and closes the connections that
//! it names. That is the only way to free what a connection has already queued.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use http::request::Parts;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_core::session::{Class, Holder, MemoryBudget};
use quorate_runtime::LogThrottle;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

/// The buffers and state of an idle connection.
const CONNECTION_BYTES: usize = 16 << 10;

/// The task and state of a request or stream, besides its headers and body.
const REQUEST_BYTES: usize = 16 << 10;

/// The time between checks while memory is scarce.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The memory for all clients of a member.
#[derive(Debug)]
pub(crate) struct Budget {
    total: usize,
    state: Mutex<State>,
    is_plentiful: AtomicBool,
    scarce: Notify,
    used: Gauge,
    refused: Counter,
    evicted: Counter,
    warnings: LogThrottle,
}

#[derive(Debug)]
struct State {
    memory: MemoryBudget,
    /// Closes each connection, by its ID.
    connections: BTreeMap<u64, Arc<Notify>>,
    last_id: u64,
}

/// The budget's state in a connection.
#[derive(Debug, Default)]
pub(super) struct ConnectionShare {
    registration: OnceLock<Arc<Registration>>,
    /// Covers [`CONNECTION_BYTES`].
    charge: OnceLock<Charge>,
}

#[derive(Debug)]
struct Registration {
    budget: Arc<Budget>,
    id: u64,
    /// Held by the first message that waits for memory.
    waiting: tokio::sync::Mutex<()>,
    /// Held by the one message that may exceed the connection's share.
    overdraft: Arc<tokio::sync::Mutex<()>>,
}

/// The memory of one request. It is released when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Account(Arc<AccountState>);

#[derive(Debug)]
struct AccountState {
    connection: Arc<Registration>,
    holder: Holder,
    held: Mutex<Charge>,
}

/// Bytes that count against the budget until this is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<Budget>,
    holder: Holder,
    bytes: usize,
    overdraft: Option<OwnedMutexGuard<()>>,
}

/// The connection or its user has reached its share of the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("quorate: this client has reached its share of --client-memory-bytes")]
pub(crate) struct Exhausted;

impl Budget {
    pub(crate) fn new(total: usize) -> Arc<Self> {
        Arc::new(Self {
            total,
            state: Mutex::new(State {
                memory: MemoryBudget::new(total),
                connections: BTreeMap::new(),
                last_id: 0,
            }),
            is_plentiful: AtomicBool::new(true),
            scarce: Notify::new(),
            used: Gauge::default(),
            refused: Counter::default(),
            evicted: Counter::default(),
            warnings: LogThrottle::new(1, Duration::from_secs(10)),
        })
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let limit: Gauge = Gauge::default();
        limit.set(self.total as i64);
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
    }

    /// Admits a request. For `class` and `user`, see [`Holder::new`].
    pub(crate) fn admit(
        self: &Arc<Self>,
        connection: &super::Connection,
        (class, user): (Class, Option<Arc<str>>),
        head: &Parts,
    ) -> Result<Account, Exhausted> {
        let share = &connection.0.share;
        let registration = share.registration.get_or_init(|| {
            let mut state = self.lock();
            state.last_id += 1;
            let id = state.last_id;
            state
                .connections
                .insert(id, Arc::clone(&connection.0.close));
            Arc::new(Registration {
                budget: Arc::clone(self),
                id,
                waiting: tokio::sync::Mutex::default(),
                overdraft: Arc::default(),
            })
        });
        let holder = Holder::new(class, user, registration.id);
        let mut held = self.empty_charge(&holder);
        held.try_add(REQUEST_BYTES + head_bytes(head))?;
        // A connection usually begins with a login, but belongs to the user who has logged in.
        if class != Class::Essential && share.charge.get().is_none() {
            let mut charge = self.empty_charge(&holder);
            charge.try_add(CONNECTION_BYTES)?;
            let _ = share.charge.set(charge);
        }
        Ok(Account(Arc::new(AccountState {
            connection: Arc::clone(registration),
            holder,
            held: Mutex::new(held),
        })))
    }

    /// Closes connections when memory stays scarce or the budget is exceeded. Never returns.
    pub(crate) async fn enforce(&self) {
        let start = Instant::now();
        loop {
            self.scarce.notified().await;
            while self.evict(quorate_core::Instant::default() + start.elapsed()) {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Returns whether memory is scarce.
    fn evict(&self, now: quorate_core::Instant) -> bool {
        let mut state = self.lock();
        let victims = state.memory.poll_evictions(now);
        let open = victims.iter().filter_map(|id| state.connections.remove(id));
        let closed = open.map(|close| close.notify_one()).count();
        let is_scarce = state.memory.is_scarce();
        drop(state);
        if closed > 0 {
            self.evicted.inc_by(closed as u64);
            warn!(
                closed,
                limit = self.total,
                "--client-memory-bytes is used up; closed the connections that hold the most"
            );
        }
        is_scarce
    }

    fn empty_charge(self: &Arc<Self>, holder: &Holder) -> Charge {
        Charge {
            budget: Arc::clone(self),
            holder: holder.clone(),
            bytes: 0,
            overdraft: None,
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut MemoryBudget) -> T) -> T {
        let memory = &mut self.lock().memory;
        let result = change(memory);
        self.used.set(memory.used() as i64);
        self.is_plentiful
            .store(memory.is_plentiful(), Ordering::Relaxed);
        if memory.is_scarce() {
            self.scarce.notify_one();
        }
        result
    }

    fn refuse(&self, holder: &Holder, bytes: usize) -> Exhausted {
        self.refused.inc();
        if let Some(suppressed) = self.warnings.admit(std::time::Instant::now()) {
            warn!(
                user = ?holder.user(),
                bytes,
                limit = self.total,
                suppressed,
                "refused a client that has reached its share of --client-memory-bytes"
            );
        }
        Exhausted
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts the target three times, because a v2 request copies its key.
fn head_bytes(head: &Parts) -> usize {
    let target = head.uri.path_and_query().map_or(0, |it| it.as_str().len());
    let fields = head.headers.iter();
    let fields = fields.map(|(name, value)| 128 + name.as_str().len() + value.len());
    3 * target + fields.sum::<usize>()
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.budget.lock().connections.remove(&self.id);
    }
}

impl Account {
    /// The account that the router has opened for a request, if any.
    pub(crate) fn of(head: &Parts) -> Option<&Self> {
        head.extensions.get()
    }

    /// Takes `bytes` until the request ends.
    pub(crate) fn hold(&self, bytes: usize) -> Result<(), Exhausted> {
        let mut held = self.0.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.try_add(bytes)
    }

    /// Takes `bytes` for a buffer that is yet to be allocated.
    pub(crate) fn try_charge(&self, bytes: usize) -> Result<Charge, Exhausted> {
        let mut charge = self.charge(0);
        charge.try_add(bytes)?;
        Ok(charge)
    }

    /// Counts a buffer that already exists.
    pub(crate) fn charge(&self, bytes: usize) -> Charge {
        let mut charge = self.budget().empty_charge(&self.0.holder);
        charge.resize(bytes);
        charge
    }

    /// Waits for the memory of a message that cannot be refused. The charge may be smaller than
    /// `bytes`, so that a huge message does not wait forever.
    pub(crate) async fn wait_for(&self, bytes: usize) -> Charge {
        let (budget, mut charge) = (self.budget(), self.charge(0));
        let bytes = bytes.min(budget.total / 32);
        if budget.update(|memory| memory.take(&self.0.holder, bytes)) {
            charge.bytes = bytes;
            return charge;
        }
        // A stream whose client stops reading is no longer polled, and must not keep its turn.
        let (account, mut task) = (self.clone(), JoinSet::new());
        task.spawn(async move { account.wait_in_turn(bytes).await });
        let charged = task.join_next().await.and_then(Result::ok);
        charged.unwrap_or(charge)
    }

    async fn wait_in_turn(&self, bytes: usize) -> Charge {
        let (budget, holder, connection) = (self.budget(), &self.0.holder, &self.0.connection);
        let mut charge = self.charge(0);
        let _turn = connection.waiting.lock().await;
        let mut pause = Duration::from_millis(1);
        while !budget.update(|memory| memory.take(holder, bytes)) {
            if let Ok(overdraft) = Arc::clone(&connection.overdraft).try_lock_owned()
                && budget.update(|memory| memory.take_free(holder, bytes))
            {
                charge.overdraft = Some(overdraft);
                break;
            }
            sleep(pause).await;
            pause = CHECK_INTERVAL.min(2 * pause);
        }
        charge.bytes = bytes;
        if pause > Duration::from_millis(1) {
            budget.update(MemoryBudget::postpone_evictions);
        }
        charge
    }

    /// See [`MemoryBudget::is_plentiful`].
    pub(crate) fn is_plentiful(&self) -> bool {
        self.budget().is_plentiful.load(Ordering::Relaxed)
    }

    fn budget(&self) -> &Arc<Budget> {
        &self.0.connection.budget
    }
}

impl Charge {
    /// Takes `bytes` more, if they are within the client's share.
    pub(crate) fn try_add(&mut self, bytes: usize) -> Result<(), Exhausted> {
        if !self
            .budget
            .update(|memory| memory.take(&self.holder, bytes))
        {
            return Err(self.budget.refuse(&self.holder, bytes));
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Sets the size, even beyond the client's share.
    pub(crate) fn resize(&mut self, bytes: usize) {
        let old = std::mem::replace(&mut self.bytes, bytes);
        if bytes != old {
            self.budget.update(|memory| match bytes.checked_sub(old) {
                Some(more) => memory.force(&self.holder, more),
                None => memory.release(&self.holder, old - bytes),
            });
        }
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
    use crate::http::Connection;

    const MIB: usize = 1 << 20;

    fn admit(budget: &Arc<Budget>, connection: &Connection) -> Account {
        let head = http::Request::new(()).into_parts().0;
        let account = budget.admit(connection, (Class::Ordinary, None), &head);
        account.expect("free memory")
    }

    #[tokio::test(start_paused = true)]
    async fn only_lasting_scarcity_closes_the_largest_connection() {
        let budget = Budget::new(128 * MIB);
        let enforcer = Arc::clone(&budget);
        tokio::spawn(async move { enforcer.enforce().await });
        let (stalled, healthy) = (Connection::default(), Connection::default());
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
        assert!(budget.lock().connections.is_empty());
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
}

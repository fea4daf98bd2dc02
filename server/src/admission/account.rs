//! The [`Account`] of one connection or request: the memory that it holds, the limits that it has
//! met, and its usage counts.
//!
//! The *budget* is the memory that all clients together may hold, and a [`Charge`] reserves bytes
//! in it for one account. *Core* is the state machine in `quorate_core` that grants, queues or
//! refuses charges, and picks the clients to evict. A *guest* is a connection without a login.
//! *Rates* and *quotas* are the operator's rules. The parent module has the overview.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use http::request::Parts;
use quorate_core::session::{AccountId, ChargeKind, Measure, QueuePlace};
use quorate_core::store::Rule;
use quorate_runtime::{Owner, UnreadMeter};
use tokio::sync::{SetOnce, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use super::budget::{Budget, Core, address_key, address_name};
use super::report::{Action, Limit};
use super::rules::Metered;
use crate::usage::{Activity, Trace, rule_label};

/// The memory of a request's or stream's handler, without its body and its transport's charge.
const HANDLER_BYTES: usize = 12 << 10;

/// How long a request without a deadline waits at one limit. etcd gives up on a write after 7 s.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The pause before a message that cannot be refused tries again to get into the queue.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The gRPC metadata with a v3 token.
static TOKEN: HeaderName = HeaderName::from_static("token");

/// The user whose credentials a request carries.
pub(crate) enum User {
    Anonymous,
    Named(String),
    /// The credentials are invalid, or have not been checked yet.
    Unverified,
}

/// A connection or request that the budget can evict. The HTTP layer implements this.
pub(crate) trait Victim: Send + Sync {
    fn account(&self) -> &Account;

    /// Ends, drains or closes it, as `measure` says. May be called under any lock, so it must only
    /// signal the task that does the work.
    fn evict(self: Arc<Self>, measure: Measure, limit: Limit);
}

/// The account of a connection or request. It closes with its last clone and its last [`Charge`].
#[derive(Clone, Debug)]
pub(crate) struct Account(Arc<State>);

#[derive(Debug)]
struct State {
    budget: Arc<Budget>,
    id: AccountId,
    /// For a request, the account of its connection. `None` for a connection.
    connection: Option<Account>,
    client: Option<SocketAddr>,
    victim: Weak<dyn Victim>,
    /// Whether the connection is no longer a guest. Unused for a request.
    is_trusted: AtomicBool,
    /// Set once the client has closed its side of the connection. Unused for a request.
    input_end: SetOnce<()>,
    /// The longest chunk of the response that needs no charge of its own.
    covered_bytes: AtomicUsize,
    deadline: OnceLock<Instant>,
    /// The first limit that has refused or ended this request or connection.
    limit: OnceLock<Limit>,
    /// The label of the quota or rate that has refused the request. Boxed, because few requests
    /// have one.
    rule: OnceLock<Box<HeaderValue>>,
    /// Set once the request has passed its rate limits. Boxed for the same reason.
    metered: OnceLock<Box<Metered>>,
    trace: Mutex<Trace>,
}

/// Bytes that count against an account until this is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    account: Account,
    bytes: usize,
}

/// A charge in core's queue. Dropping this refuses it.
#[derive(Debug)]
pub(crate) struct Waiter {
    account: Account,
    bytes: usize,
    sender: oneshot::Sender<Charge>,
}

/// Why a wait has ended without its charge.
enum NoCharge {
    /// The charge is unlikely to be granted, or waiting would itself exceed the budget.
    NotQueued,
    /// Core has removed the charge from its queue.
    Revoked,
}

/// The memory did not become free in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("quorate: this client has reached its share of --client-memory-bytes")]
pub(crate) struct Refused;

impl Account {
    pub(crate) fn for_connection(
        budget: &Arc<Budget>,
        client: Option<SocketAddr>,
        victim: Weak<dyn Victim>,
    ) -> Self {
        let (address, handle) = (address_name(client), Weak::clone(&victim));
        let id = budget.update(|core, now| core.open_connection(now, &address, handle));
        Self::new(budget, id, None, client, victim)
    }

    /// Opens the account of a request on this connection, for which `bytes` are allocated already.
    pub(crate) fn for_request(&self, victim: Weak<dyn Victim>, bytes: usize) -> Self {
        let id = self.update(|core, now, connection| {
            let id = core.open_request(connection, Weak::clone(&victim));
            core.force_input(now, id, bytes);
            id
        });
        Self::new(&self.0.budget, id, Some(self), self.0.client, victim)
    }

    fn new(
        budget: &Arc<Budget>,
        id: AccountId,
        connection: Option<&Self>,
        client: Option<SocketAddr>,
        victim: Weak<dyn Victim>,
    ) -> Self {
        Self(Arc::new(State {
            budget: Arc::clone(budget),
            id,
            connection: connection.cloned(),
            client,
            victim,
            is_trusted: AtomicBool::new(false),
            input_end: SetOnce::new(),
            covered_bytes: AtomicUsize::new(0),
            deadline: OnceLock::new(),
            limit: OnceLock::new(),
            rule: OnceLock::new(),
            metered: OnceLock::new(),
            trace: Mutex::default(),
        }))
    }

    /// The account of a request that a listener has received.
    pub(crate) fn of(head: &Parts) -> Option<&Self> {
        head.extensions.get()
    }

    pub(crate) fn client(&self) -> Option<SocketAddr> {
        self.0.client
    }

    /// See [`address_key`].
    pub(crate) fn address(&self) -> IpAddr {
        address_key(self.0.client.map(|it| it.ip()))
    }

    /// Ends the connection's guest status if `owner` returns the owner of this request. It returns
    /// `None` without a login, and is called only while the connection is a guest.
    pub(crate) fn trust(&self, owner: impl FnOnce() -> Option<Owner>) {
        let is_trusted = &self.0.connection.as_ref().unwrap_or(self).0.is_trusted;
        if !is_trusted.load(Ordering::Relaxed)
            && let Some(owner) = owner()
        {
            let user: Option<Arc<str>> = match owner {
                Owner::Root => Some("root".into()),
                Owner::User(name) => Some(format!("user {name}").into()),
                Owner::Client(_) | _ => None,
            };
            self.update(|core, _, id| core.trust(id, user.as_ref()));
            is_trusted.store(true, Ordering::Relaxed);
        }
    }

    /// Updates what `top` and the slow log know about this request.
    pub(crate) fn trace<T>(&self, change: impl FnOnce(&mut Trace) -> T) -> T {
        change(&mut self.0.trace.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The request counts for `top`. `None` unless this is a client of a member.
    pub(crate) fn activity(&self) -> Option<&Activity> {
        self.0.budget.activity()
    }

    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.0.budget
    }

    /// Attributes this request to its client (user, address and library) in the counts for
    /// `quoratectl top`. `auth_version` is the version of the users and roles, or `None` while
    /// authentication is off.
    ///
    /// The connection caches its client under a fingerprint of `auth_version` and the relevant
    /// headers, so `user` is called only if one of them has changed.
    pub(crate) fn identify(
        &self,
        headers: &HeaderMap,
        method: &'static str,
        auth_version: Option<u64>,
        user: impl FnOnce() -> User,
    ) {
        let (Some(activity), Some(connection)) = (self.activity(), &self.0.connection) else {
            return;
        };
        let text = |name: &HeaderName| headers.get(name).map_or(&[][..], HeaderValue::as_bytes);
        let agent = text(&USER_AGENT);
        let fingerprint = Some(match auth_version {
            Some(version) => activity.hash(version, [text(&TOKEN), text(&AUTHORIZATION), agent]),
            None => activity.hash(0, [agent]),
        });
        let known = |it: &mut Trace| it.client.clone().filter(|_| it.fingerprint == fingerprint);
        let client = connection.trace(known).unwrap_or_else(|| {
            let (name, fingerprint) = match user() {
                User::Anonymous => (None, fingerprint),
                User::Named(name) => (Some(name), fingerprint),
                // Without a fingerprint, the next request looks its user up again.
                User::Unverified => (None, None),
            };
            let client = activity.client(name, self.0.client.map(|it| it.ip()), agent);
            let remembered = Some(Arc::clone(&client));
            connection.trace(|it| (it.client, it.fingerprint) = (remembered, fingerprint));
            client
        });
        self.trace(|trace| {
            trace.client = Some(client);
            trace.counts.calls += 1;
            if trace.method.is_empty() {
                trace.method = method;
            }
        });
    }

    /// Waits for the memory of a request's handler.
    pub(crate) async fn admit(&self, kind: ChargeKind) -> Result<(), Refused> {
        self.hold(kind, HANDLER_BYTES).await
    }

    /// Makes every wait end shortly before the client gives up, so that it learns the outcome.
    pub(crate) fn set_timeout(&self, timeout: Duration) {
        let margin = (timeout / 10).min(Duration::from_millis(250));
        let _ = self.0.deadline.set(Instant::now() + (timeout - margin));
    }

    /// When a wait that begins now ends in a refusal.
    pub(crate) fn deadline(&self) -> Instant {
        let deadline = self.0.deadline.get().copied();
        deadline.unwrap_or_else(|| Instant::now() + WAIT_MAX)
    }

    /// Waits for `bytes`, and keeps them until the account closes.
    pub(crate) async fn hold(&self, kind: ChargeKind, bytes: usize) -> Result<(), Refused> {
        // Empty the charge, so that dropping it releases nothing. Core releases the bytes when the
        // account closes.
        self.reserve(kind, bytes).await?.bytes = 0;
        Ok(())
    }

    /// Reserves memory in advance for a response that is streamed in chunks of about `bytes`:
    /// enough for four chunks on their way to the client. Chunks of up to twice that size then need
    /// no charge of their own. Without this wait, a burst of such responses would overdraw the
    /// budget.
    pub(crate) async fn hold_chunks(&self, bytes: usize) -> Result<(), Refused> {
        self.hold(ChargeKind::Brief, 4 * bytes).await?;
        self.0.covered_bytes.store(2 * bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Whether [`Self::hold_chunks`] has paid for a chunk of this size.
    pub(crate) fn covers_chunk(&self, bytes: usize) -> bool {
        bytes <= self.0.covered_bytes.load(Ordering::Relaxed)
    }

    /// Waits for the memory of a buffer that is yet to be allocated.
    pub(crate) async fn reserve(&self, kind: ChargeKind, bytes: usize) -> Result<Charge, Refused> {
        if let Some(charge) = self.try_reserve(kind, bytes) {
            return Ok(charge);
        }
        // Boxed, because every request allocates and copies the future of this function.
        let waited = Box::pin(timeout_at(self.deadline(), self.wait(kind, bytes))).await;
        waited.ok().and_then(Result::ok).ok_or_else(|| {
            self.refuse(Limit::Memory);
            Refused
        })
    }

    pub(crate) fn try_reserve(&self, kind: ChargeKind, bytes: usize) -> Option<Charge> {
        let is_taken = self.update(|core, now, id| core.take(now, id, kind, bytes));
        is_taken.then(|| self.granted(bytes))
    }

    /// Waits for the memory of a message that cannot be refused. The charge may be smaller than
    /// `bytes`, so that a huge message does not wait forever.
    pub(crate) async fn wait_for(&self, bytes: usize) -> Charge {
        let kind = ChargeKind::Brief;
        // Add a quarter for the pieces in which the message is sent. Cap the result at 1/32 of the
        // budget, because core lets such a charge use more of the budget than a larger one.
        let bytes = (bytes / 4 * 5).min(self.0.budget.total() / 32);
        loop {
            if let Some(charge) = self.try_reserve(kind, bytes) {
                return charge;
            }
            match self.wait(kind, bytes).await {
                Ok(charge) => return charge,
                // Core revokes a wait when it needs to free memory. If this stream holds much, end
                // it. Otherwise queue again after a pause.
                Err(NoCharge::Revoked) if self.update(|core, _, id| core.is_large(id)) => {
                    self.end(Limit::Memory);
                }
                Err(NoCharge::Revoked | NoCharge::NotQueued) => {}
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Charges a buffer that already exists. Never waits, and so may overdraw the budget.
    pub(crate) fn charge(&self, bytes: usize) -> Charge {
        let mut charge = self.granted(0);
        charge.resize(bytes);
        charge
    }

    /// Returns the callback that charges the events which a watch's client has not read yet.
    pub(crate) fn unread_meter(&self) -> UnreadMeter {
        let charge = Mutex::new(self.charge(0));
        Arc::new(move |bytes| {
            let mut charge = charge.lock().unwrap_or_else(PoisonError::into_inner);
            charge.resize(bytes);
        })
    }

    /// Whether so much of the budget is free that buffers may grow just to gain speed.
    pub(crate) fn is_plentiful(&self) -> bool {
        self.0.budget.is_plentiful()
    }

    /// Whether this connection must not read for now.
    pub(crate) fn pauses_input(&self) -> bool {
        let is_guest = !self.0.is_trusted.load(Ordering::Relaxed);
        self.0.budget.pauses_input(is_guest)
    }

    /// Records that the client of this connection has closed its side.
    pub(crate) fn on_input_end(&self) {
        let _ = self.0.input_end.set(());
    }

    /// Waits until the client has closed its side of the connection. That does not cancel an HTTP/1
    /// request by itself, because the client may still read the response.
    pub(super) async fn input_end(&self) {
        let connection = self.0.connection.as_ref().unwrap_or(self);
        connection.0.input_end.wait().await;
    }

    /// The limit to name in the response.
    pub(crate) fn limit(&self) -> Option<Limit> {
        self.0.limit.get().copied()
    }

    pub(crate) fn name_limit(&self, limit: Limit) {
        let _ = self.0.limit.set(limit);
    }

    /// Counts and logs the refusal of this request, and names the limit in its response.
    pub(crate) fn refuse(&self, limit: Limit) {
        self.name_limit(limit);
        self.record(limit, Action::Refused);
    }

    /// Like [`Self::refuse`], and also names the rule.
    pub(super) fn refuse_by(&self, limit: Limit, rule: &Rule) {
        if let Ok(label) = HeaderValue::try_from(rule_label(rule)) {
            let _ = self.0.rule.set(Box::new(label));
        }
        self.refuse(limit);
    }

    /// The rule to name in the response.
    pub(crate) fn rule(&self) -> Option<&HeaderValue> {
        self.0.rule.get().map(Box::as_ref)
    }

    /// Whether the rates have already admitted this request.
    pub(super) fn is_metered(&self) -> bool {
        self.0.metered.get().is_some()
    }

    /// Charges the response to its rates when this account closes.
    pub(super) fn set_metered(&self, metered: Metered) {
        let _ = self.0.metered.set(Box::new(metered));
    }

    /// Ends this request, even if its client no longer reads.
    pub(crate) fn end(&self, limit: Limit) {
        self.record(limit, Action::Ended);
        if let Some(victim) = self.0.victim.upgrade() {
            victim.evict(Measure::End, limit);
        }
    }

    pub(crate) fn record(&self, limit: Limit, action: Action) {
        let owner = self.update(|core, _, id| Arc::clone(core.owner(id)));
        self.0.budget.record(limit, action, self.0.client, &owner);
    }

    /// Calls `change` with core's `Admission`, the current time and this account's ID.
    pub(crate) fn update<T>(
        &self,
        change: impl FnOnce(&mut Core, quorate_core::Instant, AccountId) -> T,
    ) -> T {
        (self.0.budget).update(|core, now| change(core, now, self.0.id))
    }

    /// Reports how much of a connection's input belongs to no request, such as trailers and unknown
    /// frames. It can make an HTTP library allocate a hundred times its size, so core may ask to
    /// measure the memory of the process at once.
    pub(crate) fn set_stray_input(&self, bytes: usize) {
        if self.update(|core, _, id| core.set_stray_input(id, bytes)) {
            self.0.budget.measure();
        }
    }

    async fn wait(&self, kind: ChargeKind, bytes: usize) -> Result<Charge, NoCharge> {
        let (account, (sender, receiver)) = (self.clone(), oneshot::channel());
        let waiter = Waiter {
            account,
            bytes,
            sender,
        };
        let place = self.update(|core, now, id| core.wait(now, id, kind, bytes, waiter));
        let _queued = Queued {
            account: self,
            place: place.or(Err(NoCharge::NotQueued))?,
            since: Instant::now(),
        };
        self.0.budget.metrics.waits.inc();
        receiver.await.or(Err(NoCharge::Revoked))
    }

    /// Wraps `bytes` that core has already counted, so that dropping the result releases them.
    fn granted(&self, bytes: usize) -> Charge {
        let account = self.clone();
        Charge { account, bytes }
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.budget.update(|core, now| core.close(now, self.id));
        let trace = self.trace.get_mut().unwrap_or_else(PoisonError::into_inner);
        trace.counts.refused += u64::from(self.limit.get().is_some());
        if let Some(metered) = self.metered.get() {
            let (_, response_bytes) = trace.bytes();
            metered.on_response(response_bytes);
        }
        trace.finish(self.budget.activity());
    }
}

/// A place in core's queue of charges. Dropping it leaves the queue and records the time waited.
struct Queued<'a> {
    account: &'a Account,
    place: QueuePlace,
    since: Instant,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.account
            .update(|core, now, _| core.cancel(now, self.place));
        self.account
            .trace(|trace| trace.on_wait(self.since.into_std()));
    }
}

impl Waiter {
    /// If the request has gone meanwhile, its charge is dropped and so released.
    pub(super) fn grant(self) {
        let _ = self.sender.send(self.account.granted(self.bytes));
    }
}

impl Charge {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the size, and waits for any growth.
    pub(crate) async fn set(&mut self, kind: ChargeKind, bytes: usize) -> Result<(), Refused> {
        if bytes > self.bytes {
            self.account.hold(kind, bytes - self.bytes).await?;
            self.bytes = bytes;
        }
        self.resize(bytes);
        Ok(())
    }

    /// Sets the size without waiting, which may overdraw the budget.
    pub(crate) fn resize(&mut self, bytes: usize) {
        let old = std::mem::replace(&mut self.bytes, bytes);
        if bytes > old {
            self.account
                .update(|core, _, id| core.force(id, bytes - old));
        } else if bytes < old {
            self.account
                .update(|core, _, id| core.release(id, old - bytes));
        }
    }

    /// Like [`Self::resize`], for a buffer that the client fills. If this connection is a large
    /// guest, and guests exceed their share of the budget, growth closes it at once.
    pub(crate) fn resize_input(&mut self, bytes: usize) {
        let Some(more @ 1..) = bytes.checked_sub(self.bytes) else {
            return self.resize(bytes);
        };
        self.bytes = bytes;
        self.account
            .update(|core, now, id| core.force_input(now, id, more));
    }

    /// Keeps this charge until the last copy of `bytes` is dropped.
    pub(crate) fn attach(self, bytes: Bytes) -> Bytes {
        struct Charged {
            bytes: Bytes,
            _charge: Charge,
        }
        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        let _charge = self;
        Bytes::from_owner(Charged { bytes, _charge })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

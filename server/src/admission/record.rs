//! The [`Record`] of one request or connection. It is made where the request enters, and holds its
//! charge, client, deadline, times and outcome. `top`, the rates and the log of slow requests read
//! it when it ends.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use http::header::HeaderValue;
use http::request::Parts;
use quorate_core::Instant as CoreInstant;
use quorate_core::session::{AccountId, ChargeKind, Measure, Prepaid, WAIT_MAX};
use quorate_core::store::Rule;
use quorate_runtime::Owner;
use tokio::sync::SetOnce;
use tokio::time::Instant;

use super::budget::{Budget, Core, address_key, address_name};
use super::charge::Refused;
use super::lock;
use super::report::{Action, Limit};
use super::rules::Metered;
use crate::usage::{Activity, Facts, rule_label};

pub(crate) enum User {
    Anonymous,
    Named(String),
    /// The credentials are invalid, or have not been checked yet.
    Unverified,
}

/// A handle to a record, which ends with its last clone and its last charge.
#[derive(Clone, Debug)]
pub(crate) struct Record(pub(super) Arc<State>);

#[derive(Debug)]
pub(crate) struct State {
    budget: Arc<Budget>,
    id: AccountId,
    /// For a request, the record of its connection.
    connection: Option<Record>,
    client: Option<SocketAddr>,
    started: CoreInstant,
    prepaid: Prepaid,
    pub(super) live: Live,
}

#[derive(Debug, Default)]
pub(super) struct Live {
    pub(super) upload_bytes: AtomicUsize,
    /// The longest chunk of the response that needs no charge of its own.
    pub(super) covered_bytes: AtomicUsize,
    /// The memory of the chunks of the response that the transport has yet to write.
    pub(super) unsent_bytes: AtomicUsize,
    has_responded: AtomicBool,
    deadline: OnceLock<Instant>,
    /// The first limit that has refused or ended it, and the label of that limit's rule.
    pub(super) limit: OnceLock<Limit>,
    rule: OnceLock<Box<HeaderValue>>,
    /// Set once the request has passed its rates, to charge its response to them at the end.
    pub(super) metered: OnceLock<Box<Metered>>,
    is_ended: AtomicBool,
    pub(super) waker: AtomicWaker,
    facts: Mutex<Facts>,
    // Only a connection uses the rest.
    is_trusted: AtomicBool,
    is_multiplexed: AtomicBool,
    is_draining: AtomicBool,
    requests: AtomicUsize,
    /// Set once the client has closed its side.
    input_end: SetOnce<()>,
}

impl Record {
    pub(crate) fn for_connection(budget: &Arc<Budget>, client: Option<SocketAddr>) -> Self {
        let address = address_name(client);
        Self::new(budget, None, client, |core, now, handle| {
            (
                core.open_connection(now, &address, handle),
                Prepaid::default(),
            )
        })
    }

    /// Opens the record of a request on this connection, with its first charge.
    pub(crate) fn for_request(&self, head_bytes: usize, body_bytes: Option<u64>) -> Self {
        self.link().requests.fetch_add(1, Relaxed);
        let open = |core: &mut Core, now, handle| {
            let id = core.open_request(self.0.id, handle);
            (id, core.charge_head(now, id, head_bytes, body_bytes))
        };
        Self::new(&self.0.budget, Some(self), self.0.client, open)
    }

    fn new(
        budget: &Arc<Budget>,
        connection: Option<&Self>,
        client: Option<SocketAddr>,
        open: impl FnOnce(&mut Core, CoreInstant, Weak<State>) -> (AccountId, Prepaid),
    ) -> Self {
        let started = budget.now();
        Self(Arc::new_cyclic(|handle| {
            let (id, prepaid) = budget.update(|core| open(core, started, Weak::clone(handle)));
            State {
                budget: Arc::clone(budget),
                id,
                connection: connection.cloned(),
                client,
                started,
                prepaid,
                live: Live::default(),
            }
        }))
    }

    /// The record of a request that a listener has received, unless it is a v3 call.
    pub(crate) fn of(head: &Parts) -> Option<&Self> {
        head.extensions.get()
    }

    /// The client's address; `None` on a Unix socket.
    pub(crate) fn client(&self) -> Option<SocketAddr> {
        self.0.client
    }

    pub(crate) fn address(&self) -> IpAddr {
        address_key(self.0.client.map(|it| it.ip()))
    }

    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.0.budget
    }

    /// The request counts for `top`. `None` unless this is a client of a member.
    pub(crate) fn activity(&self) -> Option<&Activity> {
        self.0.budget.activity()
    }

    pub(crate) fn started(&self) -> Instant {
        self.0.budget.instant(self.0.started)
    }

    /// The time since the request entered, in which all times of its [`Facts`] are given.
    pub(crate) fn age(&self) -> Duration {
        self.0.budget.now().since(self.0.started)
    }

    pub(crate) fn facts<T>(&self, change: impl FnOnce(&mut Facts) -> T) -> T {
        change(&mut lock(&self.0.live.facts))
    }

    /// Records a wait at a limit, which began at this [age](Self::age) and ends now.
    pub(crate) fn on_wait(&self, since: Duration) {
        self.facts(|facts| facts.on_wait(since, self.age()));
    }

    /// Ends the connection's guest status if `owner` returns the owner of this request. It returns
    /// `None` without a login, and is called only while the connection is a guest.
    pub(crate) fn trust(&self, owner: impl FnOnce() -> Option<Owner>) {
        if self.is_guest()
            && let Some(owner) = owner()
        {
            let user: Option<Arc<str>> = match owner {
                Owner::Root => Some("root".into()),
                Owner::User(name) => Some(format!("user {name}").into()),
                Owner::Client(_) | _ => None,
            };
            self.update(|core, id| core.trust(id, user.as_ref()));
            self.link().is_trusted.store(true, Relaxed);
        }
    }

    pub(crate) fn is_guest(&self) -> bool {
        !self.link().is_trusted.load(Relaxed)
    }

    /// Attributes this request to its client: a user, an address and the library that `agent`
    /// names. The connection remembers its client, so `user` is called only if `agent` or
    /// `credentials` have changed. Those are the version of the users and roles, and the texts of
    /// two headers.
    pub(crate) fn identify(
        &self,
        agent: &[u8],
        credentials: Option<(u64, [&[u8]; 2])>,
        user: impl FnOnce() -> User,
    ) {
        let (Some(activity), Some(connection)) = (self.activity(), &self.0.connection) else {
            return;
        };
        let fingerprint = Some(match credentials {
            Some((version, [token, other])) => activity.hash(version, [token, other, agent]),
            None => activity.hash(0, [agent]),
        });
        let known = |it: &mut Facts| it.client.clone().filter(|_| it.fingerprint == fingerprint);
        let client = connection.facts(known).unwrap_or_else(|| {
            let (name, fingerprint) = match user() {
                User::Anonymous => (None, fingerprint),
                User::Named(name) => (Some(name), fingerprint),
                // Without a fingerprint, the next request looks its user up again.
                User::Unverified => (None, None),
            };
            let client = activity.client(name, self.0.client.map(|it| it.ip()), agent);
            let remembered = Some(Arc::clone(&client));
            connection.facts(|it| (it.client, it.fingerprint) = (remembered, fingerprint));
            client
        });
        self.facts(|facts| facts.client = Some(client));
    }

    /// Waits for the memory of a request's handler, which it holds as long as `kind` says. Most
    /// requests have it from their first charge.
    pub(crate) async fn admit(&self, kind: ChargeKind) -> Result<(), Refused> {
        if self.0.prepaid.covers_handler(kind) {
            return Ok(());
        }
        if kind != ChargeKind::Brief {
            self.set_lasting();
        }
        let bytes = self.update(|core, id| core.handler_charge(id, self.0.prepaid, kind));
        Box::pin(self.hold(kind, bytes)).await
    }

    /// Lets the client open another stream beside this request, which may stay open for long.
    pub(crate) fn set_lasting(&self) {
        self.update(Core::set_lasting);
        if self.is_multiplexed() {
            self.connection().wake();
        }
    }

    /// The bytes of the request's body that its first charge covers.
    pub(crate) fn prepaid_body(&self) -> usize {
        self.0.prepaid.body_bytes()
    }

    /// Makes every wait end shortly before the client gives up, so that it learns the outcome.
    pub(crate) fn set_timeout(&self, timeout: Duration) {
        let margin = (timeout / 10).min(Duration::from_millis(250));
        let deadline = self.started() + (timeout - margin);
        let _ = self.0.live.deadline.set(deadline);
    }

    /// When a wait that begins now ends in a refusal.
    pub(crate) fn deadline(&self) -> Instant {
        let deadline = self.client_deadline();
        deadline.unwrap_or_else(|| Instant::now() + WAIT_MAX)
    }

    /// See [`Self::set_timeout`].
    pub(super) fn client_deadline(&self) -> Option<Instant> {
        self.0.live.deadline.get().copied()
    }

    /// Records that the handler has returned. A body that is read later belongs to a stream such as
    /// a watch, whose client may rightly be idle.
    pub(crate) fn on_response(&self) {
        self.0.live.has_responded.store(true, Relaxed);
    }

    pub(crate) fn has_responded(&self) -> bool {
        self.0.live.has_responded.load(Relaxed)
    }

    /// Whether a body or response whose time is up gets more, because it waits for its turn.
    pub(crate) fn extend_transfer(&self) -> bool {
        self.update_now(Core::extend_transfer)
    }

    pub(crate) fn limit(&self) -> Option<Limit> {
        self.0.live.limit.get().copied()
    }

    pub(crate) fn rule(&self) -> Option<&HeaderValue> {
        self.0.live.rule.get().map(Box::as_ref)
    }

    /// Counts and logs the refusal of this request, and names the limit in its response.
    pub(crate) fn refuse(&self, limit: Limit) {
        let _ = self.0.live.limit.set(limit);
        self.report(limit, Action::Refused);
    }

    pub(super) fn refuse_by(&self, limit: Limit, rule: &Rule) {
        if let Ok(label) = HeaderValue::try_from(rule_label(rule)) {
            let _ = self.0.live.rule.set(Box::new(label));
        }
        self.refuse(limit);
    }

    /// Ends this request, even if its client no longer reads.
    pub(crate) fn end(&self, limit: Limit) {
        self.report(limit, Action::Ended);
        self.evict(Measure::End, limit);
    }

    pub(crate) fn report(&self, limit: Limit, action: Action) {
        let owner = self.update(|core, id| Arc::clone(core.owner(id)));
        self.0.budget.report(limit, action, self.0.client, &owner);
    }

    /// May be called under any lock, so it only signals the task that does the work.
    pub(super) fn evict(&self, measure: Measure, limit: Limit) {
        if measure == Measure::Drain {
            return self.drain_connection();
        }
        if self.0.connection.is_some() {
            let _ = self.0.live.limit.set(limit);
        }
        // HTTP/1 can end a request only by closing its connection.
        let victim = if self.is_multiplexed() {
            self
        } else {
            self.connection()
        };
        victim.0.live.is_ended.store(true, SeqCst);
        victim.wake();
    }

    /// Whether this request must end, or this connection close.
    pub(crate) fn is_ended(&self) -> bool {
        self.0.live.is_ended.load(SeqCst)
    }

    /// Waits until it [has ended](Self::is_ended). Only the task that serves it may call this.
    pub(crate) fn poll_ended(&self, context: &Context<'_>) -> Poll<()> {
        self.0.live.waker.register(context.waker());
        if self.is_ended() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    pub(crate) fn wake(&self) {
        self.0.live.waker.wake();
    }

    /// Closes the connection once its open requests are done. HTTP/2 announces that with GOAWAY.
    pub(crate) fn drain_connection(&self) {
        self.link().is_draining.store(true, SeqCst);
        self.connection().wake();
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.link().is_draining.load(SeqCst)
    }

    pub(crate) fn set_multiplexed(&self) {
        self.link().is_multiplexed.store(true, Relaxed);
        self.update(Core::set_multiplexed);
    }

    pub(crate) fn is_multiplexed(&self) -> bool {
        self.link().is_multiplexed.load(Relaxed)
    }

    /// The connection's requests, including those whose response is still in a buffer.
    pub(crate) fn open_requests(&self) -> usize {
        self.link().requests.load(Relaxed)
    }

    /// Set once the client has closed its side of the connection. That does not cancel an HTTP/1
    /// request by itself, because the client may still read the response.
    pub(crate) fn input_end(&self) -> &SetOnce<()> {
        &self.link().input_end
    }

    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Core, AccountId) -> T) -> T {
        self.0.budget.update(|core| change(core, self.0.id))
    }

    pub(crate) fn update_now<T>(
        &self,
        change: impl FnOnce(&mut Core, CoreInstant, AccountId) -> T,
    ) -> T {
        let now = self.0.budget.now();
        self.update(|core, id| change(core, now, id))
    }

    fn connection(&self) -> &Self {
        self.0.connection.as_ref().unwrap_or(self)
    }

    fn link(&self) -> &Live {
        &self.connection().0.live
    }
}

impl Drop for State {
    fn drop(&mut self) {
        let now = self.budget.now();
        self.budget.update(|core| core.close(now, self.id));
        if let Some(connection) = &self.connection {
            connection.link().requests.fetch_sub(1, Relaxed);
        }
        let live = &mut self.live;
        let facts = live.facts.get_mut().unwrap_or_else(PoisonError::into_inner);
        facts.counts.refused += u64::from(live.limit.get().is_some());
        if let Some(metered) = live.metered.get() {
            let (_, response_bytes) = facts.bytes();
            metered.on_response(response_bytes);
        }
        facts.finish(self.budget.activity());
    }
}

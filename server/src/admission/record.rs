//! The [`Record`] of one request. It is made where the request enters, and holds its charge,
//! client, deadline, times and outcome. `top`, the rates and the log of slow requests read it when
//! it ends.

use std::ops::Deref;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};

use http::header::HeaderValue;
use http::request::Parts;
use quorate_core::session::{ChargeKind, Measure, Prepaid};
use quorate_core::store::Rule;

use super::account::{Account, Holder};
use super::budget::Core;
use super::charge::Refused;
use super::connection::ConnectionRecord;
use super::report::{Action, Limit};
use super::rules::Metered;
use crate::usage::{Facts, rule_label};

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
pub(super) struct State {
    /// Comes first, because it must be closed before the connection's.
    account: Account,
    connection: ConnectionRecord,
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
    /// The label of the rule that has refused it.
    rule: OnceLock<Box<HeaderValue>>,
    /// Set once the request has passed its rates, to charge its response to them at the end.
    pub(super) metered: OnceLock<Box<Metered>>,
}

impl Record {
    /// Opens the record of a request, with its first charge.
    pub(crate) fn new(
        connection: &ConnectionRecord,
        head_bytes: usize,
        body_bytes: Option<u64>,
    ) -> Self {
        connection.on_request_opened();
        Self(Arc::new_cyclic(|holder| {
            let mut prepaid = Prepaid::default();
            let open = |core: &mut Core, now, handle| {
                let id = core.open_request(connection.id(), handle);
                prepaid = core.charge_head(now, id, head_bytes, body_bytes);
                id
            };
            let holder = Weak::<State>::clone(holder);
            State {
                account: Account::new(connection.budget(), holder, connection.client(), open),
                connection: connection.clone(),
                prepaid,
                live: Live::default(),
            }
        }))
    }

    pub(crate) fn connection(&self) -> &ConnectionRecord {
        &self.0.connection
    }

    /// The record of a request that a listener has received, unless it is a v3 call.
    pub(crate) fn of(head: &Parts) -> Option<&Self> {
        head.extensions.get()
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
        let (Some(activity), connection) = (self.activity(), self.connection()) else {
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
            let client = activity.client(name, self.client().map(|it| it.ip()), agent);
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

    /// Records that this request may stay open for long, and so is no part of a burst.
    pub(crate) fn set_lasting(&self) {
        self.update(Core::set_lasting);
        self.connection().wake_for_backlog();
    }

    /// The bytes of the request's body that its first charge covers.
    pub(crate) fn prepaid_body(&self) -> usize {
        self.0.prepaid.body_bytes()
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

    pub(crate) fn on_no_input(&self) {
        self.update_now(Core::on_no_input);
        self.connection().wake();
    }

    pub(crate) fn rule(&self) -> Option<&HeaderValue> {
        self.0.live.rule.get().map(Box::as_ref)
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
        self.0.evict(Measure::End, limit);
    }
}

impl Deref for Record {
    type Target = Account;

    fn deref(&self) -> &Account {
        &self.0.account
    }
}

impl Holder for State {
    fn account(&self) -> &Account {
        &self.account
    }

    fn evict(&self, measure: Measure, limit: Limit) {
        if measure == Measure::Drain {
            return self.connection.drain();
        }
        self.account.blame(limit);
        // HTTP/1 can end a request only by closing its connection.
        if self.connection.is_multiplexed() {
            self.account.set_ended();
        } else {
            self.connection.set_ended();
        }
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.connection.on_request_closed();
        if let Some(metered) = self.live.metered.get() {
            let (_, response_bytes) = self.account.facts(|facts| facts.bytes());
            metered.on_response(response_bytes);
        }
    }
}

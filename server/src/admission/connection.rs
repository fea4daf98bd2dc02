//! The record of one connection.

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};

use quorate_core::session::{Allowance, Direction, Measure, RATE_MIN};
use quorate_runtime::internal::Owner;
use tokio::sync::SetOnce;

use super::account::{Account, Holder};
use super::budget::{Budget, Core, address_name};
use super::report::Limit;

/// A handle to the record, which ends with its last clone, charge and request.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionRecord(Arc<State>);

#[derive(Debug)]
struct State {
    account: Account,
    is_trusted: AtomicBool,
    is_multiplexed: AtomicBool,
    is_draining: AtomicBool,
    has_backlog: AtomicBool,
    /// Whether a burst has ever failed for lack of a leader, so that core must be asked.
    has_lacked_leader: AtomicBool,
    requests: AtomicUsize,
    /// By [`Direction`], the moved bytes that core has yet to learn of.
    unreported_bytes: [AtomicUsize; 2],
    input_end: SetOnce<()>,
}

impl ConnectionRecord {
    pub(crate) fn new(budget: &Arc<Budget>, client: Option<SocketAddr>) -> Self {
        let address = address_name(client);
        let open = |core: &mut Core, now, handle| core.open_connection(now, &address, handle);
        Self(Arc::new_cyclic(|holder| State {
            account: Account::new(budget, Weak::<State>::clone(holder), client, open),
            is_trusted: AtomicBool::new(false),
            is_multiplexed: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            has_backlog: AtomicBool::new(false),
            has_lacked_leader: AtomicBool::new(false),
            requests: AtomicUsize::new(0),
            unreported_bytes: Default::default(),
            input_end: SetOnce::new(),
        }))
    }

    /// Ends the connection's guest status if `owner` returns the owner of a request. It returns
    /// `None` without a login, and is called only while the connection is a guest.
    pub(crate) fn trust(&self, owner: impl FnOnce() -> Option<Owner>) {
        if self.is_guest()
            && let Some(owner) = owner()
        {
            let user: Option<Arc<str>> = match owner {
                Owner::Root => Some("root".into()),
                Owner::User(name) => Some(format!("user {name}").into()),
                Owner::Client(_) => None,
            };
            self.update(|core, id| core.trust(id, user.as_ref()));
            self.0.is_trusted.store(true, Relaxed);
        }
    }

    pub(crate) fn is_guest(&self) -> bool {
        !self.0.is_trusted.load(Relaxed)
    }

    /// Closes the connection once its open requests are done. HTTP/2 announces that with GOAWAY.
    pub(crate) fn drain(&self) {
        self.0.drain();
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.0.is_draining.load(SeqCst)
    }

    pub(crate) fn set_multiplexed(&self) {
        self.0.is_multiplexed.store(true, Relaxed);
        self.update(Core::set_multiplexed);
    }

    pub(crate) fn is_multiplexed(&self) -> bool {
        self.0.is_multiplexed.load(Relaxed)
    }

    /// The connection's requests, including those whose response is still in a buffer.
    pub(crate) fn open_requests(&self) -> usize {
        self.0.requests.load(Relaxed)
    }

    /// Set once the client has closed its side of the connection. That does not cancel an HTTP/1
    /// request by itself, because the client may still read the response.
    pub(crate) fn input_end(&self) -> &SetOnce<()> {
        &self.0.input_end
    }

    /// Reports a connection's stray input to core, which may ask to measure the process at once.
    pub(crate) fn set_stray_input(&self, bytes: usize) {
        if self.update(|core, id| core.set_stray_input(id, bytes)) {
            self.budget().measure();
        }
    }

    /// Records that a multiplexed connection has moved `bytes`.
    pub(crate) fn on_flow(&self, direction: Direction, bytes: usize) {
        let unreported = &self.0.unreported_bytes[direction as usize];
        if (unreported.fetch_add(bytes, Relaxed) + bytes) as u64 >= RATE_MIN {
            let bytes = unreported.swap(0, Relaxed) as u64;
            self.update_now(|core, now, id| core.record_flow(now, id, direction, bytes));
        }
    }

    /// Records that a call has failed while there was no leader.
    pub(crate) fn on_no_leader(&self) {
        if self.update_now(Core::on_no_leader) {
            self.0.has_lacked_leader.store(true, Relaxed);
        }
    }

    /// Whether a call that `lacks_leader` has already waited for one behind its burst.
    pub(crate) fn has_waited_for_leader(&self, lacks_leader: impl FnOnce() -> bool) -> bool {
        self.0.has_lacked_leader.load(Relaxed)
            && lacks_leader()
            && self.update_now(Core::has_waited_for_leader)
    }

    /// The limits for the next turn of an HTTP/2 connection.
    pub(crate) fn allowance(&self, has_backlog: bool) -> Allowance {
        self.0.has_backlog.store(has_backlog, Relaxed);
        self.update(|core, id| core.allowance(id, has_backlog))
    }

    pub(crate) fn on_probe_answered(&self) {
        self.update_now(Core::on_probe_answered);
    }

    /// Whether calls were waiting to start when its last turn began.
    pub(crate) fn has_backlog(&self) -> bool {
        self.0.has_backlog.load(Relaxed)
    }

    pub(super) fn wake_for_backlog(&self) {
        if self.has_backlog() {
            self.wake();
        }
    }

    pub(super) fn on_request_opened(&self) {
        self.0.requests.fetch_add(1, Relaxed);
    }

    pub(super) fn on_request_closed(&self) {
        self.0.requests.fetch_sub(1, Relaxed);
        self.wake_for_backlog();
    }
}

impl Deref for ConnectionRecord {
    type Target = Account;

    fn deref(&self) -> &Account {
        &self.0.account
    }
}

impl State {
    fn drain(&self) {
        self.is_draining.store(true, SeqCst);
        self.account.wake();
    }
}

impl Holder for State {
    fn account(&self) -> &Account {
        &self.account
    }

    fn evict(&self, measure: Measure, _: Limit) {
        if measure == Measure::Drain {
            self.drain();
        } else {
            self.account.set_ended();
        }
    }
}

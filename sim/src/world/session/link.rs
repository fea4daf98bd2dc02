//! The connection between a task and its member.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use quorate_core::session::{Credentials, Identity, Outbox, StreamLimits, WatchControl, WatchLink};
use quorate_core::store::v3::{Notification, Watch, WatchUpdate};
use quorate_core::store::{Auth, Event, Filter};
use quorate_core::{Index, RequestError, WatchId};

use crate::check::consistency::linearizability::Invocation;
use crate::check::session::{DeliveryCheck, Login};

/// Tasks number their streams, watches and operations from here, apart from the other clients.
const FIRST_ID: u64 = 1 << 60;
const IDS_PER_TASK: u64 = 1 << 20;
/// The number of events that a member may send to a v2 watch before the task grants more.
pub(super) const V2_CREDIT: u32 = 3;

pub(in crate::world) const fn task_of(id: u64) -> Option<u64> {
    match id.checked_sub(FIRST_ID) {
        Some(offset) => Some(offset / IDS_PER_TASK),
        None => None,
    }
}

/// A message to the member, which gets it when the task has finished its step.
#[derive(Debug)]
pub(super) enum Outgoing {
    Submit(u64, Invocation),
    /// Opens a v3 watch, with this credit.
    Open(WatchId, Watch, u32),
    OmitPrevious(WatchId),
    Control(WatchControl),
    OpenV2(WatchId, Filter),
    CloseV2(WatchId),
}

#[derive(Debug)]
pub(super) struct Link {
    /// The ID of the task's v3 watch stream, which is the first of the task's IDs.
    pub stream: u64,
    last_id: u64,
    pub limits: StreamLimits,
    /// The member's users and roles when the task was last woken.
    pub auth: Arc<Auth>,
    /// Whether the member's inbox is full, so that it refuses new watches.
    pub is_full: bool,
    pub outgoing: RefCell<Vec<Outgoing>>,
    /// v3 updates wait in the outbox until the pacer releases them, and then in the inbox until
    /// the task reads them. The next two fields do the same for v2 events.
    pub outbox: Outbox<Notification>,
    pub inbox: VecDeque<Notification>,
    pub v2_outbox: Outbox<(WatchId, Arc<Event>)>,
    pub v2_inbox: VecDeque<(WatchId, Arc<Event>)>,
    pub check: DeliveryCheck,
}

impl Link {
    pub(super) fn new(task: u64, auth: Arc<Auth>, limits: StreamLimits) -> Self {
        let stream = FIRST_ID + task * IDS_PER_TASK;
        Self {
            stream,
            last_id: stream,
            limits,
            auth,
            is_full: false,
            outgoing: RefCell::default(),
            outbox: Outbox::new(limits.credit_bytes),
            inbox: VecDeque::new(),
            v2_outbox: Outbox::new(V2_CREDIT),
            v2_inbox: VecDeque::new(),
            check: DeliveryCheck::default(),
        }
    }

    pub(super) const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn post(&self, message: Outgoing) {
        self.outgoing.borrow_mut().push(message);
    }

    pub(super) fn read(&mut self) -> Option<Notification> {
        let notification = self.inbox.pop_front()?;
        if let (Some(watch), WatchUpdate::Events(batch)) =
            (notification.watch, &notification.update)
        {
            self.check.on_read(watch, batch.credit());
        }
        Some(notification)
    }

    /// Whether a limit may make the next watch fail.
    pub(super) fn may_refuse(&self) -> bool {
        self.is_full || self.unread() >= self.limits.unread_max
    }

    pub(super) fn is_drained(&self) -> bool {
        self.inbox.is_empty() && self.v2_inbox.is_empty() && self.check.is_empty()
    }
}

impl WatchLink for Link {
    fn open(&mut self, filter: Watch, credit: u32) -> Result<WatchId, RequestError> {
        if self.is_full {
            return Err(RequestError::Busy);
        }
        let watch = WatchId(self.next_id());
        self.post(Outgoing::Open(watch, filter, credit));
        Ok(watch)
    }

    fn open_without_previous(
        &mut self,
        filter: Watch,
        credit: u32,
    ) -> Result<WatchId, RequestError> {
        let watch = self.open(filter, credit)?;
        self.post(Outgoing::OmitPrevious(watch));
        Ok(watch)
    }

    fn send(&self, control: WatchControl) {
        self.post(Outgoing::Control(control));
    }

    fn unread(&self) -> usize {
        self.inbox.len()
    }

    fn auth(&self) -> Arc<Auth> {
        Arc::clone(&self.auth)
    }

    fn auth_version(&self) -> Index {
        self.auth.changed()
    }
}

impl Credentials for Login {
    fn identify(&self, auth: &Auth) -> Identity<'_> {
        match self {
            Self::Anonymous => Identity::Anonymous,
            Self::Certificate(name) | Self::Replayer(name, _) => Identity::Certificate(name),
            Self::Password(name, password) => match auth.users().get(*name) {
                Some(user) if user.password == *password => Identity::User(name),
                Some(_) | None => Identity::Invalid,
            },
        }
    }
}

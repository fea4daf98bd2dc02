//! The state machine of one v3 Watch stream. It assigns watch IDs, orders the responses, and
//! cancels watches whose permission is revoked.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::mem;

use super::permit::{Credentials, Denial, Need};
use super::responses::{CancelReason, Responses, WatchOptions, WatchResponse};
use super::watch_set::{StreamLimits, WatchLink, WatchSet};
use crate::ids::{Index, V3Revision};
use crate::protocol::{EndReason, RequestError};
use crate::store::v3::{KeyRange, Notification, Watch, WatchUpdate};

/// The memory of a watch besides its keys: its cursor, its index entries and a few unread events.
const WATCH_BYTES: usize = 2048;

/// The state of one stream.
///
/// After each input, [`poll`](Self::poll) until it returns `None`. Notifications that are ready
/// together may be passed first, while the session [`can_combine`](Self::can_combine) them. Pass no
/// further input while the client does not read. Its watches then run out of flow-control credit,
/// and later catch up from history.
#[derive(Clone, Debug)]
pub struct WatchSession {
    set: WatchSet,
    watches: BTreeMap<i64, OpenWatch>,
    watches_bytes: usize,
    next_id: i64,
    creating: usize,
    /// A response that must wait for those `Created` responses, because clients match responses to
    /// requests by order.
    deferred: Option<Deferred>,
    /// The auth version against which the created watches were checked.
    checked: Option<Index>,
    responses: Responses,
}

#[derive(Clone, Debug)]
struct OpenWatch {
    keys: KeyRange,
    options: WatchOptions,
    is_created: bool,
    is_idle: bool,
}

#[derive(Clone, Copy, Debug)]
enum Deferred {
    Reject(CancelReason),
    Cancel(i64),
}

impl WatchSession {
    /// A stream without watches.
    #[must_use]
    pub fn new(limits: StreamLimits) -> Self {
        Self {
            set: WatchSet::new(limits),
            watches: BTreeMap::new(),
            watches_bytes: 0,
            next_id: 0,
            creating: 0,
            deferred: None,
            checked: None,
            responses: Responses::new(limits),
        }
    }

    /// Whether the client's next request may be passed in.
    #[must_use]
    pub const fn accepts_requests(&self) -> bool {
        self.deferred.is_none()
    }

    /// Whether another notification may be passed in before the waiting responses are polled.
    #[must_use]
    pub const fn can_combine(&self) -> bool {
        self.responses.has_capacity()
    }

    /// The number of watches, including those that are being created.
    #[must_use]
    pub fn watch_count(&self) -> usize {
        self.watches.len()
    }

    /// The memory that the member needs for a watch on `keys`.
    #[must_use]
    pub fn watch_bytes(keys: &KeyRange) -> usize {
        WATCH_BYTES + 2 * (keys.key.len() + keys.end.len())
    }

    /// The memory that the member needs for this stream's watches and their unread events.
    #[must_use]
    pub const fn held_bytes(&self) -> usize {
        self.watches_bytes + self.set.extra_credit() + self.responses.credit()
    }

    /// Whether [`trim_credit`](Self::trim_credit) has work.
    #[must_use]
    pub const fn has_extra_credit(&self) -> bool {
        self.set.extra_credit() > 0
    }

    /// See [`WatchSet::allow_extra_credit`].
    pub const fn allow_extra_credit(&mut self, is_allowed: bool) {
        self.set.allow_extra_credit(is_allowed);
    }

    /// See [`WatchSet::trim_credit`].
    pub fn trim_credit(&mut self, link: &impl WatchLink) {
        self.set.trim_credit(link);
    }

    /// Rejects a create request because the member cannot grant this client the memory for it.
    pub fn reject_busy(&mut self) {
        self.defer(Deferred::Reject(CancelReason::Busy));
    }

    /// Handles a create request. `authorized` is the result of an
    /// [`Authorization`](super::Authorization) for [`Need::Range`].
    pub fn create(
        &mut self,
        link: &mut impl WatchLink,
        filter: Watch,
        options: WatchOptions,
        authorized: Result<(), Denial>,
    ) {
        let id = match self.admit(&filter, options.id, authorized) {
            Ok(id) => id,
            Err(reason) => return self.defer(Deferred::Reject(reason)),
        };
        let watch = OpenWatch {
            keys: filter.keys.clone(),
            options,
            is_created: false,
            is_idle: true,
        };
        match self.set.create_with(link, id, filter, options.prev_kv) {
            Ok(()) => {
                self.watches_bytes += Self::watch_bytes(&watch.keys);
                self.watches.insert(id, watch);
                self.creating += 1;
            }
            Err(RequestError::Stopping) => self.responses.push(WatchResponse::Stopped),
            Err(_) => self.defer(Deferred::Reject(CancelReason::Busy)),
        }
    }

    /// Handles a cancel request. As in etcd, an unknown ID gets no response.
    pub fn cancel(&mut self, id: i64) {
        self.defer(Deferred::Cancel(id));
    }

    /// Handles a progress request. The revision is not revealed to a client that is not a user.
    pub fn request_progress(&mut self, link: &impl WatchLink, caller: &impl Credentials) {
        let auth = link.auth();
        if Need::User.check(&auth, caller.identify(&auth)).is_ok() {
            self.set.request_progress(link);
        }
    }

    /// Requests progress for the watches that want it and had no event since the last call.
    pub fn on_progress_timer(&mut self, link: &impl WatchLink) {
        for (&id, watch) in &mut self.watches {
            let was_idle = mem::replace(&mut watch.is_idle, true);
            if was_idle && watch.options.progress_notify {
                self.set.request_watch_progress(link, id);
            }
        }
    }

    /// Cancels the watches that are no longer allowed, if users or roles have changed.
    pub fn on_auth_change(&mut self, link: &impl WatchLink, caller: &impl Credentials) {
        if self.checked == Some(link.auth_version()) {
            return;
        }
        let auth = link.auth();
        self.checked = Some(auth.changed());
        let identity = caller.identify(&auth);
        // A watch that awaits its `Created` response is checked when that arrives, which keeps the
        // responses in order.
        let created = self.watches.iter().filter(|(_, watch)| watch.is_created);
        let denied: Vec<_> = created
            .filter_map(|(&id, it)| Some((id, Need::Range(&it.keys).check(&auth, identity).err()?)))
            .collect();
        for (id, denial) in denied {
            self.end(link, id, CancelReason::Denied(denial));
        }
    }

    /// Handles the member's next notification.
    pub fn on_notification(
        &mut self,
        link: &impl WatchLink,
        caller: &impl Credentials,
        notification: Notification,
    ) {
        // A revocation that precedes this notification in the log is visible by now.
        self.on_auth_change(link, caller);
        let Some((id, update)) = self.set.receive(link, notification) else {
            return;
        };
        match update {
            WatchUpdate::Created { revision } => self.on_created(link, caller, id, revision),
            WatchUpdate::Events(batch) => {
                if let Some(watch) = self.watches.get_mut(&id) {
                    watch.is_idle = false;
                    self.responses.push_events(id, watch.options, batch);
                }
            }
            WatchUpdate::Progress { revision } => {
                self.responses
                    .push(WatchResponse::Progress { id, revision });
            }
            WatchUpdate::Compacted { compact_revision } => {
                self.end(link, id, CancelReason::Compacted(compact_revision));
            }
            WatchUpdate::Ended(EndReason::Stopping) => {
                self.responses.push(WatchResponse::Stopped);
            }
            WatchUpdate::Ended(EndReason::Busy) => self.end(link, id, CancelReason::Busy),
            WatchUpdate::Ended(EndReason::HistoryLost | EndReason::Cleared { .. }) => {
                self.end(link, id, CancelReason::HistoryLost);
            }
        }
    }

    /// The next message to the client.
    pub fn poll(&mut self, link: &impl WatchLink) -> Option<WatchResponse> {
        if self.creating == 0
            && let Some(deferred) = self.deferred.take()
        {
            match deferred {
                Deferred::Reject(reason) => self.responses.push(WatchResponse::Rejected(reason)),
                Deferred::Cancel(id) => self.end(link, id, CancelReason::Requested),
            }
        }
        self.responses.pop()
    }

    fn admit(
        &mut self,
        filter: &Watch,
        id: i64,
        authorized: Result<(), Denial>,
    ) -> Result<i64, CancelReason> {
        authorized.map_err(CancelReason::Denied)?;
        if filter.start_revision < 0 {
            return Err(CancelReason::NegativeRevision);
        }
        if filter.keys.is_empty() {
            return Err(CancelReason::EmptyRange);
        }
        // As in etcd, an ID of 0 asks the server to assign the next free one.
        if id == 0 {
            while self.watches.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            self.next_id += 1;
            return Ok(self.next_id - 1);
        }
        if id == WatchSet::ALL || self.watches.contains_key(&id) {
            return Err(CancelReason::DuplicateId);
        }
        Ok(id)
    }

    fn defer(&mut self, deferred: Deferred) {
        assert!(self.accepts_requests(), "an earlier request is waiting");
        self.deferred = Some(deferred);
    }

    fn on_created(
        &mut self,
        link: &impl WatchLink,
        caller: &impl Credentials,
        id: i64,
        revision: V3Revision,
    ) {
        let Some(watch) = self.watches.get_mut(&id) else {
            return;
        };
        let auth = link.auth();
        if let Err(denial) = Need::Range(&watch.keys).check(&auth, caller.identify(&auth)) {
            return self.end(link, id, CancelReason::Denied(denial));
        }
        watch.is_created = true;
        self.creating -= 1;
        self.responses.push(WatchResponse::Created { id, revision });
    }

    fn end(&mut self, link: &impl WatchLink, id: i64, reason: CancelReason) {
        let Some(watch) = self.watches.remove(&id) else {
            return;
        };
        self.watches_bytes -= Self::watch_bytes(&watch.keys);
        self.set.cancel(link, id);
        self.responses.push(if watch.is_created {
            WatchResponse::Canceled { id, reason }
        } else {
            self.creating -= 1;
            WatchResponse::Rejected(reason)
        });
    }
}

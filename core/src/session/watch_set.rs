//! Manages flow control and progress requests for the v3 watches that share one ordered queue of
//! updates.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use core::mem;

use super::windows::Windows;
use crate::ids::{Index, WatchId};
use crate::protocol::RequestError;
use crate::store::Auth;
use crate::store::v3::{Notification, Watch, WatchUpdate};

/// One stream's view of its member. No method waits, and the member receives messages in order.
pub trait WatchLink {
    /// Sends [`Input::WatchV3`](crate::replica::Input::WatchV3) with an unused ID.
    ///
    /// # Errors
    /// `Busy` or `Stopping`, if the member does not accept the input.
    fn open(&mut self, filter: Watch, credit: u32) -> Result<WatchId, RequestError>;

    /// Like [`open`](Self::open), and may follow it with
    /// [`Input::OmitPreviousValues`](crate::replica::Input::OmitPreviousValues).
    ///
    /// # Errors
    /// As for `open`.
    fn open_without_previous(
        &mut self,
        filter: Watch,
        credit: u32,
    ) -> Result<WatchId, RequestError> {
        self.open(filter, credit)
    }

    /// Sends [`Input::control`](crate::replica::Input::control).
    fn send(&self, control: WatchControl);

    /// The number of notifications that wait for this stream.
    fn unread(&self) -> usize;

    /// The member's users and roles. They are at least as new as any notification.
    fn auth(&self) -> Arc<Auth>;

    /// The version of [`auth`](Self::auth).
    fn auth_version(&self) -> Index;
}

/// A message from a stream to its member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchControl {
    /// Grants a watch this many more bytes.
    Credit(WatchId, u32),
    /// Takes this many bytes of credit from a watch.
    Reclaim(WatchId, u32),
    /// Requests progress for one watch.
    Progress(WatchId),
    /// Requests progress for the whole stream.
    StreamProgress,
    /// Closes a watch.
    Close(WatchId),
}

/// The limits of one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamLimits {
    /// The most unread bytes of one watch. A watch starts with far less credit, and gains more as
    /// it is read. Further events stay in history until the client reads.
    pub credit_bytes: u32,
    /// With this many unread updates, a stream gets no new watches or periodic progress.
    pub unread_max: usize,
    /// Batches are combined up to this much credit, which is far below any client's message limit.
    pub combined_bytes_max: u32,
}

impl Default for StreamLimits {
    fn default() -> Self {
        Self {
            credit_bytes: 1 << 20,
            unread_max: 1 << 16,
            combined_bytes_max: 64 << 10,
        }
    }
}

/// A set of v3 watches, named by IDs that the caller chooses.
#[derive(Clone, Debug)]
pub struct WatchSet {
    limits: StreamLimits,
    /// From the caller's ID of a watch to the member's. `open` is the reverse.
    ids: BTreeMap<i64, WatchId>,
    open: BTreeMap<WatchId, i64>,
    windows: Windows,
    /// Unanswered progress requests: one at the member, and at most one to follow it.
    progress_requests: u8,
}

impl Default for WatchSet {
    fn default() -> Self {
        Self::new(StreamLimits::default())
    }
}

impl WatchSet {
    /// The ID under which the progress of the whole stream is reported.
    pub const ALL: i64 = -1;

    /// An empty set.
    #[must_use]
    pub(crate) fn new(limits: StreamLimits) -> Self {
        Self {
            limits,
            ids: BTreeMap::new(),
            open: BTreeMap::new(),
            windows: Windows::new(limits.credit_bytes),
            progress_requests: 0,
        }
    }

    /// Adds a watch, replacing any with the same ID. Its first update is `Created` or `Ended`.
    ///
    /// # Errors
    /// `Busy` or `Stopping`.
    pub fn create(
        &mut self,
        link: &mut impl WatchLink,
        id: i64,
        filter: Watch,
    ) -> Result<(), RequestError> {
        self.create_with(link, id, filter, true)
    }

    pub(super) fn create_with(
        &mut self,
        link: &mut impl WatchLink,
        id: i64,
        filter: Watch,
        needs_previous: bool,
    ) -> Result<(), RequestError> {
        if link.unread() >= self.limits.unread_max {
            return Err(RequestError::Busy);
        }
        let watch = match needs_previous {
            true => link.open(filter, self.windows.initial())?,
            false => link.open_without_previous(filter, self.windows.initial())?,
        };
        self.cancel(link, id);
        self.ids.insert(id, watch);
        self.open.insert(watch, id);
        self.windows.insert(watch);
        Ok(())
    }

    /// Closes a watch and discards its unread updates. Returns whether it was open.
    pub fn cancel(&mut self, link: &impl WatchLink, id: i64) -> bool {
        let Some(watch) = self.ids.remove(&id) else {
            return false;
        };
        self.open.remove(&watch);
        self.windows.remove(watch);
        assert!(
            !self.ids.is_empty() || self.extra_credit() == 0,
            "closed watches hold extra credit"
        );
        link.send(WatchControl::Close(watch));
        true
    }

    /// Closes all watches.
    pub(crate) fn clear(&mut self, link: &impl WatchLink) {
        while let Some((&id, _)) = self.ids.first_key_value() {
            self.cancel(link, id);
        }
    }

    /// Whether a watch has this ID.
    #[must_use]
    pub fn contains(&self, id: i64) -> bool {
        self.ids.contains_key(&id)
    }

    /// The credit that busy watches have gained by reading.
    #[must_use]
    pub(crate) const fn extra_credit(&self) -> usize {
        self.windows.growth()
    }

    /// Sets whether watches may gain more credit. At first they may.
    pub(crate) const fn allow_extra_credit(&mut self, is_allowed: bool) {
        self.windows.may_grow = is_allowed;
    }

    /// Takes back the extra credit that watches have not used since the last call.
    pub(crate) fn trim_credit(&mut self, link: &impl WatchLink) {
        self.windows
            .end_period(|watch, change| adjust(link, watch, change));
    }

    /// Requests a `Progress` for [`WatchSet::ALL`], sent once every watch has caught up.
    pub fn request_progress(&mut self, link: &impl WatchLink) {
        // The member may have answered a request in flight before this call, with a revision that
        // is too old for it. So one more request must follow, which serves all calls until then.
        self.progress_requests = (self.progress_requests + 1).min(2);
        if self.progress_requests == 1 {
            link.send(WatchControl::StreamProgress);
        }
    }

    /// Requests a `Progress` for one watch, sent only if it has caught up.
    pub fn request_watch_progress(&self, link: &impl WatchLink, id: i64) {
        if let Some(&watch) = self.ids.get(&id)
            && link.unread() < self.limits.unread_max
        {
            link.send(WatchControl::Progress(watch));
        }
    }

    /// Accounts for the next notification. Returns its ID and update, unless it is to be ignored.
    pub fn receive(
        &mut self,
        link: &impl WatchLink,
        notification: Notification,
    ) -> Option<(i64, WatchUpdate)> {
        let Notification { watch, update, .. } = notification;
        let Some(watch) = watch else {
            // This is the stream's progress. Send the request that waited behind it, if any.
            let requests = mem::take(&mut self.progress_requests);
            if requests > 1 {
                self.request_progress(link);
            }
            return Some((Self::ALL, update));
        };
        let id = *self.open.get(&watch)?;
        match &update {
            WatchUpdate::Events(batch) => {
                let adjust = |watch, change| adjust(link, watch, change);
                self.windows.read(watch, batch.credit(), adjust);
                if batch.is_empty() {
                    return None;
                }
            }
            WatchUpdate::Compacted { .. } | WatchUpdate::Ended(_) => _ = self.cancel(link, id),
            WatchUpdate::Created { .. } | WatchUpdate::Progress { .. } => {}
        }
        Some((id, update))
    }
}

fn adjust(link: &impl WatchLink, watch: WatchId, change: i64) {
    let bytes = u32::try_from(change.unsigned_abs()).unwrap_or(u32::MAX);
    match change {
        ..0 => link.send(WatchControl::Reclaim(watch, bytes)),
        0 => {}
        1.. => link.send(WatchControl::Credit(watch, bytes)),
    }
}

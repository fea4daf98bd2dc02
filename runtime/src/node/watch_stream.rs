//! The client's end of a v3 watch stream: many watches that share one ordered queue.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quorate_core::session::{WatchControl, WatchLink, WatchSet};
use quorate_core::store::Auth;
use quorate_core::store::v3::{Notification, Watch, WatchUpdate};
use quorate_core::{Index, RequestError, WatchId};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

use super::Node;
use crate::mailbox::Mail;
use crate::mailbox::unread::{BacklogReader, UnreadMeter};
use crate::mailbox::v3::{Update, V3Mail};

/// Connects a state machine from [`quorate_core::session`] to the member. Dropping it closes its
/// watches.
#[derive(Debug)]
pub struct WatchChannel {
    node: Node,
    stream: u64,
    backlog: BacklogReader,
    updates: mpsc::UnboundedReceiver<Update>,
    loads_values: bool,
    /// The next notification, while its cold values are read.
    loading: Option<JoinHandle<Notification>>,
}

/// A set of v3 watches, named by IDs that the caller chooses. Dropping it closes them.
#[derive(Debug)]
pub struct WatchStream {
    channel: WatchChannel,
    set: WatchSet,
}

impl Node {
    /// Opens a stream without watches. Call [`Node::v3_ready`] first.
    #[must_use]
    pub fn watch_stream(&self) -> WatchStream {
        WatchStream {
            channel: self.watch_channel(),
            set: WatchSet::default(),
        }
    }
}

impl WatchChannel {
    pub(super) fn new(node: &Node) -> Self {
        let (sender, updates) = mpsc::unbounded_channel();
        let backlog = Arc::default();
        let channel = Self {
            backlog: BacklogReader::new(Arc::clone(&backlog)),
            node: node.clone(),
            stream: node.shared.v3.next_id(),
            updates,
            loads_values: true,
            loading: None,
        };
        channel.post(V3Mail::OpenStream(channel.stream, sender, backlog));
        channel
    }

    /// Sets the callback to which [`Node::report_unread_events`] reports the memory that unread
    /// events take beyond their watches' flow-control credit.
    pub fn set_meter(&mut self, meter: UnreadMeter) {
        self.backlog.set_meter(meter);
    }

    /// Reports that the client has taken a good part of a large revision. While it keeps doing so,
    /// the meter is not told the revision's full size.
    pub fn record_progress(&self) {
        self.backlog.record_progress();
    }

    /// Leaves it to the caller to read the cold values of a batch, which it can do bit by bit.
    pub const fn leave_values_cold(&mut self) {
        self.loads_values = false;
    }

    /// The next notification; `None` once the member has stopped. Cancel-safe.
    pub async fn recv(&mut self) -> Option<Notification> {
        poll_fn(|context| self.poll_recv(context)).await
    }

    /// As [`WatchChannel::recv`], for hand-written futures.
    pub fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Option<Notification>> {
        while self.loading.is_none() {
            self.backlog.current = None;
            let Some(update) = ready!(self.updates.poll_recv(context)) else {
                return Poll::Ready(None);
            };
            if let Some(notification) = self.unpack(update) {
                return Poll::Ready(Some(notification));
            }
        }
        let loaded = self.loading.as_mut().map(|it| Pin::new(it).poll(context));
        let loaded = ready!(loaded.expect("the loop has ended")).ok();
        self.loading = None;
        if let Some(Notification {
            watch: Some(watch),
            update: WatchUpdate::Ended(_),
            ..
        }) = loaded
        {
            self.send(WatchControl::Close(watch));
        }
        Poll::Ready(loaded)
    }

    /// The next notification, if one is ready.
    pub fn try_recv(&mut self) -> Option<Notification> {
        if self.loading.is_some() {
            return None;
        }
        let update = self.updates.try_recv().ok()?;
        self.unpack(update)
    }

    /// Returns the notification, unless its values must be read first.
    fn unpack(&mut self, (mut notification, unread): Update) -> Option<Notification> {
        self.backlog.current = unread;
        let is_cold = matches!(&notification.update, WatchUpdate::Events(it) if it.may_read_disk());
        if !is_cold || !self.loads_values {
            return Some(notification);
        }
        self.loading = Some(spawn_blocking(move || {
            if let WatchUpdate::Events(batch) = &mut notification.update
                && let Err(reason) = batch.load(u64::MAX)
            {
                notification.update = WatchUpdate::Ended(reason);
            }
            notification
        }));
        None
    }

    fn post(&self, mail: V3Mail) {
        // A driver that has stopped has also closed the queue of updates.
        let _ = self.node.shared.inbox.post(Mail::V3(mail));
    }

    fn open_watch(
        &self,
        filter: Watch,
        credit: u32,
        needs_previous: bool,
    ) -> Result<WatchId, RequestError> {
        let watch = WatchId(self.node.shared.v3.next_id());
        self.node.offer(Mail::V3(V3Mail::Watch {
            stream: self.stream,
            watch,
            filter,
            credit,
            needs_previous,
            failover: self.node.failover,
        }))?;
        Ok(watch)
    }
}

impl WatchLink for WatchChannel {
    fn open(&mut self, filter: Watch, credit: u32) -> Result<WatchId, RequestError> {
        self.open_watch(filter, credit, true)
    }

    fn open_without_previous(
        &mut self,
        filter: Watch,
        credit: u32,
    ) -> Result<WatchId, RequestError> {
        self.open_watch(filter, credit, false)
    }

    fn send(&self, control: WatchControl) {
        self.post(V3Mail::Control(self.stream, control));
    }

    fn unread(&self) -> usize {
        self.updates.len() + usize::from(self.loading.is_some())
    }

    fn auth(&self) -> Arc<Auth> {
        self.node.auth()
    }

    fn auth_version(&self) -> Index {
        self.node.auth_version()
    }
}

impl Drop for WatchChannel {
    fn drop(&mut self) {
        self.post(V3Mail::CloseStream(self.stream));
    }
}

impl WatchStream {
    /// The ID under which the progress of the whole stream is reported.
    pub const ALL: i64 = WatchSet::ALL;

    /// Adds a watch, replacing any with the same ID. Its first update is `Created` or `Ended`.
    ///
    /// # Errors
    /// `Busy` or `Stopping`.
    pub fn create(&mut self, id: i64, filter: Watch) -> Result<(), RequestError> {
        self.set.create(&mut self.channel, id, filter)
    }

    /// Closes a watch and discards its unread updates. Returns whether it was open.
    pub fn cancel(&mut self, id: i64) -> bool {
        self.set.cancel(&self.channel, id)
    }

    /// Whether a watch has this ID.
    #[must_use]
    pub fn contains(&self, id: i64) -> bool {
        self.set.contains(id)
    }

    /// Requests a `Progress` for [`WatchStream::ALL`], sent once every watch has caught up.
    pub fn request_progress(&mut self) {
        self.set.request_progress(&self.channel);
    }

    /// Requests a `Progress` for one watch, sent only if it has caught up.
    pub fn request_watch_progress(&self, id: i64) {
        self.set.request_watch_progress(&self.channel, id);
    }

    /// The next update and the ID of its watch; `None` once the member has stopped. Cancel-safe.
    pub async fn next(&mut self) -> Option<(i64, WatchUpdate)> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// As [`WatchStream::next`], for hand-written streams.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<(i64, WatchUpdate)>> {
        while let Some(notification) = ready!(self.channel.poll_recv(context)) {
            if let Some(update) = self.set.receive(&self.channel, notification) {
                return Poll::Ready(Some(update));
            }
        }
        Poll::Ready(None)
    }
}

//! The client's end of a v2 watch: an event stream with flow control.

use std::fmt;
use std::future::poll_fn;
use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use bytes::Bytes;
use quorate_core::replica::Input;
use quorate_core::session::Credit;
use quorate_core::store::{Event, Header};
use quorate_core::{ClusterTime, EndReason, Policy, V2Index, WatchId};
use tokio::sync::mpsc;

use crate::mailbox::unread::{Backlog, BacklogReader, Unread, UnreadMeter};
use crate::mailbox::{Mail, Shared};

pub(crate) const CREDIT_BYTES: Option<NonZeroUsize> = Policy::WATCH_CREDIT_BYTES;

/// An event, shared by all the watchers that receive it in one delivery.
pub struct Notice {
    /// The event.
    pub event: Arc<Event>,
    queued_at: (ClusterTime, SystemTime),
    rendered: OnceLock<Bytes>,
}

impl Notice {
    pub(crate) fn new(event: Arc<Event>, now: ClusterTime) -> Self {
        Self {
            event,
            queued_at: (now, SystemTime::now()),
            rendered: OnceLock::new(),
        }
    }

    /// Cluster time and the wall clock when the event was queued. Cluster time, which stamps log
    /// entries, stops during an outage. A watch therefore cannot convert it with an offset that it
    /// measured at its start.
    #[must_use]
    pub const fn queued_at(&self) -> (ClusterTime, SystemTime) {
        self.queued_at
    }

    /// The encoded event. Only the first caller runs `render`; the others share its result.
    pub fn rendered(&self, render: impl FnOnce(&Event) -> Bytes) -> Bytes {
        self.rendered.get_or_init(|| render(&self.event)).clone()
    }
}

impl fmt::Debug for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Notice({})", self.event.id)
    }
}

/// What a watch delivers.
#[derive(Clone, Debug)]
pub enum WatchItem {
    /// A matching event. Events are delivered in order, each exactly once.
    Event(Arc<Notice>),
    /// All matching events before this v2 index have been delivered. The response to
    /// [`Watcher::ask_progress`].
    Progress(V2Index),
    /// The watch has ended. This is the last item.
    End(WatchEnd),
}

/// An item and, if its memory counts against the client's limit, a guard: it counts as unread until
/// the guard is dropped.
pub(crate) type QueuedItem = (WatchItem, Option<Unread>);

/// How a watch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchEnd {
    /// Why it ended.
    pub reason: EndReason,
    /// The v2 index from which a new watch continues without a gap, if history still has it.
    pub resume: V2Index,
    /// The store's position when the watch ended.
    pub header: Header,
}

/// An open v2 watch. Dropping it cancels the watch.
///
/// It buffers no more events than its credit allows. Undelivered ones wait in history.
#[derive(Debug)]
pub struct Watcher {
    id: WatchId,
    backlog: BacklogReader,
    events: mpsc::Receiver<QueuedItem>,
    shared: Arc<Shared>,
    credit: Credit,
    awaits_progress: bool,
}

impl Watcher {
    pub(crate) fn new(
        id: WatchId,
        events: mpsc::Receiver<QueuedItem>,
        backlog: Arc<Backlog>,
        shared: Arc<Shared>,
        credit: u32,
    ) -> Self {
        assert!(credit > 0, "a watcher that sees nothing");
        Self {
            id,
            backlog: BacklogReader::new(backlog),
            events,
            shared,
            credit: Credit::new(credit.div_ceil(2)),
            awaits_progress: false,
        }
    }

    /// Requests a [`WatchItem::Progress`], which follows the events already in flight.
    pub fn ask_progress(&mut self) {
        if !self.awaits_progress {
            self.awaits_progress = true;
            self.send(Mail::Input(Input::Progress { watch: self.id }));
        }
    }

    /// The next item. `None` after an `End`, or if the member stopped without sending one.
    pub async fn next(&mut self) -> Option<WatchItem> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Like [`Watcher::next`], for manual `Stream` and `Body` implementations.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<WatchItem>> {
        // The caller is done with the previous item, so stop counting its memory.
        self.backlog.current = None;
        let (item, unread) = ready!(self.events.poll_recv(context)).unzip();
        self.backlog.current = unread.flatten();
        self.return_credit(item.as_ref());
        Poll::Ready(item)
    }

    /// Returns credit in batches of half the total, so that a reader that keeps up never stalls and
    /// the driver gets one message for many events.
    fn return_credit(&mut self, item: Option<&WatchItem>) {
        if matches!(item, Some(WatchItem::Progress(_))) {
            self.awaits_progress = false;
        }
        let Some(WatchItem::Event(notice)) = item else {
            return;
        };
        if let Some(events) = self.credit.consume(notice.event.credits(CREDIT_BYTES)) {
            let watch = self.id;
            self.send(Mail::Input(Input::Credit { watch, events }));
        }
    }

    fn send(&self, mail: Mail) {
        // If the driver has stopped, the watch has ended anyway.
        let _ = self.shared.inbox.send(mail);
    }
}

/// The server's accounting of its clients' memory.
#[doc(hidden)]
impl Watcher {
    /// Sets the callback to which [`Node::report_unread_events`](crate::Node::report_unread_events)
    /// reports the memory of the unread events. The last item counts until the next one is
    /// requested.
    pub fn set_meter(&mut self, meter: UnreadMeter) {
        self.backlog.set_meter(meter);
    }

    /// Cancels the watch, and returns `encoded`, the response made from its last item. That item's
    /// memory counts against the client until the returned bytes are dropped.
    #[must_use]
    pub fn finish(mut self, encoded: Bytes) -> Bytes {
        struct Metered<T> {
            encoded: Bytes,
            _unread: T,
        }

        impl<T> AsRef<[u8]> for Metered<T> {
            fn as_ref(&self) -> &[u8] {
                &self.encoded
            }
        }

        match self.backlog.detach() {
            Some(_unread) => Bytes::from_owner(Metered { encoded, _unread }),
            None => encoded,
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.send(Mail::Unwatch { watch: self.id });
    }
}

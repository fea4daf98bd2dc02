//! The sending ends of open v2 watches and v3 streams. Core's [`Pacer`] decides when to deliver.
//!
//! Items wait in a watch's [`Outbox`] until they are due, and then go through a channel to its
//! reader. Opening a watch is charged a fixed amount of memory, which covers a short queue. Events
//! beyond that are *recorded* in the reader's [`Backlog`], so that they are charged too.

use std::collections::HashMap;
use std::sync::Arc;

use quorate_core::session::{Outbox, Pacer, StreamLimits};
use quorate_core::store::v3::{Notification, WatchUpdate};
use quorate_core::store::{Header, Record};
use quorate_core::{Instant, V2Index, WatchId};
use tokio::sync::mpsc::{self, error::TrySendError};

use crate::mailbox::unread::{Backlog, Deliveries};
use crate::mailbox::v3::Update;
use crate::mailbox::watcher::{CREDIT_BYTES, Notice, QueuedItem, WatchEnd, WatchItem, Watcher};
use crate::mailbox::{Shared, Started};

/// The fixed memory charge of a v2 watch covers a queue of about this size.
const V2_UNRECORDED_BYTES: usize = 8 << 10;

/// The fixed memory charge of a v3 watch covers one batch of this size.
const V3_UNRECORDED_BYTES: usize = 2 << 10;

const CHANNEL_CAPACITY_MAX: usize = tokio::sync::Semaphore::MAX_PERMITS;

/// Open watches and streams by ID. The maps are never iterated, so their order does not matter.
pub(crate) struct WatchStreams {
    shared: Arc<Shared>,
    dispatch: Dispatch,
    open: HashMap<WatchId, Stream>,
    last: WatchId,
    pacer: Pacer<WatchId>,
    v3: HashMap<u64, (Outbox<Notification>, V3Channel)>,
    v3_pacer: Pacer<u64>,
}

enum Stream {
    Requested {
        credit: u32,
        started: Started,
    },
    /// Core has accepted it. The channel can hold the credit, a progress report and the end.
    Started(Outbox<WatchItem>, V2Channel),
}

type V2Channel = (mpsc::Sender<QueuedItem>, Arc<Backlog>);
type V3Channel = (mpsc::UnboundedSender<Update>, Arc<Backlog>);

/// Sends items to their readers, and records those that may hold much memory.
struct Dispatch {
    shared: Arc<Shared>,
    deliveries: Deliveries,
}

impl WatchStreams {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            dispatch: Dispatch {
                shared: Arc::clone(&shared),
                deliveries: Deliveries::default(),
            },
            shared,
            open: HashMap::new(),
            last: WatchId::ZERO,
            pacer: Pacer::default(),
            v3: HashMap::new(),
            v3_pacer: Pacer::default(),
        }
    }

    pub(crate) fn open_v3(
        &mut self,
        stream: u64,
        sender: mpsc::UnboundedSender<Update>,
        backlog: Arc<Backlog>,
    ) {
        let outbox = Outbox::new(StreamLimits::default().credit_bytes);
        self.v3.insert(stream, (outbox, (sender, backlog)));
    }

    pub(crate) fn close_v3(&mut self, stream: u64) {
        self.v3.remove(&stream);
    }

    pub(crate) fn notify_v3(&mut self, now: Instant, notification: Notification) {
        if let Some((outbox, channel)) = self.v3.get_mut(&notification.stream) {
            let due = self.v3_pacer.push_v3(now, outbox, notification);
            self.dispatch.send_v3(channel, due.into_iter().flatten());
        }
    }

    pub(crate) fn add(&mut self, credit: u32, started: Started) -> WatchId {
        self.last = self.last.next();
        self.open
            .insert(self.last, Stream::Requested { credit, started });
        self.last
    }

    pub(crate) fn begin(&mut self, watch: WatchId, header: Header) {
        let Some(Stream::Requested { credit, started }) = self.open.remove(&watch) else {
            return;
        };
        // One slot for each credit, one for a progress report, and one for the end.
        let capacity =
            usize::try_from(credit).map_or(usize::MAX, |credit| credit.saturating_add(2));
        let (sender, receiver) = mpsc::channel(capacity.min(CHANNEL_CAPACITY_MAX));
        let backlog = Arc::default();
        let channel = (sender, Arc::clone(&backlog));
        self.open
            .insert(watch, Stream::Started(Outbox::new(credit), channel));
        let watcher = Watcher::new(watch, receiver, backlog, Arc::clone(&self.shared), credit);
        // If the client is gone, this drops the watcher, which sends `Unwatch` to the driver.
        let _ = started.send(Ok((header, watcher)));
    }

    pub(crate) fn notify(&mut self, now: Instant, watches: &[WatchId], notice: Notice) {
        // A large event uses up several credits.
        let (credits, index) = (notice.event.credits(CREDIT_BYTES), notice.event.id.index());
        self.pacer.on_change(now, index.0, watches.len());
        let notice = Arc::new(notice);
        for &watch in watches {
            self.queue(watch, WatchItem::Event(Arc::clone(&notice)), credits);
        }
    }

    pub(crate) fn queue_progress(&mut self, watch: WatchId, next: V2Index) {
        self.queue(watch, WatchItem::Progress(next), 0);
    }

    pub(crate) fn end(&mut self, watch: WatchId, end: WatchEnd) {
        match self.open.remove(&watch) {
            Some(Stream::Requested { started, .. }) => {
                let _ = started.send(Err(end));
            }
            Some(Stream::Started(mut outbox, channel)) => {
                self.dispatch
                    .send(watch, &channel, outbox.take_with(WatchItem::End(end)));
            }
            None => {}
        }
    }

    pub(crate) fn deliver(&mut self, now: Instant) {
        for watch in self.pacer.poll(now).into_iter().flatten() {
            if let Some(Stream::Started(outbox, channel)) = self.open.get_mut(&watch) {
                self.dispatch.send(watch, channel, outbox.take_due());
            }
        }
        for stream in self.v3_pacer.poll(now).into_iter().flatten() {
            if let Some((outbox, channel)) = self.v3.get_mut(&stream) {
                self.dispatch.send_v3(channel, outbox.take_due());
            }
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let deadlines = [self.pacer.deadline(), self.v3_pacer.deadline()];
        deadlines.into_iter().flatten().min()
    }

    fn queue(&mut self, watch: WatchId, item: WatchItem, credits: u32) {
        if let Some(Stream::Started(outbox, channel)) = self.open.get_mut(&watch)
            && let Some(due) = self.pacer.push(watch, outbox, item, credits)
        {
            self.dispatch.send(watch, channel, due);
        }
    }

    pub(crate) fn remove(&mut self, watch: WatchId) {
        self.open.remove(&watch);
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }
}

impl Dispatch {
    fn send(
        &mut self,
        watch: WatchId,
        (sender, backlog): &V2Channel,
        items: impl Iterator<Item = WatchItem>,
    ) {
        for item in items {
            let mut unread = None;
            if let WatchItem::Event(notice) = &item {
                let (event, bytes) = (&*notice.event, notice.event.payload_bytes());
                let queued = sender.max_capacity() - sender.capacity();
                // Estimate the queue's size as if all its items were as large as this one.
                if bytes.saturating_mul(queued + 1) > V2_UNRECORDED_BYTES {
                    let backlogs = &self.shared.backlogs;
                    let nodes = [Some(&event.node), event.previous.as_ref()];
                    let value = nodes.into_iter().flatten().find_map(|it| it.value.as_ref());
                    let (ends, address) = ([event.id; 2], value.map_or(0, |it| it.as_ptr().addr()));
                    unread = Some(self.deliveries.add(backlogs, backlog, ends, address, bytes));
                }
            }
            let sent = sender.try_send((item, unread));
            if let Err(TrySendError::Full((WatchItem::Event(_), _))) = sent {
                panic!("{watch} got an event beyond its credit");
            }
        }
    }

    fn send_v3(
        &mut self,
        (sender, backlog): &V3Channel,
        notifications: impl Iterator<Item = Notification>,
    ) {
        for notification in notifications {
            let mut unread = None;
            // The stream is already charged for its credit, so record only a batch that may exceed
            // it.
            if let WatchUpdate::Events(batch) = &notification.update
                && let Some(ends) = batch.overdraft()
                && batch.credit() as usize > V3_UNRECORDED_BYTES
            {
                let (backlogs, bytes) = (&self.shared.backlogs, batch.credit() as usize);
                let (ends, address) = (ends.map(Record::id), ends[0].address());
                unread = Some(self.deliveries.add(backlogs, backlog, ends, address, bytes));
            }
            let _ = sender.send((notification, unread));
        }
    }
}

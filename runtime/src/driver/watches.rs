//! The sending ends of open v2 watches and v3 streams. Core's [`Pacer`] decides when to deliver.

use std::collections::HashMap;
use std::sync::Arc;

use quorate_core::session::{Outbox, Pacer, StreamLimits};
use quorate_core::store::v3::Notification;
use quorate_core::store::{Event, Header};
use quorate_core::{Instant, V2Index, WatchId};
use tokio::sync::mpsc;

use crate::mailbox::watcher::{CREDIT_BYTES, Notice, WatchEnd, WatchItem, Watcher};
use crate::mailbox::{Shared, Started};

/// Open watches and streams by ID. Looked up, never walked.
pub(crate) struct WatchStreams {
    shared: Arc<Shared>,
    open: HashMap<WatchId, Stream>,
    last: WatchId,
    pacer: Pacer<WatchId>,
    v3: HashMap<u64, (Outbox<Notification>, mpsc::UnboundedSender<Notification>)>,
    v3_pacer: Pacer<u64>,
}

/// A v2 watch that core knows of.
enum Stream {
    /// Core has not accepted or refused it yet.
    Requested { credit: u32, started: Started },
    /// Core has accepted it. The channel can hold the credit, a progress report and the end.
    Started(Outbox<WatchItem>, mpsc::Sender<WatchItem>),
}

impl WatchStreams {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            open: HashMap::new(),
            last: WatchId::ZERO,
            pacer: Pacer::default(),
            v3: HashMap::new(),
            v3_pacer: Pacer::default(),
        }
    }

    pub(crate) fn open_v3(&mut self, stream: u64, channel: mpsc::UnboundedSender<Notification>) {
        let outbox = Outbox::new(StreamLimits::default().credit_bytes);
        self.v3.insert(stream, (outbox, channel));
    }

    pub(crate) fn close_v3(&mut self, stream: u64) {
        self.v3.remove(&stream);
    }

    pub(crate) fn notify_v3(&mut self, now: Instant, notification: Notification) {
        if let Some((outbox, channel)) = self.v3.get_mut(&notification.stream) {
            let due = self.v3_pacer.push_v3(now, outbox, notification);
            due.into_iter()
                .flatten()
                .for_each(|it| _ = channel.send(it));
        }
    }

    /// Registers a requested watch and returns its ID.
    pub(crate) fn add(&mut self, credit: u32, started: Started) -> WatchId {
        self.last = self.last.next();
        self.open
            .insert(self.last, Stream::Requested { credit, started });
        self.last
    }

    /// Hands an accepted watch to its client.
    pub(crate) fn begin(&mut self, watch: WatchId, header: Header) {
        let Some(Stream::Requested { credit, started }) = self.open.remove(&watch) else {
            return;
        };
        let capacity =
            usize::try_from(credit).map_or(usize::MAX, |credit| credit.saturating_add(2));
        let (channel, receiver) = mpsc::channel(capacity.min(mpsc_max()));
        self.open
            .insert(watch, Stream::Started(Outbox::new(credit), channel));
        let watcher = Watcher::new(watch, receiver, Arc::clone(&self.shared), credit);
        // If the client is gone, this drops the watcher, which sends `Unwatch` to the driver.
        let _ = started.send(Ok((header, watcher)));
    }

    /// Queues an event, which all of `watches` share.
    pub(crate) fn notify(&mut self, now: Instant, watches: &[WatchId], event: Arc<Event>) {
        self.pacer.on_change(now, event.id.index().0, watches.len());
        let credits = event.credits(CREDIT_BYTES);
        let notice = Arc::new(Notice::new(event));
        for &watch in watches {
            self.queue(watch, WatchItem::Event(Arc::clone(&notice)), credits);
        }
    }

    /// Queues the report that a watch has received all its events below `next`.
    pub(crate) fn mark(&mut self, watch: WatchId, next: V2Index) {
        self.queue(watch, WatchItem::Progress(next), 0);
    }

    /// Ends a watch at once, after its queued items.
    pub(crate) fn end(&mut self, watch: WatchId, end: WatchEnd) {
        match self.open.remove(&watch) {
            Some(Stream::Requested { started, .. }) => {
                let _ = started.send(Err(end));
            }
            Some(Stream::Started(mut outbox, channel)) => {
                send(watch, &channel, outbox.take_with(WatchItem::End(end)));
            }
            None => {}
        }
    }

    /// Passes the queued items that are due to their receivers.
    pub(crate) fn deliver(&mut self, now: Instant) {
        for watch in self.pacer.poll(now).into_iter().flatten() {
            if let Some(Stream::Started(outbox, channel)) = self.open.get_mut(&watch) {
                send(watch, channel, outbox.take_due());
            }
        }
        for stream in self.v3_pacer.poll(now).into_iter().flatten() {
            if let Some((outbox, channel)) = self.v3.get_mut(&stream) {
                outbox.take_due().for_each(|it| _ = channel.send(it));
            }
        }
    }

    /// When [`WatchStreams::deliver`] has work, if that is after the current round.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let deadlines = [self.pacer.deadline(), self.v3_pacer.deadline()];
        deadlines.into_iter().flatten().min()
    }

    fn queue(&mut self, watch: WatchId, item: WatchItem, credits: u32) {
        if let Some(Stream::Started(outbox, channel)) = self.open.get_mut(&watch)
            && let Some(due) = self.pacer.push(watch, outbox, item, credits)
        {
            send(watch, channel, due);
        }
    }

    pub(crate) fn remove(&mut self, watch: WatchId) {
        self.open.remove(&watch);
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }
}

fn send(watch: WatchId, channel: &mpsc::Sender<WatchItem>, items: impl Iterator<Item = WatchItem>) {
    for item in items {
        if let Err(mpsc::error::TrySendError::Full(WatchItem::Event(_))) = channel.try_send(item) {
            panic!("{watch} got an event beyond its credit");
        }
    }
}

/// The largest capacity that a tokio channel supports.
const fn mpsc_max() -> usize {
    tokio::sync::Semaphore::MAX_PERMITS
}

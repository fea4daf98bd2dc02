//! The sending ends of open v2 watches.
//!
//! Waking a watcher costs a socket write, however many events it finds. After a delivery to many
//! watchers, the next one therefore waits a few times as long as their writes take. Requests get
//! their turn meanwhile, and the events that they cause share one write per watcher.

use std::collections::HashMap;
use std::sync::Arc;

use quorate_core::store::{Event, Header};
use quorate_core::{Duration, Instant, Revision, WatchId};
use tokio::sync::mpsc;

use crate::mailbox::watcher::{CREDIT_BYTES, Notice, WatchEnd, WatchItem, Watcher};
use crate::mailbox::{Shared, Started};

/// The pause after a delivery, for each watcher that it woke.
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(25);
/// Shorter pauses, for fewer than a hundred watchers, are skipped.
const PAUSE_MIN: Duration = Duration::from_micros(2500);
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Open watches by id. Looked up, never walked.
pub(crate) struct WatchStreams {
    shared: Arc<Shared>,
    open: HashMap<WatchId, Stream>,
    last: WatchId,
    /// The watches that have queued items since the last paced delivery.
    waiting: Vec<WatchId>,
    paused_until: Instant,
}

/// A watch that core knows of.
enum Stream {
    /// Core has not accepted or refused it yet.
    Requested { credit: u32, started: Started },
    /// Core has accepted it.
    Started(Outbox),
}

/// The items on their way to one watcher, which its credit bounds.
struct Outbox {
    queued: Vec<WatchItem>,
    /// The credit that the queued events use.
    used: u32,
    credit: u32,
    /// Whether the watch is listed in [`WatchStreams::waiting`].
    is_waiting: bool,
    /// Has capacity for the credit, a progress report and the end.
    channel: mpsc::Sender<WatchItem>,
}

impl Outbox {
    fn deliver(&mut self, watch: WatchId) {
        self.used = 0;
        for item in self.queued.drain(..) {
            if let Err(mpsc::error::TrySendError::Full(WatchItem::Event(_))) =
                self.channel.try_send(item)
            {
                panic!("{watch} got an event beyond its credit");
            }
        }
    }
}

impl WatchStreams {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            open: HashMap::new(),
            last: WatchId::ZERO,
            waiting: Vec::new(),
            paused_until: Instant::default(),
        }
    }

    /// A watch is asked for; it gets a name.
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
        let room = usize::try_from(credit).map_or(usize::MAX, |credit| credit.saturating_add(2));
        let (channel, receiver) = mpsc::channel(room.min(mpsc_max()));
        let outbox = Outbox {
            queued: Vec::new(),
            used: 0,
            credit,
            is_waiting: false,
            channel,
        };
        self.open.insert(watch, Stream::Started(outbox));
        let watcher = Watcher::new(watch, receiver, Arc::clone(&self.shared), credit);
        // A client that is gone drops the watcher here, which then says so to the driver.
        let _ = started.send(Ok((header, watcher)));
    }

    /// Queues an event, which all of `watches` share.
    pub(crate) fn notify(&mut self, watches: &[WatchId], event: Arc<Event>) {
        let credits = event.credits(CREDIT_BYTES);
        let notice = Arc::new(Notice::new(event));
        for &watch in watches {
            self.queue(watch, WatchItem::Event(Arc::clone(&notice)), credits);
        }
    }

    /// Queues the report that a watch has received all its events below `next`.
    pub(crate) fn mark(&mut self, watch: WatchId, next: Revision) {
        self.queue(watch, WatchItem::Progress(next), 0);
    }

    /// Ends a watch at once, after its queued items.
    pub(crate) fn end(&mut self, watch: WatchId, end: WatchEnd) {
        match self.open.remove(&watch) {
            Some(Stream::Requested { started, .. }) => {
                let _ = started.send(Err(end));
            }
            Some(Stream::Started(mut outbox)) => {
                outbox.queued.push(WatchItem::End(end));
                outbox.deliver(watch);
            }
            None => {}
        }
    }

    /// Passes the queued items to their watchers, unless the pause after the last delivery is still
    /// running.
    pub(crate) fn deliver(&mut self, now: Instant) {
        if self.deadline().is_none_or(|at| now < at) {
            return;
        }
        let watchers = u32::try_from(self.waiting.len()).unwrap_or(u32::MAX);
        let pause = (PAUSE_PER_WATCHER * watchers).min(PAUSE_MAX);
        if pause >= PAUSE_MIN {
            self.paused_until = now + pause;
        }
        for watch in self.waiting.drain(..) {
            if let Some(Stream::Started(outbox)) = self.open.get_mut(&watch) {
                outbox.is_waiting = false;
                outbox.deliver(watch);
            }
        }
    }

    /// When [`WatchStreams::deliver`] has work.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        (!self.waiting.is_empty()).then_some(self.paused_until)
    }

    fn queue(&mut self, watch: WatchId, item: WatchItem, credits: u32) {
        let Some(Stream::Started(outbox)) = self.open.get_mut(&watch) else {
            return;
        };
        outbox.queued.push(item);
        outbox.used = outbox.used.saturating_add(credits);
        // Waiting longer would exhaust the credit, and so limit the watcher's event rate.
        if outbox.used >= outbox.credit.div_ceil(2) {
            outbox.deliver(watch);
        } else if !std::mem::replace(&mut outbox.is_waiting, true) {
            self.waiting.push(watch);
        }
    }

    /// The watcher is gone.
    pub(crate) fn remove(&mut self, watch: WatchId) {
        self.open.remove(&watch);
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }
}

/// The most a channel can hold.
const fn mpsc_max() -> usize {
    tokio::sync::Semaphore::MAX_PERMITS
}

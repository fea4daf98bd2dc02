//! Measures the events that wait for a watch's reader, so that their memory can be counted against
//! its client's memory limit.
//!
//! A reader that has stalled is not polled, so it cannot do this itself. The driver records what it
//! queues, and one task reports the sums. An event that several readers wait for is divided between
//! them, and one that is read promptly is usually never counted.
//!
//! A *delivery* is a batch of events, which several readers may share. A reader's *backlog* lists
//! its unread deliveries, and its *meter* is the callback that is told their size.

use std::collections::{HashMap, VecDeque};
use std::mem;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use quorate_core::ChangeId;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::util::lock;

const REPORT_INTERVAL: Duration = Duration::from_millis(10);

/// The pause after a report is this many times as long as the report took, up to a maximum. Below
/// that, reporting takes about 5% of a thread's time.
const REPORT_DUTY_DIVISOR: u32 = 20;

/// The most bytes that a delivery counts for until [`FRESH_FOR`] after it was queued, or after its
/// reader last made progress. A revision is never split, so a watch may be sent a huge one.
/// Counting all of it at once would disconnect readers that are merely busy.
const FRESH_BYTES_MAX: usize = 4 << 20;
const FRESH_FOR: Duration = Duration::from_secs(5);

/// The number of recent deliveries among which equal ones are recognized.
const RECENT_MAX: usize = 4096;

/// Receives the size of a reader's unread events. It must not block.
pub type UnreadMeter = Arc<dyn Fn(usize) + Send + Sync>;

#[derive(Debug, Default)]
pub(crate) struct Backlogs {
    listed: Mutex<Vec<Weak<Backlog>>>,
    added: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct Backlog(Mutex<BacklogState>);

#[derive(Debug, Default)]
struct BacklogState {
    unread: VecDeque<Arc<Delivery>>,
    /// Weak, so that the driver never runs its destructor.
    meter: Option<Weak<dyn Fn(usize) + Send + Sync>>,
    is_listed: bool,
    progress_at: Option<Instant>,
}

#[derive(Debug)]
struct Delivery {
    bytes: usize,
    since: Instant,
}

/// A guard that is queued with events. They count as unread until it is dropped.
#[derive(Debug)]
pub(crate) struct Unread {
    backlog: Arc<Backlog>,
    delivery: Weak<Delivery>,
}

pub(crate) struct BacklogReader {
    backlog: Arc<Backlog>,
    /// The events taken last. They stay in memory until the reader has sent them and returns.
    pub(crate) current: Option<Unread>,
    meter: Option<UnreadMeter>,
}

/// The driver's record of recent deliveries. It is never iterated, so its order does not matter.
#[derive(Debug, Default)]
pub(crate) struct Deliveries(HashMap<DeliveryKey, Weak<Delivery>>);

/// Identifies deliveries that share their memory: the first and last event, their size, and the
/// address of a part. The address tells apart two copies of the same events that were read from
/// disk separately.
type DeliveryKey = ([ChangeId; 2], usize, usize);

impl Backlogs {
    pub(crate) async fn report(&self) {
        let (mut listed, mut pause) = (Vec::<Weak<Backlog>>::new(), REPORT_INTERVAL);
        loop {
            if listed.is_empty() {
                self.added.notified().await;
            }
            sleep(pause).await;
            let now = Instant::now();
            listed.extend(mem::take(&mut *lock(&self.listed)));
            listed.retain(|it| it.upgrade().is_some_and(|it| it.report(now)));
            pause = REPORT_INTERVAL.max(now.elapsed() * REPORT_DUTY_DIVISOR);
            // A pass that was merely preempted must not delay the next one for long.
            pause = pause.min(REPORT_INTERVAL * REPORT_DUTY_DIVISOR);
        }
    }
}

impl Backlog {
    /// Reports this reader's share of its unread bytes to its meter. Returns whether any event is
    /// unread.
    fn report(&self, now: Instant) -> bool {
        let mut state = lock(&self.0);
        let shares = state.unread.iter().map(|delivery| {
            let since = delivery
                .since
                .max(state.progress_at.unwrap_or(delivery.since));
            let is_fresh = now.saturating_duration_since(since) < FRESH_FOR;
            let bytes_max = if is_fresh {
                FRESH_BYTES_MAX
            } else {
                usize::MAX
            };
            // Only backlogs hold strong references, so the count is the number of readers.
            delivery.bytes.min(bytes_max) / Arc::strong_count(delivery)
        });
        let bytes: usize = shares.sum();
        state.is_listed = !state.unread.is_empty();
        let (is_listed, meter) = (state.is_listed, state.meter.clone());
        drop(state);
        if let Some(meter) = meter.and_then(|it| it.upgrade()) {
            meter(bytes);
        }
        is_listed
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        let unread = &mut lock(&self.backlog.0).unread;
        // This delivery is at the front of the queue, unless the reader was dropped.
        let is_own = |it: &Arc<Delivery>| Arc::as_ptr(it) == self.delivery.as_ptr();
        if let Some(position) = unread.iter().position(is_own) {
            unread.remove(position);
        }
    }
}

impl BacklogReader {
    pub(crate) const fn new(backlog: Arc<Backlog>) -> Self {
        Self {
            backlog,
            current: None,
            meter: None,
        }
    }

    pub(crate) fn set_meter(&mut self, meter: UnreadMeter) {
        lock(&self.backlog.0).meter = Some(Arc::downgrade(&meter));
        self.meter = Some(meter);
    }

    pub(crate) fn record_progress(&self) {
        lock(&self.backlog.0).progress_at = Some(Instant::now());
    }

    /// Hands out the guard of the current events and the meter. The events stay counted for as long
    /// as the caller keeps both, even after this reader is dropped.
    pub(crate) fn detach(&mut self) -> Option<(Unread, UnreadMeter)> {
        self.current.take().zip(self.meter.clone())
    }
}

impl std::fmt::Debug for BacklogReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BacklogReader").finish_non_exhaustive()
    }
}

impl Deliveries {
    pub(crate) fn add(
        &mut self,
        backlogs: &Backlogs,
        backlog: &Arc<Backlog>,
        ends: [ChangeId; 2],
        address: usize,
        bytes: usize,
    ) -> Unread {
        if self.0.len() >= RECENT_MAX {
            self.0.clear();
        }
        // Share the delivery of another reader that still waits for the same events, if any.
        let known = self.0.entry((ends, bytes, address));
        let known = known.or_default();
        let delivery = known.upgrade().unwrap_or_else(|| {
            let since = Instant::now();
            let delivery = Arc::new(Delivery { bytes, since });
            *known = Arc::downgrade(&delivery);
            delivery
        });
        let mut state = lock(&backlog.0);
        state.unread.push_back(delivery);
        if !state.is_listed {
            state.is_listed = true;
            let mut listed = lock(&backlogs.listed);
            // Drop closed readers before the list grows, in case no task runs `Backlogs::report`.
            if listed.len() == listed.capacity() {
                listed.retain(|it| it.strong_count() > 0);
                let open = listed.len();
                listed.reserve(open);
            }
            listed.push(Arc::downgrade(backlog));
            backlogs.added.notify_one();
        }
        Unread {
            backlog: Arc::clone(backlog),
            delivery: known.clone(),
        }
    }
}

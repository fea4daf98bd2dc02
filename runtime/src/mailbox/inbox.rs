//! A single-consumer queue between threads. Its limit applies to client requests only.

use std::fmt;
use std::mem;
use std::pin::pin;
use std::sync::{Condvar, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use tokio::task::yield_now;

use crate::util::lock;

/// The most payload bytes that clients can have waiting. A larger item is accepted on its own.
const BYTES_MAX: usize = 64 << 20;

/// A queue that is read by one thread or task.
///
/// The reader takes all items at once by swapping buffers, so under load it needs one lock and at
/// most one wake-up per batch.
///
/// [`Inbox::offer`] enforces the limit and is for client requests. [`Inbox::send`] does not, and is
/// for messages that are bounded elsewhere and must not be lost, such as disk completions and watch
/// cancellations.
pub(crate) struct Inbox<T> {
    state: Mutex<State<T>>,
    arrived: Condvar,
    limit: usize,
}

struct State<T> {
    items: Vec<T>,
    bytes: usize,
    asleep: bool,
    waker: Option<Waker>,
    closed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    Full,
    Closed,
}

impl<T> Inbox<T> {
    pub(crate) fn new(limit: usize) -> Self {
        assert!(limit > 0, "a queue that takes nothing");
        Self {
            state: Mutex::new(State {
                items: Vec::new(),
                bytes: 0,
                asleep: false,
                waker: None,
                closed: false,
            }),
            arrived: Condvar::new(),
            limit,
        }
    }

    /// Adds an item with `bytes` of payload, unless that exceeds a limit.
    ///
    /// A reader that is a task wakes only after the caller's thread has run its other ready tasks.
    /// Their requests then form one batch, and so share one sync and one message to each peer.
    pub(crate) fn offer(&self, item: T, bytes: usize) -> Result<(), Refused> {
        self.add_to_batch(item, bytes, self.limit)
    }

    /// Like [`Self::send`], but wakes the reader as late as [`Self::offer`] does.
    pub(crate) fn post(&self, item: T) -> Result<(), Refused> {
        self.add_to_batch(item, 0, usize::MAX)
    }

    fn add_to_batch(&self, item: T, bytes: usize, limit: usize) -> Result<(), Refused> {
        // Clone the waker instead of taking it. A later `send` can then wake the reader at once,
        // even while this thread is too busy for the deferred wake-up.
        let waker = self.add(item, bytes, limit, |waker| waker.clone())?;
        if let Some(waker) = waker {
            // `yield_now` hands the waker to the scheduler, or wakes it at once outside of one.
            let _ = pin!(yield_now()).poll(&mut Context::from_waker(&waker));
        }
        Ok(())
    }

    /// Adds an item regardless of the limits. Fails only if the queue is closed.
    pub(crate) fn send(&self, item: T) -> Result<(), Refused> {
        if let Some(waker) = self.add(item, 0, usize::MAX, Option::take)? {
            waker.wake();
        }
        Ok(())
    }

    /// Waits for items, at most until `until` if given, and moves them all to the end of `into`.
    /// Returns `false` once the queue is closed and empty.
    pub(crate) fn receive(&self, into: &mut Vec<T>, until: Option<Instant>) -> bool {
        let mut state = lock(&self.state);
        while state.items.is_empty() && !state.closed {
            state.asleep = true;
            state = match until {
                None => self
                    .arrived
                    .wait(state)
                    .unwrap_or_else(PoisonError::into_inner),
                Some(until) => {
                    let Some(left) = until.checked_duration_since(Instant::now()) else {
                        break;
                    };
                    let woken = self.arrived.wait_timeout(state, left);
                    woken.unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
        state.take(into);
        !into.is_empty() || !state.closed
    }

    pub(crate) fn take(&self, into: &mut Vec<T>) {
        lock(&self.state).take(into);
    }

    /// Ready once there is an item. Closing the queue does not wake the task.
    pub(crate) fn poll_ready(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = lock(&self.state);
        if !state.items.is_empty() {
            return Poll::Ready(());
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }

    pub(crate) fn close(&self) {
        lock(&self.state).closed = true;
        self.arrived.notify_one();
    }

    /// Closes the queue and drops its items. This drops their reply channels, so the senders stop
    /// waiting.
    pub(crate) fn abandon(&self) {
        let dropped = {
            let mut state = lock(&self.state);
            state.closed = true;
            mem::take(&mut state.items)
        };
        self.arrived.notify_one();
        // Dropped outside the lock, because an item's destructor may send to this queue.
        drop(dropped);
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.state).closed
    }

    pub(crate) fn len(&self) -> usize {
        lock(&self.state).items.len()
    }

    /// Queues an item, and wakes the reader if it is a thread. If it is a task, returns its waker,
    /// which `get_waker` clones or takes.
    fn add(
        &self,
        item: T,
        bytes: usize,
        limit: usize,
        get_waker: fn(&mut Option<Waker>) -> Option<Waker>,
    ) -> Result<Option<Waker>, Refused> {
        let mut state = lock(&self.state);
        if state.closed {
            return Err(Refused::Closed);
        }
        let is_too_large = bytes > 0 && state.bytes > 0 && state.bytes + bytes > BYTES_MAX;
        if state.items.len() >= limit || is_too_large {
            return Err(Refused::Full);
        }
        state.bytes += bytes;
        state.items.push(item);
        let (is_asleep, waker) = (mem::take(&mut state.asleep), get_waker(&mut state.waker));
        drop(state);
        if is_asleep {
            self.arrived.notify_one();
        }
        Ok(waker)
    }
}

impl<T> State<T> {
    fn take(&mut self, into: &mut Vec<T>) {
        self.asleep = false;
        self.waker = None;
        self.bytes = 0;
        if into.is_empty() {
            mem::swap(into, &mut self.items);
        } else {
            into.append(&mut self.items);
        }
    }
}

impl<T> fmt::Debug for Inbox<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Inbox({} of {})", self.len(), self.limit)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
    use std::task::Wake;
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn offer_enforces_the_limit_and_send_does_not() {
        let inbox = Inbox::new(2);
        assert_eq!(inbox.offer(1, 0), Ok(()));
        assert_eq!(inbox.offer(2, 0), Ok(()));
        assert_eq!(inbox.offer(3, 0), Err(Refused::Full));
        assert_eq!(inbox.send(4), Ok(()));
        let mut batch = Vec::new();
        assert!(inbox.receive(&mut batch, None));
        assert_eq!(batch, [1, 2, 4]);
    }

    #[test]
    fn offer_enforces_the_byte_limit() {
        let inbox = Inbox::new(9);
        assert_eq!(inbox.offer(1, BYTES_MAX - 1), Ok(()));
        assert_eq!(inbox.offer(2, 2), Err(Refused::Full));
        assert_eq!(inbox.offer(3, 1), Ok(()));
        inbox.receive(&mut Vec::new(), None);
        assert_eq!(inbox.offer(4, BYTES_MAX + 1), Ok(()));
        assert_eq!(inbox.send(5), Ok(()));
    }

    #[test]
    fn a_closed_queue_is_read_to_its_end() {
        let inbox = Inbox::new(9);
        inbox.offer(1, 0).expect("room");
        inbox.close();
        assert_eq!(inbox.send(2), Err(Refused::Closed));
        let mut batch = Vec::new();
        assert!(inbox.receive(&mut batch, None));
        batch.clear();
        assert!(!inbox.receive(&mut batch, None));
    }

    #[test]
    fn waits_until_the_deadline_and_no_longer() {
        let inbox = Inbox::<u8>::new(1);
        let until = Instant::now() + Duration::from_millis(5);
        assert!(inbox.receive(&mut Vec::new(), Some(until)));
        assert!(Instant::now() >= until);
    }

    #[tokio::test]
    async fn a_waiting_task_is_woken() {
        let inbox = Arc::new(Inbox::new(1));
        let reader = tokio::spawn({
            let inbox = Arc::clone(&inbox);
            async move {
                std::future::poll_fn(|context| inbox.poll_ready(context)).await;
                let mut batch = Vec::new();
                inbox.take(&mut batch);
                batch
            }
        });
        yield_now().await;
        assert!(!reader.is_finished());
        inbox.offer(7, 0).expect("room");
        assert_eq!(reader.await.expect("the reader ends"), [7]);
    }

    #[tokio::test]
    async fn offers_of_ready_tasks_wake_the_reader_once_and_a_send_wakes_it_at_once() {
        struct Wakes(AtomicUsize);
        impl Wake for Wakes {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Relaxed);
            }
        }
        let (inbox, wakes) = (Inbox::new(9), Arc::new(Wakes(AtomicUsize::new(0))));
        let waker = Waker::from(Arc::clone(&wakes));
        assert!(inbox.poll_ready(&Context::from_waker(&waker)).is_pending());
        for item in 0..3 {
            inbox.offer(item, 0).expect("room");
        }
        assert_eq!(wakes.0.load(Relaxed), 0);
        inbox.send(3).expect("open");
        assert_eq!(wakes.0.load(Relaxed), 1);
        yield_now().await;
        assert_eq!(wakes.0.load(Relaxed), 2);
    }

    #[test]
    fn a_sleeping_reader_is_woken() {
        let inbox = Arc::new(Inbox::new(1));
        let reader = thread::spawn({
            let inbox = Arc::clone(&inbox);
            move || {
                let mut batch = Vec::new();
                inbox.receive(&mut batch, None);
                batch
            }
        });
        inbox.offer(7, 0).expect("room");
        assert_eq!(reader.join().expect("the reader ends"), [7]);
    }
}

//! One upstream watch and its subscribers.
//!
//! Subscribers read a shared buffer of recent events at their own pace. One that falls behind the
//! buffer continues on a dedicated upstream watch.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::Body as _;
use quorate_core::V2Index;
use tokio::sync::{Notify, SetOnce};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::Proxy;
use super::watches::{Topic, WatchRequest, index};
use crate::http::body::{Aborted, Body, EventSource};
use crate::http::budget::{Budget, Charge};
use crate::http::reply::Reply;
use crate::v2::event_stream;
use crate::v2::heartbeat::Heartbeat;
use crate::v2::watch::{EMPTY_LINE, Form};

/// How long the upstream watch outlives its last subscriber, which may be about to poll again. It
/// holds a connection to a member meanwhile.
const LINGER: Duration = Duration::from_secs(1);

/// The most events that a channel buffers.
const EVENTS_MAX: usize = 1024;

/// The most bytes that a channel buffers. The newest event is kept whatever its size.
const BYTES_MAX: usize = 1 << 20;

/// The limit on bytes in all channels. Above it, a channel that publishes drops its own events.
const KEPT_MAX: usize = 256 << 20;

/// The bytes buffered in all channels.
#[derive(Debug, Default)]
pub(super) struct KeptBytes(Mutex<Kept>);

#[derive(Debug, Default)]
struct Kept {
    bytes: usize,
    /// Their charge, and the part of the budget that they may take.
    budget: Option<(Charge, usize)>,
}

impl KeptBytes {
    pub(super) fn charge_to(&self, budget: &Arc<Budget>) {
        self.lock().budget = Some((budget.shared_charge(), budget.total() / 4));
    }

    fn change(&self, change: impl FnOnce(usize) -> usize) {
        let Kept { bytes, budget } = &mut *self.lock();
        *bytes = change(*bytes);
        if let Some((charge, _)) = budget {
            charge.resize(*bytes);
        }
    }

    fn is_excessive(&self) -> bool {
        let Kept { bytes, budget } = &*self.lock();
        *bytes > KEPT_MAX || budget.as_ref().is_some_and(|(_, limit)| bytes > limit)
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An upstream watch and its buffer of recent events.
#[derive(Debug)]
pub(super) struct Channel {
    pub(super) topic: Topic,
    /// Notified when the last subscriber leaves, or when the watch starts without any.
    left: Notify,
    /// Whether a member accepted the upstream watch.
    begun: SetOnce<bool>,
    kept: Arc<KeptBytes>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// Every event from this index on is in `recent` or has yet to arrive.
    from: u64,
    recent: VecDeque<(u64, Bytes)>,
    bytes: usize,
    /// The subscribers, by ID.
    clients: BTreeMap<u64, Listener>,
    /// The last subscriber ID that was assigned.
    came: u64,
    /// Since when the established watch has had no subscribers.
    idle_since: Option<Instant>,
    is_over: bool,
}

#[derive(Debug, Default)]
struct Listener {
    /// Set while the subscriber has read everything and is waiting.
    waker: Option<Waker>,
    /// The subscriber has received all its events below this index, which advances even while there
    /// are none.
    settled: u64,
}

impl Channel {
    /// Creates a channel for the events from index `from` on. The upstream watch is not started.
    pub(super) fn new(topic: Topic, from: u64, kept: Arc<KeptBytes>) -> Self {
        Self {
            topic,
            left: Notify::new(),
            begun: SetOnce::new(),
            kept,
            state: Mutex::new(State {
                from,
                recent: VecDeque::new(),
                bytes: 0,
                clients: BTreeMap::new(),
                came: 0,
                idle_since: None,
                is_over: false,
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The lowest index from which the channel can deliver every event.
    pub(super) fn from(&self) -> u64 {
        self.state().from
    }

    /// Whether the channel can deliver every event from `since` on.
    pub(super) fn covers(&self, since: u64) -> bool {
        let state = self.state();
        !state.is_over && state.from <= since
    }

    /// Records that a member has accepted the upstream watch.
    pub(super) fn begin(&self) {
        // Hold the lock, so that the first subscriber clears `idle_since` after it is set here.
        let mut state = self.state();
        // Later calls have no effect.
        if self.begun.set(true).is_ok() {
            state.idle_since = Some(Instant::now());
            self.left.notify_one();
        }
    }

    /// Waits until the upstream watch is accepted or fails, and returns whether it was accepted.
    pub(super) async fn is_taken(&self) -> bool {
        *self.begun.wait().await
    }

    /// Ends the channel. Remaining subscribers continue on dedicated watches.
    pub(super) fn end(&self) {
        let mut state = self.state();
        state.is_over = true;
        state.wake();
        let _ = self.begun.set(false);
    }

    /// Waits until the channel has had no subscribers for `LINGER`, and then ends it.
    pub(super) async fn idle_since(&self) {
        loop {
            let Some(since) = self.state().idle_since else {
                self.left.notified().await;
                continue;
            };
            sleep_until(since + LINGER).await;
            let mut state = self.state();
            // A subscriber may have come and gone during the sleep.
            if state.idle_since == Some(since) {
                state.is_over = true;
                self.forget_all(&mut state);
                return;
            }
        }
    }

    /// Buffers the event with the v2 index `index` and wakes the subscribers.
    pub(super) fn publish(&self, index: u64, event: Bytes) {
        let mut state = self.state();
        state.bytes += event.len();
        self.kept.change(|kept| kept + event.len());
        state.recent.push_back((index, event));
        while state.recent.len() > EVENTS_MAX
            || state.bytes > BYTES_MAX && state.recent.len() > 1
            || self.kept.is_excessive() && !state.recent.is_empty()
        {
            self.forget(&mut state);
        }
        state.wake();
    }

    /// Handles a progress notification: no more events will arrive below `next`. If all subscribers
    /// are caught up, the buffer is freed rather than kept for returning clients.
    pub(super) fn rest(&self, next: u64) {
        let mut state = self.state();
        let mut all_wait = true;
        for client in state.clients.values_mut() {
            if client.waker.is_some() {
                client.settled = next;
            } else {
                all_wait = false;
            }
        }
        if all_wait {
            self.forget_all(&mut state);
        }
    }

    /// The index at which `client` resumes after reading everything below `next`. It skips idle
    /// periods, because history may no longer reach back to `next`.
    fn resume(&self, client: u64, next: u64) -> u64 {
        let state = self.state();
        let client = state.clients.get(&client);
        client.map_or(next, |client| client.settled.max(next))
    }

    fn forget_all(&self, state: &mut State) {
        while !state.recent.is_empty() {
            self.forget(state);
        }
    }

    /// Drops the oldest event.
    fn forget(&self, state: &mut State) {
        let (index, event) = state.recent.pop_front().expect("one of several");
        state.bytes -= event.len();
        self.kept.change(|kept| kept - event.len());
        state.from = index + 1;
    }

    /// Subscribes to the events from `since` on, or to the first one for a long poll. Returns
    /// `None` if the channel cannot deliver them all.
    pub(super) fn subscribe(
        self: Arc<Self>,
        proxy: &Arc<Proxy>,
        since: u64,
        request_options: WatchRequest,
    ) -> Option<Subscription> {
        let mut state = self.state();
        if state.is_over || since < state.from {
            return None;
        }
        state.came += 1;
        let client = state.came;
        state.clients.insert(client, Listener::default());
        state.idle_since = None;
        drop(state);
        let opening = || event_stream::opening(&event_stream::position(before(since)));
        Some(Subscription {
            opening: (request_options.form == Form::Events).then(opening),
            next: since,
            request_options,
            heartbeat: request_options.form.heartbeat(request_options.heartbeat),
            is_over: false,
            source: Source::Shared { client },
            channel: self,
            proxy: Arc::clone(proxy),
        })
    }

    fn leave(&self, client: u64) {
        let mut state = self.state();
        state.clients.remove(&client);
        if state.clients.is_empty() {
            if state.is_over {
                // Subscribers that moved to dedicated watches keep the channel alive.
                self.forget_all(&mut state);
            }
            state.idle_since = Some(Instant::now());
            self.left.notify_one();
        }
    }

    /// The first event from `next` on. `None` if events may have been dropped or the channel ended.
    fn poll(&self, client: u64, next: u64, context: &Context<'_>) -> Poll<Option<(u64, Bytes)>> {
        let mut state = self.state();
        if next < state.from {
            return Poll::Ready(None);
        }
        let position = state.recent.partition_point(|&(index, _)| index < next);
        if let Some(event) = state.recent.get(position) {
            return Poll::Ready(Some(event.clone()));
        }
        if state.is_over {
            return Poll::Ready(None);
        }
        if let Some(client) = state.clients.get_mut(&client) {
            client.waker = Some(context.waker().clone());
        }
        Poll::Pending
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        let bytes = self.state().bytes;
        self.kept.change(|kept| kept - bytes);
    }
}

impl State {
    fn wake(&mut self) {
        for client in self.clients.values_mut() {
            if let Some(waker) = client.waker.take() {
                waker.wake();
            }
        }
    }
}

/// The position to report to a client that resumes at `next`.
const fn before(next: u64) -> V2Index {
    V2Index(next.saturating_sub(1))
}

/// One client's stream of events.
#[derive(Debug)]
pub(super) struct Subscription {
    /// The preamble of a server-sent event stream, until it is sent.
    opening: Option<Bytes>,
    /// The lowest index that has not been delivered.
    next: u64,
    request_options: WatchRequest,
    heartbeat: Option<Heartbeat>,
    is_over: bool,
    source: Source,
    channel: Arc<Channel>,
    proxy: Arc<Proxy>,
}

/// Where the events come from.
#[derive(Debug)]
enum Source {
    /// The shared channel, under this subscriber ID.
    Shared { client: u64 },
    /// A dedicated watch that is being requested from a member.
    Asking(JoinSet<Reply>),
    /// An established dedicated watch.
    Own(Body),
}

impl Subscription {
    fn cut(&mut self) -> Poll<Option<Result<Bytes, Aborted>>> {
        self.is_over = true;
        Poll::Ready(Some(Err(Aborted)))
    }

    /// Yields a heartbeat once the stream has been idle for the heartbeat interval.
    fn poll_heartbeat(
        &mut self,
        client: u64,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Aborted>>> {
        let Some(heartbeat) = &mut self.heartbeat else {
            return Poll::Pending;
        };
        ready!(heartbeat.poll(context));
        Poll::Ready(Some(Ok(match self.request_options.form {
            Form::Poll | Form::Documents => EMPTY_LINE,
            Form::Events => {
                let next = self.channel.resume(client, self.next);
                event_stream::heartbeat(before(next))
            }
        })))
    }

    fn go_alone(&mut self, client: u64) {
        let next = self.channel.resume(client, self.next);
        let request = self.channel.topic.request(next, self.request_options);
        let proxy = Arc::clone(&self.proxy);
        let mut asking = JoinSet::new();
        asking.spawn(async move { proxy.forward(&request).await });
        self.source = Source::Asking(asking);
        self.channel.leave(client);
    }
}

impl EventSource for Subscription {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Aborted>>> {
        loop {
            if self.is_over {
                return Poll::Ready(None);
            }
            if let Some(opening) = self.opening.take() {
                return Poll::Ready(Some(Ok(opening)));
            }
            match &mut self.source {
                Source::Shared { client } => {
                    let client = *client;
                    match self.channel.poll(client, self.next, context) {
                        Poll::Ready(Some((index, event))) => {
                            self.next = index + 1;
                            self.is_over = self.request_options.form == Form::Poll;
                            if let Some(heartbeat) = &mut self.heartbeat {
                                heartbeat.sent();
                            }
                            return Poll::Ready(Some(Ok(self.request_options.form.shape(event))));
                        }
                        Poll::Ready(None) => self.go_alone(client),
                        Poll::Pending => return self.poll_heartbeat(client, context),
                    }
                }
                Source::Asking(asking) => {
                    let reply = match ready!(asking.poll_join_next(context)) {
                        Some(Ok(reply)) if index(&reply).is_some() => reply,
                        _ => return self.cut(),
                    };
                    self.source = Source::Own(reply.into_body());
                }
                Source::Own(body) => match ready!(Pin::new(body).poll_frame(context)) {
                    Some(Ok(frame)) => {
                        if let Ok(bytes) = frame.into_data() {
                            return Poll::Ready(Some(Ok(bytes)));
                        }
                    }
                    Some(Err(Aborted)) => return self.cut(),
                    None => self.is_over = true,
                },
            }
        }
    }

    fn is_over(&self) -> bool {
        self.is_over
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if let Source::Shared { client } = self.source {
            self.channel.leave(client);
        }
    }
}

//! A [`Channel`]: one watch on a member, whose events the proxy fans out to its subscribers.
//!
//! Subscribers read a shared buffer of recent events at their own pace. One that falls behind the
//! buffer continues on a dedicated upstream watch.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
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
use crate::admission::Budget;
use crate::http::body::{Aborted, Body, EventSource};
use crate::http::reply::Reply;
use crate::sync::lock;
use crate::v2::event_stream;
use crate::v2::heartbeat::Heartbeat;
use crate::v2::watch::{EMPTY_LINE, Form, last_id_before};

/// How long the upstream watch outlives its last subscriber, which may be about to poll again. It
/// holds a connection to a member meanwhile.
const LINGER: Duration = Duration::from_secs(1);

const EVENTS_MAX: usize = 1024;

/// The most bytes that a channel buffers. The newest event is kept whatever its size.
const BYTES_MAX: usize = 1 << 20;

/// The limit on bytes in all channels. Above it, a channel that publishes drops its own events.
const TOTAL_BYTES_MAX: usize = 256 << 20;

#[derive(Debug, Default)]
pub(super) struct BufferedBytes(Mutex<Buffered>);

#[derive(Debug, Default)]
struct Buffered {
    bytes: usize,
    /// The buffers count against it, and may take a quarter.
    budget: Option<Arc<Budget>>,
}

impl BufferedBytes {
    pub(super) fn charge_to(&self, budget: &Arc<Budget>) {
        let mut buffered = lock(&self.0);
        budget.resize_shared(0, buffered.bytes);
        buffered.budget = Some(Arc::clone(budget));
    }

    fn change(&self, change: impl FnOnce(usize) -> usize) {
        let Buffered { bytes, budget } = &mut *lock(&self.0);
        let old = std::mem::replace(bytes, change(*bytes));
        if let Some(budget) = budget {
            budget.resize_shared(old, *bytes);
        }
    }

    fn is_excessive(&self) -> bool {
        let Buffered { bytes, budget } = &*lock(&self.0);
        *bytes > TOTAL_BYTES_MAX || budget.as_ref().is_some_and(|it| *bytes > it.total() / 4)
    }
}

#[derive(Debug)]
pub(super) struct Channel {
    pub(super) topic: Topic,
    /// Notified when the last subscriber leaves, or when the watch starts without any.
    became_idle: Notify,
    accepted: SetOnce<bool>,
    buffered: Arc<BufferedBytes>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Every event from this index on is in `recent` or has yet to arrive.
    covered_from: u64,
    recent: VecDeque<(u64, Bytes)>,
    bytes: usize,
    clients: BTreeMap<u64, Subscriber>,
    last_id: u64,
    /// Since when the established watch has had no subscribers.
    idle_since: Option<Instant>,
    is_over: bool,
}

#[derive(Debug, Default)]
struct Subscriber {
    /// Set while the subscriber has read everything and is waiting.
    waker: Option<Waker>,
    /// The subscriber has received every matching event below this index. Progress notifications
    /// raise it even while the watched keys do not change.
    caught_up_to: u64,
}

impl Channel {
    pub(super) fn new(topic: Topic, covered_from: u64, buffered: Arc<BufferedBytes>) -> Self {
        Self {
            topic,
            became_idle: Notify::new(),
            accepted: SetOnce::new(),
            buffered,
            state: Mutex::new(State {
                covered_from,
                ..State::default()
            }),
        }
    }

    pub(super) fn from(&self) -> u64 {
        lock(&self.state).covered_from
    }

    pub(super) fn covers(&self, since: u64) -> bool {
        let state = lock(&self.state);
        !state.is_over && state.covered_from <= since
    }

    pub(super) fn mark_accepted(&self) {
        // Hold the lock, so that the first subscriber clears `idle_since` after it is set here.
        let mut state = lock(&self.state);
        if self.accepted.set(true).is_ok() {
            state.idle_since = Some(Instant::now());
            self.became_idle.notify_one();
        }
    }

    pub(super) async fn wait_accepted(&self) -> bool {
        *self.accepted.wait().await
    }

    /// Ends the channel. Remaining subscribers continue on dedicated watches.
    pub(super) fn end(&self) {
        let mut state = lock(&self.state);
        state.is_over = true;
        state.wake();
        let _ = self.accepted.set(false);
    }

    pub(super) async fn end_when_idle(&self) {
        loop {
            let Some(since) = lock(&self.state).idle_since else {
                self.became_idle.notified().await;
                continue;
            };
            sleep_until(since + LINGER).await;
            let mut state = lock(&self.state);
            // A subscriber may have come and gone during the sleep.
            if state.idle_since == Some(since) {
                state.is_over = true;
                self.clear_buffer(&mut state);
                return;
            }
        }
    }

    pub(super) fn publish(&self, index: u64, event: Bytes) {
        let mut state = lock(&self.state);
        state.bytes += event.len();
        self.buffered.change(|buffered| buffered + event.len());
        state.recent.push_back((index, event));
        // Only the limit for all channels may drop the new event too.
        while state.recent.len() > EVENTS_MAX
            || state.bytes > BYTES_MAX && state.recent.len() > 1
            || self.buffered.is_excessive() && !state.recent.is_empty()
        {
            self.drop_oldest(&mut state);
        }
        state.wake();
    }

    /// Handles a progress notification: no more events will arrive below `next`. If all subscribers
    /// are caught up, the buffer is freed rather than kept for returning clients.
    pub(super) fn on_progress(&self, next: u64) {
        let mut state = lock(&self.state);
        let mut all_caught_up = true;
        for client in state.clients.values_mut() {
            // A subscriber has a waker only while it has read the whole buffer.
            if client.waker.is_some() {
                client.caught_up_to = next;
            } else {
                all_caught_up = false;
            }
        }
        if all_caught_up {
            self.clear_buffer(&mut state);
        }
    }

    /// The index at which `client` resumes after reading everything below `next`. It skips those
    /// known to have no matching event, because the members' history may no longer reach back to
    /// `next`.
    fn resume_index(&self, client: u64, next: u64) -> u64 {
        let state = lock(&self.state);
        let client = state.clients.get(&client);
        client.map_or(next, |client| client.caught_up_to.max(next))
    }

    fn clear_buffer(&self, state: &mut State) {
        while !state.recent.is_empty() {
            self.drop_oldest(state);
        }
    }

    fn drop_oldest(&self, state: &mut State) {
        let (index, event) = state.recent.pop_front().expect("one of several");
        state.bytes -= event.len();
        self.buffered.change(|buffered| buffered - event.len());
        state.covered_from = index + 1;
    }

    /// `None` if the channel cannot deliver all events from `since` on.
    pub(super) fn subscribe(
        self: Arc<Self>,
        proxy: &Arc<Proxy>,
        since: u64,
        watch_request: WatchRequest,
    ) -> Option<Subscription> {
        let mut state = lock(&self.state);
        if state.is_over || since < state.covered_from {
            return None;
        }
        state.last_id += 1;
        let client = state.last_id;
        state.clients.insert(client, Subscriber::default());
        state.idle_since = None;
        drop(state);
        let opening =
            || event_stream::opening(&event_stream::position(last_id_before(V2Index(since))));
        Some(Subscription {
            opening: (watch_request.form == Form::Events).then(opening),
            next: since,
            watch_request,
            heartbeat: watch_request.form.heartbeat(watch_request.heartbeat),
            is_over: false,
            source: Source::Shared { client },
            channel: self,
            proxy: Arc::clone(proxy),
        })
    }

    fn unsubscribe(&self, client: u64) {
        let mut state = lock(&self.state);
        state.clients.remove(&client);
        if state.clients.is_empty() {
            if state.is_over {
                // Free the buffer now rather than on drop, because subscribers that have moved to
                // dedicated watches still hold a reference to the channel.
                self.clear_buffer(&mut state);
            }
            state.idle_since = Some(Instant::now());
            self.became_idle.notify_one();
        }
    }

    /// The first event from `next` on. `None` if events may have been dropped or the channel ended.
    fn poll(&self, client: u64, next: u64, context: &Context<'_>) -> Poll<Option<(u64, Bytes)>> {
        let mut state = lock(&self.state);
        if next < state.covered_from {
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
        let bytes = lock(&self.state).bytes;
        self.buffered.change(|buffered| buffered - bytes);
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

#[derive(Debug)]
pub(super) struct Subscription {
    opening: Option<Bytes>,
    /// The lowest index that has not been delivered.
    next: u64,
    watch_request: WatchRequest,
    heartbeat: Option<Heartbeat>,
    is_over: bool,
    source: Source,
    channel: Arc<Channel>,
    proxy: Arc<Proxy>,
}

#[derive(Debug)]
enum Source {
    Shared { client: u64 },
    Connecting(JoinSet<Reply>),
    Dedicated(Body),
}

impl Subscription {
    fn abort(&mut self) -> Poll<Option<Result<Bytes, Aborted>>> {
        self.is_over = true;
        Poll::Ready(Some(Err(Aborted)))
    }

    fn poll_heartbeat(
        &mut self,
        client: u64,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Aborted>>> {
        let Some(heartbeat) = &mut self.heartbeat else {
            return Poll::Pending;
        };
        ready!(heartbeat.poll(context));
        Poll::Ready(Some(Ok(match self.watch_request.form {
            Form::Poll | Form::Documents => EMPTY_LINE,
            Form::Events => {
                let next = self.channel.resume_index(client, self.next);
                event_stream::heartbeat(last_id_before(V2Index(next)))
            }
        })))
    }

    fn switch_to_dedicated_watch(&mut self, client: u64) {
        let next = self.channel.resume_index(client, self.next);
        let request = self.channel.topic.request(next, self.watch_request);
        let proxy = Arc::clone(&self.proxy);
        let mut connecting = JoinSet::new();
        connecting.spawn(async move { proxy.forward(&request).await });
        self.source = Source::Connecting(connecting);
        self.channel.unsubscribe(client);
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
                            self.is_over = self.watch_request.form == Form::Poll;
                            if let Some(heartbeat) = &mut self.heartbeat {
                                heartbeat.sent();
                            }
                            return Poll::Ready(Some(Ok(self.watch_request.form.convert(event))));
                        }
                        Poll::Ready(None) => self.switch_to_dedicated_watch(client),
                        Poll::Pending => return self.poll_heartbeat(client, context),
                    }
                }
                Source::Connecting(connecting) => {
                    let reply = match ready!(connecting.poll_join_next(context)) {
                        Some(Ok(reply)) if index(&reply).is_some() => reply,
                        _ => return self.abort(),
                    };
                    self.source = Source::Dedicated(reply.into_body());
                }
                Source::Dedicated(body) => match ready!(Pin::new(body).poll_frame(context)) {
                    Some(Ok(frame)) => {
                        if let Ok(bytes) = frame.into_data() {
                            return Poll::Ready(Some(Ok(bytes)));
                        }
                    }
                    Some(Err(Aborted)) => return self.abort(),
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
            self.channel.unsubscribe(client);
        }
    }
}

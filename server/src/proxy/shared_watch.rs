//! One upstream watch and its subscribers.
//!
//! Subscribers read a shared buffer of recent events at their own pace. One that falls behind the
//! buffer continues on a dedicated upstream watch.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::Body as _;
use quorate_core::Revision;
use tokio::sync::{Notify, SetOnce};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::Proxy;
use super::watches::{Topic, Wish, index};
use crate::http::body::{Aborted, Body, EventSource};
use crate::http::reply::Reply;
use crate::v2::event_stream;
use crate::v2::heartbeat::Heartbeat;
use crate::v2::watch::{EMPTY_LINE, Form};

/// How long a watch outlives its last client, which may only have gone to come again. It holds a
/// way to the members meanwhile.
const LINGER: Duration = Duration::from_secs(1);

/// Events kept for those who have not read them.
const EVENTS_MAX: usize = 1024;

/// The same in bytes; the last event is kept, however large.
const BYTES_MAX: usize = 1 << 20;

/// The same of all channels together; beyond it, one where something happens keeps nothing.
const KEPT_MAX: usize = 256 << 20;

/// One watch of the proxy.
#[derive(Debug)]
pub(super) struct Channel {
    pub(super) topic: Topic,
    /// The last client has gone, or a member took it and there is none yet.
    left: Notify,
    /// Whether a member took it.
    begun: SetOnce<bool>,
    /// Bytes of events that all channels keep.
    kept: Arc<AtomicUsize>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// All events from this index on are among the recent ones, or still to come.
    from: u64,
    recent: VecDeque<(u64, Bytes)>,
    bytes: usize,
    /// Who listens, by the order in which they came.
    clients: BTreeMap<u64, Listener>,
    /// How many have come so far.
    came: u64,
    /// Since when nobody listens, though a member took it.
    deserted: Option<Instant>,
    is_over: bool,
}

#[derive(Debug, Default)]
struct Listener {
    /// How to wake it, if it has read all there is and waits.
    waker: Option<Waker>,
    /// Nothing is owed to it below this index, though it may have read nothing for long.
    settled: u64,
}

impl Channel {
    /// All events from the index `from` on, once a member has taken the watch.
    pub(super) fn new(topic: Topic, from: u64, kept: Arc<AtomicUsize>) -> Self {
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
                deserted: None,
                is_over: false,
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first index of which it has all, or will.
    pub(super) fn from(&self) -> u64 {
        self.state().from
    }

    /// Whether it has, or will have, all that happens from `since` on.
    pub(super) fn covers(&self, since: u64) -> bool {
        let state = self.state();
        !state.is_over && state.from <= since
    }

    /// A member took the watch.
    pub(super) fn begin(&self) {
        // Held, so that its first client finds it as it is then.
        let mut state = self.state();
        // Only the first time counts.
        if self.begun.set(true).is_ok() {
            state.deserted = Some(Instant::now());
            self.left.notify_one();
        }
    }

    /// Waits until a member has taken the watch, or refused it: whether it has.
    pub(super) async fn is_taken(&self) -> bool {
        *self.begun.wait().await
    }

    /// Nothing comes any more. Who still listens goes on alone.
    pub(super) fn end(&self) {
        let mut state = self.state();
        state.is_over = true;
        state.wake();
        let _ = self.begun.set(false);
    }

    /// Waits until nobody has listened for a while. It is over then.
    pub(super) async fn deserted(&self) {
        loop {
            let Some(since) = self.state().deserted else {
                self.left.notified().await;
                continue;
            };
            sleep_until(since + LINGER).await;
            let mut state = self.state();
            // Somebody may have come meanwhile, and gone again.
            if state.deserted == Some(since) {
                state.is_over = true;
                self.forget_all(&mut state);
                return;
            }
        }
    }

    /// Hands on the event that the store counts as `index`.
    pub(super) fn publish(&self, index: u64, event: Bytes) {
        let mut state = self.state();
        state.bytes += event.len();
        self.kept.fetch_add(event.len(), Ordering::Relaxed);
        state.recent.push_back((index, event));
        while state.recent.len() > EVENTS_MAX
            || state.bytes > BYTES_MAX && state.recent.len() > 1
            || self.kept.load(Ordering::Relaxed) > KEPT_MAX && !state.recent.is_empty()
        {
            self.forget(&mut state);
        }
        state.wake();
    }

    /// Nothing has happened for a while, and nothing will below `next`. What everybody has read is
    /// not kept for those who may come back for it.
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

    /// Where `client` goes on that has read all below `next`: history may not reach back to there.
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
        self.kept.fetch_sub(event.len(), Ordering::Relaxed);
        state.from = index + 1;
    }

    /// All events from `since` on, or the first of them; `None` where some are gone.
    pub(super) fn subscribe(
        self: Arc<Self>,
        proxy: &Arc<Proxy>,
        since: u64,
        wish: Wish,
    ) -> Option<Subscription> {
        let mut state = self.state();
        if state.is_over || since < state.from {
            return None;
        }
        state.came += 1;
        let client = state.came;
        state.clients.insert(client, Listener::default());
        state.deserted = None;
        drop(state);
        let opening = || event_stream::opening(&event_stream::position(before(since)));
        Some(Subscription {
            opening: (wish.form == Form::Events).then(opening),
            next: since,
            wish,
            heartbeat: wish.form.heartbeat(wish.heartbeat),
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
                // Who went on alone still holds the channel.
                self.forget_all(&mut state);
            }
            state.deserted = Some(Instant::now());
            self.left.notify_one();
        }
    }

    /// The first event from `next` on; `None` where it may be gone, or will not come.
    fn poll(&self, client: u64, next: u64, context: &Context<'_>) -> Poll<Option<(u64, Bytes)>> {
        let mut state = self.state();
        if next < state.from {
            return Poll::Ready(None);
        }
        let place = state.recent.partition_point(|&(index, _)| index < next);
        if let Some(event) = state.recent.get(place) {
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
        self.kept.fetch_sub(bytes, Ordering::Relaxed);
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

/// The last index that is not owed to whoever goes on at `next`.
const fn before(next: u64) -> Revision {
    Revision(next.saturating_sub(1))
}

/// The events of one client.
#[derive(Debug)]
pub(super) struct Subscription {
    /// What comes before all events.
    opening: Option<Bytes>,
    /// The first index it has no event of.
    next: u64,
    wish: Wish,
    heartbeat: Option<Heartbeat>,
    is_over: bool,
    source: Source,
    channel: Arc<Channel>,
    proxy: Arc<Proxy>,
}

/// Where the events come from.
#[derive(Debug)]
enum Source {
    /// From the channel, which knows the client by this number.
    Shared { client: u64 },
    /// From a watch of its own, which a member is being asked for.
    Asking(JoinSet<Reply>),
    /// From that watch.
    Own(Body),
}

impl Subscription {
    fn cut(&mut self) -> Poll<Option<Result<Bytes, Aborted>>> {
        self.is_over = true;
        Poll::Ready(Some(Err(Aborted)))
    }

    /// A sign of life, after a silence.
    fn poll_heartbeat(
        &mut self,
        client: u64,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Aborted>>> {
        let Some(heartbeat) = &mut self.heartbeat else {
            return Poll::Pending;
        };
        ready!(heartbeat.poll(context));
        Poll::Ready(Some(Ok(match self.wish.form {
            Form::Poll | Form::Documents => EMPTY_LINE,
            Form::Events => {
                let next = self.channel.resume(client, self.next);
                event_stream::heartbeat(before(next))
            }
        })))
    }

    fn go_alone(&mut self, client: u64) {
        let next = self.channel.resume(client, self.next);
        let request = self.channel.topic.request(next, self.wish);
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
                            self.is_over = self.wish.form == Form::Poll;
                            if let Some(heartbeat) = &mut self.heartbeat {
                                heartbeat.sent();
                            }
                            return Poll::Ready(Some(Ok(self.wish.form.shape(event))));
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

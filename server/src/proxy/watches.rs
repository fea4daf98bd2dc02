//! Coalesces client watches on the same key into one upstream watch.
//!
//! A member authorizes each client and supplies its starting index. Events then come from the
//! proxy's own watch, which resumes on another member after a failure.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, StatusCode};
use quorate_client::{Outgoing, ResumingWatch, WatchUpdate, etcd_index};
use quorate_core::store::Path;
use quorate_util::task::spawn;

use super::Proxy;
use super::shared_watch::{BufferedBytes, Channel};
use crate::http::body::{Body, EventBody};
use crate::http::reply::Reply;
use crate::sync::lock;
use crate::v2::event_stream;
use crate::v2::headers;
use crate::v2::params::Params;
use crate::v2::watch::Form;

/// Watches on further topics are forwarded individually.
const TOPICS_MAX: usize = 16_384;

/// A topic's channels start at different indexes. Further watches are forwarded individually.
const CHANNELS_MAX: usize = 8;

/// What clients must have in common to share a watch: the key, recursion and credentials.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Topic {
    path: String,
    recursive: bool,
    authorization: Option<HeaderValue>,
}

#[derive(Debug, Default)]
pub(super) struct Watches {
    topics: Mutex<BTreeMap<Topic, Vec<Arc<Channel>>>>,
    pub(super) buffered: Arc<BufferedBytes>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct WatchRequest {
    recursive: bool,
    /// The first index to deliver. `None` means from the next event on.
    since: Option<u64>,
    pub(super) form: Form,
    pub(super) heartbeat: Option<Duration>,
}

pub(super) fn parse_shareable(head: &Parts) -> Option<WatchRequest> {
    let path = head.uri.path();
    let is_plain = head.method == Method::GET
        && path.starts_with("/v2/keys")
        // Members refuse longer paths, and the upstream URI needs space for a query.
        && path.len() <= Path::BYTES_MAX
        && !head.headers.contains_key(headers::EVENTS);
    if !is_plain {
        return None;
    }
    let query = head.uri.query()?;
    let params = Params::read(&head.method, query.as_bytes(), None, usize::MAX).ok()?;
    if !params.wait || params.quorum == Some(true) {
        return None;
    }
    let form = Form::of(&params, &head.headers);
    let resumed = match form {
        Form::Events => event_stream::resumed(&head.headers).ok()?,
        Form::Poll | Form::Documents => None,
    };
    Some(WatchRequest {
        recursive: params.recursive,
        since: resumed.or(params.wait_index).map(|index| index.0),
        form,
        heartbeat: params.heartbeat,
    })
}

impl Proxy {
    pub(super) async fn watch(
        self: &Arc<Self>,
        request: &Outgoing,
        watch_request: WatchRequest,
    ) -> Reply {
        let topic = Topic::new(request, watch_request.recursive);
        let is_browser = watch_request.form == Form::Events;
        // Let a member authorize the client and report the current index, without sending events.
        let mut initial_request = if is_browser {
            topic.build_request(watch_request.since, "")
        } else {
            request.clone()
        };
        let none = HeaderValue::from_static("none");
        initial_request.headers.insert(headers::EVENTS, none);
        let mut reply = self.forward(&initial_request).await;
        let Some(index) = index(&reply) else {
            // The member refused the watch. For a browser, send the original request too, so that
            // the member formats the error as an event stream.
            return if is_browser && reply.status().is_client_error() {
                self.forward(request).await
            } else {
                reply
            };
        };
        // Only the headers are needed. Dropping the body frees the upstream connection.
        reply = reply.map(|_| Body::Empty);
        let next = index + 1;
        let since = watch_request.since.unwrap_or(next);
        // A watch for a future index shares the channel that starts at the current one.
        let channel = self.channel(topic, since.min(next)).await;
        let subscribe = |channel: Arc<Channel>| channel.subscribe(self, since, watch_request);
        match channel.and_then(subscribe) {
            Some(subscription) => {
                let fields = reply.headers_mut();
                fields.remove(header::CONTENT_LENGTH);
                if is_browser {
                    fields.insert(header::CONTENT_TYPE, event_stream::TYPE);
                    let no_cache = HeaderValue::from_static("no-cache");
                    fields.insert(header::CACHE_CONTROL, no_cache);
                }
                reply.map(|_| Body::Shared(EventBody::boxed(subscription)))
            }
            None => self.forward(request).await,
        }
    }

    /// Finds or starts a channel that covers `since`. `None` at a limit, or if it fails to start.
    async fn channel(self: &Arc<Self>, topic: Topic, since: u64) -> Option<Arc<Channel>> {
        let channel = {
            let mut topics = lock(&self.watches.topics);
            if topics.len() >= TOPICS_MAX && !topics.contains_key(&topic) {
                return None;
            }
            let channels = topics.entry(topic.clone()).or_default();
            match channels.iter().find(|channel| channel.covers(since)) {
                Some(channel) => Arc::clone(channel),
                None if channels.len() >= CHANNELS_MAX => return None,
                None => {
                    let buffered = Arc::clone(&self.watches.buffered);
                    let channel = Arc::new(Channel::new(topic, since, buffered));
                    channels.push(Arc::clone(&channel));
                    let upstream_watch = UpstreamWatch {
                        proxy: Arc::clone(self),
                        channel: Arc::clone(&channel),
                    };
                    spawn(async move {
                        tokio::select! {
                            () = upstream_watch.run() => {}
                            () = upstream_watch.channel.end_when_idle() => {}
                        }
                    });
                    channel
                }
            }
        };
        channel.wait_accepted().await.then_some(channel)
    }
}

pub(super) fn index(reply: &Reply) -> Option<u64> {
    etcd_index(reply.headers()).filter(|_| reply.status() == StatusCode::OK)
}

struct UpstreamWatch {
    proxy: Arc<Proxy>,
    channel: Arc<Channel>,
}

impl UpstreamWatch {
    async fn run(&self) {
        let Ok(_permit) = self.proxy.in_flight.try_acquire() else {
            return;
        };
        let (channel, topic) = (&self.channel, &self.channel.topic);
        let mut watch = ResumingWatch::new(
            Arc::clone(&self.proxy.failover),
            &topic.path,
            topic.recursive,
            topic.headers(),
            Some(channel.from()),
        );
        while let Some(update) = watch.next().await {
            match update {
                WatchUpdate::Event(index, event) => channel.publish(index, event),
                WatchUpdate::Progress(next) => {
                    channel.mark_accepted();
                    channel.on_progress(next);
                }
            }
        }
    }
}

impl Drop for UpstreamWatch {
    fn drop(&mut self) {
        self.channel.end();
        self.proxy.watches.remove_channel(&self.channel);
    }
}

impl Topic {
    fn new(request: &Outgoing, recursive: bool) -> Self {
        let mut authorization = request.headers.get(header::AUTHORIZATION).cloned();
        if let Some(authorization) = &mut authorization {
            authorization.set_sensitive(true);
        }
        Self {
            path: request.target.path().to_owned(),
            recursive,
            authorization,
        }
    }

    pub(super) fn request(&self, since: u64, watch_request: WatchRequest) -> Outgoing {
        let mut extra_query = format!("&stream={}", watch_request.form == Form::Documents);
        if let Some(heartbeat) = watch_request.heartbeat {
            extra_query.push_str(&format!("&heartbeat={}", heartbeat.as_secs()));
        }
        let mut request = self.build_request(Some(since), &extra_query);
        if watch_request.form == Form::Events {
            request.headers.insert(header::ACCEPT, event_stream::TYPE);
        }
        request
    }

    fn build_request(&self, since: Option<u64>, extra_query: &str) -> Outgoing {
        let Self {
            path, recursive, ..
        } = self;
        let mut target = format!("{path}?wait=true&recursive={recursive}{extra_query}");
        if let Some(since) = since {
            target.push_str(&format!("&waitIndex={since}"));
        }
        let target = PathAndQuery::try_from(target);
        let target = target.expect("a parsed path with a query is a valid URI");
        Outgoing::get(target, self.headers())
    }

    fn headers(&self) -> HeaderMap {
        let authorization = self.authorization.clone();
        HeaderMap::from_iter(authorization.map(|value| (header::AUTHORIZATION, value)))
    }
}

impl Watches {
    fn remove_channel(&self, channel: &Arc<Channel>) {
        let mut topics = lock(&self.topics);
        if let Some(channels) = topics.get_mut(&channel.topic) {
            channels.retain(|one| !Arc::ptr_eq(one, channel));
            if channels.is_empty() {
                topics.remove(&channel.topic);
            }
        }
    }
}

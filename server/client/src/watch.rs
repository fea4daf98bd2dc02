//! A v2 watch that continues on another member when its member fails.
//!
//! Heartbeats carry the index that the member has reached. A watch on a quiet key can thus resume
//! from a recent index, even if the history since its last event is gone.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::StatusCode;
use http::header::{self, HeaderMap};
use http_body_util::BodyExt as _;
use quorate_util::Backoff;
use tokio::time::timeout;

use crate::attempt::ResponseBody;
use crate::endpoints::Url;
use crate::event_stream::{self, Reader, Told};
use crate::failover::{Failover, ServedBy};
use crate::headers;
use crate::outgoing::Outgoing;

const HEARTBEAT: Duration = Duration::from_secs(5);

const MISSED_HEARTBEATS_MAX: u32 = 3;

/// What a watch yields.
#[derive(Debug)]
pub enum WatchUpdate {
    /// An event's index, and the event framed as a server-sent event.
    Event(u64, Bytes),
    /// All events below this index have been yielded.
    Progress(u64),
}

/// A watch on a quorate cluster.
#[derive(Debug)]
pub struct ResumingWatch {
    failover: Arc<Failover>,
    target: String,
    headers: HeaderMap,
    heartbeat: Duration,
    next: Option<u64>,
    start_index: Option<u64>,
    stream: Option<Stream>,
    backoff: Backoff,
}

#[derive(Debug)]
struct Stream {
    endpoint: Url,
    body: ResponseBody,
    reader: Reader,
    opened: Instant,
    /// The watch's `next` when the stream was opened, to tell whether it has made progress.
    opened_at_index: Option<u64>,
    is_healthy: bool,
}

impl ResumingWatch {
    /// Prepares a watch on the percent-encoded URL `path`, from index `since` or from now.
    #[must_use]
    pub fn new(
        failover: Arc<Failover>,
        path: &str,
        recursive: bool,
        mut headers: HeaderMap,
        since: Option<u64>,
    ) -> Self {
        headers.insert(header::ACCEPT, event_stream::TYPE);
        Self {
            failover,
            target: format!("{path}?wait=true&recursive={recursive}"),
            headers,
            heartbeat: HEARTBEAT,
            next: since,
            start_index: None,
            stream: None,
            backoff: Backoff::default(),
        }
    }

    /// Sets the interval between heartbeats, in whole seconds.
    #[must_use]
    pub const fn with_heartbeat(mut self, interval: Duration) -> Self {
        self.heartbeat = interval;
        self
    }

    /// The store's index when a member last accepted the watch.
    #[must_use]
    pub fn start_index(&self) -> u64 {
        self.start_index.unwrap_or(0)
    }

    /// Waits for the next update. Returns `None` if the watch cannot start, if a member refuses
    /// it or serves another than the pinned cluster, or if the next event has left the history.
    pub async fn next(&mut self) -> Option<WatchUpdate> {
        let silence_max = MISSED_HEARTBEATS_MAX * self.heartbeat;
        loop {
            let Some(stream) = &mut self.stream else {
                self.stream = Some(self.connect().await?);
                continue;
            };
            match stream.read(&self.failover, silence_max).await {
                Some(Told::Event(index, event)) => {
                    self.next = Some(index.saturating_add(1));
                    return Some(WatchUpdate::Event(index, event));
                }
                Some(Told::Position(last)) => {
                    // A member that is cut off from the cluster still sends heartbeats, so check
                    // its health too. `read` gives up the stream of an unhealthy member.
                    stream.is_healthy = self.failover.is_healthy(&stream.endpoint);
                    self.next = self.next.max(Some(last.saturating_add(1)));
                    return self.next.map(WatchUpdate::Progress);
                }
                Some(Told::Cleared) => return None,
                None => {
                    // Reconnect at once if the stream made progress or lasted a while. Otherwise
                    // back off, so that a member that drops every stream causes no busy loop.
                    let was_working = stream.opened_at_index != self.next
                        || stream.opened.elapsed() >= silence_max;
                    self.stream = None;
                    if was_working {
                        self.backoff = Backoff::default();
                    } else {
                        self.backoff.wait().await;
                    }
                }
            }
        }
    }

    /// Opens a stream. Once the watch has started, this retries through outages.
    async fn connect(&mut self) -> Option<Stream> {
        let mut target = format!("{}&heartbeat={}", self.target, self.heartbeat.as_secs());
        target.extend(self.next.map(|next| format!("&waitIndex={next}")));
        let request = Outgoing::get(target.parse().ok()?, self.headers.clone());
        loop {
            if let Ok(response) = self.failover.send(&request).await {
                let (mut head, body) = response.into_parts();
                let ServedBy(endpoint) = head.extensions.remove()?;
                if head.status.is_client_error() {
                    return None;
                }
                if let (StatusCode::OK, Some(index)) = (head.status, etcd_index(&head.headers)) {
                    self.start_index = Some(index);
                    return Some(Stream {
                        endpoint,
                        body,
                        reader: Reader::default(),
                        opened: Instant::now(),
                        opened_at_index: self.next,
                        is_healthy: true,
                    });
                }
                self.failover
                    .endpoints()
                    .mark_failed(&endpoint, Instant::now());
            }
            if self.start_index.is_none() || self.failover.conflict().is_some() {
                return None;
            }
            self.backoff.wait().await;
        }
    }
}

impl Stream {
    async fn read(&mut self, failover: &Failover, silence_max: Duration) -> Option<Told> {
        while self.is_healthy {
            if let Some(block) = self.reader.tell() {
                return Some(block);
            }
            let Ok(frame) = timeout(silence_max, self.body.frame()).await else {
                failover
                    .endpoints()
                    .mark_failed(&self.endpoint, Instant::now());
                break;
            };
            self.reader
                .push(&frame?.ok()?.into_data().unwrap_or_default());
        }
        None
    }
}

/// The value of `X-Etcd-Index`.
#[must_use]
pub fn etcd_index(headers: &HeaderMap) -> Option<u64> {
    headers
        .get(headers::ETCD_INDEX)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

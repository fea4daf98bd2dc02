//! Delivers each change to a key once and in order, across member failures.

use std::time::Duration;

use http::Method;
use http_body_util::BodyExt as _;
use quorate_client::{ResumingWatch, WatchUpdate, etcd_index, event_stream};
use quorate_util::Backoff;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::client::{Client, Request};
use crate::error::{Error, Result};
use crate::event::{Event, has_replaced_bytes};
use crate::request::decode;

/// How often a watch refreshes the endpoints, so that it outlives the original members.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// How long to wait for a long poll to explain why a stream failed.
const EXPLANATION_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Watcher {
    events: mpsc::Receiver<Result<Event>>,
    _tasks: JoinSet<()>,
}

impl Watcher {
    pub(crate) fn new(client: &Client, key: &str, recursive: bool, since: Option<u64>) -> Self {
        let (sender, events) = mpsc::channel(1);
        let mut feed = Feed {
            client: client.clone(),
            request: Request::key(Method::GET, key),
            recursive,
            next: since,
            sender,
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let error = feed.run().await;
            let _ = feed.sender.send(Err(error)).await;
        });
        let client = client.clone();
        tasks.spawn(async move {
            loop {
                sleep(SYNC_INTERVAL).await;
                // On failure the known endpoints stay in use.
                let _ = client.sync().await;
            }
        });
        Self {
            events,
            _tasks: tasks,
        }
    }

    /// Waits for the next change, through outages of any length. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Event> {
        let event = self.events.recv().await;
        event.unwrap_or_else(|| Err(Error::new("the watch has ended")))
    }
}

struct Feed {
    client: Client,
    request: Request,
    recursive: bool,
    /// The first index that has not been delivered.
    next: Option<u64>,
    sender: mpsc::Sender<Result<Event>>,
}

impl Feed {
    async fn run(&mut self) -> Error {
        let mut backoff = Backoff::default();
        loop {
            let result = match self
                .client
                .stream(&self.request.target, self.recursive, self.next)
            {
                Some(stream) => self.follow(stream).await,
                None => self.long_poll().await,
            };
            match result {
                Ok(()) => backoff = Backoff::default(),
                Err(error) if error.is_transient() => backoff.wait().await,
                Err(error) => return error,
            }
        }
    }

    async fn follow(&mut self, mut stream: ResumingWatch) -> Result<()> {
        while let Some(update) = stream.next().await {
            match update {
                WatchUpdate::Event(_, event) => {
                    self.deliver(&event_stream::document(&event), stream.start_index())
                        .await?;
                }
                WatchUpdate::Progress(next) => self.next = Some(next),
            }
        }
        // The stream does not say why it ended. If the cause is permanent, a long poll from the
        // same index fails with the error document that etcdctl would print.
        timeout(EXPLANATION_TIMEOUT, self.long_poll())
            .await
            .unwrap_or(Ok(()))
    }

    async fn long_poll(&mut self) -> Result<()> {
        let request = self
            .request
            .clone()
            .query("wait", true)
            .query("recursive", self.recursive)
            .query_if_set("waitIndex", self.next.unwrap_or(0));
        let (head, body) = self.client.open(request).await?.into_parts();
        let index = etcd_index(&head.headers).unwrap_or(0);
        self.next.get_or_insert(index.saturating_add(1));
        let body = body.collect().await.map_err(Error::unavailable)?.to_bytes();
        if body.trim_ascii().is_empty() {
            return Err(Error::unavailable("the server closed the watch"));
        }
        self.deliver(&body, index).await
    }

    async fn deliver(&mut self, document: &[u8], start_index: u64) -> Result<()> {
        let event = decode(document);
        let mut event: Event =
            event.map_err(|error| Error::from_document(document).unwrap_or(error))?;
        event.is_lossy = has_replaced_bytes(document);
        // etcdctl reports the store's index at the time it began to wait for this event.
        event.index = start_index.max(self.next.unwrap_or(0).saturating_sub(1));
        let next = event.node.modified_index.saturating_add(1);
        self.sender.send(Ok(event)).await.map_err(Error::new)?;
        self.next = Some(next);
        Ok(())
    }
}

//! The handle for sending requests to a member.
//!
//! The methods in `requests`, `access`, `admin` and `backup` serve only quorate's own programs.
//! Each of those files has one `impl Node`, which is hidden from the documentation.

pub(crate) mod access;
pub(crate) mod admin;
pub(crate) mod backup;
pub(crate) mod history;
mod large_result;
mod requests;
pub(crate) mod v3;
pub(crate) mod watch_stream;

use std::sync::Arc;
use std::time::Instant;

use quorate_core::membership::Membership;
use quorate_core::raft::Entry;
use quorate_core::replica::KeepaliveStream;
use quorate_core::store::{Body, Command, Filter, Header, Query, Response};
use quorate_core::{Failover, Index, Replica, RequestError, V2Index};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::mailbox::inbox::Refused;
use crate::mailbox::watcher::{WatchEnd, Watcher};
use crate::mailbox::{Mail, Reply, Shared};
use crate::metrics::Metrics;
use crate::status::view::View;

/// Larger listings are collected on a blocking thread.
const INLINE_NODES_MAX: usize = 1024;

/// A handle for sending requests to a member. It is cheap to clone. After the member has stopped,
/// requests fail with [`RequestError::Stopping`].
#[derive(Clone, Debug)]
pub struct Node {
    shared: Arc<Shared>,
    failover: Failover,
    deadline: Option<Instant>,
    stream: KeepaliveStream,
}

impl Node {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            failover: Failover::default(),
            deadline: None,
            stream: KeepaliveStream::default(),
        }
    }

    /// Proposes a write, and returns once it is durable on a majority and applied on this member.
    ///
    /// Dropping the future does not cancel the write.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]. After `Store`, `Busy`, `NotLeader` or `Stopping`, nothing has changed.
    /// After `Dropped` (leadership was lost, the request timed out, or the member failed), the
    /// outcome is unknown.
    pub async fn propose(&self, command: Command) -> Result<Response, RequestError> {
        let (reply, response) = oneshot::channel();
        let reply = Reply::Plain(reply);
        self.offer(Mail::Propose {
            command,
            reply,
            failover: self.failover,
        })?;
        response.await.unwrap_or(Err(RequestError::Dropped))
    }

    /// Reads with the consistency that the query specifies.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]. A read is always safe to retry.
    pub async fn read(&self, query: Query) -> Result<Response, RequestError> {
        let mut read = self.read_lazy(query).await?;
        if let (Body::Found(tree), Some(listing)) = (&mut read.response.body, read.listing) {
            let is_small = listing.size_hint().1 <= Some(INLINE_NODES_MAX);
            let resident = is_small.then(|| listing.clone().without_disk().into_children());
            let children = match (resident, Handle::try_current()) {
                (Some(Ok(children)), _) => Ok(children),
                (_, Ok(runtime)) => {
                    let collecting = runtime.spawn_blocking(|| listing.into_children());
                    collecting.await.map_err(|_| RequestError::Stopping)?
                }
                (_, Err(_)) => listing.into_children(),
            };
            let header = read.response.header;
            tree.children = children.map_err(|error| RequestError::Store { header, error })?;
        }
        Ok(read.response)
    }

    /// Watches for events from the v2 index `since` on, or from now on. Returns once the watch is
    /// established, with the store's position at that time. The watcher buffers up to
    /// [`Options::watch_credit`](crate::Options::watch_credit) events.
    ///
    /// # Errors
    ///
    /// [`WatchError::Ended`] if the watch cannot start, such as below the oldest retained index.
    pub async fn watch(
        &self,
        filter: Filter,
        since: Option<V2Index>,
    ) -> Result<(Header, Watcher), WatchError> {
        self.watch_with_credit(filter, since, self.shared.watch_credit)
            .await
    }

    /// The member's current Raft status, store counters and published members.
    ///
    /// # Errors
    ///
    /// [`RequestError::Stopping`] once the member has stopped.
    pub async fn view(&self) -> Result<View, RequestError> {
        self.report(|reply| Mail::View { reply }).await
    }

    /// The membership that this member has applied. It includes every change that was made
    /// through this member and has been acknowledged.
    #[must_use]
    pub fn membership(&self) -> Arc<Membership> {
        self.shared.membership.load_full()
    }

    /// This member's metrics. Those that come from core are refreshed by [`Node::view`].
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.shared.metrics
    }

    async fn watch_with_credit(
        &self,
        filter: Filter,
        since: Option<V2Index>,
        credit: u32,
    ) -> Result<(Header, Watcher), WatchError> {
        let (started, response) = oneshot::channel();
        let mail = Mail::Watch {
            filter,
            since,
            credit,
            started,
            failover: self.failover,
        };
        self.offer(mail).map_err(WatchError::Refused)?;
        match response.await {
            Ok(Ok(established)) => Ok(established),
            Ok(Err(end)) => Err(WatchError::Ended(end)),
            Err(_) => Err(WatchError::Refused(RequestError::Stopping)),
        }
    }

    async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Replica, quorate_core::Instant) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let (reply, response) = oneshot::channel();
        self.offer(Mail::Inspect(Box::new(move |replica, now| {
            let _ = reply.send(read(replica, now));
        })))?;
        response.await.map_err(|_| RequestError::Stopping)
    }

    /// Requests a report. It is exempt from the inbox's limit, so that it works under overload.
    async fn report<T>(&self, mail: fn(oneshot::Sender<T>) -> Mail) -> Result<T, RequestError> {
        let (reply, response) = oneshot::channel();
        self.shared.inbox.send(mail(reply)).map_err(request_error)?;
        response.await.map_err(|_| RequestError::Stopping)
    }

    fn offer(&self, mail: Mail) -> Result<(), RequestError> {
        let bytes = mail.payload_bytes();
        self.shared.inbox.offer(mail, bytes).map_err(|why| {
            if why == Refused::Full {
                self.shared.metrics.raft.busy.inc();
            }
            request_error(why)
        })
    }
}

/// Why a watch could not be started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The member is overloaded or stopping.
    #[error(transparent)]
    Refused(RequestError),
    /// Core ended the watch at once, for example because its start is no longer in history.
    #[error("cannot start the watch: {:?}", .0.reason)]
    Ended(WatchEnd),
}

fn request_error(why: Refused) -> RequestError {
    match why {
        Refused::Full => RequestError::Busy,
        Refused::Closed => RequestError::Stopping,
    }
}

fn unapplied(replica: &Replica) -> impl Iterator<Item = &Entry> {
    let first = replica.store().applied().index.next();
    (first.0..).map_while(|index| replica.raft().entry(Index(index)))
}

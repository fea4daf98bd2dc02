//! The public handle for sending requests to a member.

mod auth_turn;
pub(crate) mod backup_log;
mod cluster;
mod hash_check;
pub(crate) mod history;
mod large_result;
mod local_state;
pub(crate) mod purge;
pub(crate) mod rules;
pub(crate) mod v3;
pub(crate) mod watch_stream;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use quorate_core::store::{
    Auth, Body, Command, Consistency, Filter, Header, Path, Query, Response, Snapshot,
};
use quorate_core::{BootstrapRecord, Duration, Failover, Index, NodeId, RequestError, V2Index};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::mailbox::inbox::Refused;
use crate::mailbox::watcher::{WatchEnd, Watcher};
use crate::mailbox::{LazyRead, Mail, Reply, Shared};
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
}

impl Node {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            failover: Failover::default(),
            deadline: None,
        }
    }

    /// Returns a handle with the given `failover`, which decides how soon an
    /// [impairment](Node::impairment) ends its requests and watches. By default, that is at once.
    #[must_use]
    pub fn with_failover(&self, failover: Failover) -> Self {
        Self {
            failover,
            ..self.clone()
        }
    }

    /// Returns a handle whose v3 writes do not start at or after `deadline`. One that has started
    /// by then may still take effect.
    #[must_use]
    pub fn with_deadline(self, deadline: Option<Instant>) -> Self {
        Self { deadline, ..self }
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
        self.read_aged(query).await.map(|(response, _)| response)
    }

    /// Like [`Node::read`], and also returns how stale a local read may be: the time since this
    /// member last heard from its leader or, as the leader, from a quorum. That is `None` if it has
    /// known no leader since it started.
    ///
    /// # Errors
    ///
    /// As [`Node::read`].
    pub async fn read_aged(
        &self,
        query: Query,
    ) -> Result<(Response, Option<Duration>), RequestError> {
        let mut read = self.read_lazy(query).await?;
        if let (Body::Found(tree), Some(listing)) = (&mut read.response.body, read.listing) {
            let is_large = listing.size_hint().1 > Some(INLINE_NODES_MAX);
            tree.children = match Handle::try_current() {
                Ok(runtime) if is_large => {
                    let collecting = runtime.spawn_blocking(|| listing.into_children());
                    collecting.await.map_err(|_| RequestError::Stopping)?
                }
                _ => listing.into_children(),
            };
        }
        Ok((read.response, read.age))
    }

    /// As [`Node::read_aged`], but returns a directory's children as an iterator over a snapshot,
    /// so that they need not be held in memory together.
    ///
    /// # Errors
    /// As [`Node::read`].
    pub async fn read_lazy(&self, query: Query) -> Result<LazyRead, RequestError> {
        let (reply, response) = oneshot::channel();
        let reply = Reply::Read(reply);
        self.offer(Mail::Read {
            query,
            reply,
            failover: self.failover,
        })?;
        response.await.unwrap_or(Err(RequestError::Dropped))
    }

    /// A snapshot of what this member has applied. It is linearizable after [`Node::catch_up`].
    ///
    /// # Errors
    /// As [`Node::read`].
    pub async fn snapshot(&self) -> Result<Snapshot, RequestError> {
        let query = Query {
            path: Path::root(),
            recursive: false,
            consistency: Consistency::Local {
                at_least: V2Index::ZERO,
            },
        };
        let listing = self.read_lazy(query).await?.listing;
        Ok(listing.expect("the root is a directory").snapshot().clone())
    }

    /// The size of the live data, as the quota counts it.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.shared.space.live_bytes.load(Ordering::Relaxed)
    }

    /// The quota for live data, if there is one.
    #[must_use]
    pub fn quota_bytes(&self) -> Option<u64> {
        self.shared.space.quota_bytes
    }

    /// The total bytes that writes have overwritten, removed or copied in memory. Its growth since
    /// a snapshot was taken bounds the memory that only that snapshot keeps alive.
    #[must_use]
    pub fn displaced_bytes(&self) -> u64 {
        self.shared.space.displaced_bytes.load(Ordering::Relaxed)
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

    /// Like [`Node::watch`], for a long poll, which needs one event. No second one is prefetched.
    ///
    /// # Errors
    ///
    /// As [`Node::watch`].
    pub async fn watch_once(
        &self,
        filter: Filter,
        since: Option<V2Index>,
    ) -> Result<(Header, Watcher), WatchError> {
        self.watch_with_credit(filter, since, 1).await
    }

    /// Waits until this member has applied everything that was committed before the call.
    ///
    /// # Errors
    ///
    /// As [`Node::read`]. It is safe to retry.
    pub async fn catch_up(&self) -> Result<(), RequestError> {
        // A linearizable read of any key has this effect.
        let query = Query {
            path: Path::root().child(b"_"),
            recursive: false,
            consistency: Consistency::Linearizable,
        };
        match self.read_lazy(query).await {
            // "Key not found" is also a linearizable result.
            Ok(_) | Err(RequestError::Store { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The member's current Raft status, store counters and published members.
    ///
    /// # Errors
    ///
    /// [`RequestError::Stopping`] once the member has stopped.
    pub async fn view(&self) -> Result<View, RequestError> {
        self.report(|reply| Mail::View { reply }).await
    }

    /// Asks this leader to transfer leadership to `to`, without waiting. [`Node::view`] shows
    /// whether it succeeded.
    ///
    /// # Errors
    ///
    /// [`RequestError::Stopping`] once the member has stopped.
    pub fn transfer(&self, to: NodeId) -> Result<(), RequestError> {
        let reply = Reply::Plain(oneshot::channel().0);
        self.offer(Mail::TransferLeadership { to, reply })
    }

    /// This member's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.shared.id
    }

    /// The cluster ID.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.shared.bootstrap.cluster_id()
    }

    /// The initial members. See [`Node::membership`] for the current ones.
    #[must_use]
    pub fn birth(&self) -> &BootstrapRecord {
        &self.shared.bootstrap
    }

    /// The users and roles that this member has applied. A change made through this member is
    /// visible here before its response is sent.
    #[must_use]
    pub fn auth(&self) -> Arc<Auth> {
        self.shared.auth.load_full()
    }

    /// After a restart, the users and roles at the end of this member's log, until it has applied
    /// them again. A request must satisfy these too. Read them before [`Node::auth`].
    #[must_use]
    pub fn recovered_auth(&self) -> Option<Arc<Auth>> {
        let recovered = self.shared.recovered_auth.load();
        recovered.as_ref().map(|it| Arc::clone(&it.auth))
    }

    /// The version of [`Node::auth`], which is cheaper to read.
    #[must_use]
    pub fn auth_version(&self) -> Index {
        self.shared.auth.load().changed()
    }

    /// Signals each later change of [`Node::auth`], before any watch receives an event that follows
    /// the change in the log.
    #[must_use]
    pub fn auth_changes(&self) -> tokio::sync::watch::Receiver<()> {
        self.shared.auth_changes.subscribe()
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

//! The forms of reads and watches that only the server needs, to limit its clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use quorate_core::replica::{KeepaliveStream, ReplyBody};
use quorate_core::store::v3::Call;
use quorate_core::store::{
    Body, ColdKey, Consistency, Filter, Header, Member, Path, Query, Response, Snapshot, Store,
    Tree,
};
use quorate_core::{Failover, Index, NodeId, RequestError, V2Index};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::history::History;
use super::large_result::{LargeResult, evaluate};
use super::v3::{V3Error, V3Response, run_in_turn};
use super::watch_stream::WatchChannel;
use super::{Node, WatchError};
use crate::mailbox::v3::{QUEUED_SCANS_MAX, V3Header};
use crate::mailbox::watcher::Watcher;
use crate::mailbox::{LazyRead, Mail, Reply};
use crate::status::progress::Progress;
use crate::util::fair_semaphore::Owner;
use crate::util::lock;

#[doc(hidden)]
impl Node {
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

    /// Returns a handle for the keepalives of a `stream`. The member may delay them by a part of
    /// its idle time, so that they share a log entry.
    #[must_use]
    pub fn with_keepalive_stream(&self, stream: KeepaliveStream) -> Self {
        Self {
            stream,
            ..self.clone()
        }
    }

    /// Like [`Node::read`], but returns a directory's children as an iterator over a snapshot,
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
        let (reply, age) = response.await.unwrap_or(Err(RequestError::Dropped))?;
        let header = reply.header;
        let (node, listing) = match reply.body {
            ReplyBody::Found { node, children } => (node, children),
            ReplyBody::Cold(key) => (Box::pin(self.read_cold(header, key)).await?, None),
            ReplyBody::Done | ReplyBody::Changed(_) | ReplyBody::V3(_) | _ => {
                return Err(RequestError::Dropped);
            }
        };
        let body = Body::Found(node);
        Ok(LazyRead {
            response: Response { header, body },
            listing,
            age,
        })
    }

    async fn read_cold(&self, header: Header, key: ColdKey) -> Result<Tree, RequestError> {
        let read = run_in_turn(&self.shared.v3.value_reads, Owner::Client(None), || {
            key.read()
        });
        let read = timeout(self.shared.request_timeout, read).await;
        let read = read.ok().flatten().ok_or(RequestError::Dropped)?;
        read.map_err(|error| RequestError::Store { header, error })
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

    /// Like [`Node::v3`]. Large reads share the blocking threads fairly between owners (users or
    /// connections). `reader` is called only for such a read. It returns the owner, and a function
    /// that reserves the memory for the evaluation or returns `None` to refuse it. The reservation
    /// may wait, and is returned with the response.
    ///
    /// # Errors
    /// As [`Node::v3`].
    pub async fn v3_reserving<R, F, C>(
        &self,
        reader: impl FnOnce() -> (Owner, R),
        call: Call,
        admitted: Option<Index>,
    ) -> Result<(V3Response, Option<C>), V3Error>
    where
        R: FnOnce(usize, usize) -> F + Send + 'static,
        F: Future<Output = Option<C>> + Send + 'static,
        C: Send + 'static,
    {
        if self.v3_header().revision == 0 {
            Box::pin(self.v3_ready()).await?;
        }
        let is_write = call.request.is_write();
        let repeatable = (!is_write).then(|| Box::new((call.clone(), admitted)));
        let (header, outcome) = self.submit_v3(call, admitted)?.await?;
        if outcome.is_cheap() {
            let reply = evaluate(&self.shared, outcome, &|| true)?;
            return Ok((V3Response { header, reply }, None));
        }
        let read = repeatable.map(|it| *it);
        let built =
            Box::pin(LargeResult::new(self.clone(), (header, outcome), read).build(reader()));
        built.await
    }

    /// The revision that this member has applied, and its term.
    #[must_use]
    pub fn v3_header(&self) -> V3Header {
        self.shared.v3.header()
    }

    /// This member's place in the log, as of its last response. It needs no turn of the driver.
    ///
    /// # Errors
    /// [`RequestError::Stopping`] once the member has stopped.
    pub fn progress(&self) -> Result<Progress, RequestError> {
        if self.shared.inbox.is_closed() {
            return Err(RequestError::Stopping);
        }
        Ok(*lock(&self.shared.progress))
    }

    /// The attributes that each member has published, by ID.
    #[must_use]
    pub fn member_attributes(&self) -> Arc<BTreeMap<NodeId, Arc<Member>>> {
        self.shared.member_attributes.load_full()
    }

    /// Whether this member's disk is full, so that writes are refused.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.shared.storage.is_full.load(Relaxed)
    }

    /// Runs large `work` on a blocking thread, in turn with the large reads and other work of all
    /// owners. `None` if the runtime is shutting down.
    pub async fn offload<T: Send + 'static>(
        &self,
        owner: Owner,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        run_in_turn(&self.shared.v3.scans, owner, work).await
    }

    /// Opens a channel without watches. Call [`Node::v3_ready`] first.
    #[must_use]
    pub fn watch_channel(&self) -> WatchChannel {
        WatchChannel::new(self)
    }

    /// Keeps the meters of all v2 watchers and v3 channels up to date. Never returns. Run it once.
    pub async fn report_unread_events(&self) {
        self.shared.backlogs.report().await;
    }

    /// Calls `read` on a blocking thread, with a history that includes every write acknowledged
    /// before this call. The threads are shared fairly between `owner` and other users or
    /// connections.
    ///
    /// # Errors
    /// As [`Node::v3`] for a read.
    pub async fn read_history<T: Send + 'static>(
        &self,
        owner: Owner,
        read: impl FnOnce(&History) -> T + Send + 'static,
    ) -> Result<T, V3Error> {
        self.v3_ready().await?;
        self.catch_up().await?;
        let (limits, revision) = (&self.shared.v3, self.v3_header().revision);
        if limits.history_scans.is_full_for(&owner, QUEUED_SCANS_MAX) {
            return Err(RequestError::Busy.into());
        }
        let reading = async {
            let history = self.history_through(revision).await?;
            let result = run_in_turn(&limits.history_scans, owner, move || read(&history)).await;
            result.ok_or(RequestError::Stopping)
        };
        let result = timeout(self.shared.request_timeout, reading).await;
        Ok(result.or(Err(RequestError::Dropped))??)
    }

    /// The Unix time in milliseconds that a change would get now, if this member knows the
    /// leader's clock. It is exact on the leader. On a follower it may be too early, by as much as
    /// the last entry was delayed, but never too late.
    pub async fn history_time_ms(&self) -> Option<i64> {
        let shared = Arc::clone(&self.shared);
        let time = self.inspect(move |replica, now| {
            let (store, stamp) = (replica.store(), replica.raft().cluster_time(now));
            let timeline = shared.times.lock();
            timeline.time_of(store.applied().term.0, stamp.max(store.clock()))
        });
        time.await.ok()?
    }

    /// Runs `read` on the applied state, between two inputs of the member. It delays all other
    /// requests, so it must be brief.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn inspect_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Store) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        self.inspect(|replica, _| read(replica.store())).await
    }
}

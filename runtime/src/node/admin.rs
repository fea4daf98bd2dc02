//! Administration through a [`Node`]: membership, leadership, disk space, alarms and diagnostics.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::hash_check::Alarm;
use quorate_core::membership::MembershipChange;
use quorate_core::replica::{Impairment, Input};
use quorate_core::{NodeId, RequestError};
use quorate_storage::layout::WAL;
use quorate_storage::os::timed;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::Node;
use crate::identity::seed;
use crate::mailbox::{HashCheckMail, Mail, Reply};
use crate::status::diagnostics::Diagnostics;
use crate::storage::directory::wal_dir::MisplacedLog;
use crate::transport::{MemberQuery, MemberQueryError, QUERY_TIMEOUT};

/// Diagnostics must arrive even if the file system hangs.
const STATVFS_TIMEOUT: Duration = Duration::from_secs(1);

/// Held during that query, so that a hung file system blocks one thread, not the whole pool.
static STATVFS_TURN: Mutex<()> = Mutex::const_new(());

const QUEUED_QUERIES_MAX: usize = 64;

const DEFRAGMENT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a defragmentation has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DefragmentError {
    /// The member is overloaded or stopping.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The files cannot be rewritten.
    #[error("cannot defragment: {0}")]
    Disk(String),
}

impl Node {
    /// Adds a member and returns its ID. It becomes a voter once it has started and caught up,
    /// unless `learner` is set.
    ///
    /// # Errors
    /// As [`Node::change_membership`].
    pub async fn add_member(
        &self,
        peer_urls: Vec<String>,
        learner: bool,
    ) -> Result<NodeId, RequestError> {
        let id = NodeId(seed().max(1));
        self.change_membership(MembershipChange::Add {
            id,
            peer_urls,
            learner,
        })
        .await?;
        Ok(id)
    }

    /// Changes the membership, through any member. Returns once this member has applied the change.
    ///
    /// # Errors
    /// As [`Node::propose`]. A refusal is `Store` with the reason `Refusal::Membership`.
    pub async fn change_membership(&self, change: MembershipChange) -> Result<(), RequestError> {
        let (reply, response) = oneshot::channel();
        let reply = Reply::Plain(reply);
        self.offer(Mail::ChangeMembership { change, reply })?;
        response.await.map_err(|_| RequestError::Dropped)?.map(drop)
    }
}

#[doc(hidden)]
impl Node {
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
    #[cfg(test)]
    pub(crate) fn bootstrap_record(&self) -> &quorate_core::BootstrapRecord {
        &self.shared.bootstrap
    }

    /// Signals each later change of the membership, or of a member's published name and client
    /// URLs. Closes when shutdown begins.
    #[must_use]
    pub fn member_changes(&self) -> watch::Receiver<()> {
        let mut changes = self.shared.member_changes.clone();
        changes.mark_unchanged();
        changes
    }

    /// The leader that this member knows, and each later change of it.
    #[must_use]
    pub fn leader_changes(&self) -> watch::Receiver<Option<NodeId>> {
        self.shared.leader.subscribe()
    }

    /// Why this member has stepped aside. `None` if it serves its clients.
    #[must_use]
    pub fn impairment(&self) -> Option<Impairment> {
        *self.shared.impairment.borrow()
    }

    /// Describes a corrupt or missing file that this member has found and not yet repaired.
    #[must_use]
    pub fn file_corruption(&self) -> Option<String> {
        self.shared.storage.corruption()
    }

    /// Reports which peers are known not to be running: see [`Input::PeersDown`].
    pub fn report_peers_down(&self, peers: BTreeSet<NodeId>) {
        // A member that has stopped has no use for it.
        let _ = self.shared.inbox.send(Mail::Input(Input::PeersDown(peers)));
    }

    /// Whether this member was removed from its cluster. It then stops by itself, without an error.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.shared.is_removed.load(Ordering::SeqCst)
    }

    /// Transfers this member's leadership, and waits until `to` is the leader.
    ///
    /// # Errors
    /// `NotLeader`; `Store` if `to` is not an available voter; `Dropped` if it did not win in time.
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), RequestError> {
        let (reply, response) = oneshot::channel();
        let reply = Reply::Plain(reply);
        self.offer(Mail::TransferLeadership { to, reply })?;
        response.await.map_err(|_| RequestError::Stopping)??;
        let mut leader = self.shared.leader.subscribe();
        let elected = leader.wait_for(|leader| *leader == Some(to));
        match timeout(self.shared.transfer_timeout, elected).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(RequestError::Dropped),
        }
    }

    /// The size of the live data, as the quota counts it.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.shared.space.live_bytes.load(Ordering::Relaxed)
    }

    /// The quota for live data, if there is one.
    #[must_use]
    pub fn quota_bytes(&self) -> Option<u64> {
        self.shared.space.quota_bytes()
    }

    /// The total bytes that writes have overwritten, removed or copied in memory. Its growth since
    /// a snapshot was taken bounds the memory that only that snapshot keeps alive.
    #[must_use]
    pub fn displaced_bytes(&self) -> u64 {
        self.shared.space.displaced_bytes.load(Ordering::Relaxed)
    }

    /// Whether the live data is above the quota, or has not shrunk since the quota refused a write.
    #[must_use]
    pub fn is_quota_exceeded(&self) -> bool {
        self.shared.space.alarm().is_raised()
    }

    /// Makes [`Node::is_quota_exceeded`] disregard the refusals so far.
    pub fn clear_quota_refusal(&self) {
        self.shared.space.alarm().disarm();
    }

    /// Why the log is not where `--wal-dir` says, if it is not.
    #[must_use]
    pub fn misplaced_log(&self) -> Option<&MisplacedLog> {
        self.shared.misplaced_log.as_ref()
    }

    /// Sends a request to the [`Node::member_queries`] of a member, which may be this one. It needs
    /// no leader, and is exempt from the inbox's limit so that it works under overload.
    ///
    /// # Errors
    /// See [`MemberQueryError`].
    pub async fn query_member(
        &self,
        to: NodeId,
        request: Vec<u8>,
    ) -> Result<Vec<u8>, MemberQueryError> {
        let (reply, response) = oneshot::channel();
        let query = MemberQuery { request, reply };
        let _ = self.shared.inbox.send(Mail::Query { to, query });
        let response = timeout(QUERY_TIMEOUT, response).await;
        let response = response.or(Err(MemberQueryError::TimedOut))?;
        response.unwrap_or(Err(MemberQueryError::Unavailable))
    }

    /// The queries that members send to this one from now on. An earlier receiver gets no more.
    #[must_use]
    pub fn member_queries(&self) -> mpsc::Receiver<MemberQuery> {
        let (sender, receiver) = mpsc::channel(QUEUED_QUERIES_MAX);
        self.shared.queries.store(Some(Arc::new(sender)));
        receiver
    }

    /// Reports on this member's peers, formats and disk. Needs no leader.
    ///
    /// # Errors
    /// [`RequestError::Stopping`] once the member has stopped.
    pub async fn diagnostics(&self) -> Result<Diagnostics, RequestError> {
        let mut report = self.report(|reply| Mail::Diagnostics { reply }).await?;
        let path = self.shared.data_dir.clone();
        let query = async {
            let turn = STATVFS_TURN.lock().await;
            let sizes = move || {
                let _turn = turn;
                let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
                let wal = Some(path.join(WAL)).filter(|wal| device(wal) != device(&path));
                (space(&path), wal.as_deref().and_then(space))
            };
            spawn_blocking(|| timed(sizes)).await
        };
        if let Ok(Ok((own, wal))) = timeout(STATVFS_TIMEOUT, query).await {
            (report.disk.available_bytes, report.disk.total_bytes) = own.unzip();
            report.disk.wal_space = wal;
        }
        Ok(report)
    }

    /// Frees the disk space of data that neither the store nor its history needs. Requests continue
    /// meanwhile. Once it has begun, it continues even if this future is dropped.
    ///
    /// # Errors
    /// See [`DefragmentError`].
    pub async fn defragment(&self) -> Result<(), DefragmentError> {
        let storage = Arc::clone(&self.shared.storage);
        let request = self.inspect(move |replica, _| storage.defragment(replica.store()));
        let number = request.await?;
        self.offer(Mail::Input(Input::CheckpointNow))?;
        while !self.shared.inbox.is_closed() {
            let (ended, result) = (**self.shared.storage.defragmented.load()).clone();
            if ended >= number {
                return result.map_err(DefragmentError::Disk);
            }
            sleep(DEFRAGMENT_POLL_INTERVAL).await;
        }
        Err(RequestError::Stopping.into())
    }

    /// The revision through which a purge of `revision` would remove history on this member now.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn purge_extent(&self, revision: i64) -> Result<i64, RequestError> {
        self.inspect(move |replica, _| replica.store().purge_extent(revision))
            .await
    }

    /// Lets peers compare their state hashes with this member's, from its applied index on, and
    /// compares it with every peer's now and periodically. Returns once the connected peers are
    /// compared, or the member has stopped.
    pub async fn check_hashes(&self) {
        let (done, settled) = oneshot::channel();
        self.send_to_hash_check(HashCheckMail::Start { done });
        let _ = settled.await;
    }

    /// The `CORRUPT` alarm, as this member sees it.
    #[must_use]
    pub fn corruption(&self) -> Alarm {
        self.shared.corruption.borrow().clone()
    }

    /// Clears the alarm for `member`, or the unattributed one, until states are found to differ
    /// again.
    pub async fn disarm_corruption(&self, member: Option<NodeId>) {
        let (done, disarmed) = oneshot::channel();
        self.send_to_hash_check(HashCheckMail::Disarm { member, done });
        let _ = disarmed.await;
    }

    fn send_to_hash_check(&self, mail: HashCheckMail) {
        // A member that has stopped has nothing to compare.
        let _ = self.shared.inbox.send(Mail::HashCheck(mail));
    }
}

fn space(path: &Path) -> Option<(u64, u64)> {
    let sizes = rustix::fs::statvfs(path).ok()?;
    let bytes = |blocks: u64| blocks.checked_mul(sizes.f_frsize);
    bytes(sizes.f_bavail).zip(bytes(sizes.f_blocks))
}

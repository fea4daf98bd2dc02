//! The copies of the store and the log entries that backups read from a member.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use quorate_core::raft::Entry;
use quorate_core::store::Store;
use quorate_core::{Duration, Index, Instant, Replica, RequestError};
use quorate_storage::log_batch::{LogBatch, LogPosition};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use super::v3::run_in_turn;
use super::{Node, unapplied};
use crate::storage::backup_ages::BackupKind;
use crate::storage::local_state::LocalState;
use crate::times::timeline::Timeline;
use crate::util::fair_semaphore::Owner;

const RECENT_ENTRIES_MAX: u64 = 32_768;
const RECENT_BYTES_MAX: usize = 32 << 20;

/// The result of [`Node::backup_log`].
#[derive(Debug)]
pub struct LogPage {
    /// Encoded [`LogBatch`]es, of which the first may begin with earlier entries. `None` if this
    /// member no longer has the next entry.
    pub frames: Option<Vec<u8>>,
    /// The last entry that this member had applied.
    pub applied: LogPosition,
}

#[doc(hidden)]
impl Node {
    /// Makes this member retain the entries that it applies during the next 24 hours, within
    /// [`backup_log_bytes`](crate::Options::backup_log_bytes).
    ///
    /// # Errors
    /// The request cannot be stored.
    pub async fn retain_backup_log(&self) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        spawn_blocking(move || shared.storage.backup_log.request()).await?
    }

    /// How much longer this member retains the entries that it applies.
    pub async fn backup_log_remaining(&self) -> Duration {
        let shared = Arc::clone(&self.shared);
        let remaining = move || shared.storage.backup_log.remaining();
        let probes = &self.shared.backup_log_probes;
        let remaining = run_in_turn(probes, Owner::Client(None), remaining);
        remaining.await.unwrap_or_default()
    }

    /// Records the age of the newest backup of one kind, or that there is none, for the metrics.
    pub fn set_backup_age(&self, kind: BackupKind, age: Option<Duration>) {
        self.shared.backup_ages.set(kind, age);
    }

    /// The current age of the backup that was last recorded.
    #[must_use]
    pub fn backup_age(&self, kind: BackupKind) -> Option<Duration> {
        self.shared.backup_ages.get(kind)
    }

    /// A few MiB of the committed entries that follow `after`.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn backup_log(&self, after: LogPosition) -> Result<LogPage, RequestError> {
        let queue_permit = self.shared.v3.queued_scans.try_acquire();
        let _queue_permit = queue_permit.or(Err(RequestError::Busy))?;
        // Wait for the permit to read in a separate task: a caller that is no longer polled could
        // be granted one, and never release it.
        let (node, mut task) = (self.clone(), JoinSet::new());
        task.spawn(async move { node.read_backup_log(after).await });
        match timeout(self.shared.request_timeout, task.join_next()).await {
            Ok(Some(Ok(page))) => page,
            Ok(_) | Err(_) => Err(RequestError::Dropped),
        }
    }

    async fn read_backup_log(&self, after: LogPosition) -> Result<LogPage, RequestError> {
        let slot = Arc::clone(&self.shared.v3.backup_reads)
            .acquire_owned()
            .await;
        // By the time the driver runs this closure, it has queued all applied entries for the
        // backup log, so the read below finds them.
        let applied = self.inspect(|replica, _| LogPosition::applied(replica.store()));
        let applied = applied.await?;
        if after.index >= applied.index {
            let frames = Some(Vec::new());
            return Ok(LogPage { frames, applied });
        }
        let shared = Arc::clone(&self.shared);
        let read = spawn_blocking(move || {
            let is_full = shared.storage.is_full.load(Ordering::Relaxed);
            let frames = shared.storage.backup_log.read(after.index, is_full);
            let timeline = shared.times.lock().clone();
            (frames.map(|it| correct_times(it, &timeline)), slot)
        });
        let (mut frames, _slot) = read.await.map_err(|_| RequestError::Stopping)?;
        if frames.is_none()
            && let Some(mut batch) = self
                .inspect(move |it, now| batch_from_raft_log(it, now, after))
                .await?
        {
            self.shared.times.lock().date_entries(&mut batch);
            let encode = spawn_blocking(move || {
                let mut frame = Vec::new();
                batch.encode(&mut frame);
                frame
            });
            frames = Some(encode.await.map_err(|_| RequestError::Stopping)?);
        }
        Ok(LogPage { frames, applied })
    }

    /// A copy of the applied state, for [`Store::encode_redacted`]. It shares keys and values.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn copy_store(&self) -> Result<Store, RequestError> {
        let copy = self.inspect(|replica, _| {
            let store = replica.store();
            // If the next entry is only partly applied, the copy has to finish it.
            let partial = replica.raft().entry(store.applied().index.next());
            let partial: Option<Entry> = partial.filter(|_| store.is_mid_entry()).cloned();
            (store.clone(), partial)
        });
        let (mut store, partial) = copy.await?;
        let finish = spawn_blocking(move || store.replay_log(&partial).ok().map(|()| store));
        // An entry that has begun has its operands.
        finish.await.ok().flatten().ok_or(RequestError::Stopping)
    }

    /// The state after this member's whole log, or `None` if it has never received any data. It
    /// needs no quorum.
    ///
    /// The applied state is not enough. After a restart it is only the last checkpoint, which may
    /// lack acknowledged writes and even the entry that enabled authentication.
    ///
    /// # Errors
    /// The member is overloaded or stopping.
    pub async fn local_state(&self) -> Result<Option<LocalState>, RequestError> {
        // Each call holds a copy of the store's indexes, so few may run at once.
        let slot = Arc::clone(&self.shared.v3.backup_reads)
            .acquire_owned()
            .await;
        let copy = self.inspect(|replica, now| {
            let log: Vec<Entry> = unapplied(replica).cloned().collect();
            (replica.store().clone(), log, replica.raft().age(now))
        });
        let (store, log, age) = copy.await?;
        let age = age.or_else(|| self.shared.last_write_before_start.elapsed().ok());
        let cluster_id = self.cluster_id();
        let replay = spawn_blocking(move || {
            let _slot = slot;
            LocalState::new(store, &log, cluster_id, age.unwrap_or_default())
        });
        replay.await.map_err(|_| RequestError::Stopping)
    }
}

/// Replaces the times of retained entries with those in the timeline, which history queries also
/// use. The retained times may be off: a follower may have applied the entries before it learned of
/// a new leader's clock, or of a jump in that clock.
fn correct_times(frames: Vec<u8>, timeline: &Timeline) -> Vec<u8> {
    let (mut rest, mut redated) = (&frames[..], Vec::with_capacity(frames.len()));
    loop {
        match LogBatch::read(&mut rest) {
            Ok(Some(mut batch)) => {
                timeline.date_entries(&mut batch);
                batch.encode(&mut redated);
            }
            Ok(None) => return redated,
            // A newer version wrote this batch. Pass all on unchanged: the backup may know it.
            Err(_) => return frames,
        }
    }
}

/// The entries after `after` from the Raft log, for a member that retains none on its disk.
fn batch_from_raft_log(replica: &Replica, now: Instant, after: LogPosition) -> Option<LogBatch> {
    let (store, raft) = (replica.store(), replica.raft());
    if store.applied().index.0.saturating_sub(after.index) > RECENT_ENTRIES_MAX {
        return None;
    }
    // If the entry at `after` is no longer in the log, a batch is possible only if the log starts
    // right after it. The log's start then gives its term, and the caller its stamp.
    let after = match raft.entry(Index(after.index)) {
        Some(entry) => LogPosition::of(entry),
        None => LogPosition::new(after.index, raft.log_start().term.0, after.stamp),
    };
    let mut batch = LogBatch::applied(replica, now, SystemTime::now(), after)?;
    // While a large removal is still being recorded in history, the hash describes no log index.
    let has_hash = !store.has_backlog() && store.is_hash_comparable();
    batch.hash = has_hash.then(|| store.redacted_hash());
    let bytes: usize = batch.entries.iter().map(|(_, entry)| entry.weight()).sum();
    (bytes <= RECENT_BYTES_MAX).then_some(batch)
}

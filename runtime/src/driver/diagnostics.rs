//! Collects [`Diagnostics`] from the replica, the transport and the metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::{Instant, MemberIdentity, NodeId};
use quorate_storage::os::oldest_operation;

use super::Driver;
use crate::status::diagnostics::{Diagnostics, DiskStatus, PeerStatus, PurgeStatus};

/// The number of state hashes kept. It is large enough that members queried at about the same time
/// share an index, even under load. The hash check also relies on that, and on members sampling the
/// same indexes often.
const RECENT_HASHES: usize = 256;

impl Driver {
    /// Remembers the state hash at the applied index. Runs after each round of the event loop.
    pub(super) fn record_hash(&mut self) {
        let store = self.replica.store();
        if !store.is_hash_comparable() {
            // The hash check then abstains.
            return self.recent_hashes.clear();
        }
        if store.has_backlog() {
            // The hash is not final until history has caught up with a large operation.
            return;
        }
        let applied = store.applied().index;
        if self
            .recent_hashes
            .back()
            .is_none_or(|&(index, _)| index != applied)
        {
            if self.recent_hashes.len() == RECENT_HASHES {
                self.recent_hashes.pop_front();
            }
            self.recent_hashes.push_back((applied, store.hash()));
        }
    }

    /// Builds the report without the file system's sizes, because querying them may block.
    pub(super) fn diagnostics(&self, now: Instant) -> Diagnostics {
        let (replica, metrics) = (&self.replica, &self.shared.metrics);
        let last = replica.status().last.index;
        let mut progress = replica.member_progress(now);
        let peer_status = |(&node, member): (&NodeId, &MemberIdentity)| {
            let reachability = self.peers.transport().and_then(|it| it.reachability(node));
            let round_trip = reachability.clone().and_then(Result::ok);
            let progress = progress.remove(&node);
            let status = PeerStatus {
                name: member.name.clone(),
                is_connected: round_trip.is_some(),
                round_trip,
                error: reachability.and_then(Result::err),
                redial_error: self
                    .peers
                    .transport()
                    .and_then(|it| it.rehearsal_error(node)),
                format_max: replica.peer_format(node),
                lag: progress
                    .filter(|it| it.last_heard.is_some())
                    .map(|it| last.0.saturating_sub(it.matched.0)),
                progress,
            };
            (node, status)
        };
        Diagnostics {
            membership: Arc::clone(replica.membership()),
            format_max: self.peers.format_max(),
            peers: replica
                .peer_directory()
                .peers
                .iter()
                .map(peer_status)
                .collect(),
            disk: DiskStatus {
                is_full: self.shared.storage.is_full.load(Ordering::Relaxed),
                wal_bytes: metrics.storage.log.disk_bytes.get().unsigned_abs(),
                table_bytes: metrics.storage.checkpoint.table_bytes.get().unsigned_abs(),
                history_bytes: replica.store().history_bytes(),
                available_bytes: None,
                total_bytes: None,
                wal_space: None,
                oldest_operation: oldest_operation(),
            },
            recent_elections: self.elections.recent(replica, now),
            leader_silence: replica.raft().age(now),
            is_predecessor_dialing: self.peers.is_predecessor_dialing(),
            leader_priority: replica.policy().leader_priority,
            is_quorum_full: replica.is_quorum_full(),
            is_snapshot_unreadable: replica.raft().is_snapshot_unreadable(now),
            recent_hashes: self.recent_hashes.iter().copied().collect(),
            purge: replica.store().last_purge().map(|purge| PurgeStatus {
                purge,
                stage: replica.purge_stage(),
                error: self.shared.storage.purge_error.load().as_deref().cloned(),
            }),
        }
    }
}

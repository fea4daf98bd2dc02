//! Retains log for a sent snapshot, and replaces the store with a received one (Raft §7).

use alloc::boxed::Box;

use super::forward::WriteOutcome;
use super::requests::Proposal;
use super::value_cache::ValueCache;
use super::{Output, Replica};
use crate::ids::{LogId, NodeId};
use crate::membership::Membership;
use crate::protocol::RequestError;
use crate::store::Store;
use crate::time::Instant;

/// The log for a lagging peer may take this fraction of the memory, beside the cached values.
const LOG_MEMORY_DIVISOR: u64 = 4;

impl Replica {
    pub(super) fn on_snapshot_started(&mut self, to: NodeId, last: LogId) {
        self.raft.set_snapshot_bytes(self.retention_base_bytes());
        self.raft.snapshot_started(to, last);
    }

    /// The size of a snapshot's rows. The more a snapshot costs, the more log Raft keeps for
    /// lagging peers. That log is in memory, so it cannot grow with the values on disk.
    pub(super) fn retention_base_bytes(&self) -> usize {
        let limit = self
            .policy
            .memory
            .map(|it| it.total_bytes / LOG_MEMORY_DIVISOR);
        let limit = limit.filter(|_| self.store.allows_cold_values());
        let bytes = self.store.row_bytes().min(limit.unwrap_or(u64::MAX));
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Keeps a snapshot until it can be installed, replacing any that is already waiting.
    pub(super) fn on_snapshot(&mut self, store: Box<Store>) {
        self.drop_received_snapshot();
        self.received_snapshot = Some(store);
        if self.stopping || self.has_withdrawn() {
            self.drop_received_snapshot();
        }
    }

    pub(super) fn drop_received_snapshot(&mut self) {
        if let Some(store) = self.received_snapshot.take() {
            let last = store.applied();
            self.outbox.push_back(Output::DropSnapshot { last });
        }
    }

    /// Installs or drops the waiting snapshot, and returns whether there was one. It waits for a
    /// checkpoint in flight, so that the tables on disk never mix the two states.
    pub(super) fn maybe_install(&mut self, now: Instant) -> bool {
        if self.schedule.in_flight() || self.raft.is_installing() {
            return false;
        }
        let Some(store) = self.received_snapshot.take() else {
            return false;
        };
        let last = store.applied();
        let membership = Membership::applied(&self.cluster.bootstrap, &store);
        // A member that has lost a value keeps its log, and switches tables as for a checkpoint.
        let keeps_log = self.repairs.is_needed && self.raft.skip_to(last);
        if !keeps_log && !self.raft.install(now, last, store.clock(), membership) {
            self.outbox.push_back(Output::DropSnapshot { last });
            return true;
        }
        let before = self.store.applied().index;
        self.forget_stale_time();
        self.store.install(*store);
        self.plan_memory();
        self.on_store_advanced(now);
        self.v3.views = Default::default();
        self.cache = ValueCache::new(&self.store);
        self.operands.on_install();
        self.repairs.is_needed = false;
        if keeps_log {
            self.repairs.is_switching = true;
            // Until the tables have switched, a restart replays the backlog, so it still counts.
            self.schedule.begin(last);
            self.outbox.push_back(Output::InstallSnapshot { last });
        } else {
            self.schedule.superseded();
            self.checkpointed = last;
            self.trimmed = last.index.next();
        }
        self.watches.replaced(&self.store);
        self.on_membership_applied(now);
        for Proposal { request, command } in self.requests.take_covered_by_snapshot(last.index) {
            // The snapshot hides whether these proposals committed. One with a request ID can be
            // retried safely, because the snapshot has its response if it was applied. The queue
            // also needs an index up to which the write is certainly not in the log. `before` is
            // one, since the write had not been applied here.
            match command.client {
                Some(_) => self
                    .forwards
                    .add(request, command, WriteOutcome::Unknown, before),
                None => self.reply(request, Err(RequestError::Dropped)),
            }
        }
        assert!(
            !self.requests.awaits_entry_through(last.index),
            "a write that the snapshot may contain would be proposed again"
        );
        // Proposals of earlier terms cannot follow the snapshot. Applying the next entry would
        // retry them too, but that may be a long time away, so retry them now.
        for Proposal { request, command } in self.requests.superseded(last) {
            self.propose_again(request, command, before);
        }
        self.forwards.retry_now();
        true
    }
}

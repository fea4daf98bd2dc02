//! Applies committed entries to the store, and responds to the clients that wait for them.

use super::requests::Proposal;
use super::{Replica, ReplyBody};
use crate::raft::{Entry, Payload};
use crate::store::{Command, StoreError};
use crate::time::{Duration, Instant};
use crate::work;

/// The sizes of the store before an entry, which show what the entry has freed or closed.
#[derive(Clone, Copy)]
struct Sizes {
    live_bytes: u64,
    open_slice_bytes: u64,
}

impl Replica {
    /// Applies committed entries until the step must end.
    pub(super) fn apply_batch(&mut self, now: Instant, entries: &[Entry]) {
        for entry in entries {
            let live_bytes = self.store.live_bytes();
            let (had_begun, had_backlog) = (self.store.is_mid_entry(), self.store.has_backlog());
            if !had_begun {
                // This must precede `prepare`, which may already grant a v3 lease and so start a
                // TTL.
                self.forget_stale_time();
            }
            if !self.store.work.has_budget() || self.store.is_outpacing_history() {
                return self.raft.pause_delivery();
            }
            if !had_begun && (self.awaits_repair() || self.stalls_for_operands(now, entry)) {
                return self.raft.pause_delivery();
            }
            let is_ready = self.store.prepare(entry);
            self.schedule
                .freed(live_bytes.saturating_sub(self.store.live_bytes()));
            if !is_ready {
                return self.raft.pause_delivery();
            }
            self.apply(now, entry);
            self.operands.has_stalled &= self.has_unapplied_entries();
            // This entry took several steps. Serve the reads that waited for it, and evict, before
            // the next entry blocks both again.
            if had_begun && (self.requests.reads() > 0 || self.has_cache_work()) {
                return self.raft.pause_delivery();
            }
            if self.pause_after_backlog(had_backlog) {
                return;
            }
        }
    }

    /// If the store has just finished its backlog, pauses the apply loop for the rest of this step.
    /// Returns whether it paused, which it does only if entries are waiting. Checkpoints, backups,
    /// hash checks and reads of past revisions need a complete store, and would never see one if
    /// the next large operation began at once.
    pub(super) fn pause_after_backlog(&mut self, had_backlog: bool) -> bool {
        let pauses = had_backlog && !self.store.has_backlog() && self.has_unapplied_entries();
        if pauses {
            self.raft.pause_delivery();
        }
        pauses
    }

    /// Whether the next step could apply an entry, if there is one.
    pub(super) fn can_apply(&self) -> bool {
        self.store.is_mid_entry() || !self.operands.is_waiting() && !self.awaits_repair()
    }

    pub(super) fn has_unapplied_entries(&self) -> bool {
        self.raft.committed() > self.store.applied().index
    }

    /// Whether a membership in the log may be waiting for the next step. Other entries do not hold
    /// up membership changes, because under overload some always wait.
    pub(super) fn is_membership_deferred(&self) -> bool {
        self.raft.is_delivery_paused() && self.raft.unapplied_memberships().next().is_some()
    }

    fn apply(&mut self, now: Instant, entry: &Entry) {
        let before = self.store.applied();
        assert_eq!(
            entry.id.index,
            before.index.next(),
            "applying {} after {before}",
            entry.id
        );
        let proposal = self.requests.committed(entry.id);
        for Proposal { request, command } in self.requests.superseded(entry.id) {
            self.propose_again(request, command, before.index);
        }
        let sizes = Sizes {
            live_bytes: self.store.live_bytes(),
            open_slice_bytes: self.store.open_slice_bytes(),
        };
        let result = self.apply_to_store(now, entry);
        self.raft.applied(entry.id);
        self.on_store_advanced(now);
        if entry.payload.configuration().is_some() {
            self.on_membership_applied(now);
        }
        let weight = entry.weight();
        self.store.work.add(work::of_bytes(weight));
        self.count_toward_checkpoint(now, weight, sizes);
        self.watches.applied(&self.store);

        let is_own = self.raft.is_leader() && entry.id.term == self.raft.hard_state().term;
        if is_own && entry.id.term > before.term {
            self.hold_inherited_ttls(now, entry);
        }
        let commit_delay = self.raft.take_commit_delay(now, entry);
        if let Payload::Command(command) = &entry.payload {
            if is_own {
                // A forwarding member responds only when it learns of the commit.
                let forwarding = proposal.is_none().then_some(commit_delay);
                self.hold_granted_ttls(now, entry, command, forwarding.unwrap_or_default());
            }
            if let Some(id) = &command.client {
                self.reply_forwarded(now, id, &result);
            }
        }
        if let Some(Proposal { request, .. }) = proposal {
            self.reply_applied(now, request, result);
        }
    }

    fn apply_to_store(&mut self, now: Instant, entry: &Entry) -> Result<ReplyBody, StoreError> {
        match &entry.payload {
            Payload::Command(command) => {
                let applied = self.store.apply(entry.id, entry.stamp, command)?;
                Ok(match (applied.outcome, applied.event) {
                    (Some(outcome), _) => ReplyBody::V3(outcome),
                    (None, event) => event.map_or(ReplyBody::Done, ReplyBody::Changed),
                })
            }
            Payload::Expire { limit, until } => {
                let expired = self.store.expire(entry.id, entry.stamp, *limit, *until);
                self.expiry.applied(now, expired, &self.raft, &self.store);
                Ok(ReplyBody::Done)
            }
            Payload::Empty
            | Payload::Renew { .. }
            | Payload::Configuration(_)
            | Payload::Membership(_) => {
                self.store.replay(entry);
                Ok(ReplyBody::Done)
            }
        }
    }

    /// Tells the checkpoint schedule what an entry of this `weight` has changed.
    fn count_toward_checkpoint(&mut self, now: Instant, weight: usize, before: Sizes) {
        self.schedule.applied(now, weight);
        if self.policy.scales_checkpoints {
            self.schedule.scale_to(self.store.row_bytes());
        }
        // The open slice shrinks when a new one begins.
        if self.store.open_slice_bytes() < before.open_slice_bytes {
            self.schedule.on_slice_closed();
        }
        self.schedule
            .freed(before.live_bytes.saturating_sub(self.store.live_bytes()));
    }

    /// Handles the TTLs from earlier terms, at this leader's first entry (`Payload::Renew`).
    ///
    /// Keys must not expire early as counted from the client's response. Clients of inherited
    /// writes may wait at followers, which learn of the commit later, so they get twice this
    /// leader's commit delay.
    fn hold_inherited_ttls(&mut self, now: Instant, first: &Entry) {
        let delay = self.raft.cluster_time(now).since(first.stamp);
        self.expiry
            .inherit_leases(self.store.last_lease(), delay * 2);
        self.expiry.term_start = first.stamp;
    }

    /// Delays the expiry of the TTLs that `command` grants or renews by the time that its client
    /// has waited. The response leaves a further `forwarding` from now.
    fn hold_granted_ttls(
        &mut self,
        now: Instant,
        entry: &Entry,
        command: &Command,
        forwarding: Duration,
    ) {
        let Some(granted) = command.granted() else {
            return;
        };
        let delay = self.raft.cluster_time(now).since(entry.stamp) + forwarding;
        self.expiry.record_response(entry.stamp + granted, delay);
        for deadline in self.store.renewed_deadlines(command) {
            self.expiry.record_response(deadline, delay);
        }
    }
}

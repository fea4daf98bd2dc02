//! Graceful shutdown: finishes the requests in progress, up to a deadline.
//!
//! The member first refuses new requests and waits for its pending writes. It then *closes*, and
//! accepts no more entries. A write whose outcome is still unknown fails with `Dropped`.

use super::Replica;
use super::forward::WriteOutcome;
use crate::protocol::RequestError;
use crate::time::Instant;

impl Replica {
    pub(super) fn on_shutdown(&mut self, now: Instant) {
        if self.stopping {
            return;
        }
        self.stopping = true;
        self.drain_until = Some(now + 2 * self.config.election_timeout);
        self.raft.retire(now);
        for request in [self.rounds.take(), self.requests.drop_reads()].concat() {
            self.reply(request, Err(RequestError::Stopping));
        }
        self.watches.stop(&self.store);
        self.drop_changes();
        self.flush_keepalives(now);
        self.drop_received_snapshot();
    }

    pub(super) fn maybe_close(&mut self, now: Instant) {
        let Some(until) = self.drain_until else {
            return;
        };
        if self.writes() > 0 && now < until {
            return;
        }
        self.drain_until = None;
        for request in self.forwards.requests() {
            let result = match self.forwards.cancel(request) {
                Some(WriteOutcome::NotDone) => Err(RequestError::Stopping),
                Some(WriteOutcome::Unknown) | None => Err(RequestError::Dropped),
            };
            self.reply(request, result);
        }
        for request in self.operands.take_writes() {
            self.reply(request, Err(RequestError::Stopping));
        }
        self.raft.shutdown(now);
        if !self.raft.is_leader() {
            self.drop_proposals();
        }
    }

    pub(super) fn drop_proposals(&mut self) {
        for request in self.requests.drop_proposals() {
            self.reply(request, Err(RequestError::Dropped));
        }
    }

    /// Whether shutdown has drained the writes, so that the member accepts no further work.
    #[must_use]
    pub const fn is_closed(&self) -> bool {
        self.stopping && self.drain_until.is_none()
    }

    /// After [`Input::Shutdown`](super::Input::Shutdown), whether all outstanding work is done. It
    /// does not wait for a failing checkpoint, because the log holds the same changes.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        let needs_no_checkpoint =
            !self.may_create_files() || self.schedule.is_failing() || !self.schedule.is_behind();
        self.stopping
            && self.outbox.is_empty()
            && !self.watches.has_work()
            && !self.watches.awaits_values()
            && !self.store.is_mid_entry()
            && self.drain_until.is_none()
            && self.requests.proposals() == 0
            && (self.raft.is_settled() || self.has_withdrawn())
            && !self.schedule.in_flight()
            && needs_no_checkpoint
    }
}

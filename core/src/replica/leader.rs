//! Routes writes and linearizable reads to the leader, which may be this member.
//!
//! A write that cannot be proposed here and now waits in the `forwards` queue, even on the leader.
//! A `leader` value is a pair of the term and the leader's ID.

use alloc::sync::Arc;

use super::forward::WriteOutcome;
use super::{Output, Replica, ReplyBody};
use crate::ids::{Index, NodeId, RequestId, Term};
use crate::protocol::RequestError;
use crate::raft::{MessageBody, Payload, Throttle};
use crate::store::{ClientRequest, Command, Refusal, StoreError};
use crate::time::Instant;

impl Replica {
    pub(super) fn on_propose(&mut self, now: Instant, request: RequestId, command: Command) {
        if self.stopping {
            return self.reply(request, Err(RequestError::Stopping));
        }
        // Keepalives are forwarded even by a member that refuses other requests, so that no lease
        // expires because this member cannot keep up.
        let must_forward = self.policy.steps_aside && self.v3.keepalives.is_batch(request);
        if !must_forward && let Some(error) = self.refusal(request) {
            return self.reply(request, Err(error));
        }
        if self.writes() >= self.config.proposals_max || self.is_overdue(now, request) {
            return self.reply(request, Err(RequestError::Busy));
        }
        if self.refuse_undecodable(now, request, &command)
            || self.refuse_costly(now, request, &command)
        {
            return;
        }
        if command.operation.is_cleanup() && self.raft.is_stalled_by_full_disk() && !must_forward {
            return self.reply(request, Err(RequestError::DiskFull));
        }
        if let Err(error) = self.reserve_quota(now, request, &command) {
            return self.reply(request, Err(error));
        }
        let command = Arc::new(command);
        if self.lacks_space_for(&command) || !self.hold_for_operands(request, &command) {
            self.submit(now, request, command);
        }
    }

    /// Proposes a write that was admitted, or queues it for the leader.
    pub(super) fn submit(&mut self, now: Instant, request: RequestId, command: Arc<Command>) {
        if self.lacks_space_for(&command) {
            return self.reply(request, Err(RequestError::DiskFull));
        }
        let payload = Payload::Command(command.clone());
        if self.raft.defers_writes() {
            return self.forward(request, command);
        }
        let is_new_data = payload.is_refused_when_full();
        // For a slow checkpoint or a peer that catches up, the write may have to wait in the queue.
        if let Some(due) = self.delay_write(now, request, &payload) {
            self.forward(request, command);
            self.forwards.mark_throttled(request);
            return self.forwards.refused(request, due);
        }
        match self.raft.propose(now, payload) {
            Ok(at) => self.requests.proposed(at, request, command),
            Err(RequestError::NotLeader { .. }) => self.forward(request, command),
            // The leader is throttled. Queue the write, which slows its client down without failing
            // it.
            Err(RequestError::Busy) if is_new_data && self.raft.throttle != Throttle::Off => {
                self.forward(request, command);
                self.forwards.mark_throttled(request);
            }
            Err(error) => self.reply(request, Err(error)),
        }
    }

    fn lacks_space_for(&self, command: &Arc<Command>) -> bool {
        self.raft.refuses_new_data() && Payload::Command(command.clone()).is_refused_when_full()
    }

    fn delay_write(
        &mut self,
        now: Instant,
        request: RequestId,
        payload: &Payload,
    ) -> Option<Instant> {
        self.raft
            .delay_write(now, (self.raft.id(), request.0), payload)
    }

    /// Whether the client of a write has given up. Starting the write now would be a surprise at
    /// best. And Go's client may have sent the call again with no time left, which would then take
    /// effect twice. A batch of keepalives has the ID of one client, but serves many.
    pub(super) fn is_overdue(&self, now: Instant, request: RequestId) -> bool {
        self.requests.is_overdue(now, request) && !self.v3.keepalives.is_batch(request)
    }

    fn forward(&mut self, request: RequestId, command: Arc<Command>) {
        let bytes = self.forwards.bytes();
        if bytes > 0 && bytes + command.weight() > self.config.uncommitted_bytes_max {
            self.reply(request, Err(RequestError::Busy));
        } else {
            let since = self.store.applied().index;
            self.forwards
                .add(request, command, WriteOutcome::NotDone, since);
        }
    }

    /// Queues a write for the current leader again, because its entry, which came after `since`,
    /// can no longer commit.
    pub(super) fn propose_again(
        &mut self,
        request: RequestId,
        command: Arc<Command>,
        since: Index,
    ) {
        if self.is_closed() {
            self.reply(request, Err(RequestError::Stopping));
        } else {
            self.forwards
                .add(request, command, WriteOutcome::NotDone, since);
        }
    }

    /// Forwards due writes to the leader, or proposes them if this member has become leader.
    /// Returns whether there were any.
    pub(super) fn forward_proposals(&mut self, now: Instant) -> bool {
        let Some(leader) = self.leader_for_writes() else {
            return false;
        };
        if !self.forwards.are_due(now, leader) {
            return false;
        }
        let (bytes_max, count_max) = (self.config.batch_bytes_max, self.config.batch_entries_max);
        let mut requests = self.forwards.next(now, bytes_max, count_max);
        requests.retain(|forwarded| {
            let request = RequestId(forwarded.ticket);
            let is_overdue = self.is_overdue(now, request);
            if is_overdue {
                self.on_cancel(request);
            }
            !is_overdue
        });
        if requests.is_empty() {
            return true;
        }
        if leader.1 != self.raft.id() {
            for forwarded in &requests {
                self.forwards.mark_sent(RequestId(forwarded.ticket));
            }
            self.send_message(leader.1, MessageBody::Propose { requests });
            return true;
        }
        let due = now + self.config.heartbeat_interval;
        for forwarded in requests {
            let request = RequestId(forwarded.ticket);
            let payload = Payload::Command(forwarded.command);
            if let Some(due) = self.delay_write(now, request, &payload) {
                self.forwards.mark_throttled(request);
                self.forwards.refused(request, due);
                continue;
            }
            match self.raft.propose(now, payload) {
                Ok(_) => self.forwards.proposed(request),
                Err(RequestError::DiskFull) if self.forwards.cancel_if_not_done(request) => {
                    self.reply(request, Err(RequestError::DiskFull));
                }
                Err(_) => self.forwards.refused(request, due),
            }
        }
        true
    }

    /// Requests a read index for the waiting reads, and returns whether a request was due.
    pub(super) fn request_read_index(&mut self, now: Instant) -> bool {
        let Some(leader) = self.leader_for_requests() else {
            return false;
        };
        if self.rounds.enter_term(leader.0) {
            // The last leader's read index may lie beyond the end of this one's log.
            for (request, read) in self.requests.take_reads_after(self.raft.committed()) {
                self.rounds.add(request, read);
            }
        }
        assert!(
            self.rounds.confirmed_in == leader.0
                || self.requests.last_read_index() <= Some(self.raft.committed()),
            "a read waits for an entry that this leader may never append"
        );
        let Some(nonce) = self.rounds.next(now, leader, || self.raft.read_window()) else {
            return false;
        };
        if leader.1 != self.raft.id() {
            self.send_message(leader.1, self.raft.read_index_question(nonce));
        } else if self.raft.read_index(RequestId(nonce)).is_err() {
            self.rounds.refused(now + self.config.heartbeat_interval);
        }
        true
    }

    /// Refuses the reads that wait for entries which a full disk keeps from arriving. Returns
    /// whether there were any.
    pub(super) fn refuse_stalled_reads(&mut self) -> bool {
        if self.requests.reads() == 0 || !self.raft.is_stalled_by_full_disk() {
            return false;
        }
        for request in self.requests.drop_reads() {
            self.reply(request, Err(RequestError::DiskFull));
        }
        true
    }

    /// The leader and its term, if it can be sent requests now. It may be this member.
    pub(super) fn leader_for_requests(&self) -> Option<(Term, NodeId)> {
        let leader = match self.raft.is_leader() {
            true => Some(self.raft.id()),
            false => self.raft.leader_to_ask(),
        };
        leader.map(|leader| (self.raft.hard_state().term, leader))
    }

    /// Like `leader_for_requests`, but for writes, which wait while this member defers them.
    pub(super) fn leader_for_writes(&self) -> Option<(Term, NodeId)> {
        self.leader_for_requests()
            .filter(|_| !self.raft.defers_writes())
    }

    pub(super) fn send_message(&mut self, to: NodeId, body: MessageBody) {
        let message = self.raft.message_to(to, body);
        self.outbox.push_back(Output::Send {
            to,
            message: message.into(),
        });
    }

    pub(super) fn reply_forwarded(
        &mut self,
        now: Instant,
        id: &ClientRequest,
        result: &Result<ReplyBody, StoreError>,
    ) {
        let is_expired = matches!(result, Err(error) if matches!(error.reason, Refusal::Expired));
        let is_client_session = self.forwards.is_client_session(id);
        let requests = match result {
            Err(error) if error.reason == Refusal::AuthChanged => {
                self.forwards.take_outdated(id, self.store.auth().changed())
            }
            Ok(_) | Err(_) => self.forwards.applied(id),
        };
        for request in requests {
            if is_expired && !is_client_session {
                // `Expired` means that the store no longer knows whether it has executed another
                // copy of this resent write: it has evicted the result, or this member lagged too
                // far. The client has no session that could expire, so report an unknown outcome
                // instead.
                self.reply(request, Err(RequestError::Dropped));
            } else {
                self.reply_applied(now, request, result.clone());
            }
        }
    }
}

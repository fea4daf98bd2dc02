//! Runs the checkers on peer messages, client responses and watch events.

use quorate_core::raft::{AppendOutcome, Message, MessageBody};
use quorate_core::store::{Body, Event, Response};
use quorate_core::{
    EndReason, Instant, LogId, NodeId, Replica, RequestError, RequestId, Term, V2Index, WatchId,
};

use super::election::{self, Election, Untouched};
use super::linearizability::Invocation;
use super::rule::{Sent, enforce};
use super::traffic::{self, Quiet, Traffic};
use super::{Checks, Verdict, integrity, queues, watch};
use crate::env::clock::Time;
use crate::marks::CoverageMark;

impl Checks {
    /// Records a peer message before the replica handles it.
    pub fn hears(
        &mut self,
        now: Time,
        node_index: usize,
        from: NodeId,
        message: &Message,
        replica: &Replica,
    ) {
        if !self.counts {
            return;
        }
        if self.on {
            self.note_confirmation(node_index, from, message, replica);
        }
        let (raft, term) = (replica.raft(), message.term);
        match &message.body {
            MessageBody::AppendReply { outcome, .. } => {
                self.windows.hears(node_index, from);
                if term == raft.hard_state().term {
                    self.heard.insert((node_index, from), now);
                }
                if !matches!(outcome, AppendOutcome::Conflict { .. }) {
                    self.orders.ends(node_index, from);
                }
            }
            MessageBody::PreVoteReply { granted: true } => {
                self.election.grants(node_index, term, from)
            }
            MessageBody::Append { round, .. } | MessageBody::Heartbeat { round, .. } => {
                self.questions.hears(node_index, term, *round)
            }
            // With up to three voters, a request is a round by itself and may overtake others.
            // So the order is only checked in larger clusters of fixed size.
            MessageBody::ReadIndex { .. }
                if self.ids.len() > 3
                    && self.ids.len() == self.initial_members.voters.len()
                    && raft.is_leader()
                    && raft.hard_state().term == term =>
            {
                self.questions.asks(node_index, term, from);
            }
            MessageBody::ReadIndex { .. }
            | MessageBody::PreVote { .. }
            | MessageBody::PreVoteReply { granted: false }
            | MessageBody::Vote { .. }
            | MessageBody::VoteReply { .. }
            | MessageBody::TimeoutNow
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::Membership(_)
            | MessageBody::Propose { .. }
            | MessageBody::ProposeRefused { .. }
            | MessageBody::ReadIndexReply { .. } => {}
        }
    }

    /// Call before the replica handles `message`. Returns the term to adopt and, if the message
    /// must be ignored, the state that must not change. A timer due `now` may change that state, so
    /// none is returned then.
    #[must_use]
    pub fn before(
        &self,
        now: Instant,
        replica: &Replica,
        message: &Message,
    ) -> (Term, Option<Untouched>) {
        let raft = replica.raft();
        let is_notice = matches!(message.body, MessageBody::Membership(_));
        let is_stale = message.term < raft.hard_state().term && !is_notice;
        // A node with a live leader ignores vote requests (thesis §4.2.3).
        let has_leader = raft.is_leader()
            || raft.leader().is_some()
                && raft
                    .age(now)
                    .is_some_and(|age| age < self.config.election_timeout);
        let is_vote = matches!(
            message.body,
            MessageBody::Vote {
                transfer: false,
                ..
            }
        );
        let is_ignored = is_stale || is_vote && has_leader;
        let untouched = is_ignored.then(|| self.strange(now, replica)).flatten();
        (election::told(message), untouched)
    }

    /// Checks the replica after it handled a message, given the result of `before`.
    ///
    /// # Errors
    /// Fails with R3 if it did not adopt a later term, or R16 if an ignored message had an effect.
    pub fn after(
        &self,
        node_index: usize,
        (told, before): (Term, Option<Untouched>),
        replica: &Replica,
    ) -> Verdict {
        if !self.on {
            return Ok(());
        }
        Election::learns(node_index, told, replica.raft().hard_state().term)?;
        match before {
            None => Ok(()),
            Some(before) => Election::ignored(node_index, &before, &untouched(replica)),
        }
    }

    /// Captures the state that a message from an unknown peer must not change.
    #[must_use]
    pub fn strange(&self, now: Instant, replica: &Replica) -> Option<Untouched> {
        let is_due = replica.deadline().is_some_and(|due| due <= now);
        (self.on && !is_due).then(|| untouched(replica))
    }

    /// Checks the replica after it handled a message from an unknown peer.
    ///
    /// # Errors
    /// Fails with P7 if its state changed.
    pub fn spoke(
        &self,
        node_index: usize,
        before: Option<Untouched>,
        replica: &Replica,
    ) -> Verdict {
        match before {
            None => Ok(()),
            Some(before) => integrity::stranger(node_index, &before, &untouched(replica)),
        }
    }

    /// Checks the encoded size of a message.
    ///
    /// # Errors
    /// Fails with B5 if it exceeds its accounted size.
    pub fn sent(&self, node_index: usize, body: &MessageBody, bytes: usize) -> Verdict {
        if !self.on {
            return Ok(());
        }
        traffic::weighs(node_index, body, bytes)
    }

    /// Checks a message that a node sends.
    ///
    /// # Errors
    /// Fails with the first violation found.
    pub fn sends(
        &mut self,
        now: Time,
        node_index: usize,
        to: NodeId,
        replica: &Replica,
        message: &Message,
    ) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.machines[node_index].messages += u64::from(self.counts);
        let sent = Sent {
            now,
            node_index,
            replica,
            to,
            message,
        };
        enforce!(self, send, &sent);
        Ok(())
    }

    /// Checks a leadership transfer from `node_index`, whose log ends at `last`, to `to`.
    ///
    /// # Errors
    /// Fails with M8 if the target lacks entries.
    pub fn hands_over(&self, node_index: usize, to: usize, last: LogId) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.durability.hands_over(node_index, to, last)
    }

    /// Checks a node's response. `open` is the number of other reads pending there.
    ///
    /// # Errors
    /// Fails with the first violation found.
    pub fn replies(
        &mut self,
        now: Time,
        node_index: usize,
        request: RequestId,
        result: &Result<Response, RequestError>,
        open: Option<usize>,
    ) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.names.replies(node_index, request);
        self.records[node_index]
            .quota
            .responds(node_index, request, result)?;
        let welcome = self.records[node_index].welcome.remove(&request);
        match result {
            Ok(Response { header, body }) => {
                if matches!(body, Body::Changed(_) | Body::Done) {
                    self.answers.answers(now, node_index, header.applied.index);
                }
                Ok(())
            }
            Err(RequestError::Busy) if self.records[node_index].is_lagging => Ok(()),
            Err(RequestError::Busy) => match open {
                Some(open) => queues::refused(node_index, "reads", open, self.config.reads_max),
                None => queues::took_in(node_index, welcome),
            },
            Err(
                RequestError::NotLeader { .. }
                | RequestError::DiskFull
                | RequestError::Dropped
                | RequestError::Stopping
                | RequestError::Store { .. },
            ) => Ok(()),
        }
    }

    /// A node has answered a request in a way that its caller checks.
    pub(crate) fn forgets_request(&mut self, node_index: usize, request: RequestId) {
        self.names.replies(node_index, request);
    }

    /// Checks the response to an attempt that the client has abandoned.
    ///
    /// # Errors
    /// Fails with the first violation found.
    pub fn overheard(
        &mut self,
        operation: u64,
        node_index: usize,
        invocation: &Invocation,
        result: &Result<Response, RequestError>,
    ) -> Verdict {
        if !self.on {
            return Ok(());
        }
        let (ledger, model) = (&self.ledger, &self.model);
        self.witness
            .overhears(operation, node_index, invocation, result, ledger, model)
    }

    /// Checks an event delivered to `watch`.
    ///
    /// # Errors
    /// Fails with the first violation found.
    pub fn notified(&mut self, watch: WatchId, event: &Event) -> Verdict {
        if !self.on {
            return Ok(());
        }
        let change = self.model.change_at(event.id.index().0);
        let is_from_v3 = change.is_some_and(|it| self.model.v3_response(it.by).is_some());
        self.model
            .marks
            .add_if(is_from_v3, CoverageMark::SeenByV2Watch);
        let original = self.events.get(event.id.index().0);
        self.streams.delivers(watch, event, original, &self.model)
    }

    /// Checks a progress notification, which says that all matches below `next` were delivered.
    ///
    /// # Errors
    /// Fails with the first violation found.
    pub fn marked(&mut self, watch: WatchId, next: V2Index) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.streams.marks(watch, next, &self.model)
    }

    /// Checks the end of `watch`.
    ///
    /// # Errors
    /// Fails with the first violation found.
    pub fn watch_ends(&mut self, watch: WatchId, reason: EndReason, resume: V2Index) -> Verdict {
        if !self.on {
            return Ok(());
        }
        if let (EndReason::Busy, Some((node_index, open))) = (reason, self.streams.joined(watch)) {
            queues::refused(node_index, "watches", open, self.config.watches_max)?;
        }
        if let (EndReason::HistoryLost, Some((node_index, _))) =
            (reason, self.streams.joined(watch))
        {
            watch::lost(node_index, watch, resume, self.records[node_index].oldest)?;
        }
        self.streams.ends(watch, reason, resume, &self.model)
    }

    /// Checks the watches of an idle node. `reads` says whether it is reading history from disk.
    ///
    /// # Errors
    /// Fails with W3 if a live watch missed an event, or V6 if a watch is stuck.
    pub fn watches_meet(&mut self, node_index: usize, replica: &Replica, reads: bool) -> Verdict {
        if !self.on {
            return Ok(());
        }
        let (counter, watches) = (replica.store().recorded_revision(), replica.watches());
        // A step of a deferred removal queues events that only the next turn delivers, and the
        // events of a large write are offered in parts.
        let may_be_queued = watches.has_work() && replica.policy().removal_step.is_some();
        let is_live = |watch| watches.is_live(watch) && !may_be_queued;
        let goes_on = watches.has_work() || reads;
        let model = &self.model;
        self.streams
            .meet(node_index, counter, is_live, goes_on, model)
    }

    /// The traffic counters of `core` at the start of an idle period.
    #[must_use]
    pub fn quiet(&self, now: Time, core: &[usize]) -> Quiet {
        Quiet {
            since: now,
            messages: self.messages(core),
            committed: self.ledger.last(),
        }
    }

    /// Checks the traffic of `core` in the idle period that began at `before`.
    ///
    /// # Errors
    /// Fails with B6 if it sent too many messages.
    pub fn was_quiet(&self, now: Time, core: &[usize], before: &Quiet) -> Verdict {
        if self.drifts {
            // Clocks beyond the drift bound (C4) may send more heartbeats.
            return Ok(());
        }
        let traffic = Traffic {
            span: now.since(before.since),
            messages: self.messages(core) - before.messages,
            entries: self.ledger.last().0 - before.committed.0,
        };
        traffic::quiet(core, self.records.len(), traffic, &self.config)
    }

    fn messages(&self, core: &[usize]) -> u64 {
        core.iter()
            .map(|&node_index| self.machines[node_index].messages)
            .sum()
    }
}

fn untouched(replica: &Replica) -> Untouched {
    let raft = replica.raft();
    Untouched {
        hard_state: raft.hard_state(),
        role: raft.role(),
        leader: raft.leader(),
        last: raft.last(),
        committed: raft.committed(),
        matched: raft.matched(),
        pending: (
            raft.reads(),
            replica.queues().writes,
            replica.queues().reads,
        ),
        deadline: replica.deadline().map(|deadline| Instant(deadline.0)),
    }
}

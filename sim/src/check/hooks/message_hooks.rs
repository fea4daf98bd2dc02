//! The hooks that run the checkers on peer messages, client responses and watch events.

use quorate_core::raft::{Forwarded, Message, MessageBody};
use quorate_core::store::v3::Request;
use quorate_core::store::{Body, Event, Response};
use quorate_core::{
    EndReason, Instant, LogId, NodeId, Replica, RequestError, RequestId, Term, V2Index, WatchId,
};

use crate::check::consistency::linearizability::Invocation;
use crate::check::consistency::watch;
use crate::check::data::integrity;
use crate::check::hooks::rule::{Sent, enforce};
use crate::check::limits::queues;
use crate::check::limits::traffic::{self, IdleBaseline};
use crate::check::raft::election::{self, Election, ObservedState};
use crate::check::v3::request::call_in;
use crate::check::{Checks, Verdict};
use crate::env::clock::Time;
use crate::marks::Mark;

impl Checks {
    /// Records a peer message before the replica handles it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest are not needed")]
    pub(crate) fn on_receive(
        &mut self,
        node_index: usize,
        from: NodeId,
        message: &Message,
        replica: &Replica,
    ) {
        if !self.keeps_counters {
            return;
        }
        if self.enabled {
            self.record_confirmation(node_index, from, message, replica);
            let record = &mut self.records[node_index];
            let local = record.decisions.clock().unwrap_or_default();
            record.failover.on_receive(local, from, message);
            record.late_round.on_receive(from, message, replica.raft());
        }
        let (raft, term) = (replica.raft(), message.term);
        match &message.body {
            MessageBody::AppendReply { .. } => self.windows.reset(node_index, from),
            MessageBody::HeartbeatReply { .. } => self.windows.on_heartbeat_reply(node_index, from),
            MessageBody::PreVoteReply { granted: true } => {
                self.election.on_pre_vote_granted(node_index, term, from)
            }
            MessageBody::Append { round, .. } | MessageBody::Heartbeat { round, .. } => {
                self.read_rounds.on_round_received(node_index, term, *round)
            }
            // With up to three voters, the requester and the leader are a quorum, so a request
            // needs no round and may overtake others.
            MessageBody::ReadIndex { .. }
                if self.ids.len() > 3
                    && self.ids.len() == self.initial_members.voters.len()
                    && raft.is_leader()
                    && raft.hard_state().term == term =>
            {
                self.read_rounds.on_request(node_index, term, from);
            }
            _ => {}
        }
    }

    /// Call before the replica handles `message`. Returns the term to adopt and, if the message
    /// must be ignored, the state that must not change. A timer due `now` may change that state, so
    /// none is returned then.
    #[must_use]
    pub(crate) fn capture_before_message(
        &self,
        now: Instant,
        replica: &Replica,
        message: &Message,
    ) -> (Term, Option<ObservedState>) {
        let raft = replica.raft();
        let is_membership_message = matches!(message.body, MessageBody::Membership(_));
        let is_renewal = |forwarded: &Forwarded| {
            call_in(&forwarded.command).is_some_and(|it| matches!(it.request, Request::Renew(_)))
        };
        let has_renewal = matches!(&message.body,
            MessageBody::Propose { requests } if requests.iter().any(is_renewal));
        // Membership messages and forwarded lease renewals may take effect despite an old term.
        let is_stale =
            message.term < raft.hard_state().term && !is_membership_message && !has_renewal;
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
        let state = if is_ignored {
            self.capture_state(now, replica)
        } else {
            None
        };
        (election::term_to_adopt(message), state)
    }

    /// After a message, the replica has adopted a later term (R3), and an ignored message has had
    /// no effect (R16). Takes the result of
    /// [`capture_before_message`](Self::capture_before_message).
    pub(crate) fn check_after_message(
        &self,
        node_index: usize,
        (message_term, before): (Term, Option<ObservedState>),
        replica: &Replica,
    ) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        Election::check_term_adopted(node_index, message_term, replica.raft().hard_state().term)?;
        match before {
            None => Ok(()),
            Some(before) => Election::check_ignored(node_index, &before, &observed_state(replica)),
        }
    }

    /// Captures the state that an ignored message must not change, or `None` if a timer is due.
    #[must_use]
    pub(crate) fn capture_state(&self, now: Instant, replica: &Replica) -> Option<ObservedState> {
        let is_due = replica.deadline().is_some_and(|due| due <= now);
        (self.enabled && !is_due).then(|| observed_state(replica))
    }

    /// P7: a message from an unknown peer has not changed the replica's state.
    pub(crate) fn check_unknown_peer_ignored(
        &self,
        node_index: usize,
        before: Option<ObservedState>,
        replica: &Replica,
    ) -> Verdict {
        before.map_or(Ok(()), |before| {
            integrity::check_unknown_peer_ignored(node_index, &before, &observed_state(replica))
        })
    }

    /// Checks a message that a node sends.
    pub(crate) fn on_send(
        &mut self,
        node_index: usize,
        to: NodeId,
        replica: &Replica,
        message: &Message,
    ) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        self.machines[node_index].messages_sent += u64::from(self.keeps_counters);
        let sent = Sent {
            node_index,
            replica,
            to,
            message,
        };
        enforce!(self, send, &sent);
        Ok(())
    }

    /// Calls [`crate::check::Durability::check_transfer`] (M8).
    pub(crate) fn check_transfer(&self, node_index: usize, to: usize, last: LogId) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        self.durability.check_transfer(node_index, to, last)
    }

    /// Checks a node's response. For a read, `pending_reads` counts the others pending there.
    pub(crate) fn on_response(
        &mut self,
        now: Time,
        node_index: usize,
        request: RequestId,
        result: &Result<Response, RequestError>,
        pending_reads: Option<usize>,
    ) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        self.forwarding.on_response(node_index, request);
        self.records[node_index]
            .quota
            .on_response(node_index, request, result)?;
        let had_capacity = self.records[node_index].within_capacity.remove(&request);
        match result {
            Ok(Response { header, body }) => {
                if matches!(body, Body::Changed(_) | Body::Done) {
                    self.response_times
                        .on_response(now, node_index, header.applied.index);
                }
                Ok(())
            }
            Err(RequestError::Busy) if self.records[node_index].is_lagging => Ok(()),
            Err(RequestError::Busy) if self.records[node_index].has_lost_directory => Ok(()),
            Err(RequestError::Busy) => match pending_reads {
                Some(count) => {
                    queues::check_busy_refusal(node_index, "reads", count, self.config.reads_max)
                }
                None => queues::check_busy_write(node_index, had_capacity),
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

    /// Records a response whose content the caller checks itself.
    pub(crate) fn on_session_response(&mut self, node_index: usize, request: RequestId) {
        self.forwarding.on_response(node_index, request);
    }

    /// Checks the response to an attempt that the client has abandoned.
    pub(crate) fn on_abandoned_response(
        &mut self,
        operation: u64,
        node_index: usize,
        invocation: &Invocation,
        result: &Result<Response, RequestError>,
    ) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        let (ledger, model) = (&self.ledger, &self.model);
        self.witness
            .on_abandoned_response(operation, node_index, invocation, result, ledger, model)
    }

    /// Checks an event delivered to `watch`.
    pub(crate) fn on_watch_event(&mut self, watch: WatchId, event: &Event) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        let change = self.model.change_at(event.id.index().0);
        let is_from_v3 = change.is_some_and(|it| self.model.v3_response(it.by).is_some());
        self.model.marks.add_if(is_from_v3, Mark::SeenByV2Watch);
        let original = self.events.get(event.id.index().0);
        self.streams.on_event(watch, event, original, &self.model)
    }

    /// Checks a progress notification, which says that all matches below `next` were delivered.
    pub(crate) fn on_watch_progress(&mut self, watch: WatchId, next: V2Index) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        self.streams.on_progress(watch, next, &self.model)
    }

    /// Checks the end of `watch`.
    pub(crate) fn on_watch_end(
        &mut self,
        watch: WatchId,
        reason: EndReason,
        resume: V2Index,
    ) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        if let Some((node_index, open)) = self.streams.member_and_load(watch) {
            if reason == EndReason::Busy {
                queues::check_busy_refusal(node_index, "watches", open, self.config.watches_max)?;
            } else if reason == EndReason::HistoryLost {
                let oldest = self.records[node_index].oldest_event;
                watch::check_history_lost(node_index, watch, resume, oldest)?;
            }
        }
        self.streams.on_end(watch, reason, resume, &self.model)
    }

    /// Checks that no live watch of an idle node has missed an event (W3), and none is stuck (V6).
    pub(crate) fn check_idle_watches(
        &mut self,
        node_index: usize,
        replica: &Replica,
        is_reading_history: bool,
    ) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        let (v2_index, watches) = (replica.store().recorded_revision(), replica.watches());
        // A member that works in batches may still have events of a large operation queued.
        let may_be_queued = watches.has_work() && replica.policy().removal_step.is_some();
        let is_live = |watch| watches.is_live(watch) && !may_be_queued;
        let is_replaying = watches.has_work() || is_reading_history || watches.awaits_values();
        let model = &self.model;
        self.streams
            .check_idle(node_index, v2_index, is_live, is_replaying, model)
    }

    /// The traffic counters of the healthy `majority` at the start of an idle period.
    #[must_use]
    pub(crate) fn idle_baseline(&self, now: Time, majority: &[usize]) -> IdleBaseline {
        IdleBaseline {
            since: now,
            messages: self.messages_sent_by(majority),
            committed: self.ledger.last(),
        }
    }

    /// B5: `majority` has not sent too many messages in the idle period that began at `before`.
    pub(crate) fn check_idle_traffic(
        &self,
        now: Time,
        majority: &[usize],
        before: &IdleBaseline,
    ) -> Verdict {
        if self.clocks_drift {
            // Clocks beyond the drift bound (C4) may send more heartbeats.
            return Ok(());
        }
        let messages = self.messages_sent_by(majority) - before.messages;
        let counts = (messages, self.ledger.last().0 - before.committed.0);
        let (members, span) = (self.records.len(), now.since(before.since));
        traffic::check_idle_traffic(majority, members, span, counts, &self.config)
    }

    fn messages_sent_by(&self, majority: &[usize]) -> u64 {
        majority
            .iter()
            .map(|&node_index| self.machines[node_index].messages_sent)
            .sum()
    }
}

fn observed_state(replica: &Replica) -> ObservedState {
    let (raft, queues) = (replica.raft(), replica.queues());
    ObservedState {
        hard_state: raft.hard_state(),
        role: raft.role(),
        leader: raft.leader(),
        last: raft.last(),
        committed: raft.committed(),
        matched: raft.matched(),
        pending: (raft.reads(), queues.writes, queues.reads),
        deadline: replica.deadline(),
    }
}

//! Checks the writes that followers forward to the leader: their request IDs (L4, B4), and that
//! they are sent at all (V3).
//!
//! A member assigns an ID to each write that it forwards, so that it can resend it. The ID's
//! `acked` *releases* the cached responses through that number, which the member must not await.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::raft::{Forwarded, MessageBody, Payload};
use quorate_core::store::{ClientRequest, Command};
use quorate_core::{RequestId, Term};

use crate::check::hooks::rule::{Commit, Idle, Rules, Sent};
use crate::check::{Checks, Verdict, Violation, ensure};
use crate::env::clock::Time;

pub(in crate::check) const RULES: Rules = Rules {
    commit: &[commits_release_no_awaited_response],
    send: &[track_forwarded_writes],
    idle: &[pending_writes_are_forwarded],
    ..Rules::NONE
};

/// The lowest session ID that members generate for their request IDs. Clients use smaller ones.
pub(crate) const MEMBER_SESSION_MIN: u64 = 1 << 32;

/// The request ID that a member assigned to a command: session, sequence number, and the sequence
/// number through which responses are released.
#[must_use]
pub(crate) fn member_request_id(command: &Command) -> Option<(u64, u64, u64)> {
    match command.client {
        Some(ClientRequest::Numbered {
            client,
            sequence,
            acked,
        }) if client >= MEMBER_SESSION_MIN => Some((client, sequence, acked)),
        Some(
            ClientRequest::Numbered { .. }
            | ClientRequest::Opaque(_)
            | ClientRequest::Passed { .. },
        )
        | None => None,
    }
}

/// Tracks the forwarded writes for which members await responses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Forwarding {
    /// Unanswered forwarded writes by session and sequence number, with their member and request.
    pending: BTreeMap<(u64, u64), (usize, RequestId)>,
    sessions: BTreeMap<u64, Session>,
    /// The unanswered writes that have been sent to a leader, by member and ticket.
    sent: BTreeSet<(usize, u64)>,
    /// Per member: the last term in which it forwarded a write.
    forwarded_in: BTreeMap<usize, Term>,
    /// Per member: since when it has known a term's leader without forwarding its pending writes.
    waiting_since: BTreeMap<usize, (Term, Time)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Session {
    sequence: u64,
    /// How many consecutive writes failed to release responses that had already arrived.
    late_releases: u32,
}

/// Limit on consecutive writes that fail to release received responses. Some are legitimate: they
/// got their IDs before the responses arrived, and then waited in the queue.
const LATE_RELEASES_MAX: u32 = 200;

/// How many received responses a member may leave unreleased.
const UNRELEASED_MAX: u64 = 32;

impl Forwarding {
    /// Records that `node_index` forwards or resends `requests`. It must release no response that
    /// it still awaits (L4), and not keep failing to release those that it has received (B4).
    pub(crate) fn on_forward(&mut self, node_index: usize, requests: &[Forwarded]) -> Verdict {
        for Forwarded { ticket, command } in requests {
            if let Some((session, sequence, acked)) = member_request_id(command) {
                let waiter = (node_index, RequestId(*ticket));
                self.pending.insert((session, sequence), waiter);
                let mut open = self
                    .pending
                    .range((session, 0)..)
                    .map(|((_, sequence), _)| sequence);
                let oldest = *open.next().expect("at least this one");
                let state = self.sessions.entry(session).or_default();
                if sequence > state.sequence {
                    let is_late = acked + 1 + UNRELEASED_MAX < oldest;
                    state.sequence = sequence;
                    state.late_releases = if is_late { state.late_releases + 1 } else { 0 };
                }
                let is_timely = state.late_releases <= LATE_RELEASES_MAX;
                ensure(is_timely, "B4", &[node_index], || {
                    format!(
                        "n{node_index} releases responses through {acked} but needs none \
                         before {oldest}"
                    )
                })?;
            }
            self.check_release(command)?;
        }
        Ok(())
    }

    /// Records that `node_index` has sent `requests` to the leader of `term`.
    fn on_sent(&mut self, node_index: usize, term: Term, requests: &[Forwarded]) {
        self.forwarded_in.insert(node_index, term);
        self.waiting_since.remove(&node_index);
        (self.sent).extend(requests.iter().map(|it| (node_index, it.ticket)));
    }

    /// V3: an idle `node_index` that knows the leader of `term`, and has writes to forward,
    /// forwards something in that term within `timeout`.
    pub(crate) fn check_forwarding_started(
        &mut self,
        now: Time,
        node_index: usize,
        term: Term,
        timeout: Duration,
    ) -> Verdict {
        if self.forwarded_in.get(&node_index) == Some(&term) {
            return Ok(());
        }
        let (waiting_term, since) = self.waiting_since.entry(node_index).or_insert((term, now));
        if *waiting_term != term {
            (*waiting_term, *since) = (term, now);
        }
        ensure(now.since(*since) <= timeout, "V3", &[node_index], || {
            format!("n{node_index} knows the leader of term {term} but does not forward its writes")
        })
    }

    /// L4: no committed entry, whoever proposed it, releases a cached response that is awaited.
    pub(crate) fn check_commit(&self, payload: &Payload) -> Verdict {
        match payload {
            Payload::Command(command) => self.check_release(command),
            Payload::Empty
            | Payload::Expire { .. }
            | Payload::Configuration(_)
            | Payload::Membership(_)
            | Payload::Renew { .. } => Ok(()),
        }
    }

    /// Records that `node_index` responded to `request`.
    pub(crate) fn on_response(&mut self, node_index: usize, request: RequestId) {
        self.pending
            .retain(|_, waiter| *waiter != (node_index, request));
        self.sent.remove(&(node_index, request.0));
    }

    /// Records a restart of `node_index`, which drops the previous process's pending writes.
    pub(crate) fn on_restart(&mut self, node_index: usize) {
        self.pending.retain(|_, (waiter, _)| *waiter != node_index);
        self.sent.retain(|&(sender, _)| sender != node_index);
        self.forwarded_in.remove(&node_index);
        self.waiting_since.remove(&node_index);
    }

    fn check_release(&self, command: &Command) -> Verdict {
        let Some((session, sequence, acked)) = member_request_id(command) else {
            return Ok(());
        };
        // Like the store, do not let a request release its own response or later ones.
        let acked = acked.min(sequence.saturating_sub(1));
        let mut released = self.pending.range((session, 0)..=(session, acked));
        let Some(((_, waiting), (node_index, request))) = released.next() else {
            return Ok(());
        };
        let description = format!(
            "n{node_index} releases responses through {acked} of session {session} in \
             write {sequence}, but still waits for {waiting} ({request})"
        );
        Err(Violation::new("L4", &[*node_index], description))
    }
}

impl Checks {
    /// Whether `request` may have gone to a leader. Always true with checks off.
    pub(crate) fn may_be_forwarded(&self, node_index: usize, request: RequestId) -> bool {
        !self.enabled || self.forwarding.sent.contains(&(node_index, request.0))
    }
}

fn commits_release_no_awaited_response(checks: &mut Checks, commit: &Commit) -> Verdict {
    checks
        .forwarding
        .check_commit(&commit.entry(&checks.ledger).payload)
}

fn track_forwarded_writes(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    if let MessageBody::Propose { requests } = &sent.message.body
        && checks.keeps_counters
    {
        let forwarding = &mut checks.forwarding;
        // No client waits for a write with the ticket `UNAWAITED`, so it is not tracked as pending.
        if requests.iter().all(|it| it.ticket == Forwarded::UNAWAITED) {
            return (requests.iter()).try_for_each(|it| forwarding.check_release(&it.command));
        }
        forwarding.on_forward(sent.node_index, requests)?;
        forwarding.on_sent(sent.node_index, sent.message.term, requests);
    }
    Ok(())
}

fn pending_writes_are_forwarded(checks: &mut Checks, idle: &Idle<'_>) -> Verdict {
    let raft = idle.replica.raft();
    if idle.replica.queues().forwarded_bytes == 0 || raft.leader_to_ask().is_none() {
        return Ok(());
    }
    let term = raft.hard_state().term;
    let timeout = checks.config.heartbeat_interval + checks.clock_resolution;
    checks
        .forwarding
        .check_forwarding_started(idle.now, idle.node_index, term, timeout)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::store::Path;

    use super::*;
    use crate::check::testing::{self, command_with, id_of};
    use crate::make;

    fn numbered(session: u64, sequence: u64, acked: u64) -> Arc<Command> {
        let operation = make::append(Path::root(), None, None);
        Arc::new(command_with(
            testing::numbered(session, sequence, acked),
            operation,
        ))
    }

    fn forward(
        forwarding: &mut Forwarding,
        node_index: usize,
        sequence: u64,
        acked: u64,
    ) -> Verdict {
        let forwarded = Forwarded {
            ticket: 100 + sequence,
            command: numbered(MEMBER_SESSION_MIN + node_index as u64, sequence, acked),
        };
        forwarding.on_forward(node_index, &[forwarded])
    }

    #[test]
    fn l4_an_awaited_response_is_not_released() {
        let mut forwarding = Forwarding::default();
        assert_eq!(forward(&mut forwarding, 0, 1, 0), Ok(()));
        assert_eq!(forward(&mut forwarding, 0, 2, 0), Ok(()));
        let result = forward(&mut forwarding, 1, 3, 2);
        assert_eq!(result, Ok(()), "another member's session");
        let commit = |forwarding: &Forwarding, session, acked| {
            forwarding.check_commit(&Payload::Command(numbered(session, 4, acked)))
        };
        assert_eq!(commit(&forwarding, MEMBER_SESSION_MIN, 0), Ok(()));
        assert_eq!(id_of(&commit(&forwarding, MEMBER_SESSION_MIN, 1)), "L4");
        let result = commit(&forwarding, 7, 3);
        assert_eq!(result, Ok(()), "a client's session is not checked");
        forwarding.on_response(1, RequestId(101));
        let result = commit(&forwarding, MEMBER_SESSION_MIN, 1);
        assert_eq!(id_of(&result), "L4", "only another member has responded");
        forwarding.on_response(0, RequestId(101));
        assert_eq!(commit(&forwarding, MEMBER_SESSION_MIN, 1), Ok(()));
        assert_eq!(id_of(&forward(&mut forwarding, 0, 3, 2)), "L4");
        assert_eq!(id_of(&forward(&mut forwarding, 1, 4, 3)), "L4");
        forwarding.on_response(1, RequestId(103));
        let result = forward(&mut forwarding, 1, 4, 4);
        assert_eq!(result, Ok(()), "it cannot release itself");
        forwarding.on_restart(0);
        let result = commit(&forwarding, MEMBER_SESSION_MIN, 2);
        assert_eq!(result, Ok(()), "the restart ended all waits");
    }

    #[test]
    fn v3_pending_writes_are_forwarded_to_a_new_leader() {
        let mut forwarding = Forwarding::default();
        forwarding.on_sent(0, Term(1), &[]);
        let mut check_at = |now, term| {
            id_of(&forwarding.check_forwarding_started(
                Time(now),
                0,
                Term(term),
                Duration::from_nanos(5),
            ))
        };
        assert_eq!(check_at(10, 1), "holds");
        assert_eq!(check_at(11, 2), "holds");
        assert_eq!(check_at(16, 2), "holds");
        assert_eq!(check_at(17, 2), "V3");
    }

    #[test]
    fn b4_received_responses_are_released() {
        let last = u64::from(LATE_RELEASES_MAX) + UNRELEASED_MAX + 2;
        let verdict_with = |acked: fn(u64) -> u64| {
            let mut forwarding = Forwarding::default();
            let mut verdict = Ok(());
            for sequence in 1..=last {
                assert_eq!(verdict, Ok(()));
                verdict = forward(&mut forwarding, 0, sequence, acked(sequence));
                forwarding.on_response(0, RequestId(100 + sequence));
            }
            id_of(&verdict)
        };
        assert_eq!(verdict_with(|sequence| sequence - 1), "holds");
        assert_eq!(
            verdict_with(|sequence| if sequence == 50 { 49 } else { 0 }),
            "holds"
        );
        assert_eq!(verdict_with(|_| 0), "B4");
    }
}

//! L4, B4, B5, V3: request IDs and pacing of forwarded writes.
//!
//! A member assigns an ID to each write it forwards so that it can resend it. The ID also releases
//! earlier responses, and must never release one that the member still awaits.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::raft::{Forwarded, MessageBody, Payload};
use quorate_core::store::{ClientRequest, Command};
use quorate_core::{RequestId, Term};

use super::rule::{Commit, Rest, Rules, Sent};
use super::{Checks, Verdict, Violation, ensure};
use crate::env::clock::Time;

pub(super) const RULES: Rules = Rules {
    commit: &[committed_names_are_sound],
    send: &[repeats_are_named_and_paced],
    rest: &[writes_are_passed_on],
    ..Rules::NONE
};

/// The lowest session ID that members generate. Clients use smaller ones.
pub const DRAWN: u64 = 1 << 32;

/// The request ID that a member assigned to a command: session, sequence number, and the sequence
/// number through which responses are released.
#[must_use]
pub fn drawn(command: &Command) -> Option<(u64, u64, u64)> {
    match command.client {
        Some(ClientRequest::Numbered {
            client,
            sequence,
            acked,
        }) if client >= DRAWN => Some((client, sequence, acked)),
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
pub struct Forwarding {
    /// Unanswered forwarded writes by session and sequence number, with their member and request.
    open: BTreeMap<(u64, u64), (usize, RequestId)>,
    /// Per session: the last sequence number forwarded, and how many consecutive writes failed to
    /// release responses that had already arrived.
    last: BTreeMap<u64, (u64, u32)>,
    /// By member and request: the term and time of the last send, and the number of consecutive
    /// early resends.
    sent: BTreeMap<(usize, u64), (Term, Time, u32)>,
    /// Per member: the last term in which it forwarded a write.
    asked: BTreeMap<usize, Term>,
    /// Per member: since when it has known a term's leader without forwarding its pending writes.
    silent: BTreeMap<usize, (Term, Time)>,
}

/// Limit on consecutive writes that fail to release received responses. Some are legitimate: they
/// got their IDs before the responses arrived, and then waited in the queue.
const OUTDATED_MAX: u32 = 200;

/// How many received responses a member may leave unreleased.
const WANTED_MAX: u64 = 32;

/// Limit on consecutive early resends of one write.
const EARLY_MAX: u32 = 3;

impl Forwarding {
    /// Records that `node_index` forwards or resends `requests`.
    ///
    /// # Errors
    /// Fails with L4 if it releases a response that it still awaits, and with B4 if it keeps
    /// failing to release responses that it has received.
    pub fn passes_on(&mut self, node_index: usize, requests: &[Forwarded]) -> Verdict {
        for Forwarded { ticket, command } in requests {
            if let Some((session, number, acked)) = drawn(command) {
                let waits = (node_index, RequestId(*ticket));
                self.open.insert((session, number), waits);
                let mut open = self
                    .open
                    .range((session, 0)..)
                    .map(|((_, number), _)| number);
                let oldest = *open.next().expect("at least this one");
                let (last, outdated) = self.last.entry(session).or_default();
                if number > *last {
                    *last = number;
                    *outdated = if acked + 1 + WANTED_MAX < oldest {
                        *outdated + 1
                    } else {
                        0
                    };
                }
                ensure(*outdated <= OUTDATED_MAX, "B4", &[node_index], || {
                    format!(
                        "n{node_index} releases responses through {acked} but needs none \
                         before {oldest}"
                    )
                })?;
            }
            self.acknowledges(command)?;
        }
        Ok(())
    }

    /// Checks the pacing of writes that `node_index` forwards in `term`. It may resend after
    /// `pause`, and occasionally sooner when it learns that a write may be lost.
    ///
    /// # Errors
    /// Fails with B5 if it keeps resending early.
    pub fn repeats(
        &mut self,
        now: Time,
        node_index: usize,
        term: Term,
        requests: &[Forwarded],
        pause: Duration,
    ) -> Verdict {
        self.asked.insert(node_index, term);
        self.silent.remove(&node_index);
        for Forwarded { ticket, .. } in requests {
            let before = self.sent.get(&(node_index, *ticket)).copied();
            let early = match before {
                Some((of, at, early)) if of == term && now.since(at) < pause => early + 1,
                Some(_) | None => 0,
            };
            self.sent.insert((node_index, *ticket), (term, now, early));
            ensure(early <= EARLY_MAX, "B5", &[node_index], || {
                format!(
                    "n{node_index} resends forwarded write r{ticket} too fast; previously \
                     {before:?}"
                )
            })?;
        }
        Ok(())
    }

    /// Records that `node_index` lost its connection to the leader, so it may resend everything.
    pub fn forgets(&mut self, node_index: usize) {
        self.sent.retain(|&(of, _), _| of != node_index);
    }

    /// Checks an idle `node_index` that knows the leader of `term` and has writes to forward.
    ///
    /// # Errors
    /// Fails with V3 if it forwards nothing in that term for longer than `timeout`.
    pub fn has_asked(
        &mut self,
        now: Time,
        node_index: usize,
        term: Term,
        timeout: Duration,
    ) -> Verdict {
        if self.asked.get(&node_index) == Some(&term) {
            return Ok(());
        }
        let (of, since) = self.silent.entry(node_index).or_insert((term, now));
        if *of != term {
            (*of, *since) = (term, now);
        }
        ensure(now.since(*since) <= timeout, "V3", &[node_index], || {
            format!("n{node_index} knows the leader of term {term} but does not forward its writes")
        })
    }

    /// Checks a committed entry, regardless of which member proposed it.
    ///
    /// # Errors
    /// Fails with L4 if it releases a cached response that a member still awaits.
    pub fn commits(&self, payload: &Payload) -> Verdict {
        match payload {
            Payload::Command(command) => self.acknowledges(command),
            Payload::Empty
            | Payload::Expire { .. }
            | Payload::Configuration(_)
            | Payload::Membership(_)
            | Payload::Renew { .. } => Ok(()),
        }
    }

    /// Records that `node_index` responded to `request`.
    pub fn replies(&mut self, node_index: usize, request: RequestId) {
        self.open.retain(|_, waits| *waits != (node_index, request));
        self.sent.remove(&(node_index, request.0));
    }

    /// Records a restart of `node_index`, which drops the previous process's pending writes.
    pub fn starts(&mut self, node_index: usize) {
        self.open.retain(|_, (waits, _)| *waits != node_index);
        self.forgets(node_index);
        self.asked.remove(&node_index);
        self.silent.remove(&node_index);
    }

    fn acknowledges(&self, command: &Command) -> Verdict {
        let Some((session, number, acked)) = drawn(command) else {
            return Ok(());
        };
        // Like the store, do not let a request release its own response or later ones.
        let acked = acked.min(number.saturating_sub(1));
        let mut through = self.open.range((session, 0)..=(session, acked));
        let Some(((_, waiting), (node_index, request))) = through.next() else {
            return Ok(());
        };
        let description = format!(
            "n{node_index} releases responses through {acked} of session {session} in \
             write {number}, but still waits for {waiting} ({request})"
        );
        Err(Violation::new("L4", &[*node_index], description))
    }
}

fn committed_names_are_sound(checks: &mut Checks, commit: &Commit) -> Verdict {
    checks.names.commits(&commit.entry(&checks.ledger).payload)
}

fn repeats_are_named_and_paced(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    if let MessageBody::Propose { requests } = &sent.message.body
        && checks.counts
    {
        let names = &mut checks.names;
        names.passes_on(sent.node_index, requests)?;
        let pause = match checks.drifts {
            true => Duration::ZERO,
            false => (checks.config.heartbeat_interval / 4).min(Duration::from_millis(2)),
        };
        let pause = pause.saturating_sub(checks.grain);
        names.repeats(
            sent.now,
            sent.node_index,
            sent.message.term,
            requests,
            pause,
        )?;
    }
    Ok(())
}

fn writes_are_passed_on(checks: &mut Checks, rest: &Rest<'_>) -> Verdict {
    let raft = rest.replica.raft();
    if rest.replica.queues().forwarded_bytes == 0 || raft.leader_to_ask().is_none() {
        return Ok(());
    }
    let term = raft.hard_state().term;
    let timeout = checks.config.heartbeat_interval + checks.grain;
    checks
        .names
        .has_asked(rest.now, rest.node_index, term, timeout)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::store::{Append, Operation, Path};

    use super::super::id_of;
    use super::*;

    fn named(session: u64, sequence: u64, acked: u64) -> Arc<Command> {
        Arc::new(Command {
            client: Some(ClientRequest::Numbered {
                client: session,
                sequence,
                acked,
            }),
            admitted: None,
            operation: Operation::Append(Append {
                directory: Path::root(),
                value: None,
                ttl: None,
            }),
        })
    }

    fn passes_on(names: &mut Forwarding, node_index: usize, sequence: u64, acked: u64) -> Verdict {
        let forwarded = Forwarded {
            ticket: 100 + sequence,
            command: named(DRAWN + node_index as u64, sequence, acked),
        };
        names.passes_on(node_index, &[forwarded])
    }

    #[test]
    fn l4_an_answer_that_is_waited_for_and_not_wanted() {
        let mut names = Forwarding::default();
        assert_eq!(passes_on(&mut names, 0, 1, 0), Ok(()));
        assert_eq!(passes_on(&mut names, 0, 2, 0), Ok(()));
        assert_eq!(passes_on(&mut names, 1, 3, 2), Ok(()), "another's numbers");
        let commit = |names: &Forwarding, session, acked| {
            names.commits(&Payload::Command(named(session, 4, acked)))
        };
        assert_eq!(commit(&names, DRAWN, 0), Ok(()));
        assert_eq!(id_of(&commit(&names, DRAWN, 1)), "L4");
        assert_eq!(commit(&names, 7, 3), Ok(()), "a client's, who may lie");
        names.replies(1, RequestId(101));
        assert_eq!(id_of(&commit(&names, DRAWN, 1)), "L4", "another answered");
        names.replies(0, RequestId(101));
        assert_eq!(commit(&names, DRAWN, 1), Ok(()));
        assert_eq!(id_of(&passes_on(&mut names, 0, 3, 2)), "L4");
        assert_eq!(id_of(&passes_on(&mut names, 1, 4, 3)), "L4");
        names.replies(1, RequestId(103));
        assert_eq!(passes_on(&mut names, 1, 4, 4), Ok(()), "only itself");
        names.starts(0);
        assert_eq!(commit(&names, DRAWN, 2), Ok(()), "nobody waits any more");
    }

    #[test]
    fn b5_a_write_is_forwarded_too_often() {
        let pause = Duration::from_nanos(10);
        let command = named(DRAWN, 1, 0);
        let request = [Forwarded { ticket: 1, command }];
        let mut names = Forwarding::default();
        let mut verdict = |now, term| names.repeats(Time(now), 0, Term(term), &request, pause);
        assert_eq!(verdict(1, 1), Ok(()));
        assert_eq!(verdict(11, 1), Ok(()));
        for time in 12..12 + u64::from(EARLY_MAX) {
            assert_eq!(verdict(time, 1), Ok(()), "now and then");
        }
        assert_eq!(verdict(16, 2), Ok(()), "another leader");
        assert_eq!(verdict(16, 1), Ok(()));
        let flood = (16..).map(|time| verdict(time, 1)).take(5).last();
        assert_eq!(flood.as_ref().map(id_of), Some("B5"));
    }

    #[test]
    fn v3_a_request_is_not_sent_to_a_new_leader() {
        let mut names = Forwarding::default();
        assert_eq!(
            names.repeats(Time(1), 0, Term(1), &[], Duration::ZERO),
            Ok(())
        );
        let mut asks =
            |now, term| id_of(&names.has_asked(Time(now), 0, Term(term), Duration::from_nanos(5)));
        assert_eq!(asks(10, 1), "holds");
        assert_eq!(asks(11, 2), "holds");
        assert_eq!(asks(16, 2), "holds");
        assert_eq!(asks(17, 2), "V3");
    }

    #[test]
    fn b4_an_answer_that_is_there_and_still_wanted() {
        let last = u64::from(OUTDATED_MAX) + WANTED_MAX + 2;
        let says = |acked: fn(u64) -> u64| {
            let mut names = Forwarding::default();
            let mut verdict = Ok(());
            for number in 1..=last {
                assert_eq!(verdict, Ok(()));
                verdict = passes_on(&mut names, 0, number, acked(number));
                names.replies(0, RequestId(100 + number));
            }
            id_of(&verdict)
        };
        assert_eq!(says(|number| number - 1), "holds");
        assert_eq!(says(|number| if number == 50 { 49 } else { 0 }), "holds");
        assert_eq!(says(|_| 0), "B4");
    }
}

//! Checks that a quorum of voters confirms the leader after a linearizable read arrives, and before
//! the read is served (R20).
//!
//! The leader sends a *round* number (0 for none) with its heartbeats and appends, and followers
//! *echo* it. An echo counts from the moment at which the leader first sent that round, because the
//! leader cannot know more about its age. A request for a read index confirms the leader too.

use std::collections::BTreeMap;

use quorate_core::raft::{Configuration, Message, MessageBody};
use quorate_core::store::Header;
use quorate_core::{Index, NodeId, Replica, RequestId, Term};

use crate::check::hooks::rule::{Rules, Sent, Step};
use crate::check::raft::membership::is_quorum;
use crate::check::{Checks, Verdict, ensure};
use crate::marks::Mark;

pub(in crate::check) const RULES: Rules = Rules {
    step: &[count_confirmations],
    send: &[check_message],
    ..Rules::NONE
};

/// A sequence number in the order of all simulation events.
type Moment = u64;

/// When a read or a request for a read index began, and the last entry committed by then.
#[derive(Clone, Copy, Debug)]
struct Start {
    moment: Moment,
    committed: Index,
}

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct State {
    moment: Moment,
    /// Requests for a read index, by sender and nonce. A reused nonce keeps its first start.
    requests: BTreeMap<(NodeId, u64), Start>,
}

impl State {
    const fn next_moment(&mut self) -> Moment {
        self.moment += 1;
        self.moment
    }
}

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct Member {
    reads: BTreeMap<RequestId, Start>,
    /// The arrival of its latest read, or of a peer's request for a read index.
    latest: Moment,
    /// Leadership is confirmed for the reads and requests that arrived before this moment.
    confirmed: Moment,
    terms: BTreeMap<Term, Rounds>,
}

#[derive(Clone, Debug, Default)]
struct Rounds {
    /// As a follower: the highest one that it has received.
    received: u64,
    /// As the leader: when it first sent each one.
    sent: BTreeMap<u64, Moment>,
    /// When the latest round that each peer has echoed was sent.
    echoes: BTreeMap<NodeId, Moment>,
    /// By peer and nonce: when each request for a read index first arrived. Zero if that peer and
    /// the leader are a quorum, so that the request needs no round.
    requests: BTreeMap<(NodeId, u64), Moment>,
}

impl Rounds {
    /// The latest moment since which a quorum is known to have followed `leader`, or 0.
    fn confirmed(&self, configuration: &Configuration, leader: NodeId, now: Moment) -> Moment {
        let has_quorum = |since: &Moment| {
            is_quorum(configuration, |id| {
                id == leader || self.echoes.get(&id) >= Some(since)
            })
        };
        let moments = self.echoes.values().copied().chain([now]);
        moments.filter(has_quorum).max().unwrap_or(0)
    }
}

impl Checks {
    pub(in crate::check) fn on_read(&mut self, node_index: usize, request: RequestId) {
        let (moment, committed) = (self.read_quorum.next_moment(), self.ledger.last());
        let member = &mut self.records[node_index].read_quorum;
        member.reads.insert(request, Start { moment, committed });
        member.latest = moment;
    }

    /// Checks the reply to any request. A refusal has no `header`.
    pub(in crate::check) fn check_read(
        &mut self,
        node_index: usize,
        request: RequestId,
        header: Option<Header>,
    ) -> Verdict {
        let member = &mut self.records[node_index].read_quorum;
        let (Some(start), Some(header)) = (member.reads.remove(&request), header) else {
            return Ok(());
        };
        let is_confirmed = start.moment < member.confirmed;
        ensure(is_confirmed, "R20", &[node_index], || {
            format!(
                "n{node_index} serves {request}, but no quorum has confirmed a leader since that \
                 read arrived at moment {}; the echoes are {:?}",
                start.moment,
                member.terms.get(&header.term).map(|it| &it.echoes)
            )
        })?;
        check_read_index(node_index, header.index(), start)
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest confirm nothing")]
    pub(in crate::check) fn record_confirmation(
        &mut self,
        node_index: usize,
        from: NodeId,
        message: &Message,
        replica: &Replica,
    ) {
        let (member, raft) = (&mut self.records[node_index].read_quorum, replica.raft());
        let rounds = member.terms.entry(message.term).or_default();
        match message.body {
            MessageBody::Append { round, .. } | MessageBody::Heartbeat { round, .. } => {
                rounds.received = rounds.received.max(round);
            }
            MessageBody::AppendReply { round, .. } | MessageBody::HeartbeatReply { round, .. } => {
                if let Some(&sent) = rounds.sent.get(&round) {
                    let echo = rounds.echoes.entry(from).or_default();
                    *echo = sent.max(*echo);
                }
            }
            MessageBody::ReadIndex { nonce, counts } if raft.hard_state().term == message.term => {
                member.latest = self.read_quorum.next_moment();
                let arrival = rounds.requests.entry((from, nonce));
                let arrival = arrival.or_insert(member.latest);
                // With `counts`, the request itself is its sender's confirmation of the leader.
                if counts && is_quorum(raft.configuration(), |id| id == from || id == raft.id()) {
                    *arrival = 0;
                }
            }
            MessageBody::ReadIndexReply { nonce, .. } => {
                // The reply confirms the follower's reads that arrived before it sent the request.
                if let Some(start) = self.read_quorum.requests.get(&(raft.id(), nonce)) {
                    member.confirmed = member.confirmed.max(start.moment);
                }
            }
            _ => {}
        }
    }
}

/// R17: a read index includes everything that was committed when the read began.
fn check_read_index(node_index: usize, index: Index, start: Start) -> Verdict {
    ensure(index >= start.committed, "R17", &[node_index], || {
        format!("n{node_index} uses index {index} for a read that began with {start:?}")
    })
}

fn count_confirmations(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let member = &mut checks.records[step.node_index].read_quorum;
    if let Some(term) = step.leader_term
        && member.latest > member.confirmed
    {
        let (raft, now) = (step.replica.raft(), checks.read_quorum.next_moment());
        let rounds = member.terms.entry(term).or_default();
        let confirmed = rounds.confirmed(raft.configuration(), raft.id(), now);
        let is_joint = confirmed > member.confirmed && raft.configuration().is_joint();
        (checks.model.marks).add_if(is_joint, Mark::JointRead);
        member.confirmed = member.confirmed.max(confirmed);
    }
    Ok(())
}

/// R20: a member echoes only rounds that it has received, and grants only a confirmed index.
#[expect(clippy::wildcard_enum_match_arm, reason = "the rest confirm nothing")]
fn check_message(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    if !checks.keeps_counters {
        return Ok(());
    }
    let (node_index, raft, body) = (sent.node_index, sent.replica.raft(), &sent.message.body);
    let state = &mut checks.read_quorum;
    let member = &mut checks.records[node_index].read_quorum;
    let rounds = member.terms.entry(sent.message.term).or_default();
    // A member under repair may have forgotten a vote for a later leader.
    let may_confirm = raft.repairing().is_none();
    let is_justified = match *body {
        MessageBody::Append { round, .. } | MessageBody::Heartbeat { round, .. } => {
            if round > 0 {
                rounds.sent.entry(round).or_insert(state.next_moment());
            }
            true
        }
        MessageBody::AppendReply { round, .. } | MessageBody::HeartbeatReply { round, .. } => {
            round == 0 || may_confirm && round <= rounds.received
        }
        MessageBody::ReadIndex { nonce, counts } => {
            let (moment, committed) = (state.next_moment(), checks.ledger.last());
            let start = state.requests.entry((raft.id(), nonce));
            start.or_insert(Start { moment, committed });
            may_confirm || !counts
        }
        MessageBody::ReadIndexReply { nonce, index } => {
            if let Some(&start) = state.requests.get(&(sent.to, nonce)) {
                check_read_index(node_index, index, start)?;
            }
            let arrival = rounds.requests.get(&(sent.to, nonce));
            arrival.is_some_and(|&arrival| arrival == 0 || arrival < member.confirmed)
        }
        _ => true,
    };
    ensure(is_justified, "R20", &[node_index], || {
        format!(
            "n{node_index} confirms a read to {} without a quorum or a valid round: {body:?} in \
             {:?}, with the echoes {:?}",
            sent.to,
            raft.configuration(),
            rounds.echoes
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn r20_both_halves_of_a_joint_configuration_confirm_and_learners_do_not() {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let rounds = Rounds {
            echoes: [(2, 20), (3, 10), (5, 50)]
                .map(|(id, moment)| (NodeId(id), moment))
                .into(),
            ..Rounds::default()
        };
        for (voters, outgoing, expected) in [
            (&[1][..], &[][..], 99),
            (&[1, 2, 3], &[], 20),
            (&[1, 2, 3], &[1, 2, 3, 4], 10),
            (&[2, 3], &[1, 2, 3], 10),
            (&[1, 4], &[1], 0),
        ] {
            let configuration = Configuration {
                voters: ids(voters),
                outgoing: ids(outgoing),
                learners: ids(&[5]),
            };
            assert_eq!(rounds.confirmed(&configuration, NodeId(1), 99), expected);
        }
    }
}

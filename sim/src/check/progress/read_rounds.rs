//! Checks that a leader starves no request for a read index, and that followers confirm read rounds
//! without waiting for their disks (V3). `read_quorum` describes rounds.

use std::collections::BTreeMap;

use quorate_core::raft::{MessageBody, Raft, Role};
use quorate_core::{NodeId, Term};

use crate::check::hooks::rule::{Idle, Rules, Sent};
use crate::check::{Checks, Verdict, ensure};

pub(in crate::check) const RULES: Rules = Rules {
    send: &[track_responses],
    idle: &[no_read_is_starved],
    ..Rules::NONE
};

/// Tracks the read-index requests that leaders receive and the rounds that followers confirm.
#[derive(Clone, Debug)]
pub(crate) struct ReadRounds {
    records: Vec<NodeRecord>,
    /// The number of read-index requests so far, which gives each its position.
    count: u64,
}

#[derive(Clone, Debug, Default)]
struct NodeRecord {
    term: Term,
    /// The arrival position of each peer's pending request. `None` if the peer sent another before
    /// getting a response, because the new request may replace the old one or queue behind it.
    pending: BTreeMap<NodeId, Option<u64>>,
    /// The highest position answered since the node was last idle.
    highest_answered: u64,
    /// As a follower: the latest round received, and the latest confirmed.
    received_round: u64,
    confirmed_round: u64,
}

impl ReadRounds {
    /// Creates empty state for `node_count` nodes.
    #[must_use]
    pub(crate) fn new(node_count: usize) -> Self {
        Self {
            records: vec![NodeRecord::default(); node_count],
            count: 0,
        }
    }

    /// Records a restart of `node_index`.
    pub(crate) fn on_restart(&mut self, node_index: usize) {
        self.records[node_index] = NodeRecord::default();
    }

    /// Records that `node_index`, the leader of `term`, received a read-index request from `from`.
    pub(crate) fn on_request(&mut self, node_index: usize, term: Term, from: NodeId) {
        self.count += 1;
        if let Some(NodeRecord { pending, .. }) = self.records[node_index].in_term(term) {
            let is_first = !pending.contains_key(&from);
            pending.insert(from, is_first.then_some(self.count));
        }
    }

    /// Records that `node_index` responded to the read-index request of `to` in `term`.
    pub(crate) fn on_response(&mut self, node_index: usize, term: Term, to: NodeId) {
        if let Some(NodeRecord {
            pending,
            highest_answered,
            ..
        }) = self.records[node_index].in_term(term)
            && let Some(position) = pending.get(&to).copied().flatten()
        {
            pending.remove(&to);
            *highest_answered = position.max(*highest_answered);
        }
    }

    /// Records that `node_index` received `round` from the leader of `term`.
    pub(crate) fn on_round_received(&mut self, node_index: usize, term: Term, round: u64) {
        if let Some(NodeRecord { received_round, .. }) = self.records[node_index].in_term(term) {
            *received_round = round.max(*received_round);
        }
    }

    /// Records that `node_index` confirmed `round` to the leader of `term`.
    pub(crate) fn on_round_confirmed(&mut self, node_index: usize, term: Term, round: u64) {
        if let Some(NodeRecord {
            confirmed_round, ..
        }) = self.records[node_index].in_term(term)
        {
            *confirmed_round = round.max(*confirmed_round);
        }
    }

    /// Checks `node_index` when it has become idle.
    ///
    /// # Errors
    /// Fails with V3 if a leader served a later request before an earlier one, or if a follower has
    /// not confirmed the latest round.
    pub(crate) fn check_idle(&mut self, node_index: usize, raft: &Raft) -> Verdict {
        let term = raft.hard_state().term;
        let is_follower = raft.role() == Role::Follower
            && raft.leader_to_ask().is_some()
            && raft.repairing().is_none();
        self.check_no_backlog(node_index, term, is_follower)
    }

    /// `is_follower` says that the node follows a known leader, and is not under repair.
    fn check_no_backlog(&mut self, node_index: usize, term: Term, is_follower: bool) -> Verdict {
        let record = &mut self.records[node_index];
        if record.term != term {
            return Ok(());
        }
        let highest_answered = std::mem::take(&mut record.highest_answered);
        let mut pending = record.pending.iter();
        let overtaken = pending
            .find(|(_, position)| position.is_some_and(|position| position < highest_answered));
        ensure(overtaken.is_none(), "V3", &[node_index], || {
            format!("n{node_index} serves later read-index requests before {overtaken:?}")
        })?;
        // Each received round is checked only once, hence the reset. A snapshot or the loss of the
        // leader can make a round obsolete, and the follower then never confirms it.
        let received_round = std::mem::take(&mut record.received_round);
        let confirmed_round = record.confirmed_round;
        let is_confirmed = !is_follower || confirmed_round >= received_round;
        ensure(is_confirmed, "V3", &[node_index], || {
            format!(
                "n{node_index} confirmed read round {confirmed_round} but has received round \
                 {received_round}"
            )
        })
    }
}

impl NodeRecord {
    /// The state for `term`, which is reset for a new term. Returns `None` for a past term.
    fn in_term(&mut self, term: Term) -> Option<&mut Self> {
        if self.term < term {
            *self = Self {
                term,
                ..Self::default()
            };
        }
        (self.term == term).then_some(self)
    }
}

fn track_responses(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    if !checks.keeps_counters {
        return Ok(());
    }
    let (node_index, term) = (sent.node_index, sent.message.term);
    if let MessageBody::AppendReply { round, .. } | MessageBody::HeartbeatReply { round, .. } =
        sent.message.body
    {
        checks
            .read_rounds
            .on_round_confirmed(node_index, term, round);
    }
    if let MessageBody::ReadIndexReply { .. } = sent.message.body {
        checks.read_rounds.on_response(node_index, term, sent.to);
    }
    Ok(())
}

fn no_read_is_starved(checks: &mut Checks, idle: &Idle<'_>) -> Verdict {
    if idle.replica.is_closed() {
        return Ok(());
    }
    checks
        .read_rounds
        .check_idle(idle.node_index, idle.replica.raft())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::id_of;

    const TERM: Term = Term(3);

    fn leader(requests: &[u64], responses: &[u64]) -> &'static str {
        let mut rounds = ReadRounds::new(1);
        for &from in requests {
            rounds.on_request(0, TERM, NodeId(from));
        }
        for &to in responses {
            rounds.on_response(0, TERM, NodeId(to));
        }
        id_of(&rounds.check_no_backlog(0, TERM, false))
    }

    #[test]
    fn v3_a_later_read_request_does_not_overtake_an_earlier_one() {
        assert_eq!(leader(&[1, 2], &[1]), "holds");
        assert_eq!(leader(&[1, 2], &[2, 1]), "holds", "both in one step");
        assert_eq!(leader(&[1, 2], &[2]), "V3");
        let result = leader(&[1, 2, 1], &[2]);
        assert_eq!(result, "holds", "a repeated request loses its position");
    }

    #[test]
    fn v3_an_idle_follower_has_confirmed_the_latest_round() {
        let mut rounds = ReadRounds::new(1);
        rounds.on_round_received(0, TERM, 7);
        rounds.on_round_confirmed(0, TERM, 6);
        assert_eq!(id_of(&rounds.check_no_backlog(0, TERM, true)), "V3");
        let result = rounds.check_no_backlog(0, TERM, true);
        assert_eq!(result, Ok(()), "the check resets the round");
        rounds.on_round_received(0, TERM, 7);
        rounds.on_round_confirmed(0, TERM, 7);
        assert_eq!(rounds.check_no_backlog(0, TERM, true), Ok(()));
        rounds.on_round_received(0, Term(4), 1);
        let result = rounds.check_no_backlog(0, TERM, true);
        assert_eq!(result, Ok(()), "the round is from another term");
    }
}

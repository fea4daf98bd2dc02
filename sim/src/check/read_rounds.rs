//! V3: read-index rounds starve no request, and followers confirm them without waiting for disk.

use std::collections::BTreeMap;

use quorate_core::raft::{MessageBody, Raft, Role};
use quorate_core::{NodeId, Term};

use super::rule::{Rest, Rules, Sent};
use super::{Checks, Verdict, ensure};

pub(super) const RULES: Rules = Rules {
    send: &[answers_are_noted],
    rest: &[no_read_is_forgotten],
    ..Rules::NONE
};

/// Tracks the read-index requests that leaders receive and the rounds that followers confirm.
#[derive(Clone, Debug)]
pub struct ReadRounds {
    records: Vec<NodeRecord>,
    /// The number of requests so far.
    count: u64,
}

#[derive(Clone, Debug, Default)]
struct NodeRecord {
    /// The term to which the other fields belong.
    term: Term,
    /// The arrival position of each peer's pending request. `None` if the peer sent another before
    /// getting a response, because the new request may replace the old one or queue behind it.
    asked: BTreeMap<NodeId, Option<u64>>,
    /// The highest position answered since the node was last idle.
    answered: u64,
    /// As a follower: the latest round received, and the latest confirmed.
    heard: u64,
    told: u64,
}

impl ReadRounds {
    /// Creates empty state for `node_count` nodes.
    #[must_use]
    pub fn new(node_count: usize) -> Self {
        Self {
            records: vec![NodeRecord::default(); node_count],
            count: 0,
        }
    }

    /// Records a restart of `node_index`.
    pub fn restarts(&mut self, node_index: usize) {
        self.records[node_index] = NodeRecord::default();
    }

    /// Records that `node_index`, the leader of `term`, received a read-index request from `from`.
    pub fn asks(&mut self, node_index: usize, term: Term, from: NodeId) {
        self.count += 1;
        if let Some(NodeRecord { asked, .. }) = self.records[node_index].of(term) {
            let is_first = !asked.contains_key(&from);
            asked.insert(from, is_first.then_some(self.count));
        }
    }

    /// Records that `node_index` responded to the read-index request of `to` in `term`.
    pub fn answers(&mut self, node_index: usize, term: Term, to: NodeId) {
        if let Some(NodeRecord {
            asked, answered, ..
        }) = self.records[node_index].of(term)
            && let Some(position) = asked.get(&to).copied().flatten()
        {
            asked.remove(&to);
            *answered = position.max(*answered);
        }
    }

    /// Records that `node_index` received `round` from the leader of `term`.
    pub fn hears(&mut self, node_index: usize, term: Term, round: u64) {
        if let Some(NodeRecord { heard, .. }) = self.records[node_index].of(term) {
            *heard = round.max(*heard);
        }
    }

    /// Records that `node_index` confirmed `round` to the leader of `term`.
    pub fn vouches(&mut self, node_index: usize, term: Term, round: u64) {
        if let Some(NodeRecord { told, .. }) = self.records[node_index].of(term) {
            *told = round.max(*told);
        }
    }

    /// Checks `node_index` when it has become idle.
    ///
    /// # Errors
    /// Fails with V3 if a leader served a later request before an earlier one, or if a follower has
    /// not confirmed the latest round.
    pub fn rests(&mut self, node_index: usize, raft: &Raft) -> Verdict {
        let term = raft.hard_state().term;
        let follows = raft.role() == Role::Follower
            && raft.leader_to_ask().is_some()
            && raft.repairing().is_none();
        self.owes_nothing(node_index, term, follows)
    }

    fn owes_nothing(&mut self, node_index: usize, term: Term, follows: bool) -> Verdict {
        let of = &mut self.records[node_index];
        if of.term != term {
            return Ok(());
        }
        let answered = std::mem::take(&mut of.answered);
        let mut asked = of.asked.iter();
        let overtaken =
            asked.find(|(_, position)| position.is_some_and(|position| position < answered));
        ensure(overtaken.is_none(), "V3", &[node_index], || {
            format!("n{node_index} serves later read-index requests before {overtaken:?}")
        })?;
        // Reset, since a snapshot or a lost leader can make an unconfirmed round obsolete.
        let (heard, told) = (std::mem::take(&mut of.heard), of.told);
        ensure(!follows || told >= heard, "V3", &[node_index], || {
            format!("n{node_index} confirmed read round {told} but has received round {heard}")
        })
    }
}

impl NodeRecord {
    /// The state for `term`, which is reset for a new term. Returns `None` for a past term.
    fn of(&mut self, term: Term) -> Option<&mut Self> {
        if self.term < term {
            *self = Self {
                term,
                ..Self::default()
            };
        }
        (self.term == term).then_some(self)
    }
}

fn answers_are_noted(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    if !checks.counts {
        return Ok(());
    }
    let (node_index, term) = (sent.node_index, sent.message.term);
    if let MessageBody::AppendReply { round, .. } | MessageBody::HeartbeatReply { round, .. } =
        sent.message.body
    {
        checks.questions.vouches(node_index, term, round);
    }
    if let MessageBody::ReadIndexReply { .. } = sent.message.body {
        checks.questions.answers(node_index, term, sent.to);
    }
    Ok(())
}

fn no_read_is_forgotten(checks: &mut Checks, rest: &Rest<'_>) -> Verdict {
    if rest.replica.is_closed() {
        return Ok(());
    }
    checks.questions.rests(rest.node_index, rest.replica.raft())
}

#[cfg(test)]
mod tests {
    use super::super::id_of;
    use super::*;

    const TERM: Term = Term(3);

    /// Checks a leader that received requests from `asked`, in order, and served `answered`.
    fn leader(asked: &[u64], answered: &[u64]) -> &'static str {
        let mut rounds = ReadRounds::new(1);
        for &from in asked {
            rounds.asks(0, TERM, NodeId(from));
        }
        for &to in answered {
            rounds.answers(0, TERM, NodeId(to));
        }
        id_of(&rounds.owes_nothing(0, TERM, false))
    }

    #[test]
    fn v3_a_later_read_request_hides_an_earlier_one() {
        assert_eq!(leader(&[1, 2], &[1]), "holds");
        assert_eq!(leader(&[1, 2], &[2, 1]), "holds", "together");
        assert_eq!(leader(&[1, 2], &[2]), "V3");
        assert_eq!(leader(&[1, 2, 1], &[2]), "holds", "it was asked again");
    }

    #[test]
    fn v3_a_round_that_waits_for_a_disk() {
        let mut rounds = ReadRounds::new(1);
        rounds.hears(0, TERM, 7);
        rounds.vouches(0, TERM, 6);
        assert_eq!(id_of(&rounds.owes_nothing(0, TERM, true)), "V3");
        assert_eq!(rounds.owes_nothing(0, TERM, true), Ok(()), "only then");
        rounds.hears(0, TERM, 7);
        rounds.vouches(0, TERM, 7);
        assert_eq!(rounds.owes_nothing(0, TERM, true), Ok(()));
        rounds.hears(0, Term(4), 1);
        assert_eq!(rounds.owes_nothing(0, TERM, true), Ok(()), "not its term");
    }
}

//! V3: read-index rounds starve no request, and followers confirm them without waiting for disk.

use std::collections::BTreeMap;

use quorate_core::raft::{MessageBody, Raft, Role};
use quorate_core::{NodeId, Term};

use super::rule::{Rest, Rules, Sent};
use super::{Checks, Verdict, ensure};

pub(super) const RULES: Rules = Rules {
    send: &[answers_are_noted],
    rest: &[no_question_is_forgotten],
    ..Rules::NONE
};

/// What each member was asked as a leader, and heard of as a follower.
#[derive(Clone, Debug)]
pub struct ReadRounds {
    seats: Vec<Seat>,
    /// So many questions were asked.
    count: u64,
}

#[derive(Clone, Debug, Default)]
struct Seat {
    /// All of it is of this term.
    term: Term,
    /// The place of each peer's question in the order of all. `None` where one came before the last
    /// was answered: it may take that one's place, or come after it.
    asked: BTreeMap<NodeId, Option<u64>>,
    /// The last place that was answered since it had nothing left to do.
    answered: u64,
    /// The newest round that it heard of as a follower, and the newest that it answered.
    heard: u64,
    told: u64,
}

impl ReadRounds {
    /// Nobody of `seats` has asked anything.
    #[must_use]
    pub fn new(seats: usize) -> Self {
        Self {
            seats: vec![Seat::default(); seats],
            count: 0,
        }
    }

    /// `seat` starts anew.
    pub fn restarts(&mut self, seat: usize) {
        self.seats[seat] = Seat::default();
    }

    /// `seat` leads in `term` and is asked something by `from`.
    pub fn asks(&mut self, seat: usize, term: Term, from: NodeId) {
        self.count += 1;
        if let Some(Seat { asked, .. }) = self.seats[seat].of(term) {
            let is_first = !asked.contains_key(&from);
            asked.insert(from, is_first.then_some(self.count));
        }
    }

    /// `seat` answers `to` in `term`.
    pub fn answers(&mut self, seat: usize, term: Term, to: NodeId) {
        if let Some(Seat {
            asked, answered, ..
        }) = self.seats[seat].of(term)
            && let Some(place) = asked.get(&to).copied().flatten()
        {
            asked.remove(&to);
            *answered = place.max(*answered);
        }
    }

    /// `seat` hears of a round of its leader in `term`.
    pub fn hears(&mut self, seat: usize, term: Term, round: u64) {
        if let Some(Seat { heard, .. }) = self.seats[seat].of(term) {
            *heard = round.max(*heard);
        }
    }

    /// `seat` answers its leader in `term`, through `round`.
    pub fn vouches(&mut self, seat: usize, term: Term, round: u64) {
        if let Some(Seat { told, .. }) = self.seats[seat].of(term) {
            *told = round.max(*told);
        }
    }

    /// `seat` has nothing left to do.
    ///
    /// # Errors
    /// V3: it leads, and somebody asked before another one that it has answered. Or it follows, and
    /// has not answered the newest round.
    pub fn rests(&mut self, seat: usize, raft: &Raft) -> Verdict {
        let term = raft.hard_state().term;
        let follows = raft.role() == Role::Follower
            && raft.leader_to_ask().is_some()
            && raft.repairing().is_none();
        self.owes_nothing(seat, term, follows)
    }

    fn owes_nothing(&mut self, seat: usize, term: Term, follows: bool) -> Verdict {
        let of = &mut self.seats[seat];
        if of.term != term {
            return Ok(());
        }
        let answered = std::mem::take(&mut of.answered);
        let mut asked = of.asked.iter();
        let overtaken = asked.find(|(_, place)| place.is_some_and(|place| place < answered));
        ensure(overtaken.is_none(), "V3", &[seat], || {
            format!("n{seat} serves later read-index requests before {overtaken:?}")
        })?;
        // What it owes may be of no use later: a snapshot came, or it looks for another leader.
        let (heard, told) = (std::mem::take(&mut of.heard), of.told);
        ensure(!follows || told >= heard, "V3", &[seat], || {
            format!("n{seat} confirmed read round {told} but has received round {heard}")
        })
    }
}

impl Seat {
    /// What there is of `term`: nothing yet, where it is a later one; `None` of one that is over.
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
    let (seat, term) = (sent.seat, sent.message.term);
    if let MessageBody::AppendReply { round, .. } | MessageBody::HeartbeatReply { round, .. } =
        sent.message.body
    {
        checks.questions.vouches(seat, term, round);
    }
    if let MessageBody::ReadIndexReply { .. } = sent.message.body {
        checks.questions.answers(seat, term, sent.to);
    }
    Ok(())
}

fn no_question_is_forgotten(checks: &mut Checks, rest: &Rest<'_>) -> Verdict {
    if rest.replica.is_closed() {
        return Ok(());
    }
    checks.questions.rests(rest.seat, rest.replica.raft())
}

#[cfg(test)]
mod tests {
    use super::super::id_of;
    use super::*;

    const TERM: Term = Term(3);

    /// A leader that was asked by these, in this order, and answers some of them.
    fn leader(asked: &[u64], answered: &[u64]) -> &'static str {
        let mut questions = ReadRounds::new(1);
        for &from in asked {
            questions.asks(0, TERM, NodeId(from));
        }
        for &to in answered {
            questions.answers(0, TERM, NodeId(to));
        }
        id_of(&questions.owes_nothing(0, TERM, false))
    }

    #[test]
    fn v3_a_question_is_forgotten_over_a_later_one() {
        assert_eq!(leader(&[1, 2], &[1]), "holds");
        assert_eq!(leader(&[1, 2], &[2, 1]), "holds", "together");
        assert_eq!(leader(&[1, 2], &[2]), "V3");
        assert_eq!(leader(&[1, 2, 1], &[2]), "holds", "it was asked again");
    }

    #[test]
    fn v3_a_round_that_waits_for_a_disk() {
        let mut questions = ReadRounds::new(1);
        questions.hears(0, TERM, 7);
        questions.vouches(0, TERM, 6);
        assert_eq!(id_of(&questions.owes_nothing(0, TERM, true)), "V3");
        assert_eq!(questions.owes_nothing(0, TERM, true), Ok(()), "only then");
        questions.hears(0, TERM, 7);
        questions.vouches(0, TERM, 7);
        assert_eq!(questions.owes_nothing(0, TERM, true), Ok(()));
        questions.hears(0, Term(4), 1);
        assert_eq!(
            questions.owes_nothing(0, TERM, true),
            Ok(()),
            "not its term"
        );
    }
}

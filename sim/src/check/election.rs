//! R1 to R3, R13, R16, R19, V2, M8: election safety, terms, votes and campaigns.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::membership::MembershipMessage;
use quorate_core::raft::{Message, MessageBody, Role};
use quorate_core::{HardState, Index, Instant, LogId, NodeId, Term};

use super::membership::is_quorum;
use super::rule::{Rules, Sent, Step};
use super::{Checks, Verdict, ensure};

pub(super) const RULES: Rules = Rules {
    step: &[terms_rise, votes_respect_logs, one_leads_a_term],
    send: &[votes_are_durable],
    ..Rules::NONE
};

/// The leaders and votes of the whole run, including those of crashed nodes.
#[derive(Clone, Debug)]
pub struct Election {
    leaders: BTreeMap<Term, usize>,
    votes: BTreeMap<(usize, Term), NodeId>,
    /// Per node: the highest term in which it voted or acknowledged entries.
    promised: Vec<Term>,
    /// Per node: the term it was last seen in.
    terms: Vec<Term>,
    /// Per node: the term of its latest pre-vote, and the peers that granted it.
    grants: Vec<(Term, BTreeSet<NodeId>)>,
    /// The last log entry of each candidate during its campaign.
    candidates: BTreeMap<(Term, NodeId), LogId>,
    /// Per node: the term and vote that R19 last saw.
    ballots: Vec<HardState>,
}

/// The state that a message from an older term must not change (R16).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Untouched {
    /// Term and vote.
    pub hard_state: HardState,
    /// The node's role.
    pub role: Role,
    /// The leader that it knows.
    pub leader: Option<NodeId>,
    /// Its last log entry.
    pub last: LogId,
    /// Its commit index.
    pub committed: Index,
    /// On a leader: each peer's match index.
    pub matched: BTreeMap<NodeId, Index>,
    /// The numbers of reads awaiting leadership confirmation and of pending client requests.
    pub pending: (usize, usize, usize),
    /// When its next timer is due.
    pub deadline: Option<Instant>,
}

/// The term that the receiver of `message` must adopt, or zero if none. Pre-votes carry a
/// hypothetical term, and a node with a live leader ignores vote requests (thesis §4.2.3, §9.6).
#[must_use]
pub const fn told(message: &Message) -> Term {
    match message.body {
        MessageBody::PreVote { .. }
        | MessageBody::PreVoteReply { granted: true }
        | MessageBody::Membership(_)
        | MessageBody::Vote { .. } => Term::ZERO,
        MessageBody::PreVoteReply { granted: false }
        | MessageBody::VoteReply { .. }
        | MessageBody::Append { .. }
        | MessageBody::AppendReply { .. }
        | MessageBody::TimeoutNow
        | MessageBody::Heartbeat { .. }
        | MessageBody::HeartbeatReply { .. }
        | MessageBody::Propose { .. }
        | MessageBody::ProposeRefused { .. }
        | MessageBody::ReadIndex { .. }
        | MessageBody::ReadIndexReply { .. } => message.term,
    }
}

impl Election {
    /// Creates an empty history for `node_count` nodes.
    #[must_use]
    pub fn new(node_count: usize) -> Self {
        Self {
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            candidates: BTreeMap::new(),
            ballots: vec![HardState::default(); node_count],
            promised: vec![Term::ZERO; node_count],
            terms: vec![Term::ZERO; node_count],
            grants: vec![(Term::ZERO, BTreeSet::new()); node_count],
        }
    }

    /// Records that `node_index` leads in `term`.
    ///
    /// # Errors
    /// Fails with R1 if the term already has another leader.
    pub fn leads(&mut self, node_index: usize, term: Term) -> Verdict {
        let leader = *self.leaders.entry(term).or_insert(node_index);
        ensure(leader == node_index, "R1", &[leader, node_index], || {
            format!("n{leader} and n{node_index} both lead in term {term}")
        })
    }

    /// The leader of `term`, if it had one.
    #[must_use]
    pub fn leader(&self, term: Term) -> Option<usize> {
        self.leaders.get(&term).copied()
    }

    /// Records that `node_index` sends a vote for `candidate`. A vote request counts as a vote for
    /// itself.
    ///
    /// # Errors
    /// Fails with R2 if it voted for another node in this term, or the vote is not durable.
    pub fn votes(
        &mut self,
        node_index: usize,
        term: Term,
        candidate: NodeId,
        durable: HardState,
    ) -> Verdict {
        let first = *self.votes.entry((node_index, term)).or_insert(candidate);
        ensure(first == candidate, "R2", &[node_index], || {
            format!("n{node_index} votes for {candidate} in term {term}, and voted for {first}")
        })?;
        let held = HardState {
            term,
            vote: Some(candidate),
        };
        // A later durable term is also safe: the node can never vote in this term again.
        ensure(
            durable == held || durable.term > term,
            "R2",
            &[node_index],
            || {
                format!(
                    "n{node_index} votes for {candidate} in term {term}; its disk holds {durable:?}"
                )
            },
        )
    }

    /// Records that `node_index` sends a vote or an acknowledgement of entries in `term`.
    ///
    /// # Errors
    /// Fails with R3 if the term is not durable yet.
    pub fn promises(&mut self, node_index: usize, term: Term, durable: Term) -> Verdict {
        self.promised[node_index] = self.promised[node_index].max(term);
        ensure(durable >= term, "R3", &[node_index], || {
            format!("n{node_index} sends a message in term {term}; its disk holds term {durable}")
        })
    }

    /// Records the current term of `node_index`.
    ///
    /// # Errors
    /// Fails with R3 if the term decreased.
    pub fn term(&mut self, node_index: usize, term: Term) -> Verdict {
        let before = std::mem::replace(&mut self.terms[node_index], term);
        ensure(term >= before, "R3", &[node_index], || {
            format!("n{node_index} goes back from term {before} to {term}")
        })
    }

    /// Records that `node_index` was restored from an older disk image (P8) and forgot its later
    /// terms.
    pub(super) fn rolls_back(&mut self, node_index: usize) {
        self.promised[node_index] = Term::ZERO;
    }

    /// Records that `node_index` restarts in `term`. It may only forget terms in which it neither
    /// voted nor acknowledged entries.
    ///
    /// # Errors
    /// Fails with R3 if it forgot any other term.
    pub fn restarted(&mut self, node_index: usize, term: Term) -> Verdict {
        self.terms[node_index] = term;
        let promised = self.promised[node_index];
        ensure(term >= promised, "R3", &[node_index], || {
            format!("n{node_index} sent a message in term {promised} but restarts in {term}")
        })
    }

    /// Checks a campaign by `node_index` in `term`. `stops_in` is the term in which its shutdown
    /// began.
    ///
    /// # Errors
    /// Fails with M8 if it starts a campaign while shutting down.
    pub fn campaigns(node_index: usize, term: Term, stops_in: Option<Term>) -> Verdict {
        ensure(
            stops_in.is_none_or(|at| term <= at),
            "M8",
            &[node_index],
            || format!("n{node_index} campaigns in term {term} while shutting down"),
        )
    }

    /// Records that `from` granted `node_index` a pre-vote for `term`.
    pub fn grants(&mut self, node_index: usize, term: Term, from: NodeId) {
        let (of, grants) = &mut self.grants[node_index];
        if *of < term {
            (*of, *grants) = (term, BTreeSet::new());
        }
        if *of == term {
            grants.insert(from);
        }
    }

    /// Checks a vote request by `node_index` in `term` that is not part of a leadership transfer.
    ///
    /// # Errors
    /// Fails with V2 if it has not won the pre-vote (thesis §9.6).
    pub fn asks(&self, node_index: usize, term: Term) -> Verdict {
        self.requests_votes_with(node_index, term, |grants| {
            grants.len() + 1 > self.terms.len() / 2
        })
    }

    /// As [`asks`](Self::asks), where `suffice` says whether these peers' pre-votes are enough.
    fn requests_votes_with(
        &self,
        node_index: usize,
        term: Term,
        suffice: impl Fn(&[NodeId]) -> bool,
    ) -> Verdict {
        let (of, grants) = &self.grants[node_index];
        let grants: Vec<_> = grants.iter().copied().filter(|_| *of == term).collect();
        let granted = grants.len();
        ensure(suffice(&grants), "V2", &[node_index], || {
            format!(
                "n{node_index} campaigns in term {term} with only {granted} pre-votes from peers"
            )
        })
    }

    /// Checks that `node_index` is in `term` after handling a message of term `told`.
    ///
    /// # Errors
    /// Fails with R3 if it did not adopt a later term (Raft §5.1).
    pub fn learns(node_index: usize, told: Term, term: Term) -> Verdict {
        ensure(told <= term, "R3", &[node_index], || {
            format!("n{node_index} received term {told} but stays in {term}")
        })
    }

    /// Checks that `node_index` ignored a message from an older term, or a vote request that
    /// arrived while it had a leader.
    ///
    /// # Errors
    /// Fails with R16 if its state changed.
    pub fn ignored(node_index: usize, before: &Untouched, after: &Untouched) -> Verdict {
        ensure(before == after, "R16", &[node_index], || {
            format!(
                "a message that n{node_index} must ignore changed it from {before:?} to {after:?}"
            )
        })
    }
}

fn terms_rise(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft) = (step.node_index, step.replica.raft());
    let term = raft.hard_state().term;
    checks.election.term(node_index, term)?;
    if raft.role() == Role::Candidate {
        Election::campaigns(node_index, term, checks.records[node_index].stops_in)?;
    }
    Ok(())
}

fn one_leads_a_term(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let Some(term) = step.elected() else {
        return Ok(());
    };
    let (node_index, raft) = (step.node_index, step.replica.raft());
    checks.election.leads(node_index, term)?;
    let voted = |voter| checks.election.votes.get(&(voter, term)) == Some(&raft.id());
    let voters: Vec<_> = (0..checks.ids.len())
        .filter(|&voter| voter == node_index || voted(voter))
        .collect();
    let configuration = raft.configuration();
    ensure(
        checks.is_quorum(configuration, &voters),
        "R13",
        &[node_index],
        || {
            format!(
                "n{node_index} wins term {term} with the votes of {voters:?} in {configuration:?}"
            )
        },
    )
}

/// R19: a vote goes only to a `candidate` whose log is at least as recent as the voter's `own`.
fn up_to_date(node_index: usize, own: LogId, candidate: Option<LogId>) -> Verdict {
    ensure(candidate >= Some(own), "R19", &[node_index], || {
        format!(
            "n{node_index}, whose log ends at {own}, votes for a log that ends at {candidate:?}"
        )
    })
}

/// Compares the actual logs, not the request, at the step in which the vote is cast.
fn votes_respect_logs(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft, election) = (step.node_index, step.replica.raft(), &mut checks.election);
    let ballot = raft.hard_state();
    if !checks.counts || std::mem::replace(&mut election.ballots[node_index], ballot) == ballot {
        return Ok(());
    }
    match ballot.vote.filter(|_| !checks.records[node_index].loaded) {
        Some(id) if id == raft.id() => {
            election.candidates.insert((ballot.term, id), raft.last());
            Ok(())
        }
        Some(id) => {
            let candidate = election.candidates.get(&(ballot.term, id));
            up_to_date(node_index, raft.last(), candidate.copied())
        }
        None => Ok(()),
    }
}

fn votes_are_durable(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    let (node_index, term, body) = (sent.node_index, sent.message.term, &sent.message.body);
    if let MessageBody::PreVote { .. }
    | MessageBody::PreVoteReply { .. }
    | MessageBody::Membership(
        MembershipMessage::Query | MembershipMessage::Removed | MembershipMessage::Reminder(_),
    ) = body
    {
        // These do not carry the sender's current term, and promise nothing.
        return Ok(());
    }
    let (election, durable) = (
        &mut checks.election,
        checks.durability.image(node_index).hard_state(),
    );
    if let MessageBody::Vote { transfer, .. } = body {
        // A request may leave after its sender has found a leader and a new configuration.
        let raft = sent.replica.raft();
        if checks.counts && !transfer && raft.role() == Role::Candidate {
            election.requests_votes_with(node_index, term, |grants| {
                is_quorum(raft.configuration(), |id| {
                    id == raft.id() || grants.contains(&id)
                })
            })?;
        }
        election.votes(node_index, term, sent.replica.raft().id(), durable)?;
    }
    if let MessageBody::VoteReply { granted: true } = body {
        election.votes(node_index, term, sent.to, durable)?;
    }
    election.promises(node_index, term, durable.term)
}

#[cfg(test)]
mod tests {
    use super::super::id_of;
    use super::*;

    const fn held(term: u64, vote: u64) -> HardState {
        HardState {
            term: Term(term),
            vote: Some(NodeId(vote)),
        }
    }

    #[test]
    fn r19_a_vote_for_an_outdated_log() {
        let id = |term, index| LogId {
            term: Term(term),
            index: Index(index),
        };
        assert_eq!(up_to_date(0, id(2, 5), Some(id(2, 5))), Ok(()));
        assert_eq!(up_to_date(0, id(2, 5), Some(id(3, 1))), Ok(()));
        for candidate in [Some(id(2, 4)), Some(id(1, 9)), None] {
            assert_eq!(id_of(&up_to_date(0, id(2, 5), candidate)), "R19");
        }
    }

    #[test]
    fn r1_two_leaders_in_a_term() {
        let mut election = Election::new(3);
        assert_eq!(election.leads(0, Term(1)), Ok(()));
        assert_eq!(election.leads(0, Term(1)), Ok(()));
        assert_eq!(election.leads(1, Term(2)), Ok(()));
        assert_eq!(id_of(&election.leads(1, Term(1))), "R1");
    }

    #[test]
    fn r2_two_votes_or_one_that_no_disk_holds() {
        let mut election = Election::new(2);
        assert_eq!(election.votes(0, Term(3), NodeId(7), held(3, 7)), Ok(()));
        assert_eq!(election.votes(0, Term(3), NodeId(7), held(4, 8)), Ok(()));
        assert_eq!(
            id_of(&election.votes(0, Term(3), NodeId(8), held(3, 8))),
            "R2"
        );
        assert_eq!(
            id_of(&election.votes(1, Term(3), NodeId(8), held(2, 8))),
            "R2"
        );
    }

    #[test]
    fn r3_terms_that_fall() {
        let mut election = Election::new(1);
        assert_eq!(election.term(0, Term(4)), Ok(()));
        assert_eq!(election.promises(0, Term(3), Term(3)), Ok(()));
        assert_eq!(election.restarted(0, Term(3)), Ok(()));
        assert_eq!(id_of(&election.restarted(0, Term(2))), "R3");
        assert_eq!(id_of(&election.promises(0, Term(5), Term(4))), "R3");
        assert_eq!(election.term(0, Term(5)), Ok(()));
        assert_eq!(id_of(&election.term(0, Term(4))), "R3");
    }

    #[test]
    fn m8_a_candidate_that_leaves() {
        assert_eq!(Election::campaigns(0, Term(4), None), Ok(()));
        assert_eq!(Election::campaigns(0, Term(4), Some(Term(4))), Ok(()));
        assert_eq!(id_of(&Election::campaigns(0, Term(5), Some(Term(4)))), "M8");
    }

    #[test]
    fn v2_needless_vote_requests() {
        let mut election = Election::new(4);
        election.grants(0, Term(4), NodeId(7));
        election.grants(0, Term(4), NodeId(7));
        assert_eq!(id_of(&election.asks(0, Term(4))), "V2");
        election.grants(0, Term(4), NodeId(8));
        assert_eq!(election.asks(0, Term(4)), Ok(()));
        assert_eq!(id_of(&election.asks(0, Term(5))), "V2");
        assert_eq!(Election::new(1).asks(0, Term(1)), Ok(()));
    }

    #[test]
    fn r3_a_later_term_that_is_ignored() {
        assert_eq!(Election::learns(0, Term(3), Term(4)), Ok(()));
        assert_eq!(Election::learns(0, Term(4), Term(4)), Ok(()));
        assert_eq!(id_of(&Election::learns(0, Term(5), Term(4))), "R3");
    }

    #[test]
    fn r16_a_stale_message_that_changes_something() {
        let before = Untouched {
            hard_state: held(3, 1),
            role: Role::Follower,
            leader: None,
            last: LogId::ZERO,
            committed: Index(4),
            matched: BTreeMap::new(),
            pending: (0, 0, 0),
            deadline: Some(Instant(9)),
        };
        assert_eq!(Election::ignored(0, &before, &before), Ok(()));
        let mut after = before.clone();
        after.deadline = Some(Instant(10));
        assert_eq!(id_of(&Election::ignored(0, &before, &after)), "R16");
    }
}

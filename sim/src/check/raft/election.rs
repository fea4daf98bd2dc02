//! Checks elections: one leader per term (R1, R13), durable votes and terms (R2, R3), votes only
//! for up-to-date logs (R19), no effect of stale messages (R16), and when a node may campaign (V2,
//! M8).

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::membership::MembershipMessage;
use quorate_core::raft::{Message, MessageBody, Role};
use quorate_core::{HardState, Index, Instant, LogId, NodeId, Term};

use crate::check::hooks::rule::{Rules, Sent, Step};
use crate::check::raft::membership::is_quorum;
use crate::check::{Checks, Verdict, ensure};

pub(in crate::check) const RULES: Rules = Rules {
    step: &[
        terms_never_decrease,
        votes_go_to_recent_logs,
        each_term_has_one_leader,
    ],
    send: &[votes_are_durable],
    ..Rules::NONE
};

/// The leaders and votes of the whole run, including those of crashed nodes.
#[derive(Clone, Debug)]
pub(crate) struct Election {
    leaders: BTreeMap<Term, usize>,
    votes: BTreeMap<(usize, Term), NodeId>,
    /// Per node: the highest term in which it voted or acknowledged entries.
    persisted_terms: Vec<Term>,
    terms: Vec<Term>,
    /// Per node: the term of its latest pre-vote, and the peers that granted it.
    pre_votes: Vec<(Term, BTreeSet<NodeId>)>,
    candidates: BTreeMap<(Term, NodeId), LogId>,
    /// Per node: its term and vote at the previous step.
    hard_states: Vec<HardState>,
}

/// The state that a message from an older term must not change (R16).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObservedState {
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
    /// The numbers of reads that await confirmation of leadership, of pending client writes, and
    /// of pending client reads.
    pub pending: (usize, usize, usize),
    /// When its next timer is due.
    pub deadline: Option<Instant>,
}

/// The term that the receiver of `message` must adopt, or zero if none. Pre-votes carry a
/// hypothetical term, and a node with a live leader ignores vote requests (thesis §4.2.3, §9.6).
#[must_use]
pub(crate) const fn term_to_adopt(message: &Message) -> Term {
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
    pub(crate) fn new(node_count: usize) -> Self {
        Self {
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            candidates: BTreeMap::new(),
            hard_states: vec![HardState::default(); node_count],
            persisted_terms: vec![Term::ZERO; node_count],
            terms: vec![Term::ZERO; node_count],
            pre_votes: vec![(Term::ZERO, BTreeSet::new()); node_count],
        }
    }

    /// Records that `node_index` leads in `term`, which must have no other leader (R1).
    pub(crate) fn on_elected(&mut self, node_index: usize, term: Term) -> Verdict {
        let leader = *self.leaders.entry(term).or_insert(node_index);
        ensure(leader == node_index, "R1", &[leader, node_index], || {
            format!("n{leader} and n{node_index} both lead in term {term}")
        })
    }

    /// The leader of `term`, if it had one.
    #[must_use]
    pub(crate) fn leader(&self, term: Term) -> Option<usize> {
        self.leaders.get(&term).copied()
    }

    /// Records that `node_index` sends a vote for `candidate`, which must be durable and its only
    /// one in this term (R2). A vote request counts as a vote for itself.
    pub(crate) fn on_vote(
        &mut self,
        node_index: usize,
        term: Term,
        candidate: NodeId,
        durable: HardState,
    ) -> Verdict {
        let first = *self.votes.entry((node_index, term)).or_insert(candidate);
        ensure(first == candidate, "R2", &[node_index], || {
            format!("n{node_index} votes for {candidate} in term {term} after voting for {first}")
        })?;
        let expected = HardState {
            term,
            vote: Some(candidate),
        };
        // A later durable term is also safe: the node can never vote in this term again.
        let is_durable = durable == expected || durable.term > term;
        ensure(is_durable, "R2", &[node_index], || {
            format!("n{node_index} votes for {candidate} in term {term}; its disk has {durable:?}")
        })
    }

    /// Records that `node_index` votes or acknowledges in `term`, which must be durable (R3).
    pub(crate) fn on_term_sent(&mut self, node_index: usize, term: Term, durable: Term) -> Verdict {
        self.persisted_terms[node_index] = self.persisted_terms[node_index].max(term);
        ensure(durable >= term, "R3", &[node_index], || {
            format!("n{node_index} sends a message in term {term}; its disk holds term {durable}")
        })
    }

    /// Records the current term of `node_index`, which must not decrease (R3).
    pub(crate) fn observe_term(&mut self, node_index: usize, term: Term) -> Verdict {
        let before = std::mem::replace(&mut self.terms[node_index], term);
        ensure(term >= before, "R3", &[node_index], || {
            format!("the term of n{node_index} decreases from {before} to {term}")
        })
    }

    /// A node that was restored from an older disk (P8) forgets its later terms.
    pub(in crate::check) fn on_disk_rollback(&mut self, node_index: usize) {
        self.persisted_terms[node_index] = Term::ZERO;
    }

    /// Records that `node_index` restarts in `term`. It may only forget terms in which it neither
    /// voted nor acknowledged entries (R3).
    pub(crate) fn on_restart(&mut self, node_index: usize, term: Term) -> Verdict {
        self.terms[node_index] = term;
        let sent_term = self.persisted_terms[node_index];
        ensure(term >= sent_term, "R3", &[node_index], || {
            format!("n{node_index} sent a message in term {sent_term} but restarts in {term}")
        })
    }

    /// M8: `node_index` campaigns in no `term` after `shutdown_term`, when its shutdown began.
    pub(crate) fn check_campaign(
        node_index: usize,
        term: Term,
        shutdown_term: Option<Term>,
    ) -> Verdict {
        let may_campaign = shutdown_term.is_none_or(|last| term <= last);
        ensure(may_campaign, "M8", &[node_index], || {
            format!("n{node_index} campaigns in term {term} while shutting down")
        })
    }

    /// Records that `from` granted `node_index` a pre-vote for `term`.
    pub(crate) fn on_pre_vote_granted(&mut self, node_index: usize, term: Term, from: NodeId) {
        let (pre_vote_term, grants) = &mut self.pre_votes[node_index];
        if *pre_vote_term < term {
            (*pre_vote_term, *grants) = (term, BTreeSet::new());
        }
        if *pre_vote_term == term {
            grants.insert(from);
        }
    }

    /// V2: `node_index` requests votes in `term` only after it has won the pre-vote (thesis §9.6).
    /// Not for leadership transfers.
    fn check_vote_request(
        &self,
        node_index: usize,
        term: Term,
        is_enough: impl Fn(&[NodeId]) -> bool,
    ) -> Verdict {
        let (pre_vote_term, grants) = &self.pre_votes[node_index];
        let grants: Vec<_> = grants
            .iter()
            .copied()
            .filter(|_| *pre_vote_term == term)
            .collect();
        let granted = grants.len();
        ensure(is_enough(&grants), "V2", &[node_index], || {
            format!(
                "n{node_index} campaigns in term {term} with only {granted} pre-votes from peers"
            )
        })
    }

    /// R3: the `term` of `node_index` is at least that of any message it has handled (Raft §5.1).
    pub(crate) fn check_term_adopted(node_index: usize, message_term: Term, term: Term) -> Verdict {
        ensure(message_term <= term, "R3", &[node_index], || {
            format!("n{node_index} received term {message_term} but stays in {term}")
        })
    }

    /// R16: the state of `node_index` is unchanged by a message from an older term, or by a vote
    /// request that arrived while it had a leader.
    pub(crate) fn check_ignored(
        node_index: usize,
        before: &ObservedState,
        after: &ObservedState,
    ) -> Verdict {
        ensure(before == after, "R16", &[node_index], || {
            format!(
                "a message that n{node_index} must ignore changed it from {before:?} to {after:?}"
            )
        })
    }
}

fn terms_never_decrease(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft) = (step.node_index, step.replica.raft());
    let term = raft.hard_state().term;
    checks.election.observe_term(node_index, term)?;
    if raft.role() == Role::Candidate {
        Election::check_campaign(node_index, term, checks.records[node_index].shutdown_term)?;
    }
    Ok(())
}

fn each_term_has_one_leader(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let Some(term) = step.elected_term() else {
        return Ok(());
    };
    let (node_index, raft) = (step.node_index, step.replica.raft());
    checks.election.on_elected(node_index, term)?;
    let voted = |voter| checks.election.votes.get(&(voter, term)) == Some(&raft.id());
    let voters: Vec<_> = (0..checks.ids.len())
        .filter(|&voter| voter == node_index || voted(voter))
        .collect();
    let configuration = raft.configuration();
    let has_quorum = checks.is_quorum(configuration, &voters);
    ensure(has_quorum, "R13", &[node_index], || {
        format!("n{node_index} wins term {term}, but {voters:?} are no quorum of {configuration:?}")
    })
}

fn check_up_to_date(node_index: usize, own: LogId, candidate: Option<LogId>) -> Verdict {
    ensure(candidate >= Some(own), "R19", &[node_index], || {
        format!(
            "n{node_index}, whose log ends at {own}, votes for a log that ends at {candidate:?}"
        )
    })
}

/// R19, as a vote is cast. It uses the candidate's actual log, not what its request claims.
fn votes_go_to_recent_logs(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft, election) = (step.node_index, step.replica.raft(), &mut checks.election);
    let hard_state = raft.hard_state();
    if !checks.keeps_counters {
        return Ok(());
    }
    let before = std::mem::replace(&mut election.hard_states[node_index], hard_state);
    // A vote that was loaded from disk was cast by an earlier process.
    if before == hard_state || checks.records[node_index].just_loaded {
        return Ok(());
    }
    match hard_state.vote {
        Some(id) if id == raft.id() => {
            election
                .candidates
                .insert((hard_state.term, id), raft.last());
            Ok(())
        }
        Some(id) => {
            let candidate = election.candidates.get(&(hard_state.term, id));
            check_up_to_date(node_index, raft.last(), candidate.copied())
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
    let election = &mut checks.election;
    let durable = checks.durability.image(node_index).hard_state();
    if let MessageBody::Vote { transfer, .. } = body {
        // A vote request may leave after its sender has found a leader and a new configuration.
        let raft = sent.replica.raft();
        if checks.keeps_counters && !transfer && raft.role() == Role::Candidate {
            election.check_vote_request(node_index, term, |grants| {
                is_quorum(raft.configuration(), |id| {
                    id == raft.id() || grants.contains(&id)
                })
            })?;
        }
        election.on_vote(node_index, term, sent.replica.raft().id(), durable)?;
    }
    if let MessageBody::VoteReply { granted: true } = body {
        election.on_vote(node_index, term, sent.to, durable)?;
    }
    election.on_term_sent(node_index, term, durable.term)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::{id_of, log_id};

    const fn hard_state(term: u64, vote: u64) -> HardState {
        HardState {
            term: Term(term),
            vote: Some(NodeId(vote)),
        }
    }

    #[test]
    fn r19_a_candidate_with_an_outdated_log_gets_no_vote() {
        let id = log_id;
        assert_eq!(check_up_to_date(0, id(2, 5), Some(id(2, 5))), Ok(()));
        assert_eq!(check_up_to_date(0, id(2, 5), Some(id(3, 1))), Ok(()));
        for candidate in [Some(id(2, 4)), Some(id(1, 9)), None] {
            assert_eq!(id_of(&check_up_to_date(0, id(2, 5), candidate)), "R19");
        }
    }

    #[test]
    fn r1_a_term_has_one_leader() {
        let mut election = Election::new(3);
        assert_eq!(election.on_elected(0, Term(1)), Ok(()));
        assert_eq!(election.on_elected(0, Term(1)), Ok(()));
        assert_eq!(election.on_elected(1, Term(2)), Ok(()));
        assert_eq!(id_of(&election.on_elected(1, Term(1))), "R1");
    }

    #[test]
    fn r2_a_node_votes_once_per_term_and_persists_the_vote() {
        let mut election = Election::new(2);
        let result = election.on_vote(0, Term(3), NodeId(7), hard_state(3, 7));
        assert_eq!(result, Ok(()));
        let result = election.on_vote(0, Term(3), NodeId(7), hard_state(4, 8));
        assert_eq!(result, Ok(()));
        let result = election.on_vote(0, Term(3), NodeId(8), hard_state(3, 8));
        assert_eq!(id_of(&result), "R2");
        let result = election.on_vote(1, Term(3), NodeId(8), hard_state(2, 8));
        assert_eq!(id_of(&result), "R2");
    }

    #[test]
    fn r3_terms_are_persisted_and_never_decrease() {
        let mut election = Election::new(1);
        assert_eq!(election.observe_term(0, Term(4)), Ok(()));
        assert_eq!(election.on_term_sent(0, Term(3), Term(3)), Ok(()));
        assert_eq!(election.on_restart(0, Term(3)), Ok(()));
        assert_eq!(id_of(&election.on_restart(0, Term(2))), "R3");
        assert_eq!(id_of(&election.on_term_sent(0, Term(5), Term(4))), "R3");
        assert_eq!(election.observe_term(0, Term(5)), Ok(()));
        assert_eq!(id_of(&election.observe_term(0, Term(4))), "R3");
    }

    #[test]
    fn m8_a_stopping_node_starts_no_campaign() {
        assert_eq!(Election::check_campaign(0, Term(4), None), Ok(()));
        assert_eq!(Election::check_campaign(0, Term(4), Some(Term(4))), Ok(()));
        let result = Election::check_campaign(0, Term(5), Some(Term(4)));
        assert_eq!(id_of(&result), "M8");
    }

    #[test]
    fn v2_a_campaign_needs_a_quorum_of_pre_votes() {
        let mut election = Election::new(4);
        // With its own vote, that is three of four.
        let is_enough = |grants: &[NodeId]| grants.len() >= 2;
        election.on_pre_vote_granted(0, Term(4), NodeId(7));
        election.on_pre_vote_granted(0, Term(4), NodeId(7));
        assert_eq!(
            id_of(&election.check_vote_request(0, Term(4), is_enough)),
            "V2"
        );
        election.on_pre_vote_granted(0, Term(4), NodeId(8));
        assert_eq!(election.check_vote_request(0, Term(4), is_enough), Ok(()));
        assert_eq!(
            id_of(&election.check_vote_request(0, Term(5), is_enough)),
            "V2"
        );
        assert_eq!(
            Election::new(1).check_vote_request(0, Term(1), |_| true),
            Ok(())
        );
    }

    #[test]
    fn r3_a_later_term_is_adopted() {
        assert_eq!(Election::check_term_adopted(0, Term(3), Term(4)), Ok(()));
        assert_eq!(Election::check_term_adopted(0, Term(4), Term(4)), Ok(()));
        let result = Election::check_term_adopted(0, Term(5), Term(4));
        assert_eq!(id_of(&result), "R3");
    }

    #[test]
    fn r16_a_stale_message_changes_nothing() {
        let before = ObservedState {
            hard_state: hard_state(3, 1),
            role: Role::Follower,
            leader: None,
            last: LogId::ZERO,
            committed: Index(4),
            matched: BTreeMap::new(),
            pending: (0, 0, 0),
            deadline: Some(Instant(9)),
        };
        assert_eq!(Election::check_ignored(0, &before, &before), Ok(()));
        let mut after = before.clone();
        after.deadline = Some(Instant(10));
        assert_eq!(id_of(&Election::check_ignored(0, &before, &after)), "R16");
    }
}

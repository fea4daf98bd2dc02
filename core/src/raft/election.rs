//! Leader election: pre-vote, vote, check-quorum (Raft §5.2, §5.4.1; thesis §4.2.3, §6.2, §9.6).

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::mem;

use crate::ids::{Index, LogId, NodeId, Term};
use crate::protocol::{HardState, PeerFault};
use crate::raft::progress::Progress;
use crate::raft::quorum::{self, VoteResult};
use crate::raft::read::Reads;
use crate::raft::role::{Following, Leadership, RoleState, Tally};
use crate::raft::timers::Timer;
use crate::raft::{MessageBody, Payload, Raft, RaftOutput};
use crate::time::{Duration, Instant};

impl Raft {
    pub(super) fn on_election_timeout(&mut self, now: Instant) {
        assert!(!self.is_leader(), "a leader has no election timeout");
        self.arm_election(now);
        if self.is_promotable() {
            self.repeat_if_hurrying(now);
            self.pre_campaign(now);
        } else {
            self.become_follower(now, self.hard_state.term);
        }
    }

    /// Starts a pre-vote (thesis §9.6), so that a member that cannot win does not disrupt the
    /// cluster by raising the term.
    pub(super) fn pre_campaign(&mut self, now: Instant) {
        assert!(self.is_promotable(), "{} may not campaign", self.id);
        let mut tally = Tally::default();
        tally.record(self.id, true);
        self.role = RoleState::PreCandidate(tally);
        let last = self.log.last();
        self.request_votes(self.hard_state.term.next(), &MessageBody::PreVote { last });
        self.count_pre_votes(now);
    }

    /// Tells `from` whether it would get this member's vote in `term`. This is not binding, and
    /// changes nothing on disk.
    pub(super) fn on_pre_vote(&mut self, now: Instant, from: NodeId, term: Term, last: LogId) {
        if term > self.hard_state.term && self.has_active_leader(now) {
            return;
        }
        let granted = term > self.hard_state.term && self.would_vote(last);
        if granted {
            self.yield_if_hurrying(now, from, last);
        }
        // A refusal carries this member's term, so that a peer with an older term catches up.
        let term = if granted { term } else { self.hard_state.term };
        self.send_when_durable(from, term, MessageBody::PreVoteReply { granted });
    }

    pub(super) fn on_pre_vote_granted(&mut self, now: Instant, from: NodeId, term: Term) {
        let is_requested = term == self.hard_state.term.next();
        if let (RoleState::PreCandidate(tally), true) = (&mut self.role, is_requested) {
            tally.record(from, true);
            self.count_pre_votes(now);
        }
    }

    pub(super) fn on_pre_vote_refused(&mut self, now: Instant, from: NodeId) {
        if let RoleState::PreCandidate(tally) = &mut self.role {
            tally.record(from, false);
            self.count_pre_votes(now);
        }
    }

    /// Starts an election in a new term (Raft §5.2). The requests are sent, and this member's own
    /// vote counts, only once the term and vote are durable.
    pub(super) fn campaign(&mut self, now: Instant, transfer: bool) {
        assert!(self.is_promotable(), "{} may not campaign", self.id);
        assert!(!self.is_leader(), "a leader does not campaign");
        self.enter_term(HardState {
            term: self.hard_state.term.next(),
            vote: Some(self.id),
        });
        self.role = RoleState::Candidate(Tally::default());
        let last = self.log.last();
        self.request_votes(self.hard_state.term, &MessageBody::Vote { last, transfer });
        self.arm_election(now);
    }

    pub(super) fn on_vote(
        &mut self,
        now: Instant,
        from: NodeId,
        term: Term,
        last: LogId,
        transfer: bool,
    ) {
        // Thesis §4.2.3: while a leader is active, a candidate must be partitioned or removed. Its
        // term must not depose the leader, unless the leader requested this election.
        if term > self.hard_state.term && !transfer && self.has_active_leader(now) {
            return;
        }
        let granted =
            self.observe_term(now, term) && self.may_vote_for(from) && self.would_vote(last);
        if granted && self.hard_state.vote.is_none() {
            self.hard_state.vote = Some(from);
            self.role = RoleState::Follower(None);
            self.arm_election(now);
        }
        self.send_when_durable(
            from,
            self.hard_state.term,
            MessageBody::VoteReply { granted },
        );
    }

    pub(super) fn on_vote_reply(&mut self, now: Instant, from: NodeId, granted: bool) {
        if !matches!(self.role, RoleState::Candidate(_)) {
            return;
        }
        // Vote requests are only sent once the term and vote are durable.
        if !self.durability.has_synced(self.hard_state) {
            if granted {
                let what = "a vote that was never asked for";
                self.fault(from, PeerFault::Malformed { what });
            }
            // A refusal may be the reply to a request from an earlier term.
            return;
        }
        if let RoleState::Candidate(tally) = &mut self.role {
            tally.record(from, granted);
            self.count_votes(now);
        }
    }

    pub(super) fn on_own_vote_persisted(&mut self, now: Instant) {
        assert_eq!(
            self.hard_state.vote,
            Some(self.id),
            "a candidate votes for itself"
        );
        let id = self.id;
        self.on_vote_reply(now, id, true);
    }

    /// Steps down if no quorum has responded for an election timeout (thesis §6.2), so that clients
    /// look for another leader.
    pub(super) fn on_check_quorum(&mut self, now: Instant) {
        let last_contact = self.quorum_responded(now);
        let last_contact = last_contact.expect("only a leader checks its quorum");
        if now.since(last_contact) >= self.config.election_timeout {
            self.become_follower(now, self.hard_state.term);
        } else {
            self.timers.set(
                Timer::CheckQuorum,
                last_contact + self.config.election_timeout,
            );
        }
    }

    /// The latest time since which a quorum has responded, or `None` if this member is not leader.
    pub(super) fn quorum_responded(&self, now: Instant) -> Option<Instant> {
        let RoleState::Leader(leadership) = &self.role else {
            return None;
        };
        let last_contact = |node| {
            if node == self.id {
                return now;
            }
            let progress = leadership.progress.get(&node);
            // An untracked peer counts as never heard from: the default is the earliest time.
            progress.map_or(Instant::default(), Progress::last_contact)
        };
        Some(quorum::reached(
            self.configurations.in_force(),
            last_contact,
        ))
    }

    /// Becomes a follower without a known leader, in the current term or a later one.
    pub(super) fn become_follower(&mut self, now: Instant, term: Term) {
        assert!(term >= self.hard_state.term, "the term falls to {term}");
        if term > self.hard_state.term {
            // The candidate can win without this member's vote. A hurried campaign would depose it.
            if self.is_hurrying(now) {
                self.wait_for_candidate(now);
            }
            self.enter_term(HardState { term, vote: None });
        }
        self.last_contact = self.quorum_responded(now).or(self.last_contact);
        if let RoleState::Leader(leadership) =
            mem::replace(&mut self.role, RoleState::Follower(None))
        {
            self.timers.clear(Timer::CheckQuorum);
            self.timers.clear(Timer::Heartbeat);
            self.timers.clear(Timer::Transfer);
            self.arm_election(now);
            for request in leadership.reads.into_requests() {
                self.outputs.push_back(RaftOutput::ReadLost { request });
            }
            self.leadership_lost_at = Some(self.committed);
        }
    }

    /// Follows `leader`, which has just sent a message in this term.
    ///
    /// # Errors
    /// `TwoLeaders` if this term already has a different leader.
    pub(super) fn follow(&mut self, now: Instant, leader: NodeId) -> Result<(), PeerFault> {
        match &mut self.role {
            RoleState::Follower(Some(following)) if following.leader == leader => {
                following.last_contact = now;
            }
            RoleState::Follower(Some(_)) | RoleState::Leader(_) => {
                // Raft §5.2, Election Safety.
                return Err(PeerFault::TwoLeaders {
                    term: self.hard_state.term,
                });
            }
            RoleState::Follower(None) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                let persisted = self.durability.persisted();
                let following = Following::new(leader, now, self.committed, persisted);
                self.role = RoleState::Follower(Some(following));
                self.clear_hint();
            }
        }
        self.last_contact = Some(now);
        self.arm_election(now);
        Ok(())
    }

    /// Sets the election timer to a random time between one and two election timeouts (Raft §5.2).
    pub(super) fn arm_election(&mut self, now: Instant) {
        let least = self.config.election_timeout;
        let span = u64::try_from(least.as_nanos()).unwrap_or(u64::MAX);
        let extra = Duration::from_nanos(self.rng.below(span));
        self.timers.set(Timer::Election, now + least + extra);
    }

    /// Whether this member may campaign: it is a voter, has not lost synced entries, and is not
    /// shutting down.
    ///
    /// A voter whose removal is uncommitted campaigns too, without counting its own vote. It may
    /// be the only holder of that entry, and then no other member can win (thesis §4.2.2).
    pub(crate) fn is_promotable(&self) -> bool {
        let configurations = &self.configurations;
        let is_needed = configurations.in_force().is_voter(self.id)
            || configurations.changed() > self.committed
                && configurations.previous().is_voter(self.id);
        is_needed && self.held.is_none() && !self.stopping
    }

    pub(super) fn is_quorum_alone(&self) -> bool {
        let mut own = Tally::default();
        own.record(self.id, true);
        own.result(self.configurations.in_force()) == VoteResult::Won
    }

    /// Whether this member believes that a leader is active, and so ignores campaigns (thesis
    /// §4.2.3).
    fn has_active_leader(&self, now: Instant) -> bool {
        match &self.role {
            RoleState::Follower(Some(following)) => {
                now.since(following.last_contact) < self.config.election_timeout
            }
            RoleState::Follower(None) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                false
            }
            // Check-quorum makes a leader that has lost its quorum step down.
            RoleState::Leader(_) => true,
        }
    }

    /// Raft §5.2: vote at most once per term, and not if the term already has a known leader.
    fn may_vote_for(&self, candidate: NodeId) -> bool {
        match self.hard_state.vote {
            Some(vote) => vote == candidate,
            None => self.leader().is_none(),
        }
    }

    /// Raft §5.4.1: vote only for a candidate whose log is at least as up to date. A member under
    /// repair has lost entries that it acknowledged, so the comparison would be unsafe. A member
    /// that was restored from an old copy may have lost entries without knowing. The candidate must
    /// therefore also have the last entry that peers have reported as committed.
    fn would_vote(&self, last: LogId) -> bool {
        last >= self.log.last().max(self.committed_by_peers) && self.held.is_none()
    }

    fn count_pre_votes(&mut self, now: Instant) {
        let RoleState::PreCandidate(tally) = &self.role else {
            unreachable!("pre-votes are counted for a pre-candidate");
        };
        match tally.result(self.configurations.in_force()) {
            VoteResult::Pending => {}
            VoteResult::Won if self.is_promotable() && self.would_vote(self.log.last()) => {
                let is_transfer = false;
                self.campaign(now, is_transfer);
            }
            // A win is discarded if this member may no longer campaign, as during shutdown.
            VoteResult::Won | VoteResult::Lost => {
                self.become_follower(now, self.hard_state.term);
            }
        }
    }

    fn count_votes(&mut self, now: Instant) {
        let RoleState::Candidate(tally) = &self.role else {
            unreachable!("votes are counted for a candidate");
        };
        match tally.result(self.configurations.in_force()) {
            VoteResult::Pending => {}
            VoteResult::Won => {
                let tally = tally.clone();
                self.become_leader(now, &tally);
            }
            VoteResult::Lost => self.become_follower(now, self.hard_state.term),
        }
    }

    /// Becomes leader, and appends an entry of the new term to commit those of earlier terms (Raft
    /// §5.4.2, §8).
    fn become_leader(&mut self, now: Instant, tally: &Tally) {
        assert!(
            self.durability.has_synced(self.hard_state),
            "elected before its vote was on disk"
        );
        assert_eq!(
            self.hard_state.vote,
            Some(self.id),
            "elected without its own vote"
        );
        let last = self.log.last().index;
        self.role = RoleState::Leader(Leadership {
            progress: BTreeMap::new(),
            reads: Reads::default(),
            announced: Index::ZERO,
            transfer: None,
            last_transfer_target: self.id,
            throttle_test: None,
            delayed_writes: BTreeSet::new(),
            quorum_full: false,
        });
        self.update_tracked_peers(now, last.next());
        if let RoleState::Leader(leadership) = &mut self.role {
            // A peer that did not vote may be down, so it must not be chosen for a transfer.
            let silent = leadership.progress.iter_mut();
            let silent = silent.filter(|&(&node, _)| !tally.has(node));
            silent.for_each(|(_, progress)| progress.on_silent());
        }
        self.timers.clear(Timer::Election);
        self.timers
            .set(Timer::Heartbeat, now + self.config.heartbeat_interval);
        self.timers
            .set(Timer::CheckQuorum, now + self.config.election_timeout);
        if self.disk_full {
            self.timers
                .set(Timer::Transfer, now + self.config.election_timeout);
        }
        let entry = self.next_entry(now, self.first_entry_payload());
        self.append_as_leader(now, entry);
        if self.stopping {
            // Shutdown began during the election.
            self.retire(now);
        }
    }

    /// Chooses a new leader's first entry: `Renew` if uncommitted entries grant TTLs, else `Empty`.
    ///
    /// A key must not expire early as counted from the client's response. Uncommitted entries of
    /// earlier terms commit only with this entry (Raft §5.4.2), so their clients get responses late
    /// and their TTLs must restart here.
    ///
    /// Entries more than two election timeouts older than the last one are assumed to be committed,
    /// since after a restart the commit index is only that of the checkpoint. The assumption fails
    /// if disks were stalled or full: such a write may already have expired when its client gets
    /// the response.
    fn first_entry_payload(&self) -> Payload {
        let Some(last) = self.log.get(self.log.last().index) else {
            return Payload::Empty;
        };
        let window = 2 * self.config.election_timeout;
        // Searching backwards, the last match is the oldest recent entry that grants a TTL.
        let first = (self.committed.0 + 1..=last.id.index.0)
            .rev()
            .map(|index| self.log.get(Index(index)).expect("after what is committed"))
            .take_while(|entry| entry.stamp + window >= last.stamp)
            .filter(|entry| matches!(&entry.payload, Payload::Command(c) if c.granted().is_some()))
            .last();
        first.map_or(Payload::Empty, |entry| Payload::Renew {
            since: entry.stamp,
        })
    }

    fn enter_term(&mut self, hard_state: HardState) {
        assert!(hard_state.term > self.hard_state.term, "terms only rise");
        self.hard_state = hard_state;
        self.durability.drop_messages();
        self.clear_hint();
    }

    fn request_votes(&mut self, term: Term, request: &MessageBody) {
        let configuration = self.configurations.in_force();
        let voters: Vec<NodeId> = configuration
            .members()
            .filter(|&node| node != self.id && configuration.is_voter(node))
            .collect();
        for voter in voters {
            self.send_when_durable(voter, term, request.clone());
        }
    }
}

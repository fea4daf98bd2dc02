//! ReadIndex (thesis §6.4): a read is served at the commit index from when it arrived, once the
//! leader has confirmed its leadership. `follower_commit` can raise that index.
//!
//! If the peers are near, a round goes only to those that completed the previous one, and to the
//! others once it is late. Distant peers are all asked, since a second attempt would take long.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::mem;

use crate::ids::{Index, NodeId, RequestId};
use crate::raft::progress::Progress;
use crate::raft::role::RoleState;
use crate::raft::timers::Timer;
use crate::raft::{MessageBody, Raft, RaftOutput, quorum};
use crate::time::{Duration, Instant};

/// After this time, a round goes to all peers. It is four round trips to the most distant peer that
/// counts as near.
const ROUND_PATIENCE: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadOrigin {
    Own(RequestId),
    /// A peer, with the nonce of its request.
    Peer(NodeId, u64),
}

/// The leader's pending reads. A read round serves all that were waiting when it began.
#[derive(Clone, Debug, Default)]
pub(super) struct Reads {
    /// Reads that arrived after the latest round began, so they need another one. Each peer has at
    /// most one here, because the reply to its latest request serves its earlier ones too.
    waiting: Vec<ReadOrigin>,
    /// The unconfirmed rounds, oldest first. The last one has the number `round`.
    in_flight: VecDeque<Round>,
    /// The number of the latest round, or 0 before the first.
    round: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Round {
    pub(super) index: Index,
    pub(super) origins: Vec<ReadOrigin>,
}

impl Reads {
    pub(super) fn push(&mut self, origin: ReadOrigin) {
        if let ReadOrigin::Peer(node, _) = origin {
            let is_same =
                |other: &ReadOrigin| matches!(other, ReadOrigin::Peer(peer, _) if *peer == node);
            self.waiting.retain(|other| !is_same(other));
        }
        self.waiting.push(origin);
    }

    /// Starts a round if reads are waiting and fewer than `depth` are in flight, and returns
    /// whether it did. For linearizability, `committed` must be read after the reads arrived and
    /// before the round's first message is sent.
    pub(super) fn maybe_begin(&mut self, committed: Index, depth: usize) -> bool {
        if self.in_flight.len() >= depth || self.waiting.is_empty() {
            return false;
        }
        self.round += 1;
        let origins = mem::take(&mut self.waiting);
        self.in_flight.push_back(Round {
            index: committed,
            origins,
        });
        true
    }

    /// Returns the oldest round if it is complete, given that a quorum acknowledged `round`.
    pub(super) fn finish(&mut self, round: u64) -> Option<Round> {
        assert!(round <= self.round, "round {round} never began");
        if self.round - round >= self.in_flight.len() as u64 {
            None
        } else {
            self.in_flight.pop_front()
        }
    }

    /// Returns this member's own pending reads after leadership is lost. Peers retry theirs when
    /// they see the leader change.
    pub(super) fn into_requests(self) -> impl Iterator<Item = RequestId> {
        let origins = self.in_flight.into_iter().flat_map(|round| round.origins);
        origins
            .chain(self.waiting)
            .filter_map(|origin| match origin {
                ReadOrigin::Own(request) => Some(request),
                ReadOrigin::Peer(..) => None,
            })
    }

    pub(super) fn has_round_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub(super) fn round(&self) -> u64 {
        self.round
    }

    pub(super) fn len(&self) -> usize {
        self.origins().count()
    }

    pub(super) fn own(&self) -> usize {
        let own = |origin: &&ReadOrigin| matches!(origin, ReadOrigin::Own(_));
        self.origins().filter(own).count()
    }

    fn origins(&self) -> impl Iterator<Item = &ReadOrigin> {
        let origins = self.in_flight.iter().flat_map(|round| &round.origins);
        origins.chain(&self.waiting)
    }
}

impl Raft {
    /// Starts a round for the waiting reads. The leader must first commit an entry of its own term,
    /// because its commit index may be stale until then (thesis §6.4, step 1).
    pub(super) fn maybe_begin_round(&mut self, now: Instant) {
        if !matches!(&self.role, RoleState::Leader(it) if !it.reads.waiting.is_empty()) {
            return;
        }
        let (may_begin, depth) = (self.has_committed_in_term(), self.read_window().depth);
        let index = self.committed_anywhere();
        if let RoleState::Leader(leadership) = &mut self.role
            && may_begin
            && leadership.reads.maybe_begin(index, depth)
        {
            if depth > 1 {
                self.ask_all_for_reads();
            } else if leadership
                .progress
                .values()
                .any(|it| !it.is_asked_for_reads)
            {
                self.timers.set(Timer::ReadRound, now + ROUND_PATIENCE);
            }
            self.maybe_finish_round();
        }
    }

    pub(super) fn ask_all_for_reads(&mut self) {
        if let RoleState::Leader(leadership) = &mut self.role {
            for progress in leadership.progress.values_mut() {
                progress.is_asked_for_reads = true;
            }
        }
    }

    pub(super) fn maybe_finish_round(&mut self) {
        let RoleState::Leader(leadership) = &mut self.role else {
            return;
        };
        if !leadership.reads.has_round_in_flight() {
            return;
        }
        let newest = leadership.reads.round();
        let through = quorum::reached(self.configurations.in_force(), |node| {
            if node == self.id {
                return newest;
            }
            leadership.progress.get(&node).map_or(0, Progress::round)
        });
        let rounds: Vec<_> = core::iter::from_fn(|| leadership.reads.finish(through)).collect();
        if !leadership.reads.has_round_in_flight() {
            self.timers.clear(Timer::ReadRound);
            for progress in leadership.progress.values_mut() {
                progress.is_asked_for_reads = progress.round() >= newest;
            }
        }
        for round in rounds {
            self.respond_to_round(round);
        }
    }

    fn respond_to_round(&mut self, Round { index, origins }: Round) {
        let term = self.hard_state.term;
        for origin in origins {
            match origin {
                ReadOrigin::Own(request) => self
                    .outputs
                    .push_back(RaftOutput::ReadReady { request, index }),
                ReadOrigin::Peer(node, nonce) => {
                    self.send_when_durable(
                        node,
                        term,
                        MessageBody::ReadIndexReply { nonce, index },
                    );
                }
            }
        }
    }

    /// Handles a peer's ReadIndex request. A member that is not leader, or is stopping, ignores it,
    /// and the peer retries with the next leader.
    ///
    /// A read is only linearizable if no newer leader existed when it began. The request shows that
    /// the peer was still in this term after its clients' reads began. If the peer and this member
    /// form a quorum, no other leader can have been elected by then, so the request itself confirms
    /// leadership and no round is needed. `counts` is false if the peer may have lost a vote to
    /// corruption.
    pub(super) fn on_read_index(&mut self, from: NodeId, nonce: u64, counts: bool) {
        let confirms_leadership = counts && self.has_committed_in_term() && {
            let agrees = |node| node == self.id || node == from;
            quorum::reached(self.configurations.in_force(), agrees)
        };
        if let RoleState::Leader(leadership) = &mut self.role
            && !self.stopping
        {
            if confirms_leadership {
                let (term, index) = (self.hard_state.term, self.committed_anywhere());
                self.send_when_durable(from, term, MessageBody::ReadIndexReply { nonce, index });
            } else {
                leadership.reads.push(ReadOrigin::Peer(from, nonce));
            }
        }
    }

    pub(super) fn on_read_index_reply(&mut self, from: NodeId, nonce: u64, index: Index) {
        if self.leader() == Some(from) {
            let request = RequestId(nonce);
            self.outputs
                .push_back(RaftOutput::ReadReady { request, index });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_is_only_served_by_a_later_round() {
        let mut reads = Reads::default();
        reads.maybe_begin(Index(3), 1);
        assert_eq!(reads.round(), 0, "no round begins without a read");
        reads.push(ReadOrigin::Own(RequestId(1)));
        reads.push(ReadOrigin::Own(RequestId(2)));
        reads.maybe_begin(Index(4), 1);
        reads.push(ReadOrigin::Own(RequestId(3)));
        reads.maybe_begin(Index(9), 1);
        assert_eq!((reads.round(), reads.len()), (1, 3));

        assert_eq!(reads.finish(0), None);
        let first = Round {
            index: Index(4),
            origins: [ReadOrigin::Own(RequestId(1)), ReadOrigin::Own(RequestId(2))].into(),
        };
        assert_eq!(reads.finish(1), Some(first));
        assert_eq!(reads.finish(1), None, "a round finishes only once");
        reads.maybe_begin(Index(9), 1);
        let second = Round {
            index: Index(9),
            origins: [ReadOrigin::Own(RequestId(3))].into(),
        };
        assert_eq!(reads.finish(2), Some(second));
    }

    #[test]
    fn overlapping_rounds_each_need_their_own_acknowledgement() {
        let mut reads = Reads::default();
        for number in 1..=4 {
            reads.push(ReadOrigin::Own(RequestId(number)));
            assert_eq!(reads.maybe_begin(Index(number), 3), number <= 3);
        }
        let finished = core::iter::from_fn(|| reads.finish(2)).map(|round| round.index);
        assert!(finished.eq([Index(1), Index(2)]));
        assert_eq!(reads.len(), 2);
    }

    #[test]
    fn into_requests_returns_all_pending_local_reads() {
        let mut reads = Reads::default();
        reads.push(ReadOrigin::Own(RequestId(1)));
        reads.push(ReadOrigin::Peer(NodeId(7), 1));
        reads.maybe_begin(Index(1), 1);
        reads.push(ReadOrigin::Own(RequestId(2)));
        assert!(reads.into_requests().eq([RequestId(1), RequestId(2)]));
    }

    #[test]
    fn a_repeated_request_gets_one_response() {
        let mut reads = Reads::default();
        reads.push(ReadOrigin::Peer(NodeId(7), 1));
        reads.push(ReadOrigin::Peer(NodeId(8), 1));
        reads.push(ReadOrigin::Peer(NodeId(7), 2));
        reads.maybe_begin(Index(1), 1);
        let origins = reads.finish(1).map(|round| round.origins);
        let expected = [
            ReadOrigin::Peer(NodeId(8), 1),
            ReadOrigin::Peer(NodeId(7), 2),
        ];
        assert_eq!(origins, Some(expected.into()));
    }
}

//! Tracks which writes are durable, and holds back the messages that depend on the others.
//!
//! A write is identified by its sequence number (`WriteSeq`), not by its contents. If entries 4 to
//! 9 are being written when a new leader replaces those from 7 on, the completion of that write
//! marks only the entries through 6 as durable.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::ids::{Index, LogId, NodeId, Term, WriteSeq};
use crate::protocol::{HardState, Write};
use crate::raft::{Entries, MessageBody};
use crate::time::Instant;

/// The state of the disk, as far as this member knows it.
///
/// Invariants:
/// - At most one write is in flight, and `persisted <= in_flight.through`.
/// - The entries on disk equal those in the log through `persisted`.
#[derive(Clone, Debug)]
pub(super) struct Durability {
    issued: WriteSeq,
    in_flight: Option<InFlight>,
    /// The term and vote on disk.
    hard_state: HardState,
    persisted: Index,
    /// A snapshot that replaced the log in memory, and whose write has not been issued yet.
    install: Option<LogId>,
    /// Whether the last write was a seal, or there has been none.
    sealed: bool,
    messages: VecDeque<HeldMessage>,
}

/// The recipient, term and body of a message. The term is the current one, except that a pre-vote
/// and its grant carry the proposed term.
type HeldMessage = (NodeId, Term, MessageBody);

#[derive(Clone, Debug)]
struct InFlight {
    seq: WriteSeq,
    hard_state: HardState,
    /// The value that `persisted` takes when this write completes.
    through: Index,
    is_seal: bool,
    since: Instant,
}

impl Durability {
    pub(super) fn new(issued: WriteSeq, hard_state: HardState, persisted: Index) -> Self {
        Self {
            issued,
            in_flight: None,
            hard_state,
            persisted,
            install: None,
            // An unwritten log has no batch to seal.
            sealed: issued == WriteSeq::ZERO,
            messages: VecDeque::new(),
        }
    }

    /// Issues the next write. `entries` must directly follow the persisted ones, and must be empty
    /// if a snapshot is waiting to be installed.
    pub(super) fn begin(&mut self, now: Instant, hard_state: HardState, entries: Entries) -> Write {
        assert!(self.in_flight.is_none(), "two writes in flight");
        assert!(
            self.install.is_none() || entries.is_empty(),
            "entries after a snapshot that the disk does not know"
        );
        assert!(hard_state.term >= self.hard_state.term, "the term falls");
        if let Some(first) = entries.first() {
            assert_eq!(first.id.index, self.persisted.next(), "a gap on disk");
        }
        let install = self.install.take();
        let has_changed = install.is_some() || hard_state != self.hard_state;
        let is_seal = entries.is_empty() && !has_changed;
        self.issued = self.issued.next();
        self.sealed = false;
        let last = entries.last().map(|last| last.id).or(install);
        self.in_flight = Some(InFlight {
            seq: self.issued,
            hard_state,
            through: last.map_or(self.persisted, |last| last.index),
            is_seal,
            since: now,
        });
        Write {
            seq: self.issued,
            hard_state,
            entries,
            install,
        }
    }

    /// Records that a snapshot through `last` replaced the log. Entries on disk after `agreed` may
    /// conflict with the snapshot, so they no longer count as persisted.
    pub(super) fn install(&mut self, last: LogId, agreed: Index) {
        self.truncate(agreed.next());
        self.install = Some(last);
    }

    /// Records that all writes through `through` are durable. Returns whether that completed the
    /// write in flight.
    pub(super) fn complete(&mut self, through: WriteSeq) -> bool {
        assert!(
            through <= self.issued,
            "{through} was never issued; the last was {}",
            self.issued
        );
        let Some(write) = self.in_flight.take_if(|write| write.seq <= through) else {
            return false;
        };
        assert!(
            write.through >= self.persisted,
            "the disk forgot what it held"
        );
        self.persisted = write.through;
        self.hard_state = write.hard_state;
        self.sealed = write.is_seal;
        true
    }

    pub(super) fn truncate(&mut self, from: Index) {
        let kept = Index(from.0 - 1);
        self.persisted = self.persisted.min(kept);
        if let Some(write) = &mut self.in_flight {
            write.through = write.through.min(kept);
        }
    }

    pub(super) fn queue_message(&mut self, to: NodeId, term: Term, body: MessageBody) {
        if let MessageBody::ProposeRefused { tickets } = &body
            && let Some(waiting) = self.refusal(to, term)
        {
            waiting.extend(tickets);
            return;
        }
        if matches!(body, MessageBody::PreVoteReply { .. })
            && let Some(position) = self.pre_vote_reply(to)
        {
            // Keep only the reply for the highest term. A peer keeps sending pre-votes while this
            // member's disk is stalled.
            if self.messages[position].1 < term {
                self.messages[position] = (to, term, body);
            }
            return;
        }
        let message = (to, term, body);
        // Skip duplicates, so that the number of distinct messages bounds the queue.
        if !self.messages.contains(&message) {
            self.messages.push_back(message);
        }
    }

    fn pre_vote_reply(&self, to: NodeId) -> Option<usize> {
        self.messages.iter().position(|(peer, _, body)| {
            *peer == to && matches!(body, MessageBody::PreVoteReply { .. })
        })
    }

    /// The tickets of the queued `ProposeRefused` to `to`, if any. Further refusals are merged into
    /// it, because every message from the peer may cause more.
    fn refusal(&mut self, to: NodeId, term: Term) -> Option<&mut Vec<u64>> {
        self.messages.iter_mut().find_map(|(peer, at, body)| {
            let MessageBody::ProposeRefused { tickets } = body else {
                return None;
            };
            (*peer == to && *at == term).then_some(tickets)
        })
    }

    pub(super) fn drop_messages(&mut self) {
        self.messages.clear();
    }

    /// Returns the next queued message, if `hard_state` is durable.
    pub(super) fn pop_ready_message(&mut self, hard_state: HardState) -> Option<HeldMessage> {
        if self.has_synced(hard_state) {
            self.messages.pop_front()
        } else {
            None
        }
    }

    pub(super) fn queued_count(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn has_synced(&self, hard_state: HardState) -> bool {
        self.hard_state == hard_state
    }

    pub(super) const fn term(&self) -> Term {
        self.hard_state.term
    }

    pub(super) fn is_writing(&self) -> bool {
        self.in_flight.is_some()
    }

    pub(super) fn writing_since(&self) -> Option<Instant> {
        self.in_flight.as_ref().map(|write| write.since)
    }

    pub(super) fn must_install(&self) -> bool {
        self.install.is_some()
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.sealed
    }

    pub(super) fn persisted(&self) -> Index {
        self.persisted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::id;
    use crate::raft::{Entry, Payload};
    use crate::time::{ClusterTime, Instant};

    fn no_entries() -> Entries {
        Entries::from([])
    }

    fn hard_state(term: u64) -> HardState {
        HardState {
            term: Term(term),
            vote: None,
        }
    }

    fn entries(range: core::ops::RangeInclusive<u64>, term: u64) -> Entries {
        range
            .map(|index| Entry {
                id: id(term, index),
                stamp: ClusterTime::ZERO,
                payload: Payload::Empty,
            })
            .collect()
    }

    #[test]
    fn a_late_completion_does_not_cover_truncated_entries() {
        let mut disk = Durability::new(WriteSeq(4), hard_state(1), Index(3));
        assert_eq!(
            disk.begin(Instant(0), hard_state(1), entries(4..=9, 1)).seq,
            WriteSeq(5)
        );
        disk.truncate(Index(7));
        assert!(disk.complete(WriteSeq(5)));
        assert_eq!(disk.persisted(), Index(6));
        disk.begin(Instant(0), hard_state(2), entries(7..=7, 2));
        assert!(disk.complete(WriteSeq(6)));
        assert_eq!(disk.persisted(), Index(7));
    }

    #[test]
    fn truncation_lowers_the_persisted_index_at_once() {
        let mut disk = Durability::new(WriteSeq(0), hard_state(1), Index(9));
        disk.begin(Instant(0), hard_state(1), entries(10..=10, 1));
        disk.truncate(Index(5));
        assert_eq!(disk.persisted(), Index(4));
        disk.complete(WriteSeq(1));
        assert_eq!(disk.persisted(), Index(4));
    }

    #[test]
    fn a_reply_is_held_until_its_hard_state_is_durable() {
        let mut disk = Durability::new(WriteSeq(0), hard_state(1), Index(0));
        disk.begin(Instant(0), hard_state(2), no_entries());
        let reply = MessageBody::VoteReply { granted: false };
        disk.queue_message(NodeId(2), Term(2), reply.clone());
        disk.queue_message(NodeId(2), Term(2), reply.clone());
        assert_eq!(disk.pop_ready_message(hard_state(2)), None);
        disk.complete(WriteSeq(1));
        assert_eq!(
            disk.pop_ready_message(hard_state(2)),
            Some((NodeId(2), Term(2), reply))
        );
        assert_eq!(
            disk.pop_ready_message(hard_state(2)),
            None,
            "a duplicate reply is released only once"
        );
    }

    #[test]
    fn only_the_pre_vote_reply_with_the_highest_term_is_held_per_peer() {
        let mut disk = Durability::new(WriteSeq(0), hard_state(1), Index(0));
        disk.begin(Instant(0), hard_state(2), no_entries());
        let reply = || MessageBody::PreVoteReply { granted: true };
        for term in [3, 4, 8, 5] {
            disk.queue_message(NodeId(2), Term(term), reply());
            disk.queue_message(NodeId(3), Term(term), reply());
        }
        assert_eq!(disk.queued_count(), 2);
        disk.complete(WriteSeq(1));
        for peer in [2, 3] {
            let expected = (NodeId(peer), Term(8), reply());
            assert_eq!(disk.pop_ready_message(hard_state(2)), Some(expected));
        }
    }

    #[test]
    fn held_refusals_are_merged_into_one_message_per_peer() {
        let mut disk = Durability::new(WriteSeq(0), hard_state(1), Index(0));
        let refused = |tickets: &[u64]| MessageBody::ProposeRefused {
            tickets: tickets.to_vec(),
        };
        for (peer, tickets) in [(2, [1, 2]), (3, [1, 5]), (2, [3, 4])] {
            disk.queue_message(NodeId(peer), Term(1), refused(&tickets));
        }
        assert_eq!(disk.queued_count(), 2);
        let first = (NodeId(2), Term(1), refused(&[1, 2, 3, 4]));
        assert_eq!(disk.pop_ready_message(hard_state(1)), Some(first));
        let second = (NodeId(3), Term(1), refused(&[1, 5]));
        assert_eq!(disk.pop_ready_message(hard_state(1)), Some(second));
    }

    #[test]
    fn only_a_final_empty_write_seals_the_log() {
        let mut disk = Durability::new(WriteSeq(0), hard_state(1), Index(0));
        assert!(disk.is_sealed(), "an empty log is sealed");
        disk.begin(Instant(0), hard_state(1), entries(1..=1, 1));
        disk.complete(WriteSeq(1));
        assert!(!disk.is_sealed());
        disk.begin(Instant(0), hard_state(1), no_entries());
        assert!(
            !disk.complete(WriteSeq(1)),
            "an earlier completion is ignored"
        );
        assert!(!disk.is_sealed());
        disk.complete(WriteSeq(2));
        assert!(disk.is_sealed());
        disk.begin(Instant(0), hard_state(2), no_entries());
        disk.complete(WriteSeq(3));
        assert!(!disk.is_sealed(), "a new term needs another seal");
    }

    #[test]
    #[should_panic(expected = "never issued")]
    fn completing_a_write_that_was_never_issued_panics() {
        Durability::new(WriteSeq(3), hard_state(1), Index(0)).complete(WriteSeq(4));
    }

    #[test]
    fn a_snapshot_is_written_before_later_entries() {
        let mut disk = Durability::new(WriteSeq(0), hard_state(1), Index(3));
        disk.begin(Instant(0), hard_state(1), entries(4..=9, 1));
        let last = id(1, 20);
        disk.install(last, Index(2));
        assert!(disk.must_install());
        disk.complete(WriteSeq(1));
        assert_eq!(
            disk.persisted(),
            Index(2),
            "the snapshot has replaced the entries of that write"
        );
        let write = disk.begin(Instant(0), hard_state(1), no_entries());
        assert_eq!((write.install, disk.must_install()), (Some(last), false));
        assert_eq!(disk.persisted(), Index(2));
        disk.complete(WriteSeq(2));
        assert_eq!(disk.persisted(), Index(20));
        assert!(
            !disk.is_sealed(),
            "installing a snapshot does not seal the log"
        );
    }
}

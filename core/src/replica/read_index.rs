//! Batches linearizable reads into ReadIndex rounds on the requesting member (Raft thesis §6.4).
//!
//! Here a round is one request to the leader for a read index, identified by a nonce.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::mem;

use super::reads::Read;
use crate::ids::{NodeId, RequestId, Term};
use crate::queue_map::QueueMap;
use crate::raft::{Pace, Window};
use crate::time::{Duration, Instant};

/// The linearizable reads of this member's clients. All waiting reads share one ReadIndex request.
/// On a slow network several requests are in flight, and the latest is resent until a leader
/// replies.
///
/// A read is linearizable if its index was confirmed after it arrived. Any leader's reply to the
/// read's own request or to a later one shows that, and a reply to an earlier request does not.
#[derive(Clone, Debug)]
pub(super) struct Rounds {
    waiting: QueueMap<RequestId, Read>,
    in_flight: VecDeque<PendingRound>,
    /// The nonce of the latest request. It starts at a random value, so that a reply to an earlier
    /// process of this member is not mistaken for one to this process.
    nonce: u64,
    sent_to: Option<(Term, NodeId)>,
    term: Term,
    pub(super) confirmed_in: Term,
    /// When to resend the latest request.
    due: Instant,
    pace: Pace,
    timeout: Duration,
}

#[derive(Clone, Debug)]
struct PendingRound {
    nonce: u64,
    reads: QueueMap<RequestId, Read>,
}

impl Rounds {
    /// `nonce` must be random. A request without a reply is resent after `timeout`.
    pub(super) fn new(nonce: u64, timeout: Duration) -> Self {
        Self {
            waiting: QueueMap::default(),
            in_flight: VecDeque::new(),
            nonce,
            sent_to: None,
            term: Term(0),
            confirmed_in: Term(0),
            due: Instant::default(),
            pace: Pace::default(),
            timeout,
        }
    }

    pub(super) fn add(&mut self, request: RequestId, read: Read) {
        self.waiting.insert(request, read);
    }

    /// Records the leader's term, and returns whether it has changed.
    pub(super) fn enter_term(&mut self, term: Term) -> bool {
        mem::replace(&mut self.term, term) != term
    }

    /// Returns the nonce of the request to send to `leader` now, if any. That is a new round for
    /// the waiting reads if the window allows one. Otherwise it is the latest round again, if that
    /// has timed out or was sent to another leader.
    pub(super) fn next(
        &mut self,
        now: Instant,
        leader: (Term, NodeId),
        window: impl Fn() -> Window,
    ) -> Option<u64> {
        if self.next_request_time(&window).is_some_and(|at| at <= now) {
            self.nonce = self.nonce.wrapping_add(1);
            self.in_flight.push_back(PendingRound {
                nonce: self.nonce,
                reads: mem::take(&mut self.waiting),
            });
            self.pace.on_sent(now, window());
        } else if self.in_flight.is_empty() || self.sent_to == Some(leader) && self.due > now {
            return None;
        }
        self.sent_to = Some(leader);
        self.due = now + self.timeout;
        Some(self.nonce)
    }

    pub(super) const fn refused(&mut self, due: Instant) {
        self.due = due;
    }

    /// Makes the request due immediately, because it or its reply may have been lost.
    pub(super) const fn retry_now(&mut self) {
        self.sent_to = None;
    }

    /// Removes and returns the reads that a leader's reply to the request `nonce` has confirmed.
    pub(super) fn take_confirmed(&mut self, nonce: u64) -> impl Iterator<Item = (RequestId, Read)> {
        let position = self.in_flight.iter().position(|round| round.nonce == nonce);
        let confirmed = self.in_flight.drain(..position.map_or(0, |it| it + 1));
        confirmed.flat_map(|round| round.reads.into_entries())
    }

    /// Returns whether the read was pending.
    pub(super) fn cancel(&mut self, request: RequestId) -> bool {
        let in_flight = self.in_flight.iter_mut().map(|round| &mut round.reads);
        in_flight
            .chain([&mut self.waiting])
            .any(|reads| reads.remove(request).is_some())
    }

    /// When to send next. `Instant::default()`, the earliest time, means at once.
    pub(super) fn deadline(&self, window: impl Fn() -> Window) -> Option<Instant> {
        let retry = self.sent_to.map_or(Instant::default(), |_| self.due);
        let retry = (!self.in_flight.is_empty()).then_some(retry);
        retry
            .into_iter()
            .chain(self.next_request_time(window))
            .min()
    }

    /// When a new request may be sent for the waiting reads. `None` if there are none, or a reply
    /// must come first.
    fn next_request_time(&self, window: impl Fn() -> Window) -> Option<Instant> {
        if self.waiting.len() == 0 {
            None
        } else if self.in_flight.is_empty() {
            Some(Instant::default())
        } else {
            (self.in_flight.len() < window().depth).then_some(self.pace.next)
        }
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = RequestId> {
        let in_flight = self.in_flight.iter().flat_map(|round| round.reads.keys());
        in_flight.chain(self.waiting.keys())
    }

    pub(super) fn take(&mut self) -> Vec<RequestId> {
        let requests = self.requests().collect();
        (self.in_flight, self.waiting) = Default::default();
        requests
    }

    pub(super) fn len(&self) -> usize {
        let in_flight = self.in_flight.iter().map(|round| round.reads.len());
        self.waiting.len() + in_flight.sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Consistency, Path, Query};

    const LEADER: (Term, NodeId) = (Term(3), NodeId(2));
    const TIMEOUT: Duration = Duration::from_nanos(10);

    fn single() -> Window {
        Window::SINGLE
    }

    fn query() -> Read {
        Read::V2(Query {
            path: Path::root(),
            recursive: false,
            consistency: Consistency::Linearizable,
        })
    }

    #[test]
    fn a_read_needs_an_index_requested_after_it_arrived() {
        let mut rounds = Rounds::new(u64::MAX, TIMEOUT);
        rounds.add(RequestId(1), query());
        assert_eq!(rounds.next(Instant(0), LEADER, single), Some(0));
        rounds.add(RequestId(2), query());
        assert_eq!(
            rounds.next(Instant(1), LEADER, single),
            None,
            "only one request is in flight"
        );
        assert!(
            rounds.take_confirmed(u64::MAX).next().is_none(),
            "a reply with another nonce is ignored"
        );
        assert!(rounds.take_confirmed(0).eq([(RequestId(1), query())]));
        assert_eq!(rounds.next(Instant(1), LEADER, single), Some(1));
        assert!(
            rounds.take_confirmed(0).next().is_none(),
            "a repeated reply is ignored"
        );
        assert_eq!(rounds.len(), 1);
    }

    #[test]
    fn a_reply_confirms_earlier_requests_but_not_later_ones() {
        let window = || Window {
            depth: 3,
            ..Window::SINGLE
        };
        let mut rounds = Rounds::new(0, TIMEOUT);
        for number in 1..=4 {
            rounds.add(RequestId(number), query());
            let sent = rounds.next(Instant(0), LEADER, window);
            assert_eq!(sent, (number <= 3).then_some(number));
        }
        assert!(
            rounds
                .take_confirmed(2)
                .map(|(request, _)| request.0)
                .eq([1, 2])
        );
        assert!(rounds.take_confirmed(1).next().is_none());
        assert_eq!(rounds.next(Instant(0), LEADER, window), Some(4));
    }

    #[test]
    fn the_request_is_repeated_after_a_timeout_or_a_leader_change() {
        let mut rounds = Rounds::new(4, TIMEOUT);
        assert_eq!(rounds.deadline(single), None);
        rounds.add(RequestId(1), query());
        assert_eq!(rounds.deadline(single), Some(Instant(0)));
        assert_eq!(rounds.next(Instant(0), LEADER, single), Some(5));
        assert_eq!(rounds.deadline(single), Some(Instant(10)));
        assert_eq!(rounds.next(Instant(10), LEADER, single), Some(5));
        let next_leader = (Term(4), NodeId(2));
        assert_eq!(rounds.next(Instant(11), next_leader, single), Some(5));
        rounds.retry_now();
        assert_eq!(rounds.next(Instant(11), next_leader, single), Some(5));
        assert!(rounds.cancel(RequestId(1)) && !rounds.cancel(RequestId(1)));
        assert_eq!(rounds.len(), 0);
    }
}

//! Batches linearizable reads into ReadIndex rounds on the requesting member (thesis §6.4).

use alloc::collections::{BTreeMap, VecDeque};
use core::mem;

use super::reads::Read;
use crate::ids::{NodeId, RequestId, Term};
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
    waiting: BTreeMap<RequestId, Read>,
    /// The unanswered requests, oldest first.
    asked: VecDeque<PendingRound>,
    /// The nonce of the latest request. It starts at a random value, so that a reply to an earlier
    /// process of this member is not mistaken for one to this process.
    nonce: u64,
    /// The term and leader that the latest request was last sent to.
    sent_to: Option<(Term, NodeId)>,
    /// When to resend it.
    due: Instant,
    pace: Pace,
    timeout: Duration,
}

#[derive(Clone, Debug)]
struct PendingRound {
    nonce: u64,
    reads: BTreeMap<RequestId, Read>,
}

impl Rounds {
    /// `nonce` must be random. A request without a reply is resent after `timeout`.
    pub(super) fn new(nonce: u64, timeout: Duration) -> Self {
        Self {
            waiting: BTreeMap::new(),
            asked: VecDeque::new(),
            nonce,
            sent_to: None,
            due: Instant::default(),
            pace: Pace::default(),
            timeout,
        }
    }

    pub(super) fn add(&mut self, request: RequestId, read: Read) {
        let before = self.waiting.insert(request, read);
        assert_eq!(before, None, "duplicate request {request}");
    }

    /// Returns the nonce of the request to send to `leader` now, if any.
    pub(super) fn next(
        &mut self,
        now: Instant,
        leader: (Term, NodeId),
        window: impl Fn() -> Window,
    ) -> Option<u64> {
        if self.slot(&window).is_some_and(|at| at <= now) {
            self.nonce = self.nonce.wrapping_add(1);
            self.asked.push_back(PendingRound {
                nonce: self.nonce,
                reads: mem::take(&mut self.waiting),
            });
            self.pace.on_sent(now, window());
        } else if self.asked.is_empty() || self.sent_to == Some(leader) && self.due > now {
            return None;
        }
        self.sent_to = Some(leader);
        self.due = now + self.timeout;
        Some(self.nonce)
    }

    /// Postpones the retry until `due`, because the leader refused the request.
    pub(super) const fn refused(&mut self, due: Instant) {
        self.due = due;
    }

    /// Makes the request due immediately, because it or its reply may have been lost.
    pub(super) const fn retry_now(&mut self) {
        self.sent_to = None;
    }

    /// Removes and returns the reads that a leader's reply to the request `nonce` has confirmed.
    pub(super) fn done(&mut self, nonce: u64) -> impl Iterator<Item = (RequestId, Read)> {
        let position = self.asked.iter().position(|asked| asked.nonce == nonce);
        let confirmed = self.asked.drain(..position.map_or(0, |it| it + 1));
        confirmed.flat_map(|asked| asked.reads)
    }

    /// Removes a read, and returns whether it was pending.
    pub(super) fn cancel(&mut self, request: RequestId) -> bool {
        let asked = self.asked.iter_mut().map(|asked| &mut asked.reads);
        asked
            .chain([&mut self.waiting])
            .any(|reads| reads.remove(&request).is_some())
    }

    /// When to send next.
    pub(super) fn deadline(&self, window: impl Fn() -> Window) -> Option<Instant> {
        let retry = self.sent_to.map_or(Instant::default(), |_| self.due);
        let retry = (!self.asked.is_empty()).then_some(retry);
        retry.into_iter().chain(self.slot(window)).min()
    }

    /// When the waiting reads get a request; `None` if there are none, or a reply must come first.
    fn slot(&self, window: impl Fn() -> Window) -> Option<Instant> {
        if self.waiting.is_empty() {
            None
        } else if self.asked.is_empty() {
            Some(Instant::default())
        } else {
            (self.asked.len() < window().depth).then_some(self.pace.next)
        }
    }

    /// Removes all pending reads.
    pub(super) fn take(&mut self) -> impl Iterator<Item = RequestId> + use<> {
        let asked = mem::take(&mut self.asked).into_iter();
        let asked = asked.flat_map(|asked| asked.reads.into_keys());
        asked.chain(mem::take(&mut self.waiting).into_keys())
    }

    pub(super) fn len(&self) -> usize {
        let asked = self.asked.iter().map(|asked| asked.reads.len());
        self.waiting.len() + asked.sum::<usize>()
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
            rounds.done(u64::MAX).next().is_none(),
            "a reply with another nonce is ignored"
        );
        assert!(rounds.done(0).eq([(RequestId(1), query())]));
        assert_eq!(rounds.next(Instant(1), LEADER, single), Some(1));
        assert!(
            rounds.done(0).next().is_none(),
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
        assert!(rounds.done(2).map(|(request, _)| request.0).eq([1, 2]));
        assert!(rounds.done(1).next().is_none());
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

//! Batches linearizable reads into ReadIndex rounds on the requesting member (thesis §6.4).

use alloc::collections::BTreeMap;
use core::mem;

use super::reads::Read;
use crate::ids::{NodeId, RequestId, Term};
use crate::time::{Duration, Instant};

/// The linearizable reads of this member's clients. All waiting reads share one ReadIndex request,
/// which is resent with the same nonce until a leader replies. Any leader's reply is valid, because
/// it confirms leadership at a time after the reads arrived.
#[derive(Clone, Debug)]
pub(super) struct Rounds {
    waiting: BTreeMap<RequestId, Read>,
    asked: Option<PendingRound>,
    /// The nonce of the last request. It starts at a random value, so that a reply to an earlier
    /// process of this member is not mistaken for one to this process.
    nonce: u64,
    timeout: Duration,
}

#[derive(Clone, Debug)]
struct PendingRound {
    nonce: u64,
    reads: BTreeMap<RequestId, Read>,
    /// The term and leader that the request was last sent to.
    sent_to: Option<(Term, NodeId)>,
    /// When to resend it.
    due: Instant,
}

impl Rounds {
    /// `nonce` must be random. A request without a reply is resent after `timeout`.
    pub(super) fn new(nonce: u64, timeout: Duration) -> Self {
        Self {
            waiting: BTreeMap::new(),
            asked: None,
            nonce,
            timeout,
        }
    }

    pub(super) fn add(&mut self, request: RequestId, read: Read) {
        let before = self.waiting.insert(request, read);
        assert_eq!(before, None, "duplicate request {request}");
    }

    /// Returns the nonce of the request to send to `leader` now, if any.
    pub(super) fn next(&mut self, now: Instant, leader: (Term, NodeId)) -> Option<u64> {
        if self.asked.is_none() && !self.waiting.is_empty() {
            self.nonce = self.nonce.wrapping_add(1);
            self.asked = Some(PendingRound {
                nonce: self.nonce,
                reads: mem::take(&mut self.waiting),
                sent_to: None,
                due: now,
            });
        }
        let asked = self.asked.as_mut()?;
        if asked.sent_to == Some(leader) && asked.due > now {
            return None;
        }
        asked.sent_to = Some(leader);
        asked.due = now + self.timeout;
        Some(asked.nonce)
    }

    /// Postpones the retry until `due`, because the leader refused the request.
    pub(super) fn refused(&mut self, due: Instant) {
        if let Some(asked) = &mut self.asked {
            asked.due = due;
        }
    }

    /// Makes the request due immediately, because it or its reply may have been lost.
    pub(super) fn retry_now(&mut self) {
        if let Some(asked) = &mut self.asked {
            asked.sent_to = None;
        }
    }

    /// Removes and returns the reads of the request `nonce`, which a leader has confirmed.
    pub(super) fn done(&mut self, nonce: u64) -> BTreeMap<RequestId, Read> {
        let asked = self.asked.take_if(|asked| asked.nonce == nonce);
        asked.map(|asked| asked.reads).unwrap_or_default()
    }

    /// Removes a read, and returns whether it was pending.
    pub(super) fn cancel(&mut self, request: RequestId) -> bool {
        let asked = self.asked.as_mut();
        let was_requested = asked.is_some_and(|asked| asked.reads.remove(&request).is_some());
        was_requested || self.waiting.remove(&request).is_some()
    }

    /// When to send next. An unsent request is due immediately.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match &self.asked {
            Some(PendingRound {
                sent_to: Some(_),
                due,
                ..
            }) => Some(*due),
            Some(PendingRound { sent_to: None, .. }) => Some(Instant::default()),
            None if self.waiting.is_empty() => None,
            None => Some(Instant::default()),
        }
    }

    /// Removes all pending reads.
    pub(super) fn take(&mut self) -> impl Iterator<Item = RequestId> + use<> {
        let asked = self.asked.take().map(|asked| asked.reads);
        let asked = asked.unwrap_or_default().into_keys();
        asked.chain(mem::take(&mut self.waiting).into_keys())
    }

    pub(super) fn len(&self) -> usize {
        let asked = self.asked.as_ref();
        self.waiting.len() + asked.map_or(0, |asked| asked.reads.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Consistency, Path, Query};

    const LEADER: (Term, NodeId) = (Term(3), NodeId(2));
    const TIMEOUT: Duration = Duration::from_nanos(10);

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
        assert_eq!(rounds.next(Instant(0), LEADER), Some(0));
        rounds.add(RequestId(2), query());
        assert_eq!(rounds.next(Instant(1), LEADER), None, "one at a time");
        assert!(rounds.done(u64::MAX).is_empty(), "another name");
        assert_eq!(rounds.done(0), BTreeMap::from([(RequestId(1), query())]));
        assert_eq!(rounds.next(Instant(1), LEADER), Some(1));
        assert!(rounds.done(0).is_empty(), "answered once");
        assert_eq!(rounds.len(), 1);
    }

    #[test]
    fn the_request_is_repeated_after_a_timeout_or_a_leader_change() {
        let mut rounds = Rounds::new(4, TIMEOUT);
        assert_eq!(rounds.deadline(), None);
        rounds.add(RequestId(1), query());
        assert_eq!(rounds.deadline(), Some(Instant(0)));
        assert_eq!(rounds.next(Instant(0), LEADER), Some(5));
        assert_eq!(rounds.deadline(), Some(Instant(10)));
        assert_eq!(rounds.next(Instant(10), LEADER), Some(5));
        let next = (Term(4), NodeId(2));
        assert_eq!(rounds.next(Instant(11), next), Some(5));
        rounds.retry_now();
        assert_eq!(rounds.next(Instant(11), next), Some(5));
        assert!(rounds.cancel(RequestId(1)) && !rounds.cancel(RequestId(1)));
        assert_eq!(rounds.len(), 0);
    }
}

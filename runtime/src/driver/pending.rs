//! In-flight client requests and their deadlines.

use std::collections::BTreeMap;
use std::ops::Bound;

use quorate_core::replica;
use quorate_core::{Duration, Instant, RequestError, RequestId};

use crate::mailbox::Reply;

/// Requests without an answer yet, oldest first: ids rise with time, and all wait equally long, so
/// the first in line is always the next to run out of time. That costs no timer per request.
#[derive(Debug)]
pub(crate) struct PendingRequests {
    waiting: BTreeMap<RequestId, PendingRequest>,
    last: RequestId,
    /// All through this one were told of, if they still wait.
    timed_out: RequestId,
    patience: Duration,
}

#[derive(Debug)]
struct PendingRequest {
    reply: Reply,
    is_read: bool,
    until: Instant,
}

impl PendingRequests {
    pub(crate) fn new(patience: Duration) -> Self {
        Self {
            waiting: BTreeMap::new(),
            last: RequestId::ZERO,
            timed_out: RequestId::ZERO,
            patience,
        }
    }

    /// Somebody waits from now on; the request gets a name.
    pub(crate) fn add(&mut self, now: Instant, reply: Reply, is_read: bool) -> RequestId {
        self.last = self.last.next();
        let until = now + self.patience;
        let caller = PendingRequest {
            reply,
            is_read,
            until,
        };
        self.waiting.insert(self.last, caller);
        self.last
    }

    /// Whether it is a read that still waits.
    pub(crate) fn is_read(&self, request: RequestId) -> bool {
        let caller = self.waiting.get(&request);
        caller.is_some_and(|caller| caller.is_read)
    }

    /// Gives the answer, if it is still waited for.
    pub(crate) fn answer(
        &mut self,
        request: RequestId,
        result: Result<replica::Reply, RequestError>,
        age: impl FnOnce() -> Option<Duration>,
    ) {
        if let Some(caller) = self.waiting.remove(&request) {
            caller.reply.send(result, age);
        }
    }

    /// Those who have waited too long since the last call. They still wait: for what core says when
    /// it hears of it.
    pub(crate) fn time_out(&mut self, now: Instant) -> Vec<RequestId> {
        let waiting = self.patient();
        let timed_out = waiting.take_while(|(_, caller)| caller.until <= now);
        let timed_out: Vec<_> = timed_out.map(|(&request, _)| request).collect();
        if let Some(&last) = timed_out.last() {
            self.timed_out = last;
        }
        timed_out
    }

    /// When the next one has waited too long.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.patient().next().map(|(_, caller)| caller.until)
    }

    /// Those who have not waited too long yet, oldest first.
    fn patient(&self) -> impl Iterator<Item = (&RequestId, &PendingRequest)> {
        let after = (Bound::Excluded(self.timed_out), Bound::Unbounded);
        self.waiting.range(after)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn the_oldest_runs_out_of_time_first() {
        let mut pending = PendingRequests::new(Duration::from_nanos(10));
        let (first, mut first_answer) = oneshot::channel();
        let (second, mut second_answer) = oneshot::channel();
        let first = pending.add(Instant(0), Reply::Plain(first), true);
        let second = pending.add(Instant(5), Reply::Plain(second), false);
        assert!(pending.is_read(first) && !pending.is_read(second));
        assert_eq!(pending.deadline(), Some(Instant(10)));
        assert_eq!(pending.time_out(Instant(10)), [first]);
        assert_eq!(pending.time_out(Instant(11)), [], "told once");
        assert_eq!(pending.deadline(), Some(Instant(15)));
        pending.answer(first, Err(RequestError::Dropped), || None);
        assert_eq!(first_answer.try_recv(), Ok(Err(RequestError::Dropped)));
        pending.answer(second, Err(RequestError::Busy), || None);
        assert_eq!(second_answer.try_recv(), Ok(Err(RequestError::Busy)));
        assert_eq!(pending.deadline(), None);
        // An answer that comes too late is nobody's.
        pending.answer(second, Err(RequestError::Busy), || None);
    }
}

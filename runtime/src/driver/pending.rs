//! In-flight client requests and their deadlines.

use quorate_core::queue_map::QueueMap;
use quorate_core::replica;
use quorate_core::{Duration, Instant, RequestError, RequestId};

use crate::mailbox::Reply;

/// Requests that await a reply, oldest first. IDs increase with time and all requests have the same
/// timeout, so the first one always expires next and no per-request timer is needed.
#[derive(Debug)]
pub(crate) struct PendingRequests {
    waiting: QueueMap<RequestId, PendingRequest>,
    last: RequestId,
    /// The highest ID that `time_out` has returned. Requests up to it may still await their reply.
    timed_out: RequestId,
    timeout: Duration,
}

#[derive(Debug)]
struct PendingRequest {
    reply: Reply,
    is_read: bool,
    expires_at: Instant,
}

impl PendingRequests {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            waiting: QueueMap::default(),
            last: RequestId::ZERO,
            timed_out: RequestId::ZERO,
            timeout,
        }
    }

    pub(crate) fn add(&mut self, now: Instant, reply: Reply, is_read: bool) -> RequestId {
        self.last = self.last.next();
        let expires_at = now + self.timeout;
        let entry = PendingRequest {
            reply,
            is_read,
            expires_at,
        };
        self.waiting.insert(self.last, entry);
        self.last
    }

    pub(crate) fn is_read(&self, request: RequestId) -> bool {
        let entry = self.waiting.get(request);
        entry.is_some_and(|entry| entry.is_read)
    }

    pub(crate) fn respond(
        &mut self,
        request: RequestId,
        result: Result<replica::Reply, RequestError>,
        age: impl FnOnce() -> Option<Duration>,
    ) {
        if let Some(entry) = self.waiting.remove(request) {
            entry.reply.send(result, age);
        }
    }

    /// Returns the requests that have timed out since the last call. They stay pending until core,
    /// notified of the timeout, replies to them.
    pub(crate) fn time_out(&mut self, now: Instant) -> Vec<RequestId> {
        let waiting = self.not_timed_out();
        let timed_out = waiting.take_while(|(_, entry)| entry.expires_at <= now);
        let timed_out: Vec<_> = timed_out.map(|(request, _)| request).collect();
        if let Some(&last) = timed_out.last() {
            self.timed_out = last;
        }
        timed_out
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.not_timed_out()
            .next()
            .map(|(_, entry)| entry.expires_at)
    }

    fn not_timed_out(&self) -> impl Iterator<Item = (RequestId, &PendingRequest)> {
        self.waiting.iter_from(self.timed_out.next())
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn the_oldest_request_times_out_first() {
        let mut pending = PendingRequests::new(Duration::from_nanos(10));
        let (first, mut first_response) = oneshot::channel();
        let (second, mut second_response) = oneshot::channel();
        let first = pending.add(Instant(0), Reply::Plain(first), true);
        let second = pending.add(Instant(5), Reply::Plain(second), false);
        assert!(pending.is_read(first) && !pending.is_read(second));
        assert_eq!(pending.deadline(), Some(Instant(10)));
        assert_eq!(pending.time_out(Instant(10)), [first]);
        assert_eq!(pending.time_out(Instant(11)), [], "reported only once");
        assert_eq!(pending.deadline(), Some(Instant(15)));
        pending.respond(first, Err(RequestError::Dropped), || None);
        assert_eq!(first_response.try_recv(), Ok(Err(RequestError::Dropped)));
        pending.respond(second, Err(RequestError::Busy), || None);
        assert_eq!(second_response.try_recv(), Ok(Err(RequestError::Busy)));
        assert_eq!(pending.deadline(), None);
        // A second reply is ignored.
        pending.respond(second, Err(RequestError::Busy), || None);
    }
}

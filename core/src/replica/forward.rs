//! Forwards writes from a follower to the leader.
//!
//! A forwarded write carries a request ID, so it is safe to resend after a leader change or a
//! timeout. This member responds when it applies the first entry with that ID.
//!
//! A leader queues its own clients' writes here while it transfers leadership or throttles writes.
//!
//! Two kinds of ID appear here. A `RequestId` is local, and names a call that waits for its reply.
//! A *request ID* in the comments is a `ClientRequest`, which is replicated with the write so that
//! the store can recognize duplicates. It is either a client's opaque string, or a sequence number
//! in a *session*.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::config::Config;
use crate::ids::{Index, NodeId, RequestId, Term};
use crate::raft::Forwarded;
use crate::store::{ClientRequest, Command, RequestKey};
use crate::thresholds::Thresholds;
use crate::time::{Duration, Instant};

/// How many times the retry interval doubles. It is kept low because a client waits only a few
/// election timeouts, and a lost write must be resent within that time.
const DOUBLINGS_MAX: u32 = 1;

const AT_ONCE: Instant = Instant(0);

const NEVER: Instant = Instant(u64::MAX);

/// The writes of this member's clients that are being forwarded to the leader.
///
/// Invariants: `open`, `due` and `awaited` hold the same requests; `bytes` is their total weight;
/// `own` holds the sequence numbers that this member assigned to them.
#[derive(Clone, Debug)]
pub(super) struct Forwards {
    client: u64,
    sequence: u64,
    own: BTreeSet<u64>,
    open: BTreeMap<RequestId, Open>,
    due: BTreeSet<(Instant, RequestId)>,
    /// The pending requests for each request ID. There can be several if a client retries at this
    /// member.
    awaited: BTreeMap<RequestKey, BTreeSet<RequestId>>,
    bytes: usize,
    /// The term and leader to which writes were last sent.
    leader: Option<(Term, NodeId)>,
    /// The minimum wait for a response before a write is resent to the same leader.
    timeout: Duration,
    pub(super) bytes_per_timeout: usize,
}

#[derive(Clone, Debug)]
struct Open {
    command: Arc<Command>,
    key: RequestKey,
    due: Instant,
    attempts: u32,
    outcome: WriteOutcome,
    /// Whether it was queued because this member led and was throttling or pacing writes.
    is_throttled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteOutcome {
    /// It is in no log, or only at positions that can never commit.
    NotDone,
    /// It may be in the log.
    Unknown,
}

impl Forwards {
    /// `client` becomes this process's session ID, and must be random so that it is unique.
    pub(super) fn new(config: &Config, client: u64) -> Self {
        Self {
            client,
            sequence: 0,
            own: BTreeSet::new(),
            open: BTreeMap::new(),
            due: BTreeSet::new(),
            awaited: BTreeMap::new(),
            bytes: 0,
            leader: None,
            timeout: config.election_timeout,
            bytes_per_timeout: Thresholds::default().forward_bytes_per_timeout,
        }
    }

    /// Queues a write that is not in the log at or before `since`. A write without a request ID
    /// gets one from this process's session, and its `outcome` must be `NotDone`.
    pub(super) fn add(
        &mut self,
        request: RequestId,
        command: Arc<Command>,
        outcome: WriteOutcome,
        since: Index,
    ) {
        assert!(
            outcome == WriteOutcome::NotDone || command.client.is_some(),
            "request {request} could be applied twice"
        );
        let command = self.with_request_id(command, since);
        let id = command.client.as_ref().expect("just named");
        let key = RequestKey::of(id);
        let holds_nothing = self.bytes == 0 && self.due.is_empty() && self.awaited.is_empty();
        assert!(
            !self.open.is_empty() || holds_nothing && self.own.len() <= 1,
            "a forwarded write has ended, but still counts"
        );
        self.bytes += command.weight();
        self.awaited.entry(key.clone()).or_default().insert(request);
        let due = AT_ONCE;
        self.due.insert((due, request));
        let open = Open {
            command,
            key,
            due,
            attempts: 0,
            outcome,
            is_throttled: false,
        };
        let before = self.open.insert(request, open);
        assert!(before.is_none(), "duplicate request {request}");
    }

    /// Whether any write is due to be sent to `leader`. A change of leader makes all of them due.
    pub(super) fn are_due(&mut self, now: Instant, leader: (Term, NodeId)) -> bool {
        if self.leader != Some(leader) {
            self.leader = Some(leader);
            self.retry_now();
        }
        self.deadline().is_some_and(|due| due <= now)
    }

    /// Takes the next batch of writes that [are due](Self::are_due), oldest first, and schedules
    /// their retries. Only a single write may exceed `bytes_max`.
    pub(super) fn next(
        &mut self,
        now: Instant,
        bytes_max: usize,
        count_max: usize,
    ) -> Vec<Forwarded> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(&(due, request)) = self.due.first()
            && due <= now
            && batch.len() < count_max
        {
            let open = &self.open[&request];
            bytes += open.command.weight();
            if bytes > bytes_max && !batch.is_empty() {
                break;
            }
            batch.push(Forwarded {
                ticket: request.0,
                command: open.command.clone(),
            });
            let doublings = open.attempts.min(DOUBLINGS_MAX);
            // The more bytes are in flight, the longer a slow link needs to deliver them.
            let transit = u32::try_from(self.bytes / self.bytes_per_timeout).unwrap_or(u32::MAX);
            let timeouts = transit.saturating_add(1 << doublings);
            self.schedule(request, now + self.timeout.saturating_mul(timeouts));
            let open = self.open.get_mut(&request).expect("a due request is open");
            open.attempts += 1;
        }
        batch
    }

    pub(super) fn mark_throttled(&mut self, request: RequestId) {
        if let Some(open) = self.open.get_mut(&request) {
            open.is_throttled = true;
        }
    }

    pub(super) fn is_throttled(&self, request: RequestId) -> bool {
        self.open.get(&request).is_some_and(|it| it.is_throttled)
    }

    pub(super) fn retry_throttled(&mut self) {
        let waiting = self.due.iter().take_while(|&&(due, _)| due < NEVER);
        let requests: Vec<_> = waiting.map(|&(_, request)| request).collect();
        for request in requests {
            self.schedule(request, AT_ONCE);
        }
    }

    pub(super) fn mark_sent(&mut self, request: RequestId) {
        if let Some(open) = self.open.get_mut(&request) {
            open.outcome = WriteOutcome::Unknown;
        }
    }

    /// Records that this member appended the write as leader. It needs no retry until the leader
    /// changes.
    pub(super) fn proposed(&mut self, request: RequestId) {
        self.mark_sent(request);
        self.schedule(request, NEVER);
    }

    pub(super) fn refused(&mut self, request: RequestId, due: Instant) {
        if self.open.contains_key(&request) {
            self.schedule(request, due);
        }
    }

    /// Makes all writes due immediately, because the leader may not have received them.
    pub(super) fn retry_now(&mut self) {
        let requests: Vec<_> = self.due.iter().map(|&(_, request)| request).collect();
        for request in requests {
            self.schedule(request, AT_ONCE);
        }
    }

    /// Removes and returns the requests that wait for `id`, whose entry was just applied.
    pub(super) fn applied(&mut self, id: &ClientRequest) -> BTreeSet<RequestId> {
        if self.awaited.is_empty() {
            return BTreeSet::new();
        }
        let requests = self.awaited.remove(&RequestKey::of(id)).unwrap_or_default();
        for request in &requests {
            self.forget(*request);
        }
        requests
    }

    /// Removes and returns the requests that wait for `id` and were authorized under a version of
    /// the users and roles other than `current`. The store has just refused an entry with `id`
    /// because permissions had changed. Requests that were authorized again since then keep
    /// waiting, because their own entries may still succeed.
    pub(super) fn take_outdated(
        &mut self,
        id: &ClientRequest,
        current: Index,
    ) -> BTreeSet<RequestId> {
        let awaited = self.awaited.get(&RequestKey::of(id));
        let mut requests = awaited.cloned().unwrap_or_default();
        requests.retain(|request| {
            let admitted = self.open[request].command.admitted;
            admitted.is_some_and(|at| at != current)
        });
        for &request in &requests {
            self.cancel(request);
        }
        requests
    }

    /// Whether `id` is a numbered ID from a client's own session. Only such a client can be told
    /// that its session has `Expired`. Others get an unknown outcome instead.
    pub(super) fn is_client_session(&self, id: &ClientRequest) -> bool {
        matches!(id, ClientRequest::Numbered { client, .. } if *client != self.client)
    }

    /// Removes a write and returns what is known of its outcome, or `None` if it is not pending.
    pub(super) fn cancel(&mut self, request: RequestId) -> Option<WriteOutcome> {
        let open = self.forget(request)?;
        if let Some(requests) = self.awaited.get_mut(&open.key) {
            requests.remove(&request);
            if requests.is_empty() {
                self.awaited.remove(&open.key);
            }
        }
        Some(open.outcome)
    }

    /// Removes a write only if it certainly had no effect, and returns whether it did.
    pub(super) fn cancel_if_not_done(&mut self, request: RequestId) -> bool {
        let open = self.open.get(&request);
        open.is_some_and(|open| open.outcome == WriteOutcome::NotDone)
            && self.cancel(request).is_some()
    }

    pub(super) fn requests(&self) -> Vec<RequestId> {
        self.open.keys().copied().collect()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let next = self.due.first().map(|&(due, _)| due);
        next.filter(|&due| due < NEVER)
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn commands(&self) -> impl Iterator<Item = &Command> {
        self.open.values().map(|open| &*open.command)
    }

    /// Prepares a write that is sent only once, and whose result no request waits for.
    pub(super) fn unawaited(&mut self, mut command: Command) -> Forwarded {
        command.client = Some(self.next_request_id());
        self.own.remove(&self.sequence);
        Forwarded {
            ticket: Forwarded::UNAWAITED,
            command: Arc::new(command),
        }
    }

    /// Gives the command a request ID under which it executes at most once, however late a
    /// duplicate arrives.
    fn with_request_id(&mut self, command: Arc<Command>, since: Index) -> Arc<Command> {
        let client = match &command.client {
            None => self.next_request_id(),
            // The store remembers opaque IDs only for a while. `since` lets it refuse a copy that
            // is so late that the first execution may have been forgotten.
            Some(ClientRequest::Opaque(id)) => ClientRequest::Passed {
                id: id.clone(),
                since,
            },
            Some(ClientRequest::Numbered { .. } | ClientRequest::Passed { .. }) => return command,
        };
        Arc::new(Command {
            client: Some(client),
            admitted: command.admitted,
            operation: command.operation.clone(),
        })
    }

    fn next_request_id(&mut self) -> ClientRequest {
        self.sequence += 1;
        self.own.insert(self.sequence);
        // Acknowledge all requests below the oldest pending one, so the store drops their
        // responses.
        let oldest = self.own.first().expect("just inserted");
        ClientRequest::Numbered {
            client: self.client,
            sequence: self.sequence,
            acked: oldest - 1,
        }
    }

    fn schedule(&mut self, request: RequestId, due: Instant) {
        let open = self.open.get_mut(&request).expect("it is open");
        self.due.remove(&(open.due, request));
        open.due = due;
        self.due.insert((due, request));
    }

    fn forget(&mut self, request: RequestId) -> Option<Open> {
        let open = self.open.remove(&request)?;
        self.due.remove(&(open.due, request));
        self.bytes -= open.command.weight();
        if let Some(ClientRequest::Numbered {
            client, sequence, ..
        }) = open.command.client
            && client == self.client
        {
            self.own.remove(&sequence);
        }
        Some(open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Index;
    use crate::store::{Delete, Operation, Path, Scope};

    const LEADER: (Term, NodeId) = (Term(3), NodeId(2));

    fn command(id: Option<ClientRequest>) -> Arc<Command> {
        Arc::new(Command {
            client: id,
            admitted: Some(Index(8)),
            operation: Operation::Delete(Delete {
                path: Path::root().child(b"a"),
                scope: Scope::Key,
            }),
        })
    }

    fn add(forwards: &mut Forwards, request: u64, id: Option<ClientRequest>, since: u64) {
        let outcome = WriteOutcome::NotDone;
        forwards.add(RequestId(request), command(id), outcome, Index(since));
    }

    fn forwards(count: u64) -> Forwards {
        let mut forwards = Forwards::new(&Config::default(), 7);
        for request in 1..=count {
            add(&mut forwards, request, None, 8);
        }
        forwards
    }

    fn tickets(batch: &[Forwarded]) -> Vec<u64> {
        batch.iter().map(|request| request.ticket).collect()
    }

    fn numbered(sequence: u64) -> ClientRequest {
        ClientRequest::Numbered {
            client: 7,
            sequence,
            acked: 0,
        }
    }

    #[test]
    fn each_write_is_forwarded_once_per_leader() {
        let mut forwards = forwards(3);
        let now = Instant(5);
        assert!(forwards.are_due(now, LEADER));
        assert_eq!(tickets(&forwards.next(now, 1 << 20, 2)), [1, 2]);
        assert_eq!(tickets(&forwards.next(now, 1 << 20, 2)), [3]);
        assert!(!forwards.are_due(now, LEADER));
        assert!(forwards.are_due(now, (Term(4), NodeId(3))));
        assert_eq!(
            tickets(&forwards.next(now, 0, 9)),
            [1],
            "a batch holds at least one write"
        );
        assert_eq!(tickets(&forwards.next(now, 1 << 20, 9)), [2, 3]);
    }

    #[test]
    fn the_timeout_grows_with_each_attempt() {
        let mut forwards = forwards(1);
        let timeout = Config::default().election_timeout;
        let mut now = Instant(0);
        for doublings in [0, 1, 1, 1] {
            assert!(forwards.are_due(now, LEADER));
            assert_eq!(forwards.next(now, 0, 9).len(), 1);
            let due = now + timeout * (1 << doublings);
            assert_eq!(forwards.deadline(), Some(due));
            now = due;
        }
        forwards.refused(RequestId(1), now);
        assert_eq!(forwards.deadline(), Some(now));
        forwards.proposed(RequestId(1));
        assert_eq!(
            forwards.deadline(),
            None,
            "the write is in this member's log"
        );
        assert!(
            forwards.are_due(now, (Term(9), NodeId(1))),
            "a new leader may not have the entry"
        );
    }

    #[test]
    fn all_requests_with_one_id_get_the_response() {
        let mut forwards = forwards(0);
        let id = ClientRequest::Opaque("x".into());
        for (request, since) in [(1, 8), (2, 9)] {
            add(&mut forwards, request, Some(id.clone()), since);
        }
        let forwarded_id = |since| ClientRequest::Passed {
            id: "x".into(),
            since: Index(since),
        };
        let batch = forwards.next(Instant(0), 1 << 20, 9);
        let ids: Vec<_> = batch
            .iter()
            .map(|write| write.command.client.clone())
            .collect();
        assert_eq!(ids, [Some(forwarded_id(8)), Some(forwarded_id(9))]);
        assert_eq!(forwards.applied(&numbered(1)), [].into());
        assert_eq!(
            forwards.applied(&forwarded_id(3)),
            [RequestId(1), RequestId(2)].into()
        );
        assert_eq!((forwards.len(), forwards.bytes()), (0, 0));
        assert_eq!(forwards.deadline(), None);
    }

    #[test]
    fn an_outdated_copy_does_not_refuse_a_write_that_was_authorized_again() {
        let mut forwards = forwards(0);
        let id = ClientRequest::Opaque("x".into());
        add(&mut forwards, 1, Some(id.clone()), 8);
        assert_eq!(forwards.take_outdated(&id, Index(8)), [].into());
        assert_eq!(forwards.take_outdated(&id, Index(9)), [RequestId(1)].into());
        assert_eq!((forwards.len(), forwards.bytes()), (0, 0));
    }

    #[test]
    fn completed_writes_are_acknowledged() {
        let mut forwards = forwards(3);
        forwards.applied(&numbered(2));
        add(&mut forwards, 4, None, 8);
        forwards.applied(&numbered(1));
        add(&mut forwards, 5, None, 8);
        let batch = forwards.next(Instant(0), 1 << 20, 9);
        let acked: Vec<_> = batch
            .iter()
            .map(|request| match request.command.client {
                Some(ClientRequest::Numbered {
                    sequence, acked, ..
                }) => (sequence, acked),
                Some(_) | None => panic!("a forwarded write must be numbered"),
            })
            .collect();
        assert_eq!(acked, [(3, 0), (4, 0), (5, 2)]);
        let mut admitted = batch.iter().map(|request| request.command.admitted);
        assert!(
            admitted.all(|index| index == Some(Index(8))),
            "assigning an ID keeps the index of the authorization"
        );
    }

    #[test]
    fn a_cancellation_reports_whether_the_write_may_commit() {
        let mut forwards = forwards(2);
        let maybe_committed = command(Some(ClientRequest::Opaque("x".into())));
        forwards.add(
            RequestId(3),
            maybe_committed,
            WriteOutcome::Unknown,
            Index(8),
        );
        forwards.mark_sent(RequestId(1));
        assert!(
            !forwards.cancel_if_not_done(RequestId(1))
                && !forwards.cancel_if_not_done(RequestId(3))
        );
        assert_eq!(forwards.cancel(RequestId(1)), Some(WriteOutcome::Unknown));
        assert!(forwards.cancel_if_not_done(RequestId(2)));
        assert_eq!(forwards.cancel(RequestId(2)), None);
        assert_eq!(forwards.cancel(RequestId(3)), Some(WriteOutcome::Unknown));
        assert_eq!(forwards.bytes(), 0);
    }
}

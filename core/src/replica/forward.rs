//! Forwards writes from a follower to the leader.
//!
//! A forwarded write carries a request ID, so it is safe to resend after a leader change or a
//! timeout. This member responds when it applies the first entry with that ID.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::config::Config;
use crate::ids::{Index, NodeId, RequestId, Term};
use crate::raft::Forwarded;
use crate::store::{ClientRequest, Command, RequestKey};
use crate::thresholds::Thresholds;
use crate::time::{Duration, Instant};

/// So often the pause between two attempts doubles. Seldom: a client waits for a few election
/// timeouts, and what was lost on the way is to be tried again within them.
const DOUBLINGS_MAX: u32 = 1;

/// When to pass on again what need not be.
const NEVER: Instant = Instant(u64::MAX);

/// The writes of this member's clients that it does not lead.
///
/// Invariants: `open`, `due` and `awaited` hold the same requests; `bytes` is their weight; `own`
/// holds the sequences of those that this member named itself.
#[derive(Clone, Debug)]
pub(super) struct Forwards {
    /// Names this process to the store: no other process has the same.
    client: u64,
    sequence: u64,
    own: BTreeSet<u64>,
    open: BTreeMap<RequestId, Open>,
    /// When each is to be passed on, or again.
    due: BTreeSet<(Instant, RequestId)>,
    /// Who waits for which id. A client may have repeated a request at this same member.
    awaited: BTreeMap<RequestKey, BTreeSet<RequestId>>,
    bytes: usize,
    /// Whom they were passed on to.
    leader: Option<(Term, NodeId)>,
    /// The least time before one is passed on again to the same leader.
    patience: Duration,
    pub(super) bytes_per_timeout: usize,
}

#[derive(Clone, Debug)]
struct Open {
    command: Arc<Command>,
    key: RequestKey,
    due: Instant,
    attempts: u32,
    fate: Fate,
}

/// What may have become of a write that has no answer yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// It is in no log, or where it can never be committed.
    NotDone,
    /// It may be in the log.
    Unknown,
}

impl Forwards {
    /// None yet. `client` is drawn at random.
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
            patience: config.election_timeout,
            bytes_per_timeout: Thresholds::default().forward_bytes_per_timeout,
        }
    }

    /// Takes in a write of this fate so far, of which nothing stands in the log through `since`.
    /// One without an id gets one of this process, and has not been done.
    pub(super) fn add(
        &mut self,
        request: RequestId,
        command: Arc<Command>,
        fate: Fate,
        since: Index,
    ) {
        assert!(
            fate == Fate::NotDone || command.client.is_some(),
            "request {request} could be applied twice"
        );
        let command = self.named(command, since);
        let id = command.client.as_ref().expect("just named");
        let key = RequestKey::of(id);
        self.bytes += command.weight();
        self.awaited.entry(key.clone()).or_default().insert(request);
        let due = Instant::default();
        self.due.insert((due, request));
        let open = Open {
            command,
            key,
            due,
            attempts: 0,
            fate,
        };
        let before = self.open.insert(request, open);
        assert!(before.is_none(), "request {request} came twice");
    }

    /// Whether some are to be passed on to this leader now. What the one before was given time for
    /// is due at once.
    pub(super) fn are_due(&mut self, now: Instant, leader: (Term, NodeId)) -> bool {
        if self.leader != Some(leader) {
            self.leader = Some(leader);
            self.hurry();
        }
        self.deadline().is_some_and(|due| due <= now)
    }

    /// The next batch of those that [are due](Self::are_due), oldest first: at most `bytes_max`,
    /// and one in any case.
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
            let transit = u32::try_from(self.bytes / self.bytes_per_timeout).unwrap_or(u32::MAX);
            let timeouts = transit.saturating_add(1 << doublings);
            self.schedule(request, now + self.patience.saturating_mul(timeouts));
            let open = self.open.get_mut(&request).expect("it is due");
            open.attempts += 1;
        }
        batch
    }

    /// It is in a log, or on its way there.
    pub(super) fn told(&mut self, request: RequestId) {
        if let Some(open) = self.open.get_mut(&request) {
            open.fate = Fate::Unknown;
        }
    }

    /// It is in the log of this member, which leads: it stays there for as long as that is so.
    pub(super) fn proposed(&mut self, request: RequestId) {
        self.told(request);
        self.schedule(request, NEVER);
    }

    /// The leader would not take it: to be passed on again at `due`.
    pub(super) fn refused(&mut self, request: RequestId, due: Instant) {
        if self.open.contains_key(&request) {
            self.schedule(request, due);
        }
    }

    /// The leader may never have got what was passed on to it: all of it again.
    pub(super) fn hurry(&mut self) {
        let requests: Vec<_> = self.due.iter().map(|&(_, request)| request).collect();
        for request in requests {
            self.schedule(request, Instant::default());
        }
    }

    /// An entry with this id was applied: who waited for that.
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

    /// Whether a client that waits here gave that id itself, and so can be told that it expired.
    pub(super) fn is_of_client(&self, id: &ClientRequest) -> bool {
        matches!(id, ClientRequest::Numbered { client, .. } if *client != self.client)
    }

    /// Nobody waits for it any more; `None` where it is not here.
    pub(super) fn cancel(&mut self, request: RequestId) -> Option<Fate> {
        let open = self.forget(request)?;
        if let Some(requests) = self.awaited.get_mut(&open.key) {
            requests.remove(&request);
            if requests.is_empty() {
                self.awaited.remove(&open.key);
            }
        }
        Some(open.fate)
    }

    /// Forgets one that was not done, and says whether it was one.
    pub(super) fn give_up(&mut self, request: RequestId) -> bool {
        let open = self.open.get(&request);
        open.is_some_and(|open| open.fate == Fate::NotDone) && self.cancel(request).is_some()
    }

    /// All of them, oldest first.
    pub(super) fn requests(&self) -> Vec<RequestId> {
        self.open.keys().copied().collect()
    }

    /// When the next one is to be passed on.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let next = self.due.first().map(|&(due, _)| due);
        next.filter(|&due| due < NEVER)
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    /// What they weigh, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The write with a request id under which it is done once, however late it is repeated.
    fn named(&mut self, command: Arc<Command>, since: Index) -> Arc<Command> {
        let client = match &command.client {
            None => self.number(),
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

    /// The next id of this process.
    fn number(&mut self) -> ClientRequest {
        self.sequence += 1;
        self.own.insert(self.sequence);
        // Everything below the oldest open one is answered: the store need not keep it.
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

    fn forwards(count: u64) -> Forwards {
        let mut forwards = Forwards::new(&Config::default(), 7);
        for request in 1..=count {
            forwards.add(RequestId(request), command(None), Fate::NotDone, Index(8));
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
    fn each_is_passed_on_once_and_again_to_the_next_leader() {
        let mut forwards = forwards(3);
        let now = Instant(5);
        assert!(forwards.are_due(now, LEADER));
        assert_eq!(tickets(&forwards.next(now, 1 << 20, 2)), [1, 2]);
        assert_eq!(tickets(&forwards.next(now, 1 << 20, 2)), [3]);
        assert!(!forwards.are_due(now, LEADER));
        assert!(forwards.are_due(now, (Term(4), NodeId(3))));
        assert_eq!(tickets(&forwards.next(now, 0, 9)), [1], "one at least");
        assert_eq!(tickets(&forwards.next(now, 1 << 20, 9)), [2, 3]);
    }

    #[test]
    fn patience_grows_with_each_attempt() {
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
        assert_eq!(forwards.deadline(), None, "it is in this member's own log");
        assert!(forwards.are_due(now, (Term(9), NodeId(1))), "no longer");
    }

    #[test]
    fn an_answer_goes_to_all_who_asked_with_one_id() {
        let mut forwards = forwards(0);
        let id = ClientRequest::Opaque("x".into());
        for (request, since) in [(1, 8), (2, 9)] {
            let command = command(Some(id.clone()));
            forwards.add(RequestId(request), command, Fate::NotDone, Index(since));
        }
        let named = |since| ClientRequest::Passed {
            id: "x".into(),
            since: Index(since),
        };
        let batch = forwards.next(Instant(0), 1 << 20, 9);
        let names: Vec<_> = batch.iter().map(|one| one.command.client.clone()).collect();
        assert_eq!(names, [Some(named(8)), Some(named(9))]);
        assert_eq!(forwards.applied(&numbered(1)), [].into());
        assert_eq!(
            forwards.applied(&named(3)),
            [RequestId(1), RequestId(2)].into()
        );
        assert_eq!((forwards.len(), forwards.bytes()), (0, 0));
        assert_eq!(forwards.deadline(), None);
    }

    #[test]
    fn what_is_answered_is_acknowledged() {
        let mut forwards = forwards(3);
        forwards.applied(&numbered(2));
        forwards.add(RequestId(4), command(None), Fate::NotDone, Index(8));
        forwards.applied(&numbered(1));
        forwards.add(RequestId(5), command(None), Fate::NotDone, Index(8));
        let batch = forwards.next(Instant(0), 1 << 20, 9);
        let acked: Vec<_> = batch
            .iter()
            .map(|request| match request.command.client {
                Some(ClientRequest::Numbered {
                    sequence, acked, ..
                }) => (sequence, acked),
                Some(_) | None => panic!("not numbered"),
            })
            .collect();
        assert_eq!(acked, [(3, 0), (4, 0), (5, 2)]);
        let mut admitted = batch.iter().map(|request| request.command.admitted);
        assert!(
            admitted.all(|at| at == Some(Index(8))),
            "named, not admitted anew"
        );
    }

    #[test]
    fn who_gives_up_learns_whether_it_may_be_done() {
        let mut forwards = forwards(2);
        let hidden = command(Some(ClientRequest::Opaque("x".into())));
        forwards.add(RequestId(3), hidden, Fate::Unknown, Index(8));
        forwards.told(RequestId(1));
        assert!(!forwards.give_up(RequestId(1)) && !forwards.give_up(RequestId(3)));
        assert_eq!(forwards.cancel(RequestId(1)), Some(Fate::Unknown));
        assert!(forwards.give_up(RequestId(2)));
        assert_eq!(forwards.cancel(RequestId(2)), None);
        assert_eq!(forwards.cancel(RequestId(3)), Some(Fate::Unknown));
        assert_eq!(forwards.bytes(), 0);
    }
}

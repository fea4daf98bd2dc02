//! L1 to L7, R17: linearizability, with the ledger as the witness order.
//!
//! Each response must equal the model's at the index in its header and respect real-time order. A
//! forwarded command may appear in the ledger several times, but takes effect only once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_core::raft::Payload;
use quorate_core::store::v3::Request;
use quorate_core::store::{
    Body, ClientRequest, Command, Consistency, Content, Header, Operation, Query, Refusal,
    Response, Scope, StoreError,
};
use quorate_core::{Index, RequestError};

use super::forwarding::drawn;
use super::rule::{Commit, Rules};
use super::v3::request::{Access, is_internal};
use super::{Checks, Verdict, Violation, ensure};
use crate::check::ledger::Ledger;
use crate::check::model::{Answer, Model};

pub(super) const RULES: Rules = Rules {
    commit: &[commands_were_requested],
    ..Rules::NONE
};

#[doc(hidden)]
pub use {ClientHistory as Witness, Invocation as Asked};

/// A client request.
#[derive(Clone, Debug)]
pub enum Invocation {
    /// A v2 write, or any v3 call.
    Write(Arc<Command>),
    /// A v2 read.
    Read(Query),
}

/// All client operations of a run.
#[derive(Clone, Debug, Default)]
pub struct ClientHistory {
    open: BTreeMap<u64, Open>,
    /// The highest index that a completed write or linearizable read has shown to a client.
    shown: Index,
    /// The last entry whose effect was acknowledged to a client.
    acknowledged: Index,
    /// The operation to which each entry was attributed.
    claims: BTreeMap<Index, u64>,
    /// Per command: how often it was submitted, refused, applied and expired.
    counts: BTreeMap<Vec<u8>, Counts>,
    /// The encoded command of each submission.
    handed: Vec<Vec<u8>>,
    /// Member-assigned request IDs (session and sequence number) of applied commands.
    given: BTreeSet<(u64, u64)>,
}

#[derive(Clone, Debug)]
struct Open {
    asked: Invocation,
    /// The highest index visible to any client when the operation began.
    floor: Index,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    handed_in: u64,
    refused: u64,
    done: u64,
    /// Forwarded copies that committed after their request ID had expired.
    expired: u64,
}

impl ClientHistory {
    /// Records the invocation of `operation`.
    pub fn asks(&mut self, operation: u64, asked: Invocation) {
        let floor = self.shown;
        self.open.insert(operation, Open { asked, floor });
    }

    /// Records a submission of `command` to a node, retries included, and returns its number.
    pub fn hands_in(&mut self, command: &Command) -> u64 {
        let key = encoded(command);
        self.counts.entry(key.clone()).or_default().handed_in += 1;
        self.handed.push(key);
        self.handed.len() as u64 - 1
    }

    /// Records that a node definitively refused submission `handed`.
    ///
    /// # Errors
    /// Fails with L5 if the command was applied nevertheless.
    pub fn refuses(&mut self, handed: u64) -> Verdict {
        let key = &self.handed[place(handed)];
        let command: Command = postcard::from_bytes(key).expect("it was a command");
        let counts = self.counts.entry(key.clone()).or_default();
        counts.refused += 1;
        balanced(&command, *counts)
    }

    /// Checks a report of an unknown outcome for submission `handed`, made although the client is
    /// still waiting and no snapshot hides the result.
    ///
    /// # Errors
    /// Fails with L5 unless a forwarded copy committed after its request ID had expired.
    pub fn drops(&self, node_index: usize, handed: u64) -> Verdict {
        let key = &self.handed[place(handed)];
        let counts = self.counts[key];
        ensure(counts.expired > 0, "L5", &[node_index], || {
            let command: Command = postcard::from_bytes(key).expect("it was a command");
            format!(
                "n{node_index} needlessly reports an unknown outcome for {command:?}: {counts:?}"
            )
        })
    }

    /// Whether submission `handed` carried a client-assigned request ID.
    #[must_use]
    pub fn is_named(&self, handed: u64) -> bool {
        let command = postcard::from_bytes(&self.handed[place(handed)]);
        let command: Command = command.expect("it was a command");
        command.client.is_some()
    }

    /// Records an entry that committed after its request ID expired, if a member forwarded it or a
    /// purge has erased the response to its opaque ID.
    pub fn expires(&mut self, payload: &Payload) {
        let is_opaque = |it: &Command| matches!(it.client, Some(ClientRequest::Opaque(_)));
        if let Payload::Command(command) = payload
            && (as_asked(command) != **command || is_opaque(command))
        {
            let counts = self.counts.entry(encoded(&as_asked(command)));
            counts.or_default().expired += 1;
        }
    }

    /// Records a committed entry. `done` is true if the store executed it, even with an error, and
    /// false if it was a duplicate.
    ///
    /// # Errors
    /// Fails with L5 if the command was never requested, was refused, or was applied too often, and
    /// with L4 if a member-assigned request ID was applied twice.
    pub fn commits(&mut self, payload: &Payload, done: bool) -> Verdict {
        let Payload::Command(command) = payload else {
            return Ok(());
        };
        let invocation = as_asked(command);
        let counts = self.counts.entry(encoded(&invocation)).or_default();
        counts.done += u64::from(done);
        let counts = *counts;
        if let (Some((session, number, _)), true) = (drawn(command), done) {
            ensure(self.given.insert((session, number)), "L4", &[], || {
                format!("{command:?} was applied twice")
            })?;
        }
        ensure(counts.handed_in > 0, "L5", &[], || {
            format!("{command:?} was committed but never requested")
        })?;
        balanced(&invocation, counts)
    }

    /// Checks the response of `node_index` to `operation`.
    ///
    /// # Errors
    /// Fails with:
    /// - L1 or L2 for a wrong result about a key or a directory.
    /// - L3 if the response contradicts the ledger or real-time order.
    /// - L4 if a retry gets a different response than the first attempt.
    /// - L5 if a request without a sequence number is rejected as expired, unless a purge has
    ///   erased its response.
    /// - L6 if a local read does not match the ledger.
    /// - L7 for a wrong error.
    /// - R17 if a linearizable read is stale.
    pub fn answers(
        &mut self,
        operation: u64,
        node_index: usize,
        result: &Result<Response, RequestError>,
        ledger: &Ledger,
        model: &Model,
    ) -> Verdict {
        let Some(open) = self.open.get(&operation).cloned() else {
            return Err(Violation::new(
                "L3",
                &[node_index],
                format!("second response to one request: {result:?}"),
            ));
        };
        let Some(index) = self.holds(operation, node_index, &open, result, ledger, model)? else {
            return Ok(());
        };
        let access = Access::of(&open.asked);
        if !access.is_read() {
            self.acknowledged = self.acknowledged.max(index);
        }
        if access != Access::LocalRead {
            self.shown = self.shown.max(index);
        }
        Ok(())
    }

    /// Checks the response to an attempt that the client has abandoned. It must still be correct.
    ///
    /// # Errors
    /// Fails like [`answers`](Self::answers), except that real-time order is not checked.
    pub fn overhears(
        &mut self,
        operation: u64,
        node_index: usize,
        asked: &Invocation,
        result: &Result<Response, RequestError>,
        ledger: &Ledger,
        model: &Model,
    ) -> Verdict {
        let (asked, floor) = (asked.clone(), Index::ZERO);
        self.holds(
            operation,
            node_index,
            &Open { asked, floor },
            result,
            ledger,
            model,
        )?;
        Ok(())
    }

    /// Checks a response against the ledger, and returns its log index if it has one.
    fn holds(
        &mut self,
        operation: u64,
        node_index: usize,
        open: &Open,
        result: &Result<Response, RequestError>,
        ledger: &Ledger,
        model: &Model,
    ) -> Result<Option<Index>, Violation> {
        let Open { asked, floor } = open;
        let floor = *floor;
        let (header, outcome) = match result {
            Ok(response) => (response.header, Ok(&response.body)),
            Err(RequestError::Store { header, error }) => (*header, Err(error)),
            // Refused, or unknown outcome: the submission counts check these.
            Err(
                RequestError::NotLeader { .. }
                | RequestError::Busy
                | RequestError::DiskFull
                | RequestError::Dropped
                | RequestError::Stopping,
            ) => return Ok(None),
        };
        let index = header.index();
        ensure(index <= ledger.last(), "L6", &[node_index], || {
            format!("n{node_index} responds at uncommitted index {index}: {result:?}")
        })?;
        // The content of a v3 response is checked when the member produces it (A1).
        let access = Access::of(asked);
        match asked {
            Invocation::Write(command) if access.is_read() => {
                ensure(
                    index >= floor || access == Access::LocalRead,
                    "R17",
                    &[node_index],
                    || {
                        format!(
                            "n{node_index} serves {command:?} at {index} after {floor} was visible"
                        )
                    },
                )?;
            }
            Invocation::Write(command) => {
                ensure(index > floor, "L3", &[node_index], || {
                    format!(
                        "{command:?} is at {index}, but {floor} was visible before its invocation"
                    )
                })?;
                if access == Access::Write {
                    self.write(
                        operation, node_index, command, header, outcome, ledger, model,
                    )?;
                }
            }
            Invocation::Read(query) => read(node_index, query, floor, header, outcome, model)?,
        }
        Ok(Some(index))
    }

    /// Records that the client finished `operation`, with or without a response.
    pub fn closes(&mut self, operation: u64) {
        self.open.remove(&operation);
    }

    /// The last entry whose effect was acknowledged.
    #[must_use]
    pub const fn acknowledged(&self) -> Index {
        self.acknowledged
    }

    fn write(
        &mut self,
        operation: u64,
        node_index: usize,
        command: &Arc<Command>,
        header: Header,
        outcome: Result<&Body, &StoreError>,
        ledger: &Ledger,
        model: &Model,
    ) -> Verdict {
        let index = header.index();
        let is_expired = matches!(outcome, Err(error) if error.reason == Refusal::Expired);
        let has_number = matches!(command.client, Some(ClientRequest::Numbered { .. }));
        let may_expire = has_number || model.v3.purge(index).0 > Index::ZERO;
        ensure(may_expire || !is_expired, "L5", &[node_index], || {
            format!("{command:?} has no sequence number but was rejected as expired")
        })?;
        let own = ledger.get(index).is_some_and(|entry| match &entry.payload {
            Payload::Command(committed) => encoded(&as_asked(committed)) == encoded(command),
            Payload::Empty
            | Payload::Expire { .. }
            | Payload::Configuration(_)
            | Payload::Membership(_)
            | Payload::Renew { .. } => false,
        });
        ensure(own, "L3", &[node_index], || {
            format!("n{node_index} responds to {command:?} with another entry's index {index}")
        })?;
        let claimant = *self.claims.entry(index).or_insert(operation);
        ensure(claimant == operation, "L3", &[node_index], || {
            format!("entry {index} acknowledges two operations")
        })?;
        let expected = model.answer(index);
        let revision = model.revision_at(index);
        let is_counted = revision == Some(header.revision.0);
        let agree = match (expected, outcome) {
            (Some(Answer::Changed(change)), Ok(Body::Changed(event))) => {
                model.changes()[place(change - 1)].agrees(event)
            }
            (Some(Answer::Done), Ok(Body::Done)) => true,
            (Some(Answer::Refused(reason, revision)), Err(error)) => {
                *reason == error.reason && *revision == error.revision.0
            }
            (Some(_) | None, _) => false,
        };
        // A retry with a client-assigned ID must get the original response.
        let id = if !model.is_done(index) {
            "L4"
        } else if outcome.is_err() {
            "L7"
        } else if concerns_directory(&command.operation) {
            "L2"
        } else {
            "L1"
        };
        ensure(agree && is_counted, id, &[node_index], || {
            format!(
                "{command:?} returned {outcome:?} at {header:?}; expected {expected:?} at \
                 {revision:?}"
            )
        })
    }
}

/// Checks that a command is applied at most once per accepted submission, however often members
/// forward it. A request ID does not lower the bound, as the store may evict it before a retry.
fn balanced(command: &Command, counts: Counts) -> Verdict {
    let open = counts.handed_in - counts.refused;
    ensure(counts.done <= open, "L5", &[], || {
        format!("{command:?} was applied more often than it was accepted: {counts:?}")
    })
}

/// Whether the operation creates, appends to or deletes a directory.
const fn concerns_directory(operation: &Operation) -> bool {
    match operation {
        Operation::Put(put) => matches!(put.content, Content::Directory),
        Operation::Append(_) => true,
        Operation::Delete(delete) => matches!(delete.scope, Scope::EmptyDirectory | Scope::Tree),
        Operation::Configure(_)
        | Operation::Publish(_)
        | Operation::Authorize(_)
        | Operation::V3(_)
        | Operation::Guarded { .. } => false,
    }
}

/// The command as the client submitted it, without any ID that a forwarding member added.
fn as_asked(command: &Command) -> Command {
    let client = match &command.client {
        Some(ClientRequest::Passed { id, .. }) => Some(ClientRequest::Opaque(id.clone())),
        client => client.clone().filter(|_| drawn(command).is_none()),
    };
    Command {
        client,
        admitted: command.admitted,
        operation: command.operation.clone(),
    }
}

fn read(
    node_index: usize,
    query: &Query,
    floor: Index,
    header: Header,
    outcome: Result<&Body, &StoreError>,
    model: &Model,
) -> Verdict {
    let index = header.index();
    let fresh = match query.consistency {
        Consistency::Linearizable => index >= floor,
        Consistency::Local { at_least } => header.revision >= at_least,
    };
    let id = match query.consistency {
        Consistency::Linearizable => "R17",
        Consistency::Local { .. } => "L6",
    };
    ensure(fresh, id, &[node_index], || {
        format!(
            "stale read: n{node_index} serves {query:?} at {header:?} after {floor} was visible"
        )
    })?;
    let revision = model.revision_at(index);
    let expected = model.get(index, &query.path, query.recursive);
    let agree = revision == Some(header.revision.0)
        && match (&expected, outcome) {
            (Ok(found), Ok(Body::Found(tree))) => found.agrees(tree),
            (Err(refusal), Err(error)) => {
                *refusal == error.reason && revision == Some(error.revision.0)
            }
            (Ok(_) | Err(_), _) => false,
        };
    let is_directory = matches!(&expected, Ok(found) if found.node.value.is_none());
    let id = match query.consistency {
        Consistency::Local { .. } => "L6",
        Consistency::Linearizable if outcome.is_err() => "L7",
        Consistency::Linearizable if is_directory => "L2",
        Consistency::Linearizable => "L1",
    };
    ensure(agree, id, &[node_index], || {
        format!("{query:?} at {header:?} returned {outcome:?}; expected {expected:?}")
    })
}

/// Whether the result guarantees that the request did not and will not take effect.
#[must_use]
pub const fn is_refusal(result: &Result<Response, RequestError>) -> bool {
    match result {
        Err(
            RequestError::NotLeader { .. }
            | RequestError::Busy
            | RequestError::DiskFull
            | RequestError::Stopping,
        ) => true,
        Ok(_) | Err(RequestError::Store { .. } | RequestError::Dropped) => false,
    }
}

fn place(number: u64) -> usize {
    usize::try_from(number).expect("runs are short")
}

/// Identifies a command, apart from what the receiving member fills in.
fn encoded(command: &Command) -> Vec<u8> {
    let mut command = command.clone();
    if let Operation::V3(call) = &mut command.operation
        && let Request::Grant { id, ttl } = &mut call.request
    {
        (*id, *ttl) = (0, 0);
    }
    postcard::to_allocvec(&command).expect("a command encodes")
}

fn commands_were_requested(checks: &mut Checks, commit: &Commit) -> Verdict {
    let payload = &commit.entry(&checks.ledger).payload;
    // No client requests the two commands with which a new cluster uses up its first indexes.
    if let Some(change) = checks.model.changes().get(commit.changes)
        && &*change.path == b"/_quorate_bootstrap"
    {
        return ensure(change.index == 1 || change.removes(), "L5", &[], || {
            format!("{change:?} shifts the indexes of a cluster that is not new")
        });
    }
    if matches!(payload, Payload::Command(command) if is_internal(command)) {
        return Ok(());
    }
    let done = checks.model.is_done(commit.index);
    checks.witness.commits(payload, done)?;
    if checks.model.is_late(commit.index) {
        checks.witness.expires(payload);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::store::{Action, Audience, Event, NodeState, Path, Put, Tree, When};
    use quorate_core::{ChangeId, ClusterTime, LogId, NodeId, Term, V2Index};

    use super::super::forwarding::DRAWN;
    use super::super::id_of;
    use super::*;
    use crate::check::ledger::Committed;
    use crate::env::clock::Time;

    /// Test fixture: operation 1 created `/a` at entry 1, and operation 2 failed to create it again
    /// at entry 2.
    struct Fixture {
        witness: ClientHistory,
        ledger: Ledger,
        model: Model,
    }

    impl Fixture {
        fn new() -> Self {
            let mut fixture = Self {
                witness: ClientHistory::default(),
                ledger: Ledger::default(),
                model: Model::new(),
            };
            for operation in [1, 2] {
                fixture.witness.asks(operation, create(operation));
                fixture.hands_in(operation);
                assert_eq!(fixture.commit(operation), Ok(()));
            }
            fixture
        }

        fn hands_in(&mut self, operation: u64) -> u64 {
            self.witness.hands_in(&command(operation))
        }

        fn commit(&mut self, operation: u64) -> Verdict {
            self.commit_as(command(operation))
        }

        /// Commits the operation as forwarded by a member under `sequence`.
        fn commit_given(&mut self, operation: u64, sequence: u64) -> Verdict {
            let given = ClientRequest::Numbered {
                client: DRAWN + 7,
                sequence,
                acked: 0,
            };
            self.commit_as(Command {
                client: Some(given),
                admitted: None,
                ..command(operation)
            })
        }

        fn commit_as(&mut self, command: Command) -> Verdict {
            let payload = Payload::Command(command.into());
            self.ledger.push(Committed {
                id: at(self.ledger.last().0 + 1),
                chain: 0,
                stamp: ClusterTime::ZERO,
                payload: payload.clone(),
                stamped: Time(0),
                committed_in: Term(1),
                committed: Time(0),
            });
            self.model.apply(ClusterTime::ZERO, &payload);
            let done = self.model.is_done(self.ledger.last());
            if self.model.is_late(self.ledger.last()) {
                self.witness.expires(&payload);
            }
            self.witness.commits(&payload, done)
        }

        fn answers(&mut self, operation: u64, result: &Result<Response, RequestError>) -> Verdict {
            let (ledger, model) = (&self.ledger, &self.model);
            self.witness.answers(operation, 0, result, ledger, model)
        }

        fn read(&mut self, consistency: Consistency, index: u64, value: &str) -> Verdict {
            let path = Path::root().child(b"a");
            let recursive = false;
            let query = Query {
                path: path.clone(),
                recursive,
                consistency,
            };
            self.witness.asks(9, Invocation::Read(query));
            let node = node(value);
            let children = Vec::new();
            let body = Body::Found(Tree {
                path,
                node,
                children,
            });
            self.answers(
                9,
                &Ok(Response {
                    header: header(index),
                    body,
                }),
            )
        }
    }

    const fn at(index: u64) -> LogId {
        LogId {
            term: Term(1),
            index: Index(index),
        }
    }

    const fn header(index: u64) -> Header {
        Header {
            member: NodeId(1),
            term: Term(1),
            applied: at(index),
            revision: V2Index(if index == 0 { 0 } else { 1 }),
            now: ClusterTime::ZERO,
        }
    }

    fn create(operation: u64) -> Invocation {
        Invocation::Write(Arc::new(command(operation)))
    }

    fn command(operation: u64) -> Command {
        let value = format!("v{operation}");
        Command {
            client: (operation == 2).then(|| ClientRequest::Opaque("id".into())),
            admitted: None,
            operation: Operation::Put(Put {
                path: Path::root().child(b"a"),
                content: Content::Value(value.as_str().into()),
                when: When::Missing,
                ttl: None,
            }),
        }
    }

    fn node(value: &str) -> NodeState {
        let id = ChangeId {
            revision: V2Index(1),
            sub: 0,
        };
        NodeState {
            value: Some(value.into()),
            created: id,
            modified: id,
            lease: None,
        }
    }

    fn created(index: u64, value: &str) -> Result<Response, RequestError> {
        let node = node(value);
        let body = Body::Changed(Arc::new(Event {
            id: node.modified,
            at: ClusterTime::ZERO,
            action: Action::Create,
            audience: Audience::Everyone,
            path: Path::root().child(b"a"),
            node,
            previous: None,
        }));
        Ok(Response {
            header: header(index),
            body,
        })
    }

    fn refused_at(index: u64, reason: Refusal) -> Result<Response, RequestError> {
        let error = StoreError {
            reason,
            revision: V2Index(1),
        };
        let header = header(index);
        Err(RequestError::Store { header, error })
    }

    fn exists() -> Refusal {
        Refusal::Exists(Path::root().child(b"a"))
    }

    #[test]
    fn l1_l3_l6_answers_to_writes() {
        assert_eq!(Fixture::new().answers(1, &created(1, "v1")), Ok(()));
        assert_eq!(id_of(&Fixture::new().answers(1, &created(1, "v2"))), "L1");
        assert_eq!(id_of(&Fixture::new().answers(1, &created(2, "v1"))), "L3");
        assert_eq!(id_of(&Fixture::new().answers(1, &created(3, "v1"))), "L6");
    }

    #[test]
    fn l2_answers_about_directories() {
        let answered = |name: &[u8]| {
            let mut fixture = Fixture::new();
            let path = Path::root().child(name);
            let put = Put {
                path: path.clone(),
                content: Content::Directory,
                when: When::Missing,
                ttl: None,
            };
            let make = Command {
                client: None,
                admitted: None,
                operation: Operation::Put(put),
            };
            fixture
                .witness
                .asks(3, Invocation::Write(make.clone().into()));
            fixture.witness.hands_in(&make);
            assert_eq!(fixture.commit_as(make), Ok(()));
            let id = ChangeId {
                revision: V2Index(2),
                sub: 0,
            };
            let body = Body::Changed(Arc::new(Event {
                id,
                at: ClusterTime::ZERO,
                action: Action::Create,
                audience: Audience::Everyone,
                path: Path::root().child(b"d"),
                node: NodeState {
                    value: None,
                    created: id,
                    modified: id,
                    lease: None,
                },
                previous: None,
            }));
            let mut header = header(3);
            header.revision = V2Index(2);
            fixture.answers(3, &Ok(Response { header, body }))
        };
        assert_eq!(answered(b"d"), Ok(()));
        assert_eq!(id_of(&answered(b"e")), "L2");
    }

    #[test]
    fn l4_the_answer_to_a_retry() {
        let retried = |result| {
            let mut fixture = Fixture::new();
            fixture.hands_in(2);
            assert_eq!(fixture.commit(2), Ok(()));
            fixture.answers(2, &result)
        };
        assert_eq!(retried(refused_at(3, exists())), Ok(()));
        let gone = Refusal::NotFound(Path::root().child(b"a"));
        assert_eq!(id_of(&retried(refused_at(3, gone))), "L4");
        assert_eq!(id_of(&retried(created(3, "v2"))), "L4");
    }

    #[test]
    fn l7_errors_that_are_not_true() {
        let answered = |result| Fixture::new().answers(2, &result);
        assert_eq!(answered(refused_at(2, exists())), Ok(()));
        let gone = Refusal::NotFound(Path::root());
        assert_eq!(id_of(&answered(refused_at(2, gone.clone()))), "L7");
        let elsewhere = |header: u64, error: u64| {
            let Err(RequestError::Store {
                header: mut at,
                error: mut why,
            }) = refused_at(2, exists())
            else {
                unreachable!("it is refused");
            };
            (at.revision, why.revision) = (V2Index(header), V2Index(error));
            answered(Err(RequestError::Store {
                header: at,
                error: why,
            }))
        };
        assert_eq!(elsewhere(1, 1), Ok(()));
        assert_eq!(id_of(&elsewhere(1, 2)), "L7", "its index");
        assert_eq!(id_of(&elsewhere(2, 1)), "L7", "the header's");
        let mut fixture = Fixture::new();
        fixture.witness.asks(
            9,
            Invocation::Read(Query {
                path: Path::root().child(b"a"),
                recursive: false,
                consistency: Consistency::Linearizable,
            }),
        );
        assert_eq!(id_of(&fixture.answers(9, &refused_at(2, gone))), "L7");
    }

    #[test]
    fn l3_real_time_order() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.read(Consistency::Linearizable, 2, "v1"), Ok(()));
        fixture.witness.asks(1, create(1));
        assert_eq!(id_of(&fixture.answers(1, &created(1, "v1"))), "L3");
    }

    #[test]
    fn l5_done_though_refused_or_twice() {
        let mut fixture = Fixture::new();
        assert_eq!(
            id_of(&fixture.commit(1)),
            "L5",
            "handed in once, committed twice"
        );
        let mut fixture = Fixture::new();
        let handed = fixture.hands_in(1);
        assert_eq!(
            fixture.witness.refuses(handed),
            Ok(()),
            "one try was refused, one was not"
        );
        assert_eq!(id_of(&fixture.witness.refuses(handed)), "L5");
        assert_eq!(id_of(&fixture.commit(3)), "L5", "nobody asked for it");
    }

    #[test]
    fn l4_l5_a_write_forwarded_more_than_once() {
        let mut fixture = Fixture::new();
        fixture.hands_in(3);
        assert_eq!(fixture.commit_given(3, 1), Ok(()));
        assert_eq!(
            fixture.commit_given(3, 1),
            Ok(()),
            "a repetition does nothing"
        );
        assert_eq!(
            id_of(&fixture.commit_given(3, 2)),
            "L5",
            "handed in once, done under two names"
        );
        let mut fixture = Fixture::new();
        fixture.hands_in(3);
        fixture.hands_in(3);
        assert_eq!(fixture.commit_given(3, 1), Ok(()));
        let Invocation::Write(again) = create(3) else {
            unreachable!("creates are writes");
        };
        let given = ClientRequest::Numbered {
            client: DRAWN + 7,
            sequence: 1,
            acked: 0,
        };
        let again = Command {
            client: Some(given),
            admitted: None,
            ..(*again).clone()
        };
        let twice = fixture
            .witness
            .commits(&Payload::Command(again.into()), true);
        assert_eq!(id_of(&twice), "L4");
        let mut fixture = Fixture::new();
        let handed = fixture.hands_in(4);
        assert_eq!(fixture.witness.refuses(handed), Ok(()));
        assert_eq!(id_of(&fixture.commit_given(4, 1)), "L5", "it was refused");
    }

    #[test]
    fn l5_unknown_outcomes_and_expired_ids() {
        let late = |fixture: &mut Fixture, operation, sequence, acked| {
            let given = ClientRequest::Numbered {
                client: DRAWN + 7,
                sequence,
                acked,
            };
            fixture.commit_as(Command {
                client: Some(given),
                admitted: None,
                ..command(operation)
            })
        };
        let mut fixture = Fixture::new();
        let (first, second) = (fixture.hands_in(3), fixture.hands_in(4));
        fixture.witness.asks(3, create(3));
        assert_eq!(late(&mut fixture, 4, 2, 1), Ok(()));
        let drops = |fixture: &Fixture, handed| fixture.witness.drops(0, handed);
        assert_eq!(id_of(&drops(&fixture, first)), "L5", "nothing came of it");
        assert_eq!(late(&mut fixture, 3, 1, 0), Ok(()));
        assert_eq!(drops(&fixture, first), Ok(()));
        assert_eq!(id_of(&drops(&fixture, second)), "L5", "it was done");
        assert_eq!(fixture.answers(3, &Err(RequestError::Dropped)), Ok(()));
        let verdict = fixture.answers(3, &refused_at(4, Refusal::Expired));
        assert_eq!(id_of(&verdict), "L5");
    }

    #[test]
    fn l5_an_id_that_expired_and_was_given() {
        let numbered = |sequence, acked| {
            let client = ClientRequest::Numbered {
                client: 7,
                sequence,
                acked,
            };
            Command {
                client: Some(client),
                admitted: None,
                ..command(3)
            }
        };
        let mut fixture = Fixture::new();
        for (operation, command) in [(3, numbered(2, 1)), (4, numbered(1, 0))] {
            fixture
                .witness
                .asks(operation, Invocation::Write(command.clone().into()));
            fixture.witness.hands_in(&command);
            assert_eq!(fixture.commit_as(command), Ok(()));
        }
        assert_eq!(fixture.answers(4, &refused_at(4, Refusal::Expired)), Ok(()));
    }

    #[test]
    fn l1_l6_r17_reads() {
        let stale = |at_least| Consistency::Local {
            at_least: V2Index(at_least),
        };
        assert_eq!(
            Fixture::new().read(Consistency::Linearizable, 1, "v1"),
            Ok(())
        );
        assert_eq!(Fixture::new().read(stale(1), 1, "v1"), Ok(()));
        assert_eq!(
            id_of(&Fixture::new().read(Consistency::Linearizable, 1, "v2")),
            "L1"
        );
        assert_eq!(id_of(&Fixture::new().read(stale(0), 1, "v2")), "L6");
        assert_eq!(id_of(&Fixture::new().read(stale(2), 1, "v1")), "L6");
        let mut fixture = Fixture::new();
        assert_eq!(fixture.answers(2, &refused_at(2, exists())), Ok(()));
        assert_eq!(
            id_of(&fixture.read(Consistency::Linearizable, 1, "v1")),
            "R17"
        );
    }
}

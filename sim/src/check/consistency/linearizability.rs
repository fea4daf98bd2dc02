//! Checks that client operations are linearizable in the order of the ledger (L1 to L7, R17).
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

use crate::check::hooks::rule::{Commit, Rules};
use crate::check::ledger::Ledger;
use crate::check::model::{CommandResult, Model};
use crate::check::progress::forwarding::member_request_id;
use crate::check::v3::request::{Access, is_internal};
use crate::check::{Checks, Verdict, Violation, ensure, to_usize};

pub(in crate::check) const RULES: Rules = Rules {
    commit: &[commands_were_requested],
    ..Rules::NONE
};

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
pub(crate) struct ClientHistory {
    open: BTreeMap<u64, PendingOperation>,
    /// The highest index that a completed write or linearizable read has shown to a client.
    visible: Index,
    /// The last entry whose effect was acknowledged to a client.
    acknowledged: Index,
    /// The operation to which each entry was attributed.
    operation_by_index: BTreeMap<Index, u64>,
    /// Per command: how often it was submitted, refused, applied and expired.
    counts: BTreeMap<Vec<u8>, Counts>,
    submissions: Vec<Vec<u8>>,
    /// Member-assigned request IDs (session and sequence number) of applied commands.
    applied_request_ids: BTreeSet<(u64, u64)>,
}

#[derive(Clone, Debug)]
struct PendingOperation {
    invocation: Invocation,
    visible_at_start: Index,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    submitted: u64,
    refused: u64,
    applied: u64,
    /// Forwarded copies that committed after their request ID had expired.
    expired: u64,
}

impl ClientHistory {
    /// Records the invocation of `operation`.
    pub(crate) fn on_invoke(&mut self, operation: u64, invocation: Invocation) {
        let open = PendingOperation {
            invocation,
            visible_at_start: self.visible,
        };
        self.open.insert(operation, open);
    }

    /// Records a submission of `command` to a node, retries included, and returns its number.
    pub(crate) fn on_submit(&mut self, command: &Command) -> u64 {
        let key = command_key(command);
        self.counts.entry(key.clone()).or_default().submitted += 1;
        self.submissions.push(key);
        self.submissions.len() as u64 - 1
    }

    /// Records a definitive refusal of `submission`, which must not have been applied (L5).
    pub(crate) fn on_refusal(&mut self, submission: u64) -> Verdict {
        let key = &self.submissions[to_usize(submission)];
        let command: Command = postcard::from_bytes(key).expect("an encoded command");
        let counts = self.counts.entry(key.clone()).or_default();
        counts.refused += 1;
        check_applied_count(&command, *counts)
    }

    /// L5: while its client still waits and no snapshot hides the result, `submission` gets an
    /// unknown outcome only if a forwarded copy committed after its request ID had expired.
    pub(crate) fn check_unknown_outcome(&self, node_index: usize, submission: u64) -> Verdict {
        let key = &self.submissions[to_usize(submission)];
        let counts = self.counts[key];
        ensure(counts.expired > 0, "L5", &[node_index], || {
            let command: Command = postcard::from_bytes(key).expect("an encoded command");
            format!(
                "n{node_index} needlessly reports an unknown outcome for {command:?}: {counts:?}"
            )
        })
    }

    /// Whether `submission` carried a client-assigned request ID.
    #[must_use]
    pub(crate) fn has_request_id(&self, submission: u64) -> bool {
        let command = postcard::from_bytes(&self.submissions[to_usize(submission)]);
        let command: Command = command.expect("an encoded command");
        command.client.is_some()
    }

    /// Records an entry that committed after its request ID expired. That justifies an unknown
    /// outcome if a member forwarded the command, or if its ID is opaque, since a purge of history
    /// erases cached responses.
    pub(crate) fn on_request_id_expired(&mut self, payload: &Payload) {
        let is_opaque = |it: &Command| matches!(it.client, Some(ClientRequest::Opaque(_)));
        if let Payload::Command(command) = payload
            && (as_submitted(command) != **command || is_opaque(command))
        {
            let counts = self.counts.entry(command_key(&as_submitted(command)));
            counts.or_default().expired += 1;
        }
    }

    /// Records a committed entry. `was_executed` is true if the store executed it, even with an
    /// error, and false for a duplicate. The command must be requested, not refused, and not
    /// applied too often (L5). A member-assigned request ID must not be applied twice (L4).
    pub(crate) fn on_commit(&mut self, payload: &Payload, was_executed: bool) -> Verdict {
        let Payload::Command(command) = payload else {
            return Ok(());
        };
        let invocation = as_submitted(command);
        let counts = self.counts.entry(command_key(&invocation)).or_default();
        counts.applied += u64::from(was_executed);
        let counts = *counts;
        if was_executed && let Some((session, number, _)) = member_request_id(command) {
            let is_first = self.applied_request_ids.insert((session, number));
            ensure(is_first, "L4", &[], || {
                format!("{command:?} was applied twice")
            })?;
        }
        ensure(counts.submitted > 0, "L5", &[], || {
            format!("{command:?} was committed but never requested")
        })?;
        check_applied_count(&invocation, counts)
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
    pub(crate) fn on_response(
        &mut self,
        operation: u64,
        node_index: usize,
        result: &Result<Response, RequestError>,
        ledger: &Ledger,
        model: &Model,
    ) -> Verdict {
        let Some(open) = self.open.get(&operation).cloned() else {
            let description = format!("a request gets a second response: {result:?}");
            return Err(Violation::new("L3", &[node_index], description));
        };
        let Some(index) =
            self.check_response(operation, node_index, &open, result, ledger, model)?
        else {
            return Ok(());
        };
        let access = Access::of(&open.invocation);
        if !access.is_read() {
            self.acknowledged = self.acknowledged.max(index);
        }
        if access != Access::LocalRead {
            self.visible = self.visible.max(index);
        }
        Ok(())
    }

    /// Checks the response to an attempt that the client has abandoned, like
    /// [`on_response`](Self::on_response) but without real-time order.
    pub(crate) fn on_abandoned_response(
        &mut self,
        operation: u64,
        node_index: usize,
        invocation: &Invocation,
        result: &Result<Response, RequestError>,
        ledger: &Ledger,
        model: &Model,
    ) -> Verdict {
        let open = PendingOperation {
            invocation: invocation.clone(),
            visible_at_start: Index::ZERO,
        };
        self.check_response(operation, node_index, &open, result, ledger, model)?;
        Ok(())
    }

    fn check_response(
        &mut self,
        operation: u64,
        node_index: usize,
        open: &PendingOperation,
        result: &Result<Response, RequestError>,
        ledger: &Ledger,
        model: &Model,
    ) -> Result<Option<Index>, Violation> {
        let (invocation, visible_at_start) = (&open.invocation, open.visible_at_start);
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
        let access = Access::of(invocation);
        match invocation {
            Invocation::Write(command) if access.is_read() => {
                let is_fresh = index >= visible_at_start || access == Access::LocalRead;
                ensure(is_fresh, "R17", &[node_index], || {
                    format!(
                        "n{node_index} serves {command:?} at {index} after {visible_at_start} was \
                         visible"
                    )
                })?;
            }
            Invocation::Write(command) => {
                ensure(index > visible_at_start, "L3", &[node_index], || {
                    format!(
                        "{command:?} is at {index}, but {visible_at_start} was visible before its \
                         invocation"
                    )
                })?;
                if access == Access::Write {
                    self.check_write(
                        operation, node_index, command, header, outcome, ledger, model,
                    )?;
                }
            }
            Invocation::Read(query) => {
                check_read(node_index, query, visible_at_start, header, outcome, model)?
            }
        }
        Ok(Some(index))
    }

    /// Records that the client finished `operation`, with or without a response.
    pub(crate) fn on_finish(&mut self, operation: u64) {
        self.open.remove(&operation);
    }

    /// The last entry whose effect was acknowledged.
    #[must_use]
    pub(crate) const fn acknowledged(&self) -> Index {
        self.acknowledged
    }

    fn check_write(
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
        // Only a numbered ID can be recognized as expired, unless a purge has erased its response.
        let may_expire = has_number || model.v3.purge(index).index > Index::ZERO;
        ensure(may_expire || !is_expired, "L5", &[node_index], || {
            format!("{command:?} has no sequence number but was rejected as expired")
        })?;
        let is_same = |other| command_key(&as_submitted(other)) == command_key(command);
        let payload = ledger.get(index).map(|entry| &entry.payload);
        let is_own_entry = matches!(payload, Some(Payload::Command(it)) if is_same(it));
        ensure(is_own_entry, "L3", &[node_index], || {
            format!("n{node_index} responds to {command:?} with another entry's index {index}")
        })?;
        let owner = *self.operation_by_index.entry(index).or_insert(operation);
        ensure(owner == operation, "L3", &[node_index], || {
            format!("entry {index} acknowledges two operations")
        })?;
        let expected = model.result_at(index);
        let revision = model.revision_at(index);
        let has_expected_revision = revision == Some(header.revision.0);
        let is_equal = match (expected, outcome) {
            (Some(CommandResult::Changed(change)), Ok(Body::Changed(event))) => {
                model.changes()[to_usize(change - 1)].matches(event)
            }
            (Some(CommandResult::Done), Ok(Body::Done)) => true,
            (Some(CommandResult::Refused(reason, revision)), Err(error)) => {
                *reason == error.reason && *revision == error.revision.0
            }
            (Some(_) | None, _) => false,
        };
        let id = if !model.was_executed(index) {
            "L4"
        } else if outcome.is_err() {
            "L7"
        } else if concerns_directory(&command.operation) {
            "L2"
        } else {
            "L1"
        };
        ensure(is_equal && has_expected_revision, id, &[node_index], || {
            format!(
                "{command:?} returned {outcome:?} at {header:?}; expected {expected:?} at \
                 {revision:?}"
            )
        })
    }
}

/// Checks that a command is applied at most once per accepted submission, however often members
/// forward it. A request ID does not lower the bound, as the store may evict it before a retry.
fn check_applied_count(command: &Command, counts: Counts) -> Verdict {
    let accepted = counts.submitted - counts.refused;
    ensure(counts.applied <= accepted, "L5", &[], || {
        format!("{command:?} was applied more often than it was accepted: {counts:?}")
    })
}

pub(in crate::check) const fn concerns_directory(operation: &Operation) -> bool {
    match operation {
        Operation::Put(put) => matches!(put.content, Content::Directory),
        Operation::Append(_) => true,
        Operation::Delete(delete) => matches!(delete.scope, Scope::EmptyDirectory | Scope::Tree),
        Operation::Configure(_)
        | Operation::Publish(_)
        | Operation::Capacity(_)
        | Operation::Authorize(_)
        | Operation::V3(_)
        | Operation::Guarded { .. } => false,
    }
}

/// The command as the client submitted it, without any ID that a forwarding member added.
fn as_submitted(command: &Command) -> Command {
    let client = match &command.client {
        Some(ClientRequest::Passed { id, .. }) => Some(ClientRequest::Opaque(id.clone())),
        client => client
            .clone()
            .filter(|_| member_request_id(command).is_none()),
    };
    Command {
        client,
        admitted: command.admitted,
        operation: command.operation.clone(),
    }
}

fn check_read(
    node_index: usize,
    query: &Query,
    visible_at_start: Index,
    header: Header,
    outcome: Result<&Body, &StoreError>,
    model: &Model,
) -> Verdict {
    let index = header.index();
    let is_fresh = match query.consistency {
        Consistency::Linearizable => index >= visible_at_start,
        Consistency::Local { at_least } => header.revision >= at_least,
    };
    let id = match query.consistency {
        Consistency::Linearizable => "R17",
        Consistency::Local { .. } => "L6",
    };
    ensure(is_fresh, id, &[node_index], || {
        format!(
            "stale read: n{node_index} serves {query:?} at {header:?} after {visible_at_start} was \
             visible"
        )
    })?;
    let revision = model.revision_at(index);
    let expected = model.get(index, &query.path, query.recursive);
    let is_equal = revision == Some(header.revision.0)
        && match (&expected, outcome) {
            (Ok(found), Ok(Body::Found(tree))) => found.matches(tree),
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
    ensure(is_equal, id, &[node_index], || {
        format!("{query:?} at {header:?} returned {outcome:?}; expected {expected:?}")
    })
}

/// Whether the result guarantees that the request did not and will not take effect.
#[must_use]
pub(crate) const fn is_refusal(result: &Result<Response, RequestError>) -> bool {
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

/// A map key. It lacks a grant's ID and TTL, which the receiving member may choose and raise.
fn command_key(command: &Command) -> Vec<u8> {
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
    // A new cluster uses up its first two v2 indexes on this key, without any request.
    if let Some(change) = checks.model.changes().get(commit.change_count_before)
        && &*change.path == b"/_quorate_bootstrap"
    {
        return ensure(change.index == 1 || change.removes(), "L5", &[], || {
            format!("{change:?} shifts the indexes of a cluster that is not new")
        });
    }
    let is_capacity = |it: &Command| matches!(it.operation, Operation::Capacity(_));
    if matches!(payload, Payload::Command(command) if is_internal(command) || is_capacity(command))
    {
        return Ok(());
    }
    if !matches!(payload, Payload::Command(it) if checks.may_close_lost_slice(it)) {
        let was_executed = checks.model.was_executed(commit.index);
        checks.witness.on_commit(payload, was_executed)?;
    }
    if checks.model.was_id_expired(commit.index) {
        checks.witness.on_request_id_expired(payload);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::store::{Action, Audience, Event, NodeState, Path, Tree, When};
    use quorate_core::{ClusterTime, NodeId, Term, V2Index};

    use super::*;
    use crate::check::progress::forwarding::MEMBER_SESSION_MIN;
    use crate::check::testing::{
        append_to, command, command_with, id_of, log_id, node_state, numbered, path_of, put_content,
    };
    use crate::make;

    /// Operation 1 created `/a` at entry 1, and operation 2 failed to create it again at entry 2.
    struct Fixture {
        history: ClientHistory,
        ledger: Ledger,
        model: Model,
    }

    impl Fixture {
        fn new() -> Self {
            let mut fixture = Self {
                history: ClientHistory::default(),
                ledger: Ledger::default(),
                model: Model::new(),
            };
            for operation in [1, 2] {
                fixture.execute(operation, create_command(operation));
            }
            fixture
        }

        fn submit(&mut self, operation: u64) -> u64 {
            self.history.on_submit(&create_command(operation))
        }

        fn execute(&mut self, operation: u64, command: Command) {
            let write = Invocation::Write(command.clone().into());
            self.history.on_invoke(operation, write);
            self.history.on_submit(&command);
            assert_eq!(self.commit_command(command), Ok(()));
        }

        fn commit(&mut self, operation: u64) -> Verdict {
            self.commit_command(create_command(operation))
        }

        fn commit_forwarded(&mut self, operation: u64, sequence: u64) -> Verdict {
            self.commit_command(forwarded(operation, sequence, 0))
        }

        fn commit_command(&mut self, command: Command) -> Verdict {
            let payload = Payload::Command(command.into());
            append_to(&mut self.ledger, ClusterTime::ZERO, payload.clone());
            self.model.apply(ClusterTime::ZERO, &payload);
            let was_executed = self.model.was_executed(self.ledger.last());
            if self.model.was_id_expired(self.ledger.last()) {
                self.history.on_request_id_expired(&payload);
            }
            self.history.on_commit(&payload, was_executed)
        }

        fn respond(&mut self, operation: u64, result: &Result<Response, RequestError>) -> Verdict {
            let (ledger, model) = (&self.ledger, &self.model);
            self.history
                .on_response(operation, 0, result, ledger, model)
        }

        fn read(&mut self, consistency: Consistency, index: u64, value: &str) -> Verdict {
            self.history.on_invoke(9, read_request(consistency));
            let path = path_of("/a");
            let node = node_state(Some(value), 1);
            let children = Vec::new();
            let body = Body::Found(Tree {
                path,
                node,
                children,
            });
            let header = header(index);
            self.respond(9, &Ok(Response { header, body }))
        }
    }

    const fn header(index: u64) -> Header {
        Header {
            member: NodeId(1),
            term: Term(1),
            applied: log_id(1, index),
            revision: V2Index(if index == 0 { 0 } else { 1 }),
            now: ClusterTime::ZERO,
        }
    }

    fn create(operation: u64) -> Invocation {
        Invocation::Write(Arc::new(create_command(operation)))
    }

    fn create_command(operation: u64) -> Command {
        let value = format!("v{operation}");
        let client = (operation == 2).then(|| ClientRequest::Opaque("id".into()));
        let content = Content::Value(value.as_str().into());
        command_with(client, put_content("/a", content, When::Missing, None))
    }

    fn forwarded(operation: u64, sequence: u64, acked: u64) -> Command {
        let client = numbered(MEMBER_SESSION_MIN + 7, sequence, acked);
        command_with(client, create_command(operation).operation)
    }

    fn read_request(consistency: Consistency) -> Invocation {
        Invocation::Read(make::query(path_of("/a"), consistency))
    }

    fn creation(path: &str, node: NodeState) -> Body {
        Body::Changed(Arc::new(Event {
            id: node.modified,
            at: ClusterTime::ZERO,
            action: Action::Create,
            audience: Audience::Everyone,
            path: path_of(path),
            node,
            previous: None,
        }))
    }

    fn created(index: u64, value: &str) -> Result<Response, RequestError> {
        let (header, body) = (header(index), creation("/a", node_state(Some(value), 1)));
        Ok(Response { header, body })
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
    fn l1_l3_l6_a_write_response_matches_its_committed_entry() {
        assert_eq!(Fixture::new().respond(1, &created(1, "v1")), Ok(()));
        assert_eq!(id_of(&Fixture::new().respond(1, &created(1, "v2"))), "L1");
        assert_eq!(id_of(&Fixture::new().respond(1, &created(2, "v1"))), "L3");
        assert_eq!(id_of(&Fixture::new().respond(1, &created(3, "v1"))), "L6");
    }

    #[test]
    fn l2_a_directory_response_matches_the_model() {
        let verdict = |path: &str| {
            let mut fixture = Fixture::new();
            let mkdir = command(put_content(path, Content::Directory, When::Missing, None));
            fixture.execute(3, mkdir);
            let body = creation("/d", node_state(None, 2));
            let mut header = header(3);
            header.revision = V2Index(2);
            fixture.respond(3, &Ok(Response { header, body }))
        };
        assert_eq!(verdict("/d"), Ok(()));
        assert_eq!(id_of(&verdict("/e")), "L2");
    }

    #[test]
    fn l4_a_retry_gets_the_first_response() {
        let retried = |result| {
            let mut fixture = Fixture::new();
            fixture.submit(2);
            assert_eq!(fixture.commit(2), Ok(()));
            fixture.respond(2, &result)
        };
        assert_eq!(retried(refused_at(3, exists())), Ok(()));
        let not_found = Refusal::NotFound(Path::root().child(b"a"));
        assert_eq!(id_of(&retried(refused_at(3, not_found))), "L4");
        assert_eq!(id_of(&retried(created(3, "v2"))), "L4");
    }

    #[test]
    fn l7_errors_match_the_model() {
        let verdict = |result| Fixture::new().respond(2, &result);
        assert_eq!(verdict(refused_at(2, exists())), Ok(()));
        let not_found = Refusal::NotFound(Path::root());
        assert_eq!(id_of(&verdict(refused_at(2, not_found.clone()))), "L7");
        let with_indexes = |in_header, in_error| {
            let (mut header, reason) = (header(2), exists());
            header.revision = V2Index(in_header);
            let revision = V2Index(in_error);
            let error = StoreError { reason, revision };
            verdict(Err(RequestError::Store { header, error }))
        };
        assert_eq!(with_indexes(1, 1), Ok(()));
        assert_eq!(id_of(&with_indexes(1, 2)), "L7", "wrong index in the error");
        let outcome = with_indexes(2, 1);
        assert_eq!(id_of(&outcome), "L7", "wrong index in the header");
        let mut fixture = Fixture::new();
        let read = read_request(Consistency::Linearizable);
        fixture.history.on_invoke(9, read);
        assert_eq!(id_of(&fixture.respond(9, &refused_at(2, not_found))), "L7");
    }

    #[test]
    fn l3_a_write_follows_everything_visible_at_its_start() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.read(Consistency::Linearizable, 2, "v1"), Ok(()));
        fixture.history.on_invoke(1, create(1));
        assert_eq!(id_of(&fixture.respond(1, &created(1, "v1"))), "L3");
    }

    #[test]
    fn l5_a_write_applies_at_most_once_per_accepted_submission() {
        let mut fixture = Fixture::new();
        let result = fixture.commit(1);
        assert_eq!(id_of(&result), "L5", "submitted once, committed twice");
        let mut fixture = Fixture::new();
        let submission = fixture.submit(1);
        let result = fixture.history.on_refusal(submission);
        assert_eq!(result, Ok(()), "one of two submissions was refused");
        assert_eq!(id_of(&fixture.history.on_refusal(submission)), "L5");
        assert_eq!(id_of(&fixture.commit(3)), "L5", "never requested");
    }

    #[test]
    fn l4_l5_a_write_forwarded_twice_applies_once() {
        let mut fixture = Fixture::new();
        fixture.submit(3);
        assert_eq!(fixture.commit_forwarded(3, 1), Ok(()));
        let result = fixture.commit_forwarded(3, 1);
        assert_eq!(result, Ok(()), "a duplicate has no effect");
        assert_eq!(
            id_of(&fixture.commit_forwarded(3, 2)),
            "L5",
            "submitted once, applied under two request IDs"
        );
        let mut fixture = Fixture::new();
        fixture.submit(3);
        fixture.submit(3);
        assert_eq!(fixture.commit_forwarded(3, 1), Ok(()));
        let again = Payload::Command(forwarded(3, 1, 0).into());
        let twice = fixture.history.on_commit(&again, true);
        assert_eq!(id_of(&twice), "L4");
        let mut fixture = Fixture::new();
        let submission = fixture.submit(4);
        assert_eq!(fixture.history.on_refusal(submission), Ok(()));
        let result = fixture.commit_forwarded(4, 1);
        assert_eq!(id_of(&result), "L5", "it was refused");
    }

    #[test]
    fn l5_an_outcome_is_unknown_only_after_its_id_expired() {
        let mut fixture = Fixture::new();
        let (first, second) = (fixture.submit(3), fixture.submit(4));
        fixture.history.on_invoke(3, create(3));
        assert_eq!(fixture.commit_command(forwarded(4, 2, 1)), Ok(()));
        let unknown_outcome =
            |fixture: &Fixture, submission| fixture.history.check_unknown_outcome(0, submission);
        let result = unknown_outcome(&fixture, first);
        assert_eq!(id_of(&result), "L5", "no copy has expired");
        assert_eq!(fixture.commit_forwarded(3, 1), Ok(()));
        assert_eq!(unknown_outcome(&fixture, first), Ok(()));
        let result = unknown_outcome(&fixture, second);
        assert_eq!(id_of(&result), "L5", "it was applied");
        assert_eq!(fixture.respond(3, &Err(RequestError::Dropped)), Ok(()));
        let verdict = fixture.respond(3, &refused_at(4, Refusal::Expired));
        assert_eq!(id_of(&verdict), "L5");
    }

    #[test]
    fn l5_a_numbered_client_request_may_expire() {
        let numbered = |sequence, acked| {
            command_with(numbered(7, sequence, acked), create_command(3).operation)
        };
        let mut fixture = Fixture::new();
        fixture.execute(3, numbered(2, 1));
        fixture.execute(4, numbered(1, 0));
        assert_eq!(fixture.respond(4, &refused_at(4, Refusal::Expired)), Ok(()));
    }

    #[test]
    fn l1_l6_r17_reads_are_correct_and_fresh() {
        let local = |at_least| Consistency::Local {
            at_least: V2Index(at_least),
        };
        let result = Fixture::new().read(Consistency::Linearizable, 1, "v1");
        assert_eq!(result, Ok(()));
        assert_eq!(Fixture::new().read(local(1), 1, "v1"), Ok(()));
        let result = Fixture::new().read(Consistency::Linearizable, 1, "v2");
        assert_eq!(id_of(&result), "L1");
        assert_eq!(id_of(&Fixture::new().read(local(0), 1, "v2")), "L6");
        assert_eq!(id_of(&Fixture::new().read(local(2), 1, "v1")), "L6");
        let mut fixture = Fixture::new();
        assert_eq!(fixture.respond(2, &refused_at(2, exists())), Ok(()));
        let result = fixture.read(Consistency::Linearizable, 1, "v1");
        assert_eq!(id_of(&result), "R17");
    }
}

//! Short constructors for the values that many tests need.

use quorate_core::membership::{Identity, MembershipChange, MembershipError};
use quorate_core::raft::{AppendOutcome, Entry, MessageBody};
use quorate_core::rng::Rng;
use quorate_core::store::{
    ClientRequest, Command, Content, Delete, Operation, Path, Put, Refusal, Scope, Settings, Value,
    When,
};
use quorate_core::{DiskId, Duration, Index, LogId, MemberIdentity, NodeId, RequestError, Term};

pub(crate) const PRE_VOTE_GRANTED: MessageBody = MessageBody::PreVoteReply { granted: true };
pub(crate) const VOTE_GRANTED: MessageBody = MessageBody::VoteReply { granted: true };
pub(crate) const VOTE_REJECTED: MessageBody = MessageBody::VoteReply { granted: false };

pub(crate) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub(crate) const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(crate) fn random_index(rng: &mut Rng, len: usize) -> usize {
    usize::try_from(rng.below(len as u64)).unwrap()
}

/// The ID of the log entry at `index` in `term`, which scripts print as `index@term`.
pub(crate) const fn id(index: u64, term: u64) -> LogId {
    LogId {
        term: Term(term),
        index: Index(index),
    }
}

/// The ID of the entry that follows `last` in the same term.
pub(crate) const fn next_id(last: LogId) -> LogId {
    id(last.index.0 + 1, last.term.0)
}

pub(crate) fn append(previous: LogId, entries: &[Entry], committed: u64) -> MessageBody {
    MessageBody::Append {
        previous,
        entries: entries.into(),
        committed: Index(committed),
        round: 0,
    }
}

/// A follower's reply that it has stored the leader's log up to index `through`.
pub(crate) const fn matched(through: u64) -> MessageBody {
    matched_in_round(through, 0)
}

/// Like [`matched`], but also acknowledges the leader's read round `round`.
pub(crate) const fn matched_in_round(through: u64, round: u64) -> MessageBody {
    let outcome = AppendOutcome::Matched {
        through: Index(through),
    };
    MessageBody::AppendReply { outcome, round }
}

/// A follower's reply that its log differs at index `refused`, and may agree up to `hint`.
pub(crate) const fn conflict(refused: u64, hint: LogId) -> MessageBody {
    let outcome = AppendOutcome::Conflict {
        refused: Index(refused),
        hint,
    };
    MessageBody::AppendReply { outcome, round: 0 }
}

pub(crate) fn path(text: &str) -> Path {
    Path::new(text.as_bytes()).expect("the path is valid")
}

pub(crate) const fn command(operation: Operation) -> Command {
    Command {
        client: None,
        admitted: None,
        operation,
    }
}

/// Gives `command` a client request ID, which makes its retries idempotent.
pub(crate) fn with_id(id: &str, command: Command) -> Command {
    Command {
        client: Some(ClientRequest::Opaque(id.into())),
        ..command
    }
}

pub(crate) fn v2_put(key: &str, content: Content, when: When, ttl: Option<Duration>) -> Command {
    command(Operation::Put(Put {
        path: path(key),
        content,
        when,
        ttl,
    }))
}

pub(crate) fn set(key: &str) -> Command {
    set_value(key, "x")
}

pub(crate) fn set_value(key: &str, value: impl Into<Value>) -> Command {
    v2_put(key, Content::Value(value.into()), When::Always, None)
}

pub(crate) fn set_sized(key: &str, bytes: usize) -> Command {
    set_value(key, vec![b'x'; bytes])
}

pub(crate) fn set_with_ttl(key: &str, ttl: Duration) -> Command {
    v2_put(key, Content::Value("x".into()), When::Always, Some(ttl))
}

pub(crate) fn delete_key(key: &str) -> Command {
    command(Operation::Delete(Delete {
        path: path(key),
        scope: Scope::Key,
    }))
}

pub(crate) fn delete_tree(key: &str) -> Command {
    command(Operation::Delete(Delete {
        path: path(key),
        scope: Scope::Tree,
    }))
}

/// Sets the size of history slices, and resets all other settings.
pub(crate) fn set_slice_bytes(slice_bytes: u64) -> Command {
    command(Operation::Configure(Settings {
        slice_bytes,
        ..Settings::default()
    }))
}

pub(crate) fn peer_urls(number: u64) -> Vec<String> {
    vec![format!("http://m{number}:2380")]
}

pub(crate) fn identity(number: u64) -> Identity {
    Identity::new(format!("m{number}"), DiskId(number.into()), [7; 32])
}

pub(crate) fn member_identity(number: u64) -> MemberIdentity {
    let identity = identity(number);
    MemberIdentity {
        name: identity.name,
        peer_urls: peer_urls(number),
        disk: identity.disk,
        key: identity.key,
    }
}

/// Adds member `number`, which becomes a voter once it has caught up.
pub(crate) fn add_voter(number: u64) -> MembershipChange {
    MembershipChange::Add {
        id: NodeId(number),
        peer_urls: peer_urls(number),
        learner: false,
    }
}

/// Adds member `number`, which stays a learner until it is promoted.
pub(crate) fn add_learner(number: u64) -> MembershipChange {
    MembershipChange::Add {
        id: NodeId(number),
        peer_urls: peer_urls(number),
        learner: true,
    }
}

#[track_caller]
pub(crate) fn refusal(error: RequestError) -> Refusal {
    let RequestError::Store { error, .. } = error else {
        panic!("expected a refusal by the store: {error}");
    };
    error.reason
}

pub(crate) fn membership_error(error: RequestError) -> MembershipError {
    let refusal = refusal(error);
    let Refusal::Membership(reason) = refusal else {
        panic!("expected a membership error: {refusal:?}");
    };
    reason
}

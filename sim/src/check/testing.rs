//! Helpers for the checkers' tests.

use std::time::Duration;

use quorate_core::raft::{Entry, Payload};
use quorate_core::store::{ClientRequest, Content, NodeState, Operation, When};
use quorate_core::{ClusterTime, HardState, Index, LogId, Term, Write, WriteSeq};

use super::Verdict;
use super::ledger::{Committed, Ledger};
pub(super) use super::model::weight::change_id;
use crate::env::clock::Time;
use crate::make;
pub(super) use crate::make::{command, command_with, path as path_of};

/// The ID of the violated property, or "holds".
pub(crate) fn id_of(verdict: &Verdict) -> &'static str {
    verdict.as_ref().err().map_or("holds", |it| it.id)
}

pub(super) const fn log_id(term: u64, index: u64) -> LogId {
    LogId {
        term: Term(term),
        index: Index(index),
    }
}

pub(super) const fn numbered(client: u64, sequence: u64, acked: u64) -> Option<ClientRequest> {
    Some(ClientRequest::Numbered {
        client,
        sequence,
        acked,
    })
}

/// A key, or a directory if it has no value, that was created at the v2 index `index`.
pub(super) fn node_state(value: Option<&str>, index: u64) -> NodeState {
    NodeState {
        value: value.map(Into::into),
        created: change_id(index),
        modified: change_id(index),
        lease: None,
    }
}

pub(super) fn wal_write(term: u64, entries: &[Entry]) -> Write {
    let (term, vote) = (Term(term), None);
    Write {
        seq: WriteSeq(1),
        hard_state: HardState { term, vote },
        entries: entries.into(),
        install: None,
    }
}

pub(super) fn command_payload(operation: Operation) -> Payload {
    Payload::Command(command(operation).into())
}

pub(super) fn entries(indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    let entry = |index| Entry {
        id: log_id(1, index),
        stamp: ClusterTime::ZERO,
        payload: Payload::Empty,
    };
    indexes.map(entry).collect()
}

pub(super) fn set(path: &str, ttl: Option<Duration>) -> Operation {
    put_content(path, Content::Value("v".into()), When::Always, ttl)
}

pub(super) fn put_content(
    path: &str,
    content: Content,
    when: When,
    ttl: Option<Duration>,
) -> Operation {
    make::put(path_of(path), content, when, ttl)
}

pub(super) fn append_to(ledger: &mut Ledger, stamp: ClusterTime, payload: Payload) {
    ledger.push(Committed {
        id: log_id(1, ledger.last().0 + 1),
        chain: 0,
        stamp,
        payload,
        stamped: Time(0),
        committed_in: Term(1),
        committed: Time(0),
    });
}

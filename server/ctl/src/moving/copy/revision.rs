//! The changes of one revision, and the transaction that repeats them.
//!
//! Transactions are sent without waiting for each other, so one can arrive early, or twice. Each
//! therefore compares a [`Witness`] of the revision before it, and a key that it changes itself.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_client::v3::{KeyRange, equals, operation, put_request};
use quorate_proto as pb;
use quorate_proto::compare::{CompareResult, TargetUnion};
use quorate_proto::event::EventType;
use quorate_proto::request_op::Request;

/// Half of the default `--max-txn-ops`.
const SIMPLE_CHANGES_MAX: usize = 64;
const WITNESS_KEYS_MAX: usize = 16;

#[derive(Debug, PartialEq)]
pub(super) struct Revision {
    pub(super) number: i64,
    /// In the order of their events. There is at least one.
    pub(super) changes: Vec<Change>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Change {
    Put(Box<pb::KeyValue>),
    Delete(Bytes),
}

/// Comparisons that hold at a revision, and at none between the copy's known revision and that one:
/// that the last put is there, and that keys which were deleted since are gone.
#[derive(Clone, Default)]
pub(super) struct Witness(Vec<pb::Compare>);

impl Revision {
    /// Groups the events of whole revisions.
    pub(super) fn group(events: impl IntoIterator<Item = pb::Event>) -> Vec<Self> {
        let mut revisions = Vec::<Self>::new();
        for event in events {
            let (kind, kv) = (event.r#type(), event.kv.unwrap_or_default());
            let number = kv.mod_revision;
            let change = match kind {
                EventType::Put => Change::Put(kv.into()),
                EventType::Delete => Change::Delete(kv.key),
            };
            match revisions.last_mut().filter(|it| it.number == number) {
                Some(revision) => revision.changes.push(change),
                None => revisions.push(Self {
                    number,
                    changes: vec![change],
                }),
            }
        }
        revisions
    }

    pub(super) fn puts(&self) -> impl Iterator<Item = &pb::KeyValue> {
        self.changes.iter().filter_map(|change| match change {
            Change::Put(kv) => Some(&**kv),
            Change::Delete(_) => None,
        })
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.changes.iter().map(Change::key)
    }

    /// Whether a flat transaction can have an operation for each change.
    pub(super) fn is_simple(&self) -> bool {
        let count = self.changes.len();
        count == 1 || count <= SIMPLE_CHANGES_MAX && BTreeSet::from_iter(self.keys()).len() == count
    }

    pub(super) fn operations(&self) -> Vec<pb::RequestOp> {
        self.changes.iter().map(Change::operation).collect()
    }

    /// A transaction that runs `operations` only directly after the previous revision.
    pub(super) fn guard(
        &self,
        previous: &Witness,
        operations: Vec<pb::RequestOp>,
    ) -> pb::TxnRequest {
        let first = &self.changes[0];
        let compare = |result: CompareResult, operand| pb::Compare {
            result: result.into(),
            ..equals(first.key().clone(), operand)
        };
        let own = [
            compare(CompareResult::Less, TargetUnion::ModRevision(self.number)),
            match first {
                Change::Put(kv) => {
                    compare(CompareResult::Equal, TargetUnion::Version(kv.version - 1))
                }
                Change::Delete(_) => compare(CompareResult::Greater, TargetUnion::Version(0)),
            },
        ];
        pb::TxnRequest {
            compare: previous.0.iter().cloned().chain(own).collect(),
            success: operations,
            failure: Vec::new(),
        }
    }
}

impl Change {
    pub(super) fn key(&self) -> &Bytes {
        match self {
            Self::Put(kv) => &kv.key,
            Self::Delete(key) => key,
        }
    }

    pub(super) fn operation(&self) -> pb::RequestOp {
        operation(match self {
            Self::Put(kv) => {
                Request::RequestPut(put_request(kv.key.clone(), kv.value.clone(), kv.lease))
            }
            Self::Delete(key) => {
                Request::RequestDeleteRange(KeyRange::single(key).delete_request())
            }
        })
    }
}

impl Witness {
    /// Moves on to the next revision. Returns `false` if no keys prove that one, so that the
    /// transaction after it must wait for its response.
    pub(super) fn advance(&mut self, revision: &Revision) -> bool {
        let is_compared = |key: &Bytes| self.0.iter().any(|it| it.key == key);
        if !revision.is_simple() {
            self.0.clear();
        } else if let Some(put) = revision.puts().next() {
            self.0 = vec![equals(
                put.key.clone(),
                TargetUnion::ModRevision(revision.number),
            )];
        } else if self.0.len() < WITNESS_KEYS_MAX && !revision.keys().any(is_compared) {
            let deleted = revision.changes[0].key().clone();
            self.0.push(equals(deleted, TargetUnion::Version(0)));
        } else {
            self.0.clear();
        }
        !self.0.is_empty()
    }
}

//! The queue of keys behind locks and elections, compatible with clientv3's concurrency package.
//!
//! Each *contender* for the lock or the leadership writes the key `NAME/LEASE`, and the oldest key
//! wins.

use alloc::vec::Vec;
use alloc::{format, vec};

use super::permit::Denial;
use super::watch_set::{StreamLimits, WatchLink, WatchSet};
use crate::ids::V3Revision;
use crate::protocol::{EndReason, RequestError, Value};
use crate::store::v3::{
    Batch, Compare, Delete, KeyRange, KeyValue, Notification, Op, OpResult, Put, Range, Relation,
    Reply, Request, SortBy, Target, Txn, Watch, WatchUpdate,
};

/// The keys of one lock or election.
#[derive(Clone, Debug)]
pub struct Queue(pub(super) KeyRange);

/// A contender's key. It is *valid* while that key has this creation revision, which is 0 for a key
/// that does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The key.
    pub key: Value,
    /// The revision that created it. It distinguishes the key from a later one with the same name,
    /// and rises from one holder to the next.
    pub revision: V3Revision,
    /// Its lease.
    pub lease: i64,
}

/// The result of a request that a [`Queue`] or a [`Ticket`] has made.
#[derive(Clone, Debug, Default)]
pub struct QueueReply {
    /// Whether the ticket was valid.
    pub succeeded: bool,
    /// The keys from all ranges, in order.
    pub kvs: Vec<KeyValue>,
}

/// Why a contender or an observer has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueueError {
    /// A request to the store failed. The caller ran it, and reports the error of the first request
    /// that failed.
    Call,
    /// The contender's key was deleted, or its lease has ended.
    Expired,
    /// The client has gone away.
    Canceled,
    /// The observer may no longer read the keys.
    Denied(Denial),
    /// The member has refused or ended a watch.
    Watch(RequestError),
}

impl Queue {
    /// The queue called `name`.
    #[must_use]
    pub fn new(name: &[u8]) -> Self {
        // All keys below `NAME/`: `0` is the byte after `/`.
        let (key, end) = ([name, b"/"].concat(), [name, b"0"].concat());
        Self(KeyRange::new(&key, &end))
    }

    /// Reads the first key, which holds the lock or leads the election.
    #[must_use]
    pub fn read_first(&self) -> Request {
        Request::Kv(Op::Txn(Txn {
            success: vec![Op::Range(self.oldest())],
            ..Txn::default()
        }))
    }

    pub(super) fn oldest(&self) -> Range {
        Range {
            sort_by: SortBy::Create,
            limit: 1,
            ..self.0.clone().into()
        }
    }

    pub(super) fn ticket(&self, lease: i64) -> Ticket {
        // The lease ID in hexadecimal, as Go's `%x` prints a signed number.
        let sign = if lease < 0 { "-" } else { "" };
        let suffix = format!("{sign}{:x}", lease.unsigned_abs());
        Ticket::new([&self.0.key, suffix.as_bytes()].concat().into(), 0, lease)
    }
}

impl Ticket {
    /// A ticket that a client presents.
    #[must_use]
    pub const fn new(key: Value, revision: V3Revision, lease: i64) -> Self {
        Self {
            key,
            revision,
            lease,
        }
    }

    /// Replaces the key's value, if the ticket is valid.
    #[must_use]
    pub fn update(&self, value: Value) -> Request {
        self.if_valid(vec![self.put(value)], Vec::new())
    }

    /// Deletes the key, if the ticket is valid.
    #[must_use]
    pub fn delete(&self) -> Request {
        let delete = Delete {
            keys: self.keys(),
            prev_kv: false,
        };
        self.if_valid(vec![Op::Delete(delete)], Vec::new())
    }

    pub(super) fn if_valid(&self, success: Vec<Op>, failure: Vec<Op>) -> Request {
        let compare = Compare {
            keys: self.keys(),
            relation: Relation::Equal,
            target: Target::Create(self.revision),
        };
        Request::Kv(Op::Txn(Txn {
            compare: vec![compare],
            success,
            failure,
        }))
    }

    pub(super) fn put(&self, value: Value) -> Op {
        Op::Put(Put {
            key: self.key.clone(),
            value,
            lease: self.lease,
            ..Put::default()
        })
    }

    pub(super) fn keys(&self) -> KeyRange {
        KeyRange::new(&self.key, b"")
    }
}

impl From<Reply> for QueueReply {
    fn from(reply: Reply) -> Self {
        let Reply::Kv(OpResult::Txn { succeeded, results }) = reply else {
            return Self::default();
        };
        let kvs = results.into_iter().flat_map(|result| match result {
            OpResult::Range { kvs, .. } => kvs,
            OpResult::Put { .. } | OpResult::Delete { .. } | OpResult::Txn { .. } => Vec::new(),
        });
        Self {
            succeeded,
            kvs: kvs.collect(),
        }
    }
}

/// Watches for the events that follow a read. It does not check permissions.
#[derive(Clone, Debug)]
pub(super) struct Changes(WatchSet);

pub(super) enum Change {
    Events(Batch),
    /// Some events are unavailable, so the keys must be read again.
    Gap,
}

impl Changes {
    pub(super) fn new(limits: StreamLimits) -> Self {
        Self(WatchSet::new(limits))
    }

    pub(super) fn follow(
        &mut self,
        link: &mut impl WatchLink,
        read_revision: V3Revision,
        ranges: impl IntoIterator<Item = KeyRange>,
    ) -> Result<(), QueueError> {
        (0..).zip(ranges).try_for_each(|(id, keys)| {
            let watch = Watch {
                keys,
                start_revision: read_revision + 1,
                ..Watch::default()
            };
            let needs_previous = false;
            self.0
                .create_with(link, id, watch, needs_previous)
                .map_err(QueueError::Watch)
        })
    }

    pub(super) fn stop(&mut self, link: &impl WatchLink) {
        self.0.clear(link);
    }

    /// Interprets a notification. `None` if it needs no reaction, as with a progress report.
    pub(super) fn receive(
        &mut self,
        link: &impl WatchLink,
        notification: Notification,
    ) -> Option<Result<Change, QueueError>> {
        let refused = |error| Some(Err(QueueError::Watch(error)));
        match self.0.receive(link, notification)?.1 {
            WatchUpdate::Created { .. } | WatchUpdate::Progress { .. } => None,
            WatchUpdate::Events(batch) => Some(Ok(Change::Events(batch))),
            WatchUpdate::Ended(EndReason::Stopping) => refused(RequestError::Stopping),
            WatchUpdate::Ended(EndReason::Busy) => refused(RequestError::Busy),
            WatchUpdate::Ended(_) | WatchUpdate::Compacted { .. } => Some(Ok(Change::Gap)),
        }
    }
}

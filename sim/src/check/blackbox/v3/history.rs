//! The input of the black-box v3 checker: calls with their times, and each watch's updates.

use std::fmt;
use std::time::Duration;

use quorate_core::store::Value;
use quorate_core::store::v3::{Error, KeyRange, KeyValue, Reply, Request, Watch};

use crate::check::model::KeyEvent;
use crate::env::clock::Time;

/// A request of either API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// A request to the KV or Lease service.
    V3(Request),
    /// Acquires a lock.
    Lock {
        /// The lock's name.
        name: Value,
        /// The lease of the contender's key.
        lease: i64,
    },
    /// An unconditional v2 write.
    V2Set {
        /// The key.
        key: Value,
        /// A value that no other call writes.
        value: Value,
        /// The key's TTL.
        ttl: Option<Duration>,
    },
    /// Any v2 write. It may change or remove the keys at and below `path`, in one revision.
    V2Write {
        /// A key or directory.
        path: Value,
        /// The TTL that it may give to a node there.
        ttl: Option<Duration>,
    },
    /// A linearizable v2 read of this key.
    V2Get(Value),
}

/// A response that states the outcome of a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The revision in the header, and the result.
    V3(i64, Reply),
    /// The store rejected the call.
    Rejected(Error),
    /// The revision in the header, and the key that holds the lock.
    Locked(i64, Value),
    /// A v2 write succeeded.
    V2Done,
    /// The value that a v2 read found.
    V2Found(Option<Value>),
}

/// An event of a v3 watch that was created with `prev_kv`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event(KeyEvent);

impl Event {
    /// Takes the fields of etcd's message.
    #[must_use]
    pub const fn new(is_delete: bool, kv: KeyValue, prev_kv: Option<KeyValue>) -> Self {
        Self(KeyEvent {
            is_delete,
            kv,
            prev_kv,
        })
    }
}

/// Names a v3 watch in a [`History`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchId(usize);

/// The calls and watches on one range of keys.
#[derive(Clone, Debug)]
pub struct History {
    pub(super) keys: KeyRange,
    /// A revision at which the range was empty, before any call.
    pub(super) base: i64,
    pub(super) records: Vec<Record>,
    pub(super) watches: Vec<WatchRecord>,
    pub(super) v2_watches: Vec<Vec<V2Event>>,
    /// By how much coarse clocks may have shortened a TTL.
    pub(super) clock_error: Duration,
    /// Until when the cluster had no trouble that clients should notice.
    pub(super) calm_until: Time,
    /// When responses first showed each new term.
    pub(super) elections: Vec<Time>,
}

/// A key and its new value, or `None` if it was removed.
pub(super) type V2Event = (Value, Option<Value>);

#[derive(Clone, Debug)]
pub(super) struct Record {
    pub invoked: Time,
    pub call: Call,
    pub response: Option<(Time, Response)>,
}

#[derive(Clone, Debug)]
pub(super) struct WatchRecord {
    pub filter: Watch,
    pub updates: Vec<(Time, Update)>,
}

#[derive(Clone, Debug)]
pub(super) enum Update {
    Events(Vec<KeyEvent>),
    Progress(i64),
}

impl Update {
    /// The revision through which the watch claims to have delivered everything.
    pub(super) fn revision(&self) -> i64 {
        match self {
            Self::Events(events) => events.last().map_or(0, |it| it.kv.mod_revision),
            Self::Progress(revision) => *revision,
        }
    }
}

impl History {
    /// Starts a history of `keys`, of which none exists at revision `base`. All calls must stay
    /// within `keys`, and all writes to `keys` must be recorded.
    #[must_use]
    pub const fn new(keys: KeyRange, base: i64) -> Self {
        Self {
            keys,
            base,
            records: Vec::new(),
            watches: Vec::new(),
            v2_watches: Vec::new(),
            clock_error: Duration::ZERO,
            calm_until: Time(0),
            elections: Vec::new(),
        }
    }

    /// Records a call that was sent once. Without a response, it may take effect at any later time.
    pub fn call(&mut self, invoked: Time, call: Call, response: Option<(Time, Response)>) {
        self.records.push(Record {
            invoked,
            call,
            response,
        });
    }

    /// Records a new v3 watch, with an explicit start revision. A resumed watch is a new one.
    pub fn watch(&mut self, filter: Watch) -> WatchId {
        let updates = Vec::new();
        self.watches.push(WatchRecord { filter, updates });
        WatchId(self.watches.len() - 1)
    }

    /// Records the events of one watch response.
    pub fn events(&mut self, now: Time, watch: WatchId, events: Vec<Event>) {
        let events = events.into_iter().map(|event| event.0).collect();
        let updates = &mut self.watches[watch.0].updates;
        updates.push((now, Update::Events(events)));
    }

    /// Records a progress notification.
    pub fn progress(&mut self, now: Time, watch: WatchId, revision: i64) {
        let updates = &mut self.watches[watch.0].updates;
        updates.push((now, Update::Progress(revision)));
    }

    /// Records what a v2 watch of all keys received since the base revision, across its resumes:
    /// each key with its new value, or `None` if it was removed.
    pub fn v2_watch(&mut self, events: Vec<(Value, Option<Value>)>) {
        self.v2_watches.push(events);
    }

    /// The last revision up to which the unfiltered watches have no gap.
    pub(super) fn last_watched(&self) -> i64 {
        let mut watches = Vec::from_iter(self.unfiltered_watches());
        watches.sort_by_key(|watch| watch.filter.start_revision);
        watches.iter().fold(self.base, |last, watch| {
            let revisions = watch.updates.iter().map(|(_, update)| update.revision());
            let is_adjacent = watch.filter.start_revision <= last + 1;
            revisions.filter(|_| is_adjacent).fold(last, i64::max)
        })
    }

    pub(super) fn unfiltered_watches(&self) -> impl Iterator<Item = &WatchRecord> {
        self.watches.iter().filter(|WatchRecord { filter, .. }| {
            filter.keys == self.keys && !filter.no_put && !filter.no_delete
        })
    }

    /// The number of calls that have a response.
    #[must_use]
    pub fn responses(&self) -> usize {
        self.records.iter().flat_map(|it| &it.response).count()
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, sent at {}, ", self.call, self.invoked)?;
        match &self.response {
            Some((at, response)) => write!(f, "returned {response:?} at {at}"),
            None => write!(f, "has no response"),
        }
    }
}

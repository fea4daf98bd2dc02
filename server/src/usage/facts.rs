//! The [`Facts`] in the record of one request: its client, keys, times and outcome. Its counts move
//! to the member's [`Activity`] when the request ends, and periodically while a stream is open.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use opentelemetry::TraceId;
use quorate_core::store::Value;
use quorate_health::usage::prefix_of;
use tonic::{Code, Status};

use super::activity::Activity;
use super::table::Counts;

const NAME_BYTES_MAX: usize = 127;

/// Connections with the same user, address and library are one client.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Client {
    /// A verified user or certificate name.
    pub(crate) user: Option<String>,
    /// `None` on a Unix socket.
    pub(crate) address: Option<IpAddr>,
    pub(crate) library: String,
    /// The hash of the other fields, which identifies the client's entry.
    pub(super) hash: u64,
}

/// The beginning of a key, stored without an allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name {
    /// Zeros follow the name.
    bytes: [u8; NAME_BYTES_MAX],
    length: u8,
}

/// A callback that runs when the client has taken the whole response, or has gone.
pub(crate) struct Epilogue(Box<dyn FnOnce(&Facts) + Send>);

#[derive(Clone, Debug, Default)]
pub(crate) enum Outcome {
    /// Its handler has not started, so it has had no effect.
    #[default]
    Waiting,
    Running,
    Succeeded,
    Failed {
        cause: Status,
        /// The code sent to the client. It differs from `cause` if the client should fail over.
        code: Code,
        has_started: bool,
    },
}

/// What is known about one request or connection. Handlers fill in the fields as they learn them.
/// Nothing is counted while `client` is `None`. Times are measured from the request's arrival.
#[derive(Debug, Default)]
pub(crate) struct Facts {
    pub(crate) client: Option<Arc<Client>>,
    /// Set only for a connection: the hash of the headers from which `client` was derived.
    pub(crate) fingerprint: Option<u64>,
    pub(crate) method: &'static str,
    pub(crate) key: Option<Name>,
    pub(crate) range_end: Option<Value>,
    /// The keys that were read or changed.
    pub(crate) count: Option<usize>,
    pub(crate) is_write: bool,
    /// The counts that are not in the tables yet.
    pub(crate) counts: Counts,
    /// The received and the sent bytes that have already moved from `counts` to the tables.
    counted_bytes: (u64, u64),
    /// The latency of a key request that the member has served.
    pub(super) latency: Option<Duration>,
    /// The total time spent waiting at limits.
    pub(crate) admission: Duration,
    /// Whether the request has waited at a rate limit. Its latency then says nothing about the
    /// member.
    pub(crate) is_paced: bool,
    /// When the request went to the replica and, if its result is large, when that replied.
    pub(crate) submitted: Option<Duration>,
    pub(crate) replied: Option<Duration>,
    pub(crate) outcome: Outcome,
    /// The revision at which a KV call has run, and the branch that a transaction took.
    pub(crate) revision: Option<(i64, Option<bool>)>,
    pub(crate) watches: usize,
    /// The common prefix of all keys that the stream has watched.
    watched: Option<Name>,
    /// For a v3 watch, the revision up to which events have been sent.
    delivered: Option<i64>,
    /// Set if the request is sampled for tracing.
    pub(crate) traced: Option<Box<Traced>>,
    epilogue: Option<Epilogue>,
}

/// The further facts that only a span needs.
#[derive(Clone, Debug)]
pub(crate) struct Traced {
    pub(crate) trace_id: TraceId,
    /// `None` if the client has left before the response.
    pub(crate) status: Option<StatusCode>,
    /// Set for a v3 call.
    pub(crate) code: Option<Code>,
    /// The phases of the log of slow requests, by name.
    pub(crate) phases: Vec<(&'static str, Duration)>,
    /// When a response was ready that then had to wait for its client to read it.
    pub(crate) unread_since: Option<Duration>,
}

impl Name {
    pub(crate) fn new(key: &[u8]) -> Self {
        let (mut bytes, length) = ([0; NAME_BYTES_MAX], key.len().min(NAME_BYTES_MAX));
        bytes[..length].copy_from_slice(&key[..length]);
        let length = u8::try_from(length).unwrap_or_default();
        Self { bytes, length }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.length.into()]
    }

    pub(super) fn may_be_cut(&self) -> bool {
        usize::from(self.length) == NAME_BYTES_MAX
    }
}

impl Facts {
    pub(crate) fn on_wait(&mut self, since: Duration, now: Duration) {
        self.admission += now.saturating_sub(since);
        // A request that waits after it was marked as submitted reaches the replica only now.
        if self.replied.is_none() {
            self.submitted = self.submitted.map(|_| now);
        }
    }

    pub(crate) fn on_response(&mut self, took: Duration, is_served: bool) {
        self.counts.time(took);
        self.latency = (is_served && self.key.is_some() && !self.is_paced).then_some(took);
    }

    pub(crate) fn on_watch(&mut self, key: &[u8]) {
        let watched = self.watched.as_ref().map_or(key, Name::bytes);
        let common = watched.iter().zip(key).take_while(|(a, b)| a == b).count();
        self.watched = Some(Name::new(&key[..common]));
    }

    /// Records `count` events of a v3 watch on `key`, up to the revision `through`, while the store
    /// is at `revision`.
    ///
    /// Updating the tables for each event would cost too much, so the counts collect here until the
    /// prefix changes. Meanwhile `self.key` names them: events on `/a/b/x` alone count under that
    /// key, but together with events on `/a/b/y` they count under `/a/b/`.
    pub(crate) fn on_events(
        &mut self,
        activity: &Activity,
        key: &[u8],
        count: usize,
        through: i64,
        revision: i64,
    ) {
        let key = &key[..key.len().min(NAME_BYTES_MAX)];
        let last = self.key.as_ref().map(Name::bytes);
        if last != Some(key) {
            let prefix = prefix_of(key);
            if last.map(prefix_of) != Some(prefix) {
                self.flush(activity);
                self.key = Some(Name::new(key));
            } else if self.counts.events == 0 {
                self.key = Some(Name::new(key));
            } else if last != Some(prefix) {
                self.key = Some(Name::new(prefix));
            }
        }
        self.counts.events += count as u64;
        self.counts.lag = self.counts.lag.max(behind(through, revision));
        self.delivered = Some(through);
    }

    pub(crate) fn add_epilogue(&mut self, epilogue: impl FnOnce(&Self) + Send + 'static) {
        let earlier = self.epilogue.take();
        self.epilogue = Some(Epilogue(Box::new(move |facts| {
            if let Some(Epilogue(earlier)) = earlier {
                earlier(facts);
            }
            epilogue(facts);
        })));
    }

    pub(crate) const fn bytes(&self) -> (u64, u64) {
        let (received, sent) = self.counted_bytes;
        (received + self.counts.received, sent + self.counts.sent)
    }

    /// Called periodically for a connection or request that is still open. Adds its counts so far
    /// to the tables, along with its watches and its `memory`. `stalled` is how long it has waited
    /// for its client, and `revision` is the store's.
    pub(crate) fn survey(
        &mut self,
        activity: &Activity,
        memory: usize,
        stalled: Duration,
        revision: i64,
    ) {
        self.flush(activity);
        // Only a stalled watch lags. An idle one has an old `delivered` just for lack of events.
        let delivered = self.delivered.filter(|_| !stalled.is_zero());
        let held = Counts {
            watches: self.watches as u64,
            memory: memory as u64,
            stalled_seconds: stalled.as_secs(),
            lag: delivered.map_or(0, |through| behind(through, revision)),
            ..Counts::default()
        };
        let key = self.watched.as_ref().or(self.key.as_ref());
        activity.add(self, key, &held, None);
    }

    pub(crate) fn finish(&mut self, activity: Option<&Activity>) {
        if let Some(activity) = activity {
            activity.add(self, self.key.as_ref(), &self.counts, self.latency);
        }
        if let Some(Epilogue(epilogue)) = self.epilogue.take() {
            epilogue(self);
        }
    }

    fn flush(&mut self, activity: &Activity) {
        if self.client.is_some() {
            let latency = self.latency.take();
            activity.add(self, self.key.as_ref(), &self.counts, latency);
            (self.counted_bytes, self.counts) = (self.bytes(), Counts::default());
        }
    }
}

fn behind(through: i64, revision: i64) -> u64 {
    revision.saturating_sub(through).max(0).unsigned_abs()
}

impl fmt::Debug for Epilogue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Epilogue")
    }
}

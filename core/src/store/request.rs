//! Table `req`: caches the first response for each request ID, which makes retries idempotent.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::backlog::BYTES_PER_UNIT;
use super::event::{Event, EventRef};
use super::row::{Row, RowKey};
use super::tracker::ChangeTracker;
use crate::ids::{Index, V2Index};
use crate::protocol::{ClientRequest, Refusal, Settings, StoreError, Value};
use crate::time::{ClusterTime, Duration};

/// The stored response to a request, which is returned again for retries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedResponse {
    /// The index of the request's entry. For an opaque ID, that of the latest retry.
    pub at: Index,
    /// That entry's cluster time.
    pub stamp: ClusterTime,
    /// The v2 index after the request.
    pub revision: V2Index,
    /// The resulting event, if any, or the refusal.
    pub outcome: Result<Option<Arc<Event>>, StoreError>,
}

/// A [`CachedResponse`] whose values are borrowed from its encoding. A refusal is not decoded.
#[derive(Deserialize)]
pub(super) struct CachedResponseRef<'a> {
    _at: Index,
    _stamp: ClusterTime,
    _revision: V2Index,
    #[serde(borrow)]
    pub(super) outcome: Result<Option<EventRef<'a>>, ()>,
}

/// A session of numbered requests. It outlives their responses, so that a late retry is refused
/// instead of executed again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Requests through this number were acknowledged, or their responses were evicted.
    pub dropped: u64,
    /// The index of the session's latest entry.
    pub used: Index,
}

#[derive(Debug)]
pub(super) enum CacheLookup {
    New,
    Answered(Arc<CachedResponse>),
    Expired,
}

/// The key of a stored response. A retry has the same key as the original request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RequestKey {
    /// An opaque request ID.
    Opaque(Value),
    /// A session ID and a sequence number.
    Numbered(u64, u64),
}

impl RequestKey {
    /// Returns the key of `request`.
    #[must_use]
    pub(crate) fn of(request: &ClientRequest) -> Self {
        match request {
            ClientRequest::Opaque(id) | ClientRequest::Passed { id, .. } => {
                Self::Opaque(id.clone())
            }
            ClientRequest::Numbered {
                client, sequence, ..
            } => Self::Numbered(*client, *sequence),
        }
    }

    fn key(&self) -> RowKey {
        match self {
            Self::Opaque(id) => RowKey::Opaque(id.clone()),
            Self::Numbered(client, sequence) => RowKey::Numbered(*client, *sequence),
        }
    }
}

/// All stored responses. The limits in [`Settings`] apply separately to opaque and numbered
/// requests: members number the writes that they forward, and those must not evict responses that a
/// client may still retry.
///
/// Eviction must not let a late duplicate of a forwarded write execute twice. Such a write carries
/// `since`, a log index from before its first copy (see `ClientRequest::Passed`). If an earlier
/// copy was executed, the duplicate finds its response, unless that was evicted. `evicted_through`
/// is then above `since`, so the duplicate is refused. For example, a write with `since` 100 is
/// executed at index 105. Evicting its response raises `evicted_through` to at least 105.
///
/// Invariant: `sessions_by_use` holds every session, keyed by the index of its latest entry.
#[derive(Clone, Debug, Default)]
pub(super) struct Requests {
    opaque: ResponseCache<Value>,
    numbered: ResponseCache<(u64, u64)>,
    sessions: BTreeMap<u64, Session>,
    sessions_by_use: BTreeMap<Index, u64>,
    /// The highest entry index of an evicted response to an opaque ID.
    evicted_through: Index,
}

/// The stored responses for one kind of request ID.
///
/// Invariants: `by_index` holds each response once, keyed by its entry index; `bytes` is their
/// total encoded size.
#[derive(Clone, Debug)]
struct ResponseCache<N> {
    by_id: BTreeMap<N, Arc<CachedResponse>>,
    by_index: BTreeMap<Index, N>,
    bytes: u64,
}

/// The progress of a purge: for each kind of request ID, the next entry index to visit.
#[derive(Clone, Debug, Default)]
pub(super) struct Redaction {
    opaque: Index,
    numbered: Index,
}

impl Requests {
    /// Looks up `request`, which is in the entry with index `at` and time `stamp`. Responses to
    /// opaque IDs are valid up to `age`. A numbered request also acknowledges earlier responses.
    pub(super) fn admit(
        &mut self,
        tracker: &mut ChangeTracker,
        request: &ClientRequest,
        (at, stamp): (Index, ClusterTime),
        age: Duration,
    ) -> CacheLookup {
        match *request {
            ClientRequest::Opaque(ref id) => {
                let response = self.cached_response(tracker, id, (at, stamp), age);
                response.map_or(CacheLookup::New, CacheLookup::Answered)
            }
            ClientRequest::Passed { ref id, since } => {
                match self.cached_response(tracker, id, (at, stamp), age) {
                    Some(response) => CacheLookup::Answered(response),
                    None if self.evicted_through > since => CacheLookup::Expired,
                    None => CacheLookup::New,
                }
            }
            ClientRequest::Numbered {
                client,
                sequence,
                acked,
            } => {
                // A client cannot have received the response to this request or a later one.
                let acked = acked.min(sequence.saturating_sub(1));
                let dropped = self.acknowledge(tracker, client, acked, at);
                match self.numbered.by_id.get(&(client, sequence)) {
                    Some(response) => CacheLookup::Answered(response.clone()),
                    None if sequence <= dropped => CacheLookup::Expired,
                    None => CacheLookup::New,
                }
            }
        }
    }

    pub(super) fn is_answered(&self, request: &ClientRequest) -> bool {
        match RequestKey::of(request) {
            RequestKey::Opaque(id) => self.opaque.by_id.contains_key(&id),
            RequestKey::Numbered(client, sequence) => {
                self.numbered.by_id.contains_key(&(client, sequence))
            }
        }
    }

    /// Returns the stored response to the opaque `id`, if any, and resets its age.
    fn cached_response(
        &mut self,
        tracker: &mut ChangeTracker,
        id: &Value,
        (at, stamp): (Index, ClusterTime),
        age: Duration,
    ) -> Option<Arc<CachedResponse>> {
        let response = self.opaque.by_id.get(id)?.clone();
        self.opaque.remove(tracker, id, RowKey::Opaque(id.clone()));
        // Eviction only runs when entries are applied, so an idle store can hold outdated
        // responses.
        if stamp.since(response.stamp) > age {
            self.record_eviction(tracker, self.evicted_through.max(response.at));
            return None;
        }
        let renewed = CachedResponse {
            at,
            stamp,
            ..(*response).clone()
        };
        self.store_response(tracker, RequestKey::Opaque(id.clone()), renewed);
        Some(response)
    }

    pub(super) fn store_response(
        &mut self,
        tracker: &mut ChangeTracker,
        name: RequestKey,
        response: CachedResponse,
    ) {
        let response = Arc::new(response);
        let row = Row::Answer(response.clone());
        let (old, bytes) = tracker.change(name.key(), None, Some(row));
        let is_new = old == 0 && self.insert(name, response, bytes);
        assert!(is_new, "a request was answered before");
    }

    /// Evicts a bounded number of responses that exceed the limits, oldest first.
    pub(super) fn evict(
        &mut self,
        tracker: &mut ChangeTracker,
        settings: &Settings,
        clock: ClusterTime,
    ) {
        let mut evicted_through = self.evicted_through;
        for _ in 0..Settings::FORGOTTEN_PER_ENTRY_MAX {
            let Some(id) = self.opaque.oldest_over_limit(settings, clock) else {
                break;
            };
            evicted_through = self.opaque.remove(tracker, &id, RowKey::Opaque(id.clone()));
        }
        self.record_eviction(tracker, self.evicted_through.max(evicted_through));
        for _ in 0..Settings::FORGOTTEN_PER_ENTRY_MAX {
            let Some((client, sequence)) = self.numbered.oldest_over_limit(settings, clock) else {
                break;
            };
            self.remove_numbered(tracker, client, sequence);
            if let Some(&session) = self.sessions.get(&client) {
                let dropped = session.dropped.max(sequence);
                self.write_session(tracker, client, Some(Session { dropped, ..session }));
            }
        }
        while self.sessions.len() > Settings::SESSIONS_MAX {
            let (_, &client) = self
                .sessions_by_use
                .first_key_value()
                .expect("each session was used");
            self.write_session(tracker, client, None);
        }
    }

    /// Replaces the responses that can hold keys or values with [`Refusal::Expired`], so that a
    /// retry is still not executed again. Returns whether the budget sufficed.
    pub(super) fn redact(
        &mut self,
        tracker: &mut ChangeTracker,
        progress: &mut Redaction,
        budget: &mut usize,
    ) -> bool {
        let opaque = |id: &Value| RowKey::Opaque(id.clone());
        let numbered = |&(client, sequence): &(u64, u64)| RowKey::Numbered(client, sequence);
        (self.opaque).redact(tracker, opaque, &mut progress.opaque, budget)
            && (self.numbered).redact(tracker, numbered, &mut progress.numbered, budget)
    }

    fn record_eviction(&mut self, tracker: &mut ChangeTracker, last: Index) {
        if last != self.evicted_through {
            let old = core::mem::replace(&mut self.evicted_through, last);
            let old = (old != Index::ZERO).then_some(Row::Forgotten(old));
            tracker.change(RowKey::Forgotten, old, Some(Row::Forgotten(last)));
        }
    }

    /// Inserts a response. Returns `false` if it is a duplicate.
    pub(super) fn insert(
        &mut self,
        name: RequestKey,
        response: Arc<CachedResponse>,
        bytes: u64,
    ) -> bool {
        match name {
            RequestKey::Opaque(id) => self.opaque.insert(id, response, bytes),
            RequestKey::Numbered(client, sequence) => {
                self.numbered.insert((client, sequence), response, bytes)
            }
        }
    }

    /// Restores a saved session. Returns `false` if it is a duplicate.
    pub(super) fn restore_session(&mut self, client: u64, session: Session) -> bool {
        let is_new = self.sessions_by_use.insert(session.used, client).is_none();
        self.sessions.insert(client, session).is_none() && is_new
    }

    /// Restores `evicted_through` from its row. Returns `false` if it was already set.
    pub(super) fn restore_forgotten(&mut self, at: Index) -> bool {
        core::mem::replace(&mut self.evicted_through, at) == Index::ZERO
    }

    pub(super) fn len(&self) -> usize {
        self.opaque.by_id.len() + self.numbered.by_id.len()
    }

    pub(super) fn event(&self, key: &RequestKey) -> Option<&Arc<Event>> {
        let response = match key {
            RequestKey::Opaque(id) => self.opaque.by_id.get(id),
            RequestKey::Numbered(client, sequence) => {
                self.numbered.by_id.get(&(*client, *sequence))
            }
        };
        response?.outcome.as_ref().ok()?.as_ref()
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        let opaque = self.opaque.by_id.iter();
        let opaque = opaque.map(|(id, response)| (RowKey::Opaque(id.clone()), response));
        let numbered = self.numbered.by_id.iter();
        let numbered = numbered.map(|(&(client, sequence), response)| {
            let key = RowKey::Numbered(client, sequence);
            (key, response)
        });
        let responses = opaque.chain(numbered);
        let responses = responses.map(|(key, response)| (key, Row::Answer(response.clone())));
        let sessions = self.sessions.iter();
        let sessions = sessions.map(|(id, row)| (RowKey::Session(*id), Row::Session(*row)));
        let evicted_through = (self.evicted_through != Index::ZERO).then_some(self.evicted_through);
        let evicted_through = evicted_through.map(|at| (RowKey::Forgotten, Row::Forgotten(at)));
        responses.chain(sessions).chain(evicted_through)
    }

    /// Marks the session as used and drops its responses through `acked`. Returns the session's new
    /// `dropped` number.
    fn acknowledge(
        &mut self,
        tracker: &mut ChangeTracker,
        client: u64,
        acked: u64,
        used: Index,
    ) -> u64 {
        let acknowledged = self.numbered.by_id.range((client, 0)..=(client, acked));
        let acknowledged: Vec<u64> = acknowledged.map(|(&(_, sequence), _)| sequence).collect();
        for sequence in acknowledged {
            self.remove_numbered(tracker, client, sequence);
        }
        let session = self.sessions.get(&client).copied().unwrap_or_default();
        let dropped = session.dropped.max(acked);
        self.write_session(tracker, client, Some(Session { dropped, used }));
        dropped
    }

    fn remove_numbered(&mut self, tracker: &mut ChangeTracker, client: u64, sequence: u64) {
        let key = RowKey::Numbered(client, sequence);
        self.numbered.remove(tracker, &(client, sequence), key);
    }

    fn write_session(&mut self, tracker: &mut ChangeTracker, client: u64, new: Option<Session>) {
        let old = match new {
            Some(session) => self.sessions.insert(client, session),
            None => self.sessions.remove(&client),
        };
        if let Some(old) = old {
            self.sessions_by_use.remove(&old.used);
        }
        if let Some(new) = new {
            self.sessions_by_use.insert(new.used, client);
        }
        assert_eq!(
            self.sessions_by_use.len(),
            self.sessions.len(),
            "an entry is of one session"
        );
        tracker.change(
            RowKey::Session(client),
            old.map(Row::Session),
            new.map(Row::Session),
        );
    }
}

impl<N> Default for ResponseCache<N> {
    fn default() -> Self {
        Self {
            by_id: BTreeMap::new(),
            by_index: BTreeMap::new(),
            bytes: 0,
        }
    }
}

impl<N: Ord + Clone> ResponseCache<N> {
    fn insert(&mut self, name: N, response: Arc<CachedResponse>, bytes: u64) -> bool {
        self.bytes = self.bytes.saturating_add(bytes);
        let is_new = self.by_index.insert(response.at, name.clone()).is_none();
        self.by_id.insert(name, response).is_none() && is_new
    }

    /// Does [`Requests::redact`] for the responses from the entry index `next` on, and advances
    /// `next`. Returns whether it reached the last one within `budget`.
    fn redact(
        &mut self,
        tracker: &mut ChangeTracker,
        key: impl Fn(&N) -> RowKey,
        next: &mut Index,
        budget: &mut usize,
    ) -> bool {
        for (at, name) in self.by_index.range(*next..) {
            if *budget == 0 {
                return false;
            }
            (*next, *budget) = (at.next(), *budget - 1);
            let response = self.by_id.get_mut(name).expect("each arrival is named");
            let may_hold_values = match &response.outcome {
                // A v3 reply is stored as an event whose path is the root. It holds no keys or
                // values, so it can stay.
                Ok(event) => event.as_ref().is_some_and(|it| !it.path.is_root()),
                Err(error) => error.reason != Refusal::Expired,
            };
            if may_hold_values {
                let (reason, revision) = (Refusal::Expired, response.revision);
                let redacted = Arc::new(CachedResponse {
                    outcome: Err(StoreError { reason, revision }),
                    ..**response
                });
                let old = Row::Answer(core::mem::replace(response, redacted.clone()));
                let (old, new) = tracker.change(key(name), Some(old), Some(Row::Answer(redacted)));
                self.bytes = self.bytes - old + new;
                let hashed = usize::try_from(old).unwrap_or(usize::MAX);
                *budget = budget.saturating_sub(hashed / BYTES_PER_UNIT);
            }
        }
        true
    }

    /// Returns the ID of the oldest response, if a limit requires evicting it.
    fn oldest_over_limit(&self, settings: &Settings, clock: ClusterTime) -> Option<N> {
        let (_, name) = self.by_index.first_key_value()?;
        let too_old = clock.since(self.by_id[name].stamp) > settings.request_age;
        let too_many = self.by_index.len() as u64 > settings.requests_max;
        let too_much = self.bytes > settings.request_bytes_max;
        (too_old || too_many || too_much).then(|| name.clone())
    }

    /// Removes an existing response, whose row is `key`, and returns its entry index.
    fn remove(&mut self, tracker: &mut ChangeTracker, name: &N, key: RowKey) -> Index {
        let response = self.by_id.remove(name);
        let response = response.expect("an answer that arrived is kept until it is removed");
        let at = response.at;
        self.by_index.remove(&at);
        let (bytes, _) = tracker.change(key, Some(Row::Answer(response)), None);
        assert!(
            bytes <= self.bytes,
            "{bytes} of {} bytes of answers",
            self.bytes
        );
        self.bytes -= bytes;
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_session_is_evicted_beyond_the_limit() {
        let (mut requests, mut tracker) = (Requests::default(), ChangeTracker::default());
        let mut entry = 0;
        let mut admit = |requests: &mut Requests, client, sequence| {
            entry += 1;
            let request = ClientRequest::Numbered {
                client,
                sequence,
                acked: 1,
            };
            let position = (Index(entry), ClusterTime::ZERO);
            requests.admit(&mut tracker, &request, position, Duration::ZERO)
        };
        for client in 0..Settings::SESSIONS_MAX as u64 {
            admit(&mut requests, client, 2);
        }
        admit(&mut requests, 0, 2);
        admit(&mut requests, u64::MAX, 2);
        let settings = Settings::default();
        requests.evict(&mut ChangeTracker::default(), &settings, ClusterTime::ZERO);
        assert_eq!(requests.sessions.len(), Settings::SESSIONS_MAX);
        assert!(
            !requests.sessions.contains_key(&1),
            "session 1 was idle for longest"
        );
        assert!(
            requests.sessions.contains_key(&0),
            "session 0 was used recently"
        );
        assert!(matches!(admit(&mut requests, 0, 1), CacheLookup::Expired));
    }
}

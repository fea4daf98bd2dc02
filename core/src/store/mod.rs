//! The store: the deterministic state machine of keys, leases, history and stored responses.
//!
//! | Table | Contents | Modules |
//! |---|---|---|
//! | `cur`, `dir` | Keys and directories | `keyspace`, `tombstones`, `snapshot`, `listing` |
//! | `lease` | v2 TTLs | `lease` |
//! | `hist` | History | `history`, written through `backlog` |
//! | `req` | Stored responses for retries | `request` |
//! | `meta` | Settings, members, users and roles | This module and `auth` |
//! | System rows | v3 revisions and leases | [`v3`]; `tag` has the v3 fields of history |
//!
//! `stored` is a value that may be only on disk, and `residency` moves values in and out of memory.
//! `row` defines the tables' rows; `tracker`, `changes` and `load` save and restore them.
//!
//! Every log entry goes through [`Store::apply`], [`Store::expire`], [`Store::reconfigure`],
//! `Store::set_membership`, [`Store::grant_anew`] or [`Store::skip`], in order. The result
//! depends only on the entries, so two stores that applied the same ones have the same
//! [`Store::hash`]. Every row change goes through `tracker`, which maintains that hash and the
//! changes for the next checkpoint.

mod advance;
mod auth;
mod backlog;
pub mod backup;
mod btree;
mod capacity;
mod changes;
mod cluster;
mod cold;
mod event;
mod history;
mod key;
mod keyspace;
mod lease;
mod listing;
mod load;
mod query;
mod read;
mod record;
mod remove;
mod request;
mod reserved;
mod residency;
mod row;
mod row_values;
mod snapshot;
mod space;
mod stats;
mod stored;
mod tag;
mod tombstones;
mod tracker;
pub mod v3;
mod value_source;
mod valued;
mod watch;
mod watches;
mod write;

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

pub use auth::{
    Access, Allowance, Auth, AuthHead, NodeKinds, Permissions, Rule, RuleError, Subject,
};
pub use changes::{Changes, ClosedSlice};
pub use cluster::saved_format;
pub use event::{Action, Audience, Event, Lease, NodeState};
pub(crate) use history::changes;
pub use history::{HistoryLost, SliceEvents, SliceId, SliceInfo, SliceReader, SliceSum};
pub use keyspace::{Changed, DirectoryRow, KeyRow};
pub use lease::LeaseRow;
pub use listing::{Listed, Listing};
pub use load::{DecodedRow, LoadError, Loader};
pub use query::{Body, Consistency, Query, Response, Tree};
pub use read::ColdKey;
pub(crate) use read::Found;
pub use record::Record;
pub(crate) use request::RequestKey;
pub use request::{CachedResponse, Session};
pub(crate) use reserved::SystemTable;
pub(crate) use residency::{ColdKeys, Hand};
pub use row::{Head, Row, RowKey};
pub use row_values::{RowKind, RowValue};
pub use snapshot::Snapshot;
pub(crate) use space::Size;
pub use space::{Usage, slices_to_evict};
pub use stats::{Count, LeaseStats, StoreStats};
pub use stored::{Stored, ValueId, ValueRef};
pub use tag::RevisionTag;
pub use tracker::ChangedRows;
pub(crate) use tracker::Written;
pub use value_source::{OlderViews, Unreadable, ValueFiles, ValueSource};
pub use valued::SplitRow;
pub use watch::{Filter, WatchOutput};
pub use watches::{HistoryRequest, HistoryResponse, KeyVisitor, Watches};

pub use crate::protocol::{
    Append, AuthEdit, Capacity, ClientRequest, Command, Compare, Content, Delete, Grant,
    GuardedWrite, Header, Operation, Path, Publish, Put, Refusal, Role, Scope, Settings,
    StoreError, User, Value, When, hidden,
};

pub use crate::thresholds::LARGE_VALUE_BYTES;

use crate::ids::{LeaseId, LogId, NodeId, V2Index};
use crate::membership::Configuration;
use crate::thresholds::Thresholds;
use crate::time::ClusterTime;
use crate::work::{self, Meter};
use backlog::Backlog;
use cluster::ClusterRow;
use history::{EventLocation, History};
use keyspace::Keyspace;
use lease::Leases;
use request::{CacheLookup, Requests};
use tombstones::Tombstones;
use tracker::ChangeTracker;

/// The result of a command that was not refused.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The resulting v2 event, if any, which is the response to the client.
    pub event: Option<Arc<Event>>,
    /// The outcome, if the command was a v3 request.
    pub outcome: Option<v3::Outcome>,
    /// The v2 index after the command.
    pub revision: V2Index,
    /// Whether the command was a retry. If so, this is the stored response, and only its retention
    /// time changed.
    pub replay: bool,
}

/// The attributes that a member has published.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Its client URLs.
    pub client_urls: Vec<String>,
}

/// The replicated state.
///
/// Invariants:
/// - Entries are applied in order, each once, and the clock never decreases.
/// - The v2 index advances by one per v2 event, or by [`Operation::advance_index`].
/// - Every node with a TTL has its lease in the table, and vice versa.
/// - A refused command changes no table except `req`.
///
/// A clone is independent, but shares large immutable data.
#[derive(Clone, Debug)]
pub struct Store {
    keyspace: Keyspace,
    tombstones: Tombstones,
    backlog: Backlog,
    pub(crate) thresholds: Thresholds,
    pub(crate) work: Meter,
    v3: v3::State,
    leases: Leases,
    history: History,
    requests: Requests,
    settings: Arc<Settings>,
    configuration: Arc<Configuration>,
    cluster: ClusterRow,
    members: BTreeMap<NodeId, Arc<Member>>,
    capacities: BTreeMap<NodeId, Capacity>,
    auth: Arc<Auth>,
    older_views: OlderViews,
    tracker: ChangeTracker,
    applied: LogId,
    clock: ClusterTime,
    v2_index: V2Index,
    v2_index_before: V2Index,
    stats: StoreStats,
    lease_stats: LeaseStats,
}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl Store {
    /// Creates an empty store, with the root directory and default settings.
    #[must_use]
    pub fn new() -> Self {
        let mut tracker = ChangeTracker::default();
        let settings = Arc::new(Settings::default());
        let configuration = Arc::new(Configuration::default());
        let row = Row::Settings(settings.clone());
        tracker.change(RowKey::Settings, None, Some(row));
        let row = Row::Configuration(configuration.clone());
        tracker.change(RowKey::Configuration, None, Some(row));
        Self {
            keyspace: Keyspace::new(&mut tracker),
            tombstones: Tombstones::default(),
            backlog: Backlog::default(),
            thresholds: Thresholds::default(),
            work: Meter::default(),
            v3: v3::State::default(),
            leases: Leases::default(),
            history: History::new(),
            requests: Requests::default(),
            settings,
            configuration,
            cluster: ClusterRow::default(),
            members: BTreeMap::new(),
            capacities: BTreeMap::new(),
            auth: Arc::default(),
            older_views: OlderViews::default(),
            tracker,
            applied: LogId::ZERO,
            clock: ClusterTime::ZERO,
            v2_index: V2Index::ZERO,
            v2_index_before: V2Index::ZERO,
            stats: StoreStats::default(),
            lease_stats: LeaseStats::default(),
        }
    }

    /// Applies a command, or returns its stored response if it is a retry.
    ///
    /// # Errors
    /// The store's refusal. Like a success, it is stored and returned again for retries.
    ///
    /// # Panics
    /// If `id` is not the next entry, or `stamp` is before the last one. The same holds for all
    /// methods that apply entries. Also if it needs [a cold value](Self::load_operands).
    pub fn apply(
        &mut self,
        id: LogId,
        stamp: ClusterTime,
        command: &Command,
    ) -> Result<Applied, StoreError> {
        self.begin(id, stamp);
        let result = match (&command.operation, &command.client) {
            (Operation::V3(call), _) => self.apply_v3(command, call),
            (_, Some(request)) => self.apply_once(request, command),
            (_, None) => self.perform(command).map(|event| self.done(event)),
        };
        self.finish();
        result
    }

    /// Applies an expiry entry. Removes up to `limit` nodes that were due by both `until` and
    /// `stamp`, with their descendants, ordered by deadline, creation and path. v3 leases follow.
    ///
    /// Returns the number expired. Zero is normal, because nodes may have been refreshed or deleted
    /// since the entry was proposed.
    pub fn expire(&mut self, id: LogId, stamp: ClusterTime, limit: u32, until: ClusterTime) -> u32 {
        self.begin(id, stamp);
        let expired = self.expire_due(until.min(stamp), limit);
        self.stats.expired += u64::from(expired);
        self.finish();
        expired
    }

    /// Applies a configuration entry.
    pub fn reconfigure(
        &mut self,
        id: LogId,
        stamp: ClusterTime,
        configuration: &Arc<Configuration>,
    ) {
        self.begin(id, stamp);
        self.replace_configuration(configuration.clone());
        self.finish();
    }

    /// Applies a `Renew` entry, which restarts the TTLs granted at or after `since`. It is a new
    /// leader's first entry. Grants that the old leader left uncommitted are committed only with
    /// it, so their TTLs count from here.
    pub fn grant_anew(&mut self, id: LogId, stamp: ClusterTime, since: ClusterTime) {
        self.begin(id, stamp);
        self.leases
            .grant_anew(&mut self.tracker, &self.keyspace, since, stamp);
        self.keyspace
            .leases
            .restart_since(&mut self.tracker, since, stamp);
        self.finish();
    }

    /// Applies an empty entry, which only advances cluster time.
    pub fn skip(&mut self, id: LogId, stamp: ClusterTime) {
        self.begin(id, stamp);
        self.finish();
    }

    /// Replaces this store with the state from a snapshot. Member-local state, such as statistics
    /// and history evictions, is kept.
    pub(crate) fn install(&mut self, mut state: Self) {
        state.backlog.units_per_step = self.backlog.units_per_step;
        state.history_evicted(self.history.evicted);
        self.source().note_replaced();
        *self = Self {
            stats: self.stats,
            lease_stats: self.lease_stats,
            thresholds: self.thresholds,
            work: self.work,
            ..state
        };
    }

    /// The earliest deadline of a v2 TTL.
    #[must_use]
    pub fn next_deadline(&self) -> Option<ClusterTime> {
        let next = self.due_from(ClusterTime::ZERO).next();
        next.map(|(deadline, _)| deadline)
    }

    /// The deadlines of v2 TTLs from `since` on, with their leases, in expiry order.
    pub fn due_from(&self, since: ClusterTime) -> impl Iterator<Item = (ClusterTime, LeaseId)> {
        self.leases.due_from(since)
    }

    pub(crate) fn granted_ttl(&self, id: LeaseId) -> crate::time::Duration {
        self.leases.granted(id)
    }

    /// An upper bound on the IDs of existing v2 TTLs. Later ones get higher IDs.
    #[must_use]
    pub(crate) const fn last_lease(&self) -> LeaseId {
        LeaseId(LeaseId::PRIVATE.0 | self.v2_index.0)
    }

    /// The v2 index of the last event.
    #[must_use]
    pub const fn revision(&self) -> V2Index {
        self.v2_index
    }

    /// The last entry applied.
    #[must_use]
    pub const fn applied(&self) -> LogId {
        self.applied
    }

    /// Cluster time: the stamp of the last entry.
    #[must_use]
    pub const fn clock(&self) -> ClusterTime {
        self.clock
    }

    /// The replicated settings.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The configuration as of the last entry. Empty until the log contains one.
    #[must_use]
    pub(crate) fn configuration(&self) -> &Arc<Configuration> {
        &self.configuration
    }

    /// The attributes that members have published.
    #[must_use]
    pub const fn members(&self) -> &BTreeMap<NodeId, Arc<Member>> {
        &self.members
    }

    /// Users and roles. A clone of the `Arc` is unaffected by later changes.
    #[must_use]
    pub const fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The oldest v2 index in history, or the next index if history is empty.
    #[must_use]
    pub fn oldest(&self) -> V2Index {
        self.history.oldest()
    }

    /// The record of the v2 event with this index, if history keeps it in memory.
    #[must_use]
    pub fn event(&self, index: V2Index) -> Option<&Record> {
        if index < self.oldest() {
            return None;
        }
        match self.locate(index)? {
            EventLocation::Hot(rows) => changes(rows)
                .map(|change| change.event)
                .find(|event| event.id().index() == index),
            EventLocation::Cold(_) => None,
        }
    }

    /// The retained closed history slices, oldest first.
    pub fn slices(&self) -> impl Iterator<Item = &Arc<SliceInfo>> {
        self.history.slices()
    }

    /// The size of the retained history in canonical encoding.
    #[must_use]
    pub fn history_bytes(&self) -> u64 {
        self.history.bytes()
    }

    /// The number of keys.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.keyspace.key_count()
    }

    /// The number of nodes with a v2 TTL.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// The number of responses stored for retries.
    #[must_use]
    pub fn answer_count(&self) -> usize {
        self.requests.len()
    }

    /// Counts of writes on this member since it started.
    #[must_use]
    pub const fn stats(&self) -> &StoreStats {
        &self.stats
    }

    /// Starts every entry: checks its order, and saves the counters from before it. A partly
    /// applied entry is continued instead.
    fn begin(&mut self, id: LogId, stamp: ClusterTime) {
        if self.resume(id) {
            return;
        }
        assert_eq!(
            id.index,
            self.applied.index.next(),
            "entries apply in order, each once"
        );
        assert!(
            id.term >= self.applied.term,
            "the term fell from {} to {id}",
            self.applied
        );
        assert!(
            stamp >= self.clock,
            "the clock fell from {} to {stamp}",
            self.clock
        );
        self.work.add(work::ROW);
        self.applied = id;
        self.clock = stamp;
        self.v2_index_before = self.v2_index;
        self.backlog.recorded = self.recorded_revision();
        self.backlog.recorded_v3 = self.recorded_v3_revision();
        self.backlog.nodes_before = self.node_count();
        self.v3.before = self.v3.revision;
    }

    /// Ends every entry: enforces the limits on history and on stored responses.
    fn finish(&mut self) {
        self.record_end_of_entry();
        self.requests
            .evict(&mut self.tracker, &self.settings, self.clock);
    }

    /// Executes a command with a request ID and stores its response, or returns the stored one.
    fn apply_once(
        &mut self,
        request: &ClientRequest,
        command: &Command,
    ) -> Result<Applied, StoreError> {
        let (at, stamp) = (self.applied.index, self.clock);
        let age = self.settings.request_age;
        let tracker = &mut self.tracker;
        match self.requests.admit(tracker, request, (at, stamp), age) {
            CacheLookup::Expired => Err(self.refusal(Refusal::Expired)),
            CacheLookup::Answered(response) => response.outcome.clone().map(|event| Applied {
                event,
                outcome: None,
                revision: response.revision,
                replay: true,
            }),
            CacheLookup::New => {
                let outcome = self.perform(command);
                if let Err(error) = &outcome
                    && error.reason == Refusal::AuthChanged
                {
                    // Do not store this refusal: the request is reauthorized and retried with the
                    // same ID.
                    return Err(error.clone());
                }
                let response = CachedResponse {
                    at,
                    stamp,
                    revision: self.v2_index,
                    outcome: outcome.clone(),
                };
                let name = RequestKey::of(request);
                self.requests
                    .store_response(&mut self.tracker, name, response);
                outcome.map(|event| self.done(event))
            }
        }
    }

    /// Executes a command other than a v3 one, and returns its v2 event, if any.
    fn perform(&mut self, command: &Command) -> Result<Option<Arc<Event>>, StoreError> {
        if command.admitted.is_some_and(|at| at != self.auth.changed()) {
            return Err(self.refusal(Refusal::AuthChanged));
        }
        if let Some(index) = self.requested_index(&command.operation) {
            self.advance_index(index);
            return Ok(None);
        }
        let before = self.v2_index;
        let outcome = match &command.operation {
            Operation::Put(put) => self.put(put).map(Some),
            Operation::Append(append) => self.append(append).map(Some),
            Operation::Delete(delete) => self.delete(delete).map(Some),
            Operation::Guarded { directory, write } => {
                self.write_guarded(*directory, write).map(Some)
            }
            Operation::V3(_) => unreachable!("`apply` handles v3 commands"),
            Operation::Configure(settings) => {
                self.configure(settings);
                Ok(None)
            }
            Operation::Publish(publish) => {
                self.publish(publish);
                Ok(None)
            }
            Operation::Capacity(capacity) => {
                self.set_capacity(capacity.member, Some(*capacity));
                Ok(None)
            }
            Operation::Authorize(edits) => {
                let at = self.applied.index;
                self.auth.change(&mut self.tracker, edits, at);
                Ok(None)
            }
        };
        self.stats.count(&command.operation, outcome.is_ok());
        let events = u64::from(matches!(outcome, Ok(Some(_))));
        // An event advances the v2 index by one. Removing a directory can advance it by two,
        // because a v3 key with the same path, which the directory hid from v2, then reappears.
        assert!(
            (before.plus(events)..=before.plus(2 * events)).contains(&self.v2_index),
            "the counter counts v2 events"
        );
        outcome.map_err(|reason| self.refusal(reason))
    }

    fn configure(&mut self, settings: &Settings) {
        let new = Arc::new(settings.clone());
        let old = core::mem::replace(&mut self.settings, new.clone());
        let (old, new) = (Row::Settings(old), Row::Settings(new));
        self.tracker.change(RowKey::Settings, Some(old), Some(new));
    }

    fn publish(&mut self, publish: &Publish) {
        let member = Arc::new(Member {
            name: publish.name.clone(),
            client_urls: publish.client_urls.clone(),
        });
        let old = self.members.insert(publish.member, member.clone());
        let (old, new) = (old.map(Row::Member), Row::Member(member));
        self.tracker
            .change(RowKey::Member(publish.member), old, Some(new));
    }

    fn done(&self, event: Option<Arc<Event>>) -> Applied {
        Applied {
            event,
            outcome: None,
            revision: self.v2_index,
            replay: false,
        }
    }

    fn refusal(&self, reason: Refusal) -> StoreError {
        StoreError {
            reason,
            revision: self.v2_index,
        }
    }
}

//! The store: one deterministic `apply` over keys, leases, history and request records.
//!
//! | table | file |
//! |---|---|
//! | `cur`, `dir` | keyspace and tombstones, on btree; read through snapshot and listing |
//! | `lease` | lease |
//! | `hist` | history, written through backlog |
//! | `req` | request |
//! | `meta` | here, auth |
//! | v3 revisions and leases | [`v3`], in reserved rows; tag holds the v3 fields of history |
//!
//! `row` defines the tables' rows; `ledger`, `changes` and `load` save and restore them.
//!
//! Every entry of the log goes through [`Store::apply`], [`Store::expire`],
//! [`Store::reconfigure`], [`Store::grant_anew`] or [`Store::skip`], in order. What they do is a
//! function of the entries alone: two stores that applied the same ones have the same
//! [`Store::hash`]. Every change of a row passes the ledger, which keeps that hash and what the
//! next checkpoint must write.

mod advance;
mod auth;
mod backlog;
pub mod backup;
mod btree;
mod changes;
mod cluster;
mod cold;
mod event;
mod history;
mod key;
mod keyspace;
mod lease;
mod ledger;
mod listing;
mod load;
mod query;
mod read;
mod remove;
mod request;
mod reserved;
mod row;
mod snapshot;
mod space;
mod stats;
mod tag;
mod tombstones;
pub mod v3;
mod watch;
mod watches;
mod write;

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

pub use auth::{Access, Auth, AuthHead, NodeKinds, Permissions};
pub use changes::{Changes, ClosedSlice};
pub use event::{Action, Audience, Event, Lease, NodeState};
pub use history::{Change, HistoryLost, SliceEvents, SliceId, SliceInfo, SliceSum, changes};
pub use keyspace::{Changed, DirectoryRow, KeyRow};
pub use lease::LeaseRow;
pub use listing::{Listed, Listing};
pub use load::LoadError;
pub use query::{Body, Consistency, Query, Response, Tree};
pub use request::{Answer, RequestKey, Session};
pub use reserved::SystemTable;
pub use row::{Head, Row, RowKey};
pub use snapshot::Snapshot;
pub use space::slices_to_evict;
pub use stats::{Count, LeaseStats, StoreStats};
pub use tag::RevisionTag;
pub use watch::{Filter, WatchOutput};
pub use watches::Watches;

pub use crate::protocol::{
    Append, AuthEdit, ClientRequest, Command, Compare, Content, Delete, Grant, GuardedWrite,
    Header, Operation, Path, Publish, Put, Refusal, Role, Scope, Settings, StoreError, User, Value,
    When, hidden,
};

use crate::ids::{LeaseId, LogId, NodeId, Revision};
use crate::membership::Configuration;
use crate::thresholds::Thresholds;
use crate::time::ClusterTime;
use backlog::Backlog;
use cluster::ClusterRow;
use history::{History, Place};
use keyspace::Keyspace;
use lease::Leases;
use ledger::Ledger;
use request::{Known, Requests};
use tombstones::Tombstones;

/// What came of a command that was not refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The v2 event it made, if it makes any: the answer to its client.
    pub event: Option<Arc<Event>>,
    /// The store's counter after it.
    pub revision: Revision,
    /// Whether it is the retry of an earlier request: this is the first answer, and nothing
    /// changed but how long that is kept.
    pub replay: bool,
}

/// A member, as it published itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
}

/// The replicated state.
///
/// Invariants: entries are applied in order, each once; the clock never falls; the counter moves by
/// one for each v2 event, or by [`Operation::advance_index`]; each node with a lease has it in the
/// table, and the other way round; a refused command changes no table but `req`.
///
/// A clone is a state of its own; what is large and never changes is shared.
#[derive(Clone, Debug)]
pub struct Store {
    keyspace: Keyspace,
    tombstones: Tombstones,
    backlog: Backlog,
    pub(crate) thresholds: Thresholds,
    v3: v3::State,
    leases: Leases,
    history: History,
    requests: Requests,
    settings: Arc<Settings>,
    configuration: Arc<Configuration>,
    cluster: ClusterRow,
    members: BTreeMap<NodeId, Arc<Member>>,
    auth: Arc<Auth>,
    ledger: Ledger,
    applied: LogId,
    clock: ClusterTime,
    revision: Revision,
    /// The counter before the last entry.
    before: Revision,
    stats: StoreStats,
    lease_stats: LeaseStats,
}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl Store {
    /// Before the first entry: the root and default settings.
    #[must_use]
    pub fn new() -> Self {
        let mut ledger = Ledger::default();
        let settings = Arc::new(Settings::default());
        let configuration = Arc::new(Configuration::default());
        let row = Row::Settings(settings.clone());
        ledger.change(RowKey::Settings, None, Some(row));
        let row = Row::Configuration(configuration.clone());
        ledger.change(RowKey::Configuration, None, Some(row));
        Self {
            keyspace: Keyspace::new(&mut ledger),
            tombstones: Tombstones::default(),
            backlog: Backlog::default(),
            thresholds: Thresholds::default(),
            v3: v3::State::default(),
            leases: Leases::default(),
            history: History::new(),
            requests: Requests::default(),
            settings,
            configuration,
            cluster: ClusterRow::default(),
            members: BTreeMap::new(),
            auth: Arc::default(),
            ledger,
            applied: LogId::ZERO,
            clock: ClusterTime::ZERO,
            revision: Revision::ZERO,
            before: Revision::ZERO,
            stats: StoreStats::default(),
            lease_stats: LeaseStats::default(),
        }
    }

    /// Applies a command, or finds the answer that it had before.
    ///
    /// # Errors
    /// A refusal, which the client acts on. It too is an answer that a retry gets again.
    ///
    /// # Panics
    /// Like all that apply entries: where `id` is not the next one, or `stamp` before the last.
    pub fn apply(
        &mut self,
        id: LogId,
        stamp: ClusterTime,
        command: &Command,
    ) -> Result<Applied, StoreError> {
        self.begin(id, stamp);
        let result = match (&command.operation, &command.client) {
            (Operation::V3(call), _) => self.apply_v3(command, call),
            (_, Some(request)) => self.answer(request, command),
            (_, None) => self.perform(command).map(|event| self.done(event)),
        };
        self.finish();
        result
    }

    /// Removes what was due by `until`, and by `stamp`: at most `limit` nodes, each with all that
    /// is in it, in order of (deadline, creation, path). v3 leases follow. Returns the count; zero
    /// is not an error: what was due when the entry was proposed may be refreshed or gone by now.
    pub fn expire(&mut self, id: LogId, stamp: ClusterTime, limit: u32, until: ClusterTime) -> u32 {
        self.begin(id, stamp);
        let expired = self.expire_due(until.min(stamp), limit);
        self.stats.expired += u64::from(expired);
        self.finish();
        expired
    }

    /// Notes who votes as of this entry.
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

    /// Counts the time to live of what was granted since then from this entry: a new leader's first
    /// one, which is the first that can commit it.
    pub fn grant_anew(&mut self, id: LogId, stamp: ClusterTime, since: ClusterTime) {
        self.begin(id, stamp);
        self.leases
            .grant_anew(&mut self.ledger, &self.keyspace, since, stamp);
        self.keyspace
            .leases
            .restart_since(&mut self.ledger, since, stamp);
        self.finish();
    }

    /// Passes over an entry that asks nothing of the store: time passes all the same.
    pub fn skip(&mut self, id: LogId, stamp: ClusterTime) {
        self.begin(id, stamp);
        self.finish();
    }

    /// Takes a state in its own place, as of a snapshot. What was counted here stays counted.
    pub fn install(&mut self, mut state: Self) {
        state.backlog.step = self.backlog.step;
        state.history_evicted(self.history.evicted);
        *self = Self {
            stats: self.stats,
            lease_stats: self.lease_stats,
            thresholds: self.thresholds,
            ..state
        };
    }

    /// When the next node is due.
    #[must_use]
    pub fn next_deadline(&self) -> Option<ClusterTime> {
        let next = self.due_from(ClusterTime::ZERO).next();
        next.map(|(deadline, _)| deadline)
    }

    /// When nodes are due, from `since` on, and by which lease, in the order in which they go.
    pub fn due_from(&self, since: ClusterTime) -> impl Iterator<Item = (ClusterTime, LeaseId)> {
        self.leases.due_from(since)
    }

    /// The TTL that a lease from [`due_from`](Self::due_from) was granted.
    pub(crate) fn granted_ttl(&self, id: LeaseId) -> crate::time::Duration {
        self.leases.granted(id)
    }

    /// The last lease that a node can have by now: those to come have higher ids.
    #[must_use]
    pub const fn last_lease(&self) -> LeaseId {
        LeaseId(LeaseId::PRIVATE.0 | self.revision.0)
    }

    /// The counter: the v2 index of the last event.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.revision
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

    /// Who votes, as of the last entry; nobody before the first configuration of the log.
    #[must_use]
    pub fn configuration(&self) -> &Arc<Configuration> {
        &self.configuration
    }

    /// The members that published themselves.
    #[must_use]
    pub const fn members(&self) -> &BTreeMap<NodeId, Arc<Member>> {
        &self.members
    }

    /// Users and roles. A change makes a new one.
    #[must_use]
    pub const fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The oldest v2 index that history answers for; one past the counter if there is none.
    #[must_use]
    pub fn oldest(&self) -> Revision {
        self.history.oldest()
    }

    /// The v2 event of this index, if history keeps it in memory.
    #[must_use]
    pub fn event(&self, index: Revision) -> Option<&Arc<Event>> {
        if index < self.oldest() {
            return None;
        }
        match self.place(index)? {
            Place::Hot(rows) => changes(rows)
                .map(|change| change.event)
                .find(|event| event.id.index() == index),
            Place::Cold(_) => None,
        }
    }

    /// The closed slices of history that are kept, oldest first.
    pub fn slices(&self) -> impl Iterator<Item = &Arc<SliceInfo>> {
        self.history.slices()
    }

    /// Bytes of history kept, in canonical encoding.
    #[must_use]
    pub fn history_bytes(&self) -> u64 {
        self.history.bytes()
    }

    /// How many keys there are.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.keyspace.key_count()
    }

    /// How many nodes have a TTL.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// How many answers are kept for retries.
    #[must_use]
    pub fn answer_count(&self) -> usize {
        self.requests.len()
    }

    /// Counts of writes on this member since it started.
    #[must_use]
    pub const fn stats(&self) -> &StoreStats {
        &self.stats
    }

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
        self.applied = id;
        self.clock = stamp;
        self.before = self.revision;
        self.backlog.recorded = self.recorded_revision();
        self.backlog.recorded_v3 = self.recorded_v3_revision();
        self.v3.before = self.v3.revision;
        self.v3.outcome = None;
    }

    /// Ends every entry: enforces the limits on history and on stored responses.
    fn finish(&mut self) {
        self.record_end_of_entry();
        self.requests
            .forget(&mut self.ledger, &self.settings, self.clock);
    }

    fn answer(
        &mut self,
        request: &ClientRequest,
        command: &Command,
    ) -> Result<Applied, StoreError> {
        let (at, stamp) = (self.applied.index, self.clock);
        let age = self.settings.request_age;
        let ledger = &mut self.ledger;
        match self.requests.admit(ledger, request, (at, stamp), age) {
            Known::Expired => Err(self.refusal(Refusal::Expired)),
            Known::Answered(answer) => answer.outcome.clone().map(|event| Applied {
                event,
                revision: answer.revision,
                replay: true,
            }),
            Known::New => {
                let outcome = self.perform(command);
                if let Err(error) = &outcome
                    && error.reason == Refusal::AuthChanged
                {
                    // Nothing was looked at yet: the same request comes again, newly admitted.
                    return Err(error.clone());
                }
                let answer = Answer {
                    at,
                    stamp,
                    revision: self.revision,
                    outcome: outcome.clone(),
                };
                let name = RequestKey::of(request);
                self.requests.keep(&mut self.ledger, name, answer);
                outcome.map(|event| self.done(event))
            }
        }
    }

    fn perform(&mut self, command: &Command) -> Result<Option<Arc<Event>>, StoreError> {
        if command.admitted.is_some_and(|at| at != self.auth.changed()) {
            return Err(self.refusal(Refusal::AuthChanged));
        }
        if let Some(index) = self.requested_index(&command.operation) {
            self.advance_index(index);
            return Ok(None);
        }
        let before = self.revision;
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
            Operation::Authorize(edits) => {
                let at = self.applied.index;
                self.auth.change(&mut self.ledger, edits, at);
                Ok(None)
            }
        };
        self.stats.count(&command.operation, outcome.is_ok());
        let events = u64::from(matches!(outcome, Ok(Some(_))));
        // A removal takes a second index if it reveals a shadowed key.
        assert!(
            (before.plus(events)..=before.plus(2 * events)).contains(&self.revision),
            "the counter counts v2 events"
        );
        outcome.map_err(|reason| self.refusal(reason))
    }

    fn configure(&mut self, settings: &Settings) {
        let new = Arc::new(settings.clone());
        let old = core::mem::replace(&mut self.settings, new.clone());
        let (old, new) = (Row::Settings(old), Row::Settings(new));
        self.ledger.change(RowKey::Settings, Some(old), Some(new));
    }

    fn publish(&mut self, publish: &Publish) {
        let member = Arc::new(Member {
            name: publish.name.clone(),
            client_urls: publish.client_urls.clone(),
        });
        let old = self.members.insert(publish.member, member.clone());
        let (old, new) = (old.map(Row::Member), Row::Member(member));
        self.ledger
            .change(RowKey::Member(publish.member), old, Some(new));
    }

    fn done(&self, event: Option<Arc<Event>>) -> Applied {
        Applied {
            event,
            revision: self.revision,
            replay: false,
        }
    }

    fn refusal(&self, reason: Refusal) -> StoreError {
        StoreError {
            reason,
            revision: self.revision,
        }
    }
}

//! Checkers for the properties listed in `docs/simulation.md`.
//!
//! Each family of properties has one file, containing:
//!
//! * **Checkers**, which take plain data and return a [`Violation`] with the property's ID.
//! * **Rules**, which feed the checkers with global knowledge: true time, every disk and the
//!   [`ledger`]. The file's `RULES` table says when each rule runs.
//! * **Tests**, with one history that violates the property and one that is just legal.
//!
//! [`liveness::gave_up`] is a small example. State kept between steps lives in [`Checks`]. The
//! [`world`](crate::world) calls some checkers directly, and itself reports whatever stops a run,
//! such as a member that cannot start (R11). [`blackbox`] runs once at the end.
//!
//! | ID | Checked by |
//! |---|---|
//! | X2, X3, X5 | `sim/tests` |
//! | X4 | comparing `run --hash` on two architectures, manually |
//! | R18 | nothing: quorate has no lease reads |
//! | birth | [`bootstrap`](crate::world::bootstrap) |
//! | codec, wal, peer-fault, panic | production code rejecting its own data, or panicking |

pub(crate) mod admission;
mod backup;
pub mod blackbox;
pub(crate) mod cluster_time;
mod decisions;
pub mod determinism;
pub mod durability;
pub mod election;
pub mod events;
pub mod forwarding;
mod grace;
pub(crate) mod hashes;
pub(crate) mod idle;
pub mod integrity;
pub mod leadership;
pub mod ledger;
pub mod linearizability;
pub mod liveness;
pub mod log;
pub mod maintenance;
pub(crate) mod membership;
mod message_hooks;
pub mod model;
mod observe;
mod purge;
pub mod queues;
pub(crate) mod quota;
mod read_quorum;
pub mod read_rounds;
pub(crate) mod reclaim;
mod rule;
pub(crate) mod session;
pub mod space;
pub mod state;
mod storage_hooks;
pub mod traffic;
pub(crate) mod transfer;
pub mod ttl;
pub(crate) mod v3;
mod violation;
pub mod watch;

#[doc(hidden)]
pub use crate::compat::checkers::*;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::raft::{Configuration, Entry, Raft};
use quorate_core::replica::Impairment;
use quorate_core::replica::Input;
use quorate_core::{
    ClusterTime, Config, HardState, Index, LogId, NodeId, Queues, Replica, RequestId, Term, V2Index,
};

pub(crate) use observe::without_backlog;
#[cfg(test)]
pub(crate) use violation::id_of;
pub use violation::{Verdict, Violation, ensure};

use crate::check::ledger::Ledger;
use crate::check::model::{Model, Tally};
use crate::env::clock::Time;
use durability::{Durability, Image};
use election::Election;
use events::Events;
use forwarding::Forwarding;
use linearizability::ClientHistory;
use log::Logs;
use maintenance::Maintenance;
use read_rounds::ReadRounds;
use space::Written;
use state::{Kept, States};
use traffic::{Orders, Windows};
use ttl::{Answers, Outages};
use watch::Streams;

/// An upper bound on an entry's weight beyond its command's.
const ENTRY_BYTES: usize = 256;

/// All checkers of a run.
#[derive(Clone, Debug)]
pub struct Checks {
    /// Whether checking is enabled. The run must not depend on it (X5).
    on: bool,
    /// Whether whole stores are compared with the model after every step.
    closely: bool,
    /// Whether clocks drift beyond the bound (C4), so that TTL guarantees do not hold.
    drifts: bool,
    /// Until when some machine's clock is suspended (C5).
    suspended: Time,
    /// Whether to keep counters and timestamps. The exhaustive search turns this off, since they
    /// would make every state distinct.
    counts: bool,
    /// The committed entries.
    pub ledger: Ledger,
    /// The reference model of the ledger.
    pub model: Model,
    /// Client operations.
    pub witness: ClientHistory,
    /// Forwarded writes.
    names: Forwarding,
    /// Read-index requests and rounds.
    questions: ReadRounds,
    read_quorum: read_quorum::State,
    /// Watches.
    pub streams: Streams,
    v3: v3::State,
    election: Election,
    logs: Logs,
    durability: Durability,
    states: States,
    events: Events,
    windows: Windows,
    /// When each leader last got a response from each peer in its current term.
    heard: BTreeMap<(usize, NodeId), Time>,
    orders: Orders,
    outages: Outages,
    ttl_periods: cluster_time::TtlPeriods,
    grace: grace::State,
    answers: Answers,
    /// When a leader applied entries, in which term, and the stamp of the last one.
    leader_progress: Vec<(Time, Term, ClusterTime)>,
    records: Vec<NodeRecord>,
    machines: Vec<Machine>,
    /// The limits of all members.
    config: Config,
    /// The initial configuration.
    initial_members: Configuration,
    /// The ID of each node, by index.
    ids: Vec<NodeId>,
    membership: membership::Changes,
    decisions: decisions::State,
    /// The last expiry entry, and whether it reached its limit.
    expired: (LogId, ClusterTime, bool),
    /// The coarsest clock resolution.
    grain: Duration,
    /// How recent a TTL grant must be for a new leader to renew it (T1).
    window: Duration,
}

/// The checkers' state for one process of a node.
#[derive(Clone, Debug, Default)]
struct NodeRecord {
    /// The term in which it leads, if it does.
    leads: Option<Term>,
    /// The start and end of its log when its configuration was last checked.
    bounds: Option<(Index, LogId)>,
    /// The index before its log's first entry at the last check.
    start: Index,
    /// Its commit index at the last check.
    committed: Index,
    /// Its last log index at the last check.
    last: Index,
    /// Its applied index at the last check.
    applied: Index,
    /// Its store was just loaded, and has not been compared yet.
    loaded: bool,
    /// Whether its store was just installed from a snapshot, and has not been compared yet.
    installed: bool,
    /// Whether it ever installed a snapshot. Reads started for the old store may still complete.
    replaced: bool,
    /// When its whole store was last compared with the model.
    audited: Index,
    /// The history that it retained then.
    kept: Kept,
    /// The image that would result if all its submitted writes were durable.
    handed: Image,
    /// Its v2 index when its events were last checked.
    counter: V2Index,
    /// The operations missing from its statistics, which start at zero in each process.
    uncounted: Option<Tally>,
    /// Its statistics at the last check.
    tally: Tally,
    /// Its queue lengths at the last check.
    queues: Queues,
    /// Its uncommitted bytes when it became leader.
    led_with: usize,
    /// The index of a durable checkpoint through which the log has not been trimmed yet.
    needless: Option<Index>,
    /// Peers that it sends snapshots to.
    sending: BTreeSet<NodeId>,
    time: cluster_time::Member,
    grace: grace::Member,
    read_quorum: read_quorum::Member,
    /// Its oldest retained event when a history read last completed or failed.
    oldest: V2Index,
    /// Its outstanding checkpoint and WAL seal work.
    upkeep: Maintenance,
    /// The size of its forward queue before the write that it just received.
    passed_on: Option<usize>,
    /// Pending writes that it had no reason to refuse as busy.
    welcome: BTreeSet<RequestId>,
    quota: quota::Writes,
    decisions: decisions::Member,
    /// The term and time at which its shutdown began.
    stops_in: Option<Term>,
    stops_at: Time,
    /// Whether it has closed to new input for shutdown.
    closed: bool,
    /// Whether a checkpoint has just become durable.
    saved: bool,
    /// Whether it knows that its disk is full (D12).
    full: bool,
    /// Whether a write has completed since its disk was last full.
    has_written_with_space: bool,
    /// It refuses requests because it has fallen behind.
    is_lagging: bool,
    /// It was told that disk space is short.
    is_under_pressure: bool,
    /// Whether a snapshot is replacing its tables.
    switching: bool,
    v3: v3::Member,
}

impl NodeRecord {
    /// The entries appended since the last check.
    fn new_entries<'a>(&self, raft: &'a Raft) -> impl Iterator<Item = &'a Entry> + use<'a> {
        let known = self.last.max(raft.log_start().index);
        (known.0 + 1..=raft.last().index.0).filter_map(|index| raft.entry(Index(index)))
    }
}

/// The checkers' state for a node that outlives its restarts.
#[derive(Clone, Debug, Default)]
struct Machine {
    /// Its log on disk.
    written: Written,
    /// Pending WAL trim requests, in order.
    trims: Vec<Index>,
    /// The highest entry it ever began to write, also where a crash came before the end.
    highest: Index,
    /// The bytes of the longest of these writes.
    longest: u64,
    /// Messages it has sent.
    messages: u64,
}

impl Checks {
    /// Creates checkers for the nodes in `initial_members`. `grain` is the coarsest clock
    /// resolution.
    #[must_use]
    pub fn new(on: bool, initial_members: Configuration, grain: Duration, config: Config) -> Self {
        // With fixed members a quorum is just a count, so the order of the IDs does not matter.
        let ids = initial_members.voters.iter().copied().collect();
        Self::with_nodes(on, initial_members, ids, grain, config)
    }

    /// As [`new`](Self::new), given the ID of each node, including nodes that may join later.
    pub(crate) fn with_nodes(
        on: bool,
        initial_members: Configuration,
        ids: Vec<NodeId>,
        grain: Duration,
        config: Config,
    ) -> Self {
        let node_count = ids.len();
        let window = 2 * config.election_timeout;
        Self {
            on,
            closely: false,
            drifts: false,
            suspended: Time(0),
            counts: true,
            ledger: Ledger::default(),
            model: Model::new(),
            witness: ClientHistory::default(),
            names: Forwarding::default(),
            questions: ReadRounds::new(node_count),
            read_quorum: read_quorum::State::default(),
            streams: Streams::default(),
            v3: v3::State::default(),
            election: Election::new(node_count),
            logs: Logs::new(node_count),
            durability: Durability::new(node_count),
            states: States::default(),
            events: Events::default(),
            windows: Windows::default(),
            heard: BTreeMap::new(),
            orders: Orders::default(),
            outages: Outages::new(node_count),
            ttl_periods: cluster_time::TtlPeriods::default(),
            grace: grace::State::default(),
            answers: Answers::default(),
            leader_progress: Vec::new(),
            records: vec![NodeRecord::default(); node_count],
            machines: vec![Machine::default(); node_count],
            config,
            initial_members,
            ids,
            membership: membership::Changes::default(),
            decisions: decisions::State::default(),
            expired: (LogId::ZERO, ClusterTime::ZERO, true),
            grain,
            window,
        }
    }

    /// Disables counters and timestamps, so that an exhaustive search can merge equivalent states.
    pub const fn count_nothing(&mut self) {
        self.counts = false;
    }

    /// Records that `node_index`, the leader of `term`, requests a snapshot for `to`.
    ///
    /// # Errors
    /// Fails with B5 if it keeps doing so while an earlier snapshot is in flight.
    pub fn wants_snapshot(
        &mut self,
        now: Time,
        node_index: usize,
        to: NodeId,
        term: Term,
    ) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.orders.wants(now, node_index, to, term)
    }

    /// Whether `node_index` has been shutting down long enough to give up its pending requests.
    #[must_use]
    pub fn has_waited(&self, node_index: usize, now: Time) -> bool {
        let timeout = (self.config.election_timeout / 2).saturating_sub(self.grain);
        self.drifts || now.since(self.records[node_index].stops_at) >= timeout
    }

    /// From now on whole stores are compared with the model after every step.
    pub const fn look_closely(&mut self) {
        self.closely = true;
    }

    /// Disables the checks that rely on bounded clock drift (C4).
    pub const fn distrust_clocks(&mut self) {
        self.drifts = true;
    }

    /// Records that a machine's clock is suspended until `until` (C5).
    pub fn suspends(&mut self, until: Time) {
        self.suspended = self.suspended.max(until);
    }

    /// Whether checking is enabled.
    #[must_use]
    pub const fn are_on(&self) -> bool {
        self.on
    }

    /// Checks the state that a node recovered from its disk.
    ///
    /// # Errors
    /// Fails with R3 or R11 if durable state was lost, and with R4 or R7 if its log is wrong.
    pub fn restarted(
        &mut self,
        now: Time,
        node_index: usize,
        hard_state: HardState,
        start: LogId,
        entries: &[Entry],
        applied: LogId,
        held: Option<Index>,
    ) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.outages.starts(now, node_index);
        self.windows.restarts(node_index);
        self.orders.restarts(node_index);
        self.questions.restarts(node_index);
        self.names.starts(node_index);
        let found = Image::recovered(hard_state, applied, start, entries).owing(held);
        let handed = &self.records[node_index].handed;
        self.durability
            .comes_back(node_index, found.clone(), handed)?;
        self.election
            .restarted(node_index, found.hard_state().term)?;
        let upkeep = self.records[node_index].upkeep.restarted(hard_state);
        self.records[node_index] = NodeRecord {
            loaded: true,
            handed: found,
            upkeep,
            ..NodeRecord::default()
        };
        let ledger = &self.ledger;
        self.logs
            .restarted(now, node_index, start, entries, applied.index, ledger)
    }

    /// P8: the disk of a stopped node is replaced by an older copy.
    pub(crate) fn rolls_back(&mut self, node_index: usize) {
        *self.durability.image_mut(node_index) = Image::default();
        self.election.rolls_back(node_index);
    }

    /// P8: a node that started on an older copy must not vouch until it holds `acknowledged` again.
    pub(crate) fn owes(&mut self, node_index: usize, acknowledged: Index) {
        let image = self.durability.image_mut(node_index);
        *image = std::mem::take(image).owing(Some(acknowledged));
    }

    /// A node steps aside, or no longer does.
    pub(crate) fn steps_aside(&mut self, node_index: usize, impairment: Option<Impairment>) {
        self.records[node_index].is_lagging = impairment == Some(Impairment::Lagging);
    }

    /// A node stops.
    pub fn stops(&mut self, now: Time, node_index: usize) {
        self.outages.stops(now, node_index);
    }

    /// Records an input before the replica handles it.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "no checker needs the others"
    )]
    pub(crate) fn before_input(
        &mut self,
        now: Time,
        node_index: usize,
        input: &Input,
        replica: &Replica,
    ) {
        let state = &mut self.records[node_index];
        let counter = replica.store().revision();
        match input {
            Input::Watch { watch, credit, .. } => {
                let open = replica.watches().len();
                self.streams.credits(*watch, *credit, counter);
                self.streams.joins(*watch, open);
            }
            Input::Credit { watch, events } => {
                self.streams.credits(*watch, *events, counter);
                state.v3.watches.add_credit(*watch, *events);
            }
            Input::ReclaimCredit { watch, bytes } => {
                let revision = replica.store().v3_revision();
                state.v3.watches.reclaim_credit(*watch, *bytes, revision);
            }
            Input::Unwatch { watch } => state.v3.watches.close(*watch),
            Input::CloseStream { stream } => state.v3.watches.close_stream(*stream),
            Input::Checkpointed { applied } => {
                // A trim keeps the entries that the WAL does not hold yet, until the next trim.
                state.needless = Some(applied.index.min(replica.raft().persisted_index()));
                state.upkeep.saved();
                state.saved = true;
            }
            Input::HistoryRead { .. } => {
                state.oldest = replica.store().oldest_available();
            }
            Input::CheckpointFailed { .. } => state.upkeep.fails(now),
            Input::Persisted { .. } => state.has_written_with_space = !state.full,
            Input::DiskFull(full) => {
                state.full = *full;
                state.has_written_with_space &= !full;
            }
            Input::DiskPressure(is_short) => state.is_under_pressure = *is_short,
            Input::Propose { request, command } => {
                if self.on {
                    state.quota.admit(*request, command, replica, &self.model);
                }
                let waits = replica.queues();
                state.passed_on = Some(waits.forwarded_bytes);
                let weight = command.weight() + ENTRY_BYTES;
                let may_refuse = queues::may_refuse(&waits, weight, &self.config);
                if !(may_refuse
                    || state.decisions.may_throttle() && decisions::is_new_data(command))
                {
                    state.welcome.insert(*request);
                }
            }
            Input::Shutdown => {
                state.upkeep.stops();
                state.stops_in = Some(replica.raft().hard_state().term);
                state.stops_at = now;
            }
            Input::Unreachable { peer } => {
                self.windows.hears(node_index, *peer);
                self.names.forgets(node_index);
            }
            Input::SnapshotStarted { to, .. } => {
                state.sending.insert(*to);
                self.windows.hears(node_index, *to);
            }
            Input::SnapshotSent { to, .. } => {
                state.sending.remove(to);
                self.orders.ends(node_index, *to);
                self.windows.hears(node_index, *to);
            }
            _ => {}
        }
        state.decisions.on_input(input);
        state.quota.is_exact &= matches!(input, Input::SetPolicy(_));
    }

    /// Checks that keys expire although leaders were killed every 2 E.
    ///
    /// # Errors
    /// Fails with T4 if one has lived longer than three times its TTL or `least`, whichever is
    /// longer.
    pub fn churned(&self, now: Time, least: Duration) -> Verdict {
        if !self.on {
            return Ok(());
        }
        ttl::churned(&self.model, &self.ledger, now, least)
    }

    /// Compares every path of an idle node's store with the model, including hidden ones.
    ///
    /// # Errors
    /// Fails with E5 if they differ.
    pub fn holds_everything(&self, node_index: usize, replica: &Replica) -> Verdict {
        let store = replica.store();
        if !self.on || store.is_mid_entry() {
            return Ok(());
        }
        self.check_v3_state(node_index, store)?;
        for path in self.model.paths() {
            let tree = store.get(path, true).ok();
            States::holds(
                node_index,
                store.applied().index,
                tree.as_ref(),
                path,
                &self.model,
            )?;
        }
        Ok(())
    }
}

/// Empty entries of the first term.
#[cfg(test)]
fn entries(indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    let entry = |index| Entry {
        id: LogId {
            term: Term(1),
            index: Index(index),
        },
        stamp: ClusterTime::ZERO,
        payload: quorate_core::raft::Payload::Empty,
    };
    indexes.map(entry).collect()
}

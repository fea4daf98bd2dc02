//! Checkers for the properties in `promises.txt`. `sim/README.md` explains each family.
//!
//! | Folder | Promise |
//! |---|---|
//! | `raft` | Raft's invariants: one leader, equal logs, durable commits and intersecting quorums |
//! | `consistency` | All members and clients see one order of changes |
//! | `expiry` | Keys and leases expire neither early nor late |
//! | `progress` | A healthy majority serves every request |
//! | `limits` | Memory, disk and traffic stay within their limits |
//! | `data` | Copies of the data are exact, corruption is noticed, and purged values are gone |
//! | `decisions` | Every refusal and every decision of a leader has a valid reason |
//! | `v3`, `session` | The v3 API, its streams and its locks behave as documented |
//! | `blackbox` | The clients' own history is linearizable, without any global knowledge |
//!
//! `model` and `ledger` are the references to compare with, and `hooks` runs the rules.
//!
//! State a new property by what clients see if you can, as [`blackbox`] and `progress::service` do.
//! A check that repeats a formula of the product must be rewritten with it.
//!
//! Each family of properties has one file, containing:
//!
//! * **Checkers**, which take plain data and return a [`Violation`] with the property's ID.
//! * **Rules**, which feed the checkers with global knowledge: true time, every disk and the
//!   [`ledger`]. The file's `RULES` table says when each rule runs, such as after each commit.
//! * **Tests**, with one history that violates the property and one that is just legal.
//!
//! Each ID has a sentence in `promises.txt`, with which the report of a failure begins.
//!
//! `progress::liveness::check_no_pending_writes` is an example. State between steps lives in
//! `Checks`. The [`world`](crate::world) calls some checkers directly, and itself reports
//! whatever stops a run, such as a member that cannot start (R11). [`blackbox`] runs once at the
//! end.
//!
//! | ID | Checked by |
//! |---|---|
//! | X2, X3, X5 | `sim/tests` |
//! | X4 | comparing `run --hash` on two architectures, manually |
//! | R18 | nothing: quorate has no lease reads |
//! | bootstrap | [`bootstrap`](crate::world::cluster::bootstrap) |
//! | codec, wal, peer-fault, panic | production code rejecting its own data, or panicking |

pub mod blackbox;
pub mod consistency;
pub mod data;
mod decisions;
pub mod determinism;
pub mod expiry;
mod hooks;
pub mod ledger;
pub mod limits;
pub mod model;
pub mod progress;
pub mod raft;
pub(crate) mod session;
#[cfg(test)]
mod testing;
pub(crate) mod v3;
mod violation;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_core::raft::{Configuration, Entry, Payload, Raft};
use quorate_core::replica::{Impairment, Input};
use quorate_core::store::backup::RESTORED_AT;
use quorate_core::store::{Header, Value};
use quorate_core::{
    ClusterTime, Config, HardState, Index, LogId, NodeId, Queues, Replica, RequestId, Term, V2Index,
};

pub(crate) use decisions::{failover_of, failover_of_input};
pub(crate) use hooks::observe::without_backlog;
#[cfg(test)]
pub(crate) use testing::id_of;
pub use violation::{Verdict, Violation, ensure};

use crate::check::ledger::{Committed, Ledger};
use crate::check::model::{Model, OperationCounts};
use crate::env::clock::Time;
use crate::marks::Mark;
use consistency::events::Events;
use consistency::linearizability::ClientHistory;
use consistency::state::{RetainedHistory, States};
use consistency::watch::Streams;
use expiry::ttl::{Outages, ResponseTimes, check_expiry_under_churn};
use limits::maintenance::Maintenance;
use limits::queues::may_refuse;
use limits::space::WalUsage;
use limits::traffic::AppendWindows;
use progress::forwarding::Forwarding;
use progress::read_rounds::ReadRounds;
use raft::durability::{Durability, Image};
use raft::election::Election;
use raft::log::Logs;

/// The most bytes that an entry adds to the accounted size (`weight`) of its command.
const ENTRY_BYTES: usize = 256;

/// All checkers of a run.
#[derive(Clone, Debug)]
pub(crate) struct Checks {
    /// Whether the checks run. The simulation must not depend on it (X5).
    enabled: bool,
    /// Whether whole stores are compared with the model after every step.
    audits_every_step: bool,
    /// Whether clocks drift beyond the bound (C4), so that TTL guarantees do not hold.
    clocks_drift: bool,
    /// Until when some machine's clock is suspended (C5).
    suspended_until: Time,
    /// Off in the exhaustive search, where counters and timestamps would make every state distinct.
    keeps_counters: bool,
    /// The committed entries.
    pub ledger: Ledger,
    /// The reference store, which has applied all entries of the ledger.
    pub model: Model,
    /// The clients' operations, which must be linearizable in the order of the ledger.
    pub witness: ClientHistory,
    forwarding: Forwarding,
    read_rounds: ReadRounds,
    read_quorum: raft::read_quorum::State,
    /// All v2 watches.
    pub streams: Streams,
    v3: v3::State,
    /// The keys in the slices that any member has written, each with its last v2 index there.
    sliced_keys: BTreeMap<Value, V2Index>,
    election: Election,
    logs: Logs,
    durability: Durability,
    states: States,
    events: Events,
    windows: AppendWindows,
    outages: Outages,
    ttl_periods: expiry::cluster_time::TtlPeriods,
    response_times: ResponseTimes,
    /// By node index. A restart resets the node's record.
    records: Vec<NodeRecord>,
    machines: Vec<Machine>,
    config: Config,
    initial_members: Configuration,
    ids: Vec<NodeId>,
    membership: raft::membership::Changes,
    decisions: decisions::State,
    clock_resolution: Duration,
    /// How recent a TTL grant must be for a new leader to renew it (T1).
    renewal_window: Duration,
}

#[derive(Clone, Debug, Default)]
struct NodeRecord {
    leader_term: Option<Term>,
    /// The start and end of its log when its configuration was last checked.
    checked_log_bounds: Option<(Index, LogId)>,
    log_start: Index,
    committed: Index,
    last_index: Index,
    applied: Index,
    /// Whether its store was just loaded from disk, and has not been compared yet.
    just_loaded: bool,
    /// Whether its store was just installed from a snapshot, and has not been compared yet.
    just_installed: bool,
    /// Whether it ever installed a snapshot. Reads started for the old store may still complete.
    has_installed_snapshot: bool,
    /// The applied index at which its whole store was last compared with the model.
    audited_at: Index,
    /// The watch history that it retained at `audited_at`.
    retained_history: RetainedHistory,
    /// The state of its disk if all its submitted writes were durable.
    submitted_image: Image,
    v2_index: V2Index,
    /// The operations missing from its statistics, which start at zero in each process.
    stats_offset: Option<OperationCounts>,
    stats: OperationCounts,
    queues: Queues,
    inherited_bytes: usize,
    /// The index of a durable checkpoint through which the log has not been trimmed yet.
    trimmable_through: Option<Index>,
    snapshot_targets: BTreeSet<NodeId>,
    /// The largest size of its state at the start of such a transfer.
    snapshot_bytes: u64,
    /// The header of its last response.
    last_header: Option<Header>,
    read_quorum: raft::read_quorum::Member,
    failover: progress::failover::Member,
    late_round: progress::late_rounds::Member,
    /// Its oldest retained event when a history read last completed or failed.
    oldest_event: V2Index,
    maintenance: Maintenance,
    forwarded_bytes_before: Option<usize>,
    /// Pending writes that arrived while it had capacity, and so must not be refused as busy.
    within_capacity: BTreeSet<RequestId>,
    quota: limits::quota::Writes,
    decisions: decisions::Member,
    shutdown_term: Option<Term>,
    shutdown_at: Time,
    is_closed: bool,
    just_checkpointed: bool,
    is_disk_full: bool,
    /// Whether a write has completed since its disk was last full.
    has_written_with_space: bool,
    /// Whether it refuses requests because it has fallen behind.
    is_lagging: bool,
    /// Its data directory or its log is gone, so it refuses all clients.
    has_lost_directory: bool,
    is_under_pressure: bool,
    is_installing: bool,
    /// Whether it installs a snapshot beside its log.
    is_switching: bool,
    v3: v3::Member,
}

impl NodeRecord {
    fn new_entries<'a>(&self, raft: &'a Raft) -> impl Iterator<Item = &'a Entry> + use<'a> {
        let checked = self.last_index.max(raft.log_start().index);
        (checked.0 + 1..=raft.last().index.0).filter_map(|index| raft.entry(Index(index)))
    }
}

/// What the checkers know about a node across its restarts.
#[derive(Clone, Debug, Default)]
struct Machine {
    wal_usage: WalUsage,
    pending_trims: Vec<Index>,
    /// The highest index that it has submitted to its disk, even if a crash lost the write.
    highest_written: Index,
    largest_write: u64,
    views: limits::views::Views,
    lost: data::lost_history::LostHistory,
    messages_sent: u64,
}

impl Checks {
    /// Creates checkers for the nodes `ids`. `clock_resolution` is that of the coarsest clock.
    pub(crate) fn new(
        enabled: bool,
        initial_members: Configuration,
        ids: Vec<NodeId>,
        clock_resolution: Duration,
        config: Config,
    ) -> Self {
        let node_count = ids.len();
        let renewal_window = 2 * config.election_timeout;
        Self {
            enabled,
            audits_every_step: false,
            clocks_drift: false,
            suspended_until: Time(0),
            keeps_counters: true,
            ledger: Ledger::default(),
            model: Model::new(),
            witness: ClientHistory::default(),
            forwarding: Forwarding::default(),
            read_rounds: ReadRounds::new(node_count),
            read_quorum: raft::read_quorum::State::default(),
            streams: Streams::default(),
            v3: v3::State::default(),
            sliced_keys: BTreeMap::new(),
            election: Election::new(node_count),
            logs: Logs::new(node_count),
            durability: Durability::new(node_count),
            states: States::default(),
            events: Events::default(),
            windows: AppendWindows::default(),
            outages: Outages::new(node_count),
            ttl_periods: expiry::cluster_time::TtlPeriods::default(),
            response_times: ResponseTimes::default(),
            records: vec![NodeRecord::default(); node_count],
            machines: vec![Machine::default(); node_count],
            config,
            initial_members,
            ids,
            membership: raft::membership::Changes::default(),
            decisions: decisions::State::default(),
            clock_resolution,
            renewal_window,
        }
    }

    /// Records that all members begin with a store that was restored for a move. It stands at a
    /// first entry that no log has ever held.
    pub(crate) fn on_restored_for_move(&mut self) {
        self.ledger.push(Committed {
            id: RESTORED_AT,
            chain: 0,
            stamp: ClusterTime::ZERO,
            payload: Payload::Empty,
            stamped: Time(0),
            committed_in: RESTORED_AT.term,
            committed: Time(0),
        });
        self.model.restore_for_move();
        self.ttl_periods
            .on_commit(&self.config, &self.model, ClusterTime::ZERO);
        (0..self.ids.len()).for_each(|it| self.on_snapshot_installed(it, RESTORED_AT));
    }

    /// Disables counters and timestamps, so that an exhaustive search can merge equivalent states.
    pub(crate) const fn disable_counters(&mut self) {
        self.keeps_counters = false;
    }

    /// Whether `node_index` has been shutting down long enough to fail its pending requests.
    #[must_use]
    pub(crate) fn is_shutdown_overdue(&self, node_index: usize, now: Time) -> bool {
        let timeout = (self.config.election_timeout / 2).saturating_sub(self.clock_resolution);
        self.clocks_drift || now.since(self.records[node_index].shutdown_at) >= timeout
    }

    /// Compares whole stores with the model after every step from now on.
    pub(crate) const fn audit_every_step(&mut self) {
        self.audits_every_step = true;
    }

    /// Disables the checks that rely on bounded clock drift (C4).
    pub(crate) const fn allow_clock_drift(&mut self) {
        self.clocks_drift = true;
    }

    /// Records that a machine's clock is suspended until `until` (C5).
    pub(crate) fn on_clock_suspended(&mut self, until: Time) {
        self.suspended_until = self.suspended_until.max(until);
    }

    /// Whether checking is enabled.
    #[must_use]
    pub(crate) const fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// A node has recovered all durable state (R3, R11) and the right log (R4, R7).
    /// `repair_through` is set if corruption has removed its log entries through that index.
    pub(crate) fn on_restart(
        &mut self,
        now: Time,
        node_index: usize,
        hard_state: HardState,
        start: LogId,
        entries: &[Entry],
        applied: LogId,
        repair_through: Option<Index>,
    ) -> Verdict {
        // The heal phase asks whether checkpoints fail, and must run alike with checks off (X5).
        let maintenance = &mut self.records[node_index].maintenance;
        *maintenance = maintenance.after_restart(hard_state);
        if !self.enabled {
            return Ok(());
        }
        self.outages.on_start(now, node_index);
        self.windows.on_restart(node_index);
        self.read_rounds.on_restart(node_index);
        self.forwarding.on_restart(node_index);
        let recovered =
            Image::recovered(hard_state, applied, start, entries).needing_repair(repair_through);
        let submitted_image = &self.records[node_index].submitted_image;
        self.durability
            .check_recovery(node_index, recovered.clone(), submitted_image)?;
        self.election
            .on_restart(node_index, recovered.hard_state().term)?;
        let maintenance = self.records[node_index].maintenance.clone();
        self.records[node_index] = NodeRecord {
            just_loaded: true,
            submitted_image: recovered,
            maintenance,
            ..NodeRecord::default()
        };
        let ledger = &self.ledger;
        self.logs
            .on_restart(now, node_index, start, entries, applied.index, ledger)
    }

    /// P8: the disk of a stopped node is replaced by an older copy.
    pub(crate) fn on_disk_rollback(&mut self, node_index: usize) {
        *self.durability.image_mut(node_index) = Image::default();
        self.election.on_disk_rollback(node_index);
    }

    /// The node must neither vote nor acknowledge until its log reaches `acknowledged`.
    pub(crate) fn require_repair(&mut self, node_index: usize, acknowledged: Index) {
        let image = self.durability.image_mut(node_index);
        *image = std::mem::take(image).needing_repair(Some(acknowledged));
    }

    pub(crate) fn on_impairment(&mut self, node_index: usize, impairment: Option<Impairment>) {
        self.records[node_index].is_lagging = matches!(
            impairment,
            Some(Impairment::Lagging | Impairment::ValueLost)
        );
    }

    /// Records that a node's process has ended.
    pub(crate) fn on_stop(&mut self, now: Time, node_index: usize) {
        self.outages.on_stop(now, node_index);
        let last = self.ledger.iter().next_back();
        let is_idle = last.is_some_and(|it| self.is_far_into_tick(it, now.since(it.committed)));
        self.model.marks.add_if(is_idle, Mark::CrashInLongTick);
    }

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
        let record = &mut self.records[node_index];
        let v2_index = replica.store().revision();
        match input {
            Input::Watch { watch, credit, .. } => {
                let open = replica.watches().len();
                self.streams.on_credit(*watch, *credit, v2_index);
                self.streams.set_other_watches(*watch, open);
            }
            Input::Credit { watch, events } => {
                self.streams.on_credit(*watch, *events, v2_index);
                record.v3.watches.add_credit(*watch, *events);
            }
            Input::ReclaimCredit { watch, bytes } => {
                let revision = replica.store().v3_revision();
                record.v3.watches.reclaim_credit(*watch, *bytes, revision);
            }
            Input::OmitPreviousValues { watch } => record.v3.watches.omit_previous(*watch),
            Input::Unwatch { watch } => record.v3.watches.close(*watch),
            Input::CloseStream { stream } => record.v3.watches.close_stream(*stream),
            Input::Checkpointed { applied } => {
                // A trim keeps the entries that the WAL does not hold yet, until the next trim.
                record.trimmable_through =
                    Some(applied.index.min(replica.raft().persisted_index()));
                record.maintenance.on_checkpoint_durable();
                record.just_checkpointed = true;
            }
            Input::HistoryRead { .. }
            | Input::HistoryReadFor { .. }
            | Input::HistorySearched(_) => {
                record.oldest_event = replica.store().oldest_available();
            }
            Input::CheckpointFailed { .. } => record.maintenance.on_checkpoint_failed(now),
            Input::Persisted { .. } => record.has_written_with_space = !record.is_disk_full,
            Input::DiskFull(full) => {
                record.is_disk_full = *full;
                record.has_written_with_space &= !full;
            }
            Input::HistoryEvicted { through } => {
                self.machines[node_index].lost.on_evicted(*through)
            }
            Input::SnapshotReceived { store } => {
                data::lost_history::inherit(&mut self.machines, node_index, store)
            }
            Input::DiskPressure(is_short) => record.is_under_pressure = *is_short,
            Input::DirectoryLost | Input::LogLost => record.has_lost_directory = true,
            Input::DirectoryReturned => record.has_lost_directory = false,
            Input::Propose { request, command } => {
                if self.enabled {
                    record.quota.admit(*request, command, replica, &self.model);
                }
                let queued = replica.queues();
                record.forwarded_bytes_before = Some(queued.forwarded_bytes);
                let weight = command.weight() + ENTRY_BYTES;
                let may_refuse = may_refuse(&queued, weight, &self.config);
                if !(may_refuse
                    || record.decisions.may_refuse_all()
                    || record.decisions.may_throttle() && decisions::is_new_data(command))
                {
                    record.within_capacity.insert(*request);
                }
            }
            // A paced write waits, and reports the overload only if its client gives up first.
            // So does one that waits for a cold value.
            Input::Cancel { request }
                if record.decisions.was_paced(*request) || replica.queues().reading_bytes > 0 =>
            {
                record.within_capacity.remove(request);
            }
            // Such a write enters the queues only now.
            Input::ValuesRead(_) if replica.queues().reading_bytes > 0 => {
                // Of several such writes, the first ones can fill an empty queue.
                let (queued, are_several) = (replica.queues(), replica.queues().writes > 1);
                let queued = Queues {
                    reading_bytes: 0,
                    uncommitted_bytes: queued.uncommitted_bytes.max(are_several.into()),
                    ..queued
                };
                let weight = replica.queues().reading_bytes + ENTRY_BYTES * queued.writes;
                if may_refuse(&queued, weight, &self.config) || record.decisions.may_throttle() {
                    record.within_capacity.clear();
                }
            }
            Input::Shutdown => {
                record.shutdown_term = Some(replica.raft().hard_state().term);
                record.shutdown_at = now;
            }
            Input::Unreachable { peer } => self.windows.reset(node_index, *peer),
            Input::SnapshotStarted { to, .. } => {
                record.snapshot_targets.insert(*to);
                record.snapshot_bytes = record.snapshot_bytes.max(replica.store().row_bytes());
                self.windows.reset(node_index, *to);
            }
            Input::SnapshotSent { to, .. } => {
                record.snapshot_targets.remove(to);
                self.windows.reset(node_index, *to);
            }
            _ => {}
        }
        record.decisions.on_input(input);
        // Any input but `SetPolicy` may end a write, and so free its quota before the response.
        record.quota.is_exact &= matches!(input, Input::SetPolicy(_));
    }

    /// T4: although the leader is killed every two election timeouts, no key lives longer than
    /// three times its TTL or `ttl_min`, whichever is longer.
    pub(crate) fn check_expiry_under_churn(&self, now: Time, ttl_min: Duration) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        check_expiry_under_churn(&self.model, &self.ledger, now, ttl_min)
    }

    /// E5: every path of an idle node's store, including v2's hidden keys, matches the model.
    pub(crate) fn check_all_paths(&self, node_index: usize, replica: &Replica) -> Verdict {
        let store = replica.store();
        if !self.enabled || store.is_mid_entry() {
            return Ok(());
        }
        self.check_v3_state(node_index, store)?;
        for path in self.model.paths() {
            let tree = store.get(path, true).ok();
            States::check_subtree(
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

fn to_usize(index: u64) -> usize {
    usize::try_from(index).expect("an index of a simulated run fits in usize")
}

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
mod decisions;
pub mod determinism;
pub mod durability;
pub mod election;
pub mod events;
pub mod forwarding;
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
pub mod queues;
pub(crate) mod quota;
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
    ClusterTime, Config, HardState, Index, LogId, NodeId, Queues, Replica, RequestId, Revision,
    Term,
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
use linearizability::Witness;
use log::Logs;
use maintenance::Maintenance;
use read_rounds::ReadRounds;
use space::Written;
use state::{Kept, States};
use traffic::{Orders, Windows};
use ttl::{Answers, Outages, Reported};
use watch::Streams;

/// What an entry weighs besides its command, at most.
const ENTRY_BYTES: usize = 256;

/// All checkers of a run.
#[derive(Clone, Debug)]
pub struct Checks {
    /// Whether they look at all. What happens does not depend on it (X5).
    on: bool,
    /// Whole stores are compared with the model all the time, not now and then.
    closely: bool,
    /// C4: no clock can be relied on, nor what a time to live promises.
    drifts: bool,
    /// C5: until then the clock of some machine stands still.
    suspended: Time,
    /// Whether it is remembered what would make no two pasts of a search alike: `exhaust` does
    /// without.
    counts: bool,
    /// What is committed.
    pub ledger: Ledger,
    /// What it leads to.
    pub model: Model,
    /// Client operations.
    pub witness: Witness,
    /// What members pass on.
    names: Forwarding,
    /// What they ask their leader, and it asks them.
    questions: ReadRounds,
    /// Watches.
    pub streams: Streams,
    v3: v3::State,
    election: Election,
    logs: Logs,
    durability: Durability,
    states: States,
    events: Events,
    windows: Windows,
    /// When a leader last had an answer of a peer, since it leads.
    heard: BTreeMap<(usize, NodeId), Time>,
    orders: Orders,
    outages: Outages,
    answers: Answers,
    /// When a leader applied entries, in which term, and the stamp of the last one.
    leader_progress: Vec<(Time, Term, ClusterTime)>,
    seats: Vec<Seat>,
    machines: Vec<Machine>,
    /// The limits of all members.
    config: Config,
    /// Who votes from the beginning.
    founders: Configuration,
    /// The ID of the node at each seat.
    ids: Vec<NodeId>,
    membership: membership::Changes,
    decisions: decisions::State,
    /// The last entry that took what was due, and whether there may have been more.
    expired: (LogId, ClusterTime, bool),
    /// The longest step of a clock.
    grain: Duration,
    /// What a new leader looks back over for times to live (T1).
    window: Duration,
}

/// What the checks remember of a node.
#[derive(Clone, Debug, Default)]
struct Seat {
    /// The term in which it leads, if it does.
    leads: Option<Term>,
    /// The start and end of its log when its configuration was last checked.
    bounds: Option<(Index, LogId)>,
    /// The index before its log's first entry when it was looked at.
    start: Index,
    /// What it knew to be committed then.
    committed: Index,
    /// Its last index then.
    last: Index,
    /// The last entry applied when its store was looked at.
    applied: Index,
    /// Its store was just loaded, and has not been compared yet.
    loaded: bool,
    /// It just came as a snapshot, and has not been compared yet.
    installed: bool,
    /// It has ever come as a snapshot: what was read for the one before may still arrive.
    replaced: bool,
    /// When its whole store was last compared with the model.
    audited: Index,
    /// What history it kept then.
    kept: Kept,
    /// What was handed to its disk, durable or not.
    handed: Image,
    /// Its counter when its events were looked at.
    counter: Revision,
    /// What its statistics do not count of that, since they began later.
    uncounted: Option<Tally>,
    /// What they count.
    tally: Tally,
    /// What waited in it when it was looked at.
    queues: Queues,
    /// What was not committed when it became leader.
    led_with: usize,
    /// A checkpoint is durable through here, and the log has not been forgotten so far.
    needless: Option<Index>,
    /// Peers that it sends snapshots to.
    sending: BTreeSet<NodeId>,
    /// What it has said of times to live.
    reported: Reported,
    /// The oldest event it kept when it last got one, or did not.
    oldest: Revision,
    /// What it has still to do unasked.
    upkeep: Maintenance,
    /// What it had to pass on when it was asked for a write just now.
    passed_on: Option<usize>,
    /// Writes without an answer that it had no reason to refuse.
    welcome: BTreeSet<RequestId>,
    quota: quota::Writes,
    decisions: decisions::Member,
    /// In which term it was asked to stop, and when.
    stops_in: Option<Term>,
    stops_at: Time,
    /// It takes in nothing more.
    closed: bool,
    /// What is on disk has just become durable.
    saved: bool,
    /// D12: it was told that its disk is full.
    full: bool,
    /// It refuses requests because it has fallen behind.
    is_lagging: bool,
    /// It was told that disk space is short.
    is_under_pressure: bool,
    /// A snapshot is taking the place of its tables.
    switching: bool,
    v3: v3::Member,
}

impl Seat {
    /// What its log has got beyond where it ended when it was looked at.
    fn new_entries<'a>(&self, raft: &'a Raft) -> impl Iterator<Item = &'a Entry> + use<'a> {
        let known = self.last.max(raft.log_start().index);
        (known.0 + 1..=raft.last().index.0).filter_map(|index| raft.entry(Index(index)))
    }
}

/// What the checks remember of a node over all of its processes.
#[derive(Clone, Debug, Default)]
struct Machine {
    /// Its log on disk.
    written: Written,
    /// What the log is to give up, in order.
    trims: Vec<Index>,
    /// The highest entry it ever began to write, also where a crash came before the end.
    highest: Index,
    /// The bytes of the longest of these writes.
    longest: u64,
    /// Messages it has sent.
    messages: u64,
}

impl Checks {
    /// Checks of the nodes that `founders` names, whose limits `config` says, and whose clocks have
    /// no steps longer than `grain`.
    #[must_use]
    pub fn new(on: bool, founders: Configuration, grain: Duration, config: Config) -> Self {
        // With fixed members a quorum is just a count, so the order of the IDs does not matter.
        let ids = founders.voters.iter().copied().collect();
        Self::with_nodes(on, founders, ids, grain, config)
    }

    /// As [`new`](Self::new), given the ID at each seat, including nodes that may join later.
    pub(crate) fn with_nodes(
        on: bool,
        founders: Configuration,
        ids: Vec<NodeId>,
        grain: Duration,
        config: Config,
    ) -> Self {
        let seats = ids.len();
        let window = 2 * config.election_timeout;
        Self {
            on,
            closely: false,
            drifts: false,
            suspended: Time(0),
            counts: true,
            ledger: Ledger::default(),
            model: Model::new(),
            witness: Witness::default(),
            names: Forwarding::default(),
            questions: ReadRounds::new(seats),
            streams: Streams::default(),
            v3: v3::State::default(),
            election: Election::new(seats),
            logs: Logs::new(seats),
            durability: Durability::new(seats),
            states: States::default(),
            events: Events::default(),
            windows: Windows::default(),
            heard: BTreeMap::new(),
            orders: Orders::default(),
            outages: Outages::new(seats),
            answers: Answers::default(),
            leader_progress: Vec::new(),
            seats: vec![Seat::default(); seats],
            machines: vec![Machine::default(); seats],
            config,
            founders,
            ids,
            membership: membership::Changes::default(),
            decisions: decisions::State::default(),
            expired: (LogId::ZERO, ClusterTime::ZERO, true),
            grain,
            window,
        }
    }

    /// Nothing is counted: who searches all orders tells pasts apart by what they may lead to, and
    /// counts would make no two of them alike.
    pub const fn count_nothing(&mut self) {
        self.counts = false;
    }

    /// `seat` leads in `term`, and wants a peer to be sent a snapshot.
    ///
    /// # Errors
    /// B5.
    pub fn wants_snapshot(&mut self, now: Time, seat: usize, to: NodeId, term: Term) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.orders.wants(now, seat, to, term)
    }

    /// Whether `seat`, which was asked to stop, may have lost patience with what it has begun.
    #[must_use]
    pub fn has_waited(&self, seat: usize, now: Time) -> bool {
        let patience = (self.config.election_timeout / 2).saturating_sub(self.grain);
        self.drifts || now.since(self.seats[seat].stops_at) >= patience
    }

    /// From now on whole stores are compared with the model after every step.
    pub const fn look_closely(&mut self) {
        self.closely = true;
    }

    /// C4: from now on times to live mean nothing.
    pub const fn distrust_clocks(&mut self) {
        self.drifts = true;
    }

    /// C5: the clock of a machine stands still until then.
    pub fn suspends(&mut self, until: Time) {
        self.suspended = self.suspended.max(until);
    }

    /// Whether they look at all.
    #[must_use]
    pub const fn are_on(&self) -> bool {
        self.on
    }

    /// A node starts with what its disk held.
    ///
    /// # Errors
    /// R3, R4, R7, R11.
    pub fn restarted(
        &mut self,
        now: Time,
        seat: usize,
        hard_state: HardState,
        start: LogId,
        entries: &[Entry],
        applied: LogId,
        held: Option<Index>,
    ) -> Verdict {
        if !self.on {
            return Ok(());
        }
        self.outages.starts(now, seat);
        self.windows.restarts(seat);
        self.orders.restarts(seat);
        self.questions.restarts(seat);
        self.names.starts(seat);
        let found = Image::recovered(hard_state, applied, start, entries).owing(held);
        let handed = &self.seats[seat].handed;
        self.durability.comes_back(seat, found.clone(), handed)?;
        self.election.restarted(seat, found.hard_state().term)?;
        let upkeep = self.seats[seat].upkeep.restarted(hard_state);
        self.seats[seat] = Seat {
            loaded: true,
            handed: found,
            upkeep,
            ..Seat::default()
        };
        let ledger = &self.ledger;
        self.logs
            .restarted(now, seat, start, entries, applied.index, ledger)
    }

    /// P8: the disk of a stopped node is replaced by an older copy.
    pub(crate) fn rolls_back(&mut self, seat: usize) {
        *self.durability.image_mut(seat) = Image::default();
        self.election.rolls_back(seat);
    }

    /// P8: a node that started on an older copy must not vouch until it holds `acknowledged` again.
    pub(crate) fn owes(&mut self, seat: usize, acknowledged: Index) {
        let image = self.durability.image_mut(seat);
        *image = std::mem::take(image).owing(Some(acknowledged));
    }

    /// A node steps aside, or no longer does.
    pub(crate) fn steps_aside(&mut self, seat: usize, impairment: Option<Impairment>) {
        self.seats[seat].is_lagging = impairment == Some(Impairment::Lagging);
    }

    /// A node stops.
    pub fn stops(&mut self, now: Time, seat: usize) {
        self.outages.stops(now, seat);
    }

    /// Records an input before the replica handles it.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "no checker needs the others"
    )]
    pub(crate) fn before_input(
        &mut self,
        now: Time,
        seat: usize,
        input: &Input,
        replica: &Replica,
    ) {
        let state = &mut self.seats[seat];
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
            Input::Unwatch { watch } => state.v3.watches.close(*watch),
            Input::CloseStream { stream } => state.v3.watches.close_stream(*stream),
            Input::Checkpointed { applied } => {
                state.needless = Some(applied.index);
                state.upkeep.saved();
                state.saved = true;
            }
            Input::HistoryRead { .. } => {
                state.oldest = replica.store().oldest_available();
            }
            Input::CheckpointFailed { .. } => state.upkeep.fails(now),
            Input::DiskFull(full) => state.full = *full,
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
                    || state.decisions.is_throttled() && decisions::is_new_data(command))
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
                self.windows.hears(seat, *peer);
                self.names.forgets(seat);
            }
            Input::SnapshotStarted { to, .. } => {
                state.sending.insert(*to);
                self.windows.hears(seat, *to);
            }
            Input::SnapshotSent { to, .. } => {
                state.sending.remove(to);
                self.orders.ends(seat, *to);
                self.windows.hears(seat, *to);
            }
            _ => {}
        }
        state.decisions.on_input(input);
        state.quota.is_exact &= matches!(input, Input::SetPolicy(_));
    }

    /// Under leaders that were killed every 2 E, nothing that was granted `least` or more has
    /// outlived its time three times over.
    ///
    /// # Errors
    /// T4.
    pub fn churned(&self, now: Time, least: Duration) -> Verdict {
        if !self.on {
            return Ok(());
        }
        ttl::churned(&self.model, &self.ledger, now, least)
    }

    /// At rest: what a node holds, path by path, hidden ones too.
    ///
    /// # Errors
    /// E5.
    pub fn holds_everything(&self, seat: usize, replica: &Replica) -> Verdict {
        let store = replica.store();
        if !self.on || store.is_mid_entry() {
            return Ok(());
        }
        self.check_v3_state(seat, store)?;
        for path in self.model.paths() {
            let tree = store.get(path, true).ok();
            States::holds(
                seat,
                store.applied().index,
                tree.as_ref(),
                path,
                &self.model,
            )?;
        }
        Ok(())
    }
}

/// Entries of the first term that say nothing.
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

//! Periodically checks that an isolated or stalled leader steps down (V8), that no watch is stuck
//! (V6), and that members report their staleness correctly (L6).
//!
//! A *disturbance* is any fault other than one stalled or full disk. A leader with such a disk must
//! transfer leadership in time, but only if no disturbance gets in the way and some peer has its
//! whole log.

use quorate_core::{Instant, Term};

use crate::check::progress::leadership::{
    LeaderTenure, check_contact_monotonic, check_quorum_contact, check_staleness,
    check_stalled_leader,
};
use crate::check::raft::membership::is_quorum;
use crate::check::{Checks, Verdict};
use crate::env::clock::{Time, nanos};
use crate::env::network::Network;
use crate::faults::kind::{Counters, Fault, kinds};
use crate::world::cluster::roster::Roster;
use crate::world::event_loop::context::Context;
use crate::world::member::nodes::Nodes;

#[derive(Clone, Debug)]
pub(crate) struct Watchdog {
    records: Vec<NodeRecord>,
    /// The number of faults that can delay an election, at the last check.
    disturbances: u64,
    last_disturbed: Time,
}

#[derive(Clone, Debug, Default)]
struct NodeRecord {
    leading: Option<(Term, Time)>,
    last_contact: Vec<Time>,
    /// Until when it was paused or its timer was late.
    suspended_until: Time,
    /// The WAL write last seen in progress, and since when.
    wal_job: Option<(u64, Time)>,
    full_since: Option<Time>,
    /// The last check at which no peer held its whole log, so that it had no transfer target.
    last_without_successor: Time,
    /// Its reported last contact with a leader or quorum, by its own clock.
    reported_contact: Option<Instant>,
}

impl Watchdog {
    pub(in crate::world) fn new(node_count: usize) -> Self {
        let record = NodeRecord {
            last_contact: vec![Time(0); node_count],
            ..NodeRecord::default()
        };
        Self {
            records: vec![record; node_count],
            disturbances: 0,
            last_disturbed: Time(0),
        }
    }

    pub(in crate::world) fn on_message(&mut self, now: Time, node_index: usize, from: usize) {
        self.records[node_index].last_contact[from] = now;
    }

    pub(in crate::world) fn on_late_timer(&mut self, node_index: usize, until: Time) {
        let suspended_until = &mut self.records[node_index].suspended_until;
        *suspended_until = (*suspended_until).max(until);
    }

    pub(in crate::world) fn on_start(&mut self, node_index: usize) {
        self.records[node_index].leading = None;
        self.records[node_index].wal_job = None;
        self.records[node_index].full_since = None;
        self.records[node_index].reported_contact = None;
        self.records[node_index].suspended_until = Time(0);
    }
}

/// One round of the periodic checks, which changes nothing but its own records and the checkers.
pub(in crate::world) struct Inspection<'a> {
    pub(in crate::world) ctx: &'a Context,
    pub(in crate::world) watchdog: &'a mut Watchdog,
    pub(in crate::world) checks: &'a mut Checks,
    pub(in crate::world) nodes: &'a Nodes,
    pub(in crate::world) roster: &'a Roster,
    pub(in crate::world) network: &'a Network,
}

impl Inspection<'_> {
    pub(in crate::world) fn run(&mut self) -> Verdict {
        let timeout_max = self.ctx.timeout_max();
        self.update_disturbances();
        for node_index in 0..self.nodes.len() {
            self.update_watchdog(node_index);
            if let Some(process) = self.nodes[node_index].process() {
                process.check_idle_watches(self.checks, node_index)?;
            }
            self.check_staleness(node_index)?;
            let state = &self.watchdog.records[node_index];
            let Some((term, since)) = state.leading else {
                continue;
            };
            // A leader gets its full time to react after a pause or a membership change.
            let tenure = LeaderTenure {
                node_index,
                term,
                since: since.max(state.suspended_until).max(self.roster.changed_at),
            };
            check_quorum_contact(
                self.ctx.now,
                tenure,
                &[self.quorum_contact(node_index)],
                timeout_max,
            )?;
            let stalled_since = state
                .wal_job
                .map(|(_, since)| since)
                .into_iter()
                .chain(state.full_since)
                .min();
            let last_disturbed = self
                .watchdog
                .last_disturbed
                .max(state.last_without_successor);
            check_stalled_leader(
                self.ctx.now,
                tenure,
                stalled_since,
                last_disturbed,
                timeout_max,
            )?;
        }
        Ok(())
    }

    /// The latest time since which a quorum, itself included, has contacted `leader`, or zero.
    fn quorum_contact(&self, leader: usize) -> Time {
        let raft = self.nodes.replica(leader).raft();
        let mut last_contact = self.watchdog.records[leader].last_contact.clone();
        last_contact[leader] = self.ctx.now;
        let has_contact_since = |id, since| {
            self.nodes
                .index_of(id)
                .is_some_and(|node_index| last_contact[node_index] >= since)
        };
        let has_quorum =
            |&since: &Time| is_quorum(raft.configuration(), |id| has_contact_since(id, since));
        last_contact
            .iter()
            .copied()
            .filter(has_quorum)
            .max()
            .unwrap_or_default()
    }

    fn check_staleness(&mut self, node_index: usize) -> Verdict {
        // A leader's staleness may jump when the voters change, so under churn skip every process
        // that has led. `has_led` is set only at the next poll.
        let process = self.nodes[node_index].process();
        let is_leader = process.is_some_and(|process| process.replica.raft().is_leader());
        if self.roster.machines[node_index].has_led || is_leader && self.ctx.options.has_churn() {
            return Ok(());
        }
        let local = self.nodes[node_index].clock.read(self.ctx.now);
        let age = self.nodes.staleness(self.ctx.now, node_index);
        let record = &mut self.watchdog.records[node_index];
        if process.is_some() {
            let reported_contact = age.map(|age| Instant(local.0 - nanos(age)));
            let before = std::mem::replace(&mut record.reported_contact, reported_contact);
            check_contact_monotonic(node_index, before, reported_contact)?;
        }
        let (Some(&last_contact), Some(age)) = (record.last_contact.iter().max(), age) else {
            return Ok(());
        };
        let intensities = &self.ctx.options.intensities;
        // Comparing with true time needs a peer, and a clock that neither drifts far nor stops.
        if self.nodes.len() == 1
            || intensities.is_enabled(Fault::EXCESSIVE_DRIFT)
            || intensities.is_enabled(Fault::SUSPEND)
        {
            return Ok(());
        }
        check_staleness(node_index, age, self.ctx.now.since(last_contact))
    }

    fn update_watchdog(&mut self, node_index: usize) {
        let last_indexes = self.nodes.iter().map(|node| {
            let raft = node.process()?.replica.raft();
            // A member that needs repair cannot take over.
            raft.repairing().is_none().then_some(raft.last().index)
        });
        let last_indexes: Vec<_> = last_indexes.collect();
        let mut others = last_indexes
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != node_index);
        let is_ahead = others.all(|(_, last)| *last < last_indexes[node_index]);
        let node = &self.nodes[node_index];
        let state = &mut self.watchdog.records[node_index];
        state.suspended_until = state.suspended_until.max(node.paused_until);
        if is_ahead {
            state.last_without_successor = self.ctx.now;
        }
        let process = node.process();
        let leader = self.nodes.raft(node_index).filter(|raft| raft.is_leader());
        let leading = leader.map(|raft| raft.hard_state().term);
        if leading != state.leading.map(|(term, _)| term) {
            state.leading = leading.map(|term| (term, self.ctx.now));
        }
        let wal_job = process.and_then(|process| process.writing.as_ref());
        let wal_job = wal_job.map(|wal_job| wal_job.number);
        if wal_job != state.wal_job.map(|(number, _)| number) {
            state.wal_job = wal_job.map(|number| (number, self.ctx.now));
        }
        state.full_since = if process.is_some_and(|process| process.disk_full) {
            state.full_since.or(Some(self.ctx.now))
        } else {
            None
        };
    }

    fn update_disturbances(&mut self) {
        let disturbances = disturbances(&self.ctx.faults.counters);
        let is_stalled = |node_index: &usize| {
            let record = &self.watchdog.records[*node_index];
            let is_slow = |since| self.ctx.now.since(since) > self.ctx.timeout_max() / 4;
            record.full_since.is_some() || record.wal_job.is_some_and(|(_, since)| is_slow(since))
        };
        let is_healthy = |node_index: usize| {
            let node = &self.nodes[node_index];
            node.paused_until <= self.ctx.now
                && node.process().is_some_and(|process| !process.stopping)
        };
        let node_indexes = 0..self.nodes.len();
        let is_disturbed = disturbances != self.watchdog.disturbances
            || self.network.is_disturbed(self.ctx.now)
            || node_indexes.clone().filter(is_stalled).count() > 1
            || !node_indexes.clone().all(is_healthy)
            // A single member cannot transfer leadership.
            || node_indexes.len() < 2;
        self.watchdog.disturbances = disturbances;
        if is_disturbed {
            self.watchdog.last_disturbed = self.ctx.now;
        }
    }
}

/// The number of faults so far that can keep other members from becoming leader.
fn disturbances(counters: &Counters) -> u64 {
    let disturbing = kinds().filter(|kind| kind.disturbs);
    disturbing.map(|kind| counters.of(kind.fault)).sum()
}

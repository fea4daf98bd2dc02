//! Periodically checks for stale leaders (V8), stuck watches (V6) and reported staleness (L6).

use std::time::Duration;

use quorate_core::{Instant, Term};

use super::World;
use crate::check::Verdict;
use crate::check::leadership::{Lead, aged, deposed, remembers, stalled};
use crate::check::membership::is_quorum;
use crate::env::clock::{Time, nanos};
use crate::faults::id::{ADDED, FaultId};
use crate::faults::kind::{Counters, Fault, kinds};
use crate::world::event::Event;

/// The observed leaders and their contact with peers.
#[derive(Clone, Debug)]
pub(crate) struct Watchdog {
    records: Vec<NodeRecord>,
    /// The number of faults that can delay an election, at the last check.
    disturbances: u64,
    /// The last check that found a fault other than a single bad disk.
    disturbed: Time,
}

#[derive(Clone, Debug)]
struct NodeRecord {
    /// In which term it leads, and since when it was seen to.
    leads: Option<(Term, Time)>,
    /// When it last heard from each of the others.
    heard: Vec<Time>,
    /// Until when it was paused or its timer was late.
    still: Time,
    /// The WAL write last seen in progress, and since when.
    writing: Option<(u64, Time)>,
    /// Since when its disk was seen to be full.
    full: Option<Time>,
    /// The last check at which no peer held its whole log, so that it had no transfer target.
    ahead: Time,
    /// Its reported last contact with a leader or quorum, by its own clock.
    told: Option<Instant>,
}

impl Watchdog {
    pub(super) fn new(node_count: usize) -> Self {
        let record = NodeRecord {
            leads: None,
            heard: vec![Time(0); node_count],
            still: Time(0),
            writing: None,
            full: None,
            ahead: Time(0),
            told: None,
        };
        Self {
            records: vec![record; node_count],
            disturbances: 0,
            disturbed: Time(0),
        }
    }

    /// A message of `from` reaches `node_index`.
    pub(super) fn hears(&mut self, now: Time, node_index: usize, from: usize) {
        self.records[node_index].heard[from] = now;
    }

    /// C7: a timer of `node_index` fires late.
    pub(super) fn oversleeps(&mut self, node_index: usize, until: Time) {
        let still = &mut self.records[node_index].still;
        *still = (*still).max(until);
    }

    /// A process starts.
    pub(super) fn starts(&mut self, node_index: usize) {
        self.records[node_index].leads = None;
        self.records[node_index].writing = None;
        self.records[node_index].full = None;
        self.records[node_index].told = None;
        self.records[node_index].still = Time(0);
    }
}

impl World {
    /// Runs the periodic checks on all nodes.
    pub(super) fn watch_over(&mut self) -> Verdict {
        let unit = self.options.unit();
        if self.heal.is_some() || !self.checks.are_on() {
            // Schedule the event regardless, so that checking does not change the run.
            self.queue.push(self.now + unit / 4, Event::Watchdog);
            return Ok(());
        }
        self.look_at_disturbances();
        for node_index in 0..self.nodes.len() {
            self.look_at(node_index);
            if let Some(process) = self.nodes[node_index].process() {
                let reads = process.reads_history();
                self.checks
                    .watches_meet(node_index, &process.replica, reads)?;
            }
            self.look_at_age(node_index)?;
            let state = &self.watchdog.records[node_index];
            let Some((term, since)) = state.leads else {
                continue;
            };
            let lead = Lead {
                seat: node_index,
                term,
                since: since.max(state.still).max(self.roster.changed_at),
            };
            deposed(self.now, lead, &[self.quorum_contact(node_index)], unit)?;
            let hangs = state.writing.map(|(_, since)| since);
            let hangs = hangs.into_iter().chain(state.full).min();
            let disturbed = self.watchdog.disturbed.max(state.ahead);
            stalled(self.now, lead, hangs, disturbed, unit)?;
        }
        self.queue.push(self.now + unit / 4, Event::Watchdog);
        Ok(())
    }

    /// The latest time since which a quorum of its configuration has contacted `leader`.
    fn quorum_contact(&self, leader: usize) -> Time {
        let raft = self.nodes[leader]
            .process()
            .expect("a leader runs")
            .replica
            .raft();
        let mut heard = self.watchdog.records[leader].heard.clone();
        heard[leader] = self.now;
        let has_contact_since = |id, since| {
            self.node_index_of(id)
                .is_some_and(|node_index| heard[node_index] >= since)
        };
        let has_quorum =
            |&since: &Time| is_quorum(raft.configuration(), |id| has_contact_since(id, since));
        heard
            .iter()
            .copied()
            .filter(has_quorum)
            .max()
            .unwrap_or_default()
    }

    fn look_at_age(&mut self, node_index: usize) -> Verdict {
        // A leader's staleness depends on its quorum, so it may jump when the voters change.
        // `has_led` is set only at the next poll, which may come after this check.
        let process = self.nodes[node_index].process();
        let leads = process.is_some_and(|process| process.replica.raft().is_leader());
        if self.roster.machines[node_index].has_led || leads && self.options.has_churn() {
            return Ok(());
        }
        let local = self.nodes[node_index].clock.read(self.now);
        if self.nodes[node_index].process().is_some() {
            let told = self
                .age(node_index)
                .map(|age| Instant(local.0 - nanos(age)));
            let before = std::mem::replace(&mut self.watchdog.records[node_index].told, told);
            remembers(node_index, before, told)?;
        }
        let heard = self.watchdog.records[node_index].heard.iter().max();
        let (Some(&heard), Some(age)) = (heard, self.age(node_index)) else {
            return Ok(());
        };
        let intensities = &self.options.dials;
        if self.nodes.len() == 1 || intensities.on(Fault::C4) || intensities.on(Fault::C5) {
            return Ok(());
        }
        aged(node_index, age, self.now.since(heard))
    }

    /// The staleness that a member reports.
    pub(crate) fn age(&self, node_index: usize) -> Option<Duration> {
        let node = &self.nodes[node_index];
        let raft = node.process()?.replica.raft();
        raft.age(node.clock.read(self.now))
    }

    fn look_at(&mut self, node_index: usize) {
        let lasts = self.nodes.iter().map(|node| {
            let raft = node.process()?.replica.raft();
            // A member that needs repair cannot take over.
            raft.repairing().is_none().then_some(raft.last().index)
        });
        let lasts: Vec<_> = lasts.collect();
        let mut others = lasts
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != node_index);
        let is_ahead = others.all(|(_, last)| *last < lasts[node_index]);
        let node = &self.nodes[node_index];
        let state = &mut self.watchdog.records[node_index];
        state.still = state.still.max(node.paused_until);
        if is_ahead {
            state.ahead = self.now;
        }
        let process = node.process();
        let leads = process
            .map(|process| process.replica.raft())
            .filter(|raft| raft.is_leader())
            .map(|raft| raft.hard_state().term);
        if leads != state.leads.map(|(term, _)| term) {
            state.leads = leads.map(|term| (term, self.now));
        }
        let writing = process.and_then(|process| process.writing.as_ref());
        let writing = writing.map(|writing| writing.number);
        if writing != state.writing.map(|(number, _)| number) {
            state.writing = writing.map(|number| (number, self.now));
        }
        state.full = match process.is_some_and(|process| process.disk_full) {
            true => state.full.or(Some(self.now)),
            false => None,
        };
    }

    /// Records whether there is any fault other than one stalled or full disk.
    fn look_at_disturbances(&mut self) {
        let disturbances = disturbances(&self.fates.counters);
        let hangs = |node_index: &usize| {
            let NodeRecord { writing, full, .. } = &self.watchdog.records[*node_index];
            let is_slow = |since| self.now.since(since) > self.options.unit() / 4;
            full.is_some() || writing.is_some_and(|(_, since)| is_slow(since))
        };
        let well = |node_index: usize| {
            let node = &self.nodes[node_index];
            node.paused_until <= self.now && node.process().is_some_and(|process| !process.stopping)
        };
        let node_indexes = 0..self.nodes.len();
        let wrong = disturbances != self.watchdog.disturbances
            || self.network.is_disturbed(self.now)
            || node_indexes.clone().filter(hangs).count() > 1
            || !node_indexes.clone().all(well)
            // A single member cannot transfer leadership.
            || node_indexes.len() < 2;
        self.watchdog.disturbances = disturbances;
        if wrong {
            self.watchdog.disturbed = self.now;
        }
    }
}

/// How often those faults have happened that can keep others from leading.
fn disturbances(counters: &Counters) -> u64 {
    let disturbing = kinds().filter(|kind| kind.disturbs);
    let added = ADDED.iter().filter(|kind| kind.disturbs);
    let ids = disturbing
        .map(|kind| kind.fault.into())
        .chain(added.map(|kind| kind.id));
    ids.map(|id: FaultId| counters.times(id)).sum()
}

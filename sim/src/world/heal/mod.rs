//! The heal phase: random faults stop, and the cluster must make progress.
//!
//! A healthy majority, the *core*, recovers first, then the remaining members. Single-fault
//! scenarios chosen by the seed follow, roughly in the order of `Stage`.

mod begin;
mod divergent_leader;
mod full_disk;
mod holder;
mod membership;
mod outage;
mod partition;
mod probe;
mod rollback;
mod scenario;
mod shutdown;
mod slow_link;
mod step_aside;
mod view;

use std::time::Duration;

use quorate_core::Term;

use self::probe::PROBES;
pub(super) use self::rollback::DiskCopy;
use self::scenario::Scenario;
use crate::check::liveness::Leader;
use crate::check::traffic::Quiet;
use crate::check::ttl::Working;
use crate::check::{Verdict, liveness};
use crate::env::clock::Time;
use crate::faults::kind::Fault;
use crate::rng::Purpose;
use crate::world::World;
use crate::world::event::Event;
use crate::world::node::ProcessState;

/// The state of the heal phase.
#[derive(Clone, Debug)]
pub struct Heal {
    /// A majority that is without faults from now on.
    core: Vec<usize>,
    /// When random faults ended.
    begun: Time,
    stage: Stage,
    /// When the stage began.
    since: Time,
    /// The time allowed for the work that was outstanding when the stage began.
    backlog: Duration,
    /// Whether all members have been seen running since the rest were healed.
    is_whole: bool,
    /// The core's leader, once elected, and the clocks at that time.
    leader: Option<(Term, usize)>,
    working: Option<Working>,
    /// The members running outside the core at that election, with incarnation and term.
    apart: Vec<(usize, u64, Term)>,
    /// The core's stores were seen to be equal.
    equal: bool,
    /// The traffic counters at the start of the idle period.
    quiet: Option<Quiet>,
    /// The number of probes that got a response.
    probes: u64,
    /// The latency of the last probe, which is meaningful only in an idle cluster.
    took: Duration,
    /// Whether to drop the next leadership transfer message.
    loses_lead: bool,
    /// The member whose next WAL write is slow, though shorter than an election timeout.
    slow: Option<usize>,
    /// The number of large messages sent over slow links.
    large_messages: u64,
    scenario: Option<Scenario>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// A bare quorum must finish the membership change in progress.
    FinishChange,
    /// All nodes are connected, and this voter is being replaced.
    Replace(usize),
    /// This leader replicates large writes over slow links.
    SlowLink(Leader),
    /// A [`Scenario`] runs, and ends the run.
    Scenario,
    /// Waits for the core to run and to have a leader.
    Elect,
    /// Waits for the probe requests to succeed.
    Write,
    /// Observes the core for a while.
    Settle,
    /// The leader and one follower are partitioned from each other, but not from the rest.
    Bridge,
    /// The members outside the core are healed too.
    Rest,
    /// This former leader is partitioned, and the others continue.
    Behind(usize),
    /// This leader is partitioned, and appends more entries than the others do meanwhile.
    Alone(usize),
    /// This member has reconnected and must catch up.
    Back(usize),
    /// Leadership is being transferred back to this member.
    Again(usize),
    /// That member leads again, and a TTL is about to expire.
    Due(Leader),
    /// All members are partitioned from each other. This was the leader.
    Scattered(Leader),
    /// The partition has healed, and this former leader may be reelected.
    Gathered(Leader),
    /// All members are connected, and pending requests must finish.
    Together,
    /// This member's disk is full.
    Full(usize),
    /// Only this leader has free disk space, and it is about to crash.
    Cramped(usize),
    /// The leader is dead, and the others time out simultaneously.
    Orphans,
    /// A member is dead, and this leader will be shut down once it has noticed.
    Bereft(usize),
    /// This member will be shut down right after it receives a request.
    Busy(usize),
    /// This member is partitioned, and will be shut down.
    CutOff(usize),
    /// This member is shutting down. `led` is its term if it should transfer leadership.
    Stop {
        node_index: usize,
        incarnation: u64,
        led: Option<Term>,
    },
    /// Corruption has left no intact majority.
    DeadEnd,
    /// The cluster is idle, and must respond without delay.
    Prompt,
    /// Leadership is being transferred to this member, from the leader of this term.
    HandOver(Leader),
}

impl Heal {
    /// Whether to drop a message sent at `sent`. Messages from before the heal phase are dropped
    /// once the core has served its probes.
    pub(crate) fn loses(&self, sent: Time) -> bool {
        let is_over = match self.stage {
            Stage::Elect | Stage::Write | Stage::FinishChange | Stage::DeadEnd => false,
            Stage::Settle
            | Stage::Replace(_)
            | Stage::SlowLink(_)
            | Stage::Scenario
            | Stage::Bridge
            | Stage::Rest
            | Stage::Prompt
            | Stage::HandOver(_)
            | Stage::Behind(_)
            | Stage::Alone(_)
            | Stage::Back(_)
            | Stage::Again(_)
            | Stage::Due(_)
            | Stage::Scattered(_)
            | Stage::Gathered(_)
            | Stage::Together
            | Stage::Full(_)
            | Stage::Cramped(_)
            | Stage::Orphans
            | Stage::Bereft(_)
            | Stage::Busy(_)
            | Stage::CutOff(_)
            | Stage::Stop { .. } => true,
        };
        is_over && sent < self.begun
    }

    /// Whether `node_index` is a leader that is shutting down, and whose followers could all take
    /// over.
    pub(crate) fn hands_over(&self, node_index: usize) -> bool {
        matches!(self.stage, Stage::Stop { node_index: of, led: Some(_), .. } if of == node_index)
    }

    /// Whether to drop an arriving leadership transfer message. Transfers requested before the heal
    /// phase (M8) must not depose the new leader, and a leader with a full disk (D12) must retry.
    pub(crate) fn loses_lead(&mut self) -> bool {
        match self.stage {
            Stage::Elect | Stage::Write | Stage::Settle | Stage::Bridge | Stage::Rest => true,
            Stage::Full(_) => std::mem::take(&mut self.loses_lead),
            Stage::Prompt
            | Stage::FinishChange
            | Stage::Replace(_)
            | Stage::SlowLink(_)
            | Stage::Scenario
            | Stage::HandOver(_)
            | Stage::Behind(_)
            | Stage::Alone(_)
            | Stage::Back(_)
            | Stage::Again(_)
            | Stage::Due(_)
            | Stage::Scattered(_)
            | Stage::Gathered(_)
            | Stage::Together
            | Stage::Cramped(_)
            | Stage::Orphans
            | Stage::Bereft(_)
            | Stage::Busy(_)
            | Stage::CutOff(_)
            | Stage::Stop { .. }
            | Stage::DeadEnd => false,
        }
    }
}

impl World {
    /// Called when `node_index` receives a request. Shuts it down if the stage waits for that.
    pub(crate) fn got_to_do(&mut self, node_index: usize) -> Verdict {
        let Some(mut heal) = self
            .heal
            .take_if(|heal| heal.stage == Stage::Busy(node_index))
        else {
            return Ok(());
        };
        let led = self.led_and_can_hand_over(&heal.core, node_index);
        let verdict = self.ask_to_stop(&mut heal, node_index, led);
        self.heal = Some(heal);
        verdict
    }

    /// Checks progress and advances the stage.
    pub(crate) fn heal_tick(&mut self) -> Verdict {
        let Some(mut heal) = self.heal.take() else {
            return Ok(());
        };
        let unit = self.options.unit();
        let waited = self.now.since(heal.since);
        let verdict = match heal.stage {
            Stage::FinishChange => self.finish_change(&mut heal, waited),
            Stage::Replace(node_index) => self.replace(&mut heal, node_index, waited),
            Stage::SlowLink(leader) => self.slow_link(&heal, leader, waited),
            Stage::Scenario => self.continue_scenario(&mut heal),
            Stage::Elect => self.elect(&mut heal, waited),
            Stage::Write => self.fresh_write(&mut heal, waited),
            Stage::Settle => self.settle(&mut heal, waited),
            Stage::Bridge => self.bridge(&mut heal, waited),
            Stage::Rest => self.rest(&mut heal, waited),
            Stage::DeadEnd => {
                // Only safety is checked here, not progress.
                if waited >= unit * 20 {
                    self.finish();
                }
                Ok(())
            }
            Stage::Prompt => self.prompt(&mut heal, waited),
            Stage::HandOver(asked) => self.hand_over(&mut heal, asked, waited),
            Stage::Behind(node_index) => self.behind(&mut heal, node_index, waited),
            Stage::Alone(node_index) => self.alone(&mut heal, node_index, waited),
            Stage::Back(node_index) => self.back(&mut heal, node_index, waited),
            Stage::Again(node_index) => self.again(&mut heal, node_index, waited),
            Stage::Due(led) => self.due(&mut heal, led, waited),
            Stage::Scattered(led) => self.scattered(&mut heal, led, waited),
            Stage::Gathered(_) | Stage::Together => self.together(&mut heal, waited),
            Stage::Full(node_index) => self.full(&mut heal, node_index, waited),
            Stage::Cramped(led) => self.check_full_quorum(&mut heal, led, waited),
            Stage::Orphans => self.orphans(&heal, waited),
            Stage::Bereft(_) if waited < unit => Ok(()),
            Stage::Bereft(node_index) => {
                let led = self.led_and_can_hand_over(&heal.core, node_index);
                self.ask_to_stop(&mut heal, node_index, led)
            }
            Stage::Busy(_) if waited < unit => Ok(()),
            Stage::Busy(node_index) | Stage::CutOff(node_index) => {
                self.ask_to_stop(&mut heal, node_index, None)
            }
            Stage::Stop {
                node_index,
                incarnation,
                led,
            } => self.stop(node_index, incarnation, led, waited),
        };
        self.heal = Some(heal);
        self.queue.push(self.now + unit / 4, Event::Tick);
        verdict
    }

    fn elect(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        let unit = self.options.unit();
        let running = heal
            .core
            .iter()
            .all(|&node_index| self.nodes[node_index].process().is_some());
        // A leader that was partitioned until now may be about to step down.
        let settled = running && waited >= unit;
        let leader = self.leader_of(&heal.core).filter(|_| settled);
        liveness::elected(&heal.core, leader, waited, unit, || self.states(&heal.core))?;
        let Some(leader) = leader else {
            return Ok(());
        };
        heal.leader = Some(leader);
        heal.working = Some(self.works(&heal.core));
        heal.apart = self.apart(&heal.core);
        self.advance(heal, Stage::Write);
        self.probe(heal, leader.1);
        Ok(())
    }

    /// Starts the period in which `core` counts as healthy for the expiry bound (T2).
    fn works(&self, core: &[usize]) -> Working {
        let config = &self.options.config;
        Working {
            since: self.now,
            clock: self.checks.model.clock(),
            // Two heartbeats, 2 E, the probe's first attempt and one commit, plus the time by which
            // a late response postpones expiry.
            slack: self.options.unit() * 3
                + config.election_timeout * 2
                + config.expiry_interval * 2
                + self.backlog(core),
        }
    }

    fn fresh_write(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        if heal.probes == PROBES {
            self.advance(heal, Stage::Settle);
            return self.open_competing_watches(heal.core[0]);
        }
        if self.clients[self.options.clients].pending.is_none()
            && let Some((_, leader)) = self.leader_of(&heal.core)
        {
            self.probe(heal, leader);
        }
        let unit = self.options.unit();
        liveness::served(&heal.core, waited, unit, heal.backlog, || {
            let probe = self.clients[self.options.clients].pending.as_ref();
            format!("{probe:?} has no response: {}", self.states(&heal.core))
        })
    }

    fn settle(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        let unit = self.options.unit();
        heal.equal |= self.equal(&heal.core);
        liveness::steady(&heal.core, heal.leader, self.leader_of(&heal.core))?;
        if waited >= unit * 10 + heal.backlog && heal.quiet.is_none() {
            heal.quiet = self.quiet_begins(&heal.core);
        }
        if waited < unit * 20 + heal.backlog {
            return Ok(());
        }
        liveness::still_led(&heal.core, self.leader_of(&heal.core))?;
        let states = || self.states(&heal.core);
        liveness::converged("V4", &heal.core, heal.equal, states)?;
        self.nothing_overdue(heal)?;
        self.check_cluster_time(heal)?;
        self.stay_apart(heal)?;
        self.was_quiet(heal)?;
        self.check_purges_finished(&heal.core)?;
        if heal.core.len() == self.voters().len() {
            return if self.parts(heal) {
                Ok(())
            } else {
                self.begin_prompt(heal)
            };
        }
        self.rejoin(heal);
        Ok(())
    }

    /// Checks that the members outside the core do not raise their terms.
    fn stay_apart(&self, heal: &Heal) -> Verdict {
        let led = heal.leader.map_or(Term::default(), |(term, _)| term);
        liveness::stays_apart(&heal.apart, &self.apart(&heal.core), led)
    }

    /// Sometimes partitions the leader from one up-to-date follower (N8), and returns whether it
    /// did. Members that still hear the leader must not help depose it (thesis §4.2.3).
    fn parts(&mut self, heal: &mut Heal) -> bool {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 1);
        let wanted = self.voters().len() > 2 && draw.percent(30);
        let Some((_, leader)) = heal.leader.filter(|_| wanted) else {
            return false;
        };
        let other = self.other_voter(leader, &mut draw);
        self.network.part(leader, other);
        heal.core.retain(|&node_index| node_index != other);
        heal.apart = self.apart(&heal.core);
        self.advance(heal, Stage::Bridge);
        true
    }

    fn bridge(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        liveness::steady(&heal.core, heal.leader, self.leader_of(&heal.core))?;
        if waited >= self.options.unit() * 10 {
            liveness::still_led(&heal.core, self.leader_of(&heal.core))?;
            self.stay_apart(heal)?;
            self.rejoin(heal);
        }
        Ok(())
    }

    /// Heals the members outside the core.
    fn rejoin(&mut self, heal: &mut Heal) {
        self.network.heal();
        let all = self.voters();
        for &node_index in &all {
            self.nodes[node_index].dead = false;
            if matches!(self.nodes[node_index].life, ProcessState::Down) {
                self.queue.push(self.now, Event::Start { seat: node_index });
            }
        }
        heal.core = all;
        (heal.equal, heal.is_whole) = (false, false);
        self.advance(heal, Stage::Rest);
    }

    fn rest(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        heal.equal |= self.equal(&heal.core);
        if !heal.is_whole
            && heal
                .core
                .iter()
                .all(|&node_index| self.nodes[node_index].process().is_some())
        {
            // The last member's backlog was unknown while it was down.
            heal.is_whole = true;
            heal.backlog = heal.backlog.max(waited + self.backlog(&heal.core));
        }
        if waited < self.options.unit() * 20 + heal.backlog {
            return Ok(());
        }
        let states = || self.states(&heal.core);
        liveness::converged("V9", &heal.core, heal.equal, states)?;
        for (node_index, node) in self.nodes.iter().enumerate() {
            if let Some(process) = node.process() {
                liveness::repaired(node_index, process.replica.raft().repairing())?;
            }
        }
        self.begin_prompt(heal)
    }

    /// The extra latency (D1) of the WAL write that `node_index` starts now.
    pub(crate) fn extra_write_latency(&mut self, node_index: usize) -> Duration {
        let scenario = self.heal.as_ref().and_then(|heal| heal.scenario.as_ref());
        if let Some(until) = scenario.and_then(|it| it.disk_stalled_until(node_index)) {
            return until.since(self.now);
        }
        let slow = self
            .heal
            .as_mut()
            .and_then(|heal| heal.slow.take_if(|slow| *slow == node_index));
        slow.map_or(Duration::ZERO, |_| {
            self.options.config.election_timeout * 2 / 5
        })
    }

    fn finish(&mut self) {
        self.marking.ends();
        self.finished = true;
    }

    fn nothing_overdue(&self, heal: &Heal) -> Verdict {
        match heal.working {
            Some(working) if self.checks.are_on() && !self.options.dials.on(Fault::C4) => {
                crate::check::ttl::overdue(&self.checks.model, self.now, working)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the last entry is recent while any TTL exists, because a restart resumes cluster
    /// time from its timestamp (T5).
    fn check_cluster_time(&self, heal: &Heal) -> Verdict {
        let (ledger, model) = (&self.checks.ledger, &self.checks.model);
        let last = ledger.get(ledger.last());
        match last.filter(|_| self.checks.are_on() && model.timers().next().is_some()) {
            Some(last) => {
                let rest = self.options.config.seal_after.saturating_mul(4);
                let most = (self.options.unit() * 3).saturating_add(rest);
                crate::check::ttl::keeps_time(&heal.core, last, self.now, most)
            }
            None => Ok(()),
        }
    }

    /// Starts an idle period for the traffic bound (B6). Returns `None` if a client still waits.
    fn quiet_begins(&self, core: &[usize]) -> Option<Quiet> {
        let is_quiet = self.checks.are_on() && self.still_waits(core).is_none();
        is_quiet.then(|| self.checks.quiet(self.now, core))
    }

    fn was_quiet(&self, heal: &Heal) -> Verdict {
        match &heal.quiet {
            Some(quiet) => self.checks.was_quiet(self.now, &heal.core, quiet),
            None => Ok(()),
        }
    }

    fn advance(&self, heal: &mut Heal, stage: Stage) {
        heal.stage = stage;
        heal.since = self.now;
        heal.backlog = self.backlog(&heal.core);
    }
}

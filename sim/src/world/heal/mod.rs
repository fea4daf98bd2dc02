//! The heal phase: random faults stop, and the cluster must make progress.
//!
//! A healthy majority, the *core*, recovers first, then the remaining members. Single-fault
//! scenarios chosen by the seed follow, roughly in the order of `Stage`.

mod begin;
mod divergent_leader;
mod full_disk;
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

/// How far the healing has come.
#[derive(Clone, Debug)]
pub struct Heal {
    /// A majority that is without faults from now on.
    core: Vec<usize>,
    /// When chaos ended.
    begun: Time,
    stage: Stage,
    /// When the stage began.
    since: Time,
    /// How long the cluster could take, then, for what was left to do.
    backlog: Duration,
    /// Since all were to come back, all were seen.
    is_whole: bool,
    /// The leader of the core, once there is one, and the cluster's clock then.
    leader: Option<(Term, usize)>,
    working: Option<Working>,
    /// Who ran outside of the core when it had its leader, and in which term.
    apart: Vec<(usize, u64, Term)>,
    /// The core's stores were seen to be equal.
    equal: bool,
    /// What had been said when nobody had anything left to ask.
    quiet: Option<Quiet>,
    /// So many probes were answered.
    probes: u64,
    /// How long the last one took, from when it was asked where nothing else is going on.
    took: Duration,
    /// The next request to take the lead is lost.
    loses_lead: bool,
    /// The next write to the log of this one takes long, but no election timeout.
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
    /// Waits for a fresh write.
    Write,
    /// Looks at the core for a while.
    Settle,
    /// The leader and another do not reach each other, all others reach both.
    Bridge,
    /// The others are healed, too.
    Rest,
    /// This one led and is cut off, and the others go on.
    Behind(usize),
    /// This one leads and is cut off, with more in its log than the others write meanwhile.
    Alone(usize),
    /// It is back, and has to be whole again.
    Back(usize),
    /// It was asked to lead again.
    Again(usize),
    /// It does, and something falls due.
    Due(Leader),
    /// Nobody reaches anybody. This one led.
    Scattered(Leader),
    /// They do again, and it may lead again.
    Gathered(Leader),
    /// All reach each other, and much is still open.
    Together,
    /// The disk of this one is full.
    Full(usize),
    /// Nobody but this one, which leads, has room on its disk, and it is about to die.
    Cramped(usize),
    /// The leader is dead, and the others miss it at the same moment.
    Orphans,
    /// One is dead, and this one, which leads, will be asked to stop when it has missed it.
    Bereft(usize),
    /// This one will be asked to stop when it has just got something to do.
    Busy(usize),
    /// This one is cut off, and will be asked to stop.
    CutOff(usize),
    /// This one was asked to stop, and may have led.
    Stop {
        seat: usize,
        incarnation: u64,
        led: Option<Term>,
    },
    /// Too much was damaged for any core to be whole.
    Stuck,
    /// All is at rest, and what is asked is answered without delay.
    Prompt,
    /// The leader was asked to hand over to this one, in its term.
    HandOver(Leader),
}

impl Heal {
    /// Whether a message is lost that was sent then: what is still on its way from chaos is, once
    /// the core has shown that it works.
    pub(crate) fn loses(&self, sent: Time) -> bool {
        let is_over = match self.stage {
            Stage::Elect | Stage::Write | Stage::FinishChange | Stage::Stuck => false,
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

    /// Whether `seat` was asked to stop while it led others, each of whom could take over.
    pub(crate) fn hands_over(&self, seat: usize) -> bool {
        matches!(self.stage, Stage::Stop { seat: of, led: Some(_), .. } if of == seat)
    }

    /// A request to take the lead arrives: whether it is lost. M8: what was asked for in chaos
    /// deposes nobody. D12: a leader has to ask more than once.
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
            | Stage::Stuck => false,
        }
    }
}

impl World {
    /// `seat` was just asked for something.
    pub(crate) fn got_to_do(&mut self, seat: usize) -> Verdict {
        let Some(mut heal) = self.heal.take_if(|heal| heal.stage == Stage::Busy(seat)) else {
            return Ok(());
        };
        let led = self.led_and_can_hand_over(&heal.core, seat);
        let verdict = self.ask_to_stop(&mut heal, seat, led);
        self.heal = Some(heal);
        verdict
    }

    /// Looks at the progress.
    pub(crate) fn heal_tick(&mut self) -> Verdict {
        let Some(mut heal) = self.heal.take() else {
            return Ok(());
        };
        let unit = self.options.unit();
        let waited = self.now.since(heal.since);
        let verdict = match heal.stage {
            Stage::FinishChange => self.finish_change(&mut heal, waited),
            Stage::Replace(seat) => self.replace(&mut heal, seat, waited),
            Stage::SlowLink(leader) => self.slow_link(&heal, leader, waited),
            Stage::Scenario => self.continue_scenario(&mut heal),
            Stage::Elect => self.elect(&mut heal, waited),
            Stage::Write => self.fresh_write(&mut heal, waited),
            Stage::Settle => self.settle(&mut heal, waited),
            Stage::Bridge => self.bridge(&mut heal, waited),
            Stage::Rest => self.rest(&mut heal, waited),
            Stage::Stuck => {
                // Whatever is said meanwhile must be true; nothing has to be said.
                if waited >= unit * 20 {
                    self.finish();
                }
                Ok(())
            }
            Stage::Prompt => self.prompt(&mut heal, waited),
            Stage::HandOver(asked) => self.hand_over(&mut heal, asked, waited),
            Stage::Behind(seat) => self.behind(&mut heal, seat, waited),
            Stage::Alone(seat) => self.alone(&mut heal, seat, waited),
            Stage::Back(seat) => self.back(&mut heal, seat, waited),
            Stage::Again(seat) => self.again(&mut heal, seat, waited),
            Stage::Due(led) => self.due(&mut heal, led, waited),
            Stage::Scattered(led) => self.scattered(&mut heal, led, waited),
            Stage::Gathered(_) | Stage::Together => self.together(&mut heal, waited),
            Stage::Full(seat) => self.full(&mut heal, seat, waited),
            Stage::Cramped(led) => self.cramped(&mut heal, led, waited),
            Stage::Orphans => self.orphans(&heal, waited),
            Stage::Bereft(_) if waited < unit => Ok(()),
            Stage::Bereft(seat) => {
                let led = self.led_and_can_hand_over(&heal.core, seat);
                self.ask_to_stop(&mut heal, seat, led)
            }
            Stage::Busy(_) if waited < unit => Ok(()),
            Stage::Busy(seat) | Stage::CutOff(seat) => self.ask_to_stop(&mut heal, seat, None),
            Stage::Stop {
                seat,
                incarnation,
                led,
            } => self.stop(seat, incarnation, led, waited),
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
            .all(|&seat| self.nodes[seat].process().is_some());
        // One that was cut off until now may be about to notice and step down.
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

    /// From now on a majority is at work, `core`.
    fn works(&self, core: &[usize]) -> Working {
        let config = &self.options.config;
        Working {
            since: self.now,
            clock: self.checks.model.clock(),
            // 2 h + 2 E, the probe's first turn, and one commit; and what was answered late is held
            // back by as much.
            slack: self.options.unit() * 3
                + config.election_timeout * 2
                + config.expiry_interval * 2
                + self.backlog(core),
        }
    }

    fn fresh_write(&mut self, heal: &mut Heal, waited: Duration) -> Verdict {
        if heal.probes == PROBES {
            self.advance(heal, Stage::Settle);
            return self.crowd(heal.core[0]);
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
        self.tells_time(heal)?;
        self.stay_apart(heal)?;
        self.was_quiet(heal)?;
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

    /// Who is outside of the core does not go on by itself.
    fn stay_apart(&self, heal: &Heal) -> Verdict {
        let led = heal.leader.map_or(Term::default(), |(term, _)| term);
        liveness::stays_apart(&heal.apart, &self.apart(&heal.core), led)
    }

    /// N8: whether the leader and one of those that hold the same log shall not reach each other
    /// now. Whoever hears the leader must not help to depose it (thesis §4.2.3).
    fn parts(&mut self, heal: &mut Heal) -> bool {
        let mut draw = self.seed.draw(Purpose::Heal, 0, 1);
        let wanted = self.voters().len() > 2 && draw.percent(30);
        let Some((_, leader)) = heal.leader.filter(|_| wanted) else {
            return false;
        };
        let other = self.other_voter(leader, &mut draw);
        self.network.part(leader, other);
        heal.core.retain(|&seat| seat != other);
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

    /// Whoever is outside of the core is well from now on.
    fn rejoin(&mut self, heal: &mut Heal) {
        self.network.heal();
        let all = self.voters();
        for &seat in &all {
            self.nodes[seat].dead = false;
            if matches!(self.nodes[seat].life, ProcessState::Down) {
                self.queue.push(self.now, Event::Start { seat });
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
                .all(|&seat| self.nodes[seat].process().is_some())
        {
            // How much the last of them lacks was not known while it was down.
            heal.is_whole = true;
            heal.backlog = heal.backlog.max(waited + self.backlog(&heal.core));
        }
        if waited < self.options.unit() * 20 + heal.backlog {
            return Ok(());
        }
        let states = || self.states(&heal.core);
        liveness::converged("V9", &heal.core, heal.equal, states)?;
        for (seat, node) in self.nodes.iter().enumerate() {
            if let Some(process) = node.process() {
                liveness::repaired(seat, process.replica.raft().repairing())?;
            }
        }
        self.begin_prompt(heal)
    }

    /// D1: how much longer the write takes that the log of `seat` begins now.
    pub(crate) fn dawdles(&mut self, seat: usize) -> Duration {
        let scenario = self.heal.as_ref().and_then(|heal| heal.scenario.as_ref());
        if let Some(until) = scenario.and_then(|it| it.disk_stalled_until(seat)) {
            return until.since(self.now);
        }
        let slow = self
            .heal
            .as_mut()
            .and_then(|heal| heal.slow.take_if(|slow| *slow == seat));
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

    /// T5: while something has a time to live the last entry is young, for whoever starts goes on
    /// from its stamp.
    fn tells_time(&self, heal: &Heal) -> Verdict {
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

    /// B6: from now on the core has nothing to do but what falls due; `None` where a client still
    /// waits.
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

//! The part of the step-aside scenario in which checkpoints fail or hang, under enough writes to
//! throttle the affected members.
//!
//! If the others are a healthy majority, they must serve (V11). If not, leadership must stay where
//! it is (V2). In both cases a client that keeps renewing its lease or TTL must keep it (T11).

use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::store::Changes;
use quorate_core::{LogId, Policy};

use super::holder::Holder;
use crate::check::cluster_time::tick;
use crate::check::liveness::{self, Leader};
use crate::check::{Verdict, Violation, ttl};
use crate::rng::Draw;
use crate::world::Simulation;

/// More than twice the large writes that the highest limit needs.
const FILL_WRITES_MAX: usize = 40;

/// What happens to the checkpoints of a member.
#[derive(Debug)]
pub(crate) enum Obstruction {
    Fails,
    /// Holds the checkpoint in flight, once there is one.
    Hangs(Option<Box<Changes>>),
}

/// The members whose log waits for a checkpoint, and the client that holds a TTL meanwhile.
#[derive(Clone, Debug)]
pub(super) struct Backlog {
    /// Several victims include the leader, and leave no healthy majority.
    pub(super) victims: Vec<usize>,
    pub(super) holder: Holder,
    /// Whether the victims go on to refuse keepalives too.
    refuses_all: bool,
    is_holders_turn: bool,
    phase: Phase,
    leader: Option<Leader>,
}

#[derive(Clone, Debug)]
enum Phase {
    /// Large writes are sent. This many were so far.
    Fill(usize),
    /// All victims are throttled, with these last checkpoints.
    Throttled(Vec<LogId>),
    Over,
}

/// What a step of the backlog leaves to the rest of the scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// Nothing. Only one client sends at a time, because a seed may allow only one pending write.
    Taken,
    /// The victims have just become throttled.
    Begin,
    Continue,
    /// The fault must end early, because a victim is not throttled.
    End,
}

impl Simulation {
    pub(super) fn plan_backlog(&self, victim: usize, draw: &mut Draw) -> Backlog {
        let (mut victims, leader) = (self.roster.voters(), self.nodes.leader());
        draw.shuffle(&mut victims);
        victims.sort_by_key(|&it| Some(it) != leader);
        match draw.below(5) {
            0 => victims = vec![victim],
            1 | 2 => victims.truncate(1),
            _ => victims.truncate(victims.len().div_ceil(2)),
        }
        let timer = self.timer(0, draw.percent(60), tick(&self.options.config) * 12);
        Backlog {
            victims,
            holder: Holder::new(0, timer, Duration::ZERO),
            refuses_all: draw.percent(60),
            is_holders_turn: false,
            phase: Phase::Fill(0),
            leader: None,
        }
    }

    /// Lowers the victims' limits to a few checkpoints, as production's are, and injects the fault.
    pub(super) fn obstruct_checkpoints(&mut self, backlog: &Backlog, hangs: bool) {
        for (position, &victim) in backlog.victims.iter().enumerate() {
            // The followers reach their limit first.
            let bytes = self.options.config.checkpoint_bytes * if position == 0 { 6 } else { 4 };
            self.change_policy(victim, |it| it.checkpoint_backlog_max = Some(bytes));
            let obstruction = if hangs {
                Obstruction::Hangs(None)
            } else {
                Obstruction::Fails
            };
            self.obstructions.insert(victim, obstruction);
        }
    }

    /// Returns a checkpoint that has just begun, unless it fails or hangs.
    pub(crate) fn pass_obstruction(
        &mut self,
        node_index: usize,
        changes: Changes,
    ) -> Option<Changes> {
        match self.obstructions.get_mut(&node_index) {
            None => return Some(changes),
            Some(Obstruction::Hangs(held)) => *held = Some(Box::new(changes)),
            Some(Obstruction::Fails) => {
                self.feed_input(node_index, Input::CheckpointFailed { changes });
            }
        }
        None
    }

    pub(super) fn continue_backlog(&mut self, backlog: &mut Backlog) -> Result<Turn, Violation> {
        let holder = &mut backlog.holder;
        if holder.is_granted && self.checks.is_enabled() {
            ttl::check_survived(&self.checks.model, &holder.timer.path(), "throttling")?;
        }
        backlog.is_holders_turn = !backlog.is_holders_turn;
        if backlog.is_holders_turn {
            self.renew(holder, Duration::ZERO)?;
            return Ok(Turn::Taken);
        }
        let victims = || {
            backlog
                .victims
                .iter()
                .map(|&it| &self.nodes[it].running().replica)
        };
        let checkpoints: Vec<_> = victims().map(|it| it.checkpointed()).collect();
        let are_throttled = victims().all(|it| it.holdings().is_throttled);
        match &mut backlog.phase {
            Phase::Fill(_) if are_throttled => {
                backlog.phase = Phase::Throttled(checkpoints);
                self.abandon(self.probe_client())?;
                for &victim in backlog.victims.iter().filter(|_| backlog.refuses_all) {
                    self.change_policy(victim, |it| it.apply_backlog_max = Some(0));
                }
                Ok(Turn::Begin)
            }
            Phase::Fill(writes) if *writes < FILL_WRITES_MAX => {
                *writes += 1;
                self.abandon(self.probe_client())?;
                if let Some(leader) = self.nodes.leader().filter(|_| holder.is_granted) {
                    self.send_probe(self.large_write(), leader);
                }
                Ok(Turn::Taken)
            }
            // A snapshot replaces a victim's backlog.
            Phase::Throttled(before) if *before == checkpoints => Ok(Turn::Continue),
            Phase::Over => Ok(Turn::Continue),
            Phase::Fill(_) | Phase::Throttled(_) => Ok(Turn::End),
        }
    }

    /// Checks that members which are all in the same trouble do not pass leadership around.
    pub(super) fn check_leader_stays(&self, backlog: &mut Backlog) -> Verdict {
        let voters = self.roster.voters();
        let current = self.nodes.leader_of(&voters);
        backlog.leader = backlog.leader.or(current);
        liveness::check_leader_stable(&voters, backlog.leader, current)
    }

    /// Ends the fault. Returns whether no member is throttled and the holder is served again.
    pub(super) fn end_backlog(&mut self, backlog: &mut Backlog) -> Result<bool, Violation> {
        backlog.phase = Phase::Over;
        let limit = Policy::production(&self.options.config, 0).apply_backlog_max;
        for (victim, obstruction) in std::mem::take(&mut self.obstructions) {
            self.change_policy(victim, |it| it.apply_backlog_max = limit);
            if let Obstruction::Hangs(Some(changes)) = obstruction {
                self.write_checkpoint(victim, *changes)?;
            }
            self.request_poll(victim)?;
        }
        let mut replicas = backlog
            .victims
            .iter()
            .map(|&it| &self.nodes[it].running().replica);
        let is_fit = replicas.all(|it| !it.holdings().is_throttled && it.impairment().is_none());
        Ok(is_fit && !backlog.holder.is_failing)
    }

    fn change_policy(&mut self, node_index: usize, change: impl FnOnce(&mut Policy)) {
        let mut policy = self.nodes[node_index].running().replica.policy().clone();
        change(&mut policy);
        self.feed_input(node_index, Input::SetPolicy(policy));
    }
}

//! The part of the step-aside scenario that makes the victims' checkpoints fail or hang, and then
//! writes until they are throttled.
//!
//! If the others are a healthy majority, they must serve (V11). If not, leadership must stay where
//! it is (V2). In both cases a holder must keep its timer (T11).

use std::time::Duration;

use quorate_core::store::Changes;
use quorate_core::{LogId, Policy};

use super::Cluster;
use super::holder::Holder;
use crate::check::expiry::cluster_time::tick;
use crate::check::expiry::ttl;
use crate::check::progress::liveness::{self, Leader};
use crate::check::{Verdict, Violation};
use crate::rng::Draw;

/// More than twice the number of large writes needed to exceed the highest backlog limit.
const FILL_WRITES_MAX: usize = 40;

#[derive(Debug)]
pub(crate) enum Obstruction {
    Fails,
    /// Holds the checkpoint in flight, once there is one.
    Hangs(Option<Box<Changes>>),
}

#[derive(Clone, Debug)]
pub(super) struct Backlog {
    /// If there are several victims, the first is the leader, and no healthy majority remains.
    pub(super) victims: Vec<usize>,
    pub(super) holder: Holder,
    refuses_all: bool,
    is_holders_turn: bool,
    phase: Phase,
    leader: Option<Leader>,
}

#[derive(Clone, Debug)]
enum Phase {
    /// Large writes build up the backlog. Holds the number of attempts so far.
    Fill(usize),
    /// All victims are throttled, with these last checkpoints.
    Throttled(Vec<LogId>),
    Over,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// The caller must send no probe, because a seed may allow only one pending write.
    Taken,
    /// The victims have just become throttled, so the scenario's deadlines start now.
    Begin,
    Continue,
    /// The fault must end early, because a victim is not throttled.
    End,
}

impl Backlog {
    pub(super) fn plan(cluster: &Cluster<'_>, victim: usize, draw: &mut Draw) -> Self {
        let (mut victims, leader) = (cluster.roster.voters(), cluster.nodes.leader());
        draw.shuffle(&mut victims);
        victims.sort_by_key(|&it| Some(it) != leader);
        match draw.below(5) {
            0 => victims = vec![victim],
            1 | 2 => victims.truncate(1),
            _ => victims.truncate(victims.len().div_ceil(2)),
        }
        let timer = cluster.timer(0, draw.percent(60), tick(&cluster.ctx.options.config) * 12);
        Self {
            victims,
            holder: Holder::new(0, timer, Duration::ZERO),
            refuses_all: draw.percent(60),
            is_holders_turn: false,
            phase: Phase::Fill(0),
            leader: None,
        }
    }

    /// Lowers the victims' limits to a few checkpoints, as production's are, and injects the fault.
    pub(super) fn obstruct_checkpoints(&self, cluster: &mut Cluster<'_>, hangs: bool) {
        for (position, &victim) in self.victims.iter().enumerate() {
            // The followers reach their limit first.
            let bytes =
                cluster.ctx.options.config.checkpoint_bytes * if position == 0 { 6 } else { 4 };
            cluster.change_policy(victim, |it| it.checkpoint_backlog_max = Some(bytes));
            let obstruction = if hangs {
                Obstruction::Hangs(None)
            } else {
                Obstruction::Fails
            };
            cluster.obstruct_checkpoints(victim, obstruction);
        }
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster<'_>) -> Result<Turn, Violation> {
        let holder = &mut self.holder;
        if holder.is_granted && cluster.checks.is_enabled() {
            ttl::check_survived(&cluster.checks.model, &holder.timer.path(), "throttling")?;
        }
        self.is_holders_turn = !self.is_holders_turn;
        if self.is_holders_turn {
            holder.renew(cluster, Duration::ZERO)?;
            return Ok(Turn::Taken);
        }
        let victims = || self.victims.iter().map(|&it| cluster.nodes.replica(it));
        let checkpoints: Vec<_> = victims().map(|it| it.checkpointed()).collect();
        let are_throttled = victims().all(|it| it.holdings().is_throttled);
        match &mut self.phase {
            Phase::Fill(_) if are_throttled => {
                self.phase = Phase::Throttled(checkpoints);
                cluster.abandon(cluster.ctx.probe_client())?;
                if self.refuses_all {
                    for &victim in &self.victims {
                        // Otherwise it accepts keepalives until it exceeds its limit by this much.
                        cluster.change_policy(victim, |it| it.apply_backlog_max = Some(0));
                    }
                }
                Ok(Turn::Begin)
            }
            Phase::Fill(writes) if *writes < FILL_WRITES_MAX => {
                *writes += 1;
                cluster.abandon(cluster.ctx.probe_client())?;
                if let Some(leader) = cluster.nodes.leader().filter(|_| holder.is_granted) {
                    cluster.send_probe(cluster.large_write(), leader);
                }
                Ok(Turn::Taken)
            }
            // A victim that installs a snapshot has a new checkpoint, and no backlog any more.
            Phase::Throttled(before) if *before == checkpoints => Ok(Turn::Continue),
            Phase::Over => Ok(Turn::Continue),
            Phase::Fill(_) | Phase::Throttled(_) => Ok(Turn::End),
        }
    }

    /// Checks that leadership does not move when the victims leave no healthy majority.
    pub(super) fn check_leader_stays(&mut self, cluster: &Cluster<'_>) -> Verdict {
        let voters = cluster.roster.voters();
        let current = cluster.nodes.leader_of(&voters);
        self.leader = self.leader.or(current);
        liveness::check_leader_stable(&voters, self.leader, current)
    }

    /// Ends the fault. Returns whether no member is throttled and the holder is served again.
    pub(super) fn end(&mut self, cluster: &mut Cluster<'_>) -> Result<bool, Violation> {
        self.phase = Phase::Over;
        let limit = Policy::production(&cluster.ctx.options.config, 0).apply_backlog_max;
        for (victim, obstruction) in cluster.take_obstructions() {
            cluster.change_policy(victim, |it| it.apply_backlog_max = limit);
            if let Obstruction::Hangs(Some(changes)) = obstruction {
                cluster.write_checkpoint(victim, *changes)?;
            }
            cluster.request_poll(victim)?;
        }
        let mut replicas = self.victims.iter().map(|&it| cluster.nodes.replica(it));
        let is_fit = replicas.all(|it| !it.holdings().is_throttled && it.impairment().is_none());
        Ok(is_fit && !self.holder.is_failing)
    }
}

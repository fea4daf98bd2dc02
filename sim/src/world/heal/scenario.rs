//! Selects and runs the scenarios that keep their own state and end the run.

use std::time::Duration;

use super::outage::Outage;
use super::rejoin::Rejoin;
use super::rollback::Rollback;
use super::step_aside::StepAside;
use super::{Heal, Stage};
use crate::check::Verdict;
use crate::env::clock::Time;
use crate::rng::Purpose;
use crate::world::Simulation;

#[derive(Clone, Debug)]
pub(super) enum Scenario {
    Outage(Outage),
    Rejoin(Rejoin),
    Rollback(Rollback),
    StepAside(StepAside),
}

impl Scenario {
    /// When the WAL write that `node_index` begins now will complete, if the scenario stalls its
    /// disk.
    pub(super) fn disk_stalled_until(&self, node_index: usize) -> Option<Time> {
        match self {
            Self::Outage(outage) => outage.disk_stalled_until(node_index),
            Self::StepAside(scenario) => scenario.disk_stalled_until(node_index),
            Self::Rejoin(_) | Self::Rollback(_) => None,
        }
    }
}

impl Simulation {
    /// Starts a scenario in some runs, and returns whether it did.
    pub(super) fn begin_scenario(&self, heal: &mut Heal) -> bool {
        let voters = self.roster.voters();
        if heal.healthy != voters || !self.all_may_lead() || self.nodes.leader_of(&voters).is_none()
        {
            return false;
        }
        let mut draw = self.seed.draw(Purpose::Heal, 0, 11);
        heal.scenario = match draw.below(100) {
            0..14 | 88.. => self.plan_outage(&mut draw).map(Scenario::Outage),
            14..28 => self.plan_rollback(&mut draw).map(Scenario::Rollback),
            28..56 => self.plan_step_aside(&mut draw).map(Scenario::StepAside),
            _ => self.plan_rejoin(&mut draw).map(Scenario::Rejoin),
        };
        if heal.scenario.is_some() {
            self.enter_stage(heal, Stage::Scenario);
        }
        heal.scenario.is_some()
    }

    /// Called when a request of `client` has succeeded.
    pub(crate) fn on_scenario_response(&mut self, client: usize) {
        let scenario = self.heal.as_mut().and_then(|heal| heal.scenario.as_mut());
        match scenario {
            Some(Scenario::Outage(outage)) => outage.on_success(client),
            Some(Scenario::StepAside(scenario)) => scenario.on_success(client),
            Some(Scenario::Rejoin(_) | Scenario::Rollback(_)) | None => {}
        }
    }

    /// Called when a snapshot transfer has ended.
    pub(crate) fn on_scenario_snapshot(&mut self, is_delivered: bool) {
        if let Some(rejoin) = self.rejoin() {
            rejoin.on_snapshot(is_delivered);
        }
    }

    /// How long the transfer that begins now is to take, if a scenario says so.
    pub(crate) fn take_snapshot_duration(&mut self) -> Option<Duration> {
        self.rejoin()?.take_duration()
    }

    /// Whether a collection makes hardly any progress unless a checkpoint waits for it.
    pub(in crate::world) fn starves_collections(&self) -> bool {
        let scenario = self.heal.as_ref().and_then(|heal| heal.scenario.as_ref());
        matches!(scenario, Some(Scenario::Rejoin(rejoin)) if rejoin.starves_collections)
    }

    fn rejoin(&mut self) -> Option<&mut Rejoin> {
        let Scenario::Rejoin(rejoin) = self.heal.as_mut()?.scenario.as_mut()? else {
            return None;
        };
        Some(rejoin)
    }

    pub(super) fn continue_scenario(&mut self, heal: &mut Heal) -> Verdict {
        match heal.scenario.as_mut().expect("the stage has a scenario") {
            Scenario::Outage(outage) => self.continue_outage(outage),
            Scenario::Rejoin(rejoin) => self.continue_rejoin(rejoin),
            Scenario::Rollback(rollback) => self.continue_rollback(rollback),
            Scenario::StepAside(scenario) => self.continue_step_aside(scenario),
        }
    }
}

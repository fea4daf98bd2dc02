//! Selects and runs the scenarios that start in a healed cluster and end the run.

use std::time::Duration;

use super::aftermath::Aftermath;
use super::lost_files::LostFiles;
use super::outage::Outage;
use super::rejoin::Rejoin;
use super::rollback::Rollback;
use super::step_aside::StepAside;
use super::{Choice, Cluster, Heal, Stage};
use crate::check::Verdict;
use crate::env::clock::Time;

#[derive(Clone, Debug)]
pub(super) enum Scenario {
    Aftermath(Aftermath),
    LostFiles(LostFiles),
    Outage(Outage),
    Rejoin(Rejoin),
    Rollback(Rollback),
    StepAside(StepAside),
}

impl Scenario {
    /// When the WAL write that begins now will complete, if the scenario stalls the disk.
    pub(super) fn disk_stalled_until(&self, node_index: usize) -> Option<Time> {
        match self {
            Self::Outage(outage) => outage.disk_stalled_until(node_index),
            Self::StepAside(scenario) => scenario.disk_stalled_until(node_index),
            Self::Aftermath(_) | Self::LostFiles(_) | Self::Rejoin(_) | Self::Rollback(_) => None,
        }
    }
}

impl Heal {
    pub(crate) fn on_success(&mut self, client: usize) {
        match &mut self.scenario {
            Some(Scenario::Outage(outage)) => outage.on_success(client),
            Some(Scenario::StepAside(scenario)) => scenario.on_success(client),
            Some(
                Scenario::Aftermath(_)
                | Scenario::LostFiles(_)
                | Scenario::Rejoin(_)
                | Scenario::Rollback(_),
            )
            | None => {}
        }
    }

    pub(crate) fn on_snapshot(&mut self, is_delivered: bool) {
        if let Some(rejoin) = self.rejoin() {
            rejoin.on_snapshot(is_delivered);
        }
    }

    /// How long the snapshot transfer that begins now must take, if the scenario sets that.
    pub(crate) fn take_snapshot_duration(&mut self) -> Option<Duration> {
        self.rejoin()?.take_duration()
    }

    /// Whether value files are hardly collected unless a checkpoint waits for that.
    pub(in crate::world) fn starves_collections(&self) -> bool {
        matches!(&self.scenario, Some(Scenario::Rejoin(rejoin)) if rejoin.starves_collections)
    }

    fn rejoin(&mut self) -> Option<&mut Rejoin> {
        let Scenario::Rejoin(rejoin) = self.scenario.as_mut()? else {
            return None;
        };
        Some(rejoin)
    }

    pub(super) fn begin_scenario(&mut self, cluster: &Cluster<'_>) -> bool {
        let voters = cluster.roster.voters();
        if self.healthy != voters
            || !cluster.all_may_lead()
            || cluster.nodes.leader_of(&voters).is_none()
        {
            return false;
        }
        let mut draw = cluster.draw(Choice::Scenario);
        // `plan` returns `None` if the run does not meet the scenario's preconditions.
        self.scenario = match draw.below(100) {
            0..14 | 96.. => Outage::plan(cluster, &mut draw).map(Scenario::Outage),
            14..28 | 88..96 => Rollback::plan(cluster, &mut draw).map(Scenario::Rollback),
            28..56 => StepAside::plan(cluster, &mut draw).map(Scenario::StepAside),
            _ => Rejoin::plan(cluster, &mut draw).map(Scenario::Rejoin),
        };
        if self.scenario.is_none() && draw.percent(50) {
            self.scenario = Aftermath::plan(cluster, &mut draw).map(Scenario::Aftermath);
        }
        let mut draw = cluster.draw(Choice::LosesFiles);
        if self.scenario.is_none() && draw.percent(30) {
            self.scenario = Some(Scenario::LostFiles(LostFiles::plan(cluster, &mut draw)));
        }
        if self.scenario.is_some() {
            self.enter_stage(cluster, Stage::Scenario);
        }
        self.scenario.is_some()
    }

    pub(super) fn continue_scenario(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        match self.scenario.as_mut().expect("the stage has a scenario") {
            Scenario::Aftermath(aftermath) => aftermath.step(cluster),
            Scenario::LostFiles(scenario) => scenario.step(cluster),
            Scenario::Outage(outage) => outage.step(cluster),
            Scenario::Rejoin(rejoin) => rejoin.step(cluster),
            Scenario::Rollback(rollback) => {
                if let Some(repaired) = rollback.step(cluster)? {
                    let mut draw = cluster.draw(Choice::Aftermath);
                    match Aftermath::after_fault(cluster, repaired, &mut draw) {
                        Some(aftermath) => self.scenario = Some(Scenario::Aftermath(aftermath)),
                        None => cluster.finish(),
                    }
                }
                Ok(())
            }
            Scenario::StepAside(scenario) => scenario.step(cluster),
        }
    }
}

//! Selects and runs the scenarios that start in a healed cluster. A *prelude* leaves the cluster
//! healthy for another scenario, and the others end the run.

use std::time::Duration;

use quorate_core::membership::ClusterFormat;

use super::aftermath::Aftermath;
use super::cold_values::ColdValues;
use super::doubtful_log::DoubtfulLog;
use super::failover::Failover;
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
    ColdValues(ColdValues),
    DoubtfulLog(DoubtfulLog),
    Failover(Failover),
    LostFiles(LostFiles),
    Outage(Outage),
    Rejoin(Rejoin),
    Rollback(Rollback),
    StepAside(StepAside),
}

impl Scenario {
    /// Each `plan` returns `None` if the run does not meet the scenario's preconditions.
    fn plan(cluster: &Cluster<'_>) -> Option<Self> {
        let mut draw = cluster.draw(Choice::Scenario);
        // Only a start in the older format reads the values of history, and so can lose them.
        if cluster.nodes.versions.last < ClusterFormat::V6 {
            return Aftermath::plan(cluster, &mut draw).map(Self::Aftermath);
        }
        let mut scenario = match draw.below(100) {
            0..18 => Outage::plan(cluster, &mut draw).map(Self::Outage),
            18..40 => Rollback::plan(cluster, &mut draw).map(Self::Rollback),
            40..64 => StepAside::plan(cluster, &mut draw).map(Self::StepAside),
            64..74 => Some(Self::LostFiles(LostFiles::plan(cluster, &mut draw))),
            _ => Rejoin::plan(cluster, &mut draw).map(Self::Rejoin),
        };
        if scenario.is_none() && draw.percent(50) {
            scenario = Aftermath::plan(cluster, &mut draw).map(Self::Aftermath);
        }
        let mut draw = cluster.draw(Choice::LosesFiles);
        if scenario.is_none() && draw.percent(20) {
            scenario = Some(Self::LostFiles(LostFiles::plan(cluster, &mut draw)));
        }
        scenario
    }

    /// When the WAL write that begins now will complete, if the scenario stalls the disk.
    pub(super) fn disk_stalled_until(&self, node_index: usize) -> Option<Time> {
        match self {
            Self::Outage(outage) => outage.disk_stalled_until(node_index),
            Self::StepAside(scenario) => scenario.disk_stalled_until(node_index),
            Self::Aftermath(_)
            | Self::ColdValues(_)
            | Self::DoubtfulLog(_)
            | Self::Failover(_)
            | Self::LostFiles(_)
            | Self::Rejoin(_)
            | Self::Rollback(_) => None,
        }
    }
}

impl Heal {
    pub(crate) fn on_success(&mut self, client: usize, is_probe: bool) {
        match &mut self.scenario {
            Some(Scenario::Failover(failover)) => failover.on_success(is_probe),
            Some(Scenario::Outage(outage)) => outage.on_success(client),
            Some(Scenario::StepAside(scenario)) => scenario.on_success(client),
            Some(
                Scenario::Aftermath(_)
                | Scenario::ColdValues(_)
                | Scenario::DoubtfulLog(_)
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

    /// Whether the scenario makes the snapshot transfer that begins now fail.
    pub(crate) fn take_snapshot_failure(&mut self) -> bool {
        let Some(Scenario::ColdValues(scenario)) = &mut self.scenario else {
            return false;
        };
        std::mem::take(&mut scenario.fails_transfer)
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

    pub(super) fn begin_prelude(&mut self, cluster: &Cluster<'_>) -> bool {
        let mut draw = cluster.draw(Choice::Prelude);
        self.begin_planned(cluster, || match draw.below(100) {
            0..25 => Failover::plan(cluster).map(Scenario::Failover),
            25..35 => DoubtfulLog::plan(cluster, &mut draw).map(Scenario::DoubtfulLog),
            35..65 => ColdValues::plan(cluster, &mut draw).map(Scenario::ColdValues),
            _ => None,
        })
    }

    pub(super) fn begin_scenario(&mut self, cluster: &Cluster<'_>) -> bool {
        self.begin_planned(cluster, || Scenario::plan(cluster))
    }

    fn begin_planned(
        &mut self,
        cluster: &Cluster<'_>,
        plan: impl FnOnce() -> Option<Scenario>,
    ) -> bool {
        let voters = cluster.roster.voters();
        let is_healthy = self.healthy == voters
            && cluster.all_may_lead()
            && cluster.nodes.leader_of(&voters).is_some();
        self.scenario = is_healthy.then(plan).flatten();
        if self.scenario.is_some() {
            self.enter_stage(cluster, Stage::Scenario);
        }
        self.scenario.is_some()
    }

    pub(in crate::world) fn continue_scenario(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        match self.scenario.as_mut().expect("the stage has a scenario") {
            Scenario::Aftermath(aftermath) => aftermath.step(cluster),
            Scenario::ColdValues(scenario) => match scenario.step(cluster)? {
                true => self.begin_last_scenario(cluster),
                false => Ok(()),
            },
            Scenario::DoubtfulLog(scenario) => match scenario.step(cluster)? {
                true => self.begin_last_scenario(cluster),
                false => Ok(()),
            },
            Scenario::Failover(failover) => match failover.step(cluster)? {
                true => self.begin_last_scenario(cluster),
                false => Ok(()),
            },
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

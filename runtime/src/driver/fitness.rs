//! Reports when this member is unfit to vote or to serve clients.

use quorate_core::raft::Rollback;
use quorate_core::replica::Impairment;
use tracing::{error, info, warn};

use super::Driver;

#[derive(Default)]
pub(super) struct Logged {
    rollback: Option<Rollback>,
    is_repairing: bool,
}

impl Driver {
    pub(super) fn publish_impairment(&self, impairment: Option<Impairment>) {
        self.shared.impairment.send_replace(impairment);
        let gauge = &self.shared.metrics.raft.stepped_aside;
        gauge.set(impairment.is_some().into());
        match impairment {
            Some(reason) => warn!(%reason, "stepping aside; sending clients to other members"),
            None => info!("no longer sending clients to other members"),
        }
    }

    /// Logs that the data directory turned out to be an older copy, and the end of any repair.
    pub(super) fn report_rollback(&mut self) {
        let raft = self.replica.raft();
        if let Some(rollback) = raft.rollback()
            && self.fitness.rollback != Some(rollback)
        {
            self.fitness.rollback = Some(rollback);
            error!(
                peer = self.name_of(rollback.witness),
                term = %rollback.term,
                last_index = %rollback.last.index,
                peer_saw_term = %rollback.reminder.term,
                peer_saw_index = %rollback.reminder.acknowledged.index,
                "the data directory is an older copy, or its disk lost acknowledged writes; this \
                 member will not vote until the leader has repaired its log"
            );
            self.fitness.is_repairing = true;
        }
        let is_repairing = raft.repairing().is_some();
        if self.fitness.is_repairing && !is_repairing {
            info!("the log is repaired; this member votes again");
        }
        self.fitness.is_repairing = is_repairing;
    }
}

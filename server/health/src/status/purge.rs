//! A member's progress with a purge.

use quorate_core::replica::PurgeStage;
use quorate_runtime::internal::PurgeStatus;
use serde::{Deserialize, Serialize};

/// A purge, and one member's progress with it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PurgeProgress {
    /// The revision through which history was removed, in decimal.
    pub revision: String,
    /// The log index of the purge.
    pub index: u64,
    /// `log`, `memory`, `tables` or `done`.
    pub stage: String,
    /// The error that keeps the member from finishing. The member retries by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl PurgeProgress {
    /// Describes the status that the runtime reports.
    pub fn of(status: &PurgeStatus) -> Self {
        let (stage, error) = match status.stage {
            PurgeStage::Log => ("log", None),
            PurgeStage::DiskFull => ("log", Some("the disk is full".to_owned())),
            PurgeStage::Memory => ("memory", None),
            PurgeStage::Tables => ("tables", status.error.clone()),
            PurgeStage::Done => ("done", None),
        };
        Self {
            revision: status.purge.revision.to_string(),
            index: status.purge.index.0,
            stage: stage.to_owned(),
            error,
        }
    }
}

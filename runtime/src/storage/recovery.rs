//! Recovers a member from its data directory.

use quorate_core::membership::{JoinTicket, Membership};
use quorate_storage::recovery::{self, OpenFiles};

use crate::config::Options;
use crate::error::StartError;
use crate::identity::seed;
use crate::storage::directory::DataDir;
use crate::storage::enrollment::Enrollment;

pub(crate) struct RecoveredState {
    pub(crate) opening: quorate_core::RecoveredState,
    pub(crate) membership: Membership,
    pub(crate) ticket: Option<JoinTicket>,
    pub(crate) files: OpenFiles,
}

pub(crate) fn recover(
    data_dir: &DataDir,
    enrollment: Enrollment,
    options: &Options,
) -> Result<RecoveredState, StartError> {
    let (bootstrap, node) = (enrollment.bootstrap.clone(), enrollment.node);
    data_dir.finish_restore(&bootstrap)?;
    let (opening, files) = recovery::recover(data_dir, options.wal, bootstrap, node, seed())?;
    Ok(RecoveredState {
        membership: enrollment.membership(&opening.store, &opening.entries),
        opening,
        ticket: enrollment.ticket,
        files,
    })
}

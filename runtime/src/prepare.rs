//! The part of a start before the member runs: decides how to start, opens the data directory, and
//! initializes and recovers the member.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_core::start::{Action, Decision, Stage};
use quorate_storage::disk::Disk;
use quorate_util::LogThrottle;
use tokio::runtime::Handle;
use tracing::warn;

use crate::cluster::{self, Peers, StartContext};
use crate::config::Options;
use crate::error::StartError;
use crate::inspection::Inspection;
use crate::mailbox::Mail;
use crate::mailbox::inbox::Inbox;
use crate::metrics::Metrics;
use crate::storage::directory::state::is_formatted;
use crate::storage::directory::wal_dir::MisplacedLog;
use crate::storage::directory::{DataDir, contents, mark_replaced};
use crate::storage::recovery::RecoveredState;
use crate::transport::StartingPort;
use crate::util::clock::Clock;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

const LOG_INTERVAL: Duration = Duration::from_secs(10);

type Prepared = (DataDir, Option<MisplacedLog>, RecoveredState, Peers);

/// Opens the directory, then initializes and recovers the member. Returns `None` if it is asked to
/// stop first.
pub(crate) fn prepare(
    options: &Options,
    disk: Disk,
    mut port: Option<StartingPort>,
    inbox: &Arc<Inbox<Mail>>,
    metrics: &Metrics,
    runtime: &Handle,
    clock: Clock,
) -> Result<Option<Prepared>, StartError> {
    let path = &options.data_dir;
    let in_use = || StartError::InUse { path: path.clone() };
    // Opening the directory may change it, so the decision comes first, and without the lock.
    if contents::is_in_use(path) {
        return Err(in_use());
    }
    let Some((decision, stage)) = decide(options, &mut port, inbox)? else {
        return Ok(None);
    };
    let (was_formatted, names) = (is_formatted(path), DataDir::names_in(path));
    let mut data_dir = DataDir::open(options, disk, stage == Stage::Empty)?;
    if contents::stage(path)? != stage {
        // Another process, such as a restore, has used the directory since the decision.
        return Err(in_use());
    }
    let (identity, state) = data_dir.identity()?;
    let misplaced = data_dir.place_log(
        options.wal_dir.as_deref(),
        identity.disk,
        !state.is_initialized,
    )?;
    let context = StartContext {
        data_dir: &data_dir,
        options: &data_dir.bootstrap_options(options)?,
        identity: Arc::new(identity),
        inbox,
        metrics,
        runtime,
        clock,
        port: Cell::new(port),
    };
    match cluster::initialize_and_recover(&context, decision, state) {
        Ok(initialized) => {
            Ok(initialized.map(|(recovered, peers)| (data_dir, misplaced, recovered, peers)))
        }
        // Only a formatted directory can ask its peers for this refusal, which must leave no trace.
        Err(refusal @ StartError::NotFounded { .. }) if !was_formatted => {
            if let Err(error) = data_dir.unformat(names.as_deref()) {
                warn!(%error, "cannot remove the files that this start has created");
            }
            Err(refusal)
        }
        Err(error) => {
            // The next start then has space.
            data_dir.release_reserve_for(&error);
            Err(error)
        }
    }
}

/// Waits for a decision that starts the member, and returns it with the stage of the directory that
/// it is based on. Returns `None` if the member is asked to stop first.
fn decide(
    options: &Options,
    port: &mut Option<StartingPort>,
    inbox: &Inbox<Mail>,
) -> Result<Option<(Decision, Stage)>, StartError> {
    let mut inspection = Inspection::new(options.clone());
    let (throttle, mut has_yielded) = (LogThrottle::new(1, LOG_INTERVAL), false);
    loop {
        let decision = inspection.decide()?;
        let action = decision.action();
        if action == Action::Refuse {
            if let (Decision::NoticeReceived, Some(successor)) = (decision, &inspection.successor) {
                mark_replaced(&options.data_dir, successor)?;
            }
            return Err(inspection.into_error(decision));
        } else if decision == Decision::YieldToPeer {
            (*port, has_yielded) = (None, true);
        } else if has_yielded {
            // The other survivors could not see this one, so this decision does not count.
            (*port, has_yielded) = (StartingPort::open(&options.peer_listen), false);
        } else if action != Action::Wait {
            inspection.log(decision);
            return Ok(Some((decision, inspection.facts.directory.stage)));
        }
        if action == Action::Wait && throttle.allow(()) {
            inspection.log(decision);
        }
        let mut mail = Vec::new();
        inbox.receive(&mut mail, Some(Instant::now() + POLL_INTERVAL));
        if mail.iter().any(|it| matches!(it, Mail::Shutdown)) {
            return Ok(None);
        }
        inspection.facts.peers = None;
    }
}

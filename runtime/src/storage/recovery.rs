//! Verifies a data directory at startup and loads the replica's state from it.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::thread;

use quorate_core::membership::{JoinTicket, Membership};
use quorate_core::store::Store;
use quorate_core::wal::{self, LogMismatch, Recovered, Tail, Wal, WalError};
use quorate_core::{LogId, Opening};
use tracing::{info, warn};

use crate::config::Options;
use crate::error::{Damage, RESTORE, StartError};
use crate::identity::seed;
use crate::storage::directory::{DataDir, wal_error};
use crate::storage::enrollment::Enrollment;
use crate::storage::files::{Directory, make_directory};
use crate::storage::history;
use crate::storage::load::load;
use crate::storage::tables::{Compaction, Tables, verify};
use crate::storage::values::Values;

/// Everything that a member loads from its data directory.
pub(crate) struct RecoveredState {
    /// The replica's initial state.
    pub(crate) opening: Opening,
    /// The latest membership on disk, which may be uncommitted.
    pub(crate) membership: Membership,
    pub(crate) ticket: Option<JoinTicket>,
    pub(crate) log: Wal<Directory>,
    pub(crate) tables: Tables,
    pub(crate) generation: u64,
}

/// Loads and verifies the directory, and repairs what can be repaired without losing data.
///
/// # Errors
///
/// Names the corrupt or unreadable file. No live data has been changed in that case.
pub(crate) fn recover(
    data_dir: &DataDir,
    enrollment: Enrollment,
    options: &Options,
) -> Result<RecoveredState, StartError> {
    let Enrollment {
        bootstrap,
        node,
        ticket,
        ..
    } = enrollment;
    data_dir.finish_restore(&bootstrap)?;
    let generation = data_dir.generation()?;
    let directory = data_dir.tables(generation);

    // The tables take longest, so the WAL and history are read in parallel.
    let (tables, log, survey) = thread::scope(|scope| {
        let log = scope.spawn(|| Wal::recover(data_dir.wal(), options.wal));
        let survey = scope.spawn(|| history::survey(&data_dir.history()));
        let tables = open_tables(&directory);
        (
            tables,
            log.join().expect("recovery of the log does not panic"),
            survey.join().expect("reading history does not panic"),
        )
    });
    let (mut log, recovered) = log.map_err(|e| wal_error(data_dir.wal().path(), e))?;

    let (store, tables, generation) = match tables {
        Ok((store, tables)) => (store, tables, generation),
        Err(StartError::Damaged(damage)) => rebuild(data_dir, generation, &recovered, damage)?,
        Err(error) => return Err(error),
    };
    history::verify(
        &data_dir.history(),
        survey?,
        tables.values(),
        store.slices(),
    )?;
    let applied = store.applied();
    let hard_state = recovered.hard_state;
    let is_alone =
        Membership::recovered(&bootstrap, &store, &recovered.entries).is_sole_voter(node);
    let tail = reconcile_log(data_dir, is_alone, applied, recovered)?;
    let mut membership = Membership::recovered(&bootstrap, &store, &tail.entries);
    if let Some(ticket) = &ticket
        && ticket.membership.version() > membership.version()
    {
        membership.clone_from(&ticket.membership);
    }

    // Verification is complete, so files may now be modified.
    log.resume_with(&tail)
        .map_err(|error: WalError| wal_error(data_dir.wal().path(), error))?;
    data_dir.remove_other_tables(generation)?;
    history::remove_others(&mut data_dir.history(), store.slices());

    info!(
        %node,
        %applied,
        entries = tail.entries.len(),
        hash = format_args!("{:032x}", store.hash()),
        "recovered state from disk"
    );
    let opening = Opening {
        birth: bootstrap,
        node,
        hard_state,
        store,
        entries: tail.entries,
        log_start: tail.start,
        persisted: log.persisted(),
        held: tail.held,
        seed: seed(),
    };
    Ok(RecoveredState {
        opening,
        membership,
        ticket,
        log,
        tables,
        generation,
    })
}

/// Verifies the table files, opens them, and loads and checks the store.
fn open_tables(directory: &Path) -> Result<(Store, Tables), StartError> {
    verify(directory)?;
    let values =
        Values::open(directory).map_err(|error| match error.kind() == ErrorKind::InvalidData {
            true => Damage::new(directory, None, error.to_string()).into(),
            false => StartError::io("open the value files in", directory, error),
        })?;
    let tables = Tables::open_existing(directory, Compaction::Background, Arc::new(values));
    let tables = tables.map_err(|error| StartError::Tables {
        path: directory.to_owned(),
        what: error.what,
    })?;
    let store = load(&tables).map_err(|what| Damage::new(directory, None, what))?;
    Ok((store, tables))
}

/// Replaces corrupt tables with empty ones, if the WAL is intact from its first entry and can
/// therefore rebuild the whole state.
fn rebuild(
    data_dir: &DataDir,
    generation: u64,
    recovered: &Recovered,
    damage: Damage,
) -> Result<(Store, Tables, u64), StartError> {
    let is_log_complete = recovered.start == LogId::ZERO
        && recovered.damage.is_none()
        && recovered.held.is_none()
        && !recovered.entries.is_empty();
    if !is_log_complete {
        return Err(damage.into());
    }
    warn!(%damage, "tables are corrupt; rebuilding them from the complete WAL");
    // An interrupted rebuild may have left tables behind.
    data_dir.remove_other_tables(generation)?;
    let next = generation + 1;
    let directory = data_dir.tables(next);
    make_directory(&directory).map_err(|source| StartError::io("create", &directory, source))?;
    let tables = Tables::open(&directory).map_err(|error| StartError::Tables {
        path: directory,
        what: error.what,
    })?;
    data_dir.set_generation(next)?;
    data_dir.set_aside(generation)?;
    Ok((Store::new(), tables, next))
}

/// Matches the recovered WAL against a checkpoint at `applied`, and returns the part to keep.
fn reconcile_log(
    data_dir: &DataDir,
    is_alone: bool,
    applied: LogId,
    recovered: Recovered,
) -> Result<Tail, StartError> {
    if let Some(torn) = &recovered.torn {
        info!(
            file = torn.file,
            offset = torn.offset,
            "discarding an incomplete write at the end of the WAL"
        );
    }
    let damage = recovered.damage.clone();
    let tail = recovered
        .beside(applied, is_alone)
        .map_err(|mismatch| mismatch_error(data_dir, mismatch, damage.as_ref()))?;
    if let Some(damage) = damage {
        warn!(
            file = damage.file,
            offset = damage.offset,
            what = damage.what,
            "WAL corruption found: {}",
            match tail.held {
                Some(_) => "this member will not vote until the leader has repaired its log",
                None => "no data was lost",
            }
        );
    }
    Ok(tail)
}

/// The error for a WAL that does not match the checkpoint. Points at `damage` if that is the cause.
fn mismatch_error(
    data_dir: &DataDir,
    mismatch: LogMismatch,
    damage: Option<&wal::Damage>,
) -> Damage {
    let wal = data_dir.wal();
    let path = wal.path();
    match (mismatch, damage) {
        (LogMismatch::Lost { .. }, Some(damage)) => Damage {
            path: path.join(&damage.file),
            offset: Some(damage.offset),
            what: format!("{}: {mismatch}", damage.what),
            advice: RESTORE,
        },
        (LogMismatch::Lost { .. } | LogMismatch::Apart { .. }, _) => {
            Damage::new(path, None, mismatch.to_string())
        }
    }
}

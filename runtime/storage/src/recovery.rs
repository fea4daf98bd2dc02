//! Verifies a data directory at startup and loads the replica's state from it.
//!
//! Corrupt history is dropped. Corrupt tables are rebuilt if the WAL is complete, and a corrupt WAL
//! may be left for the leader to repair. Other corruption stops the start.

use std::path::Path;
use std::sync::Arc;
use std::thread;

use quorate_core::membership::Membership;
use quorate_core::store::{Store, Unreadable};
use quorate_core::wal::{self, LogMismatch, Recovered, Tail, Wal, WalError, WalLimits};
use quorate_core::{BootstrapRecord, LogId, NodeId, RecoveredState};
use tracing::{error, info, warn};

use crate::disk::Disk;
use crate::error::{Damage, StartError};
use crate::files::Directory;
use crate::history;
use crate::layout::{HISTORY, Layout, wal_error};
use crate::load::load_lossy;
use crate::rows::Compaction;
use crate::tables::Tables;
use crate::values::Values;

/// The open files of a recovered member.
#[derive(Debug)]
pub struct OpenFiles {
    /// The WAL.
    pub log: Wal<Directory>,
    /// The limits with which it was opened.
    pub log_limits: WalLimits,
    /// The last checkpoint.
    pub tables: Tables,
    /// The generation of `tables`.
    pub generation: u64,
    /// The number of history slices that recovery has dropped as corrupt.
    pub lost_slices: u64,
}

/// Loads and verifies the directory of the member `node`, and repairs what can be repaired without
/// losing live data. `seed` is for the replica's random numbers.
///
/// # Errors
///
/// Names the corrupt or unreadable file. No live data has been changed in that case.
pub fn recover(
    layout: &Layout,
    limits: WalLimits,
    bootstrap: BootstrapRecord,
    node: NodeId,
    seed: u64,
) -> Result<(RecoveredState, OpenFiles), StartError> {
    // As after a restart, a second attempt writes the WAL's last record again before it syncs.
    layout.with_reserve(|| try_recover(layout, limits, bootstrap.clone(), node, seed))
}

fn try_recover(
    layout: &Layout,
    limits: WalLimits,
    bootstrap: BootstrapRecord,
    node: NodeId,
    seed: u64,
) -> Result<(RecoveredState, OpenFiles), StartError> {
    let (generation, slices) = (layout.generation()?, layout.history());
    let tables = || open_tables(layout.disk(), &layout.tables(generation));
    let log = || Wal::salvage(layout.wal(), limits);
    let survey = || history::survey(&slices);
    let (tables, log, survey) = if layout.disk().limits().uses_threads {
        // The tables take longest, so the WAL and history are read in parallel.
        thread::scope(|scope| {
            let (log, survey) = (scope.spawn(log), scope.spawn(survey));
            (
                tables(),
                log.join().expect("recovery of the log does not panic"),
                survey.join().expect("reading history does not panic"),
            )
        })
    } else {
        (tables(), log(), survey())
    };
    let (mut log, mut recovered) = log.map_err(|e| wal_error(layout.wal().path(), e))?;

    // A value that the WAL can still restore must not be found corrupt only after the start.
    let tables = tables.and_then(|(store, tables)| {
        let verified = is_complete(&recovered).then(|| store.verify_values());
        let damage = |error: Unreadable| Damage::new(&layout.tables(generation), None, error.0);
        verified.transpose().map_err(damage)?;
        Ok((store, tables))
    });
    let (store, tables, generation) = match tables {
        Ok((store, tables)) => (store, tables, generation),
        Err(StartError::Damaged(damage)) => rebuild(layout, generation, &recovered, damage)?,
        Err(error) => return Err(error),
    };
    let survey = match survey {
        // Every slice of a deleted directory is then found to be missing.
        Err(_) if matches!(layout.has(HISTORY), Ok(false)) => {
            layout.repair(HISTORY)?;
            history::survey(&slices)?
        }
        survey => survey?,
    };
    let lost = history::verify(&slices, survey, tables.values(), store.slices())?;
    let applied = store.applied();
    let hard_state = recovered.hard_state;
    // A sole voter has no leader that could send it lost entries again.
    let is_alone =
        Membership::recovered(&bootstrap, &store, &recovered.entries).is_sole_voter(node);
    match log.doubt() {
        Some(what) if is_alone => warn!(
            %what,
            "a file of the WAL is corrupt, but no write is known to be lost; starting, because \
             there is no other voter to compare with; check the disk"
        ),
        Some(what) => {
            error!(
                %what,
                "WAL corruption found: this member will not vote until the leader has repaired \
                 its log"
            );
            log.distrust(&mut recovered, applied.index);
        }
        None => {}
    }
    let tail = reconcile_log(layout, is_alone, applied, recovered)?;

    // Verification is complete, so files may now be modified.
    let converted = log.files().disable_copy_on_write();
    converted.map_err(|error| StartError::io("sync", layout.wal().path(), error))?;
    log.resume_with(&tail)
        .map_err(|error: WalError| wal_error(layout.wal().path(), error))?;
    layout.remove_other_tables(generation)?;
    history::remove_others(&mut layout.history(), store.slices());
    for (id, problem) in &lost {
        let marked = history::mark_lost(&slices, *id, problem);
        marked.map_err(|error| StartError::io("mark a slice as lost in", slices.path(), error))?;
    }
    if store.lost_slice().is_some() {
        error!(
            through_index = %store.revision(),
            "dropped the history up to the last checkpoint, because an overwritten value in it is \
             corrupt; no key is lost; check the disk"
        );
    }

    if store.has_cold_values() {
        tables.values().suspect_rows();
    }

    info!(
        %node,
        %applied,
        entries = tail.entries.len(),
        hash = format_args!("{:032x}", store.hash()),
        "recovered state from disk"
    );
    let lost_slices = (lost.len() + usize::from(store.lost_slice().is_some())) as u64;
    let state = RecoveredState {
        birth: bootstrap,
        node,
        hard_state,
        store,
        entries: tail.entries,
        log_start: tail.start,
        persisted: log.persisted(),
        held: tail.held,
        seed,
    };
    let files = OpenFiles {
        log,
        log_limits: limits,
        tables,
        generation,
        lost_slices,
    };
    Ok((state, files))
}

fn open_tables(disk: &Disk, directory: &Path) -> Result<(Store, Tables), StartError> {
    disk.verify_rows(directory)?;
    let values = Values::open(disk, directory);
    let values = values.map_err(|it| StartError::io("open the value files in", directory, it))?;
    let tables = Tables::open_existing(directory, Compaction::Background, Arc::new(values));
    let tables = tables.map_err(|error| error.at_startup(directory))?;
    let store = load_lossy(&tables, tables.values());
    let store = store.map_err(|what| Damage::new(directory, None, what))?;
    Ok((store, tables))
}

/// Replaces corrupt tables with empty ones, if the WAL is intact from its first entry and can
/// therefore rebuild the whole state.
fn rebuild(
    layout: &Layout,
    generation: u64,
    recovered: &Recovered,
    damage: Damage,
) -> Result<(Store, Tables, u64), StartError> {
    if !is_complete(recovered) {
        return Err(damage.into());
    }
    let (path, what) = (damage.path, damage.what);
    error!(
        ?path,
        what, "tables are corrupt; rebuilding them from the complete WAL"
    );
    // An interrupted rebuild may have left tables behind.
    layout.remove_other_tables(generation)?;
    let next = generation + 1;
    let tables = layout.create_tables(next)?;
    layout.set_generation(next)?;
    layout.set_aside(generation)?;
    let mut store = Store::new();
    store.set_source(tables.source());
    Ok((store, tables, next))
}

fn is_complete(recovered: &Recovered) -> bool {
    recovered.start == LogId::ZERO
        && recovered.damage.is_none()
        && recovered.held.is_none()
        && !recovered.entries.is_empty()
}

/// Matches the recovered WAL against a checkpoint at `applied`, and returns the part to keep.
fn reconcile_log(
    layout: &Layout,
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
        .map_err(|mismatch| mismatch_error(layout, mismatch, damage.as_ref()))?;
    if let Some(damage) = damage {
        error!(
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
fn mismatch_error(layout: &Layout, mismatch: LogMismatch, damage: Option<&wal::Damage>) -> Damage {
    let wal = layout.wal();
    let path = wal.path();
    match (mismatch, damage) {
        (LogMismatch::Lost { .. }, Some(damage)) => {
            let what = format!("{}: {mismatch}", damage.what);
            Damage::new(&path.join(&damage.file), Some(damage.offset), what)
        }
        (LogMismatch::Lost { .. } | LogMismatch::Apart { .. }, _) => {
            Damage::new(path, None, mismatch.to_string())
        }
    }
}

//! `--force-new-cluster`: turns one survivor's directory into a new single-member cluster.
//!
//! The whole log is applied, because any entry in it may have been acknowledged. The new cluster
//! gets a random token and so a new ID, and refuses the old members in the handshake. Its v2 index
//! and its v3 revision move ahead, because the survivor may have missed writes that clients have
//! seen.
//!
//! The change spans the tables, the WAL and the bootstrap record. The new record is first stored
//! in a marker file, and any start that finds the marker finishes the change. A half-changed
//! directory therefore never rejoins its old cluster.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_core::raft::{Entry, Payload};
use quorate_core::store::Store;
use quorate_core::{BootstrapRecord, LogId, MemberIdentity, Write};
use quorate_storage::layout::wal_error;
use quorate_storage::{history, replaced};
use tracing::{info, warn};

use super::directory::state::bootstrap_token;
use super::directory::{DataDir, FORCE_NEW, TICKET};
use super::enrollment::Enrollment;
use super::former::Former;
use super::local_state::last_write;
use super::recovery::{RecoveredState, recover};
use crate::config::Options;
use crate::error::StartError;
use crate::identity::Identity;
use crate::origin::{Origin, forced_token};

/// How far a successor's revision may be ahead of the clock. Each time that it is forced again
/// adds about three hours' worth, and its clock may be fast.
const SUCCESSOR_LEAD: Duration = Duration::from_secs(30 * 24 * 3600);

/// Makes `me` the only member of a restored directory's cluster, whichever members the restore or
/// the flags list. The restore has already chosen the index.
pub(crate) fn force_restored(data_dir: &DataDir, me: MemberIdentity) -> Result<(), StartError> {
    let record = BootstrapRecord::new(forced_token(None), vec![me]);
    let cluster = format!("{:x}", record.cluster_id());
    data_dir.set_initialized(record)?;
    warn!(
        cluster,
        "forced a new cluster from the restored backup, with this as its only member; remove \
         --force-new-cluster before adding members"
    );
    Ok(())
}

/// Makes `me` the only member of a new cluster with this directory's data. A copy does not look
/// for other survivors afterwards.
pub(crate) fn force_new_cluster(
    data_dir: &DataDir,
    enrollment: Enrollment,
    me: MemberIdentity,
    is_copy: bool,
    options: &Options,
) -> Result<(), StartError> {
    let is_going_back = replaced::read::<Identity>(data_dir)?.is_some();
    let unseen = if is_going_back {
        // The successor has jumped ahead from its survivor's last write, which may be any time ago.
        UNIX_EPOCH..SystemTime::now() + SUCCESSOR_LEAD
    } else {
        last_write(data_dir.path())..SystemTime::now()
    };
    let bump = options.bump_revision;
    let mut state = recover(data_dir, enrollment, options)?;
    // An interrupted change finishes with its stored record.
    if !data_dir.has(FORCE_NEW)? {
        // The decision has checked both, unless it could not read the log.
        if is_empty(&state) || state.opening.held.is_some() {
            let cause = "its WAL is corrupt or empty; use another member or a backup";
            let (path, cause) = (data_dir.path(), io::Error::other(cause));
            return Err(StartError::io("force a new cluster from", path, cause));
        }
        replay(data_dir, &mut state)?;
        let opening = &state.opening;
        let origin = Origin {
            cluster: (options.replaces_cluster).unwrap_or_else(|| opening.birth.cluster_id()),
            index: opening.store.revision().0,
        };
        let record = BootstrapRecord::new(forced_token(Some(origin)), vec![me]);
        data_dir.store(FORCE_NEW, &record)?;
    }
    let record: BootstrapRecord = data_dir.load(FORCE_NEW)?;
    let cluster = format!("{:x}", record.cluster_id());
    // Before the checkpoint, which forgets the old members.
    if !is_copy && Former::load(data_dir, &record).is_none() {
        let old = &state.opening.birth;
        Former::new(data_dir, old, &state.membership, &record, options).store(data_dir)?;
    }
    replay(data_dir, &mut state)?;
    advance(&mut state.opening.store, unseen, bump);
    state.opening.store.detach_from_cluster();
    let applied = checkpoint(data_dir, state)?;
    data_dir.set_initialized(record)?;
    // The ticket with which this member joined the old cluster, if any, is obsolete.
    data_dir.remove_file(TICKET)?;
    replaced::clear::<Identity>(data_dir)?;
    data_dir.remove_file(FORCE_NEW)?;
    warn!(
        cluster,
        %applied,
        "forced a new cluster with this as its only member; remove --force-new-cluster before \
         adding members, and wipe the old members before adding them again. Give them \
         --initial-cluster-state existing first, or a restart could form an empty cluster"
    );
    Ok(())
}

/// Moves the revision of a cluster's only member ahead, since the directory may be an older copy.
pub(crate) fn force_alone(
    data_dir: &DataDir,
    enrollment: Enrollment,
    options: &Options,
) -> Result<(), StartError> {
    let last_write = last_write(data_dir.path());
    let state = recover(data_dir, enrollment.clone(), options)?;
    if is_empty(&state) {
        return Ok(());
    }
    interrupt_log(data_dir, state)?;
    let mut state = recover(data_dir, enrollment, options)?;
    replay(data_dir, &mut state)?;
    advance(
        &mut state.opening.store,
        last_write..SystemTime::now(),
        options.bump_revision,
    );
    checkpoint(data_dir, state).map(drop)
}

fn is_empty(state: &RecoveredState) -> bool {
    state.opening.store.applied() == LogId::ZERO && state.opening.entries.is_empty()
}

/// If the cluster of this data directory was forced from a survivor: the ID of the cluster that it
/// has replaced, in hexadecimal, and the v2 index up to which it has that cluster's writes.
#[must_use]
pub fn forced_from(data_dir: &Path) -> Option<(String, u64)> {
    let Origin { cluster, index } = Origin::of_token(&bootstrap_token(data_dir)?)?;
    Some((format!("{cluster:x}"), index))
}

/// Leaves a gap in the log for continuous backups: appends an empty entry, checkpoints it, and
/// drops the log that holds it.
///
/// A lone member keeps its cluster ID, and its revision is about to change outside the log. A
/// continuous backup that followed the log across that change could not be replayed. The backup
/// cannot fetch the dropped entry from anywhere, so it takes a full backup instead of following the
/// log.
fn interrupt_log(data_dir: &DataDir, mut state: RecoveredState) -> Result<(), StartError> {
    replay(data_dir, &mut state)?;
    let opening = &mut state.opening;
    // Append the entry to the WAL first. After a crash, recovery would refuse a lone member's
    // checkpoint that is ahead of its WAL.
    let appended = state.files.log.append(&Write {
        seq: state.files.log.persisted().next(),
        hard_state: opening.hard_state,
        entries: skip_log_entries(&mut opening.store).into(),
        install: None,
    });
    appended.map_err(|error| wal_error(data_dir.wal().path(), error))?;
    checkpoint(data_dir, state).map(drop)
}

/// Applies and returns one empty entry, which a lone member uses to leave a gap in its log for
/// continuous backups when it forces a new cluster.
pub fn skip_log_entries(store: &mut Store) -> Vec<Entry> {
    let mut id = store.applied();
    id.index = id.index.next();
    let entries = vec![Entry {
        id,
        stamp: store.clock(),
        payload: Payload::Empty,
    }];
    store
        .replay_log(&entries)
        .expect("an empty entry reads no value");
    entries
}

/// Applies the whole log.
fn replay(data_dir: &DataDir, state: &mut RecoveredState) -> Result<(), StartError> {
    let replayed = state.opening.store.replay_log(&state.opening.entries);
    replayed.map_err(|error| StartError::Tables {
        path: data_dir.tables(state.files.generation),
        what: error.to_string(),
    })
}

/// Moves the index and the revision past any writes that this member may have missed. Repeating
/// this after a crash only moves them further. `bump` is how far to move them; without it, that is
/// estimated from the time in which they can have happened.
fn advance(store: &mut Store, unseen: Range<SystemTime>, bump: Option<u64>) {
    let unix = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let from = store.revision();
    let had_32_bits = fits_32_bits(store);
    match bump {
        Some(bump) => store.advance_restored(from.0.saturating_add(bump)),
        None => store.skip_lost_writes(unix(unseen.start), unix(unseen.end)),
    }
    info!(
        %from,
        index = %store.revision(),
        revision = store.v3_revision(),
        "moved the index and the revision ahead; clients that resume a watch must read again"
    );
    if had_32_bits && !fits_32_bits(store) {
        warn!(
            "the revision now needs more than 32 bits; if a client cannot handle that, force a \
             copy of the directory from before this start, with --bump-revision N, where N \
             exceeds the number of lost writes. Do that only while no client has used this cluster"
        );
    }
}

fn fits_32_bits(store: &Store) -> bool {
    i32::try_from(store.revision().0).is_ok() && i32::try_from(store.v3_revision()).is_ok()
}

fn checkpoint(data_dir: &DataDir, mut state: RecoveredState) -> Result<LogId, StartError> {
    let changes = state.opening.store.take_changes();
    let slices = data_dir.history();
    let tables = &state.files.tables;
    let mut writer = tables.writer_for(state.opening.store.cluster_format());
    for closed in &changes.closed {
        let written = history::write(&slices, closed, writer.as_mut());
        written.map_err(|error| wal_error(slices.path(), error))?;
    }
    let ingested = tables.ingest(writer, changes.split());
    ingested.map_err(|error| StartError::Tables {
        path: data_dir.tables(state.files.generation),
        what: error.what,
    })?;
    let reset = state.files.log.reset(changes.applied);
    reset.map_err(|error| wal_error(data_dir.wal().path(), error))?;
    Ok(changes.applied)
}

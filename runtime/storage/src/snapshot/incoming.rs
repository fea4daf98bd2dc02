//! Receives snapshots from peers, and installs them in the data directory. Core's [`Receiver`]
//! decides what to accept.
//!
//! A transfer goes through `on_header`, `on_frame` and `build`, `on_built`, and then `install` or
//! `discard`. Slices that this member already has are reused instead of being sent. Reusing a
//! packed one means copying its values to the new generation of tables.

use std::any::Any;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, TryLockError};

use quorate_core::snapshot::{
    Part, Receiver, SnapshotFrame, SnapshotHeader, SnapshotReply, TransferLimits,
};
use quorate_core::store::{SliceId, SliceInfo, Store};
use quorate_core::wal::slice;
use quorate_core::{Index, Instant, LogId};
use tracing::info;

use super::build::{BuildError, Builder, VerifiedSnapshot, keep_local};
use super::source::Summary;
use crate::disk::unless_missing;
use crate::error::StartError;
use crate::history::{self, SliceFiles, index};
use crate::layout::Layout;
use crate::sync::lock;
use crate::tables::Tables;

/// The receiving side of snapshot transfers.
pub struct Incoming {
    layout: Layout,
    local: Arc<SliceFiles>,
    /// Held by a builder until it has finished cleaning up, because the next snapshot uses the same
    /// directories.
    building: Mutex<()>,
    /// Never held during disk I/O, because async tasks lock it.
    state: Mutex<State>,
}

struct State {
    generation: u64,
    receiver: Receiver,
    interrupted: Option<Suspended>,
    /// The verified snapshot, unless its files are being moved or removed.
    verified: Option<Verified>,
    /// The first slice written by a checkpoint that is unfinished or has failed. From this slice
    /// on, values may be missing from the value files, so a snapshot must not reuse packed slices.
    unlisted: Option<SliceId>,
}

/// The caller's handle to the builder of an interrupted snapshot. Dropping it must end the iterator
/// of parts that the builder reads, so that the builder fails and removes what it wrote.
pub type Suspended = Box<dyn Any + Send>;

/// What the caller does with a stream after it has replied to its header.
#[derive(Debug)]
pub enum Next {
    /// The stream ends.
    End,
    /// Its frames are parts of this new snapshot, for [`Incoming::build`].
    Build(SnapshotHeader),
    /// Its frames continue an interrupted snapshot; `None` if the member is stopping.
    Resume(Option<Suspended>),
}

struct Verified {
    summary: Summary,
    tables: Tables,
    slices: Vec<String>,
    packed_slices: Vec<Arc<SliceInfo>>,
}

/// The tables of a newly installed snapshot.
#[derive(Debug)]
pub struct Installed {
    /// The open tables.
    pub tables: Tables,
    pub(crate) directory: PathBuf,
    /// Their checkpoint.
    pub summary: Summary,
    pub(crate) superseded: PathBuf,
}

impl Incoming {
    /// `generation` is that of the tables in use, and `local` is this member's history.
    #[must_use]
    pub const fn new(
        layout: Layout,
        generation: u64,
        local: Arc<SliceFiles>,
        limits: &TransferLimits,
    ) -> Self {
        Self {
            layout,
            local,
            building: Mutex::new(()),
            state: Mutex::new(State {
                generation,
                receiver: Receiver::new(limits),
                interrupted: None,
                verified: None,
                unlisted: None,
            }),
        }
    }

    /// Reports the first slice that a checkpoint writes, and `None` once the checkpoint is durable.
    pub(crate) fn set_unlisted(&self, first: Option<SliceId>) {
        lock(&self.state).unlisted = first;
    }

    pub(crate) fn on_values_lost(&self) {
        lock(&self.state).receiver.on_values_lost();
    }

    /// Handles the header of a new stream. Blocks.
    pub fn on_header(&self, header: SnapshotHeader) -> (SnapshotReply, Next) {
        let history = &self.local.directory;
        let volume = self.layout.disk().volume(history.path());
        let mut available = volume.map_or(u64::MAX, |volume| volume.available);
        // The length of each slice that this member has and can reuse, chosen from the newest on.
        let mut local = vec![None; header.slices.len()];
        for (length, file) in local.iter_mut().zip(&header.slices).rev() {
            let Ok(Some(slice)) = history::open(history, file.id) else {
                continue;
            };
            if slice.is_packed
                && lock(&self.state)
                    .unlisted
                    .is_some_and(|first| file.id >= first)
            {
                continue;
            }
            // Reusing a packed slice copies its values. Slices may use only half of the free space,
            // since the rest is for the tables, so a copy of 1 GB takes 2 GB of `available`.
            let needed = match slice.is_packed {
                true => slice.unpacked_bytes.saturating_mul(2),
                false => 0,
            };
            if let Some(rest) = available.checked_sub(needed) {
                (available, *length) = (rest, Some(slice.unpacked_bytes));
            }
        }
        let mut state = lock(&self.state);
        let available = volume.map(|_| available);
        let offer = state.receiver.on_header(header, &local, available);
        if !matches!(offer.reply, SnapshotReply::From { .. }) {
            return (offer.reply, Next::End);
        }
        // The snapshot is accepted. If it is a new one, this drops any interrupted builder.
        let interrupted = state.interrupted.take();
        let next = offer.build.map_or(Next::Resume(interrupted), Next::Build);
        (offer.reply, next)
    }

    /// See [`Receiver::on_frame`].
    pub fn on_frame(&self, frame: SnapshotFrame) -> Result<Part, &'static str> {
        lock(&self.state).receiver.on_frame(frame)
    }

    /// See [`Receiver::on_aborted`].
    pub fn on_aborted(&self) {
        lock(&self.state).receiver.on_aborted();
    }

    /// Keeps the builder of a snapshot whose stream has broken. Returns when to call
    /// [`on_deadline`](Self::on_deadline).
    pub fn on_interrupted(&self, now: Instant, builder: Suspended) -> Instant {
        let mut state = lock(&self.state);
        state.receiver.on_interrupted(now);
        state.interrupted = Some(builder);
        state.receiver.deadline().unwrap_or(now)
    }

    /// Drops an interrupted snapshot whose time is up.
    pub fn on_deadline(&self, now: Instant) {
        let mut state = lock(&self.state);
        if state.receiver.on_deadline(now) {
            info!("discarding an interrupted snapshot");
            state.interrupted = None;
        }
    }

    /// Drops an interrupted snapshot, because the member stops.
    pub fn end(&self) {
        lock(&self.state).interrupted = None;
    }

    /// Writes and verifies the snapshot `header` as its parts arrive, and passes the result to
    /// `finish`. If that returns `false`, because the snapshot was dropped meanwhile, the files are
    /// removed. Blocks.
    ///
    /// `parts` is called once no other builder runs. If it returns `None`, no file is touched: the
    /// builder of a later snapshot may have run first, and its files must stay.
    pub fn build<P: Iterator<Item = Part>>(
        &self,
        header: &SnapshotHeader,
        parts: impl FnOnce() -> Option<P>,
        finish: impl FnOnce(Result<VerifiedSnapshot, BuildError>) -> bool,
    ) {
        let _guard = lock(&self.building);
        let Some(mut parts) = parts() else {
            return;
        };
        let builder = self.builder();
        let built = builder.build(header, &mut parts, &self.local);
        drop(parts);
        if !finish(built) {
            builder.clear();
        }
    }

    /// Takes the builder's result. Returns the last reply, and the store for the replica or why
    /// there is none.
    pub fn on_built(
        &self,
        built: Result<VerifiedSnapshot, BuildError>,
    ) -> (SnapshotReply, Result<Box<Store>, String>) {
        let mut state = lock(&self.state);
        match built {
            Ok(built) => {
                state.verified = Some(Verified {
                    summary: Summary::from(&*built.store),
                    tables: built.tables,
                    slices: built.slices,
                    packed_slices: built.packed_slices,
                });
                let reply = state.receiver.on_verified(Ok(built.store.applied()));
                (reply, Ok(built.store))
            }
            Err(error) => (
                state.receiver.on_verified(Err(error.refusal)),
                Err(error.what),
            ),
        }
    }

    /// Takes the verified snapshot as of `last`. The receiver refuses other snapshots until this
    /// one is reported as installed or discarded.
    fn take_verified(&self, last: LogId) -> Option<Verified> {
        let mut state = lock(&self.state);
        let is_ready = state.receiver.ready() == Some(last);
        state.verified.take_if(|_| is_ready)
    }

    /// Installs the snapshot on disk: moves its slices into place, then atomically switches to its
    /// tables. Blocks, and can be retried.
    ///
    /// # Errors
    ///
    /// A disk operation failed.
    ///
    /// # Panics
    ///
    /// That snapshot has not been received. Core installs only snapshots that it was given.
    pub fn install(&self, last: LogId) -> Result<Installed, StartError> {
        let Some(mut snapshot) = self.take_verified(last) else {
            panic!("{last} never arrived");
        };
        self.prefer_local_slices(&mut snapshot);
        let (builder, previous_generation) = (self.builder(), lock(&self.state).generation);
        let generation = previous_generation + 1;
        let switched = self.switch(&builder, &snapshot.slices, generation);
        if switched.is_ok() {
            // Remove the old slices now, since an idle member writes no checkpoint that would. This
            // is safe because no checkpoint runs during an installation.
            history::remove_others(&mut self.layout.history(), snapshot.summary.slices());
        }
        let mut state = lock(&self.state);
        if let Err(error) = switched {
            state.verified = Some(snapshot);
            return Err(error);
        }
        (state.generation, state.unlisted) = (generation, None);
        state.receiver.on_installed();
        Ok(Installed {
            tables: snapshot.tables,
            directory: builder.tables,
            summary: snapshot.summary,
            superseded: self.layout.tables(previous_generation),
        })
    }

    /// Leaves out each received slice that this member has too. It would replace the local one
    /// before the tables are switched, but needs values that only the new tables have, so a crash
    /// in between would lose it. Checkpoints write slices until the installation begins.
    fn prefer_local_slices(&self, snapshot: &mut Verified) {
        for info in std::mem::take(&mut snapshot.packed_slices) {
            if keep_local(&self.local, &info, &snapshot.tables) {
                let names = [slice::file_name(info.id), index::file_name(info.id)];
                snapshot.slices.retain(|name| !names.contains(name));
            }
        }
    }

    fn switch(&self, builder: &Builder<'_>, slices: &[String], to: u64) -> Result<(), StartError> {
        let (incoming, history) = (builder.incoming.path(), self.local.directory.path());
        let moved = self.move_slices(incoming, slices);
        moved.map_err(|error| StartError::io("move slices to", history, error))?;
        self.layout.set_generation(to)?;
        let unmarked = self.remove_markers(slices);
        unmarked.map_err(|error| StartError::io("remove markers in", history, error))?;
        // Any leftovers are removed before the next snapshot, or at the next start.
        let _ = self.layout.disk().remove_directory(incoming);
        Ok(())
    }

    /// Moves the received slices into the history directory. A retry skips those already moved.
    fn move_slices(&self, from: &Path, slices: &[String]) -> io::Result<()> {
        let (disk, history) = (self.layout.disk(), &self.local.directory);
        for name in slices {
            let target = history.path().join(name);
            match disk.rename(&from.join(name), &target) {
                // An earlier attempt must have moved it, so fail unless the target exists.
                Err(error) if error.kind() == ErrorKind::NotFound => drop(disk.metadata(&target)?),
                moved => moved?,
            }
        }
        disk.sync_directory(history.path())
    }

    /// Removes the markers of lost slices that `slices` have replaced. The new tables must be the
    /// current ones, because only they have the values of those slices.
    fn remove_markers(&self, slices: &[String]) -> io::Result<()> {
        let (disk, history) = (self.layout.disk(), &self.local.directory);
        for name in slices {
            if slice::id_of(name).is_some_and(|id| !history::is_evicted(history, id)) {
                let marker = history.path().join(history::lost_marker(name));
                unless_missing(disk.remove_file(&marker))?;
            }
        }
        disk.sync_directory(history.path())
    }

    /// Removes the received snapshot at `last`, which core does not need. Blocks.
    pub fn discard(&self, last: LogId) {
        let Some(snapshot) = self.take_verified(last) else {
            return;
        };
        info!(%last, "discarding an unneeded snapshot");
        // Close the snapshot's tables before their files are removed.
        drop(snapshot);
        self.builder().clear();
        lock(&self.state).receiver.on_discarded();
    }

    /// Prepares for the purge at `index`: refuses older snapshots, and drops an interrupted one.
    /// Then runs `clean`, provided that no snapshot has files in use and `tables` are the current
    /// ones. Otherwise returns `None`, and the caller retries.
    pub(crate) fn purge<T>(
        &self,
        index: Index,
        tables: &Path,
        clean: impl FnOnce(&Layout) -> T,
    ) -> Option<T> {
        // `None` if a builder is running, whose files `clean` must not delete.
        let guard = match self.building.try_lock() {
            Ok(guard) => Some(guard),
            Err(TryLockError::Poisoned(guard)) => Some(guard.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        };
        let mut state = lock(&self.state);
        if !state.receiver.on_purge(index) {
            return None;
        }
        state.interrupted = None;
        let is_current = self.layout.tables(state.generation) == tables;
        drop(state);
        (guard.is_some() && is_current).then(|| clean(&self.layout))
    }

    /// `tables` and `summary` are those that the checkpoint worker uses.
    pub(crate) fn check_invariants(&self, tables: &Path, summary: &Summary) {
        let state = lock(&self.state);
        assert_eq!(
            state.verified.as_ref().map(|it| it.summary.last()),
            state.receiver.ready(),
            "the receiver waits for another snapshot than the verified one"
        );
        assert!(
            state.interrupted.is_none() || state.receiver.deadline().is_some(),
            "an interrupted snapshot would never be dropped"
        );
        // The worker learns of an installed snapshot with its next mail.
        let mut generations = (0..=state.generation).rev();
        assert!(
            generations.any(|it| self.layout.tables(it) == tables),
            "checkpoints go to tables that are not installed"
        );
        let listed = summary.slices().last().map(|slice| slice.id);
        assert!(
            state.unlisted.is_none() || listed < state.unlisted,
            "a listed slice counts as unlisted"
        );
    }

    fn builder(&self) -> Builder<'_> {
        Builder::new(&self.layout, lock(&self.state).generation + 1)
    }
}

impl fmt::Debug for Incoming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Incoming({})", lock(&self.state).generation)
    }
}

//! Receives snapshots from peers, and installs them in the data directory.
//!
//! Core's [`Receiver`] decides what to accept. A builder thread writes the snapshot's history files
//! (*slices*) and a new *generation* (numbered directory) of tables.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::thread;

use quorate_core::replica::Input;
use quorate_core::snapshot::{
    Part, Receiver, SnapshotFrame, SnapshotHeader, SnapshotRefusal, SnapshotReply, TransferLimits,
};
use quorate_core::wal::slice;
use quorate_core::{Index, LogId};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot};
use tokio::task;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::build::{BuildError, BuildPaths, VerifiedSnapshot};
use super::frames::{FrameError, read_frame, write_reply};
use crate::error::StartError;
use crate::mailbox::Mail;
use crate::mailbox::inbox::Inbox;
use crate::storage::directory::Layout;
use crate::storage::files::sync_directory;
use crate::storage::snapshot_source::Summary;
use crate::storage::tables::Tables;
use crate::util::clock::Clock;

/// The most parts queued for the builder thread.
const PARTS_AHEAD: usize = 4;

/// The receiving side of snapshot transfers.
pub(crate) struct Incoming {
    layout: Layout,
    inbox: Arc<Inbox<Mail>>,
    limits: TransferLimits,
    clock: Clock,
    /// Held by a builder thread until it has finished cleaning up, because the next snapshot uses
    /// the same directories.
    building: Arc<Mutex<()>>,
    /// Never held during disk I/O, because async tasks lock it.
    state: Mutex<State>,
}

struct State {
    /// The generation of tables in use.
    generation: u64,
    receiver: Receiver,
    /// The builder of an interrupted snapshot. Dropping it makes its thread remove what it wrote.
    interrupted: Option<BuildJob>,
    /// The verified snapshot, unless its files are being moved or removed.
    verified: Option<Verified>,
}

/// A snapshot that is being built.
struct BuildJob {
    last: LogId,
    parts: mpsc::Sender<Part>,
    built: oneshot::Receiver<Result<VerifiedSnapshot, BuildError>>,
}

struct Verified {
    summary: Summary,
    tables: Tables,
    slices: Vec<String>,
}

/// The tables of a newly installed snapshot.
#[derive(Debug)]
pub(crate) struct Installed {
    pub(crate) tables: Tables,
    pub(crate) directory: PathBuf,
    pub(crate) summary: Summary,
    /// The directory of the previous tables, which can be removed.
    pub(crate) superseded: PathBuf,
}

/// Why a stream ended before its last frame.
enum StreamError {
    Interrupted(String),
    Refused(SnapshotRefusal, String),
}

impl StreamError {
    fn invalid(description: impl ToString) -> Self {
        Self::Refused(SnapshotRefusal::Damaged, description.to_string())
    }
}

/// A reply to the sender, and its cause if it is a refusal.
type Response = (SnapshotReply, String);

impl Incoming {
    /// `generation` is that of the tables in use.
    pub(crate) fn new(layout: Layout, generation: u64, inbox: Arc<Inbox<Mail>>) -> Self {
        let limits = TransferLimits::default();
        Self {
            layout,
            inbox,
            limits,
            clock: Clock::start(),
            building: Arc::default(),
            state: Mutex::new(State {
                generation,
                receiver: Receiver::new(&limits),
                interrupted: None,
                verified: None,
            }),
        }
    }

    /// Declines the oldest slices beyond `bytes`.
    pub(crate) fn with_history_limit(mut self, bytes: Option<u64>) -> Self {
        self.limits.history_bytes_max = bytes.unwrap_or(u64::MAX);
        self.lock().receiver = Receiver::new(&self.limits);
        self
    }

    /// Handles one snapshot stream, including the final reply.
    pub(crate) async fn serve(
        self: Arc<Self>,
        peer: String,
        mut read: impl AsyncRead + Unpin,
        mut write: impl AsyncWrite + Unpin,
    ) {
        let (reply, what) = match self.respond(&mut read, &mut write).await {
            Ok(response) => response,
            Err(StreamError::Refused(reason, what)) => (SnapshotReply::Refused(reason), what),
            Err(StreamError::Interrupted(what)) => {
                info!(peer, what, "incoming snapshot interrupted");
                return;
            }
        };
        match reply {
            SnapshotReply::Refused(SnapshotRefusal::Busy) => debug!(peer, "snapshot deferred"),
            SnapshotReply::Refused(reason) => warn!(peer, ?reason, what, "refused a snapshot"),
            SnapshotReply::From { .. } | SnapshotReply::Received => {}
        }
        let _ = write_reply(&mut write, &reply).await;
    }

    /// Returns the last reply of a stream.
    async fn respond(
        self: &Arc<Self>,
        read: &mut (impl AsyncRead + Unpin),
        write: &mut (impl AsyncWrite + Unpin),
    ) -> Result<Response, StreamError> {
        let SnapshotFrame::Header(header) = self.next_frame(read).await? else {
            return Err(StreamError::invalid("snapshot header is missing"));
        };
        let (reply, job) = self.handle_header(header).await?;
        let Some(job) = job else {
            return Ok((reply, "snapshot header is invalid".to_owned()));
        };
        let result = match write_reply(write, &reply).await {
            Ok(()) => self.receive(&job.parts, read).await,
            Err(error) => Err(StreamError::Interrupted(error.to_string())),
        };
        match result {
            Ok(()) => Ok(self.complete(job).await),
            Err(error @ StreamError::Interrupted(_)) => {
                self.suspend(job);
                Err(error)
            }
            Err(StreamError::Refused(reason, description)) => {
                // The builder ends with its channel, and knows why a write failed.
                drop(job.parts);
                let description = match job.built.await {
                    Ok(Err(error)) if reason == SnapshotRefusal::Disk => error.what,
                    Ok(Ok(_) | Err(_)) | Err(_) => description,
                };
                self.lock().receiver.on_aborted();
                Err(StreamError::Refused(reason, description))
            }
        }
    }

    /// Gives the receiver a header. Returns its reply, and the builder if frames are to follow.
    async fn handle_header(
        &self,
        header: SnapshotHeader,
    ) -> Result<(SnapshotReply, Option<BuildJob>), StreamError> {
        let (history, space) = (self.layout.history().path().to_owned(), self.layout.space());
        let survey = task::spawn_blocking(move || {
            let length = |id| Some(fs::metadata(history.join(slice::file_name(id))).ok()?.len());
            let local: Vec<_> = header.slices.iter().map(|file| length(file.id)).collect();
            let available = space.volume(&history).map(|volume| volume.available);
            (header, local, available)
        });
        let stopping = |_| StreamError::Interrupted("member is stopping".to_owned());
        let (header, local, available) = survey.await.map_err(stopping)?;
        let mut state = self.lock();
        let offer = state.receiver.on_header(header, &local, available);
        if !matches!(offer.reply, SnapshotReply::From { .. }) {
            return Ok((offer.reply, None));
        }
        let interrupted = state.interrupted.take();
        let job = match offer.build {
            Some(header) => self.spawn_builder(state.generation + 1, header),
            None => interrupted.ok_or_else(|| io::Error::other("member is stopping")),
        };
        job.map(|job| (offer.reply, Some(job))).map_err(|error| {
            state.receiver.on_aborted();
            StreamError::Refused(SnapshotRefusal::Busy, error.to_string())
        })
    }

    fn spawn_builder(&self, generation: u64, header: SnapshotHeader) -> io::Result<BuildJob> {
        let (paths, last) = (self.paths(generation), header.last);
        info!(%last, slices = header.slices.len(), "receiving snapshot");
        let (parts, receiver) = mpsc::channel(PARTS_AHEAD);
        let (done, built) = oneshot::channel();
        let building = Arc::clone(&self.building);
        // At normal priority: on a busy machine, a slower builder would never catch up.
        let builder = thread::Builder::new().name("quorate-build".to_owned());
        builder.spawn(move || {
            let _guard = building.lock().unwrap_or_else(PoisonError::into_inner);
            // A later builder may have run first, and its files must stay.
            if done.is_closed() {
                return;
            }
            // If the job was dropped meanwhile, nothing else would remove the files.
            if let Err(Ok(_)) = done.send(paths.build(&header, receiver)) {
                paths.clear();
            }
        })?;
        Ok(BuildJob { last, parts, built })
    }

    /// Passes the frames of a stream to the builder, through the last one.
    async fn receive(
        &self,
        parts: &mpsc::Sender<Part>,
        read: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), StreamError> {
        loop {
            let frame = self.next_frame(read).await?;
            let part = self.lock().receiver.on_frame(frame);
            let part = part.map_err(StreamError::invalid)?;
            let is_end = part == Part::End;
            if parts.send(part).await.is_err() {
                let description = "cannot write snapshot".to_owned();
                return Err(StreamError::Refused(SnapshotRefusal::Disk, description));
            }
            if is_end {
                return Ok(());
            }
        }
    }

    async fn next_frame(
        &self,
        read: &mut (impl AsyncRead + Unpin),
    ) -> Result<SnapshotFrame, StreamError> {
        match timeout(self.limits.read_timeout, read_frame(read)).await {
            Ok(Ok(frame)) => Ok(frame),
            Ok(Err(error @ FrameError::Broken(_))) => {
                Err(StreamError::Interrupted(error.to_string()))
            }
            Ok(Err(error @ FrameError::Damaged(_))) => Err(StreamError::invalid(error)),
            Err(_) => Err(StreamError::Interrupted("read timed out".to_owned())),
        }
    }

    /// Keeps an interrupted snapshot until the receiver's deadline.
    fn suspend(self: &Arc<Self>, job: BuildJob) {
        let (mut state, now) = (self.lock(), self.clock.now());
        state.receiver.on_interrupted(now);
        state.interrupted = Some(job);
        let wait = state.receiver.deadline().unwrap_or(now).since(now);
        let incoming = Arc::clone(self);
        task::spawn(async move {
            tokio::time::sleep(wait).await;
            let mut state = incoming.lock();
            if state.receiver.on_deadline(incoming.clock.now()) {
                info!("discarding an interrupted snapshot");
                state.interrupted = None;
            }
        });
    }

    /// Waits for the builder to verify the snapshot, and gives its store to the replica.
    async fn complete(&self, job: BuildJob) -> Response {
        let built = job.built.await.unwrap_or_else(|_| {
            Err(BuildError {
                refusal: SnapshotRefusal::Disk,
                what: "the snapshot builder thread exited".to_owned(),
            })
        });
        let mut state = self.lock();
        let built = match built {
            Ok(built) => built,
            Err(error) => return (state.receiver.on_verified(Err(error.refusal)), error.what),
        };
        state.verified = Some(Verified {
            summary: Summary::from(&*built.store),
            tables: built.tables,
            slices: built.slices,
        });
        let reply = state.receiver.on_verified(Ok(job.last));
        drop(state);
        let input = Input::SnapshotReceived { store: built.store };
        let _ = self.inbox.send(Mail::Input(input));
        (reply, String::new())
    }

    /// Takes the verified snapshot as of `last`, and the generation of the tables in use. The
    /// receiver refuses other snapshots until this one is reported as installed or discarded.
    fn take_verified(&self, last: LogId) -> Option<(Verified, u64)> {
        let mut state = self.lock();
        let is_ready = state.receiver.ready() == Some(last);
        Some((state.verified.take_if(|_| is_ready)?, state.generation))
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
    pub(crate) fn install(&self, last: LogId) -> Result<Installed, StartError> {
        let Some((snapshot, previous_generation)) = self.take_verified(last) else {
            panic!("{last} never arrived");
        };
        let generation = previous_generation + 1;
        let paths = self.paths(generation);
        let switched = self.switch(&paths, &snapshot.slices, generation);
        let mut state = self.lock();
        if let Err(error) = switched {
            state.verified = Some(snapshot);
            return Err(error);
        }
        state.generation = generation;
        state.receiver.on_installed();
        Ok(Installed {
            tables: snapshot.tables,
            directory: paths.tables,
            summary: snapshot.summary,
            superseded: self.layout.tables(previous_generation),
        })
    }

    fn switch(&self, paths: &BuildPaths, slices: &[String], to: u64) -> Result<(), StartError> {
        let moved = move_slices(paths, slices);
        moved.map_err(|error| StartError::io("move slices to", &paths.history, error))?;
        self.layout.set_generation(to)?;
        // Any leftovers are removed before the next snapshot, or at the next start.
        let _ = fs::remove_dir_all(&paths.incoming);
        Ok(())
    }

    /// Removes the received snapshot at `last`, which core does not need. Blocks.
    pub(crate) fn discard(&self, last: LogId) {
        let Some((snapshot, generation)) = self.take_verified(last) else {
            return;
        };
        info!(%last, "discarding an unneeded snapshot");
        // Closes its tables.
        drop(snapshot);
        self.paths(generation + 1).clear();
        self.lock().receiver.on_discarded();
    }

    /// Prepares for the purge (erasure of history) at `index`: refuses older snapshots, and drops
    /// an interrupted one. Then runs `clean`, provided that no snapshot has files in use and
    /// `tables` are the current ones. Otherwise returns `None`, and the caller retries.
    pub(crate) fn purge<T>(
        &self,
        index: Index,
        tables: &Path,
        clean: impl FnOnce(&Layout) -> T,
    ) -> Option<T> {
        let guard = match self.building.try_lock() {
            Ok(guard) => Some(guard),
            Err(TryLockError::Poisoned(guard)) => Some(guard.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        };
        let mut state = self.lock();
        if !state.receiver.on_purge(index) {
            return None;
        }
        state.interrupted = None;
        let is_current = self.layout.tables(state.generation) == tables;
        drop(state);
        (guard.is_some() && is_current).then(|| clean(&self.layout))
    }

    /// Drops an interrupted snapshot, because the member stops.
    pub(super) fn end(&self) {
        self.lock().interrupted = None;
    }

    fn paths(&self, generation: u64) -> BuildPaths {
        BuildPaths {
            tables: self.layout.tables(generation),
            incoming: self.layout.incoming(),
            history: self.layout.history().path().to_owned(),
            space: self.layout.space(),
            layout: self.layout.clone(),
        }
    }

    /// Ignores poisoning: no operation under this lock can leave the state half updated.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Incoming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Incoming({})", self.lock().generation)
    }
}

/// Moves the received slices into the history directory. A retry skips those already moved.
fn move_slices(paths: &BuildPaths, slices: &[String]) -> io::Result<()> {
    for name in slices {
        let moved = fs::rename(paths.incoming.join(name), paths.history.join(name));
        match moved {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                fs::metadata(paths.history.join(name))?;
            }
            moved => moved?,
        }
    }
    sync_directory(&paths.history)
}

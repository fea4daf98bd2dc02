//! Receives snapshots from peers: carries the frames of a stream to a builder thread.
//!
//! The builder writes and verifies the snapshot's files. If the stream breaks, the builder is kept
//! for a while, so that the sender can resume on a new stream. [`Incoming`] makes the decisions.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use quorate_core::replica::Input;
use quorate_core::snapshot::{Part, SnapshotFrame, SnapshotHeader, SnapshotRefusal, SnapshotReply};
use quorate_storage::snapshot::{BuildError, Incoming, Next, VerifiedSnapshot};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot};
use tokio::task;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use super::NICE_STEPS;
use super::frames::{FrameError, read_frame, write_reply};
use crate::mailbox::Mail;
use crate::mailbox::inbox::Inbox;
use crate::util::background;
use crate::util::clock::Clock;

const PARTS_AHEAD: usize = 4;

pub(crate) struct Receiver {
    pub(super) incoming: Arc<Incoming>,
    inbox: Arc<Inbox<Mail>>,
    read_timeout: Duration,
    clock: Clock,
}

/// A snapshot that is being built. Dropping this makes its thread remove what it wrote.
struct BuildJob {
    parts: mpsc::Sender<Part>,
    built: oneshot::Receiver<Result<VerifiedSnapshot, BuildError>>,
}

enum StreamError {
    Interrupted(String),
    Refused(SnapshotRefusal, String),
}

impl StreamError {
    fn invalid(description: impl ToString) -> Self {
        Self::Refused(SnapshotRefusal::Damaged, description.to_string())
    }
}

type Response = (SnapshotReply, String);

impl Receiver {
    pub(crate) fn new(
        incoming: Arc<Incoming>,
        inbox: Arc<Inbox<Mail>>,
        read_timeout: Duration,
    ) -> Self {
        Self {
            incoming,
            inbox,
            read_timeout,
            clock: Clock::start(),
        }
    }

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
        let Some(header) = self.next_frame(read).await?.into_header() else {
            return Err(StreamError::invalid("snapshot header is missing"));
        };
        let (reply, job) = self.handle_header(header).await?;
        let Some(job) = job else {
            // No frames follow. The text is logged only for a refusal other than `Busy`.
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
                // Closing the channel ends the builder, whose result says why a write failed.
                drop(job.parts);
                let description = match job.built.await {
                    Ok(Err(error)) if reason == SnapshotRefusal::Disk => error.what,
                    Ok(Ok(_) | Err(_)) | Err(_) => description,
                };
                self.incoming.on_aborted();
                Err(StreamError::Refused(reason, description))
            }
        }
    }

    /// Gives the receiver a header. Returns its reply, and the builder if frames are to follow.
    async fn handle_header(
        &self,
        header: SnapshotHeader,
    ) -> Result<(SnapshotReply, Option<BuildJob>), StreamError> {
        let incoming = Arc::clone(&self.incoming);
        let offer = task::spawn_blocking(move || incoming.on_header(header));
        let stopping = |_| StreamError::Interrupted("member is stopping".to_owned());
        let (reply, next) = offer.await.map_err(stopping)?;
        let job = match next {
            Next::End => return Ok((reply, None)),
            Next::Build(header) => self.spawn_builder(header),
            Next::Resume(job) => {
                // This is the `BuildJob` that `suspend` gave to `Incoming` as a `Box<dyn Any>`.
                let job = job.and_then(|job| job.downcast().ok()).map(|job| *job);
                job.ok_or_else(|| io::Error::other("member is stopping"))
            }
        };
        job.map(|job| (reply, Some(job))).map_err(|error| {
            self.incoming.on_aborted();
            StreamError::Refused(SnapshotRefusal::Busy, error.to_string())
        })
    }

    fn spawn_builder(&self, header: SnapshotHeader) -> io::Result<BuildJob> {
        info!(last = %header.last, slices = header.slices.len(), "receiving snapshot");
        let (parts, mut receiver) = mpsc::channel(PARTS_AHEAD);
        let (done, built) = oneshot::channel();
        let incoming = Arc::clone(&self.incoming);
        let builder = thread::Builder::new().name("quorate-build".to_owned());
        builder.spawn(move || {
            background::lower_priority(NICE_STEPS);
            // Two closures share `done`: one checks that the `BuildJob` still exists, and the other
            // consumes `done` to send the result.
            let done = std::cell::RefCell::new(Some(done));
            let is_wanted = || done.borrow().as_ref().is_some_and(|it| !it.is_closed());
            let next_part = move || receiver.blocking_recv();
            incoming.build(
                &header,
                || is_wanted().then(|| std::iter::from_fn(next_part)),
                |built| done.take().is_some_and(|done| done.send(built).is_ok()),
            );
        })?;
        Ok(BuildJob { parts, built })
    }

    async fn receive(
        &self,
        parts: &mpsc::Sender<Part>,
        read: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), StreamError> {
        loop {
            let frame = self.next_frame(read).await?;
            let part = self.incoming.on_frame(frame);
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
        match timeout(self.read_timeout, read_frame(read)).await {
            Ok(Ok(frame)) => Ok(frame),
            Ok(Err(error @ FrameError::Broken(_))) => {
                Err(StreamError::Interrupted(error.to_string()))
            }
            Ok(Err(error @ FrameError::Damaged(_))) => Err(StreamError::invalid(error)),
            Err(_) => Err(StreamError::Interrupted("read timed out".to_owned())),
        }
    }

    fn suspend(self: &Arc<Self>, job: BuildJob) {
        let now = self.clock.now();
        let wait = self.incoming.on_interrupted(now, Box::new(job)).since(now);
        let receiver = Arc::clone(self);
        task::spawn(async move {
            tokio::time::sleep(wait).await;
            receiver.incoming.on_deadline(receiver.clock.now());
        });
    }

    async fn complete(&self, job: BuildJob) -> Response {
        let built = job.built.await.unwrap_or_else(|_| {
            Err(BuildError {
                refusal: SnapshotRefusal::Disk,
                what: "the snapshot builder thread exited".to_owned(),
            })
        });
        let (reply, store) = self.incoming.on_built(built);
        match store {
            Ok(store) => {
                let input = Input::SnapshotReceived { store };
                let _ = self.inbox.send(Mail::Input(input));
                (reply, String::new())
            }
            Err(cause) => (reply, cause),
        }
    }
}

impl fmt::Debug for Receiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.incoming.fmt(f)
    }
}

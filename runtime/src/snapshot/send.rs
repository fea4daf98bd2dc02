//! Sends a snapshot to a peer. Core's [`Sender`] decides when to stream, retry or give up.

use std::pin::pin;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use quorate_core::codec;
use quorate_core::snapshot::{
    Framer, SendStep, Sender, SnapshotFrame, SnapshotRefusal, SnapshotReply, TransferLimits,
};
use quorate_storage::snapshot::{FrameReader, SharedLookup, SnapshotSource};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::NICE_STEPS;
use super::frames::read_reply;
use crate::transport::SnapshotStreams;
use crate::util::background;
use crate::util::clock::Clock;

const FRAMES_AHEAD: usize = 4;

/// How long to wait for the reason after the receiver has stopped reading.
const ERROR_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before reporting that the checkpoint could not be read. It gives the checkpoint thread
/// time to repair or rewrite its files, before Raft requests another snapshot.
const REPAIR_PAUSE: Duration = Duration::from_secs(2);

const ABORT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) trait Streams: Send + Sync {
    type Read: AsyncRead + Send + Unpin;
    type Write: AsyncWrite + Send + Unpin;

    fn open(&self) -> impl Future<Output = Result<(Self::Read, Self::Write), String>> + Send;
}

impl Streams for SnapshotStreams {
    type Read = quinn::RecvStream;
    type Write = quinn::SendStream;

    async fn open(&self) -> Result<(Self::Read, Self::Write), String> {
        self.open_stream().await
    }
}

enum StreamError {
    Interrupted(String),
    Unreadable(String),
}

impl From<String> for StreamError {
    fn from(why: String) -> Self {
        Self::Interrupted(why)
    }
}

struct Transfer<'a> {
    source: Arc<SnapshotSource>,
    lookup: Arc<SharedLookup>,
    peer: &'a str,
    sender: Sender,
    limits: TransferLimits,
    clock: Clock,
}

/// Sends `source`, a checkpoint that is kept readable for this. Returns whether the receiver has
/// verified it. `lookup` finds values in memory, which saves reading them from the disk.
pub(crate) async fn send(
    source: Arc<SnapshotSource>,
    lookup: Arc<SharedLookup>,
    streams: &impl Streams,
    peer: &str,
) -> bool {
    let (last, limits, clock) = (
        source.header().last,
        TransferLimits::default(),
        Clock::start(),
    );
    let mut transfer = Transfer {
        source,
        lookup,
        peer,
        sender: Sender::new(limits),
        limits,
        clock,
    };
    loop {
        let aborted = aborted(Arc::clone(&transfer.source));
        let streamed = tokio::select! {
            streamed = transfer.stream(streams) => streamed,
            why = aborted => Err(StreamError::Unreadable(why)),
        };
        let step = match streamed {
            Ok(step) => step,
            Err(StreamError::Interrupted(why)) => {
                info!(peer, %last, why, "outgoing snapshot interrupted");
                let step = transfer.sender.on_interrupted();
                if matches!(step, SendStep::Finish { .. }) {
                    warn!(peer, %last, "snapshot transfer failed after repeated interruptions");
                }
                step
            }
            Err(StreamError::Unreadable(what)) => {
                warn!(peer, %last, what, "cannot read snapshot");
                SendStep::Finish {
                    delivered: false,
                    pause: REPAIR_PAUSE,
                }
            }
        };
        if let SendStep::Reconnect { pause } = step {
            sleep(pause).await;
        } else if let SendStep::Finish { delivered, pause } = step {
            if delivered {
                // `clock` started with this transfer.
                let took = Duration::from_nanos(clock.now().0);
                info!(peer, %last, ?took, "snapshot delivered");
            }
            // Release the snapshot before the pause: it keeps the tables' old rows from being
            // freed.
            drop(transfer);
            sleep(pause).await;
            return delivered;
        }
    }
}

/// Returns once the checkpoint thread needs `source` to be dropped. Reading a frame would notice
/// that too, but a slow receiver can delay the next read for too long.
async fn aborted(source: Arc<SnapshotSource>) -> String {
    loop {
        sleep(ABORT_CHECK_INTERVAL).await;
        if let Err(why) = source.check_view() {
            return why;
        }
    }
}

impl Transfer<'_> {
    async fn stream(&mut self, streams: &impl Streams) -> Result<SendStep, StreamError> {
        let (mut read, mut write) = streams.open().await?;
        let header = SnapshotFrame::of_header(self.source.header().clone());
        self.write(&mut write, &codec::encode_snapshot(&header))
            .await?;
        let mut next = self.await_reply(reply(&mut read)).await?;
        loop {
            if let SnapshotReply::Refused(reason) = next {
                let last = self.source.header().last;
                info!(peer = self.peer, %last, ?reason, "peer refused the snapshot");
            }
            if next == SnapshotReply::Refused(SnapshotRefusal::Damaged) {
                self.source.note_corruption();
                return Err(StreamError::Unreadable("the peer found it corrupt".into()));
            }
            let step = self.sender.on_reply(next);
            let SendStep::Stream(framer) = step else {
                return Ok(step);
            };
            next = self.send_frames(framer, &mut read, &mut write).await?;
        }
    }

    async fn send_frames(
        &mut self,
        framer: Framer,
        read: &mut (impl AsyncRead + Unpin),
        write: &mut (impl AsyncWrite + Unpin),
    ) -> Result<SnapshotReply, StreamError> {
        let mut frames = read_ahead(Arc::clone(&self.source), Arc::clone(&self.lookup), framer);
        // Poll the same future in every iteration. A new one would lose a partly read reply.
        let mut reply = pin!(reply(read));
        loop {
            let frame = tokio::select! {
                early = &mut reply => return Ok(early?),
                frame = frames.recv() => frame,
            };
            let Some(frame) = frame else {
                return Ok(self.await_reply(reply).await?);
            };
            let frame = frame.map_err(StreamError::Unreadable)?;
            let now = self.clock.now();
            self.sender.on_log_writes(now, self.source.log_writes());
            let delay = self.sender.schedule_frame(now, frame.len()).since(now);
            if !delay.is_zero() {
                sleep(delay).await;
            }
            if let Err(why) = self.write(write, &frame).await {
                // A receiver that refuses stops reading, and its reason may be on its way.
                let refusal = timeout(ERROR_READ_TIMEOUT, reply).await;
                return refusal.ok().and_then(Result::ok).ok_or_else(|| why.into());
            }
        }
    }

    async fn await_reply(
        &self,
        reply: impl Future<Output = Result<SnapshotReply, String>>,
    ) -> Result<SnapshotReply, String> {
        let limit = self.sender.reply_timeout(self.source.header());
        let reply = timeout(limit, reply).await;
        reply.map_err(|_| "timed out waiting for the receiver".to_owned())?
    }

    async fn write(
        &self,
        write: &mut (impl AsyncWrite + Unpin),
        bytes: &[u8],
    ) -> Result<(), String> {
        let written = timeout(self.limits.write_timeout, write.write_all(bytes)).await;
        let written = written.map_err(|_| "write timed out".to_owned())?;
        written.map_err(|error| error.to_string())
    }
}

fn read_ahead(
    source: Arc<SnapshotSource>,
    lookup: Arc<SharedLookup>,
    framer: Framer,
) -> mpsc::Receiver<Result<Vec<u8>, String>> {
    let (sender, receiver) = mpsc::channel(FRAMES_AHEAD);
    let error_sender = sender.clone();
    let builder = thread::Builder::new().name("quorate-read".to_owned());
    let reading = builder.spawn(move || {
        background::lower_priority(NICE_STEPS);
        let mut reader = FrameReader::new(source, framer);
        while let Some(frame) = reader.next_frame(&*lookup) {
            let frame = frame.map(|frame| codec::encode_snapshot(&frame));
            // Sending fails once the stream has ended and dropped the channel.
            if sender.blocking_send(frame).is_err() {
                return;
            }
        }
    });
    if let Err(error) = reading {
        let _ = error_sender.try_send(Err(error.to_string()));
    }
    receiver
}

async fn reply(read: &mut (impl AsyncRead + Unpin)) -> Result<SnapshotReply, String> {
    read_reply(read).await.map_err(|error| error.to_string())
}

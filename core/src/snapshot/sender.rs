//! The sending end of a transfer: pacing, resuming and giving up.

use core::mem;

use super::{Cursor, Framer, SnapshotHeader, SnapshotRefusal, SnapshotReply, TransferLimits};
use crate::time::{Duration, Instant};

/// The lowest rate, in bytes per second, at which a receiver is expected to load and verify.
const VERIFY_RATE_MIN: u64 = 16 << 20;

/// A leader that has written no log for this long counts as idle.
const IDLE_AFTER: Duration = Duration::from_millis(100);

/// What the driver of a [`Sender`] does next.
#[derive(Clone, Debug)]
pub enum SendStep {
    /// Send these frames, then wait for the next reply. A refusal may arrive earlier.
    Stream(Framer),
    /// Close the stream, wait, and send the header on a new one.
    Reconnect {
        /// The time to wait.
        pause: Duration,
    },
    /// Release the checkpoint, wait, and report the result to the replica.
    Finish {
        /// Whether the receiver has verified the snapshot or has a newer one.
        delivered: bool,
        /// The time to wait, because the replica repeats a failed transfer at once.
        pause: Duration,
    },
}

/// Sends one snapshot, over as many streams as it takes. The driver begins by opening a stream and
/// sending the header.
#[derive(Clone, Debug)]
pub struct Sender {
    limits: TransferLimits,
    reached: Option<Cursor>,
    is_streaming: bool,
    has_advanced: bool,
    stalled_streams: u32,
    next_frame_at: Instant,
    sent_bytes: u64,
    /// The latest count of the log's writes, and when it was first seen.
    log_writes: Option<(u64, Instant)>,
}

impl Sender {
    /// A sender that has sent nothing.
    #[must_use]
    pub const fn new(limits: TransferLimits) -> Self {
        Self {
            limits,
            reached: None,
            is_streaming: false,
            has_advanced: false,
            stalled_streams: 0,
            next_frame_at: Instant(0),
            sent_bytes: 0,
            log_writes: None,
        }
    }

    /// Handles a reply on the current stream.
    pub fn on_reply(&mut self, reply: SnapshotReply) -> SendStep {
        let (delivered, pause) = match reply {
            // A second answer to the header violates the protocol, so treat the stream as broken.
            SnapshotReply::From { .. } if self.is_streaming => return self.on_interrupted(),
            SnapshotReply::From { cursor, have } => {
                self.is_streaming = true;
                self.has_advanced = self.reached.as_ref() != Some(&cursor);
                self.reached = Some(cursor.clone());
                return SendStep::Stream(Framer::new(cursor, have, self.limits.frame_bytes));
            }
            SnapshotReply::Received => (true, Duration::ZERO),
            SnapshotReply::Refused(SnapshotRefusal::Disk) => (false, self.limits.full_disk_pause),
            SnapshotReply::Refused(SnapshotRefusal::Busy | SnapshotRefusal::Damaged) => {
                (false, self.limits.retry_pause)
            }
        };
        SendStep::Finish { delivered, pause }
    }

    /// Handles a stream that could not be opened, has broken or has timed out.
    pub fn on_interrupted(&mut self) -> SendStep {
        self.is_streaming = false;
        self.stalled_streams = match mem::take(&mut self.has_advanced) {
            true => 0,
            false => self.stalled_streams + 1,
        };
        let pause = self.limits.retry_pause;
        if self.stalled_streams < self.limits.stalled_streams_max {
            return SendStep::Reconnect { pause };
        }
        SendStep::Finish {
            delivered: false,
            pause,
        }
    }

    /// How long to wait for a reply. It grows with the data that the receiver must verify,
    /// including the slices that it already had, because giving up wastes the whole transfer.
    #[must_use]
    pub fn reply_timeout(&self, header: &SnapshotHeader) -> Duration {
        let slices = header.slices.iter().filter_map(|slice| slice.bytes);
        let bytes = slices.fold(self.sent_bytes, u64::saturating_add);
        let verifying = Duration::from_secs(bytes / VERIFY_RATE_MIN);
        self.limits.reply_timeout.saturating_add(verifying)
    }

    /// Reports how often the member has written its log. The limit on the rate protects commits, so
    /// it does not apply while this stays the same.
    pub fn on_log_writes(&mut self, now: Instant, count: u64) {
        match self.log_writes.filter(|it| it.0 == count) {
            Some((_, since)) if now.since(since) >= IDLE_AFTER => self.next_frame_at = now,
            Some(_) => {}
            None => self.log_writes = Some((count, now)),
        }
    }

    /// Returns when a frame of `bytes` that is ready at `now` may be sent. Idle time is not saved
    /// up, so a slow read from disk is not followed by a burst.
    pub fn schedule_frame(&mut self, now: Instant, bytes: usize) -> Instant {
        self.sent_bytes = self.sent_bytes.saturating_add(bytes as u64);
        let at = self.next_frame_at.max(now);
        let nanos = (bytes as u64).saturating_mul(1_000_000_000);
        self.next_frame_at = at + Duration::from_nanos(nanos / self.limits.bytes_per_second.max(1));
        at
    }
}

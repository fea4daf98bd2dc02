//! The settings of a snapshot transfer.

use super::SnapshotFrame;
use crate::time::Duration;

/// Sizes and timeouts for both ends of a transfer. The default is what production uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferLimits {
    /// A frame ends once it holds this many bytes of a slice or of rows.
    pub frame_bytes: usize,
    /// The sending rate, limited so that a lagging follower does not slow the leader's clients.
    pub bytes_per_second: u64,
    /// How long the sender waits for a reply, besides the time to verify a large snapshot: see
    /// [`Sender::reply_timeout`](super::Sender::reply_timeout).
    pub reply_timeout: Duration,
    /// How long the sender waits for the stream to accept a frame.
    pub write_timeout: Duration,
    /// How long the receiver waits for a frame.
    pub read_timeout: Duration,
    /// How long the receiver keeps an interrupted snapshot.
    pub resume_timeout: Duration,
    /// The pause after an interruption or a refusal.
    pub retry_pause: Duration,
    /// The pause after the receiver ran out of space. Filling its disk again at once would take
    /// the space from its log as well.
    pub full_disk_pause: Duration,
    /// The sender gives up after this many consecutive streams without progress.
    pub stalled_streams_max: u32,
    /// The receiver declines the oldest slices that it lacks beyond this many bytes.
    pub history_bytes_max: u64,
}

impl Default for TransferLimits {
    fn default() -> Self {
        Self {
            frame_bytes: SnapshotFrame::BYTES,
            bytes_per_second: 96 << 20,
            reply_timeout: Duration::from_secs(120),
            write_timeout: Duration::from_secs(20),
            read_timeout: Duration::from_secs(30),
            resume_timeout: Duration::from_secs(60),
            retry_pause: Duration::from_millis(300),
            full_disk_pause: Duration::from_secs(10),
            stalled_streams_max: 10,
            history_bytes_max: u64::MAX,
        }
    }
}

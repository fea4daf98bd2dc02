//! The sizes at which core switches to another code path.

use serde::{Deserialize, Serialize};

use crate::time::Duration;

/// The sizes at which a member divides work into steps, batches it, or stops caching or queueing.
///
/// The default is what production uses. The simulator lowers them, so that small runs reach the
/// code behind each one. They may differ between members and change at any time, because none
/// affects what a log entry does. Limits that do, such as the stored responses dropped per entry,
/// are constants of the cluster format or replicated [`Settings`](crate::store::Settings).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Thresholds {
    /// A v3 range of up to this many keys is read at once, which costs less than the node copies
    /// that a snapshot causes.
    pub inline_read_keys: usize,
    /// A deferred v3 read of up to this many keys [is cheap](crate::store::v3::Outcome::is_cheap).
    pub cheap_read_keys: usize,
    /// The most cached views of past revisions.
    pub views_max: usize,
    /// The most memory that only cached views keep alive, besides the keys that the largest one has
    /// restored. Without that exception, every page from before a large delete would undo it again.
    pub view_bytes_max: u64,
    /// A cached view is dropped after this long without use.
    pub view_idle_max: Duration,
    /// Keys that a transaction compares in one unit of work.
    pub comparisons_per_unit: usize,
    /// Units of history work done while applying an entry, so that small removals leave no backlog.
    pub inline_history_units: usize,
    /// TTLs below removed directories that are discarded in one step before an expiry.
    pub orphans_per_step: usize,
    /// The work that each activity may do in one step: see
    /// [`Replica::work_done`](crate::Replica::work_done).
    pub step_work_max: u64,
    /// If the events that wait for live watches would take more deliveries than this, the watches
    /// of busy keys catch up from history instead.
    pub offer_backlog_max: u64,
    /// The most rows that are matched against a watch one by one. Beyond it, a revision goes to the
    /// watch's reader unfiltered, a scan consults the slice's index, and reads share the
    /// newest rows instead of copying them.
    pub matched_rows_max: usize,
    /// A history slice gets an index by key once watches have scanned it this many times.
    pub scans_per_index: u64,
    /// Records that a backup takes from its snapshot at a time.
    pub backup_batch: usize,
    /// The most keepalives in one log entry.
    pub keepalive_batch_max: usize,
    /// How long keepalives wait behind a batch that is still in flight.
    pub keepalive_interval: Duration,
    /// The most deadlines that are delayed individually because their write was answered late.
    /// Beyond it, all deadlines up to the last such one are delayed.
    pub expiry_holds_max: usize,
    /// The longest time between two checks for automatic compaction.
    pub compaction_interval_max: Duration,
    /// Each time this many forwarded bytes are outstanding, a retry waits one election timeout
    /// longer. On a slow link a copy of a large write would only delay the original.
    pub forward_bytes_per_timeout: usize,
    /// The most bytes of client data that go to a full disk because the cluster's own entries wait
    /// behind them. The reserve must hold more.
    pub leftover_bytes_max: usize,
    /// The most uncommitted bytes that a full follower is asked to write into its reserve.
    pub drain_bytes_max: usize,
    /// The least number of log entries dropped from memory in one step. Dropping all that a
    /// checkpoint covers would block the member for most of a second.
    pub trim_step: u64,
    /// Empty entries appended at once when the log must grow for a member under repair.
    pub repair_padding: usize,
    /// The most unanswered membership requests of one member. Each is limited to about 16 KiB.
    pub member_requests_max: usize,
    /// The most membership requests queued at the leader. Senders retry further ones.
    pub member_queue_max: usize,
    /// The least mean time between two overlapping appends or read rounds. They overlap only if
    /// the round trip is more than twice as long.
    pub pipeline_gap_min: Duration,
    /// The most appends to one peer, or read rounds, that are in flight.
    pub pipeline_depth_max: usize,
    /// A peer is sent no further batch while this many bytes are unacknowledged.
    pub pipeline_bytes_max: usize,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self {
            inline_read_keys: 32,
            cheap_read_keys: 1024,
            views_max: 256,
            view_bytes_max: 128 << 20,
            view_idle_max: Duration::from_secs(60),
            comparisons_per_unit: 16,
            inline_history_units: 16,
            orphans_per_step: 1024,
            step_work_max: 16_384,
            offer_backlog_max: 65_536,
            matched_rows_max: 256,
            scans_per_index: 8,
            backup_batch: 256,
            keepalive_batch_max: 1024,
            keepalive_interval: Duration::from_millis(10),
            expiry_holds_max: 4096,
            compaction_interval_max: Duration::from_secs(300),
            forward_bytes_per_timeout: 256 << 10,
            leftover_bytes_max: 4 << 20,
            drain_bytes_max: 32 << 20,
            trim_step: 256,
            repair_padding: 32,
            member_requests_max: 16,
            member_queue_max: 64,
            pipeline_gap_min: Duration::from_micros(250),
            pipeline_depth_max: 64,
            pipeline_bytes_max: 8 << 20,
        }
    }
}

impl Thresholds {
    /// Raises the values that would divide by zero or stop all progress.
    pub(crate) fn usable(mut self) -> Self {
        for size in [
            &mut self.comparisons_per_unit,
            &mut self.orphans_per_step,
            &mut self.backup_batch,
            &mut self.keepalive_batch_max,
            &mut self.forward_bytes_per_timeout,
            &mut self.repair_padding,
            &mut self.member_queue_max,
            &mut self.pipeline_depth_max,
        ] {
            *size = (*size).max(1);
        }
        self.step_work_max = self.step_work_max.max(1);
        self.trim_step = self.trim_step.max(1);
        self
    }
}

//! The sizes at which core switches to another code path.

use serde::{Deserialize, Serialize};

use crate::time::Duration;

/// In production, a value of this size is *large*: it has a reference, and can become cold. A
/// smaller one would save too little memory to pay for its reference and its read.
pub const LARGE_VALUE_BYTES: usize = 1024;

/// The sizes at which a member divides work into steps, batches it, or stops caching or queueing.
///
/// The default is what production uses. The simulator lowers them, so that small runs reach the
/// code behind each one. They may differ between members and change at any time, because none
/// affects what a log entry does. Limits that do, such as the stored responses dropped per entry,
/// are constants of the cluster format or replicated [`Settings`](crate::store::Settings).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Thresholds {
    /// A v3 range of up to this many keys is read on the replica's thread. That is cheaper than
    /// taking a snapshot, which makes later writes copy tree nodes.
    pub inline_read_keys: usize,
    /// A deferred v3 read of up to this many keys [is cheap](crate::store::v3::Outcome::is_cheap).
    pub cheap_read_keys: usize,
    /// From cluster format 6 on, a value of this size can leave memory.
    pub large_value_bytes: usize,
    /// The most cold values that the replica requests at a time, for one purpose.
    pub value_batch_max: usize,
    /// The most bytes of cold values that one request or one slice of history may load.
    pub loaded_bytes_max: u64,
    /// A v3 delete of at least this many keys detaches them, and records them in later steps.
    pub detached_keys_min: usize,
    /// Maximum cached views. A view holds the keys of one range at one revision, for paged reads.
    pub views_max: usize,
    /// Maximum bytes that only cached views keep alive, unless an eighth of the store is more. The
    /// keys that the largest view has restored from history do not count, or each page of a read
    /// from before a large delete would have to undo that delete again.
    pub view_bytes_max: u64,
    /// A cached view is dropped after this long without use.
    pub view_idle_max: Duration,
    /// Keys that a transaction compares in one unit of work.
    pub comparisons_per_unit: usize,
    /// Units of history recording done while an entry is applied, so that small removals leave no
    /// backlog of unrecorded events.
    pub inline_history_units: usize,
    /// How many TTLs of nodes below removed directories are discarded per step, before an expiry
    /// entry is applied.
    pub orphans_per_step: usize,
    /// The work that each activity may do in one step: see
    /// [`Replica::work_done`](crate::Replica::work_done).
    pub step_work_max: u64,
    /// If delivering the pending events to up-to-date watches would take more deliveries than this,
    /// the watches of busy keys catch up from history instead.
    pub offer_backlog_max: u64,
    /// The most records that are matched against a watch one by one. Beyond it, a revision goes to
    /// the watch's reader unfiltered, a scan consults the slice's index, and reads share the newest
    /// records instead of copying them.
    pub matched_rows_max: usize,
    /// A history slice gets an index by key once watches have scanned it this many times.
    pub scans_per_index: u64,
    /// The most slices that one search covers for lagging watches.
    pub searched_slices_max: usize,
    /// The memory in which a read of the past remembers the keys that did not exist then. A queue
    /// can have any number of them. Beyond this, their later changes only cost loading slices.
    pub absent_key_bytes_max: u64,
    /// Records that a backup takes from its snapshot at a time.
    pub backup_batch: usize,
    /// The most keepalives in one log entry.
    pub keepalive_batch_max: usize,
    /// How long keepalives wait behind a batch that is still in flight.
    pub keepalive_interval: Duration,
    /// Maximum TTL deadlines that are extended individually because the write's response was late.
    /// Beyond it, all deadlines up to the last such one are extended.
    pub expiry_holds_max: usize,
    /// The longest time between two checks for automatic compaction.
    pub compaction_interval_max: Duration,
    /// For each multiple of this many forwarded bytes in flight, a retry waits one election timeout
    /// longer. On a slow link, resending a large write would only delay the original.
    pub forward_bytes_per_timeout: usize,
    /// Maximum bytes of client writes that are written to a full disk because internal entries,
    /// such as a new leader's first, follow them in the log. The reserved disk space must be
    /// larger.
    pub leftover_bytes_max: usize,
    /// Maximum uncommitted bytes that a follower with a full disk is asked to write to its reserved
    /// space.
    pub drain_bytes_max: usize,
    /// The least number of log entries dropped from memory in one pass. Dropping all that a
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
    /// Writes slow down for a peer that catches up from a snapshot only if at least this much log
    /// may be kept for it. Less would be used up within seconds at any rate.
    pub catch_up_bytes_min: usize,
    /// The bytes per second to which writes slow down when half of that log is used.
    pub catch_up_rate_max: u64,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self {
            inline_read_keys: 32,
            cheap_read_keys: 1024,
            large_value_bytes: LARGE_VALUE_BYTES,
            value_batch_max: 1024,
            loaded_bytes_max: u64::MAX,
            detached_keys_min: 1000,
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
            searched_slices_max: 2048,
            absent_key_bytes_max: 1 << 20,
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
            catch_up_bytes_min: 16 << 20,
            catch_up_rate_max: 64 << 20,
        }
    }
}

impl Thresholds {
    /// Raises the values that would divide by zero or stop all progress.
    pub(crate) fn usable(mut self) -> Self {
        for size in [
            &mut self.large_value_bytes,
            &mut self.value_batch_max,
            &mut self.detached_keys_min,
            &mut self.comparisons_per_unit,
            &mut self.orphans_per_step,
            &mut self.searched_slices_max,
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
        // `raft::catch_up` divides by 1/200 of the byte limit and by 1/64 of the rate, and
        // multiplies the rate by up to 10,000.
        self.catch_up_bytes_min = self.catch_up_bytes_min.max(200);
        self.catch_up_rate_max = self.catch_up_rate_max.clamp(64, 1 << 40);
        self
    }
}

//! Reports the sizes of a replica's queues and reservations, so that tests can check for unbounded
//! growth and leaks.

use super::Replica;
use crate::ids::LogId;
use crate::raft::Throttle;
use crate::time::Instant;

/// A member's queue sizes at one moment. The simulator compares them with the limits in
/// [`Config`](crate::Config), to check that queues are bounded (property B1) and that only excess
/// requests are refused (B4). Reading them is cheap and has no side effects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queues {
    /// Pending writes, whether forwarded or in the log. At most `proposals_max`.
    pub writes: usize,
    /// The bytes of the forwarded writes. It exceeds `uncommitted_bytes_max` only by a single
    /// write, or after a snapshot has replaced the log: this member then cannot tell whether its
    /// pending writes in that log were applied, and forwards those with a request ID again.
    pub forwarded_bytes: usize,
    /// The bytes of the writes that wait for a cold value. It exceeds `uncommitted_bytes_max` only
    /// by a single write.
    pub reading_bytes: usize,
    /// Pending reads. At most `reads_max`.
    pub reads: usize,
    /// Open watches. At most `watches_max`.
    pub watches: usize,
    /// Open watches whose creation has not been confirmed to the client yet.
    pub unanswered: usize,
    /// Paths with a watch that waits for live events. At most the number of watches.
    pub watched_paths: usize,
    /// The slices that lagging watches need. While this is not zero, at least one is being read.
    pub slices: usize,
    /// On a leader, the bytes of the uncommitted entries. It exceeds `uncommitted_bytes_max` only
    /// by entries inherited from earlier terms, by a single entry, or by a membership change.
    pub uncommitted_bytes: usize,
    /// Messages that wait for this member's term and vote to become durable; a few per peer.
    pub held: usize,
}

/// Reservations and restrictions that must end once a member is idle (property B11).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Holdings {
    /// The bytes of the storage quota that are set aside for writes that have not been applied yet.
    pub quota_bytes: u64,
    /// The estimated work of applying the pending writes, in the units of [`Replica::work_done`].
    /// Cheap writes are not counted.
    pub write_cost: u64,
    /// Pending keepalives.
    pub keepalives: usize,
    /// Until when the keepalives that are not proposed yet wait for others to join them.
    pub keepalives_held_until: Option<Instant>,
    /// Pending membership changes.
    pub membership_changes: usize,
    /// Views of the keys at a fixed revision, cached for the next page of a paged read.
    pub cached_views: usize,
    /// How much of [`full_disk_allowance`](super::Policy::full_disk_allowance), the new data that a
    /// follower may write although its disk is full, is used. It returns to zero with the first
    /// write after the disk has space again.
    pub full_disk_bytes: usize,
    /// Whether the member keeps its log from growing, because too many entries are not yet applied
    /// or not yet in a checkpoint.
    pub is_throttled: bool,
    /// Whether the member checkpoints early or keeps less log, to save disk space.
    pub is_saving_space: bool,
}

impl Replica {
    /// Returns this member's current reservations and restrictions.
    #[must_use]
    pub fn holdings(&self) -> Holdings {
        Holdings {
            quota_bytes: self.requests.reserved().live,
            write_cost: self.budget.cost_in_flight,
            keepalives: self.v3.keepalives.len(),
            keepalives_held_until: self.v3.keepalives.held_until(),
            membership_changes: self.member_requests.len(),
            cached_views: self.v3.views.len(),
            full_disk_bytes: self.raft.used_full_disk_allowance(),
            is_throttled: self.raft.throttle != Throttle::Off,
            is_saving_space: self.schedule.is_under_pressure(),
        }
    }

    /// Measures the bytes that [`view_bytes_max`](crate::Thresholds::view_bytes_max) limits. It
    /// visits every key of every cached view, so only the simulator calls it.
    #[must_use]
    pub fn measure_cached_views(&self) -> u64 {
        self.v3.views.measure(&self.store)
    }

    /// The lowest entry, by term and then index, that a pending write waits for. A later leader may
    /// have overwritten it.
    #[must_use]
    pub fn first_awaited(&self) -> Option<LogId> {
        self.requests.first()
    }

    /// Returns the current queue sizes.
    #[must_use]
    pub fn queues(&self) -> Queues {
        Queues {
            writes: self.writes(),
            forwarded_bytes: self.forwards.bytes(),
            reading_bytes: self.operands.write_bytes,
            reads: self.reads(),
            watches: self.watches.len(),
            unanswered: self.watch_headers.len(),
            watched_paths: self.watches.live_paths(),
            slices: self.watches.slices_needed(),
            uncommitted_bytes: self.raft.uncommitted_bytes(),
            held: self.raft.held_messages(),
        }
    }
}

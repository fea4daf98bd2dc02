//! Reports the sizes of a replica's queues.

use super::Replica;
use crate::ids::LogId;
use crate::raft::Throttle;

/// A member's queue sizes at one moment. The simulator compares them with the limits in
/// [`Config`](crate::Config), to check that queues are bounded (property B1) and that only excess
/// requests are refused (B4). Reading them is cheap and has no side effects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queues {
    /// Pending writes, whether forwarded or in the log. At most `proposals_max`.
    pub writes: usize,
    /// The bytes of the forwarded writes. It exceeds `uncommitted_bytes_max` only by a single
    /// write, or by writes that were in the log until a snapshot hid their outcome.
    pub forwarded_bytes: usize,
    /// Pending reads. At most `reads_max`.
    pub reads: usize,
    /// Open watches. At most `watches_max`.
    pub watches: usize,
    /// Open watches whose request has no reply yet.
    pub unanswered: usize,
    /// Paths with a watch that waits for live events. At most the number of watches.
    pub watched_paths: usize,
    /// History slices on disk that watches need. While there are any, some are being read.
    pub slices: usize,
    /// On a leader, the bytes of the uncommitted entries. It exceeds `uncommitted_bytes_max` only
    /// by entries inherited from earlier terms, by a single entry, or by a membership change.
    pub uncommitted_bytes: usize,
    /// Messages that wait for the hard state to become durable; a few per peer.
    pub held: usize,
}

/// Reservations and restrictions that must end once a member is idle (property B11).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holdings {
    /// The quota that pending writes have reserved.
    pub quota_bytes: u64,
    /// The estimated work of pending costly writes.
    pub write_cost: u64,
    /// Pending keepalives.
    pub keepalives: usize,
    /// Pending membership changes.
    pub membership_changes: usize,
    /// Snapshots that are cached for paged reads.
    pub cached_views: usize,
    /// The used part of [`full_disk_allowance`](super::Policy::full_disk_allowance). It is refilled
    /// by the first write to a disk with space.
    pub full_disk_bytes: usize,
    /// Whether the member keeps its log from growing, because too much is unapplied or unsaved.
    pub is_throttled: bool,
    /// Whether the member checkpoints early or keeps less log, to save disk space.
    pub is_saving_space: bool,
}

impl Replica {
    /// Returns this member's current reservations and restrictions.
    #[must_use]
    pub fn holdings(&self) -> Holdings {
        Holdings {
            quota_bytes: self.requests.reserved_bytes(),
            write_cost: self.budget.cost_in_flight,
            keepalives: self.v3.keepalives.len(),
            membership_changes: self.member_requests.len(),
            cached_views: self.v3.views.len(),
            full_disk_bytes: self.raft.used_full_disk_allowance(),
            is_throttled: self.raft.throttle != Throttle::Off,
            is_saving_space: self.schedule.is_under_pressure()
                || self.raft.log_bytes_max() < self.config.log_bytes_max,
        }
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

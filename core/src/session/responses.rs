//! The responses of a v3 watch stream, and the queue that combines their events.

use alloc::collections::{BTreeMap, VecDeque};

use super::permit::Denial;
use super::watch_set::StreamLimits;
use crate::ids::V3Revision;
use crate::store::v3::Batch;

/// The fields of a create request besides the filter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// The watch's ID, or 0 to have one assigned.
    pub id: i64,
    /// Whether events include the previous state.
    pub prev_kv: bool,
    /// Whether large responses are split.
    pub fragment: bool,
    /// Whether the watch gets periodic progress while it is idle.
    pub progress_notify: bool,
}

/// A message to the client.
#[derive(Clone, Debug)]
pub enum WatchResponse {
    /// The oldest unanswered create request has succeeded.
    Created {
        /// The watch's ID.
        id: i64,
        /// The member's revision at that moment.
        revision: V3Revision,
    },
    /// The oldest unanswered create request has failed.
    Rejected(CancelReason),
    /// The next events of a watch.
    Events {
        /// The watch's ID.
        id: i64,
        /// The options of its create request.
        options: WatchOptions,
        /// At least one event.
        batch: Batch,
    },
    /// All events through a revision have been sent.
    Progress {
        /// The watch's ID, or [`WatchSet::ALL`](super::WatchSet::ALL).
        id: i64,
        /// The revision.
        revision: V3Revision,
    },
    /// A watch has ended, and its ID is free.
    Canceled {
        /// The watch's ID.
        id: i64,
        /// Why it ended.
        reason: CancelReason,
    },
    /// The member is stopping. End the whole stream, which clients retry, unlike a cancellation.
    Stopped,
}

/// Why a watch was rejected or canceled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CancelReason {
    /// The client canceled it.
    Requested,
    /// Its next revision is below this one, the oldest that is available.
    Compacted(i64),
    /// History is unreadable. As after a compaction, the client must list the keys again.
    HistoryLost,
    /// The client may not read its keys.
    Denied(Denial),
    /// No key can be in its range.
    EmptyRange,
    /// Its ID is in use or reserved.
    DuplicateId,
    /// The member or the stream has reached a limit.
    Busy,
    /// Its start revision is negative.
    NegativeRevision,
}

/// The responses that wait for the client.
///
/// A message costs the client far more than an event in it, so events are merged into their watch's
/// previous response if that is still queued. They may overtake the events of other watches, but no
/// other response: progress and cancellations keep their place.
#[derive(Clone, Debug)]
pub(super) struct Responses {
    queue: VecDeque<WatchResponse>,
    /// For each watch, the position in `queue` of the response that its next events may join.
    /// Cleared by any other response, which events must not overtake, and by `pop`, which shifts
    /// positions.
    joinable: BTreeMap<i64, usize>,
    credit: usize,
    credit_max: usize,
    combined_max: u32,
    /// Whether only small batches were queued since the queue was last empty. After any other
    /// response, the queue should be sent instead of waiting for more events.
    may_combine: bool,
}

impl Responses {
    pub(super) const fn new(limits: StreamLimits) -> Self {
        Self {
            queue: VecDeque::new(),
            joinable: BTreeMap::new(),
            credit: 0,
            credit_max: limits.credit_bytes as usize,
            combined_max: limits.combined_bytes_max,
            may_combine: true,
        }
    }

    /// The credit of the queued events, without the excess of a large revision. That is shared with
    /// other watches, and measured while it is unread.
    pub(super) const fn credit(&self) -> usize {
        let most = 2 * self.credit_max;
        if self.credit < most {
            self.credit
        } else {
            most
        }
    }

    pub(super) const fn has_capacity(&self) -> bool {
        self.may_combine && self.credit < self.credit_max
    }

    pub(super) fn push(&mut self, response: WatchResponse) {
        self.may_combine = false;
        self.joinable.clear();
        self.queue.push_back(response);
    }

    /// Appends `next` to the watch's queued batch if the two are small enough, or else queues it.
    pub(super) fn push_events(&mut self, id: i64, options: WatchOptions, next: Batch) {
        self.credit += next.credit() as usize;
        self.may_combine &= next.credit() <= self.combined_max;
        let end = self.queue.len();
        let position = self.joinable.entry(id).or_insert(end);
        match self.queue.get_mut(*position) {
            Some(WatchResponse::Events { batch, .. })
                if batch.credit().saturating_add(next.credit()) <= self.combined_max =>
            {
                batch.append(next);
            }
            _ => {
                *position = end;
                let batch = next;
                self.queue
                    .push_back(WatchResponse::Events { id, options, batch });
            }
        }
    }

    pub(super) fn pop(&mut self) -> Option<WatchResponse> {
        let response = self.queue.pop_front()?;
        self.joinable.clear();
        if self.queue.is_empty() {
            self.may_combine = true;
        }
        if let WatchResponse::Events { batch, .. } = &response {
            self.credit -= batch.credit() as usize;
        }
        Some(response)
    }
}

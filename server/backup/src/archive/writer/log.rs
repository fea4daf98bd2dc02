//! Tracks the last archived log entry, and checks that the entries fetched from a member follow it.
//! This detects that a cluster's log went back: the members restarted from older disks, so that an
//! index may now hold another entry than the archived one.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_core::NodeId;
use quorate_core::raft::{Entry, Payload};
use quorate_core::store::Operation;
use quorate_core::store::backup::safe_index;
use quorate_storage::log_batch::{LogBatch, LogPosition};

use crate::archive::protocol::LogResponse;
use crate::archive::{Error, Mark, other};

/// How many of the last entries are remembered, to compare other processes' objects with them.
const RECENT_MAX: usize = 1 << 16;

#[derive(Debug)]
pub(super) struct Cursor {
    mark: Mark,
    /// Later states that are in the archive, or may be, by log index. Fetched entries must match
    /// their positions.
    ahead: BTreeMap<u64, Mark>,
    recent: VecDeque<LogPosition>,
}

#[derive(Debug)]
pub(super) enum FetchOutcome {
    Page(Page),
    /// The member no longer has the next entries.
    Missing,
    /// The member's state changed outside its log, as with `--force-new-cluster`, so the entries
    /// cannot be replayed.
    ForcedNewCluster,
    /// The member's log contradicts the archive.
    Diverged,
}

/// The entries that follow the cursor, from one response.
#[derive(Debug)]
pub(super) struct Page {
    /// Encoded batches; empty if nothing has changed.
    pub(super) frames: Bytes,
    pub(super) mark: Mark,
    pub(super) has_more: bool,
    positions: Vec<LogPosition>,
}

impl Cursor {
    pub(super) const fn new(mark: Mark) -> Self {
        Self {
            mark,
            ahead: BTreeMap::new(),
            recent: VecDeque::new(),
        }
    }

    pub(super) const fn mark(&self) -> Mark {
        self.mark
    }

    pub(super) fn newest(&self) -> Mark {
        self.ahead.last_key_value().map_or(self.mark, |(_, it)| *it)
    }

    /// Remembers `mark` if it is ahead of the cursor. Returns `false` if a different entry is known
    /// at its index.
    #[must_use]
    pub(super) fn record_and_check(&mut self, mark: Mark) -> bool {
        let position = mark.position;
        let known = match self.mark.position.index.checked_sub(position.index) {
            None => Some(self.ahead.entry(position.index).or_insert(mark).position),
            Some(0) => Some(self.mark.position),
            Some(distance) => {
                let distance = usize::try_from(distance).unwrap_or(usize::MAX);
                self.recent.iter().nth_back(distance).copied()
            }
        };
        known.is_none_or(|it| it == position)
    }

    pub(super) fn advance(&mut self, page: Page) {
        self.recent.extend(page.positions);
        let excess = self.recent.len().saturating_sub(RECENT_MAX);
        self.recent.drain(..excess);
        self.move_to(page.mark);
    }

    pub(super) fn skip_to(&mut self, mark: Mark) {
        self.recent.clear();
        self.move_to(mark);
    }

    fn move_to(&mut self, mark: Mark) {
        self.mark = mark;
        self.ahead.retain(|&index, _| index > mark.position.index);
    }

    /// `newest` is the value of [`Self::newest`] before the request was sent.
    pub(super) fn interpret(
        &self,
        response: &LogResponse,
        newest: Mark,
    ) -> Result<FetchOutcome, Error> {
        // `current_at` is set if a quorum confirmed that the member has applied every committed
        // entry. If it is still behind a state that existed earlier, the cluster's log went back.
        if response.current_at.is_some() && response.applied.index < newest.position.index {
            return Ok(FetchOutcome::Diverged);
        }
        let Some(frames) = &response.frames else {
            return Ok(FetchOutcome::Missing);
        };
        // A member that has nothing to send must be exactly at the cursor.
        if frames.is_empty() && response.applied != self.mark.position {
            return Ok(FetchOutcome::Diverged);
        }
        let (mut mark, mut positions) = (self.mark, Vec::new());
        let (mut unread, mut accepted_bytes) = (&frames[..], 0);
        while let Some(mut batch) = LogBatch::read(&mut unread)? {
            // `skip_to` drops the entries up to that position, and fails if the batch does not
            // connect to it. If the first batch starts at the cursor's index and still does not
            // connect, the member has another entry there.
            if !batch.skip_to(mark.position) {
                if accepted_bytes == 0 && batch.after.index == mark.position.index {
                    return Ok(FetchOutcome::Diverged);
                }
                return Err(other("the member's retained log lacks entries"));
            }
            let entries = || batch.entries.iter().map(|(_, entry)| entry);
            let contradicts = |it: LogPosition| {
                let expected = self.ahead.get(&it.index);
                expected.is_some_and(|mark| mark.position != it)
            };
            if entries().map(LogPosition::of).any(contradicts) {
                return Ok(FetchOutcome::Diverged);
            }
            // An import raises the v2 index through a log entry, which can be replayed. Only a jump
            // beyond that was made outside the log.
            let expected_v2_index = entries()
                .filter_map(requested_index)
                .fold(mark.v2_index, u64::max);
            if is_forced_index_bump(expected_v2_index, batch.v2_index) {
                if accepted_bytes == 0 {
                    return Ok(FetchOutcome::ForcedNewCluster);
                }
                // Store the batches before the jump. The next fetch then reports it.
                break;
            }
            positions.extend(entries().map(LogPosition::of));
            (mark.position, mark.revision) = (batch.last(), batch.revision);
            mark.v2_index = batch.v2_index;
            mark.time_ms = batch.entries.last().map_or(mark.time_ms, |&(time, _)| time);
            accepted_bytes = frames.len() - unread.len();
        }
        let has_more = mark.position.index < response.applied.index;
        // Prefer the leader's clock (`dated_at`) to the responding member's (`current_at`). A
        // follower's clock may be ahead, and the archive would then claim to cover a time whose
        // changes it lacks.
        let leader_time_ms = response.dated_at.or(response.current_at);
        mark.time_ms = mark
            .time_ms
            .max(leader_time_ms.filter(|_| !has_more).unwrap_or(0));
        Ok(FetchOutcome::Page(Page {
            frames: frames.slice(..accepted_bytes),
            mark,
            has_more,
            positions,
        }))
    }
}

/// Whether the cluster can have reached the state `later` after it had the state `earlier`.
pub(super) fn can_follow(earlier: &Mark, later: &Mark) -> bool {
    let (from, to) = (earlier.position, later.position);
    from == to
        || from.index < to.index
            && from.term <= to.term
            && from.stamp <= to.stamp
            && earlier.revision <= later.revision
            && earlier.v2_index <= later.v2_index
}

/// Whether the v2 index grew by as much as `--force-new-cluster` adds by default, which is more
/// than any batch of writes can add.
///
/// In quorate 0.2.0 and earlier, a single member that is started with that flag keeps its cluster
/// ID and its log, so this jump is the only sign of it. In later releases, the flag also uses up a
/// log index that no member can supply, and that gap causes a full backup.
pub(super) fn is_forced_index_bump(from: u64, to: u64) -> bool {
    from < to && to >= safe_index(from, Duration::ZERO, Duration::ZERO)
}

/// The v2 index that an [`Operation::advance_index`] entry requests, as in an import.
fn requested_index(entry: &Entry) -> Option<u64> {
    // The request is encoded as a `Publish` by the nonexistent member 0, whose name ends with the
    // index.
    if let Payload::Command(command) = &entry.payload
        && let Operation::Publish(publish) = &command.operation
        && publish.member == NodeId::ZERO
    {
        return publish.name.rsplit(' ').next()?.parse().ok();
    }
    None
}

//! The end of the stored log, and whether a member's entries continue it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_core::NodeId;
use quorate_core::raft::{Entry, Payload};
use quorate_core::store::Operation;
use quorate_core::store::backup::safe_index;
use quorate_runtime::{LogBatch, LogPosition};

use crate::archive::protocol::LogResponse;
use crate::archive::{Error, Mark, other};

/// How many of the last entries are remembered, to compare other processes' objects with them.
const RECENT_MAX: usize = 1 << 16;

#[derive(Debug)]
pub(super) struct Cursor {
    /// The last stored state.
    mark: Mark,
    /// Later states that are in the archive, or may be, by index. The log must lead through them.
    ahead: BTreeMap<u64, Mark>,
    /// The last entries up to `mark`.
    recent: VecDeque<LogPosition>,
}

/// The meaning of a member's response.
#[derive(Debug)]
pub(super) enum Next {
    Page(Page),
    /// The member no longer has the next entries.
    Missing,
    /// The member's state changed outside its log, so the entries cannot be replayed.
    Forced,
    /// The member's log contradicts the archive.
    Diverged,
}

/// The changes that follow the cursor.
#[derive(Debug)]
pub(super) struct Page {
    /// Encoded batches; empty if nothing has changed.
    pub(super) frames: Bytes,
    /// The state after them.
    pub(super) mark: Mark,
    /// Whether the member has further entries.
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

    /// The newest state that is known to have existed.
    pub(super) fn newest(&self) -> Mark {
        self.ahead.last_key_value().map_or(self.mark, |(_, it)| *it)
    }

    /// Notes a state of this timeline, and returns whether it fits the known entries.
    #[must_use]
    pub(super) fn note(&mut self, mark: Mark) -> bool {
        let position = mark.position;
        let known = match self.mark.position.index.checked_sub(position.index) {
            None => Some(self.ahead.entry(position.index).or_insert(mark).position),
            Some(0) => Some(self.mark.position),
            Some(back) => {
                let back = usize::try_from(back).unwrap_or(usize::MAX);
                self.recent.iter().nth_back(back).copied()
            }
        };
        known.is_none_or(|it| it == position)
    }

    /// Moves past a page that is stored.
    pub(super) fn advance(&mut self, page: Page) {
        self.recent.extend(page.positions);
        let excess = self.recent.len().saturating_sub(RECENT_MAX);
        self.recent.drain(..excess);
        self.move_to(page.mark);
    }

    /// Moves to a later state without the entries before it.
    pub(super) fn skip_to(&mut self, mark: Mark) {
        self.recent.clear();
        self.move_to(mark);
    }

    fn move_to(&mut self, mark: Mark) {
        self.mark = mark;
        self.ahead.retain(|&index, _| index > mark.position.index);
    }

    /// `newest` is the value of [`Self::newest`] before the request was sent.
    pub(super) fn interpret(&self, response: &LogResponse, newest: Mark) -> Result<Next, Error> {
        if response.current_at.is_some() && response.applied.index < newest.position.index {
            return Ok(Next::Diverged);
        }
        let Some(frames) = &response.frames else {
            return Ok(Next::Missing);
        };
        if frames.is_empty() && response.applied != self.mark.position {
            return Ok(Next::Diverged);
        }
        let (mut mark, mut positions) = (self.mark, Vec::new());
        let (mut unread, mut length) = (&frames[..], 0);
        while let Some(mut batch) = LogBatch::read(&mut unread)? {
            if !batch.skip_to(mark.position) {
                if length == 0 && batch.after.index == mark.position.index {
                    return Ok(Next::Diverged);
                }
                return Err(other("the member's retained log lacks entries"));
            }
            let entries = || batch.entries.iter().map(|(_, entry)| entry);
            let contradicts = |it: LogPosition| {
                let expected = self.ahead.get(&it.index);
                expected.is_some_and(|mark| mark.position != it)
            };
            if entries().map(LogPosition::of).any(contradicts) {
                return Ok(Next::Diverged);
            }
            let explained = entries()
                .filter_map(requested_index)
                .fold(mark.v2_index, u64::max);
            if is_jump(explained, batch.v2_index) {
                if length == 0 {
                    return Ok(Next::Forced);
                }
                break;
            }
            positions.extend(entries().map(LogPosition::of));
            (mark.position, mark.revision) = (batch.last(), batch.revision);
            mark.v2_index = batch.v2_index;
            mark.time_ms = batch.entries.last().map_or(mark.time_ms, |&(time, _)| time);
            length = frames.len() - unread.len();
        }
        let has_more = mark.position.index < response.applied.index;
        // A follower's own clock may be ahead, and would then promise changes that are not stored.
        let dated_at = response.dated_at.or(response.current_at);
        mark.time_ms = mark
            .time_ms
            .max(dated_at.filter(|_| !has_more).unwrap_or(0));
        Ok(Next::Page(Page {
            frames: frames.slice(..length),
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

/// Whether the v2 index grew as it does in `--force-new-cluster`. A lone member keeps its cluster
/// ID and its log then, so nothing else shows the change. No batch has that many writes.
pub(super) fn is_jump(from: u64, to: u64) -> bool {
    from < to && to >= safe_index(from, Duration::ZERO, Duration::ZERO)
}

/// The index that an entry of [`Operation::advance_index`] asks for, as in an import.
fn requested_index(entry: &Entry) -> Option<u64> {
    if let Payload::Command(command) = &entry.payload
        && let Operation::Publish(publish) = &command.operation
        && publish.member == NodeId::ZERO
    {
        return publish.name.rsplit(' ').next()?.parse().ok();
    }
    None
}

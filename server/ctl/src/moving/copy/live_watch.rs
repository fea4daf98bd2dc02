//! A watch of all keys that is replaced when it falls behind.
//!
//! etcd sends a watch that is behind at most a thousand revisions every 100 ms, and a short pause
//! is enough to put it behind. With writes near that rate, it would never catch up. So a successor
//! starts at the newest revision, and the old watch only has to close the gap.

use std::cell::RefCell;
use std::io;

use super::source_watch::{SourceWatch, Update, revision_of};
use super::spool::Spool;

/// Twice what etcd sends at once, so that a short burst needs no successor.
const SUCCESSOR_LAG_MIN: i64 = 2_000;

/// A successor is not read beyond this, in case the old watch hangs.
const SUCCESSOR_BYTES_MAX: u64 = 64 << 20;

pub(super) struct LiveWatch {
    current: SourceWatch,
    successor: Option<Successor>,
}

struct Successor {
    watch: SourceWatch,
    /// The last revision that the old watch has to deliver.
    after: i64,
    spool: Spool,
}

pub(super) enum Outcome {
    Queued,
    /// Events are missing, usually because they were compacted.
    Gap,
    Ended,
}

impl LiveWatch {
    pub(super) const fn new(current: SourceWatch) -> Self {
        Self {
            current,
            successor: None,
        }
    }

    pub(super) const fn lag(&self) -> i64 {
        self.current.lag()
    }

    pub(super) const fn needs_successor(&self) -> bool {
        self.successor.is_none() && self.lag() >= SUCCESSOR_LAG_MIN
    }

    /// The watch and the empty queue must begin after the same revision, which must not be before
    /// the last one that was received.
    pub(super) fn set_successor(&mut self, watch: SourceWatch, spool: Spool) {
        self.successor = Some(Successor {
            watch,
            after: spool.last,
            spool,
        });
    }

    /// Waits for the next revisions, and adds them to the queue. Cancel-safe.
    pub(super) async fn receive(&mut self, spool: &RefCell<Spool>) -> io::Result<Outcome> {
        let events = match self.next().await? {
            Update::Events(events) => events,
            Update::Gap => return Ok(Outcome::Gap),
            Update::Ended => return Ok(Outcome::Ended),
        };
        let mut spool = spool.borrow_mut();
        let end = self.successor.as_ref().map_or(i64::MAX, |it| it.after);
        for event in events.iter().take_while(|it| revision_of(it) <= end) {
            spool.push(event)?;
        }
        if let Some(successor) = self.successor.take_if(|it| it.after == spool.last) {
            spool.append(successor.spool)?;
            self.current = successor.watch;
        }
        Ok(Outcome::Queued)
    }

    /// Waits for an update of the current watch, and reads the successor meanwhile.
    async fn next(&mut self) -> io::Result<Update> {
        while let Some(successor) = &mut self.successor
            && successor.spool.bytes < SUCCESSOR_BYTES_MAX
        {
            let update = tokio::select! {
                update = self.current.next() => return Ok(update),
                update = successor.watch.next() => update,
            };
            match update {
                Update::Events(events) => {
                    events.iter().try_for_each(|it| successor.spool.push(it))?;
                }
                // The current watch may still be intact, and otherwise reports the failure itself.
                Update::Gap | Update::Ended => self.successor = None,
            }
        }
        Ok(self.current.next().await)
    }
}

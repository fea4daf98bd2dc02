//! Remembers the recent slow syncs of the WAL, to explain a slow write afterwards.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quorate_core::WriteSeq;

/// Shorter syncs are not recorded, because they cannot be why a request was slow.
const DURATION_MIN: Duration = Duration::from_millis(2);
const SYNCS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct RecentSyncs {
    current: Option<(Instant, WriteSeq)>,
    finished: VecDeque<(Instant, Instant)>,
}

impl RecentSyncs {
    pub(crate) fn on_write(&mut self, now: Instant, seq: WriteSeq) {
        let start = self.current.map_or(now, |(start, _)| start);
        self.current = Some((start, seq));
    }

    pub(crate) fn on_persisted(&mut self, now: Instant, through: WriteSeq) {
        let Some((start, last)) = self.current else {
            return;
        };
        // If later writes still wait, the next sync begins now.
        self.current = (through < last).then_some((now, last));
        if now - start >= DURATION_MIN {
            if self.finished.len() == SYNCS_MAX {
                self.finished.pop_front();
            }
            self.finished.push_back((start, now));
        }
    }

    /// How long a write that was pending from `from` to `to` waited for the disk: the two longest
    /// syncs in that period. A write waits only for the sync in progress and for its own, so
    /// counting more would blame a disk that is fast but never idle.
    pub(super) fn wait_between(&self, from: Instant, to: Instant) -> Duration {
        let current = self.current.map(|(start, _)| (start, to));
        let syncs = self.finished.iter().copied().chain(current);
        let mut overlaps = Vec::from_iter(syncs.map(|(start, end)| end.min(to) - start.max(from)));
        overlaps.sort_unstable();
        overlaps.iter().rev().take(2).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_charged_with_the_two_longest_syncs_during_it() {
        let origin = Instant::now();
        let at = |millis| origin + Duration::from_millis(millis);
        let mut syncs = RecentSyncs::default();
        for (seq, start, end) in [(1, 0, 100), (2, 100, 110), (3, 110, 150)] {
            syncs.on_write(at(start), WriteSeq(seq));
            syncs.on_persisted(at(end), WriteSeq(seq));
        }
        syncs.on_write(at(200), WriteSeq(4));
        for (from, to, expected) in [(50, 160, 90), (150, 200, 0), (190, 500, 300)] {
            assert_eq!(syncs.wait_between(at(from), at(to)).as_millis(), expected);
        }
    }
}

//! Counts the recent elections from the log, where each new leader begins a term. Unlike a counter
//! of leader changes, this survives a crash, because the member applies its log again. A leader
//! that keeps crashing would otherwise reset every member's count in turn.

use std::collections::VecDeque;

use quorate_core::{ClusterTime, Duration, Index, Instant, LogId, Replica};

const WINDOW: Duration = Duration::from_secs(600);
const ELECTIONS_MAX: usize = 1000;

pub(super) struct Elections {
    applied: LogId,
    /// The times of the latest elections, oldest first.
    times: VecDeque<ClusterTime>,
}

impl Elections {
    pub(super) const fn new(applied: LogId) -> Self {
        let times = VecDeque::new();
        Self { applied, times }
    }

    /// Runs after each round of the event loop.
    pub(super) fn follow(&mut self, replica: &Replica) {
        let applied = replica.store().applied();
        let mut last = std::mem::replace(&mut self.applied, applied);
        while last.term < applied.term
            && let Some(entry) = replica.raft().entry(last.index.next())
        {
            // The first leader of a cluster has replaced none.
            if entry.id.term != last.term && last.index != Index(0) {
                if self.times.len() == ELECTIONS_MAX {
                    self.times.pop_front();
                }
                self.times.push_back(entry.stamp);
            }
            last = entry.id;
        }
    }

    pub(super) fn recent(&self, replica: &Replica, now: Instant) -> usize {
        let now = replica.raft().cluster_time(now);
        let is_recent = |time: &&ClusterTime| now.since(**time) < WINDOW;
        self.times.iter().filter(is_recent).count()
    }
}

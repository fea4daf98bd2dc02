//! Estimates cluster time from the last log entry and a lower bound on the time elapsed since.

use crate::raft::{Entry, Payload, Raft};
use crate::time::{ClusterTime, Duration, Instant, certain, until_certain};

/// The base of this member's estimate of cluster time: the stamp of its last log entry, and the
/// local time at which that entry arrived. A truncation or restart resets it to the last remaining
/// entry and the current time.
///
/// Using the highest stamp ever seen could expire keys early: a truncated entry may be stamped far
/// later than the entry that replaces it. See TTLs in docs/guarantees.md.
#[derive(Clone, Copy, Debug)]
pub(super) struct Anchor {
    pub(super) stamp: ClusterTime,
    /// A local time by which cluster time had certainly reached `stamp`.
    pub(super) at: Instant,
}

impl Anchor {
    /// Estimates cluster time. The estimate never runs ahead of real time, because the entry was
    /// stamped before it arrived and the elapsed time is discounted for clock rate error.
    pub(super) fn estimate(&self, now: Instant) -> ClusterTime {
        self.stamp + certain(now.since(self.at))
    }

    pub(super) fn reaches(&self, time: ClusterTime) -> Instant {
        self.at + until_certain(time.since(self.stamp))
    }
}

impl Raft {
    /// The best estimate of cluster time: never ahead of true time, and stopped during an outage.
    #[must_use]
    pub fn cluster_time(&self, now: Instant) -> ClusterTime {
        let estimate = self.anchor.estimate(now);
        let limit = self.clock_limit.map(|limit| limit.max(self.anchor.stamp));
        limit.map_or(estimate, |limit| estimate.min(limit))
    }

    /// The stamp of the last log entry.
    pub(crate) fn last_stamp(&self) -> ClusterTime {
        self.log.last_stamp()
    }

    /// The local time at which [`cluster_time`](Self::cluster_time) reaches `time`, unless an entry
    /// arrives or cluster time stops first.
    #[must_use]
    pub(crate) fn reaches(&self, time: ClusterTime) -> Instant {
        self.anchor.reaches(time)
    }

    /// Sets the value at which cluster time stops. If it had stopped at the old limit, it resumes
    /// from that value.
    pub(crate) fn limit_clock(&mut self, now: Instant, limit: Option<ClusterTime>) {
        if limit == self.clock_limit {
            return;
        }
        let stamp = self.cluster_time(now);
        if stamp < self.anchor.estimate(now) {
            self.anchor = Anchor { stamp, at: now };
        }
        self.clock_limit = limit;
    }

    /// If an unapplied entry starts a TTL, a time that is no later than that entry's stamp.
    pub(crate) fn unapplied_ttls_since(&self) -> Option<ClusterTime> {
        (self.last_ttl > self.applied.index).then(|| {
            let first = self.log.get(self.applied.index.next());
            first.map_or(ClusterTime::ZERO, |entry| entry.stamp)
        })
    }

    /// Records a new entry if it starts a TTL. A leader also records the local time, to measure the
    /// commit delay. The stamp cannot measure it, because cluster time may stop meanwhile.
    pub(super) fn track_ttl(&mut self, now: Instant, entry: &Entry) {
        if starts_ttl(entry) {
            self.last_ttl = entry.id.index;
            if self.is_leader() {
                self.ttl_appends.insert(entry.id.index, now);
            }
        }
    }

    /// How long a TTL write of this leader took to commit. Call it for every applied entry.
    pub(crate) fn take_commit_delay(&mut self, now: Instant, entry: &Entry) -> Duration {
        let appended = self.ttl_appends.remove(&entry.id.index);
        appended.map_or(Duration::ZERO, |appended| now.since(appended))
    }
}

pub(super) fn starts_ttl(entry: &Entry) -> bool {
    matches!(&entry.payload, Payload::Command(command) if command.granted().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_estimate_grows_from_the_anchor_a_little_slower_than_the_clock() {
        let anchor = Anchor {
            stamp: ClusterTime(50),
            at: Instant(1000),
        };
        assert_eq!(anchor.estimate(Instant(1000)), ClusterTime(50));
        assert_eq!(
            anchor.estimate(Instant(1)),
            ClusterTime(50),
            "the estimate stays at the anchor if the clock goes back"
        );
        let later = anchor.estimate(Instant(1000) + Duration::from_nanos(1001));
        assert_eq!(later, ClusterTime(1050));
        let reached = anchor.reaches(ClusterTime(1051));
        assert!(anchor.estimate(reached) >= ClusterTime(1051));
        assert!(anchor.estimate(Instant(reached.0 - 2)) < ClusterTime(1051));
    }
}

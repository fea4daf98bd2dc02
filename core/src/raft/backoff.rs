//! Keeps leadership from bouncing between members that have the same problem.
//!
//! A leader hands over by itself only once its [`Reason`] has lasted for a wait, which is longer
//! after a recent handover. Shutdown and a full disk need no wait: a stopping member never leads
//! again, and a leader with a full disk chooses no member that has reported one. The wait for a
//! stalled disk never grows, because nothing may commit meanwhile. A member takes over only once
//! its own disk has the whole log.

use crate::time::{Duration, Instant};

/// The waits start over after this many election timeouts without a handover, which is four times
/// the longest wait.
const RESET_TIMEOUTS: u32 = 1_280;

/// Why a leader would hand over.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reason {
    /// A follower has a higher priority. It may look healthy, and fail whenever it leads.
    Priority,
    /// The leader cannot read its snapshot or its values.
    UnreadableSnapshot,
    /// The leader is throttled. Load that causes this moves along with leadership, so the member
    /// that *takes* over counts the handover.
    Slow,
}

impl Reason {
    /// The waits in election timeouts, by the number of recent handovers. The last one repeats.
    const fn waits(self) -> &'static [u32] {
        match self {
            Self::Priority => &[10, 20, 40, 80, 160, 320],
            Self::UnreadableSnapshot => &[0, 10, 20, 40, 80, 160, 320],
            // It does not keep growing, because a throttled leader accepts no new data meanwhile.
            Self::Slow => &[1, 10],
        }
    }
}

/// This member's recent handovers for one reason. It is kept across terms.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backoff {
    reason: Reason,
    election_timeout: Duration,
    handovers: usize,
    last_handover: Instant,
}

impl Backoff {
    pub(super) fn new(reason: Reason, election_timeout: Duration) -> Self {
        Self {
            reason,
            election_timeout,
            handovers: 0,
            last_handover: Instant::default(),
        }
    }

    /// Whether a reason that has held `since` then has lasted long enough.
    pub(super) fn allows(&self, now: Instant, since: Instant) -> bool {
        let timeouts = self.reason.waits()[self.recent_handovers(now)];
        now.since(since) >= self.election_timeout * timeouts
    }

    pub(super) fn on_handover(&mut self, now: Instant) {
        let most = self.reason.waits().len() - 1;
        self.handovers = most.min(self.recent_handovers(now) + 1);
        self.last_handover = now;
    }

    pub(super) const fn last_handover(&self) -> Instant {
        self.last_handover
    }

    fn recent_handovers(&self, now: Instant) -> usize {
        if now.since(self.last_handover) < self.election_timeout * RESET_TIMEOUTS {
            self.handovers
        } else {
            0
        }
    }
}

//! Timer deadlines. Timers are named so that a trace can show which one fired.

use crate::time::Instant;

/// Raft's timers, in the order in which they are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timer {
    /// The leader must have heard from a quorum by now (thesis §6.2). It is handled first, so that
    /// a leader that was paused steps down before it sends anything.
    CheckQuorum,
    /// The leader has not answered a probe: see `failover`.
    Probe,
    Election,
    Heartbeat,
    /// A leadership transfer timed out, or the next attempt is due (thesis §3.10).
    Transfer,
    Seal,
    Pipeline,
    /// The peers that were asked have not confirmed the read round.
    ReadRound,
    /// A follower with a slow checkpoint may write again.
    Pace,
}

impl Timer {
    pub(super) const ALL: [Self; 9] = [
        Self::CheckQuorum,
        Self::Probe,
        Self::Election,
        Self::Heartbeat,
        Self::Transfer,
        Self::Seal,
        Self::Pipeline,
        Self::ReadRound,
        Self::Pace,
    ];
}

#[derive(Clone, Debug, Default)]
pub(super) struct Timers {
    due: [Option<Instant>; Timer::ALL.len()],
}

impl Timers {
    pub(super) fn set(&mut self, timer: Timer, at: Instant) {
        self.due[timer as usize] = Some(at);
    }

    pub(super) fn set_no_later(&mut self, timer: Timer, at: Instant) {
        let due = self.due[timer as usize].get_or_insert(at);
        *due = at.min(*due);
    }

    pub(super) fn clear(&mut self, timer: Timer) {
        self.due[timer as usize] = None;
    }

    pub(super) fn is_set(&self, timer: Timer) -> bool {
        self.due[timer as usize].is_some()
    }

    /// Clears `timer` if it is due, and returns whether it was.
    pub(super) fn expire(&mut self, timer: Timer, now: Instant) -> bool {
        let due = self.due[timer as usize].is_some_and(|at| at <= now);
        if due {
            self.clear(timer);
        }
        due
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.due.iter().flatten().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_fires_once_and_not_before_its_time() {
        let mut timers = Timers::default();
        assert_eq!(timers.deadline(), None);
        timers.set(Timer::Seal, Instant(5));
        timers.set(Timer::Election, Instant(3));
        assert_eq!(timers.deadline(), Some(Instant(3)));
        assert!(!timers.expire(Timer::Election, Instant(2)));
        assert!(timers.expire(Timer::Election, Instant(3)));
        assert!(!timers.expire(Timer::Election, Instant(4)));
        assert_eq!(timers.deadline(), Some(Instant(5)));
    }

    #[test]
    fn every_timer_has_its_own_slot() {
        for (position, timer) in Timer::ALL.into_iter().enumerate() {
            assert_eq!(timer as usize, position);
        }
    }
}

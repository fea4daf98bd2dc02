//! Moves leadership to the healthy member with the highest priority.
//!
//! Elections ignore priorities, so they take no longer. Instead, a follower with a priority keeps
//! announcing it while it is healthy, and a leader with a lower one transfers leadership to it.

use crate::ids::NodeId;
use crate::raft::Raft;
use crate::raft::role::RoleState;
use crate::time::{Duration, Instant};

/// A follower must have been ready to lead for this many election timeouts.
const READY_TIMEOUTS: u32 = 10;
/// A member that looks healthy as a follower may fail whenever it leads. So each transfer doubles
/// that wait, up to this many times.
const DOUBLINGS_MAX: u32 = 5;
/// The wait is back to normal after this many election timeouts without a transfer, which is four
/// times the longest wait.
const RESET_TIMEOUTS: u32 = 4 * (READY_TIMEOUTS << DOUBLINGS_MAX);
/// An announcement is valid for this many election timeouts. The follower repeats it about twice
/// per timeout.
const VALID_TIMEOUTS: u32 = 2;

/// An unbroken series of announcements from a follower that is ready to lead.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidacy {
    priority: u16,
    since: Instant,
    valid_until: Instant,
}

/// Counts the transfers that this member recently started for one reason. It is kept across
/// terms, so that the wait is longer if leadership comes back.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backoff {
    doublings: u32,
    reset_at: Instant,
}

impl Backoff {
    fn doublings(&self, now: Instant) -> u32 {
        if now < self.reset_at {
            self.doublings
        } else {
            0
        }
    }

    pub(super) fn wait(&self, now: Instant, timeout: Duration) -> Duration {
        timeout * (READY_TIMEOUTS << self.doublings(now))
    }

    pub(super) fn on_transfer(&mut self, now: Instant, timeout: Duration) {
        self.doublings = DOUBLINGS_MAX.min(self.doublings(now) + 1);
        self.reset_at = now + timeout * RESET_TIMEOUTS;
    }
}

impl Raft {
    /// Handles a follower's announcement at a leader whose own priority is `own`. Writes wait while
    /// a transfer runs, so one starts only here, when the target has just shown that it is healthy.
    pub(crate) fn on_priority(&mut self, now: Instant, from: NodeId, priority: u16, own: u16) {
        let timeout = self.config.election_timeout;
        let is_ready = priority > 0
            && self.configurations.in_force().voters.contains(&from)
            && self.could_lead(now, from);
        let lag_max = timeout / 4 + 2 * self.config.heartbeat_interval;
        let Some(health) = self.progress_mut(from).map(|it| &mut it.health) else {
            return;
        };
        let earlier = health.candidacy.filter(|it| now < it.valid_until);
        let since = earlier.map_or(now, |it| it.since);
        health.candidacy = (is_ready && health.lag(now) <= lag_max).then_some(Candidacy {
            priority,
            since,
            valid_until: now + timeout * VALID_TIMEOUTS,
        });
        let mut voters = self.configurations.in_force().voters.iter();
        let is_best = self.priority_of(now, from) > own
            && voters.all(|&it| self.priority_of(now, it) <= priority);
        // Wait for a snapshot in transit too, because a new leader would have to send it again.
        let is_busy = self.is_handing_over()
            || self.is_sending_snapshot()
            || self.configurations.in_force().is_joint();
        if is_best && !is_busy && now.since(since) >= self.priority_backoff.wait(now, timeout) {
            self.priority_backoff.on_transfer(now, timeout);
            self.transfer(now, from);
        }
    }

    /// The priority of a follower that is ready to lead, and otherwise zero.
    pub(super) fn priority_of(&self, now: Instant, peer: NodeId) -> u16 {
        let RoleState::Leader(leadership) = &self.role else {
            return 0;
        };
        let progress = leadership.progress.get(&peer);
        let candidacy = progress.and_then(|it| it.health.candidacy);
        candidacy.map_or(0, |it| if now < it.valid_until { it.priority } else { 0 })
    }
}

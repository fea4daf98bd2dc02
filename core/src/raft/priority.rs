//! Moves leadership to the healthy member with the highest priority.
//!
//! Elections ignore priorities, so they take no longer. Instead, a follower with a priority keeps
//! announcing it while it is healthy, and a leader with a lower one transfers leadership to it.

use crate::ids::NodeId;
use crate::raft::Raft;
use crate::raft::role::RoleState;
use crate::time::Instant;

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
        if priority == 0 {
            health.declined_at = Some(now);
        }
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
        if is_best && !is_busy && self.priority_backoff.allows(now, since) {
            self.priority_backoff.on_handover(now);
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

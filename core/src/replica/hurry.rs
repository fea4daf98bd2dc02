//! Suspends the pacing for slow checkpoints, so that it makes no client miss its deadline.
//!
//! Pacing saves room in the backlog for later writes. After a burst there may be none, but a member
//! cannot tell a burst from a lasting load. The client's deadline therefore decides. All members
//! must know, because followers pace their WAL writes too.

use super::Replica;
use crate::membership::MembershipMessage;
use crate::time::{Duration, Instant};

/// The longest suspension, whatever a client or a peer asks for.
const SUSPENSION_MAX: Duration = Duration::from_secs(30);

impl Replica {
    /// Handles [`Input::Hurry`](super::Input::Hurry).
    pub(super) fn on_hurry(&mut self, now: Instant, time_left: Duration) {
        let time = time_left.min(SUSPENSION_MAX);
        self.suspend_pacing(now, time);
        // The writes of a burst have about the same deadline, and need one notice between them.
        let is_news = now + time >= self.hurry_announced_until + self.config.heartbeat_interval;
        if is_news && self.leader_for_requests().is_some() && !self.has_withdrawn() {
            self.hurry_announced_until = now + time;
            self.broadcast_notice(&MembershipMessage::Hurry { time });
        }
    }

    pub(super) fn suspend_pacing(&mut self, now: Instant, time: Duration) {
        self.schedule.suspend_pacing(now + time.min(SUSPENSION_MAX));
    }
}

//! Limits how many appends and ReadIndex rounds are in flight to a peer, and how often they start.
//!
//! With one message in flight, a request waits for the previous round trip and then for its own.
//! On a fast network that is best, because the wait is short and fills the next batch. On a slow
//! one, messages overlap instead, and are spaced out so that busy members still send batches.
//!
//! A peer that answers heartbeats without acknowledging entries has a stalled disk. It gets about
//! one more batch per heartbeat, because it applies committed entries from memory, and so keeps
//! serving its clients.

use alloc::collections::BTreeMap;
use core::cmp::Reverse;

use crate::ids::NodeId;
use crate::raft::{Raft, quorum};
use crate::thresholds::Thresholds;
use crate::time::{Duration, Instant};

/// At a steady rate, at most this many messages start per round trip.
const MESSAGES_PER_ROUND_TRIP: u32 = 32;

/// The messages that may start at once after a pause.
const BURST: u32 = 16;

/// A peer with a stalled disk may have this many times the usual number of batches in flight, which
/// lasts for about a minute.
const STALLED_DEPTH_FACTOR: usize = 8;

/// The limits on overlapping messages to one peer. They affect speed, never safety.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Window {
    /// The most messages in flight.
    pub(crate) depth: usize,
    /// No further batch joins those in flight once they have this many bytes.
    pub(crate) bytes: usize,
    /// The mean time between two messages.
    pub(crate) gap: Duration,
}

impl Window {
    pub(crate) const SINGLE: Self = Self {
        depth: 1,
        bytes: 0,
        gap: Duration::ZERO,
    };

    /// For a peer with a stalled disk, whose responses set the pace.
    pub(super) const fn stalled(limits: &Thresholds) -> Self {
        Self {
            depth: (limits.pipeline_depth_max).saturating_mul(STALLED_DEPTH_FACTOR),
            bytes: limits.pipeline_bytes_max,
            gap: Duration::ZERO,
        }
    }

    /// The window for a link with this round-trip time. Messages overlap only if more than two of
    /// the shortest gaps fit in a round trip.
    fn new(round_trip: Duration, limits: &Thresholds) -> Self {
        if round_trip / 2 <= limits.pipeline_gap_min {
            return Self::SINGLE;
        }
        Self {
            depth: limits.pipeline_depth_max,
            bytes: limits.pipeline_bytes_max,
            gap: (round_trip / MESSAGES_PER_ROUND_TRIP).max(limits.pipeline_gap_min),
        }
    }
}

/// A token bucket for the messages of a [`Window`]. It is stored as one time: each gap by which
/// `next` lies in the past is a saved token, and each message moves `next` forward by one gap.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pace {
    /// When the next message may start, if others are in flight.
    pub(crate) next: Instant,
}

impl Pace {
    pub(crate) fn on_sent(&mut self, now: Instant, window: Window) {
        if window.depth > 1 {
            // Idle time earns tokens for at most one burst.
            let saved = u64::try_from((window.gap * (BURST - 1)).as_nanos()).unwrap_or(u64::MAX);
            let earliest = Instant(now.0.saturating_sub(saved));
            self.next = self.next.clamp(earliest, now) + window.gap;
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct RoundTrips(BTreeMap<NodeId, Duration>);

impl RoundTrips {
    pub(super) fn window_to(&self, peer: NodeId, limits: &Thresholds) -> Window {
        Window::new(self.to(peer), limits)
    }

    pub(super) fn to(&self, peer: NodeId) -> Duration {
        self.0.get(&peer).copied().unwrap_or_default()
    }
}

impl Raft {
    pub(crate) fn set_round_trip(&mut self, peer: NodeId, round_trip: Duration) {
        if peer != self.id && self.disks.contains_key(&peer) {
            let round_trip = round_trip.min(self.config.election_timeout);
            self.round_trips.0.insert(peer, round_trip);
        }
    }

    /// The window for read rounds, which go to the leader or, from the leader, to a quorum.
    pub(crate) fn read_window(&self) -> Window {
        let round_trip = match self.leader() {
            Some(leader) if leader == self.id => {
                // The shortest round trip within which a quorum responds.
                let round_trip = |node| Reverse(self.round_trips.to(node));
                quorum::reached(self.configurations.in_force(), round_trip).0
            }
            Some(leader) => self.round_trips.to(leader),
            None => Duration::ZERO,
        };
        Window::new(round_trip, &self.thresholds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_followed_by_one_message_per_gap() {
        let window = Window {
            depth: 64,
            bytes: 1,
            gap: Duration::from_nanos(10),
        };
        let (mut pace, mut sent) = (Pace::default(), alloc::vec::Vec::new());
        for now in (1000..1030).map(Instant) {
            while pace.next <= now {
                pace.on_sent(now, window);
                sent.push(now.0);
            }
        }
        assert_eq!(sent[BURST as usize - 1..], [1000, 1010, 1020]);
    }
}

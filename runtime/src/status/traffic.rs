//! Append counts, rates and latencies for the v2 statistics endpoints.

use std::collections::{BTreeMap, VecDeque};

use quorate_core::raft::{Entry, Message, MessageBody};
use quorate_core::{Duration, Instant, NodeId};

/// Append statistics since startup and, on the leader, per follower since its election.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    /// Appends received.
    pub received: u64,
    /// Appends sent.
    pub sent: u64,
    pub(crate) receiving: Flow,
    pub(crate) sending: Flow,
    /// The leader's statistics per follower. A follower appears with the first append sent to it.
    pub followers: BTreeMap<NodeId, Follower>,
}

/// The leader's statistics for one follower.
#[derive(Clone, Debug, Default)]
pub struct Follower {
    /// Append responses received.
    pub answered: u64,
    /// How often the follower was reported unreachable.
    pub failed: u64,
    /// The time from the oldest unacknowledged append to the next response, in milliseconds.
    pub latency: Latency,
    unacknowledged_since: Option<Instant>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Flow(VecDeque<(Instant, usize)>);

/// Append throughput.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rate {
    /// Appends per second.
    pub messages: f64,
    /// Approximate bytes per second.
    pub bytes: f64,
}

/// Latency statistics, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Latency {
    /// The latest sample.
    pub current: f64,
    /// The smallest sample.
    pub minimum: f64,
    /// The largest sample.
    pub maximum: f64,
    count: f64,
    sum: f64,
    squares: f64,
}

impl Traffic {
    pub(crate) fn on_send(&mut self, now: Instant, to: NodeId, message: &Message) {
        if let MessageBody::Append { entries, .. } = &message.body {
            self.sent += 1;
            self.sending.add(now, entries);
            let follower = self.followers.entry(to).or_default();
            follower.unacknowledged_since.get_or_insert(now);
        }
    }

    pub(crate) fn on_receive(&mut self, now: Instant, from: NodeId, message: &Message) {
        if let MessageBody::Append { entries, .. } = &message.body {
            self.received += 1;
            self.receiving.add(now, entries);
        }
        if matches!(message.body, MessageBody::AppendReply { .. })
            && let Some(follower) = self.followers.get_mut(&from)
        {
            follower.answered += 1;
            if let Some(sent_at) = follower.unacknowledged_since.take() {
                follower.latency.add(now.since(sent_at));
            }
        }
    }

    pub(crate) fn on_unreachable(&mut self, peer: NodeId) {
        if let Some(follower) = self.followers.get_mut(&peer) {
            follower.failed += 1;
            follower.unacknowledged_since = None;
        }
    }

    pub(crate) fn on_leader_change(&mut self) {
        self.followers.clear();
    }
}

impl Flow {
    /// The number of appends that a rate covers, as in etcd.
    const APPENDS_MAX: usize = 200;

    const FIXED_BYTES: usize = 48;

    fn add(&mut self, now: Instant, entries: &[Entry]) {
        if self.0.len() == Self::APPENDS_MAX {
            self.0.pop_front();
        }
        let bytes = entries.iter().map(Entry::weight).sum::<usize>();
        self.0.push_back((now, Self::FIXED_BYTES + bytes));
    }

    /// The rate over the recorded appends, or zero if there was none in the last second.
    pub(crate) fn rate(&self, now: Instant) -> Rate {
        let (Some((first, _)), Some((last, _))) = (self.0.front(), self.0.back()) else {
            return Rate::default();
        };
        let seconds = last.since(*first).as_secs_f64();
        if seconds == 0.0 || now.since(*last) > Duration::from_secs(1) {
            return Rate::default();
        }
        let bytes: usize = self.0.iter().map(|(_, bytes)| bytes).sum();
        Rate {
            messages: self.0.len() as f64 / seconds,
            bytes: bytes as f64 / seconds,
        }
    }
}

impl Latency {
    /// The mean, or 0 without samples.
    #[must_use]
    pub fn average(&self) -> f64 {
        self.sum / self.count.max(1.0)
    }

    /// The standard deviation, or 0 without samples.
    #[must_use]
    pub fn deviation(&self) -> f64 {
        let variance = self.squares / self.count.max(1.0) - self.average().powi(2);
        variance.max(0.0).sqrt()
    }

    fn add(&mut self, took: Duration) {
        let millis = took.as_secs_f64() * 1000.0;
        let is_first = self.count == 0.0;
        self.current = millis;
        self.minimum = if is_first {
            millis
        } else {
            self.minimum.min(millis)
        };
        self.maximum = self.maximum.max(millis);
        self.count += 1.0;
        self.sum += millis;
        self.squares += millis * millis;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_covers_only_the_latest_appends() {
        let mut flow = Flow::default();
        let at = |millis: u64| Instant(millis * 1_000_000);
        assert_eq!(flow.rate(at(0)), Rate::default());
        flow.add(at(0), &[]);
        assert_eq!(
            flow.rate(at(0)),
            Rate::default(),
            "one append gives no rate"
        );
        for count in 1..=300 {
            flow.add(at(count * 10), &[]);
        }
        let rate = flow.rate(at(3_500));
        assert!((100.0..101.0).contains(&rate.messages), "{rate:?}");
        assert!((4_800.0..4_848.0).contains(&rate.bytes), "{rate:?}");
        assert_eq!(
            flow.rate(at(4_001)),
            Rate::default(),
            "the rate is zero after an idle second"
        );
    }

    #[test]
    fn latency_statistics_summarize_the_samples() {
        let mut latency = Latency::default();
        assert_eq!((latency.average(), latency.deviation()), (0.0, 0.0));
        for millis in [2, 4, 6] {
            latency.add(Duration::from_millis(millis));
        }
        assert_eq!(latency.current, 6.0);
        assert_eq!((latency.minimum, latency.maximum), (2.0, 6.0));
        assert!((latency.average() - 4.0).abs() < 1e-9);
        assert!((latency.deviation() - (8.0_f64 / 3.0).sqrt()).abs() < 1e-9);
    }
}

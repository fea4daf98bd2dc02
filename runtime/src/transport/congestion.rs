//! Congestion control between members: quinn's Cubic, with a floor under its window.
//!
//! Cubic treats every loss as congestion, so 1% loss limits it to about a dozen packets per round
//! trip. The floor is twice what the path has been delivering in its shortest round trip, like the
//! window of BBR. It doubles while the path keeps up, and queues at most one round trip of data at
//! a bottleneck. It is suspended after ECN marks, an outage, or more than about 3% loss.
//!
//! Loss is tracked as a *debt*: each lost byte adds one, and 32 acknowledged bytes repay one. At 1%
//! loss, the debt is repaid faster than it grows. At 5% it passes 32 KiB, and the floor is zero
//! until the debt is back within that limit.
//!
//! quinn's BBR is no alternative as of quinn-proto 0.11.19. Its bandwidth estimate never falls, it
//! ignores ECN and persistent congestion, and its window grows without limit on a connection that
//! is not saturated, which is the usual state between members.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

/// With the default of 12 KB, the first writes after a reconnect take several round trips.
const INITIAL_WINDOW_BYTES: u64 = 64 << 10;

/// One lost byte is tolerated for this many acknowledged ones. That limit detects congestion at a
/// policer or a switch with small buffers, where round trips do not grow.
const ACKED_PER_LOST: u64 = 32;

/// The most loss that is tolerated beyond that rate.
const DEBT_BYTES_MAX: u64 = 32 << 10;

/// Acknowledgements arrive in bursts, so a shorter sample would overestimate the delivery rate.
const SAMPLE_DURATION_MIN: Duration = Duration::from_millis(10);

pub(super) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let mut config = CubicConfig::default();
        config.initial_window(INITIAL_WINDOW_BYTES);
        Box::new(TolerantCubic {
            cubic: Cubic::new(Arc::new(config), now, mtu),
            floor: Floor::new(now),
        })
    }
}

#[derive(Clone)]
struct TolerantCubic {
    cubic: Cubic,
    floor: Floor,
}

impl Controller for TolerantCubic {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet: u64) {
        self.cubic.on_sent(now, bytes, last_packet);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        is_app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.floor.on_ack(now, bytes, is_app_limited, rtt.min());
        self.cubic.on_ack(now, sent, bytes, is_app_limited, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        is_app_limited: bool,
        largest: Option<u64>,
    ) {
        self.cubic
            .on_end_acks(now, in_flight, is_app_limited, largest);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        lost_bytes: u64,
    ) {
        // An event without lost bytes is an ECN mark.
        if is_persistent || lost_bytes == 0 {
            self.floor.suspend(self.window());
        } else {
            self.floor.on_loss(lost_bytes);
        }
        self.cubic
            .on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(self.floor.bytes)
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[derive(Clone)]
struct Floor {
    bytes: u64,
    /// Lost bytes that later deliveries have not made up for. Above its limit, the floor is 0.
    debt_bytes: u64,
    sample: Sample,
}

#[derive(Clone)]
struct Sample {
    started: Instant,
    bytes: u64,
    /// Whether the sender ran out of data, so that the path might have delivered more.
    is_app_limited: bool,
}

impl Sample {
    const fn new(started: Instant) -> Self {
        Self {
            started,
            bytes: 0,
            is_app_limited: false,
        }
    }
}

impl Floor {
    const fn new(now: Instant) -> Self {
        Self {
            bytes: 0,
            debt_bytes: 0,
            sample: Sample::new(now),
        }
    }

    fn on_ack(&mut self, now: Instant, bytes: u64, is_app_limited: bool, rtt_min: Duration) {
        self.debt_bytes = self.debt_bytes.saturating_sub(bytes / ACKED_PER_LOST);
        self.sample.bytes += bytes;
        self.sample.is_app_limited |= is_app_limited;
        let elapsed = now.saturating_duration_since(self.sample.started);
        if elapsed < rtt_min.max(SAMPLE_DURATION_MIN) {
            return;
        }
        let sample = std::mem::replace(&mut self.sample, Sample::new(now));
        if self.debt_bytes > DEBT_BYTES_MAX {
            return;
        }
        if !sample.is_app_limited {
            // Lower the floor only gradually, since one retransmission can stall a whole sample.
            self.bytes -= self.bytes / 8;
        }
        let delivered = u128::from(sample.bytes) * rtt_min.as_nanos() / elapsed.as_nanos();
        let delivered = u64::try_from(delivered).unwrap_or(sample.bytes);
        self.bytes = self.bytes.max(2 * delivered);
    }

    const fn on_loss(&mut self, bytes: u64) {
        self.debt_bytes += bytes;
        if self.debt_bytes > DEBT_BYTES_MAX {
            self.bytes = 0;
        }
    }

    /// Leaves the window to Cubic, as if a whole `window` had been lost.
    fn suspend(&mut self, window: u64) {
        self.debt_bytes = self.debt_bytes.max(DEBT_BYTES_MAX + window);
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(30);
    const PACKET_BYTES: u64 = 1400;

    /// Delivers `packets` per round trip for three seconds, and loses one in `loss_period`. Returns
    /// the floor in packets.
    fn run(floor: &mut Floor, packets: u32, loss_period: u32, is_app_limited: bool) -> u64 {
        let start = floor.sample.started;
        for packet in 1..=100 * packets {
            if packet % loss_period == 0 {
                floor.on_loss(PACKET_BYTES);
            } else {
                floor.on_ack(
                    start + RTT * packet / packets,
                    PACKET_BYTES,
                    is_app_limited,
                    RTT,
                );
            }
        }
        floor.bytes / PACKET_BYTES
    }

    #[test]
    fn the_floor_follows_the_delivery_rate_while_loss_is_rare() {
        let mut floor = Floor::new(Instant::now());
        for (case, packets, loss_period, is_app_limited, expected) in [
            ("1% loss", 500, 100, false, 980..=1000),
            ("an idle sender", 1, u32::MAX, true, 980..=1000),
            ("a slower path", 100, 100, false, 190..=200),
            ("5% loss", 100, 20, false, 0..=0),
            ("recovery", 500, 100, false, 980..=1000),
        ] {
            let window = run(&mut floor, packets, loss_period, is_app_limited);
            assert!(expected.contains(&window), "{case}: {window} packets");
        }
    }

    #[test]
    fn ecn_and_persistent_congestion_leave_the_window_to_cubic() {
        let now = Instant::now();
        for (is_persistent, lost_bytes, keeps_floor) in [
            (false, PACKET_BYTES, true),
            (false, 0, false),
            (true, PACKET_BYTES, false),
        ] {
            let mut controller = TolerantCubic {
                cubic: Cubic::new(Arc::default(), now, 1200),
                floor: Floor::new(now),
            };
            run(&mut controller.floor, 100, u32::MAX, false);
            controller.on_congestion_event(now + RTT, now, is_persistent, lost_bytes);
            assert_eq!(controller.window() > controller.cubic.window(), keeps_floor);
        }
    }
}

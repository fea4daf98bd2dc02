//! The limited bandwidth of one direction of a link (N15), which three lanes share.

use std::time::Duration;

use super::clock::Time;

/// The transport's streams, highest priority first.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lane {
    Control,
    Bulk,
    Snapshot,
}

#[derive(Clone, Debug)]
pub(crate) struct Bandwidth {
    bytes_per_second: u64,
    idle_at: [Time; 3],
}

impl Bandwidth {
    pub(crate) const fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second,
            idle_at: [Time(0); 3],
        }
    }

    pub(crate) const fn backlog(&self, now: Time, lane: Lane) -> Duration {
        self.idle_at[lane as usize].since(now)
    }

    /// Queues a message and returns the time until its last byte is sent. It waits for its own lane
    /// and higher ones, and delays later messages of its own and lower ones.
    pub(crate) fn transmit(&mut self, now: Time, lane: Lane, bytes: usize) -> Duration {
        let duration = Duration::from_nanos(bytes as u64 * 1_000_000_000 / self.bytes_per_second);
        for idle_at in &mut self.idle_at[lane as usize..] {
            *idle_at = now.max(*idle_at) + duration;
        }
        self.backlog(now, lane)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_overtakes_bulk_but_shares_the_capacity() {
        let mut link = Bandwidth::new(1_000);
        let mut millis = |lane, bytes| link.transmit(Time(0), lane, bytes).as_millis();
        assert_eq!(millis(Lane::Snapshot, 500), 500);
        assert_eq!(millis(Lane::Bulk, 2_000), 2_000);
        assert_eq!(millis(Lane::Control, 10), 10);
        assert_eq!(millis(Lane::Bulk, 10), 2_020);
        assert_eq!(millis(Lane::Snapshot, 10), 2_530);
    }
}

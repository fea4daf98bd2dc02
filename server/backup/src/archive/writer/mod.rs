//! The writer keeps an archive up to date. It implements `backup run` and `backup full`.
//!
//! `machine::Machine` is a state machine that makes all decisions without a clock, a socket or a
//! file. [`run`] connects it to the members and the object store. `drill`, a simulation test,
//! connects it to a model with seeded faults.
//!
//! | Module | Decides |
//! |---|---|
//! | `machine` | Which cluster and timeline to write, and when to exit |
//! | `endpoints` | Which cluster the endpoints serve, and which member to contact |
//! | `session` | For one timeline: when to take a full backup, to check and to delete |
//! | `log` | Whether a member's entries continue the stored ones |
//! | `chain` | Whether the listed objects lead to the latest state |
//!
//! Invariants:
//! - If [`Status::restorable`] is set, every write acknowledged before that moment can be restored:
//!   a later listing showed a full backup and a log without gaps, both readable with the current
//!   keys.
//! - The writer moves to another cluster only if a majority of the configured endpoints serve it.
//! - It keeps no state outside the archive, so it may be killed at any time.
//!
//! Points in time of type `Duration` count from the start of the process, so zero means "at once".

mod action;
mod chain;
#[cfg(test)]
mod drill;
mod driver;
mod endpoints;
mod log;
mod machine;
mod report;
mod session;

use std::time::Duration;

use quorate_util::Backoff;

pub use driver::{Clock, Members, run};
pub use report::Status;

/// The writer's configuration.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The client URLs that the user gave.
    pub endpoints: Vec<String>,
    /// The time between two writes of changes.
    pub interval: Duration,
    /// The time between two full backups.
    pub full_interval: Duration,
    /// How far back every point stays restorable. Zero deletes nothing.
    pub retention: Duration,
    /// Whether to take one full backup and exit.
    pub is_once: bool,
}

impl Settings {
    fn pause(&self, failures: u32, limit: Duration) -> Duration {
        let first = self.interval.min(Duration::from_secs(1));
        Backoff::new(first, limit)
            .after(failures.saturating_sub(1))
            .next_pause()
    }
}

/// A point in time, by the monotonic clock and the wall clock of the writer's host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    /// The monotonic time since the start. All timers use it.
    pub elapsed: Duration,
    /// The Unix time in milliseconds, which may jump.
    pub unix_ms: u64,
}

impl Moment {
    /// The time from this moment until `now`. It is the larger of the two clocks' differences, so
    /// that neither a jump back of the wall clock nor a suspended host makes a backup look recent.
    #[must_use]
    pub fn age(self, now: Self) -> Duration {
        let by_wall_clock = Duration::from_millis(now.unix_ms.saturating_sub(self.unix_ms));
        by_wall_clock.max(now.elapsed.saturating_sub(self.elapsed))
    }
}

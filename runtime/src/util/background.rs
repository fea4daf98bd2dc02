//! Lowers the CPU use of background threads, so that client requests run first.

use std::thread;
use std::time::Duration;

/// On a busy machine, a [`Pace`] limits its thread to the time of one core divided by this.
const DUTY_DIVISOR: u32 = 6;

/// A rest lasts at most this many times as long as the thread has waited for a core.
const REST_PER_WAIT: u32 = 10;

/// Limits the share of a core that a thread takes while other threads need it.
///
/// A nice value alone cannot do that: even at 19, a running thread keeps its core until the next
/// scheduler tick, while requests queue up. `SCHED_IDLE` gives way at once, but starves the thread
/// on a busy machine, and only a privileged thread can leave it again.
pub(crate) struct Pace {
    /// The thread's [`scheduler_times`] at the end of the last rest.
    times: Option<(Duration, Duration)>,
}

impl Pace {
    /// Starts to measure the calling thread.
    pub(crate) fn start() -> Self {
        Self {
            times: scheduler_times(),
        }
    }

    /// Sleeps if the thread has had to wait for a core since the last call.
    pub(crate) fn rest(&mut self) {
        if let Some((ran_before, waited_before)) = self.times
            && let Some((ran, waited)) = scheduler_times()
        {
            let ran = ran.saturating_sub(ran_before);
            let waited = waited.saturating_sub(waited_before);
            thread::sleep(pause(ran, waited));
            self.times = scheduler_times();
        }
    }
}

/// How long to sleep, given how long the thread ran and waited for a core. It is zero on an idle
/// machine, and on one that is so busy that the thread got less than its share anyway.
fn pause(ran: Duration, waited: Duration) -> Duration {
    let rest = (ran * (DUTY_DIVISOR - 1)).saturating_sub(waited);
    rest.min(waited * REST_PER_WAIT)
}

/// How long the calling thread has run, and how long it has waited for a core. Linux only.
fn scheduler_times() -> Option<(Duration, Duration)> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let mut fields = text
        .split(' ')
        .map(|it| it.parse().map(Duration::from_nanos));
    Some((fields.next()?.ok()?, fields.next()?.ok()?))
}

/// Raises the calling thread's nice value by `steps`, if permitted.
#[cfg(target_os = "linux")]
pub(crate) fn lower_priority(steps: i32) {
    // On Linux, this affects only the calling thread.
    let _ = rustix::process::nice(steps);
}

/// Other systems have no nice value per thread.
#[cfg(not(target_os = "linux"))]
pub(crate) const fn lower_priority(_steps: i32) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_rests_only_while_it_competes_and_gets_more_than_its_share() {
        let millis = Duration::from_millis;
        for (waited, rest) in [(0, 0), (1, 10), (10, 40), (50, 0), (500, 0)] {
            assert_eq!(pause(millis(10), millis(waited)), millis(rest));
        }
    }
}

//! Keeps an outage from expiring the TTLs and leases of clients that could not renew them.
//!
//! While anything has a TTL, a healthy cluster applies an entry at least once per *tick*, which is
//! usually one election timeout near a deadline, and up to a minute far from any. A longer gap is
//! an outage, whatever caused it: a lost quorum, stalled disks or paused processes.
//!
//! * Cluster time stops one and a half ticks after the last applied entry, so the rest of the
//!   outage counts against no TTL. Each entry records cluster time, so later leaders inherit the
//!   stop.
//! * Afterwards, clients get a grace period to reconnect. It grows with the outage, as their
//!   back-off does. Every member tracks it, because any may become leader before it ends.
//!
//! A grace period never keeps a key for more than its own TTL beyond its deadline. That bound needs
//! no state, so a dead client's key expires however often the leader changes.

use super::expiry::tick_min;
use crate::config::Config;
use crate::time::{ClusterTime, Duration, Instant};

/// The longest grace period, in election timeouts. Keys expire in order, so one key in its grace
/// period delays all that are due after it.
const GRACE_TIMEOUTS_MAX: u32 = 30;

/// The shortest grace period, in election timeouts, of a member that has just started, and so
/// missed when an outage began.
const RESTART_TIMEOUTS: u32 = 5;

#[derive(Clone, Debug)]
pub(super) struct Outages {
    election_timeout: Duration,
    tick_min: Duration,
    expiry_interval: Duration,
    last_applied: LastApplied,
    grace: Option<Grace>,
}

/// When this member last applied an entry of the current term.
#[derive(Clone, Copy, Debug)]
enum LastApplied {
    /// No later than this time, which is when the process started or first learned of TTLs from
    /// earlier terms.
    Before(Instant),
    /// Nothing has a TTL, so an idle log is no outage.
    Irrelevant,
    /// The next entry is due `tick` later. What that entry does to the tick must not count, or a
    /// new short TTL would make an outage of the idle time before it.
    At { at: Instant, tick: Duration },
    /// During a long tick, which a TTL in the log cut short at this time.
    Interrupted(Instant),
}

#[derive(Clone, Copy, Debug)]
struct Grace {
    start: ClusterTime,
    length: Duration,
}

impl Outages {
    pub(super) fn new(config: &Config, now: Instant) -> Self {
        Self {
            election_timeout: config.election_timeout,
            tick_min: tick_min(config),
            expiry_interval: config.expiry_interval,
            last_applied: LastApplied::Before(now),
            grace: None,
        }
    }

    /// Records that the log has a TTL that is not applied yet. Another member may have acknowledged
    /// it, and its client needs a grace period if an outage begins now (T11).
    pub(super) fn on_unapplied_ttl(&mut self, now: Instant) {
        if let LastApplied::At { at, tick } = self.last_applied
            && now + clock_lead_max(self.tick_min) < at + clock_lead_max(tick)
        {
            self.last_applied = LastApplied::Interrupted(now);
        }
    }

    /// Records that this member applied an entry of an earlier term.
    pub(super) const fn on_replayed(&mut self, now: Instant, has_ttls: bool) {
        match self.last_applied {
            LastApplied::Irrelevant if has_ttls => self.last_applied = LastApplied::Before(now),
            // The TTL may have reached this member only after an outage.
            LastApplied::Interrupted(at) => self.last_applied = LastApplied::Before(at),
            LastApplied::Irrelevant | LastApplied::Before(_) | LastApplied::At { .. } => {}
        }
    }

    /// Records an entry of the current term. `tick` follows it, unless nothing has a TTL.
    pub(super) fn on_applied(&mut self, now: Instant, clock: ClusterTime, tick: Option<Duration>) {
        let Some(tick) = tick else {
            (self.last_applied, self.grace) = (LastApplied::Irrelevant, None);
            return;
        };
        let current_tick = self.current_tick();
        let previous =
            core::mem::replace(&mut self.last_applied, LastApplied::At { at: now, tick });
        let length = match (previous, current_tick) {
            (LastApplied::Before(start), _) => self
                .back_off(now.since(start))
                .max(self.election_timeout * RESTART_TIMEOUTS),
            (_, Some((start, tick))) if now.since(start) > clock_lead_max(tick) => {
                self.back_off(now.since(start))
            }
            _ => return,
        };
        // A new grace period never ends before the one that is still running.
        let left = self.grace.map(|it| (it.start + it.length).since(clock));
        self.grace = Some(Grace {
            start: clock,
            length: length.min(self.grace_max()).max(left.unwrap_or_default()),
        });
    }

    /// Whether a tick is overdue, so that an outage may be under way. Nothing may expire until an
    /// entry has been applied again.
    pub(super) fn is_suspected(&self, now: Instant) -> bool {
        self.current_tick()
            .is_some_and(|(start, tick)| now > start + tick + self.expiry_interval)
    }

    /// The start and length of the tick within which the next entry is due, if that is known.
    const fn current_tick(&self) -> Option<(Instant, Duration)> {
        match self.last_applied {
            LastApplied::At { at, tick } => Some((at, tick)),
            LastApplied::Interrupted(at) => Some((at, self.tick_min)),
            LastApplied::Before(_) | LastApplied::Irrelevant => None,
        }
    }

    pub(super) fn is_in_grace(&self, clock: ClusterTime) -> bool {
        self.grace
            .is_some_and(|it| clock < it.start + it.length + self.election_timeout)
    }

    /// The end of the grace period of a key that is due at `deadline`, `ttl` after its renewal.
    /// `ClusterTime::ZERO` if the key gets none.
    ///
    /// The period starts when the outage ends, and lasts at most one TTL. One election timeout is
    /// added.
    pub(super) fn grace_end(&self, deadline: ClusterTime, ttl: Duration) -> ClusterTime {
        match self.grace {
            // Only a key that was last renewed before the outage ended gets a grace period.
            Some(Grace { start, length }) if deadline < start + ttl => {
                let overdue_max = ttl.min(self.grace_max()).max(clock_lead_max(self.tick_min));
                (start + length.min(ttl)).min(deadline + overdue_max) + self.election_timeout
            }
            Some(_) | None => ClusterTime::ZERO,
        }
    }

    /// How long clients may take to reconnect after `outage`. An exponential back-off waits about
    /// as long again as it has already waited. An outage no longer than an ordinary election gets
    /// no extra time.
    fn back_off(&self, outage: Duration) -> Duration {
        let stopped = outage.saturating_sub(clock_lead_max(self.tick_min));
        stopped.saturating_sub(self.election_timeout) * 2
    }

    fn grace_max(&self) -> Duration {
        self.election_timeout * GRACE_TIMEOUTS_MAX
    }
}

/// How far cluster time runs past an entry that `tick` follows.
pub(super) fn clock_lead_max(tick: Duration) -> Duration {
    tick.saturating_add(tick / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);
    const TICK: Option<Duration> = Some(Duration::from_secs(1));

    fn clock(seconds: u64) -> ClusterTime {
        ClusterTime::ZERO + Duration::from_secs(seconds)
    }

    fn instant(seconds: u64) -> Instant {
        Instant(0) + Duration::from_secs(seconds)
    }

    /// A leader whose outage of `seconds` ended at cluster time 100.
    fn after_outage(seconds: u64) -> Outages {
        let mut outages = Outages::new(&Config::default(), instant(0));
        outages.on_applied(instant(0), clock(97), None);
        outages.on_applied(instant(0), clock(98), TICK);
        outages.on_applied(instant(seconds), clock(100), TICK);
        outages
    }

    #[test]
    fn the_grace_period_grows_with_the_outage_up_to_the_ttl() {
        let end = |seconds| after_outage(seconds).grace_end(clock(101), TTL);
        assert_eq!(end(1), ClusterTime::ZERO);
        assert_eq!([2, 4, 12].map(end), [101, 104, 111].map(clock));
        let hour = Duration::from_secs(3600);
        assert_eq!(after_outage(900).grace_end(clock(101), hour), clock(131));
    }

    #[test]
    fn a_member_that_missed_the_start_of_an_outage_counts_the_part_that_it_saw() {
        for (seconds, end) in [(1, 106), (6, 108), (35, 111)] {
            let restarted = Outages::new(&Config::default(), instant(0));
            let mut lagging = restarted.clone();
            lagging.on_applied(instant(0), clock(50), None);
            for mut outages in [restarted, lagging] {
                outages.on_replayed(instant(0), true);
                outages.on_applied(instant(seconds), clock(100), TICK);
                assert_eq!(outages.grace_end(clock(101), TTL), clock(end));
            }
        }
    }

    #[test]
    fn a_key_renewed_after_the_outage_gets_no_grace() {
        assert_eq!(
            after_outage(12).grace_end(clock(111), TTL),
            ClusterTime::ZERO
        );
    }

    #[test]
    fn a_short_outage_does_not_shorten_the_grace_period() {
        let mut outages = after_outage(12);
        outages.on_applied(instant(14), clock(102), TICK);
        assert_eq!(outages.grace_end(clock(105), TTL), clock(113));
    }

    #[test]
    fn repeated_outages_keep_a_key_for_at_most_another_ttl() {
        let mut outages = after_outage(12);
        for round in 1..20 {
            outages.on_applied(instant(12 + 12 * round), clock(100 + 2 * round), TICK);
            assert_eq!(outages.grace_end(clock(101), TTL), clock(112));
        }
    }
}

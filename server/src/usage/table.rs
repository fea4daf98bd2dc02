//! Counters of a fixed size that keep the heaviest clients, prefixes, methods and requests.
//!
//! Each [`Grouping`] is a set-associative table, as in a CPU cache: an entry's hash selects one of
//! `SETS` sets with `WAYS` entries. Each set runs the Space-Saving algorithm: a new entry replaces
//! the lightest one and inherits its priority. An entry with more than an eighth of its set's load
//! is therefore never lost, however many others pass through. Its counts are a lower bound.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::facts::{Client, Name};

const SETS: usize = 16;
const WAYS: usize = 8;

/// The first `EXACT_REQUESTS_MAX` small requests after each [`Table::drain`] all update the
/// entries. After that only one in `SAMPLING` does, and counts `SAMPLING` times. A request is small
/// if it is fast and its load is at most `SMALL_LOAD_MAX`. Totals and all other requests are always
/// exact.
const EXACT_REQUESTS_MAX: u64 = 256;
const SAMPLING: u64 = 16;
const SMALL_LOAD_MAX: u64 = 16 << 10;

/// The upper bound of the first latency bucket. Each further one doubles it.
const FIRST_BUCKET_MICROS: u64 = 125;
const BUCKETS: usize = 18;

/// The first bucket of slow requests, from 128 ms on.
const SLOW_BUCKET: usize = 11;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Grouping {
    Client,
    Prefix,
    Method,
    /// By client, method and key.
    Request,
    /// By the limit that refused a request. [`Key::method`] holds the limit's name.
    Limit,
}

const GROUPINGS: usize = Grouping::Limit as usize + 1;

/// Names an entry. Its grouping decides which fields are set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) grouping: Grouping,
    pub(super) client: Option<Arc<Client>>,
    pub(super) method: &'static str,
    pub(super) name: Option<Name>,
}

/// What some requests have done during a period, and what they hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) calls: u64,
    /// The bytes of request and response bodies.
    pub(crate) received: u64,
    pub(crate) sent: u64,
    pub(crate) events: u64,
    /// Grants and renewals.
    pub(crate) leases: u64,
    pub(crate) refused: u64,
    /// For their credentials, and not by a limit.
    pub(crate) denied: u64,
    /// The calls that `micros` covers. Streams and locks have no latency.
    pub(super) timed: u64,
    pub(super) micros: u64,
    pub(super) micros_max: u64,
    pub(super) watches: u64,
    pub(super) memory: u64,
    /// How many revisions the slowest watch is behind.
    pub(super) lag: u64,
    pub(super) stalled_seconds: u64,
}

/// A latency histogram of the key requests that a member has served, and their number by API.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Latencies {
    pub(crate) v2: u32,
    pub(crate) v3: u32,
    buckets: [u32; BUCKETS],
}

#[derive(Debug)]
pub(super) struct Table {
    pub(super) total: Counts,
    pub(super) latencies: Latencies,
    sets: Vec<Set>,
    small_requests: u64,
    random: u64,
}

#[derive(Debug, Default)]
struct Set {
    /// Entries are found by hash alone. The hashes are seeded with a secret, so a client cannot
    /// cause a collision on purpose.
    hashes: [u64; WAYS],
    priorities: [u64; WAYS],
    entries: [Option<(Key, Counts)>; WAYS],
}

impl Counts {
    pub(super) fn time(&mut self, took: Duration) {
        self.timed += 1;
        self.micros += micros(took);
        self.micros_max = self.micros_max.max(micros(took));
    }

    /// Adds the counts of other requests in the same period.
    pub(super) fn add(&mut self, other: &Self) {
        self.calls += other.calls;
        self.received += other.received;
        self.sent += other.sent;
        self.events += other.events;
        self.leases += other.leases;
        self.refused += other.refused;
        self.denied += other.denied;
        self.timed += other.timed;
        self.micros += other.micros;
        self.micros_max = self.micros_max.max(other.micros_max);
        self.watches += other.watches;
        self.memory += other.memory;
        self.lag = self.lag.max(other.lag);
        self.stalled_seconds = self.stalled_seconds.max(other.stalled_seconds);
    }

    /// Adds the counts of another period. `watches` and `memory` are gauges, so they keep their
    /// peak instead of adding up.
    pub(super) fn append(&mut self, other: &Self) {
        let peaks = (
            self.watches.max(other.watches),
            self.memory.max(other.memory),
        );
        self.add(other);
        (self.watches, self.memory) = peaks;
    }

    /// A rough measure of the work, in bytes.
    pub(super) const fn load(&self) -> u64 {
        self.received
            + self.sent
            + 4096 * (self.calls + self.refused + self.denied)
            + 256 * self.events
    }

    /// The priority of an entry in its set: its load, plus a heuristic for what it holds, so that
    /// an idle client with many watches, much memory or a stalled stream is listed too. A watch
    /// counts as 1 KiB of load, and each second of a stall as 16 MiB.
    pub(super) const fn weight(&self) -> u64 {
        self.load() + 1024 * self.watches + self.memory / 4 + (self.stalled_seconds << 24)
    }
}

impl Latencies {
    pub(super) fn record(&mut self, took: Duration, is_v2: bool) {
        let bucket = (micros(took) / FIRST_BUCKET_MICROS).checked_ilog2();
        let bucket = bucket.map_or(0, |log| log as usize + 1).min(BUCKETS - 1);
        let api = if is_v2 { &mut self.v2 } else { &mut self.v3 };
        for count in [api, &mut self.buckets[bucket]] {
            *count = count.saturating_add(1);
        }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.v2 = self.v2.saturating_add(other.v2);
        self.v3 = self.v3.saturating_add(other.v3);
        for (count, more) in self.buckets.iter_mut().zip(other.buckets) {
            *count = count.saturating_add(more);
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.buckets.into_iter().map(u64::from).sum()
    }

    pub(super) fn slow(&self) -> u64 {
        self.buckets[SLOW_BUCKET..]
            .iter()
            .copied()
            .map(u64::from)
            .sum()
    }

    /// Interpolates a quantile in milliseconds. `None` without requests.
    pub(crate) fn quantile_ms(&self, fraction: f64) -> Option<f64> {
        let mut rank = fraction * self.count() as f64;
        let (mut lower, mut upper) = (0.0, FIRST_BUCKET_MICROS as f64 / 1e3);
        for count in self.buckets.map(f64::from) {
            if count > 0.0 && rank <= count {
                return Some(lower + (upper - lower) * rank / count);
            }
            (rank, lower, upper) = (rank - count, upper, 2.0 * upper);
        }
        None
    }
}

impl Table {
    pub(super) fn new() -> Self {
        Self {
            total: Counts::default(),
            latencies: Latencies::default(),
            sets: (0..GROUPINGS * SETS).map(|_| Set::default()).collect(),
            small_requests: 0,
            random: 0,
        }
    }

    /// The counts to add for a served key request, scaled by `SAMPLING`, or `None` if it is
    /// skipped.
    pub(super) fn sample(&mut self, counts: &Counts) -> Option<Counts> {
        let is_fast = counts.micros < FIRST_BUCKET_MICROS << (SLOW_BUCKET - 1);
        let is_small =
            is_fast && counts.load() <= SMALL_LOAD_MAX && counts.refused + counts.denied == 0;
        self.small_requests += u64::from(is_small);
        if !is_small || self.small_requests <= EXACT_REQUESTS_MAX {
            return Some(*counts);
        }
        // Sample at random, with Knuth's MMIX multiplier. Taking every nth request could always
        // miss a periodic client.
        self.random = (self.random.wrapping_mul(6_364_136_223_846_793_005)).wrapping_add(1);
        (self.random <= u64::MAX / SAMPLING).then(|| Counts {
            calls: counts.calls * SAMPLING,
            received: counts.received * SAMPLING,
            sent: counts.sent * SAMPLING,
            timed: counts.timed * SAMPLING,
            micros: counts.micros * SAMPLING,
            ..*counts
        })
    }

    pub(super) fn add(
        &mut self,
        grouping: Grouping,
        hash: u64,
        counts: &Counts,
        client: Option<&Arc<Client>>,
        method: &'static str,
        name: Option<&[u8]>,
    ) {
        let set = &mut self.sets[grouping as usize * SETS + (hash >> 48) as usize % SETS];
        let found = set.hashes.iter().position(|&it| it == hash);
        let lightest = || (0..WAYS).min_by_key(|&way| set.priorities[way]);
        let way = found.or_else(lightest).unwrap_or_default();
        set.hashes[way] = hash;
        set.priorities[way] += counts.weight();
        match &mut set.entries[way] {
            Some((_, entry)) if found.is_some() => entry.add(counts),
            entry => {
                let key = Key {
                    grouping,
                    client: client.cloned(),
                    method,
                    name: name.map(Name::new),
                };
                *entry = Some((key, *counts));
            }
        }
    }

    pub(super) fn drain(&mut self, entries: &mut Vec<(Key, Counts)>) {
        self.small_requests = 0;
        for set in &mut self.sets {
            entries.extend(set.entries.iter_mut().filter_map(Option::take));
            (set.hashes, set.priorities) = Default::default();
        }
    }
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

//! Counts the requests of a member for `top`, in frames that cover the last ten minutes. Requests
//! are counted when they end, and a periodic survey counts the open connections and streams.
//!
//! Each thread counts in its own table, so a request takes no lock that other requests want. The
//! tables are drained into the open frame every few seconds, and for each report.
//!
//! An *entry* holds the counts of one client, prefix, method, request or limit, which are the
//! *groupings*. Only those with the most traffic and memory are kept (`Counts::weight`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::mem::{replace, take};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_health::usage::{escape, prefix_of};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::facts::{Client, Facts, Name};
use super::leases::LeaseHolders;
use super::table::{Counts, Grouping, Key, Latencies, Table, micros};
use crate::sync::lock;

pub(crate) const FRAME: Duration = Duration::from_secs(5);
pub(crate) const KEPT: Duration = Duration::from_secs(600);

const FRAME_ENTRIES_MAX: usize = 32;

/// A survey visits every connection and stream, so reports that follow each other share one.
const SURVEY_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// A client's library is the first word of its `User-Agent`, cut to this length.
const LIBRARY_BYTES_MAX: usize = 48;

#[derive(Debug)]
pub(crate) struct Activity {
    seed: u64,
    shards: Box<[Shard]>,
    /// The time of the last survey. Its lock keeps concurrent surveys from counting a stream twice.
    surveyed_at: Mutex<Option<Instant>>,
    frames: Mutex<Frames>,
    /// The failures that are not in a frame yet.
    failed: AtomicU64,
    pub(crate) leases: Arc<LeaseHolders>,
}

/// One thread's table, which its first request allocates. Aligned, so that threads share no cache
/// line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Shard(Mutex<Option<Table>>);

#[derive(Debug)]
struct Frames {
    /// Oldest first.
    closed: VecDeque<Frame>,
    open: Frame,
}

#[derive(Debug)]
pub(super) struct Frame {
    pub(super) start: Instant,
    pub(super) end: Instant,
    pub(super) total: Counts,
    pub(super) failed: u64,
    pub(super) latencies: Latencies,
    /// Sorted by grouping, and then heaviest first.
    pub(super) entries: Vec<(Key, Counts)>,
    pub(super) vitals: Vitals,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Vitals {
    pub(crate) elapsed: Duration,
    pub(crate) syncs: u64,
    pub(crate) sync_time: Duration,
    pub(crate) cpu_time: Duration,
    /// How long the busiest thread ran, or waited for a CPU.
    pub(crate) busy_time: Duration,
    /// The round-trip time to each peer, by its name, at the end of the period.
    pub(crate) round_trips: BTreeMap<String, Duration>,
}

/// The totals of a frame, which members exchange for the console's charts.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Interval {
    /// How long ago the frame started and ended.
    pub(crate) start: Duration,
    pub(crate) end: Duration,
    pub(crate) latencies: Latencies,
}

impl Activity {
    pub(crate) fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let shards = (0..(2 * cores).clamp(8, 64)).map(|_| Shard::default());
        Self {
            seed: u64::from_le_bytes(quorate_util::random::bytes()),
            shards: shards.collect(),
            surveyed_at: Mutex::default(),
            frames: Mutex::new(Frames {
                closed: VecDeque::new(),
                open: Frame::at(Instant::now()),
            }),
            failed: AtomicU64::new(0),
            leases: Arc::default(),
        }
    }

    /// A hash that clients cannot predict.
    pub(crate) fn hash<const N: usize>(&self, salt: u64, parts: [&[u8]; N]) -> u64 {
        let hash = |seed, part| xxh3_64_with_seed(part, seed);
        parts.into_iter().fold(self.seed ^ salt, hash)
    }

    pub(crate) fn client(
        &self,
        user: Option<String>,
        address: Option<IpAddr>,
        user_agent: &[u8],
    ) -> Arc<Client> {
        let agent = &user_agent[..user_agent.len().min(LIBRARY_BYTES_MAX)];
        let library = agent.split(|&byte| byte == b' ').next().unwrap_or_default();
        let hash = self.hash(0, [format!("{user:?}{address:?}").as_bytes(), library]);
        Arc::new(Client {
            user,
            address,
            library: escape(library),
            hash,
        })
    }

    pub(crate) fn sender(&self, facts: &Facts) -> u64 {
        let client = facts.client.as_ref().map_or(0, |it| it.hash);
        self.hash(client, [facts.method.as_bytes()])
    }

    /// Counts a valid request that the member could not serve.
    pub(crate) fn add_failure(&self) {
        self.failed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add_refusal(&self, limit: &'static str) {
        let counts = Counts {
            refused: 1,
            ..Counts::default()
        };
        let hash = self.hash(0, [limit.as_bytes()]);
        self.update(|table| table.add(Grouping::Limit, hash, &counts, None, limit, None));
    }

    /// Adds a request's `counts` to the totals, and to its entry in each grouping. Only a key
    /// request that was served has a `latency`, and only such requests are sampled.
    pub(super) fn add(
        &self,
        facts: &Facts,
        key: Option<&Name>,
        counts: &Counts,
        latency: Option<Duration>,
    ) {
        let Some(client) = &facts.client else {
            return;
        };
        if counts.calls == 0 && counts.weight() == 0 {
            return;
        }
        let (method, key) = (facts.method, key.map(Name::bytes));
        self.update(|table| {
            table.total.add(counts);
            let sampled = match latency {
                Some(latency) => {
                    table.latencies.record(latency, method.starts_with("v2"));
                    table.sample(counts)
                }
                None => Some(*counts),
            };
            let Some(counts) = &sampled else {
                return;
            };
            table.add(
                Grouping::Client,
                client.hash,
                counts,
                Some(client),
                "",
                None,
            );
            // A connection has no method.
            if method.is_empty() {
                return;
            }
            let hash = self.hash(0, [method.as_bytes()]);
            table.add(Grouping::Method, hash, counts, None, method, None);
            let hash = self.hash(hash ^ client.hash, [key.unwrap_or_default()]);
            table.add(Grouping::Request, hash, counts, Some(client), method, key);
            if let Some(prefix) = key.map(prefix_of) {
                let hash = self.hash(0, [prefix]);
                table.add(Grouping::Prefix, hash, counts, None, "", Some(prefix));
            }
        });
    }

    /// Drains the threads' tables into the open frame. `survey` must call [`Facts::survey`] for
    /// each open connection and request.
    pub(crate) fn collect(&self, survey: impl FnOnce()) {
        let mut surveyed_at = lock(&self.surveyed_at);
        if surveyed_at.is_none_or(|at| at.elapsed() >= SURVEY_INTERVAL_MIN) {
            survey();
            *surveyed_at = Some(Instant::now());
        }
        let mut drained = Frame::at(Instant::now());
        drained.failed = self.failed.swap(0, Ordering::Relaxed);
        for Shard(table) in &self.shards {
            if let Some(table) = &mut *lock(table) {
                drained.total.add(&take(&mut table.total));
                drained.latencies.add(&take(&mut table.latencies));
                table.drain(&mut drained.entries);
            }
        }
        drained.merge_entries(Counts::add, usize::MAX);
        let open = &mut lock(&self.frames).open;
        open.append(&drained, true);
        open.merge_entries(Counts::append, FRAME_ENTRIES_MAX);
    }

    pub(crate) fn close_frame(&self, vitals: Vitals) {
        let Frames { closed, open } = &mut *lock(&self.frames);
        let mut frame = replace(open, Frame::at(open.end));
        frame.vitals = vitals;
        frame.entries.shrink_to_fit();
        if closed.len() as u64 >= KEPT.as_secs() / FRAME.as_secs() {
            closed.pop_front();
        }
        closed.push_back(frame);
    }

    /// The sum of the frames that overlap a period of this `length` that ended `ago`. Without
    /// `has_entries`, only the totals are summed and the result has no entries.
    pub(super) fn sum(&self, ago: Duration, length: Duration, has_entries: bool) -> Frame {
        let (frames, now) = (lock(&self.frames), Instant::now());
        let mut sum: Option<Frame> = None;
        for frame in frames.closed.iter().chain([&frames.open]) {
            if now - frame.start >= ago && now - frame.end < ago + length {
                let sum = sum.get_or_insert_with(|| Frame::at(frame.start));
                sum.append(frame, has_entries);
            }
        }
        drop(frames);
        let mut sum = sum.unwrap_or_else(|| Frame::at(now));
        sum.merge_entries(Counts::append, usize::MAX);
        sum
    }

    pub(crate) fn intervals(&self) -> Vec<Interval> {
        let (frames, now) = (lock(&self.frames), Instant::now());
        let interval = |frame: &Frame| Interval {
            start: now - frame.start,
            end: now - frame.end,
            latencies: frame.latencies,
        };
        let all = frames.closed.iter().chain([&frames.open]);
        all.map(interval).collect()
    }

    fn update(&self, change: impl FnOnce(&mut Table)) {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static THREAD: usize = THREADS.fetch_add(1, Ordering::Relaxed);
        }
        let Shard(table) = &self.shards[THREAD.with(|it| *it) % self.shards.len()];
        change(lock(table).get_or_insert_with(Table::new));
    }
}

impl Frame {
    fn at(start: Instant) -> Self {
        Self {
            start,
            end: start,
            total: Counts::default(),
            failed: 0,
            latencies: Latencies::default(),
            entries: Vec::new(),
            vitals: Vitals::default(),
        }
    }

    pub(super) fn seconds(&self) -> f64 {
        micros(self.end - self.start).max(1) as f64 / 1e6
    }

    fn append(&mut self, later: &Self, has_entries: bool) {
        self.end = later.end;
        self.total.append(&later.total);
        self.failed += later.failed;
        self.latencies.add(&later.latencies);
        if has_entries {
            self.entries.extend_from_slice(&later.entries);
        }
        let (vitals, later) = (&mut self.vitals, &later.vitals);
        vitals.elapsed += later.elapsed;
        vitals.syncs += later.syncs;
        vitals.sync_time += later.sync_time;
        vitals.cpu_time += later.cpu_time;
        vitals.busy_time += later.busy_time;
        vitals.round_trips.extend(later.round_trips.clone());
    }

    pub(super) fn merge_entries(&mut self, combine: fn(&mut Counts, &Counts), limit: usize) {
        let mut merged = BTreeMap::<Key, Counts>::new();
        for (key, counts) in self.entries.drain(..) {
            combine(merged.entry(key).or_default(), &counts);
        }
        let mut entries = Vec::from_iter(merged);
        entries.sort_by_key(|(key, counts)| (key.grouping, Reverse(counts.weight())));
        let groups = entries.chunk_by(|(a, _), (b, _)| a.grouping == b.grouping);
        let kept = groups.flat_map(|group| group.iter().take(limit));
        self.entries.extend(kept.cloned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(activity: &Activity, user: &str, key: &str) {
        put(activity, user, key).finish(Some(activity));
    }

    fn put(activity: &Activity, user: &str, key: &str) -> Facts {
        let mut facts = Facts::default();
        facts.client = Some(activity.client(Some(user.into()), None, b""));
        (facts.method, facts.key) = ("Put", Some(Name::new(key.as_bytes())));
        facts.counts.calls = 1;
        facts
    }

    #[test]
    fn a_heavy_client_is_found_among_any_number_of_others() {
        let activity = Activity::new();
        for n in 0..20_000 {
            request(&activity, &format!("user{n}"), &format!("/{n}/key"));
            if n >= 10_000 && n % 10 == 0 {
                request(&activity, "heavy", "/hot/key");
            }
        }
        activity.collect(|| ());
        let sum = activity.sum(Duration::ZERO, KEPT, true);
        assert_eq!(sum.total.calls, 21_000);
        assert_eq!(sum.entries.len(), 3 * FRAME_ENTRIES_MAX + 1);
        for grouping in [Grouping::Client, Grouping::Prefix, Grouping::Request] {
            let mut entries = sum.entries.iter();
            let (key, counts) = entries.find(|it| it.0.grouping == grouping).unwrap();
            assert!((900..=1000).contains(&counts.calls), "{key:?}: {counts:?}");
        }
    }

    #[test]
    fn sampling_keeps_the_shares_of_clients_that_take_turns() {
        let activity = Activity::new();
        for n in 0..16_000 {
            let mut facts = put(&activity, if n % 4 == 0 { "b" } else { "a" }, "/key");
            facts.on_response(Duration::from_millis(1), true);
            facts.finish(Some(&activity));
        }
        activity.collect(|| ());
        let sum = activity.sum(Duration::ZERO, KEPT, true);
        assert_eq!((sum.total.calls, sum.latencies.count()), (16_000, 16_000));
        for ((_, counts), expected) in sum.entries.iter().zip([12_000, 4000]) {
            assert!(counts.calls.abs_diff(expected) < expected / 5, "{counts:?}");
        }
    }

    #[test]
    fn only_the_frames_of_ten_minutes_are_kept() {
        let activity = Activity::new();
        for _ in 0..200 {
            request(&activity, "app", "/key");
            activity.collect(|| ());
            activity.close_frame(Vitals::default());
        }
        assert_eq!(activity.sum(Duration::ZERO, KEPT, false).total.calls, 120);
        assert_eq!(activity.sum(KEPT, KEPT, false).total.calls, 0);
    }
}

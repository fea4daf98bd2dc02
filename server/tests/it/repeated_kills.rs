//! Kills members repeatedly under load. No acknowledged write may be lost, none may be applied
//! twice, and the cluster must resume promptly.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::blocking::{NoResponse, Response, ask, ask_as, history};
use crate::support::cluster::{Cluster, TIMEOUT};

const WRITERS: usize = 8;

/// The cluster's `--election-timeout`, from which the longest allowed pause is derived.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);

/// The time between kills.
const PAUSE: Duration = Duration::from_secs(2);

/// The outcomes of a writer's requests, by value.
#[derive(Debug, Default)]
struct Outcomes {
    /// Acknowledged writes, with their key and index.
    acknowledged: BTreeMap<String, (String, u64)>,
    /// Writes that were definitely not applied.
    refused: BTreeSet<String>,
    /// The times of the acknowledgements.
    times: Vec<Instant>,
}

/// The operation that a writer repeats.
#[derive(Clone, Copy, Debug)]
enum WriterKind {
    /// Puts each value under a new key.
    Put,
    /// Appends to a shared queue.
    Append,
    /// Like `Append`, with an idempotency key, retried until it succeeds.
    AppendIdempotent,
    /// Like `Put`, with an idempotency key, retried until it succeeds.
    PutIdempotent,
    /// Increments a shared counter by compare-and-swap.
    Count,
}

const WRITER_KINDS: [WriterKind; WRITERS] = [
    WriterKind::Put,
    WriterKind::Put,
    WriterKind::Append,
    WriterKind::Append,
    WriterKind::AppendIdempotent,
    WriterKind::PutIdempotent,
    WriterKind::Count,
    WriterKind::Count,
];

/// A change in one member's availability.
#[derive(Clone, Copy, Debug)]
enum AvailabilityChange {
    Killed,
    Serving,
}

/// Eight writers use all members. Every two seconds one member is killed, and every third time all
/// of them. `QUORATE_STORM_SECONDS` sets the duration.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a soak; the gate stress runs it"]
async fn repeated_kills_neither_lose_nor_duplicate_writes() {
    let seconds = std::env::var("QUORATE_STORM_SECONDS").ok();
    let seconds = seconds.and_then(|text| text.parse().ok()).unwrap_or(13);
    let mut cluster = Cluster::start(3, &[]).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer_index| {
            let (stop, addresses) = (Arc::clone(&stop), cluster.addresses());
            thread::spawn(move || Writer::new(writer_index, addresses).write_until(&stop))
        })
        .collect();

    let timeline = kill_and_restart(&mut cluster, Duration::from_secs(seconds)).await;
    stop.store(true, Ordering::SeqCst);
    let outcomes = tokio::task::spawn_blocking(move || {
        let join = |writer: thread::JoinHandle<Outcomes>| writer.join().expect("no writer panics");
        writers.into_iter().map(join).collect::<Vec<_>>()
    });
    let outcomes = outcomes.await.expect("no panic");
    cluster.wait_for_agreement().await;
    let acknowledged: usize = outcomes
        .iter()
        .map(|outcomes| outcomes.acknowledged.len())
        .sum();
    let longest = longest_pause(&outcomes, &timeline);
    assert!(
        acknowledged >= 200,
        "{acknowledged} writes: too little load"
    );
    assert!(
        longest <= 2 * ELECTION_TIMEOUT + Duration::from_secs(1),
        "nothing was written for {longest:?} though a majority served: {timeline:?}"
    );

    let leader = cluster.leader().await;
    let response = cluster
        .ask(leader, "PUT", "/v2/keys/end", "value=end")
        .await;
    assert_eq!(response.status, 201, "{response:?}");
    cluster.wait_for_agreement().await;
    let addresses = cluster.addresses();
    let checked = tokio::task::spawn_blocking(move || check(&addresses, &outcomes));
    checked.await.expect("no panic");
}

/// Kills and restarts members for `duration`, and returns the timeline.
async fn kill_and_restart(
    cluster: &mut Cluster,
    duration: Duration,
) -> Vec<(Instant, AvailabilityChange)> {
    let end = Instant::now() + duration;
    let mut timeline = vec![(Instant::now(), AvailabilityChange::Serving); 3];
    let mut rng = Xorshift::new();
    for round in 1.. {
        // This sleep sets how long the load runs; it does not wait for a condition.
        tokio::time::sleep(PAUSE).await;
        if Instant::now() >= end {
            break;
        }
        let victims = match round % 3 {
            0 => vec![0, 1, 2],
            _ => vec![rng.below(3)],
        };
        for &member in &victims {
            timeline.push((Instant::now(), AvailabilityChange::Killed));
            cluster.kill(member);
        }
        for &member in &victims {
            cluster.run(member);
        }
        let cluster = &*cluster;
        let back = victims.iter().map(|&member| async move {
            cluster.wait_until_serving(member).await;
            (Instant::now(), AvailabilityChange::Serving)
        });
        timeline.extend(join_all(back.collect()).await);
    }
    timeline.sort_by_key(|&(when, _)| when);
    timeline.push((Instant::now(), AvailabilityChange::Killed));
    timeline
}

/// Awaits all the futures concurrently.
async fn join_all<F: Future>(all: Vec<F>) -> Vec<F::Output> {
    let mut all: Vec<_> = all.into_iter().map(Box::pin).collect();
    let mut ended: Vec<Option<F::Output>> = all.iter().map(|_| None).collect();
    std::future::poll_fn(|context| {
        for (future, end) in all.iter_mut().zip(&mut ended) {
            if end.is_none()
                && let std::task::Poll::Ready(output) = future.as_mut().poll(context)
            {
                *end = Some(output);
            }
        }
        match ended.iter().all(Option::is_some) {
            true => std::task::Poll::Ready(()),
            false => std::task::Poll::Pending,
        }
    })
    .await;
    ended.into_iter().flatten().collect()
}

/// The longest time without a successful write while a quorum was serving. Each kill restarts the
/// measurement, because the cluster may need an election after each.
fn longest_pause(outcomes: &[Outcomes], timeline: &[(Instant, AvailabilityChange)]) -> Duration {
    let mut times: Vec<_> = outcomes
        .iter()
        .flat_map(|outcomes| &outcomes.times)
        .copied()
        .collect();
    times.sort();
    let (mut serving, mut longest) = (0, Duration::ZERO);
    for pair in timeline.windows(2) {
        let ((from, availability_change), (to, _)) = (pair[0], pair[1]);
        match availability_change {
            AvailabilityChange::Killed => serving -= 1,
            AvailabilityChange::Serving => serving += 1,
        }
        if serving < 2 {
            continue;
        }
        let within = times
            .iter()
            .copied()
            .filter(|&time| from < time && time < to);
        let mut before = from;
        for time in within.chain([to]) {
            longest = longest.max(time.duration_since(before));
            before = time;
        }
    }
    longest
}

/// Checks every member's state and history against the writers' records.
fn check(addresses: &[SocketAddr], outcomes: &[Outcomes]) {
    let all = "/v2/keys/?recursive=true&sorted=true&quorum=false";
    let states = addresses
        .iter()
        .map(|&a| ask(a, "GET", all, "").expect("an answer").body);
    let states: BTreeSet<_> = states.collect();
    assert_eq!(states.len(), 1, "members differ");
    let histories = addresses.iter().map(|&address| history(address, "end"));
    let histories: Vec<_> = histories.collect();
    assert!(
        histories.windows(2).all(|two| two[0] == two[1]),
        "histories differ"
    );
    let events = &histories[0];

    let mut by_value = BTreeMap::new();
    let mut counter = None;
    let mut index = 0;
    for event in events {
        let node = &event["node"];
        let at = node["modifiedIndex"].as_u64().expect("an index");
        assert!(at > index, "{event}: two events have index {index}");
        index = at;
        let value = node["value"].as_str().expect("a value");
        let key = node["key"].as_str().expect("a key");
        let before = by_value.insert(value, (key, at));
        assert_eq!(before, None, "{event}: applied twice");
        if event["action"] == "compareAndSwap" {
            check_count(counter, event);
            counter = Some(event);
        }
    }
    for writer in outcomes {
        for (value, (key, at)) in &writer.acknowledged {
            let found = by_value.get(value.as_str());
            assert_eq!(found, Some(&(key.as_str(), *at)), "{value}: lost or moved");
        }
        for value in &writer.refused {
            assert_eq!(
                by_value.get(value.as_str()),
                None,
                "{value}: refused but applied"
            );
        }
    }
}

/// Checks that a counter event increments the previous one.
fn check_count(before: Option<&Value>, event: &Value) {
    let Some(before) = before else { return };
    let value = |event: &Value| event["node"]["value"].as_str().map(str::to_owned);
    let (before, after) = (
        value(before).expect("a value"),
        value(event).expect("a value"),
    );
    assert_eq!(event["prevNode"]["value"], before, "{event}");
    assert_eq!(counter_value(&after), counter_value(&before) + 1, "{event}");
}

/// The number at the start of a counter value.
fn counter_value(value: &str) -> u64 {
    let number = value.split('-').next().and_then(|text| text.parse().ok());
    number.unwrap_or(0)
}

struct Writer {
    writer_index: usize,
    addresses: Vec<SocketAddr>,
    rng: Xorshift,
    outcomes: Outcomes,
}

impl Writer {
    fn new(writer_index: usize, addresses: Vec<SocketAddr>) -> Self {
        Self {
            writer_index,
            addresses,
            rng: Xorshift::new(),
            outcomes: Outcomes::default(),
        }
    }

    fn write_until(mut self, stop: &AtomicBool) -> Outcomes {
        for number in 0_u64.. {
            if stop.load(Ordering::SeqCst) {
                break;
            }
            let value = format!("{}-{number}", self.writer_index);
            let key = format!("/v2/keys/put/{value}");
            let form = format!("value={value}");
            match WRITER_KINDS[self.writer_index] {
                WriterKind::Put => self.write_once("PUT", &key, &form, &value),
                WriterKind::Append => self.write_once("POST", "/v2/keys/queue", &form, &value),
                WriterKind::AppendIdempotent => {
                    self.write_idempotent("POST", "/v2/keys/queue", &value)
                }
                WriterKind::PutIdempotent => self.write_idempotent("PUT", &key, &value),
                WriterKind::Count => self.increment(&value),
            }
            // Leave some CPU for other tests.
            thread::park_timeout(Duration::from_millis(5));
        }
        self.outcomes
    }

    /// Sends a write once and records its outcome.
    fn write_once(&mut self, method: &str, target: &str, form: &str, value: &str) {
        let result = ask(self.random_member(), method, target, form);
        self.record_outcome(value, result);
    }

    /// Retries a write under one idempotency key until it succeeds.
    fn write_idempotent(&mut self, method: &str, target: &str, value: &str) {
        let idempotency_key = format!("name-{value}");
        let form = format!("value={value}");
        let end = Instant::now() + TIMEOUT;
        while Instant::now() < end {
            match ask_as(
                self.random_member(),
                method,
                target,
                &idempotency_key,
                &form,
            ) {
                Ok(response) if response.is_done() => {
                    return self.record_outcome(value, Ok(response));
                }
                Ok(response) => assert!(response.status >= 500, "{response:?}"),
                Err(NoResponse::NotSent | NoResponse::Cut) => {
                    thread::park_timeout(Duration::from_millis(5))
                }
            }
        }
        panic!("{value} is not written in time");
    }

    /// Tries once to increment the counter.
    fn increment(&mut self, value: &str) {
        const COUNTER: &str = "/v2/keys/counter";
        let Ok(found) = ask(self.random_member(), "GET", COUNTER, "") else {
            return;
        };
        let next = match found.status {
            200 => {
                let current = found.field("value");
                let form = format!(
                    "value={}-{value}&prevValue={current}",
                    counter_value(&current) + 1
                );
                (format!("{}-{value}", counter_value(&current) + 1), form)
            }
            404 => {
                let form = format!("value=0-{value}&prevExist=false");
                (format!("0-{value}"), form)
            }
            status => return assert!(status >= 500, "{found:?}"),
        };
        self.write_once("PUT", COUNTER, &next.1, &next.0);
    }

    fn record_outcome(&mut self, value: &str, result: Result<Response, NoResponse>) {
        match result {
            Ok(response) if response.is_done() => {
                let at = response.number("modifiedIndex");
                let key = response.field("key");
                self.outcomes.times.push(Instant::now());
                self.outcomes
                    .acknowledged
                    .insert(value.to_owned(), (key, at));
            }
            Ok(response) if !is_refusal(&response) => {
                assert_eq!(response.status, 500, "{response:?}");
                assert_eq!(response.document()["errorCode"], 300, "{response:?}");
            }
            Ok(_) | Err(NoResponse::NotSent) => {
                self.outcomes.refused.insert(value.to_owned());
            }
            Err(NoResponse::Cut) => {}
        }
    }

    fn random_member(&mut self) -> SocketAddr {
        let member = self.rng.below(self.addresses.len());
        self.addresses[member]
    }
}

/// A randomly seeded xorshift generator.
struct Xorshift(u64);

impl Xorshift {
    fn new() -> Self {
        use std::hash::{BuildHasher as _, RandomState};
        Self(RandomState::new().hash_one(0) | 1)
    }

    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % limit as u64).expect("the value fits usize")
    }
}

/// Whether the response guarantees that the request had no effect, and never will.
fn is_refusal(response: &Response) -> bool {
    let body = &response.body;
    response.status < 500 || body.contains("too busy") || body.contains("server stopped")
}

//! Runs the clients that use v3 and v2 on the same keys during one round, and records their calls.
//!
//! Each round has its own prefix, every written value is unique, and no call is retried.

mod clients;
mod counter;
mod watchers;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use quorate_core::store::Value;
use quorate_core::store::v3::{KeyRange, KeyValue, Op, OpResult, Range, Reply, Request};
use quorate_harness::blocking::NoResponse;
use quorate_sim::check::Violation;
use quorate_sim::check::blackbox::v3::{self, Call, History, Response};
use quorate_sim::env::clock::Time;
use rand::SeedableRng as _;
use rand::rngs::ChaCha12Rng;

use self::counter::Counter;
use self::watchers::{Goal, Position};
use crate::http::{self, Outcome, wait_for};
use crate::self_test::SelfTest;
use crate::{Result, grpc};

const WRITERS: usize = 6;
const LOCKERS: usize = 3;

/// Successful writes that show the cluster to be working, before and after a fault.
const PROGRESS_WRITES: usize = 20;

/// Marks the values that have a v2 TTL, which a v3 read does not show.
const TTL_MARK: &str = "-ttl";

static NEXT_ID: AtomicI64 = AtomicI64::new(1);

pub(crate) struct Mixed<'a> {
    grpc: &'a grpc::Client,
    directory: String,
    endpoints: Vec<SocketAddr>,
    self_test: Option<SelfTest>,
    started: Instant,
    /// The cluster's revision and index before this round's first call.
    base: Position,
    history: Mutex<History>,
    counter: Counter,
    writes: AtomicUsize,
    events: AtomicUsize,
    stopped: AtomicBool,
}

#[derive(Default)]
pub(crate) struct Totals {
    responses: usize,
    watch_events: usize,
    increments: usize,
    fenced_increments: usize,
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} responses, {} watch events, {} increments under the lock and {} fenced off",
            self.responses, self.watch_events, self.increments, self.fenced_increments
        )
    }
}

impl<'a> Mixed<'a> {
    pub(crate) fn new(
        grpc: &'a grpc::Client,
        round: usize,
        endpoints: Vec<SocketAddr>,
        self_test: Option<SelfTest>,
    ) -> Result<Self> {
        let directory = format!("/round{round}");
        let keys = below(&directory);
        let base = wait_for("the current revision and index", || {
            // The directory does not exist yet, and v2's error has the current index.
            let get = format!("GET /v2/keys{directory}");
            let Ok((404, missing)) = http::send(endpoints[0], &get, &[], "") else {
                return None;
            };
            let index = missing["index"].as_u64()?;
            match grpc.send(endpoints[0], &read(keys.clone())) {
                Ok(Ok(Response::V3(revision, _))) => Some(Ok(Position { revision, index })),
                other => other.err().map(Err),
            }
        })??;
        Ok(Self {
            grpc,
            directory,
            endpoints,
            self_test,
            started: Instant::now(),
            base,
            history: Mutex::new(History::new(keys, base.revision)),
            counter: Counter::default(),
            writes: AtomicUsize::new(0),
            events: AtomicUsize::new(0),
            stopped: AtomicBool::new(false),
        })
    }

    /// Runs the clients until `scenario` returns the endpoint of a healthy member. Then waits until
    /// the keys with a lease or TTL have expired and every watcher has caught up.
    pub(crate) fn run_during(
        &self,
        seed: u64,
        scenario: impl FnOnce() -> Result<SocketAddr> + Send,
    ) -> Result<()> {
        let goal = &Goal::default();
        let mut seeds = ChaCha12Rng::seed_from_u64(seed);
        let mut rng = || ChaCha12Rng::from_rng(&mut seeds);
        thread::scope(|scope| {
            let (mut clients, mut watchers) = (Vec::new(), Vec::new());
            for (number, &home) in self.endpoints.iter().enumerate() {
                let (reader, v3, v2) = (rng(), rng(), rng());
                // A client that only reads is never stuck in a write.
                clients.push(scope.spawn(move || self.run_client(home, false, reader)));
                watchers.push(scope.spawn(move || self.run_watcher(number, goal, v3)));
                watchers.push(scope.spawn(move || self.run_v2_watcher(home, goal, v2)));
            }
            let (number, filtered) = (self.endpoints.len(), rng());
            watchers.push(scope.spawn(move || self.run_watcher(number, goal, filtered)));
            // Each client stays on one member, so that both sides of a partition are under load.
            let mut homes = self.endpoints.iter().copied().cycle();
            for home in homes.by_ref().take(WRITERS) {
                let rng = rng();
                clients.push(scope.spawn(move || self.run_client(home, true, rng)));
            }
            for home in homes.take(LOCKERS) {
                let rng = rng();
                clients.push(scope.spawn(move || self.run_locker(home, rng)));
            }

            let endpoint = scope.spawn(scenario).join();
            self.stopped.store(true, Ordering::Relaxed);
            let end = join_all(clients)
                .and(endpoint.unwrap_or_else(|_| Err("the scenario panicked".into())))
                .and_then(|endpoint| self.write_last_key(endpoint));
            // After a failure, the goal is the round's start, so that the watchers stop at once.
            goal.set(*end.as_ref().unwrap_or(&self.base));
            join_all(watchers).and(end.map(drop))
        })
    }

    pub(crate) fn wait_for_progress(&self) -> Result<()> {
        let writes = || self.writes.load(Ordering::Relaxed);
        let (goal, increments) = (writes() + PROGRESS_WRITES, self.counter.increments());
        wait_for("v3 writes to succeed", || (writes() >= goal).then_some(()))?;
        wait_for("a client to increment the counter under the lock", || {
            (self.counter.increments() > increments).then_some(())
        })
    }

    pub(crate) fn verify(
        &self,
        endpoints: &[SocketAddr],
        replayers: &[SocketAddr],
    ) -> Result<Option<Violation>> {
        let (mut revision, mut kvs) = (0, Vec::new());
        for &endpoint in endpoints {
            (revision, kvs) = self.read_all(endpoint)?;
        }
        for &endpoint in replayers {
            self.replay(endpoint, revision)?;
        }
        let counter = self.key("counter");
        let counter = kvs.iter().find(|kv| kv.key == counter);
        let verdict = v3::check(&self.history());
        Ok(verdict.and_then(|()| self.counter.check(counter)).err())
    }

    pub(crate) fn add_to(&self, totals: &mut Totals) {
        totals.responses += self.history().responses();
        totals.watch_events += self.events.load(Ordering::Relaxed);
        totals.increments += self.counter.increments();
        totals.fenced_increments += self.counter.fenced();
    }

    /// Waits for all expiries, then writes a key that every unfiltered watcher must receive.
    fn write_last_key(&self, endpoint: SocketAddr) -> Result<Position> {
        let expires = |kv: &KeyValue| kv.lease != 0 || kv.value.ends_with(TTL_MARK.as_bytes());
        wait_for("the keys with a lease or TTL to expire", || {
            match self.read_all(endpoint) {
                Ok((_, kvs)) if kvs.iter().any(expires) => None,
                other => Some(other),
            }
        })??;
        let key = self.key("last");
        let written = wait_for("the last write", || {
            let (key, value, ttl) = (key.clone(), unique_value(""), None);
            let call = Call::V2Set { key, value, ttl };
            self.send_v2(endpoint, call).transpose()
        })??;
        let (_, kvs) = self.read_all(endpoint)?;
        let last = kvs.iter().find(|kv| kv.key == key);
        let position = last.zip(written["node"]["modifiedIndex"].as_u64());
        // If the key is missing, the checker reports the read.
        Ok(position.map_or(self.base, |(kv, index)| Position {
            revision: kv.mod_revision,
            index,
        }))
    }

    fn read_all(&self, endpoint: SocketAddr) -> Result<(i64, Vec<KeyValue>)> {
        let attempt = || self.read(endpoint, below(&self.directory)).transpose();
        wait_for("a read of all keys", attempt)?
    }

    fn read(&self, endpoint: SocketAddr, keys: KeyRange) -> Result<Option<(i64, Vec<KeyValue>)>> {
        Ok(match self.send(endpoint, read(keys))? {
            Some(Response::V3(revision, Reply::Kv(OpResult::Range { kvs, .. }))) => {
                Some((revision, kvs))
            }
            _ => None,
        })
    }

    /// Sends a v3 call once and records it. Returns the response if the outcome is known.
    fn send(&self, endpoint: SocketAddr, call: Call) -> Result<Option<Response>> {
        let mut sent = call.clone();
        if let Call::V3(Request::Kv(Op::Range(range))) = &mut sent {
            let is_stale = self.self_test == Some(SelfTest::StaleV3Read) && self.is_running();
            range.serializable |= is_stale && range.revision == 0;
        }
        let invoked = self.now();
        let outcome = self.grpc.send(endpoint, &sent)?;
        Ok(self.record(invoked, call, outcome))
    }

    /// As [`Self::send`] for a v2 call, but returns the JSON body.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other calls are not v2")]
    fn send_v2(&self, endpoint: SocketAddr, call: Call) -> Result<Option<serde_json::Value>> {
        let text = |value: &Value| String::from_utf8_lossy(value).into_owned();
        let request = match &call {
            Call::V2Get(key) => format!("GET /v2/keys{}", text(key)),
            Call::V2Set { key, value, ttl } => {
                let ttl = ttl.map(|ttl| format!("&ttl={}", ttl.as_secs()));
                let (key, value, ttl) = (text(key), text(value), ttl.unwrap_or_default());
                format!("PUT /v2/keys{key}?value={value}{ttl}")
            }
            _ => unreachable!("{call:?} is not a v2 call"),
        };
        let invoked = self.now();
        let (outcome, body) = match (http::send(endpoint, &request, &[], ""), &call) {
            (Err(NoResponse::NotSent), _) => (Err(NoResponse::NotSent), None),
            (Err(NoResponse::Cut) | Ok((500.., _)), _) => (Err(NoResponse::Cut), None),
            (Ok((200 | 201, body)), Call::V2Set { .. }) => (Ok(Response::V2Done), Some(body)),
            (Ok((200 | 404, body)), Call::V2Get(_)) => {
                let value = body["node"]["value"].as_str().map(Value::from);
                (Ok(Response::V2Found(value)), Some(body))
            }
            (Ok((_, body)), _) => {
                return Err(format!("unexpected response to {request}: {body}").into());
            }
        };
        self.record(invoked, call, outcome);
        Ok(body)
    }

    /// Records a call unless it was never sent. Without a response, it also pauses the client.
    fn record(&self, invoked: Time, call: Call, outcome: Outcome<Response>) -> Option<Response> {
        match outcome {
            Ok(response) => {
                let returned = (self.now(), response.clone());
                self.history().call(invoked, call, Some(returned));
                return Some(response);
            }
            Err(NoResponse::Cut) => self.history().call(invoked, call, None),
            Err(NoResponse::NotSent) => {}
        }
        thread::sleep(Duration::from_millis(100));
        None
    }

    fn key(&self, name: &str) -> Value {
        format!("{}/{name}", self.directory).as_str().into()
    }

    fn is_running(&self) -> bool {
        !self.stopped.load(Ordering::Relaxed)
    }

    fn now(&self) -> Time {
        Time(0) + self.started.elapsed()
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("clients do not panic")
    }
}

fn join_all(threads: Vec<thread::ScopedJoinHandle<'_, Result<()>>>) -> Result<()> {
    let results = threads.into_iter().map(|thread| thread.join());
    let results = results.map(|it| it.unwrap_or_else(|_| Err("a client panicked".into())));
    results.fold(Ok(()), Result::and)
}

/// The v3 range of all keys in a v2 directory. `0` is the character after `/`.
fn below(directory: &str) -> KeyRange {
    let (first, end) = (format!("{directory}/"), format!("{directory}0"));
    KeyRange::new(first.as_bytes(), end.as_bytes())
}

fn read(keys: KeyRange) -> Call {
    Call::V3(Request::Kv(Op::Range(Range::from(keys))))
}

fn unique_id() -> i64 {
    NEXT_ID.fetch_add(1, Ordering::Relaxed)
}

fn unique_value(suffix: &str) -> Value {
    format!("v{}{suffix}", unique_id()).as_str().into()
}

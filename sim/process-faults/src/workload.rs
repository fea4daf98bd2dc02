//! Runs the clients that use only v2 during one round, and records their requests.
//!
//! Each round has its own directories, which keeps the checker's search small. Every written value
//! is unique. Half of the writes carry an idempotency key and are retried on other members.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use quorate_core::store::{Body, Settings};
use quorate_harness::blocking::NoResponse;
use quorate_sim::check::Violation;
use quorate_sim::check::blackbox::{self, Clocks, History, PartitionCounts};
use quorate_sim::env::clock::Time;
use rand::rngs::ChaCha12Rng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value as Json;

use crate::Result;
use crate::http::{send, wait_for};
use crate::v2::{Request, parse_response};

const CLIENTS: usize = 10;
const DIRECTORIES: u32 = 4;
const KEYS_PER_DIRECTORY: u32 = 2;

/// Successful writes that show the cluster to be working, before and after a fault.
const PROGRESS_WRITES: usize = 30;

pub(crate) struct Workload {
    round: usize,
    endpoints: Vec<SocketAddr>,
    /// For a self-test: reads use `quorum=false`, but are checked as linearizable.
    stale_reads: bool,
    started: Instant,
    history: Mutex<History>,
    next_id: AtomicU64,
    stopped: AtomicBool,
}

struct Call {
    id: u64,
    request: Request,
    key: String,
    is_idempotent: bool,
}

impl Workload {
    pub(crate) fn new(round: usize, endpoints: Vec<SocketAddr>, stale_reads: bool) -> Self {
        Self {
            round,
            endpoints,
            stale_reads,
            started: Instant::now(),
            history: Mutex::new(History::new(true, &Settings::default())),
            next_id: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
        }
    }

    pub(crate) fn run_during<T: Send>(
        &self,
        seed: u64,
        scenario: impl FnOnce() -> Result<T> + Send,
    ) -> Result<T> {
        thread::scope(|scope| {
            let spawn = |client| scope.spawn(move || self.run_client(client, seed));
            let clients: Vec<_> = (0..CLIENTS).map(spawn).collect();
            let result = scope.spawn(scenario).join();
            self.stopped.store(true, Ordering::Relaxed);
            for client in clients {
                client.join().expect("clients do not panic")?;
            }
            result.expect("the scenario does not panic")
        })
    }

    pub(crate) fn wait_for_progress(&self) -> Result<()> {
        let writes = || {
            let history = self.history();
            let responses = history.records().iter().flat_map(|record| &record.answer);
            responses
                .filter(|(_, body)| matches!(body, Ok(Body::Changed(_))))
                .count()
        };
        let goal = writes() + PROGRESS_WRITES;
        wait_for("writes to succeed", || (writes() >= goal).then_some(()))
    }

    pub(crate) fn responses(&self) -> usize {
        self.history()
            .records()
            .iter()
            .flat_map(|record| &record.answer)
            .count()
    }

    pub(crate) fn verify(&self, endpoints: &[SocketAddr]) -> Result<Option<Violation>> {
        for &endpoint in endpoints {
            for directory in 0..DIRECTORIES {
                // These reads count as one more client, whose number is `CLIENTS`.
                let call = self.call(CLIENTS, Request::Get, self.directory(directory));
                wait_for("a final read", || self.attempt(&call, endpoint).transpose())??;
            }
        }
        let mut tally = PartitionCounts::default();
        match blackbox::check(&self.history(), &Clocks::default(), &[], false, &mut tally) {
            Ok(()) if tally.undecided > 0 => {
                Err(format!("the checker gave up on round {}: {tally}", self.round).into())
            }
            verdict => Ok(verdict.err()),
        }
    }

    fn run_client(&self, client: usize, seed: u64) -> Result<()> {
        let mut rng = ChaCha12Rng::seed_from_u64(seed ^ client as u64);
        // Clients keep to one member, so that both sides of a partition stay under load.
        let home = self.endpoints[client % self.endpoints.len()];
        let mut last_seen = BTreeMap::<String, String>::new();
        while !self.stopped.load(Ordering::Relaxed) {
            let directory = self.directory(rng.random_range(0..DIRECTORIES));
            let key = format!("{directory}/k{}", rng.random_range(0..KEYS_PER_DIRECTORY));
            // Each member has a client that only reads, so that it is never stuck in a write.
            let choices = if client < self.endpoints.len() { 3 } else { 12 };
            let (request, key) = match (rng.random_range(0..choices), last_seen.get(&key)) {
                (0, _) => (Request::Get, directory),
                (1..=2, _) => (Request::Get, key),
                (3, _) => (Request::Append, directory),
                (4, _) => (Request::Create, key),
                (5, _) => (Request::Delete, key),
                (6..=8, Some(value)) => (Request::Swap(value.clone()), key),
                _ => (Request::Set, key),
            };
            let mut call = self.call(client, request, key);
            call.is_idempotent = !matches!(call.request, Request::Get) && rng.random();
            let mut endpoint = home;
            while !self.stopped.load(Ordering::Relaxed) {
                if let Some(response) = self.attempt(&call, endpoint)? {
                    if let Some(value) = response["node"]["value"].as_str() {
                        last_seen.insert(call.key, value.to_owned());
                    }
                    break;
                }
                thread::sleep(Duration::from_millis(100));
                if !call.is_idempotent {
                    break;
                }
                endpoint = *self.endpoints.choose(&mut rng).expect("a member");
            }
            thread::sleep(Duration::from_millis(rng.random_range(0..20)));
        }
        Ok(())
    }

    fn call(&self, client: usize, request: Request, key: String) -> Call {
        // The checker takes the client's number from the upper half of the ID.
        let id = ((client as u64) << 32) | self.next_id.fetch_add(1, Ordering::Relaxed);
        Call {
            id,
            request,
            key,
            is_idempotent: false,
        }
    }

    /// Sends `call` once and records it. Returns the response if the outcome is known.
    fn attempt(&self, call: &Call, endpoint: SocketAddr) -> Result<Option<Json>> {
        let value = format!("{}-{:x}", self.round, call.id);
        let mut request = call.request.to_http(&call.key, &value);
        if self.stale_reads && matches!(call.request, Request::Get) {
            request.push_str("&quorum=false");
        }
        let header = call.is_idempotent.then_some(("Idempotency-Key", &*value));
        let invocation = call
            .request
            .to_checker(&call.key, &value, call.is_idempotent);
        self.history().on_invoke(self.now(), call.id, &invocation);
        let outcome = send(endpoint, &request, header.as_slice(), "");
        if !matches!(outcome, Err(NoResponse::NotSent)) {
            self.history().on_submit(call.id);
        }
        // Without a response, or with a server error, the outcome is unknown.
        let Ok((..500, json)) = outcome else {
            return Ok(None);
        };
        let unexpected = || format!("unexpected response to {request}: {json}");
        let response = parse_response(&json).ok_or_else(unexpected)?;
        self.history().on_response(self.now(), call.id, &response);
        Ok(Some(json))
    }

    fn directory(&self, number: u32) -> String {
        format!("/round{}-{number}", self.round)
    }

    fn now(&self) -> Time {
        Time(0) + self.started.elapsed()
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("clients do not panic")
    }
}

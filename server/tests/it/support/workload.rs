//! Writers that run in the background during faults, and record the outcome of each v2 write for
//! the [checker](super::checker). Every value is unique, so losses and repeats are visible.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use quorate_harness::Wait;
use quorate_harness::blocking::{self, NoResponse};

use crate::support::checker::check_state;
use crate::support::client::Response;
use crate::support::cluster::Cluster;
use crate::support::wait::{TIMEOUT, unless_unavailable};

pub(crate) const DIRECTORY: &str = "/v2/keys/load";

/// A pause between writes that leaves some CPU for other tests.
pub(crate) const PAUSE: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Kind {
    /// Puts each value under a new key.
    Put,
    /// Like `Put`, with an idempotency key, retried until it succeeds.
    PutIdempotent,
    /// Appends to a shared queue.
    Append,
    /// Like `Append`, with an idempotency key, retried until it succeeds.
    AppendIdempotent,
    /// Overwrites this many keys in turn. The values have 300 bytes, to fill the log.
    Overwrite(usize),
    /// Increments a shared counter by compare-and-swap.
    Count,
}

/// One write, including its retries.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) writer: usize,
    pub(crate) kind: Kind,
    pub(crate) target: String,
    pub(crate) value: String,
    pub(crate) began: Instant,
    pub(crate) ended: Instant,
    pub(crate) result: Result<Response, NoResponse>,
}

impl Write {
    pub(crate) fn acknowledgement(&self) -> Option<&Response> {
        self.result.as_ref().ok().filter(|it| it.is_done())
    }
}

/// Running writers, which stop on drop.
pub(crate) struct Workload {
    shared: Arc<Shared>,
    writers: Vec<JoinHandle<Vec<Write>>>,
}

#[derive(Default)]
struct Shared {
    acknowledged: AtomicUsize,
    stopped: AtomicBool,
}

impl Workload {
    /// Starts one thread for each writer, which sends its requests to its addresses in turn.
    pub(crate) fn start(
        pause: Duration,
        writers: impl IntoIterator<Item = (Kind, Vec<SocketAddr>)>,
    ) -> Self {
        let shared = Arc::new(Shared::default());
        let spawn = |(number, (kind, addresses))| {
            let writer = Writer {
                number,
                kind,
                addresses,
                requests: 0,
            };
            let shared = Arc::clone(&shared);
            thread::spawn(move || writer.run(pause, &shared))
        };
        let writers = writers.into_iter().enumerate().map(spawn).collect();
        Self { shared, writers }
    }

    /// A light load whose writers retry each write until it succeeds.
    pub(crate) fn with_retries(addresses: &[SocketAddr]) -> Self {
        let writer = (Kind::AppendIdempotent, addresses.to_vec());
        Self::start(2 * PAUSE, vec![writer; 2])
    }

    pub(crate) async fn wait_for_progress(&self, cluster: &Cluster) {
        let count = || self.shared.acknowledged.load(Ordering::Relaxed);
        let goal = count() + 10 * self.writers.len();
        cluster
            .eventually("more writes", async || count() >= goal)
            .await;
    }

    /// Waits for the requests in flight, and returns each writer's writes in order.
    pub(crate) fn stop(mut self) -> Vec<Write> {
        self.shared.stopped.store(true, Ordering::Relaxed);
        let join = |writer: JoinHandle<_>| writer.join().expect("no writer panics");
        self.writers.drain(..).flat_map(join).collect()
    }

    /// Stops after some more writes, checks that none has failed, and runs [`check_state`].
    pub(crate) async fn verify(self, cluster: &Cluster, members: &[usize]) -> Vec<Write> {
        self.wait_for_progress(cluster).await;
        let writes = self.stop();
        for write in &writes {
            assert!(write.acknowledgement().is_some(), "{write:?}");
        }
        check_state(cluster, members, &writes).await;
        writes
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
    }
}

/// The number at the start of a value of the counter.
pub(crate) fn counter_value(value: &str) -> u64 {
    let (number, _) = value.split_once('-').expect("a counter value");
    number.parse().expect("a number")
}

struct Writer {
    number: usize,
    kind: Kind,
    addresses: Vec<SocketAddr>,
    requests: usize,
}

impl Writer {
    fn run(mut self, pause: Duration, shared: &Shared) -> Vec<Write> {
        let mut writes = Vec::new();
        while !shared.stopped.load(Ordering::Relaxed) {
            let write = self.write(writes.len());
            if write.as_ref().and_then(Write::acknowledgement).is_some() {
                shared.acknowledged.fetch_add(1, Ordering::Relaxed);
                thread::sleep(pause);
            } else {
                // A member that is down refuses connections at once.
                thread::sleep(PAUSE);
            }
            writes.extend(write);
        }
        writes
    }

    /// Returns `None` if the counter could not be read.
    fn write(&mut self, sequence: usize) -> Option<Write> {
        let id = format!("{}-{sequence}", self.number);
        let (method, key, value) = match self.kind {
            Kind::Put | Kind::PutIdempotent => ("PUT", format!("put/{id}"), id),
            Kind::Append | Kind::AppendIdempotent => ("POST", "queue".to_owned(), id),
            Kind::Overwrite(keys) => {
                let key = format!("{}/{}", self.number, sequence % keys);
                ("PUT", key, format!("{id:x<300}"))
            }
            Kind::Count => {
                let (condition, next) = self.read_counter()?;
                (
                    "PUT",
                    format!("counter?{condition}"),
                    format!("{next}-{id}"),
                )
            }
        };
        let (target, form) = (format!("{DIRECTORY}/{key}"), format!("value={value}"));
        let began = Instant::now();
        let result = if matches!(self.kind, Kind::PutIdempotent | Kind::AppendIdempotent) {
            Ok(self.send_idempotent(method, &target, &form))
        } else {
            blocking::ask(self.next_address(), method, &target, &form)
        };
        Some(Write {
            writer: self.number,
            kind: self.kind,
            target,
            value,
            began,
            ended: Instant::now(),
            result,
        })
    }

    /// Retries a write under one idempotency key while members are down or unavailable.
    fn send_idempotent(&mut self, method: &str, target: &str, form: &str) -> Response {
        let (headers, timeout) = ([("Idempotency-Key", form)], blocking::TIMEOUT);
        let attempt = || {
            let address = self.next_address();
            let result = blocking::ask_with(address, method, target, &headers, form, timeout);
            unless_unavailable(result.ok()?)
        };
        let response = Wait::up_to(TIMEOUT).blocking(form, attempt);
        let response = response.expect("a member is available");
        assert!(response.is_done(), "{form}: {response:?}");
        response
    }

    /// The condition and the number for the counter's next value.
    fn read_counter(&mut self) -> Option<(String, u64)> {
        let target = format!("{DIRECTORY}/counter");
        let found = blocking::ask(self.next_address(), "GET", &target, "").ok()?;
        match found.status {
            200 => {
                let current = found.field("value");
                Some((format!("prevValue={current}"), counter_value(&current) + 1))
            }
            404 => Some(("prevExist=false".to_owned(), 0)),
            500.. => None,
            _ => panic!("{found:?}"),
        }
    }

    fn next_address(&mut self) -> SocketAddr {
        self.requests += 1;
        self.addresses[(self.number + self.requests) % self.addresses.len()]
    }
}

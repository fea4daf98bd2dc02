//! Background writers that append numbered values to a queue, so losses and repeats are visible.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::blocking;
use crate::support::cluster::{Cluster, TIMEOUT};
use crate::support::wait::unless_unavailable;

pub(super) const QUEUE: &str = "/v2/keys/queue";

const WRITERS: usize = 2;

/// Acknowledged values by key. In-order keys sort by index.
pub(super) type Written = BTreeMap<String, String>;

/// Where the writers send their requests.
#[derive(Clone)]
pub(super) enum Target {
    /// Plain writes, each of which must succeed at the first attempt.
    Proxy(SocketAddr),
    /// Writes with an idempotency key, retried on the next member.
    Members(Vec<SocketAddr>),
}

pub(super) struct Load {
    shared: Arc<Shared>,
    writers: Vec<JoinHandle<Written>>,
}

#[derive(Default)]
struct Shared {
    started: AtomicUsize,
    stopped: AtomicBool,
}

impl Load {
    pub(super) fn start(target: &Target) -> Self {
        let shared = Arc::new(Shared::default());
        let spawn = |_| {
            let (shared, target) = (Arc::clone(&shared), target.clone());
            thread::spawn(move || {
                let mut written = Written::new();
                while !shared.stopped.load(Ordering::Relaxed) {
                    let number = shared.started.fetch_add(1, Ordering::Relaxed);
                    written.insert(append(&target, number), number.to_string());
                    thread::sleep(Duration::from_millis(10));
                }
                written
            })
        };
        let writers = (0..WRITERS).map(spawn).collect();
        Self { shared, writers }
    }

    /// Waits until several more writes have been acknowledged.
    pub(super) async fn wait_for_progress(&self, cluster: &Cluster) {
        let count = || self.shared.started.load(Ordering::Relaxed);
        let goal = count() + 10 * WRITERS;
        cluster
            .until("more writes", || async { (count() >= goal).then_some(()) })
            .await;
    }

    /// Stops the writers, and checks that `members` hold exactly the acknowledged writes.
    pub(super) async fn verify(mut self, cluster: &Cluster, members: &[usize]) -> Written {
        self.wait_for_progress(cluster).await;
        self.shared.stopped.store(true, Ordering::Relaxed);
        let writers = self.writers.drain(..);
        let written: Written = writers
            .flat_map(|w| w.join().expect("no write fails"))
            .collect();
        assert_eq!(written.len(), self.shared.started.load(Ordering::Relaxed));
        for &member in members {
            cluster.wait_for_health(member).await;
            let listing = cluster.ask(member, "GET", QUEUE, "").await;
            let listing: Value = serde_json::from_str(&listing.body).expect("JSON");
            let nodes = listing["node"]["nodes"].as_array().expect("a directory");
            assert_eq!(
                nodes.iter().map(key_and_value).collect::<Written>(),
                written
            );
        }
        cluster.wait_for_equal_state(members).await;
        written
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
    }
}

pub(super) fn key_and_value(node: &Value) -> (String, String) {
    let text = |field: &str| node[field].as_str().expect("a string").to_owned();
    (text("key"), text("value"))
}

/// Appends `number` to the queue and returns its key.
fn append(target: &Target, number: usize) -> String {
    let form = format!("value={number}");
    let deadline = Instant::now() + TIMEOUT;
    let mut attempt = number;
    loop {
        let response = match target {
            Target::Proxy(proxy) => blocking::ask(*proxy, "POST", QUEUE, &form),
            Target::Members(members) => {
                let member = members[attempt % members.len()];
                blocking::ask_as(member, "POST", QUEUE, &form, &form)
            }
        };
        if let Ok(response) = &response
            && response.is_done()
        {
            return response.field("key");
        }
        let is_unavailable = response.clone().ok().and_then(unless_unavailable).is_none();
        let may_retry =
            is_unavailable && matches!(target, Target::Members(_)) && Instant::now() < deadline;
        assert!(may_retry, "write {number} failed: {response:?}");
        attempt += 1;
        thread::sleep(Duration::from_millis(10));
    }
}

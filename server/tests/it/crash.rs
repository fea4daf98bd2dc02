//! Tests that acknowledged writes survive `kill -9`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_harness::Signal;

use crate::support::blocking::{Response, ask};
use crate::support::harness::Scratch;
use crate::support::process::Process;

/// The outcomes of a writer's requests for one key.
#[derive(Clone, Debug, Default)]
struct KeyRecord {
    /// The value and index of the last acknowledged write.
    acknowledged: Option<(String, u64)>,
    /// Later writes whose outcome is unknown.
    unknown: Vec<String>,
}

/// Kills the server repeatedly under eight writers. Every acknowledged write must survive with its
/// value and index, unless the same writer overwrote it, and indexes must never decrease.
/// `QUORATE_CRASH_SECONDS` sets the duration.
#[test]
fn acknowledged_writes_survive_sigkill() {
    let seconds = std::env::var("QUORATE_CRASH_SECONDS")
        .ok()
        .and_then(|text| text.parse().ok());
    let duration = Duration::from_secs(seconds.unwrap_or(4));
    let pause = if seconds.is_some() {
        Duration::from_secs(2)
    } else {
        Duration::from_millis(700)
    };
    let scratch = Scratch::new();
    let data = scratch.join("data");
    let mut server = Process::start(&data, &[]);
    let client = Client {
        address: Arc::new(Mutex::new(server.address)),
    };
    let stop = Arc::new(AtomicBool::new(false));
    let highest = Arc::new(Mutex::new(0));
    let writers: Vec<_> = (0..8)
        .map(|writer| {
            let (client, stop, highest) = (client.clone(), stop.clone(), highest.clone());
            std::thread::spawn(move || write_until(&stop, &client, writer, &highest))
        })
        .collect();

    let end = Instant::now() + duration;
    let mut kills = 0;
    while Instant::now() < end || kills < 3 {
        std::thread::park_timeout(pause); // sets how long the load runs; waits for no condition
        server.signal_and_wait(Signal::KILL);
        server = Process::start(&data, &[]);
        *client.address.lock().expect("the lock is not poisoned") = server.address;
        kills += 1;
    }
    stop.store(true, Ordering::SeqCst);
    let records: Vec<_> = writers
        .into_iter()
        .map(|writer| writer.join().expect("a writer panicked"))
        .collect();
    server.signal_and_wait(Signal::KILL);
    let server = Process::start(&data, &[]);
    *client.address.lock().expect("the lock is not poisoned") = server.address;

    let mut checked = 0;
    for (writer, keys) in records.iter().enumerate() {
        for (key, record) in keys {
            checked += usize::from(record.acknowledged.is_some());
            check(
                &client.request("GET", &format!("/v2/keys/w{writer}/{key}"), ""),
                record,
            );
        }
    }
    assert!(
        kills >= 3 && checked >= 100,
        "{kills} kills, {checked} keys: too little load"
    );
    let last = client.request("PUT", "/v2/keys/after", "value=1");
    assert!(
        last.index() > *highest.lock().expect("no writer panicked"),
        "indexes went back"
    );
}

fn write_until(
    stop: &AtomicBool,
    client: &Client,
    writer: usize,
    highest: &Mutex<u64>,
) -> BTreeMap<usize, KeyRecord> {
    let mut records: BTreeMap<usize, KeyRecord> = BTreeMap::new();
    let mut number = 0;
    while !stop.load(Ordering::SeqCst) {
        number += 1;
        let key = number % 97;
        let value = format!("{writer}-{number}");
        let entry = records.entry(key).or_default();
        let path = format!("/v2/keys/w{writer}/{key}");
        match client.try_request("PUT", &path, &format!("value={value}")) {
            Some(response) if response.status < 300 => {
                let index = response.index();
                if let Some((_, before)) = &entry.acknowledged {
                    assert!(index > *before, "index {index} after {before}");
                }
                *entry = KeyRecord {
                    acknowledged: Some((value, index)),
                    unknown: Vec::new(),
                };
                let mut highest = highest.lock().expect("no writer panicked");
                *highest = index.max(*highest);
            }
            Some(response) => assert!(response.status >= 500, "{response:?}"),
            None => entry.unknown.push(value),
        }
    }
    records
}

fn check(found: &Response, record: &KeyRecord) {
    let Some((value, index)) = &record.acknowledged else {
        return;
    };
    assert_eq!(found.status, 200, "{found:?}: lost {record:?}");
    let (current, modified) = (found.field("value"), found.number("modifiedIndex"));
    if &current == value {
        assert_eq!(
            modified, *index,
            "{found:?}: the index differs from the acknowledged one"
        );
    } else {
        assert!(
            record.unknown.contains(&current),
            "{found:?}: lost {record:?}"
        );
        assert!(modified > *index, "{found:?}: an index from before {index}");
    }
}

/// Sends each request on a new connection to the server's current address.
#[derive(Clone, Debug)]
struct Client {
    address: Arc<Mutex<SocketAddr>>,
}

impl Client {
    /// Sends a request that must get a response.
    fn request(&self, method: &str, target: &str, form: &str) -> Response {
        self.try_request(method, target, form).expect("an answer")
    }

    /// Sends a request. Returns `None` without a complete response.
    fn try_request(&self, method: &str, target: &str, form: &str) -> Option<Response> {
        let address = *self.address.lock().expect("the lock is not poisoned");
        ask(address, method, target, form).ok()
    }
}

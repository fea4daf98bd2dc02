//! Tests of v2 TTLs while the leader is killed repeatedly.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::blocking::ask;
use crate::support::cluster::Cluster;

#[derive(Clone, Debug)]
struct TtlKey {
    target: String,
    index: u64,
    sent_at: Instant,
    received_at: Instant,
    /// The start of the last read that found the key.
    seen: Option<Instant>,
    /// The start and end of the first read that did not find it.
    gone: Option<(Instant, Instant)>,
}

/// No key expires early, counted from the response to its write, or much too late. The leader is
/// killed once a second for `QUORATE_LEASES_SECONDS`, and the TTL is two thirds of that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a soak; the `stress` gate runs it"]
async fn ttls_stay_accurate_across_leader_changes() {
    let seconds = std::env::var("QUORATE_LEASES_SECONDS").ok();
    let seconds = seconds.and_then(|text| text.parse().ok()).unwrap_or(6);
    let ttl = Duration::from_secs(seconds * 2 / 3);
    let flags = ["--heartbeat-interval=20", "--election-timeout=200"];
    let mut cluster = Cluster::start(3, &flags).await;
    let addresses = cluster.addresses();
    let leases = Arc::new(Mutex::new(Vec::new()));
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..2)
        .map(|writer| {
            let (addresses, leases) = (addresses.clone(), Arc::clone(&leases));
            let stop = Arc::clone(&stop);
            thread::spawn(move || write_and_poll(writer, &addresses, ttl, &stop, &leases))
        })
        .collect();
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut kills = 0;
    while Instant::now() < end {
        tokio::time::sleep(Duration::from_secs(1)).await; // paces the kills; waits for no condition
        let leader = cluster.leader().await;
        cluster.kill_and_run(leader);
        kills += 1;
    }
    stop.store(true, Ordering::SeqCst);
    let joined = tokio::task::spawn_blocking(move || {
        for writer in writers {
            writer.join().expect("no writer panics");
        }
    });
    joined.await.expect("no panic");
    let leases = leases.lock().expect("the lock is not poisoned").clone();
    check_lifetimes(&leases, ttl);
    assert!(
        kills >= 3 && leases.len() >= 10,
        "{kills} kills, {} keys",
        leases.len()
    );
}

/// Writes keys with a TTL until `stop` is set, and polls each one until it expires.
fn write_and_poll(
    writer: usize,
    addresses: &[SocketAddr],
    ttl: Duration,
    stop: &AtomicBool,
    ended: &Mutex<Vec<TtlKey>>,
) {
    let mut live: Vec<TtlKey> = Vec::new();
    for number in 0_usize.. {
        let address = addresses[number % addresses.len()];
        if !stop.load(Ordering::SeqCst) {
            let target = format!("/v2/keys/lease-{writer}-{number}");
            let form = format!("value=x&ttl={}", ttl.as_secs());
            let sent_at = Instant::now();
            let response = ask(address, "PUT", &target, &form);
            let received_at = Instant::now();
            if let Some(response) = response.ok().filter(|response| response.status == 201) {
                live.push(TtlKey {
                    target,
                    index: response.index(),
                    sent_at,
                    received_at,
                    seen: None,
                    gone: None,
                });
            }
        } else if live.is_empty() {
            return;
        }
        for lease in &mut live {
            // Poll keys that are about to expire on every pass, and the others occasionally.
            let age = lease.received_at.elapsed();
            if age + Duration::from_millis(300) > ttl || number % 16 == 0 {
                poll_key(address, lease);
            }
        }
        let gone = live.extract_if(.., |lease| lease.gone.is_some());
        ended.lock().expect("no writer panics").extend(gone);
        thread::park_timeout(Duration::from_millis(20));
    }
}

/// Records whether the key still exists, by a linearizable read.
fn poll_key(address: SocketAddr, lease: &mut TtlKey) {
    let sent_at = Instant::now();
    let Ok(response) = ask(address, "GET", &lease.target, "") else {
        return;
    };
    match response.status {
        200 => lease.seen = Some(sent_at),
        404 => lease.gone = Some((sent_at, Instant::now())),
        status => assert_eq!(status, 500, "{response:?}"),
    }
}

fn check_lifetimes(leases: &[TtlKey], ttl: Duration) {
    /// How late a key may expire, allowing for elections, the expiry sweep and a busy machine.
    const LATE_MAX: Duration = Duration::from_secs(5);

    let mut longest = Duration::ZERO;
    let mut early = Vec::new();
    for lease in leases {
        let (sent_at, received_at) = lease.gone.expect("all are gone");
        // The key expired after it was last seen, and before the response that reported it gone.
        let lifetime_max = received_at.duration_since(lease.received_at);
        let lifetime_min = lease
            .seen
            .unwrap_or(lease.received_at)
            .duration_since(lease.sent_at);
        longest = longest.max(lifetime_min);
        if lifetime_max < ttl {
            let took = lease.received_at - lease.sent_at;
            early.push((
                lease.index,
                took,
                lifetime_max,
                sent_at.duration_since(lease.sent_at),
            ));
        }
    }
    assert!(
        early.is_empty(),
        "expired early (index, put duration, since response, since request): {early:?}"
    );
    assert!(longest <= ttl + LATE_MAX, "a key was seen for {longest:?}");
}

//! Kills members repeatedly under load. No acknowledged write may be lost, none may be applied
//! twice, and the cluster must resume promptly.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_core::rng::Rng;

use crate::support::checker::{check_history, check_state};
use crate::support::cluster::{Cluster, FAST_ELECTIONS};
use crate::support::wait::unless_unavailable;
use crate::support::workload::{DIRECTORY, Kind, PAUSE, Workload};

/// That of [`FAST_ELECTIONS`], from which the longest allowed pause is derived.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);

const KILL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
enum AvailabilityChange {
    Killed,
    Serving,
}

/// Kills a single member under eight writers. `QUORATE_CRASH_SECONDS` sets the duration.
#[tokio::test]
async fn acknowledged_writes_survive_sigkill() {
    let (duration, interval) = match seconds_from("QUORATE_CRASH_SECONDS") {
        Some(duration) => (duration, KILL_INTERVAL),
        None => (Duration::from_secs(4), Duration::from_millis(700)),
    };
    let mut cluster = Cluster::start(1, &[]).await;
    let writer = (Kind::Overwrite(97), cluster.addresses());
    let load = Workload::start(Duration::ZERO, vec![writer; 8]);
    let (end, mut kills) = (Instant::now() + duration, 0);
    while Instant::now() < end || kills < 3 {
        // This sleep sets how long the load runs; it does not wait for a condition.
        tokio::time::sleep(interval).await;
        cluster.crash(0).await;
        kills += 1;
    }
    let writes = load.stop();
    cluster.crash(0).await;
    let listing = format!("{DIRECTORY}?recursive=true&sorted=true");
    let list = || async { unless_unavailable(cluster.get(0, &listing).await) };
    let first_read = cluster.until("a listing", list).await;

    let acknowledged = writes.iter().filter(|it| it.acknowledgement().is_some());
    let keys = BTreeSet::from_iter(acknowledged.map(|write| &write.target)).len();
    assert!(keys >= 100, "{keys} keys: too little load");
    check_state(&cluster, &[0], &writes).await;
    assert!(
        first_read.body == cluster.until("a listing", list).await.body,
        "the member served a read before it had replayed its log"
    );
}

/// Eight writers use all members. Every two seconds one member is killed, and every third time all
/// of them. `QUORATE_STORM_SECONDS` sets the duration.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a soak; the `stress` gate runs it"]
async fn repeated_kills_neither_lose_nor_duplicate_writes() {
    let duration = seconds_from("QUORATE_STORM_SECONDS").unwrap_or(Duration::from_secs(13));
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let kinds = [
        Kind::Put,
        Kind::Put,
        Kind::Append,
        Kind::Append,
        Kind::AppendIdempotent,
        Kind::PutIdempotent,
        Kind::Count,
        Kind::Count,
    ];
    let load = Workload::start(PAUSE, kinds.map(|kind| (kind, cluster.addresses())));
    let timeline = kill_and_restart(&mut cluster, duration).await;
    let writes = load.stop();
    cluster.wait_for_agreement().await;

    let acknowledged = writes.iter().filter(|it| it.acknowledgement().is_some());
    let mut times = Vec::from_iter(acknowledged.map(|write| write.ended));
    times.sort();
    assert!(
        times.len() >= 200,
        "{} writes: too little load",
        times.len()
    );
    let longest = longest_pause(&times, &timeline);
    assert!(
        longest <= 2 * ELECTION_TIMEOUT + Duration::from_secs(1),
        "nothing was written for {longest:?} though a majority served: {timeline:?}"
    );
    check_state(&cluster, &[0, 1, 2], &writes).await;
    check_history(&cluster.addresses(), &writes);
}

fn seconds_from(variable: &str) -> Option<Duration> {
    let seconds = std::env::var(variable).ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds))
}

async fn kill_and_restart(
    cluster: &mut Cluster,
    duration: Duration,
) -> Vec<(Instant, AvailabilityChange)> {
    let end = Instant::now() + duration;
    let mut timeline = vec![(Instant::now(), AvailabilityChange::Serving); 3];
    let mut rng = Rng::new(std::process::id().into());
    for round in 1.. {
        // This sleep sets how long the load runs; it does not wait for a condition.
        tokio::time::sleep(KILL_INTERVAL).await;
        if Instant::now() >= end {
            break;
        }
        let victims = match round % 3 {
            0 => vec![0, 1, 2],
            _ => vec![usize::try_from(rng.below(3)).expect("a member")],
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
        timeline.extend(join_all(back).await);
    }
    timeline.sort_by_key(|&(when, _)| when);
    timeline.push((Instant::now(), AvailabilityChange::Killed));
    timeline
}

/// The longest time without a successful write while a quorum was serving. Each kill restarts the
/// measurement, because the cluster may need an election after each.
fn longest_pause(times: &[Instant], timeline: &[(Instant, AvailabilityChange)]) -> Duration {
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

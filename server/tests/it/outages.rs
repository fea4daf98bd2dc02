//! Tests of the responses that clients get while members are down.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use quorate_util::dates::parse_time;

use crate::support::blocking::ask;
use crate::support::cluster::{Cluster, FAST_ELECTIONS, write_via_member};
use crate::support::workload::{Kind, PAUSE, Workload};

/// How long a member waits for a quorum before it fails a request.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(5600);

/// The allowance for delays on a busy machine.
const SLACK: Duration = Duration::from_secs(2);

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("no panic")
}

/// Checks that a member without a quorum fails the request in time, with etcd's error.
fn assert_refuses(address: SocketAddr, method: &str, form: &str) {
    let sent_at = Instant::now();
    let response = ask(address, method, "/v2/keys/other", form).expect("an answer");
    let took = sent_at.elapsed();
    assert_eq!(response.status, 500, "{response:?}");
    let document = response.document();
    assert_eq!(document["errorCode"], 300, "{response:?}");
    assert_eq!(document["message"], "Raft Internal Error");
    assert_eq!(document["cause"], "etcdserver: request timed out");
    assert!(took <= REQUEST_TIMEOUT + SLACK, "{method} took {took:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_refuses_quorum_requests_and_reports_the_age_of_local_reads() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let leader = cluster.leader().await;
    cluster.create(leader, "/v2/keys/k", "value=1").await;
    cluster.wait_for_agreement().await;
    // Isolate the leader first, then a follower.
    for isolated in [leader, (leader + 1) % 3] {
        let (one, other) = ((isolated + 1) % 3, (isolated + 2) % 3);
        cluster.pause(one).await;
        cluster.kill(other);
        let address = cluster.addresses()[isolated];
        let requests = ["GET", "PUT", "POST", "DELETE"].map(|method| {
            run_blocking(move || {
                let form = if method == "GET" { "" } else { "value=2" };
                assert_refuses(address, method, form);
            })
        });
        let requests = requests.map(tokio::spawn);
        let age = || {
            run_blocking(move || {
                let target = "/v2/keys/k?quorum=false";
                let response = ask(address, "GET", target, "").expect("an answer");
                assert_eq!(
                    (response.status, response.field("value")),
                    (200, "1".to_owned())
                );
                response.age().expect("an age")
            })
        };
        let (before, first) = (Instant::now(), age().await);
        for request in requests {
            request.await.expect("the request is refused");
        }
        let (second, passed) = (age().await, before.elapsed());
        assert!(second > first + 1000, "{first} ms, then {second} ms");
        // Each age is rounded down, so their difference can be up to a millisecond too large.
        assert!(
            u128::from(second - first) <= passed.as_millis() + 1,
            "the age grew faster than the clock"
        );
        cluster.resume(one);
        cluster.run_until_serving(other).await;
        cluster.leader().await;
        cluster.wait_for_agreement().await;
    }
}

#[tokio::test]
async fn a_watch_that_outlasts_an_outage_dates_new_expirations_correctly() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let leader = cluster.leader().await;
    let (watched, other) = ((leader + 1) % 3, (leader + 2) % 3);
    // Cluster time, the replicated clock for TTLs, stops in an outage only while a TTL exists.
    cluster.create(leader, "/v2/keys/a", "ttl=600").await;
    cluster.wait_for_agreement().await;
    let mut watch = cluster.client(watched).await;
    watch.open("/v2/keys/b?wait=true&stream=true").await;
    cluster.kill(leader);
    cluster.kill(other);
    tokio::time::sleep(3 * SLACK).await;
    cluster.run_until_serving(other).await;
    write_via_member(&cluster, other, "back").await;

    let earliest = SystemTime::now() + Duration::from_secs(600) - SLACK;
    cluster.create(other, "/v2/keys/b", "ttl=600").await;
    let event = watch.piece().await.expect("an event");
    let event: serde_json::Value = serde_json::from_str(&event).expect("JSON");
    let expiration = event["node"]["expiration"].as_str().and_then(parse_time);
    let earliest = earliest
        .duration_since(SystemTime::UNIX_EPOCH)
        .expect("after 1970");
    let earliest = i64::try_from(earliest.as_millis()).expect("a near time");
    assert!(expiration >= Some(earliest), "{event}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_leader_serves_no_stale_read() {
    let cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let old = cluster.leader().await;
    let addresses = cluster.addresses();
    cluster.create(old, "/v2/keys/k", "value=1").await;
    cluster.pause(old).await;
    // These requests wait in the paused leader's sockets.
    let address = addresses[old];
    let reads: Vec<_> = (0..4)
        .map(|_| tokio::spawn(run_blocking(move || ask(address, "GET", "/v2/keys/k", ""))))
        .collect();
    let writes: Vec<_> = (0..4)
        .map(|n| {
            let target = format!("/v2/keys/old-{n}");
            tokio::spawn(run_blocking(move || {
                ask(address, "PUT", &target, "value=1")
            }))
        })
        .collect();
    let other = addresses[(old + 1) % 3];
    let paused_at = Instant::now();
    let written = run_blocking(move || {
        loop {
            let response = ask(other, "PUT", "/v2/keys/k", "value=2").expect("an answer");
            if response.status == 200 {
                return response.index();
            }
        }
    });
    let index = written.await;
    tokio::time::sleep(Duration::from_secs(3).saturating_sub(paused_at.elapsed())).await;
    cluster.resume(old);
    // A new read, sent just as it resumes.
    let fresh = run_blocking(move || ask(address, "GET", "/v2/keys/k", ""));
    for read in reads.into_iter().chain([tokio::spawn(fresh)]) {
        let response = read.await.expect("no panic").expect("an answer");
        match response.status {
            200 => assert_eq!(response.field("value"), "2", "stale: {response:?}"),
            status => assert_eq!(status, 500, "{response:?}"),
        }
    }
    cluster.leader().await;
    for (n, write) in writes.into_iter().enumerate() {
        let response = write.await.expect("no panic").expect("an answer");
        let target = format!("/v2/keys/old-{n}");
        let found = run_blocking(move || ask(other, "GET", &target, ""))
            .await
            .expect("an answer");
        match response.status {
            201 => {
                assert_eq!(
                    found.number("modifiedIndex"),
                    response.index(),
                    "an acknowledged write was lost"
                );
                assert!(
                    response.index() > index,
                    "ordered before the new leader's write"
                );
            }
            status => assert_eq!(status, 500, "{response:?}"),
        }
    }
    cluster.wait_for_agreement().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_restarted_one_by_one_and_no_write_fails() {
    // Long enough to tell a leadership transfer from an election on a busy machine.
    const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
    let mut cluster = Cluster::start(3, &["--election-timeout=3000"]).await;
    let addresses = cluster.addresses();
    let writers = (0..6).map(|writer| (Kind::Put, vec![addresses[writer % 3]]));
    let load = Workload::start(PAUSE, writers);
    let mut stopped = Vec::new();
    // Stop the current leader, then a follower, then the leader again.
    for round in 0..3 {
        tokio::time::sleep(Duration::from_millis(700)).await; // sets how long the load runs
        let member = match round {
            0 | 2 => cluster.leader().await,
            _ => (cluster.leader().await + 1) % 3,
        };
        let from = Instant::now();
        cluster.shut_down(member).await;
        stopped.push((member, from, Instant::now()));
        cluster.run_until_serving(member).await;
    }

    let mut times = Vec::new();
    for write in load.stop() {
        if write.acknowledgement().is_some_and(|it| it.status == 201) {
            times.push(write.ended);
            continue;
        }
        let own = write.writer % 3;
        let own_member_stopped = stopped.iter().any(|&(member, from, to)| {
            member == own && write.ended >= from && write.began <= to + SLACK
        });
        assert!(own_member_stopped, "through {own}: {write:?}");
        // A graceful stop finishes accepted requests, so this write must not have been applied.
        let found = cluster.get(own, &write.target).await;
        assert_eq!(found.status, 404, "{write:?}");
    }
    times.sort();
    let pauses = times.windows(2).map(|two| two[1] - two[0]);
    let longest = pauses.max().expect("writes");
    assert!(times.len() > 100, "{} writes: too little load", times.len());
    assert!(
        longest < ELECTION_TIMEOUT,
        "nothing was written for {longest:?}: leadership was not transferred"
    );
    cluster.wait_for_agreement().await;
}

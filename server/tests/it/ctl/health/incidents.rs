//! Causes performance problems, such as a hot key or a slow disk, and checks that the commands
//! which the manual recommends name each cause.

use std::fs;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;
use tokio::time::sleep;

use super::super::Ctl;
use crate::support::cluster::Cluster;
use crate::support::v3::{Watches, connect, get, put, put_request, range_request, watch_request};

#[derive(Clone, Copy, Debug)]
enum Incident {
    ListingLoop,
    HotKey,
    UnreadWatch,
    SlowDisk,
    FullQuota,
}

/// A quoratectl command, the heading of a table in its output, and the words that the first row of
/// that table must contain. If the heading is empty, any line may contain them.
type Diagnosis = (&'static str, &'static str, &'static [&'static str]);

#[rustfmt::skip]
const INCIDENTS: [(Incident, &[Diagnosis]); 5] = [
    (Incident::ListingLoop, &[("top", "REQUEST", &["Range", "/pods/", "127.0.0.1"])]),
    (Incident::HotKey, &[("top", "REQUEST", &["Watch", "/config/flag", " 60 "])]),
    (Incident::UnreadWatch, &[("top", "CLIENT", &["(sleeper/1)", "s  "])]),
    (Incident::SlowDisk, &[("doctor", "", &["WARN", "bottleneck: the disk of m2"])]),
    (Incident::FullQuota, &[
        ("doctor", "", &["FAIL", "quota"]),
        ("du", "PREFIX", &["/events/"]),
    ]),
];

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn each_incident_is_diagnosed_in_two_commands() {
    for (incident, commands) in INCIDENTS {
        let cluster = start(3).await;
        let ctl = Ctl::new(&cluster.addresses());
        let diagnose = async {
            for (command, heading, words) in commands {
                let names_cause = async || {
                    let text = ctl.spawn(command).finish().await.stdout;
                    let mut lines = text.lines().skip_while(|line| !line.ends_with(heading));
                    let is_cause = |line: &str| words.iter().all(|word| line.contains(word));
                    match *heading {
                        "" => lines.any(is_cause),
                        _ => lines.nth(1).is_some_and(is_cause),
                    }
                };
                cluster
                    .eventually(&format!("{command} names {incident:?}"), names_cause)
                    .await;
            }
        };
        tokio::select! {
            () = diagnose => {}
            () = sustain(incident, &cluster) => {}
        }
    }
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn the_slow_log_tells_a_slow_disk_from_a_slow_reader() {
    let cluster = start(1).await;
    let (client, mut reader) = (connect(cluster.addresses()[0]), cluster.client(0).await);
    for key in ["/a/1", "/a/2", "/a/3"] {
        // JSON escapes each of these bytes as six, so the listing has 18 MB.
        put(&client, key, &"\x01".repeat(1_000_000)).await;
    }
    reader.open("/v2/keys/a").await;
    fs::write(cluster.path("slow"), "").expect("a file");
    for _ in 0..5 {
        put(&client, "/written", "value").await;
    }
    drop(reader);
    for (key, wait, least) in [("/written", "disk_ms", 150), ("/a", "reader_ms", 1000)] {
        let is_logged = || async {
            let log = cluster.log(0);
            let mut lines = log.lines().flat_map(serde_json::from_str::<Value>);
            lines.find(|line| line["key"] == key && line[wait].as_u64() >= Some(least))
        };
        cluster.until(wait, is_logged).await;
    }
}

/// Starts a cluster. The last member's disk is slow while the file `slow` exists.
async fn start(size: usize) -> Cluster {
    let flags = [
        "--election-timeout=3000",
        "--quota-backend-bytes=4MiB",
        "--log-slow-requests=150ms",
    ];
    let mut cluster = Cluster::new(size, &flags);
    cluster.preload(size - 1, "slow_disk_shim");
    cluster.set_variable(size - 1, "SLOW_DISK", cluster.path("slow"));
    cluster.run_all();
    cluster.leader().await;
    cluster
}

/// Keeps an incident going, beside ordinary traffic. Never returns.
async fn sustain(incident: Incident, cluster: &Cluster) {
    let clients = Vec::from_iter(cluster.addresses().into_iter().map(connect));
    let (client, large) = (&clients[1], "x".repeat(100_000));
    let (mut watches, mut sleeper) = (Vec::new(), cluster.client(0).await);
    put(client, "/pods/one", &large).await;
    match incident {
        Incident::HotKey => {
            for client in clients.iter().cycle().take(60) {
                watches.push(Watches::open(client, watch_request("/config/flag", "", 0)).await);
            }
        }
        Incident::UnreadWatch => {
            let target = "/v2/keys/pods/one?wait=true&stream=true";
            sleeper
                .open_with(target, &[("User-Agent", "sleeper/1")])
                .await;
        }
        Incident::SlowDisk => fs::write(cluster.path("slow"), "").expect("a file"),
        Incident::ListingLoop | Incident::FullQuota => {}
    }
    for round in 0.. {
        get(&clients[round % 3], "/leases/node").await;
        match incident {
            Incident::ListingLoop => {
                client
                    .range(range_request("/pods/", "/pods0"))
                    .await
                    .expect("a range");
            }
            Incident::HotKey => {
                put(client, "/config/flag", "on").await;
                join_all(watches.iter_mut().map(Watches::next)).await;
            }
            Incident::UnreadWatch | Incident::SlowDisk => {
                put(client, "/pods/one", &large).await;
            }
            Incident::FullQuota => {
                let written = client
                    .put(put_request(&format!("/events/{round}"), &large))
                    .await;
                assert!(written.is_ok() || round > 30, "{written:?}");
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
}

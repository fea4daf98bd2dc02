//! Tests of `quoratectl bench`: its workloads, its statistics and its cleanup.

use std::time::Duration;

use quorate_proto::{LeaseLeasesRequest, RangeRequest};
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{Ctl, TIMEOUT, with_server};
use crate::support::exit;
use crate::support::process::Process;
use crate::support::v3::connect;

#[tokio::test]
async fn check_gives_a_verdict_and_deletes_only_its_own_keys() {
    let (_server, ctl) = with_server(&[]).await;
    ctl.ok("put app/mine 1").await;
    ctl.fails(
        "check perf --prefix app/",
        exit::v3::INVALID_INPUT,
        "has keys",
    )
    .await;
    ctl.fails(
        "check perf --load huge",
        exit::v3::UNSUPPORTED,
        "unknown load",
    )
    .await;

    // The verdict depends on the machine, but the exit code must agree with it.
    let perf = "check perf --prefix app/perf --duration 200ms --auto-compact --auto-defrag";
    let perf = ctl.spawn(perf).finish().await;
    let verdict = (perf.code, perf.stdout.lines().next_back());
    assert!(
        matches!(
            verdict,
            (Some(0), Some("PASS")) | (Some(exit::FAILURE), Some("FAIL"))
        ),
        "{perf:?}"
    );
    assert!(!perf.stdout.contains("ERROR"), "{perf:?}");
    ctl.rejects("get app/mine --rev 2", "compacted").await;

    let mut datascale = ctl.spawn("check datascale --prefix app/scale/");
    assert!(datascale.line().await.starts_with("Start data scale check"));
    datascale.signal(Signal::INT);
    assert!(
        !datascale
            .exits(exit::INTERRUPTED)
            .await
            .stdout
            .contains("PASS")
    );
    assert_eq!(ctl.ok("get --prefix app/").await, "app/mine\n1\n");
}

#[tokio::test]
async fn keep_deletes_no_key_before_or_after_the_run() {
    let (_server, ctl) = with_server(&[]).await;
    ctl.ok("put /app/mine 1").await;
    ctl.ok("bench put --api v3 --keep --prefix /app --keys 3 --requests 3")
        .await;
    let keys = ctl.ok("get --prefix /app/ --keys-only").await;
    assert_eq!(keys.split_whitespace().count(), 4, "{keys}");
    assert!(keys.contains("/app/mine"), "{keys}");
}

async fn check_workloads(api: &str) {
    let (_server, ctl) = with_server(&[]).await;
    let mut index = ctl.set("/app/mine").await;
    let flags = format!("--api={api} --prefix=/app --requests=60 --keys=10 --clients=4");
    for (workload, succeeded, writes) in [
        ("put", 60, 60),
        ("get", 60, 0),
        ("txn", 60, 60),
        ("range --value-size=20KiB", 60, 0),
        ("mixed --rate=500", 60, 6),
        ("watch --watchers=5 --value-size=10KiB", 300, 60),
    ] {
        let report = ctl.ok(&format!("--json bench {workload} {flags}")).await;
        let report: Value = serde_json::from_str(&report).expect("JSON");
        assert_eq!(report["succeeded"], succeeded, "{workload}: {report}");
        assert_eq!(ctl.ok("ls --recursive /app").await, "/app/mine\n");
        // Setup and cleanup take up to ten indexes each.
        let before = std::mem::replace(&mut index, ctl.set("/app/mine").await);
        assert!(
            (writes..writes + 25).contains(&(index - before)),
            "{workload}: {before} {index}"
        );
    }
}

#[tokio::test]
async fn v2_workloads_remove_only_their_own_keys() {
    check_workloads("v2").await;
}

#[tokio::test]
async fn v3_workloads_remove_only_their_own_keys() {
    check_workloads("v3").await;
}

#[tokio::test]
async fn the_kubernetes_workload_resolves_conflicts_and_compacts_only_on_request() {
    let (server, ctl) = with_server(&[]).await;
    let first = ctl.set("/mine").await;
    // More clients than objects, so that updates conflict.
    let flags = "--keys=9 --clients=16 --limit=2 --requests=300 --rate=100";
    for (flag, is_compacted) in [("", false), (" --compact", true)] {
        let command = format!("--json bench kubernetes {flags}{flag}");
        let report: Value = serde_json::from_str(&ctl.ok(&command).await).expect("JSON");
        assert_eq!(report["succeeded"], 300, "{report}");
        assert!(report["watchDelayMs"].is_object() && report["listPageMs"].is_object());
        assert_eq!(ctl.ok("ls /").await, "/mine\n");
        let client = connect(server.address);
        let old = RangeRequest {
            key: "/mine".into(),
            revision: first.cast_signed(),
            ..RangeRequest::default()
        };
        assert_eq!(client.range(old).await.is_err(), is_compacted);
        let leases = client.lease_leases(LeaseLeasesRequest {}).await;
        assert_eq!(leases.expect("a list").leases, []);
    }
    let report = ctl.ok("--json bench kubernetes --nodes=300 --requests=28");
    let report: Value = serde_json::from_str(&report.await).expect("JSON");
    assert_eq!(report["succeeded"], 28, "{report}");
    ctl.request_fails("bench kubernetes --api=v2", "needs the v3 API")
        .await;
}

#[tokio::test]
async fn the_list_interval_sets_the_rate_of_pages() {
    let (_server, ctl) = with_server(&[]).await;
    // A full list has 80 pages. The first one is due at once.
    let bench = "--json bench kubernetes --keys=80 --limit=1 --clients=1 --requests=30 --rate=20";
    for (interval, expected) in [("24h", 1..=1), ("1s", 2..=u64::MAX)] {
        let report = ctl.ok(&format!("{bench} --list-interval={interval}")).await;
        let report: Value = serde_json::from_str(&report).expect("JSON");
        let pages = report["listPages"].as_u64().expect("a count");
        assert!(expected.contains(&pages), "{report}");
    }
    for (command, message) in [
        (
            "bench put --list-interval=5m",
            "needs the kubernetes workload",
        ),
        ("bench kubernetes --list-interval=0s", "must be above 0"),
    ] {
        ctl.fails(command, exit::FAILURE, message).await;
    }
}

#[tokio::test]
async fn a_stall_counts_for_every_delayed_request_and_an_interrupt_cleans_up() {
    let (_scratch, server) = Process::in_scratch(&[]);
    let ctl = Ctl::new(&[server.address]);
    let mut bench = ctl.spawn("--api v2 --json bench put --clients=1 --rate=100 --duration=1m");
    let started = async { while ctl.ok("ls --recursive /").await.lines().count() < 4 {} };
    timeout(TIMEOUT, started).await.expect("the run starts");
    server.signal(Signal::STOP);
    sleep(Duration::from_secs(3)).await;
    bench.signal(Signal::INT);
    server.signal(Signal::CONT);
    let report: Value =
        serde_json::from_str(&bench.exits(exit::INTERRUPTED).await.stdout).expect("JSON");
    // One request was in flight during the stall, but 300 were due.
    assert!(
        report["latencyMs"]["p90"].as_f64() > Some(500.0),
        "{report}"
    );
    assert_eq!(ctl.ok("ls /").await, "");
}

#[tokio::test]
async fn invalid_settings_and_refused_requests_are_reported() {
    let (_server, ctl) = with_server(&["--max-request-bytes=4096"]).await;
    for (flag, code, message) in [
        ("--prefix=/a/..", exit::FAILURE, "the prefix must be"),
        ("--prefix=/a?b", exit::FAILURE, "the prefix must be"),
        ("--clients=0", exit::FAILURE, "clients must be"),
        ("--keys=0", exit::FAILURE, "keys must be"),
        ("--rate=NaN", exit::FAILURE, "the rate must be"),
        ("--duration=0", exit::FAILURE, "the duration must be"),
        ("--value-size=1TiB", exit::FAILURE, "the value size"),
        ("--value-size=8KiB", exit::REQUEST_FAILED, "HTTP 400"),
    ] {
        ctl.fails(&format!("--api v2 bench {flag}"), code, message)
            .await;
    }
    assert_eq!(ctl.ok("ls /").await, "");
}

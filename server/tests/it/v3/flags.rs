//! Tests of the server flags that affect v3.

use super::*;
use crate::support::harness::{Scratch, TestServer};
use crate::support::http2::opening;
use crate::support::process::Process;
use crate::support::wait::eventually;

#[tokio::test]
async fn v2_can_be_disabled() {
    let server = TestServer::start(&["--enable-v2=false"]).await;
    put(&connect(server.address), "/a", "").await;
    for path in ["/v2/keys/a", "/%762/keys/a", "/v2/members", "/new"] {
        assert_eq!(server.get(path).await.status, 404, "{path}");
    }
    assert_eq!(server.get("/health").await.status, 200);
}

#[tokio::test]
async fn the_reported_versions_follow_the_flag() {
    let scratch = Scratch::new();
    for (flag, version, cluster) in [
        ("--report-etcd-version=3.7", "3.7.1", "3.7.0"),
        ("--report-etcd-version=3.5", "3.5.33", "3.5.0"),
    ] {
        let server = Process::start(&scratch.join("data"), &[flag]);
        let expected = format!(r#"{{"etcdserver":"{version}","etcdcluster":"{cluster}"}}"#);
        assert_eq!(server.get("/version").await.body.trim_end(), expected);
        let (_, status) = post(server.address, "maintenance/status", &[], json!({})).await;
        assert_eq!(
            [&status["version"], &status["storageVersion"]],
            [version, cluster]
        );
    }
}

#[tokio::test]
async fn automatic_compaction_removes_old_revisions() {
    let (_server, client) = start_with_client(&["--auto-compaction-retention=1s"]).await;
    let revision = put(&client, "a", "1").await;
    put(&client, "a", "2").await;
    let read = || {
        client.range(pb::RangeRequest {
            revision,
            ..range_request("a", "")
        })
    };
    eventually("the compaction", async || read().await.is_err()).await;
    assert_fails(read().await, errors::COMPACTED);
}

#[tokio::test]
async fn a_short_history_is_reported() {
    let cluster = crate::support::cluster::Cluster::start(1, &["--history-bytes=256KiB"]).await;
    let client = connect(cluster.addresses()[0]);
    for _ in 0..200 {
        put(&client, "a", &"x".repeat(4000)).await;
    }
    cluster.wait_for_log(0, "raise --history-bytes").await;
}

#[tokio::test]
async fn the_stream_limit_is_announced_and_an_unanswered_ping_closes_the_connection() {
    use tokio::io::AsyncReadExt as _;

    let flags = [
        "--max-concurrent-streams=77",
        "--grpc-keepalive-interval=200ms",
        "--grpc-keepalive-timeout=200ms",
    ];
    let server = TestServer::start(&flags).await;
    let mut socket = server.send_raw(&opening(&[])).await;
    let mut received = Vec::new();
    timeout(TIMEOUT, socket.read_to_end(&mut received))
        .await
        .unwrap()
        .unwrap();
    // SETTINGS_MAX_CONCURRENT_STREAMS (3) is 77.
    assert!(
        received
            .windows(6)
            .any(|setting| setting == [0, 3, 0, 0, 0, 77])
    );
}

//! Tests of "stepping aside": a member without a leader rejects requests and closes its watches, so
//! that clients move to another member. It does so only if the others may still have a quorum,
//! which is the case if they are unresponsive, but not if their processes are gone. Clients
//! that would not move keep their watches.
//!
//! `tests/interop/kubernetes/outages.py` covers full disks, stalled disks and real partitions.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::cluster::{Cluster, FAST_ELECTIONS, write_via_member};
use crate::support::v3::{
    Watches, connect, get, post, put, put_request, range_request, watch_request,
};

const STEPPED_ASIDE_GAUGE: &str = "quorate_stepped_aside";
/// The header by which a client declares that it fails over to another member at once.
const MOVES_AT_ONCE: [(&str, &str); 1] = [("X-Quorate-Failover", "immediate")];
const V2_STREAM: &str = "/v2/keys/k?wait=true&stream=true";

async fn pause_peers(cluster: &Cluster) {
    cluster.pause(1).await;
    cluster.pause(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_unresponsive_peers_a_member_ends_its_watches_and_rejects_requests() {
    let cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let address = cluster.addresses()[0];
    let client = connect(address);
    put(&client, "k", "1").await;
    let mut v3_watch = Watches::open(&client, watch_request("k", "", 0)).await;
    let mut v2_watch = cluster.client(0).await;
    v2_watch.open_with(V2_STREAM, &MOVES_AT_ONCE).await;
    pause_peers(&cluster).await;

    let ended = v3_watch.next().await.expect_err("the stream ends");
    // Use a new connection, because the member is closing the first one with GOAWAY.
    let refused = connect(address).put(put_request("k", "2")).await;
    for status in [ended, refused.expect_err("a refusal")] {
        assert_eq!(status.code(), tonic::Code::Unavailable);
        assert!(status.message().contains("stepped aside"), "{status:?}");
    }
    v2_watch.expect_piece("stepped aside: watch again").await;
    let new_watch = cluster
        .client(0)
        .await
        .open_with(V2_STREAM, &MOVES_AT_ONCE)
        .await;
    assert_eq!(new_watch.status, 500, "{new_watch:?}");

    assert!(cluster.metric_is_nonzero(0, STEPPED_ASIDE_GAUGE).await);
    assert_eq!(
        post(address, "maintenance/status", &[], json!({})).await.0,
        200
    );
    let mut local = range_request("k", "");
    local.serializable = true;
    assert_eq!(
        connect(address).range(local).await.expect("a read").count,
        1
    );

    [1, 2].into_iter().for_each(|peer| cluster.resume(peer));
    write_via_member(&cluster, 0, "back").await;
    assert_eq!(
        get(&connect(address), "k").await.expect("the key").value,
        "1"
    );
}

/// A client is unknown if its headers do not show that it would fail over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_clients_wait_until_the_member_serves_again() {
    let cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let address = cluster.addresses()[0];
    let grpc = connect(address).with_metadata("x-quorate-failover", "");
    let grpc = grpc.expect("valid metadata");
    put(&grpc, "/k", "1").await;
    let mut v3_watch = Watches::open(&grpc, watch_request("/k", "", 0)).await;
    let mut v2_watch = cluster.client(0).await;
    v2_watch.open(V2_STREAM).await;
    pause_peers(&cluster).await;
    cluster.wait_for_log(0, "stepping aside").await;

    let mut late_watch = cluster.client(0).await;
    assert_eq!(late_watch.open(V2_STREAM).await.status, 200);
    let mut v2_write = cluster.client(0).await;
    v2_write
        .send_request("PUT", "/v2/keys/k", &[], "value=back")
        .await;
    let v3_write = post(address, "kv/put", &[], json!({"key": "YQ=="}));
    let recovery = async {
        assert!(v2_write.is_quiet().await, "the write waits");
        [1, 2].into_iter().for_each(|peer| cluster.resume(peer));
    };
    let ((status, body), ()) = tokio::join!(v3_write, recovery);
    assert_eq!(status, 200, "{body:?}");
    assert_eq!(v2_write.answer(true).await.status, 200);
    let response = v3_watch.next().await.expect("the watch is open");
    assert_eq!(response.events.len(), 1);
    for mut watch in [v2_watch, late_watch] {
        watch.expect_piece(r#""value":"back""#).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn python_etcd_is_sent_away_by_a_broken_connection() {
    let cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    pause_peers(&cluster).await;
    cluster.wait_for_log(0, "stepping aside").await;
    let agent = [("User-Agent", "python-urllib3/2.5.0")];
    let (mut reader, mut writer) = (cluster.client(0).await, cluster.client(0).await);
    reader.send_request("GET", "/v2/keys/k", &agent, "").await;
    writer
        .send_request("PUT", "/v2/keys/k", &agent, "value=1")
        .await;
    for mut client in [reader, writer] {
        assert_eq!(client.head().await.status, 500);
        client.expect_piece("errorCode").await;
        assert!(client.is_closed().await, "the body has no last chunk");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_killed_peers_a_member_keeps_its_watches_and_lets_requests_wait() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let client = connect(cluster.addresses()[0]);
    let mut watch = Watches::open(&client, watch_request("/k", "", 0)).await;
    for peer in [1, 2] {
        cluster.kill(peer);
    }
    let sent_at = Instant::now();
    assert_eq!(cluster.get(0, "/v2/keys/k").await.status, 500);
    assert!(sent_at.elapsed() > Duration::from_secs(5));
    assert!(!cluster.metric_is_nonzero(0, STEPPED_ASIDE_GAUGE).await);

    for peer in [1, 2] {
        cluster.run(peer);
    }
    write_via_member(&cluster, 0, "back").await;
    assert_eq!(
        watch.next().await.expect("the watch is open").events.len(),
        1
    );
}

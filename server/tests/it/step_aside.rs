//! Tests of "stepping aside": a member without a leader rejects requests and closes its watches, so
//! that clients move to another member. It does so only if the others may still have a quorum,
//! which is the case if they are unresponsive, but not if their processes are gone.
//!
//! `tests/v3/kubernetes_outages.py` covers full disks, stalled disks and real partitions.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::cluster::{Cluster, write_via_member};
use crate::v3::{Watches, connect, get, post, put, put_request, range_request, watch_request};

const STEPPED_ASIDE_GAUGE: &str = "quorate_stepped_aside ";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_unresponsive_peers_a_member_ends_its_watches_and_rejects_requests() {
    let cluster = Cluster::start(3, &[]).await;
    let address = cluster.addresses()[0];
    let client = connect(address);
    put(&client, "k", "1").await;
    let mut v3_watch = Watches::open(&client, watch_request("k", "", 0)).await;
    let mut v2_watch = cluster.client(0).await;
    v2_watch.open("/v2/keys/k?wait=true&stream=true").await;
    for peer in [1, 2] {
        cluster.pause(peer).await;
    }

    let ended = v3_watch.next().await.expect_err("the stream ends");
    let refused = client.put(put_request("k", "2")).await;
    for status in [ended, refused.expect_err("a refusal")] {
        assert_eq!(status.code(), tonic::Code::Unavailable);
        assert!(status.message().contains("stepped aside"), "{status:?}");
    }
    let last_chunk = v2_watch.piece().await.expect("a last document");
    assert!(
        last_chunk.contains("stepped aside: watch again"),
        "{last_chunk}"
    );
    let new_watch = cluster.ask(0, "GET", "/v2/keys/k?wait=true", "").await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_killed_peers_a_member_keeps_its_watches_and_lets_requests_wait() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = connect(cluster.addresses()[0]);
    let mut watch = Watches::open(&client, watch_request("/k", "", 0)).await;
    for peer in [1, 2] {
        cluster.kill(peer);
    }
    let sent_at = Instant::now();
    assert_eq!(cluster.ask(0, "GET", "/v2/keys/k", "").await.status, 500);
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

//! Tests that a burst of calls on one connection waits, and does not fail.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use tokio::time::sleep;

use super::raw_http2::Connection;
use super::*;
use crate::support::cluster::Cluster;
use crate::support::http2::{CANCEL, DATA, END_STREAM, RST_STREAM, WINDOW_UPDATE, frame};

const SMALLEST_BUDGET: &str = "--client-memory-bytes=16MiB";

/// Writes `count` keys that begin with "k".
async fn fill(client: &GrpcClient, count: usize) {
    for batch in 0..count / 100 {
        let puts = (0..100).map(|number| put_op(&format!("k{batch}/{number}"), ""));
        client.txn(txn_request(puts)).await.expect("a write");
    }
}

#[tokio::test]
async fn a_burst_beyond_the_budget_succeeds_beside_watches() {
    let (_server, client) = start_with_client(&[SMALLEST_BUDGET]).await;
    put(&client, "key", "").await;
    let open = |_| Watches::open(&client, watch_request("watched", "", 0));
    let watches = join_all((0..100).map(open)).await;
    let value = "x".repeat(64 << 10);
    join_all((0..500).map(|_| put(&client, "key", &value))).await;
    put(&client, "watched", "").await;
    for mut watch in watches {
        assert_eq!(watch.next().await.expect("an event").events.len(), 1);
    }
}

#[tokio::test]
async fn a_put_passes_more_watch_streams_than_fit() {
    let member = Cluster::start(1, &[SMALLEST_BUDGET]).await;
    let client = connect(member.addresses()[0]);
    put(&client, "key", "").await;
    let open = |_| {
        let requests = stream::iter([create_message(watch_request("watched", "", 0))]);
        let requests = requests.chain(stream::pending());
        client.streaming::<_, pb::WatchResponse>("/etcdserverpb.Watch/Watch", requests)
    };
    let (mut opening, mut watches) = (
        FuturesUnordered::from_iter((0..1_500).map(open)),
        Vec::new(),
    );
    while let Some(Ok(watch)) = opening.next().await {
        watches.push(watch);
    }
    assert!(watches.len() < 1_500, "{}", watches.len());
    // Those that wait for memory do so for longer than this.
    let hurried = client
        .with_metadata("grpc-timeout", "8S")
        .expect("a header");
    put(&hurried, "key", "").await;
}

#[tokio::test]
async fn uploads_on_many_connections_wait_for_each_other() {
    let member = Cluster::start(1, &["--client-memory-bytes=128MiB"]).await;
    let clients = Vec::from_iter((0..40).map(|_| connect(member.addresses()[0])));
    join_all(clients.iter().map(|it| put(it, "key", ""))).await;
    let value = "x".repeat(150_000);
    let callers = clients.iter().cycle().take(40 * 32);
    join_all(callers.map(|it| put(it, "key", &value))).await;
    let stored = get(&clients[0], "key").await.expect("the key");
    assert_eq!(stored.version, 40 * 33);
}

#[tokio::test]
async fn calls_beyond_the_limit_and_the_budget_are_served_unless_canceled_while_they_wait() {
    let member = Cluster::start(1, &[SMALLEST_BUDGET]).await;
    let mut connection = Connection::open(member.addresses()[0]).await;
    connection
        .send(&frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 20).to_be_bytes()))
        .await;
    // The limit is 2,048. All heads come before any body, and would take 20 MiB once decoded.
    let streams = || (3..8_003).step_by(2);
    let heads = streams().flat_map(|it| raw_http2::begin_call(it, "KV/Put"));
    connection.send(&Vec::from_iter(heads)).await;
    connection.ping().await;
    let cancellations = streams()
        .skip(3_000)
        .flat_map(|it| frame(RST_STREAM, 0, it, &CANCEL));
    connection.send(&Vec::from_iter(cancellations)).await;
    let body = |it| raw_http2::message(it, END_STREAM, &put_request("key", "value"));
    connection
        .send(&Vec::from_iter(streams().take(3_000).flat_map(body)))
        .await;
    connection
        .call(8_003, "KV/Put", &put_request("key", ""))
        .await;
    connection.wait_for(DATA, 8_003).await;
    let client = connect(member.addresses()[0]);
    let applied = async { while get(&client, "key").await.expect("the key").version < 3_001 {} };
    timeout(TIMEOUT, applied).await.expect("every put");
}

#[tokio::test]
async fn writes_beyond_the_limit_on_uncommitted_bytes_wait_while_commits_pause() {
    let cluster = Cluster::start(2, &["--election-timeout=5000"]).await;
    let leader = cluster.leader().await;
    let (client, value) = (connect(cluster.addresses()[leader]), "x".repeat(1_000_000));
    cluster.pause(1 - leader).await;
    let resume = async {
        sleep(Duration::from_secs(2)).await;
        cluster.resume(1 - leader);
    };
    let puts = join_all((0..80).map(|_| put(&client, "key", &value)));
    tokio::join!(puts, resume);
    assert_eq!(get(&client, "key").await.expect("the key").version, 80);
}

#[tokio::test]
async fn costly_transactions_wait_for_each_other() {
    let (_server, client) = start_with_client(&[]).await;
    fill(&client, 5_000).await;
    // Each compares 100,000 keys, and a member admits about a million at once.
    let compare = pb::Compare {
        key: bytes("k"),
        range_end: bytes("l"),
        result: pb::compare::CompareResult::Greater.into(),
        target_union: Some(pb::compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    let request = pb::TxnRequest {
        compare: vec![compare; 20],
        ..txn_request([put_op("a", "")])
    };
    for response in join_all((0..60).map(|_| client.txn(request.clone()))).await {
        assert!(response.expect("no refusal").succeeded);
    }
}

#[tokio::test]
async fn without_a_leader_a_burst_does_not_take_a_timeout_for_each_part() {
    let mut cluster = Cluster::start(2, &[SMALLEST_BUDGET]).await;
    let client = connect(cluster.addresses()[0]);
    put(&client, "key", "").await;
    cluster.kill(1);
    // About 350 of these start at once.
    let puts = join_all((0..3_000).map(|_| client.put(put_request("key", ""))));
    let results = timeout(Duration::from_secs(50), puts).await;
    for result in results.expect("the burst ends") {
        assert_code(result, Code::Unavailable);
    }
}

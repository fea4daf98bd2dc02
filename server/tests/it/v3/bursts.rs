//! Tests that a burst of calls on one connection waits, and does not fail.

use std::future::poll_fn;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use prost::Message as _;
use tokio::net::TcpStream;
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

/// Sends `count` puts of 1 MB as HAProxy does: a frame of each in turn, where one that lacks its
/// window holds up all others. Returns how many are refused.
async fn put_interleaved(address: SocketAddr, count: usize) -> usize {
    let socket = TcpStream::connect(address).await.expect("a server");
    let (mut client, connection) = h2::client::handshake(socket).await.expect("HTTP/2");
    tokio::spawn(connection);
    let message = put_request("key", &"x".repeat(1_000_000)).encode_to_vec();
    let prefix = &(message.len() as u64).to_be_bytes()[3..];
    let body = Bytes::from([prefix, &message].concat());
    let mut start = |_| {
        let request = http::Request::post("http://a/etcdserverpb.KV/Put");
        let request = request.header("content-type", "application/grpc").body(());
        let call = client.send_request(request.expect("a request"), false);
        call.expect("a stream")
    };
    let (responses, mut streams): (Vec<_>, Vec<_>) = (0..count).map(&mut start).unzip();
    for frame in body.chunks(16 << 10) {
        'streams: for stream in &mut streams {
            let mut rest = body.slice_ref(frame);
            while !rest.is_empty() {
                stream.reserve_capacity(rest.len());
                // A refused stream is reset.
                let Some(Ok(bytes)) = poll_fn(|context| stream.poll_capacity(context)).await else {
                    continue 'streams;
                };
                let _ = stream.send_data(rest.split_to(bytes.min(rest.len())), false);
            }
        }
    }
    for stream in &mut streams {
        let _ = stream.send_data(Bytes::new(), true);
    }
    let responses = join_all(responses).await.into_iter();
    let codes =
        responses.filter_map(|it| it.expect("a response").headers_mut().remove("grpc-status"));
    codes.inspect(|code| assert_eq!(code, "8")).count()
}

#[tokio::test]
async fn gos_client_is_told_to_repeat_an_upload_that_was_evicted() {
    let member = Cluster::start(1, &["--client-memory-bytes=32MiB"]).await;
    let address = member.addresses()[0];
    put(&connect(address), "key", "").await;
    let mut calls = FuturesUnordered::new();
    let mut streams = Vec::new();
    for _ in 0..12 {
        let socket = TcpStream::connect(address).await.expect("a server");
        let (mut client, connection) = h2::client::handshake(socket).await.expect("HTTP/2");
        tokio::spawn(connection);
        let request = http::Request::post("http://a/etcdserverpb.KV/Put")
            .header("content-type", "application/grpc")
            .header("user-agent", "grpc-go/1.70.0");
        let request = request.body(()).expect("a request");
        let (response, mut stream) = client.send_request(request, false).expect("a stream");
        // Only the length of a message of 1.4 MB, for which the member reserves memory.
        let length = Bytes::from_static(&[0, 0, 0x15, 0, 0]);
        stream.send_data(length, false).expect("an open stream");
        calls.push(response);
        streams.push(stream);
    }
    let first = timeout(TIMEOUT, calls.next()).await.expect("an eviction");
    let response = first.expect("a call").expect("a response");
    assert_eq!(response.headers()["grpc-status"], "14");
    assert!(response.headers().contains_key("quorate-reason"));
}

#[tokio::test]
async fn a_proxy_that_interleaves_uploads_gets_all_through_whose_bodies_fit() {
    let member = Cluster::start(1, &["--client-memory-bytes=32MiB"]).await;
    let (address, mut stored) = (member.addresses()[0], 0);
    for (count, refusals) in [(24, 0..1), (40, 1..20)] {
        let refused = timeout(TIMEOUT, put_interleaved(address, count)).await;
        let refused = refused.expect("no deadlock");
        assert!(refusals.contains(&refused), "{refused} of {count}");
        stored += (count - refused) as i64;
        let key = get(&connect(address), "key").await.expect("the key");
        assert_eq!(key.version, stored);
    }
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

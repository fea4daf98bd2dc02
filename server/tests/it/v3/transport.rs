//! Tests of what all gRPC methods share: health, deadlines, leader loss, shutdown and slow clients.

use std::convert::Infallible;

use futures_util::stream;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message as _;

use super::*;
use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;
use crate::support::http2;

#[tokio::test]
async fn health_is_served_unknown_methods_are_refused_and_calls_are_counted() {
    let (server, client) = start_with_client(&[]).await;
    let call = |path| client.unary::<(), pb::HealthCheckResponse>(path, ());
    assert_eq!(
        call("/grpc.health.v1.Health/Check").await.unwrap().status,
        1
    );
    assert_code(call("/etcdserverpb.KV/Unknown").await, Code::Unimplemented);
    assert_fails(call("/etcdserverpb.KV/Put").await, errors::EMPTY_KEY);
    put(&client, "a", "").await;
    let _watches = Watches::open(&client, watch_request("a", "", 0)).await;
    let metrics = server.get("/metrics").await.body;
    let labels = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    for line in [
        &format!("grpc_server_started_total{{{labels}}} 2"),
        &format!("grpc_server_handled_total{{grpc_code=\"InvalidArgument\",{labels}}} 1"),
        &format!("grpc_server_handled_total{{grpc_code=\"Unavailable\",{labels}}} 0"),
        &format!("grpc_server_handled_total{{grpc_code=\"Unauthenticated\",{labels}}} 0"),
        &format!("grpc_server_handling_seconds_count{{{labels}}} 2"),
        "etcd_mvcc_put_total 1",
        "etcd_debugging_mvcc_watcher_total 1",
    ] {
        assert!(metrics.lines().any(|found| found == line), "{line}");
    }
}

#[tokio::test]
async fn a_call_with_no_time_left_has_no_effect() {
    let (_server, client) = start_with_client(&[]).await;
    let revision = put(&client, "kept", "").await;
    let late = client.with_metadata("grpc-timeout", "0n").unwrap();
    let member = pb::MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: true,
    };
    for _ in 0..20 {
        assert_code(late.put(put_request("a", "")).await, Code::DeadlineExceeded);
        let transaction = txn_request([put_op("a", "")]);
        assert_code(late.txn(transaction).await, Code::DeadlineExceeded);
        let added = late.unary::<_, ()>("/etcdserverpb.Cluster/MemberAdd", member.clone());
        assert_code(added.await, Code::DeadlineExceeded);
    }
    assert_eq!(put(&client, "kept", "").await, revision + 1);
    let members =
        client.unary::<(), pb::MemberListResponse>("/etcdserverpb.Cluster/MemberList", ());
    assert_eq!(members.await.unwrap().members.len(), 1);
}

/// Go's client sends a call again after `DeadlineExceeded`, unless its own timer has fired.
#[tokio::test]
async fn a_write_that_outlasts_its_deadline_gets_an_error_that_no_client_retries() {
    let cluster = Cluster::start(2, &["--election-timeout=3000"]).await;
    let leader = cluster.leader().await;
    let client = connect(cluster.addresses()[leader]);
    put(&client, "a", "").await;
    cluster.pause(1 - leader).await;
    let hurried = client.with_metadata("grpc-timeout", "500m").unwrap();
    assert_fails(hurried.put(put_request("a", "")).await, errors::TIMED_OUT);
}

#[tokio::test]
async fn without_a_leader_only_streams_that_require_one_end() {
    let mut cluster = Cluster::start(2, &[]).await;
    let client = connect(cluster.addresses()[0]);
    put(&client, "a", "").await;
    let strict = client.with_metadata("hasleader", "true").unwrap();
    let mut required = Watches::open(&strict, watch_request("a", "", 0)).await;
    let mut plain = Watches::open(&client, watch_request("a", "", 0)).await;
    cluster.kill(1);
    assert_fails(required.next().await, errors::NO_LEADER);
    assert_fails(strict.watch().await, errors::NO_LEADER);

    let local = pb::RangeRequest {
        serializable: true,
        ..range_request("a", "")
    };
    assert_eq!(client.range(local).await.unwrap().count, 1);
    let with_timeout = client.with_metadata("grpc-timeout", "20m").unwrap();
    let (_requests, mut responses) = with_timeout.watch().await.unwrap();
    assert_code(responses.message().await, Code::DeadlineExceeded);

    cluster.shut_down(0).await;
    assert_fails(plain.next().await, errors::SERVER_STOPPED);
}

/// Sends each message in its own HTTP/2 frame, as Go does, on a new connection.
async fn raw_call(
    address: SocketAddr,
    path: &str,
    messages: Vec<Vec<u8>>,
) -> hyper::body::Incoming {
    let mut sender = http2::connect(address).await;
    let frames = messages.into_iter().map(|message| {
        // gRPC's five-byte prefix: 0 for uncompressed, and the length.
        let prefix = &(message.len() as u64).to_be_bytes()[3..];
        Ok::<_, Infallible>(Frame::data(Bytes::from([prefix, &message].concat())))
    });
    let request = http::Request::post(format!("http://{address}/etcdserverpb.{path}"))
        .header("content-type", "application/grpc")
        .body(StreamBody::new(stream::iter(frames)));
    sender
        .send_request(request.expect("a request"))
        .await
        .expect("a response")
        .into_body()
}

#[tokio::test]
async fn a_burst_of_small_frames_keeps_the_connection() {
    let server = TestServer::start(&[]).await;
    let burst = vec![pb::LeaseKeepAliveRequest { id: 1 }.encode_to_vec(); 10_000];
    let body = raw_call(server.address, "Lease/LeaseKeepAlive", burst).await;
    assert_eq!(
        body.collect().await.unwrap().trailers().unwrap()["grpc-status"],
        "0"
    );
}

#[tokio::test]
async fn streams_whose_incomplete_messages_exceed_the_budget_are_ended() {
    let (server, client) = start_with_client(&["--client-memory-bytes=16MiB"]).await;
    put(&client, "a", "1").await;
    let mut sender = http2::connect(server.address).await;
    // All streams are admitted before any of them sends data.
    let mut streams = Vec::new();
    for _ in 0..200 {
        let (frames, mut receiver) = mpsc::unbounded_channel::<Result<_, Infallible>>();
        let body = stream::poll_fn(move |context| receiver.poll_recv(context));
        let request = http::Request::post("http://member/etcdserverpb.Watch/Watch")
            .header("content-type", "application/grpc")
            .body(StreamBody::new(body));
        streams.push((frames, sender.send_request(request.unwrap()).await.unwrap()));
    }
    // gRPC's prefix announces 128 KiB, and less follows.
    let incomplete = Bytes::from([&[0, 0, 2, 0, 0][..], &vec![0; 100_000]].concat());
    for (frames, _) in &streams {
        frames.send(Ok(Frame::data(incomplete.clone()))).unwrap();
    }
    let ends = streams.iter_mut().map(|(_, it)| it.body_mut().frame());
    let end = timeout(TIMEOUT, futures_util::future::select_all(ends)).await;
    let trailers = end
        .expect("an eviction")
        .0
        .unwrap()
        .unwrap()
        .into_trailers()
        .unwrap();
    assert_eq!(trailers["grpc-status"], "14");
    assert_eq!(trailers["quorate-limit"], "client-memory");
    assert!(!sender.is_closed());
    assert_eq!(get(&client, "a").await.unwrap().value, "1");
}

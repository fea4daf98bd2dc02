//! Tests of the limits on clients. A well-behaved client is at most delayed by them, and a limit
//! that ends a stream or a connection is named in the error or in a metric.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;

use super::memory::{fill, range_stream};
use super::raw_http2::{Connection, begin_call, message};
use super::*;
use crate::support::exposition::metric;
use crate::support::harness::TestServer;
use crate::support::http2::{
    CANCEL, DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, RST_STREAM, SETTINGS, WINDOW_UPDATE,
    frame,
};
use crate::support::wait::eventually;

const SMALL_BUDGET: &str = "--client-memory-bytes=16MiB";

/// How often `limit` has made the server take `action` against a client.
async fn times_limited(server: &TestServer, limit: &str, action: &str) -> u64 {
    let series = format!(r#"quorate_client_limited_total{{limit="{limit}",action="{action}"}}"#);
    metric(server.address, &series).await
}

#[tokio::test]
async fn stalled_watches_are_ended_and_their_neighbors_are_served() {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let (writer, value) = (connect(server.address), "x".repeat(1 << 20));
    let mut stalled = Vec::new();
    for number in 0..8 {
        let client = connect(server.address);
        let watches = Watches::open(&client, watch_request(&format!("a{number}"), "", 0)).await;
        stalled.push((client, watches));
    }
    for round in 0..64 {
        put(&writer, &format!("a{}", round % 8), &value).await;
        put(&writer, "b", "small").await;
    }
    let is_ended = async || times_limited(&server, "client-memory", "ended").await > 0;
    eventually("a stalled watch is ended", is_ended).await;
    assert_eq!(times_limited(&server, "client-memory", "closed").await, 0);
    let mut ended = 0;
    for (_, watches) in &mut stalled {
        let mut events = 0;
        while events < 8 {
            match watches.next().await {
                Ok(response) => events += response.events.len(),
                Err(status) => {
                    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
                    assert_eq!(
                        status.metadata().get("quorate-limit").unwrap(),
                        "client-memory"
                    );
                    ended += 1;
                    break;
                }
            }
        }
    }
    assert!(ended > 0);
}

#[tokio::test]
async fn more_large_puts_than_fit_the_budget_take_turns() {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let (client, value) = (connect(server.address), "x".repeat(1 << 20));
    let client = client.with_metadata("grpc-timeout", "60S").unwrap();
    for (count, bytes) in [(100, 200_000), (24, value.len())] {
        let puts = (0..count).map(|_| client.put(put_request("a", &value[..bytes])));
        try_join_all(puts).await.unwrap();
    }
    let chunk = format!("{:x}\r\n{}\r\n", 1 << 16, &value[..1 << 16]);
    let request = format!(
        "PUT /v2/keys/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\
         Content-Type: application/x-www-form-urlencoded\r\n\r\n6\r\nvalue=\r\n{}0\r\n\r\n",
        chunk.repeat(10)
    );
    let chunked = (0..20).map(|_| async {
        let mut client = server.client().await;
        client.send(request.as_bytes()).await;
        client.head().await.status
    });
    assert!(join_all(chunked).await.iter().all(|&it| it / 100 == 2));
    assert!(metric(server.address, "quorate_client_memory_waits_total").await > 0);
}

#[tokio::test]
async fn connections_behind_one_address_may_fill_most_of_the_budget() {
    assert!(quorate_util::files::raise_limit() > 4096, "raise ulimit -n");
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let clients: Vec<_> = (0..450).map(|_| connect(server.address)).collect();
    for client in clients.iter().chain(&clients) {
        get(client, "a").await;
    }
    assert_eq!(
        metric(server.address, "quorate_client_connections_displaced_total").await,
        0
    );
}

#[tokio::test]
async fn an_idle_connection_gets_goaway_at_the_connection_limit() {
    let server = TestServer::start(&["--max-connections=1"]).await;
    let mut idle = Connection::open(server.address).await;
    // Cancel the connection's watch, so that it is idle.
    idle.send(&frame(RST_STREAM, 0, 1, &CANCEL)).await;
    idle.ping().await;
    let leave = async {
        idle.wait_for(GOAWAY, 0).await;
        drop(idle);
    };
    let (response, ()) = tokio::join!(server.get("/metrics"), leave);
    let name = r#"quorate_client_limited_total{limit="max-connections",action="drained"}"#;
    assert_eq!(response.metric(name), Some("1"));
}

#[tokio::test]
async fn a_slow_range_stream_is_not_charged_for_the_overwrites_of_another_key() {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let (writer, value) = (connect(server.address), "x".repeat(1 << 19));
    fill(&writer, 48, &value).await;
    let reader = connect(server.address);
    let mut parts = range_stream(&reader).await;
    for _ in 0..48 {
        put(&writer, "b", &value).await;
    }
    // The member updates the charge every second.
    for _ in 0..48 {
        parts.message().await.unwrap().expect("one key");
        assert!(metric(server.address, "quorate_client_memory_used_bytes").await < 4 << 20);
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn any_frame_shows_that_a_client_is_alive() {
    let flags = [
        "--grpc-keepalive-interval=1s",
        "--grpc-keepalive-timeout=1s",
    ];
    let server = TestServer::start(&flags).await;
    // A client whose download delays the ping keeps opening its window.
    let mut connection = Connection::open(server.address).await;
    for _ in 0..35 {
        connection
            .send(&frame(WINDOW_UPDATE, 0, 0, &1_u32.to_be_bytes()))
            .await;
        sleep(Duration::from_millis(100)).await;
    }
    connection.ping().await;
    connection.wait_until_closed().await;
    assert_eq!(
        times_limited(&server, "keepalive-timeout", "closed").await,
        1
    );
}

#[tokio::test]
async fn a_client_that_does_not_read_can_upload_but_cannot_queue_errors() {
    let server = TestServer::start(&[]).await;
    let (client, value) = (connect(server.address), "x".repeat(1 << 20));
    fill(&client, 32, &value).await;
    let mut connection = Connection::open(server.address).await;
    // Only the socket limits the download. Setting 4 is the window of a stream.
    let window = (1_u32 << 30).to_be_bytes();
    let range = message(3, END_STREAM, &range_request("a", "b"));
    let settings = frame(SETTINGS, 0, 0, &[&[0, 4], &window[..]].concat());
    let update = frame(WINDOW_UPDATE, 0, 0, &window);
    connection
        .send(&[settings, update, begin_call(3, "KV/Range"), range].concat())
        .await;
    connection.wait_for(DATA, 3).await;

    // A client that does not read learns of no wider window. So all these bodies must fit the
    // connection's first, which is at least 256 KiB.
    let mut streams = (5..).step_by(2);
    for (number, stream) in (0..1000).zip(&mut streams) {
        let request = put_request(&format!("b{number}"), &value[..200]);
        connection.call(stream, "KV/Put", &request).await;
    }
    eventually("the last put arrives", async || {
        get(&client, "b999").await.is_some()
    })
    .await;

    // `:method` without a path.
    let malformed = streams
        .take(3000)
        .map(|it| frame(HEADERS, END_HEADERS, it, &[0x83]));
    connection
        .send(&malformed.collect::<Vec<_>>().concat())
        .await;
    let rejected = async || times_limited(&server, "protocol", "ended").await;
    // Blocked writes may still have let some through.
    let (sender, before) = (connect(server.address), rejected().await);
    put(&sender, "c", "").await;
    assert!(before.max(rejected().await) < 1000);
    connection.ping().await;
    eventually("the rest is read", async || rejected().await == 3000).await;
}

#[tokio::test]
async fn the_window_is_widened_for_an_upload_that_has_its_memory() {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let mut connection = Connection::open(server.address).await;
    connection.ping().await;
    // The prefix of a message of 1 MiB.
    let start = frame(DATA, 0, 3, &[0, 0, 16, 0, 0]);
    connection
        .send(&[begin_call(3, "KV/Put"), start].concat())
        .await;
    connection.wait_for(WINDOW_UPDATE, 3).await;
    // All of it, without a further update.
    for flags in std::iter::repeat_n(0, 63).chain([END_STREAM]) {
        connection
            .send(&frame(DATA, flags, 3, &[0; 16 << 10]))
            .await;
    }
    connection.wait_for(HEADERS, 3).await;
    assert_eq!(times_limited(&server, "protocol", "ended").await, 0);
}

#[tokio::test]
async fn a_stream_that_is_reset_as_malformed_is_counted() {
    let server = TestServer::start(&[]).await;
    let mut connection = Connection::open(server.address).await;
    // `:method` without a path.
    connection
        .send(&frame(HEADERS, END_HEADERS, 3, &[0x83]))
        .await;
    connection.wait_for(RST_STREAM, 3).await;
    assert_eq!(times_limited(&server, "protocol", "ended").await, 1);
    let request = range_request("a", "");
    connection.call(5, "KV/Range", &request).await;
    connection.wait_for(DATA, 5).await;
}

#[tokio::test]
async fn a_client_that_leaves_within_the_preface_is_forgotten_at_once() {
    let server = TestServer::start(&[]).await;
    for sent in ["P", "PRI * HTTP/2.0\r\n"] {
        let mut stream = server.send_raw(sent.as_bytes()).await;
        stream.shutdown().await.unwrap();
        let closed = timeout(TIMEOUT, stream.read(&mut [0])).await;
        assert_eq!(closed.expect("no wait for the header timeout").unwrap(), 0);
    }
}

#[tokio::test]
async fn large_events_reach_more_watchers_than_fit_the_budget() {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let open = async |_| Watches::open(&connect(server.address), watch_request("a", "", 0)).await;
    let read = async |mut watches: Watches| {
        let mut events = 0;
        while events < 4 {
            events += watches.next().await.unwrap().events.len();
        }
    };
    let readers = join_all(join_all((0..60).map(open)).await.into_iter().map(read));
    let write = async {
        let (writer, value) = (connect(server.address), "x".repeat(300_000));
        for _ in 0..4 {
            put(&writer, "a", &value).await;
        }
    };
    tokio::join!(readers, write);
}

#[tokio::test]
async fn a_burst_that_sends_its_heads_first_is_not_refused() {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let mut connection = Connection::open(server.address).await;
    let streams = || (1..=1100).map(|it| 2 * it + 1);
    let heads = streams().flat_map(|it| begin_call(it, "KV/Put"));
    connection.send(&Vec::from_iter(heads)).await;
    connection.ping().await;
    let request = put_request("b", &"x".repeat(1000));
    let bodies = streams().flat_map(|it| message(it, END_STREAM, &request));
    connection.send(&Vec::from_iter(bodies)).await;
    // A scrape has no login, so it may be closed while the puts wait for memory.
    connection.wait_for(DATA, 2201).await;
    let puts = async || metric(server.address, "etcd_mvcc_put_total").await == 1100;
    eventually("all puts are applied", puts).await;
}

#[tokio::test]
async fn watchers_hold_little_in_the_middle_of_a_huge_revision() {
    let server = TestServer::start(&["--client-memory-bytes=64MiB"]).await;
    let writer = connect(server.address);
    fill(&writer, 6, &"x".repeat(1 << 19)).await;
    let create = pb::WatchCreateRequest {
        prev_kv: true,
        ..watch_request("a", "b", 0)
    };
    let request = create_message(create);
    let mut watchers = Vec::new();
    for _ in 0..16 {
        let mut connection = Connection::open(server.address).await;
        connection.send(&begin_call(3, "Watch/Watch")).await;
        connection.send(&message(3, 0, &request)).await;
        connection.wait_for(DATA, 3).await;
        watchers.push(connection);
    }
    delete(&writer, "a", "b").await;
    for connection in &mut watchers {
        connection.wait_for(DATA, 3).await;
    }
    let used = metric(server.address, "quorate_client_memory_used_bytes").await;
    assert!(used < 10 << 20, "{used}");
}

#[tokio::test]
async fn a_revision_larger_than_the_budget_reaches_every_watcher() {
    const KEYS: usize = 48;

    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let (writer, value) = (connect(server.address), "x".repeat(1 << 19));
    fill(&writer, KEYS, &value).await;
    let open = async |number| {
        let request = pb::WatchCreateRequest {
            prev_kv: true,
            fragment: number == 0,
            ..watch_request("a", "b", 0)
        };
        Watches::open(&connect(server.address), request).await
    };
    let read = async |mut watches: Watches| {
        let mut events = Vec::new();
        loop {
            let response = watches.next().await.unwrap();
            events.extend(response.events);
            if !response.fragment {
                break;
            }
        }
        assert_eq!(events.len(), KEYS);
        assert!(
            events
                .iter()
                .all(|it| it.prev_kv.as_ref().unwrap().value == value)
        );
    };
    let readers = join_all(join_all((0..8).map(open)).await.into_iter().map(read));

    let request = r#"{"create_request":{"key":"YQ==","range_end":"Yg==","prev_kv":true}}"#;
    let mut json = server.client().await;
    let headers = [("Content-Type", "application/json")];
    json.send_request("POST", "/v3/watch", &headers, request)
        .await;
    assert_eq!(json.head().await.status, 200);
    json.expect_piece("created").await;
    let read_json = async {
        let mut events = 0;
        while events < KEYS {
            let piece: Value = serde_json::from_str(&json.piece().await.unwrap()).unwrap();
            events += piece["result"]["events"].as_array().unwrap().len();
            assert_eq!(piece["result"]["fragment"] == true, events < KEYS);
        }
    };
    tokio::join!(delete(&writer, "a", "b"), readers, read_json);
}

//! Tests of the HTTP server with oversized, malformed, slow and unusual requests. Bad input must
//! get a clear error and lose no data.

use std::io::{Read as _, Write as _};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::support::client::Client;
use crate::support::harness::TestServer;
use crate::support::{assert_contains, http2};

#[tokio::test]
async fn large_values_and_bodies_are_refused_with_a_message() {
    let server = TestServer::start(&[]).await;
    let largest = format!("value={}", "x".repeat(1_572_864));
    let response = server.put("/v2/keys/a", &largest).await;
    assert_eq!(response.status, 201);
    for (bytes, cause) in [
        (1_572_865, "the value has 1572865 bytes, above 1572864"),
        (11 << 20, "http: POST too large"),
    ] {
        let form = format!("value={}", "x".repeat(bytes));
        let response = server.put("/v2/keys/a", &form).await;
        assert_eq!(response.status, 400, "{bytes}");
        assert!(
            response.body.starts_with("{\"errorCode\":210"),
            "{}",
            response.body
        );
        assert!(response.body.contains(cause), "{}", response.body);
    }
    let kept = server.get("/v2/keys/a").await;
    assert!(kept.body.contains("\"modifiedIndex\":3,"));
    assert_eq!(kept.index(), 3, "nothing was written");
}

#[tokio::test]
async fn expect_continue_is_refused_before_the_body_is_sent() {
    let server = TestServer::start(&[]).await;
    let mut client = server.client().await;
    let head = "PUT /v2/keys/a HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\n\
                Content-Type: application/x-www-form-urlencoded\r\nContent-Length:";
    client
        .send(format!("{head} 20000000\r\n\r\n").as_bytes())
        .await;
    assert_eq!(client.head().await.status, 400);
    let mut client = server.client().await;
    client.send(format!("{head} 7\r\n\r\n").as_bytes()).await;
    assert_eq!(client.head().await.status, 100);
    client.send(b"value=1").await;
    assert_eq!(client.head().await.status, 201);
}

#[tokio::test]
async fn malformed_request_heads_are_refused() {
    let server = TestServer::start(&[]).await;
    let endless = format!("GET / HTTP/1.1\r\nHost: x\r\nX: {}", "x".repeat(200_000));
    let long = format!("GET /{} HTTP/1.1\r\nHost: x\r\n\r\n", "x".repeat(70_000));
    for (request, status) in [
        ("GET /v2/keys/%zz HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        ("GET /v2/keys/% HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        ("GET /v2/keys/a HTTP/1.1\r\n\r\n", 400),
        ("GET /v2/keys/a b HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        ("nonsense\r\n\r\n", 400),
        (&endless, 431),
        (&long, 414),
    ] {
        let mut client = server.client().await;
        // The server may close the connection before all is sent.
        let _ = client.try_send(request.as_bytes()).await;
        let shown = &request[..request.len().min(40)];
        assert_eq!(client.head().await.status, status, "{shown}");
    }
    assert_eq!(server.get("/v2/keys/").await.status, 200);
}

#[tokio::test]
async fn slow_and_idle_clients_block_no_other() {
    const IDLE: usize = 300;
    let server = TestServer::start(&[]).await;
    let mut idle = Vec::new();
    for nth in 0..IDLE {
        let mut client = server.client().await;
        match nth % 4 {
            0 => {}
            1 => client.send(b"GET /v2/keys/a HT").await,
            2 => {
                let head = "PUT /v2/keys/a HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\
                            Content-Type: application/x-www-form-urlencoded\r\n\r\nval";
                client.send(head.as_bytes()).await;
            }
            _ => drop(client.get("/health").await),
        }
        idle.push(client);
    }
    let response =
        tokio::time::timeout(Duration::from_secs(5), server.put("/v2/keys/b", "value=1"));
    assert_eq!(response.await.expect("in time").status, 201);
    // They are still served when they complete their requests.
    idle[1].send(b"TP/1.1\r\nHost: x\r\n\r\n").await;
    assert_eq!(idle[1].head().await.status, 404);
    idle[2].send(b"ue=123").await;
    assert_eq!(idle[2].head().await.status, 201);
    assert_eq!(idle[3].get("/v2/keys/b").await.status, 200);
    assert_eq!(idle[0].get("/v2/keys/b").await.status, 200);
}

/// Tokio's paused clock skips idle time, so the timeouts cost no real time.
#[tokio::test(start_paused = true)]
async fn a_client_without_progress_is_disconnected() {
    const PREFACE: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const SETTINGS: &str = "\0\0\0\x04\0\0\0\0\0";
    let server = TestServer::start(&[]).await;
    let body = "PUT /v2/keys/a HTTP/1.1\r\nHost: x\r\nContent-Length: 90000\r\n\
                Content-Type: application/x-www-form-urlencoded\r\n\r\nvalue=";
    let silent = [
        String::new(),
        "P".to_owned(),
        "GET /v2/keys/a HTTP/1.1\r\nX: ".to_owned(),
        "GET /v2/keys/a HTTP/1.1\r\nHost: x\r\n\r\n".to_owned(),
        body.to_owned(),
        PREFACE[..12].to_owned(),
        PREFACE.to_owned(),
        format!("{PREFACE}{SETTINGS}"),
    ];
    for sent in silent {
        let mut stream = server.send_raw(sent.as_bytes()).await;
        let mut response = Vec::new();
        // The connection may be reset, because the server closes it with unread data.
        let _ = stream.read_to_end(&mut response).await;
    }
    // Sending one byte per second does not avoid the timeout.
    for head in ["GET /v2/keys/a HTTP/1.1\r\nX: ", body] {
        let (mut reader, mut writer) = server.send_raw(head.as_bytes()).await.into_split();
        let trickle = async {
            while writer.write_all(b"x").await.is_ok() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let mut response = Vec::new();
        tokio::select! {
            () = trickle => {}
            _ = reader.read_to_end(&mut response) => {}
        }
    }
    tokio::time::resume();
    assert_eq!(server.get("/v2/keys/a").await.status, 404);
}

#[tokio::test]
async fn requests_in_flight_complete_during_shutdown() {
    let server = TestServer::start(&[]).await;
    // These calls block, so the server cannot run before it is asked to stop.
    let clients: Vec<_> = (0..32)
        .map(|_| {
            let mut client = std::net::TcpStream::connect(server.address).expect("a server");
            let request = b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n";
            client.write_all(request).expect("the write succeeds");
            client
        })
        .collect();
    server.stop().await;
    for mut client in clients {
        let mut response = String::new();
        client.read_to_string(&mut response).expect("an answer");
        assert!(response.starts_with("HTTP/1.1 200 OK"), "{response:?}");
    }
}

#[tokio::test]
async fn a_connection_beyond_the_limit_evicts_the_oldest_idle_one() {
    let server = TestServer::start(&["--max-connections=3"]).await;
    let mut watcher = server.watch("/v2/keys/a?wait=true").await;
    let (mut active, mut idle) = (server.client().await, server.client().await);
    assert_eq!(idle.get("/v2/keys/").await.status, 200);
    assert_eq!(active.get("/v2/keys/").await.status, 200);
    assert_eq!(server.get("/health").await.status, 200);
    assert!(idle.is_closed().await);
    assert_eq!(active.put("/v2/keys/a", "value=seen").await.status, 201);
    watcher.expect_piece("seen").await;
}

#[tokio::test]
async fn a_burst_of_short_connections_beyond_the_limit_is_served() {
    let server = TestServer::start(&["--max-connections=2"]).await;
    let burst = (0..10).map(|_| server.get("/version"));
    for response in futures_util::future::join_all(burst).await {
        assert_eq!(response.status, 200);
    }
}

/// `nc` half-closes the connection after sending its request.
#[tokio::test]
async fn a_half_closed_connection_gets_its_response() {
    let server = TestServer::start(&[]).await;
    for (request, expected) in [
        ("PUT /v2/keys/a?value=1 HTTP/1.1", "HTTP/1.1 201 Created"),
        ("GET /v2/keys/a?quorum=true HTTP/1.1", "HTTP/1.1 200 OK"),
    ] {
        let response = send_and_half_close(&server, &format!("{request}\r\nHost: x\r\n\r\n")).await;
        assert!(response.starts_with(expected), "{response:?}");
        assert!(response.ends_with("}}\n"), "{response:?}");
    }
    let unfinished = "PUT /v2/keys/b HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\
                      Content-Type: application/x-www-form-urlencoded\r\n\r\nvalue=";
    send_and_half_close(&server, unfinished).await;
    assert_eq!(server.get("/v2/keys/b").await.status, 404);
    // A watch ends on a half-close, as in etcd, because its client may be gone.
    send_and_half_close(
        &server,
        "GET /v2/keys/a?wait=true HTTP/1.1\r\nHost: x\r\n\r\n",
    )
    .await;
}

/// The response is larger than the socket's buffers.
#[tokio::test]
async fn a_half_closed_connection_gets_all_of_a_long_response() {
    let server = TestServer::start(&[]).await;
    let value = format!("value={}", "x".repeat(1 << 20));
    for number in 0..20 {
        let key = format!("/v2/keys/{number}");
        assert_eq!(server.put(&key, &value).await.status, 201);
    }
    let listing = "GET /v2/keys/ HTTP/1.1\r\nHost: x\r\n\r\n";
    let response = send_and_half_close(&server, listing).await;
    assert!(response.len() > 20 << 20, "{} bytes", response.len());
    assert!(response.ends_with("}}\n"));
}

pub(crate) async fn send_and_half_close(server: &TestServer, sent: &str) -> String {
    let mut stream = server.send_raw(sent.as_bytes()).await;
    stream.shutdown().await.expect("it is open");
    let mut response = String::new();
    let read = stream.read_to_string(&mut response);
    let read = tokio::time::timeout(Duration::from_secs(20), read).await;
    read.expect("the server closes, too").expect("text");
    response
}

#[tokio::test]
async fn a_request_line_may_hold_unescaped_characters() {
    let server = TestServer::start(&[]).await;
    let mut client = server.client().await;
    let response = client.put("/v2/keys/a#b", "value={\"a\":1}").await;
    assert_contains(&response.body, "\"key\":\"/a#b\"");
    let target = "/v2/keys/a#b?prevValue={\"a\":1}";
    let response = client.put(target, "value=<").await;
    assert_eq!(response.status, 200, "{}", response.body);
    let target = "/v2/keys/a%23b?prevValue=<";
    assert_eq!(client.ask("DELETE", target, "").await.status, 200);
}

#[tokio::test]
async fn pipelined_requests_are_served() {
    let server = TestServer::start(&[]).await;
    let mut client = server.client().await;
    client
        .send_request("PUT", "/v2/keys/a", &[], "value=1")
        .await;
    client.send_request("GET", "/v2/keys/a", &[], "").await;
    client.send_request("HEAD", "/v2/keys/a", &[], "").await;
    client.send_request("GET", "/v2/keys/b", &[], "").await;
    for (status, body) in [(201, true), (200, true), (200, false), (404, true)] {
        let response = client.answer(body).await;
        assert_eq!((response.status, response.index()), (status, 3));
        assert_eq!(response.body.is_empty(), !body, "{response:?}");
    }
}

#[tokio::test]
async fn http2_with_prior_knowledge_is_served() {
    let server = TestServer::start(&[]).await;
    let mut sender = http2::connect(server.address).await;
    let url = |target: &str| format!("http://{}{target}", server.address);
    let watch = Request::get(url("/v2/keys/a?wait=true&stream=true"));
    let watch = watch.body(Full::new(Bytes::new())).expect("a request");
    let mut watch = sender.send_request(watch).await.expect("headers at once");
    let put = Request::put(url("/v2/keys/a"))
        .header("Content-Type", "application/x-www-form-urlencoded")
        .body(Full::new(Bytes::from("value=1")))
        .expect("a request");
    let put = sender.send_request(put).await.expect("an answer");
    assert_eq!(put.status(), 201);
    assert_eq!(put.headers()["x-etcd-index"], "3");
    let written = put.into_body().collect().await.expect("a body").to_bytes();
    let seen = watch.frame().await.expect("a frame").expect("an event");
    assert_eq!(seen.into_data().expect("data"), written);
}

#[tokio::test]
async fn a_client_with_a_small_window_gets_all_of_a_large_response() {
    let server = TestServer::start(&[]).await;
    let form = format!("value={}", "y".repeat(1 << 20));
    server.put("/v2/keys/a", &form).await;
    let mut client = Client::connect_narrow(server.address).await;
    let response = client.get("/v2/keys/a").await;
    assert_eq!(response.body.matches('y').count(), (1 << 20) + 1);
}

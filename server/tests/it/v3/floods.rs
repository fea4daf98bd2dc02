//! Tests that unauthenticated clients cannot lock others out by filling a member's memory or its
//! connection limit.

use std::net::Ipv4Addr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use super::raw_http2::call_headers;
use super::*;
use crate::support::exposition::metric;
use crate::support::harness::Scratch;
use crate::support::http2::{END_HEADERS, opening};
use crate::support::process::Process;
use crate::support::session::Session;

const BUDGET_BYTES: u64 = 16 << 20;
const DISPLACED: &str = "quorate_client_connections_displaced_total";

const WEBSOCKET: &[u8] = b"GET /v3/watch HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: a2V5\r\n\r\n";

/// Starts a member with http and https on one port.
fn start(flag: &str) -> (Scratch, Process) {
    assert!(quorate_util::files::raise_limit() > 4096, "raise ulimit -n");
    let flags = [
        "--listen-client-urls=http://127.0.0.1:0,https://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:2379",
        "--auto-tls",
        "--client-memory-bytes=16MiB",
        flag,
    ];
    Process::in_scratch(&flags)
}

/// Connects from `127.0.0.host`, and sends as much of `bytes` as the server takes.
async fn send_from(host: u8, address: SocketAddr, bytes: &[u8]) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    let local = (Ipv4Addr::new(127, 0, 0, host), 0).into();
    socket.bind(local).expect("a loopback address");
    let mut stream = socket.connect(address).await.expect("a server");
    // The server may close the connection before all is sent.
    let _ = stream.write_all(bytes).await;
    stream
}

async fn any_closed(streams: &mut [TcpStream]) {
    let ends = streams.iter_mut().map(|stream| {
        Box::pin(async { while matches!(stream.read(&mut [0; 1024]).await, Ok(1..)) {} })
    });
    let closed = timeout(TIMEOUT, futures_util::future::select_all(ends)).await;
    assert!(closed.is_ok(), "a connection of the flood is evicted");
}

async fn status_line(stream: &mut TcpStream) -> String {
    let mut line = [0; 12];
    let read = timeout(TIMEOUT, stream.read_exact(&mut line)).await;
    read.expect("a timely response").expect("a response");
    String::from_utf8_lossy(&line).into_owned()
}

/// HEADERS frames that open `count` calls of `path`, with uncompressed fields.
fn grpc_calls(path: &str, count: u32, flags: u8) -> Vec<u8> {
    let calls = (0..count).flat_map(|number| call_headers(2 * number + 1, path, flags));
    opening(&[]).into_iter().chain(calls).collect()
}

/// A WebSocket handshake, the head of a text frame of `length` bytes, and `sent` bytes of its
/// payload.
fn websocket_frame(length: u64, sent: usize) -> Vec<u8> {
    let mut payload = br#"{"create_request":{"key":""#.to_vec();
    payload.resize(sent, b'A');
    [
        WEBSOCKET,
        &[0x81, 0xff],
        &length.to_be_bytes(),
        &[0; 4],
        &payload,
    ]
    .concat()
}

/// Sends `bytes` on `count` connections, which exceeds the memory budget. Root must still be served
/// from the same address, both on an existing connection and on new ones.
async fn check_flood(count: usize, bytes: &[u8]) {
    let (_scratch, server) = start("--max-connections=4000");
    let guest = Session::anonymous(server.address);
    let token = guest.enable_auth().await.token;
    let mut established = Client::connect(server.address).await;
    let mut put = async || {
        let (headers, body) = ([("Authorization", &*token)], r#"{"key":"YQ=="}"#);
        established
            .ask_with("POST", "/v3/kv/put", &headers, body)
            .await
            .status
    };
    assert_eq!(put().await, 200);
    let mut flood = Vec::new();
    for _ in 0..count {
        flood.push(send_from(1, server.address, bytes).await);
    }
    any_closed(&mut flood).await;
    guest.assert_root_can_write().await;
    assert_eq!(put().await, 200);
    assert!(metric(server.address, DISPLACED).await > 0);
    assert!(metric(server.address, "quorate_client_memory_used_bytes").await <= BUDGET_BYTES);
}

#[tokio::test]
#[ignore = "a flood; the `stress` gate runs it"]
async fn connections_with_unfinished_requests_are_evicted_and_root_logs_in() {
    let headers = [&b"GET / HTTP/1.1\r\nX: "[..], &[b'x'; 120_000]].concat();
    // A TLS record of 15,000 bytes that begins a ClientHello of 64,000, so four do not complete it.
    let mut record = b"\x16\x03\x01\x3a\x98\x01\x00\xfa\x00".to_vec();
    record.resize(5 + 15_000, 0);
    let login = b"POST /v3/auth/authenticate HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n";
    let grpc_logins = grpc_calls("/etcdserverpb.Auth/Authenticate", 40, END_HEADERS);
    for (case, count, bytes) in [
        ("silence", 1000, Vec::new()),
        ("headers", 200, headers),
        ("HTTP/2 headers", 1000, grpc_calls("/", 1, 0)),
        ("TLS handshake", 200, record.repeat(4)),
        ("WebSocket frame", 150, websocket_frame(120_000, 119_000)),
        ("WebSocket request", 150, websocket_frame(120_000, 120_000)),
        ("login without a body", 1000, login.to_vec()),
        ("gRPC logins without a body", 100, grpc_logins),
    ] {
        let flood = tokio::spawn(async move { check_flood(count, &bytes).await });
        flood.await.expect(case);
    }
}

#[tokio::test]
#[ignore = "a flood; the `stress` gate runs it"]
async fn a_flood_evicts_neither_other_addresses_nor_watchers() {
    let (_scratch, server) = start("--max-connections=4000");
    let mut other = send_from(2, server.address, b"GET /version HT").await;
    let mut watchers = Vec::new();
    for _ in 0..200 {
        let mut client = Client::connect(server.address).await;
        assert_eq!(client.open("/v2/keys/a?wait=true").await.status, 200);
        watchers.push(client);
    }
    let mut flood = Vec::new();
    for _ in 0..1000 {
        flood.push(send_from(1, server.address, b"GET /").await);
    }
    any_closed(&mut flood).await;
    other.write_all(b"TP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    assert_eq!(status_line(&mut other).await, "HTTP/1.1 200");
    Session::anonymous(server.address)
        .v2_ok("PUT", "keys/a", "value=seen")
        .await;
    for mut watcher in watchers {
        watcher.expect_piece("seen").await;
    }
}

#[tokio::test]
#[ignore = "a flood; the `stress` gate runs it"]
async fn root_logs_in_while_watches_without_a_login_hold_every_connection() {
    let (_scratch, server) = start("--max-connections=8");
    let guest = Session::anonymous(server.address);
    guest.enable_auth().await;
    let mut streams = Vec::new();
    for _ in 0..8 {
        let client = connect(server.address);
        streams.push((client.watch().await.expect("a stream"), client));
    }
    guest.assert_root_can_write().await;
}

#[tokio::test]
#[ignore = "a flood; the `stress` gate runs it"]
async fn watches_that_hold_every_connection_yield_only_to_another_address() {
    let (_scratch, server) = start("--max-connections=4");
    let mut watchers = Vec::new();
    for _ in 0..4 {
        let watch = b"GET /v2/keys/a?wait=true HTTP/1.1\r\nHost: x\r\n\r\n";
        let mut watcher = send_from(1, server.address, watch).await;
        assert_eq!(status_line(&mut watcher).await, "HTTP/1.1 200");
        watchers.push(watcher);
    }
    assert!(Client::connect(server.address).await.is_closed().await);
    let request = b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n";
    let mut other = send_from(2, server.address, request).await;
    assert_eq!(status_line(&mut other).await, "HTTP/1.1 200");
    any_closed(&mut watchers[..1]).await;
}

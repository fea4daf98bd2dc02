//! Tests of the JSON gateway over WebSockets.

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::*;
use crate::support::harness::TestServer;
use crate::support::session::{Session, expand};

// The first byte of a frame: the FIN bit and an opcode (RFC 6455 §5.2).
const TEXT: u8 = 0x81;
const CLOSE: u8 = 0x88;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;

struct WebSocket {
    stream: BufReader<TcpStream>,
    head: String,
}

impl WebSocket {
    async fn open(address: SocketAddr, path: &str, header: &str) -> Self {
        let mut stream = BufReader::new(TcpStream::connect(address).await.expect("a server"));
        let request = format!(
            "GET /v3/{path} HTTP/1.1\r\nHost: test\r\nConnection: keep-alive, Upgrade\r\n\
             Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n{header}\r\n\
             Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.expect("sent");
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert!(stream.read_line(&mut head).await.expect("a head") > 0);
        }
        Self { stream, head }
    }

    /// Sends a short frame with a mask of zeros.
    async fn send(&mut self, kind: u8, text: &str) {
        let length = u8::try_from(text.len()).ok().filter(|&it| it < 126);
        let head = [kind, 0x80 | length.expect("a short text"), 0, 0, 0, 0];
        let frame = [&head, text.as_bytes()].concat();
        self.stream.write_all(&frame).await.expect("sent");
    }

    async fn frame(&mut self) -> (u8, Vec<u8>) {
        let read = async {
            let kind = self.stream.read_u8().await?;
            let length = match self.stream.read_u8().await? {
                126 => self.stream.read_u16().await?.into(),
                length => usize::from(length),
            };
            let mut payload = vec![0; length];
            self.stream.read_exact(&mut payload).await?;
            std::io::Result::Ok((kind, payload))
        };
        let frame = timeout(TIMEOUT, read).await;
        frame.expect("a timely frame").expect("a frame")
    }

    async fn next(&mut self) -> Value {
        let (kind, payload) = self.frame().await;
        assert_eq!(kind, TEXT);
        serde_json::from_slice(&payload).expect("one document per frame")
    }

    async fn call(&mut self, request: &str) -> Value {
        self.send(TEXT, &expand(request).to_string()).await;
        self.next().await
    }
}

#[tokio::test]
async fn streams_and_unary_calls_have_one_frame_per_message() {
    let server = TestServer::start(&[]).await;
    let open = |path| WebSocket::open(server.address, path, "Accept: */*");
    let mut watch = open("watch").await;
    assert!(watch.head.starts_with("HTTP/1.1 101"), "{}", watch.head);
    assert!(watch.head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
    for key in ["a", "b"] {
        let request = format!(r#"{{"create_request":{{"key":"<{key}>"}}}}"#);
        assert_eq!(watch.call(&request).await["result"]["created"], true);
    }
    watch.send(PING, "hello").await;
    assert_eq!(watch.frame().await, (PONG, b"hello".to_vec()));

    let mut put = open("kv/put").await;
    let response = put.call(r#"{"key":"<b>","value":"<1>"}"#).await;
    assert_eq!(response["header"]["revision"], "2");
    assert_eq!(put.frame().await.0, CLOSE);
    let event = watch.next().await["result"]["events"][0].take();
    assert_eq!(event["kv"]["value"], b64("1"));

    Session::anonymous(server.address).grant(7, 600).await;
    let mut keepalive = open("lease/keepalive").await;
    for _ in 0..2 {
        assert_eq!(keepalive.call(r#"{"ID":7}"#).await["result"]["TTL"], "600");
    }
    keepalive.send(TEXT, "{x").await;
    assert_eq!(keepalive.next().await["error"]["grpc_code"], 3);
    assert_eq!(keepalive.frame().await.0, CLOSE);

    let mut oversized = open("watch").await;
    let head = [&[TEXT, 0xff][..], &(1_u64 << 30).to_be_bytes(), &[0; 4]].concat();
    oversized.stream.write_all(&head).await.unwrap();
    assert_eq!(oversized.frame().await.0, CLOSE);

    server.stop().await;
    assert_eq!(watch.next().await["error"]["grpc_code"], 14);
}

#[tokio::test]
async fn closing_the_socket_ends_its_watches() {
    let server = TestServer::start(&[]).await;
    let mut watch = WebSocket::open(server.address, "watch", "Accept: */*").await;
    watch.call(r#"{"create_request":{"key":"<a>"}}"#).await;
    watch.send(CLOSE, "").await;
    assert_eq!(watch.frame().await.0, CLOSE);
    let metrics = server.get("/metrics").await.body;
    assert!(metrics.contains("\netcd_debugging_mvcc_watcher_total 0\n"));
}

#[tokio::test]
async fn logins_and_origins_count_as_in_a_post() {
    let server = TestServer::start(&["--cors=http://a.example"]).await;
    let token = Session::anonymous(server.address).enable_auth().await.token;
    for (header, is_admitted) in [
        (format!("Authorization: {token}"), true),
        (format!("Sec-WebSocket-Protocol: Bearer, {token}"), true),
        // A browser would send a cookie for any site.
        (format!("Cookie: token={token}"), false),
        ("Origin: http://a.example".to_owned(), false),
    ] {
        let mut watch = WebSocket::open(server.address, "watch", &header).await;
        assert_eq!(watch.head.contains("Bearer"), header.contains("Bearer"));
        let response = watch.call(r#"{"create_request":{"key":"<a>"}}"#).await;
        let is_canceled = response["result"]["canceled"] == true;
        assert_eq!(is_canceled, !is_admitted, "{header}: {response}");
    }
    for (path, header, status) in [
        ("watch", "Origin: http://b.example", "403"),
        ("nothing", "Accept: */*", "404"),
    ] {
        let head = WebSocket::open(server.address, path, header).await.head;
        assert_eq!(&head[9..12], status);
    }
}

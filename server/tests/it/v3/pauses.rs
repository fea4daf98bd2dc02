//! Tests that a connection survives a burst of HTTP/2 frames, such as accumulates in a socket while
//! the member is paused.

use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::*;
use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = &(payload.len() as u64).to_be_bytes()[5..];
    [length, &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn begin_call(stream: u32, method: &str) -> Vec<u8> {
    let path = format!("/etcdserverpb.{method}");
    // POST and http from the static table, then literals for the path, authority and content type.
    let mut block = vec![0x83, 0x86];
    for (name, value) in [
        (&[4][..], &*path),
        (&[1], "a"),
        (&[15, 16], "application/grpc"),
    ] {
        block.extend(name);
        block.push(value.len().try_into().expect("a short value"));
        block.extend(value.bytes());
    }
    frame(HEADERS, 4, stream, &block)
}

fn message(stream: u32, flags: u8, message: &impl Message) -> Vec<u8> {
    let prefix = &(message.encoded_len() as u64).to_be_bytes()[3..];
    frame(
        DATA,
        flags,
        stream,
        &[prefix, &message.encode_to_vec()].concat(),
    )
}

/// A connection with a watch on stream 1.
struct Connection(BufReader<TcpStream>);

impl Connection {
    async fn open(address: SocketAddr) -> Self {
        let mut this = Self(BufReader::new(
            TcpStream::connect(address).await.expect("a server"),
        ));
        let request = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(watch_request("a", "", 0))),
        };
        this.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        this.send(&frame(SETTINGS, 0, 0, &[])).await;
        this.wait_for(SETTINGS, 0).await;
        this.send(&frame(SETTINGS, 1, 0, &[])).await;
        this.send(&begin_call(1, "Watch/Watch")).await;
        this.send(&message(1, 0, &request)).await;
        this.wait_for(DATA, 1).await;
        this
    }

    async fn send(&mut self, bytes: &[u8]) {
        let sent = timeout(TIMEOUT, self.0.write_all(bytes)).await;
        sent.expect("a timely write").expect("an open connection");
    }

    async fn wait_for(&mut self, kind: u8, stream: u32) {
        let read = async {
            loop {
                let (length_and_kind, _flags) = (self.0.read_u32().await?, self.0.read_u8().await?);
                let found = (length_and_kind.to_be_bytes()[3], self.0.read_u32().await?);
                let mut payload = vec![0; (length_and_kind >> 8) as usize];
                self.0.read_exact(&mut payload).await?;
                assert_ne!(found.0, GOAWAY, "{}", payload.escape_ascii());
                if found == (kind, stream) {
                    return std::io::Result::Ok(());
                }
            }
        };
        let found = timeout(TIMEOUT, read).await;
        found.expect("a timely frame").expect("an open connection");
    }

    /// Waits until the server has read everything that was sent.
    async fn ping(&mut self) {
        self.send(&frame(PING, 0, 0, &[0; 8])).await;
        self.wait_for(PING, 0).await;
    }
}

/// The server shares this thread, so it finds the whole burst in its socket.
#[tokio::test]
async fn thousands_of_canceled_calls_keep_the_watches_of_their_connection() {
    let server = TestServer::start(&[]).await;
    let mut connection = Connection::open(server.address).await;
    let mut burst = Vec::new();
    for stream in (3_u32..).step_by(2).take(3000) {
        let (method, end) = [("KV/Range", 1), ("Lease/LeaseKeepAlive", 0)][stream as usize / 2 % 2];
        burst.extend(begin_call(stream, method));
        burst.extend(message(stream, end, &()));
        burst.extend(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
    }
    connection.send(&burst).await;
    connection.ping().await;
    put(&connect(server.address), "a", "1").await;
    connection.wait_for(DATA, 1).await;
}

#[tokio::test]
async fn keepalives_that_queue_during_an_outage_keep_their_connection() {
    let mut cluster = Cluster::start(2, &["--election-timeout=1000"]).await;
    put(&connect(cluster.addresses()[0]), "b", "").await;
    let mut connection = Connection::open(cluster.addresses()[0]).await;
    cluster.kill(1);
    for stream in [3, 5, 7, 9] {
        connection
            .send(&begin_call(stream, "Lease/LeaseKeepAlive"))
            .await;
        let renewal = message(stream, 0, &pb::LeaseKeepAliveRequest { id: 1 });
        connection.send(&renewal.repeat(15_000)).await;
    }
    connection.ping().await;
}

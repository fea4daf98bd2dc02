//! A gRPC client that sends exactly the HTTP/2 frames that a test chooses. After the handshake it
//! acknowledges nothing, not even pings.

use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::*;
use crate::support::http2::{
    ACK, DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, PING, SETTINGS, frame, opening,
};

/// The HEADERS frame that starts a call of `method`, such as `KV/Range`.
pub(super) fn begin_call(stream: u32, method: &str) -> Vec<u8> {
    call_headers(stream, &format!("/etcdserverpb.{method}"), END_HEADERS)
}

pub(super) fn call_headers(stream: u32, path: &str, flags: u8) -> Vec<u8> {
    // HPACK: `:method: POST` and `:scheme: http` from the static table, then literal values for its
    // entries `:path` (4), `:authority` (1) and `content-type` (31, encoded as 15 + 16).
    let mut block = vec![0x83, 0x86];
    for (name, value) in [
        (&[4][..], path),
        (&[1], "a"),
        (&[15, 16], "application/grpc"),
    ] {
        block.extend(name);
        block.push(value.len().try_into().expect("a short value"));
        block.extend(value.bytes());
    }
    frame(HEADERS, flags, stream, &block)
}

/// A DATA frame with one gRPC message.
pub(super) fn message(stream: u32, flags: u8, message: &impl Message) -> Vec<u8> {
    // gRPC's five-byte prefix: 0 for uncompressed, and the length.
    let prefix = &(message.encoded_len() as u64).to_be_bytes()[3..];
    frame(
        DATA,
        flags,
        stream,
        &[prefix, &message.encode_to_vec()].concat(),
    )
}

/// A connection with a watch on stream 1.
pub(super) struct Connection(pub(super) BufReader<TcpStream>);

impl Connection {
    pub(super) async fn open(address: SocketAddr) -> Self {
        let mut this = Self(BufReader::new(
            TcpStream::connect(address).await.expect("a server"),
        ));
        let request = create_message(watch_request("a", "", 0));
        this.send(&opening(&[])).await;
        this.wait_for(SETTINGS, 0).await;
        this.send(&frame(SETTINGS, ACK, 0, &[])).await;
        this.send(&begin_call(1, "Watch/Watch")).await;
        this.send(&message(1, 0, &request)).await;
        this.wait_for(DATA, 1).await;
        this
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) {
        let sent = timeout(TIMEOUT, self.0.write_all(bytes)).await;
        sent.expect("a timely write").expect("an open connection");
    }

    pub(super) async fn call(&mut self, stream: u32, method: &str, request: &impl Message) {
        let head = begin_call(stream, method);
        let frames = [head, message(stream, END_STREAM, request)];
        self.send(&frames.concat()).await;
    }

    /// Skips frames until one of this type arrives on `stream`. Fails on an unexpected GOAWAY.
    pub(super) async fn wait_for(&mut self, kind: u8, stream: u32) {
        let read = async {
            loop {
                let (length_and_kind, _flags) = (self.0.read_u32().await?, self.0.read_u8().await?);
                let found = (length_and_kind.to_be_bytes()[3], self.0.read_u32().await?);
                let mut payload = vec![0; (length_and_kind >> 8) as usize];
                self.0.read_exact(&mut payload).await?;
                if found == (kind, stream) {
                    return std::io::Result::Ok(());
                }
                assert_ne!(found.0, GOAWAY, "{}", payload.escape_ascii());
            }
        };
        let found = timeout(TIMEOUT, read).await;
        found.expect("a timely frame").expect("an open connection");
    }

    pub(super) async fn wait_until_closed(&mut self) {
        let read = async { while matches!(self.0.read(&mut [0; 1024]).await, Ok(1..)) {} };
        timeout(TIMEOUT, read).await.expect("a closed connection");
    }

    /// Waits until the server has read everything that was sent.
    pub(super) async fn ping(&mut self) {
        self.send(&frame(PING, 0, 0, &[0; 8])).await;
        self.wait_for(PING, 0).await;
    }
}

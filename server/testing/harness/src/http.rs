//! An HTTP/1.1 client that sends requests verbatim and exposes raw responses.
//!
//! A library client would reject or repair the malformed requests that tests send, and would read
//! ahead while a test plays a stalled client. The `try_` methods return errors; the others panic.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

/// The timeout for every read and write of an async client.
const TIMEOUT: Duration = Duration::from_secs(20);

const FORM: (&str, &str) = ("Content-Type", "application/x-www-form-urlencoded");

/// A connection.
#[derive(Debug)]
pub struct Client {
    stream: Stream,
    /// Bytes that have been received but not consumed.
    unread: Vec<u8>,
}

#[derive(Debug)]
pub(crate) enum Stream {
    Async(TcpStream),
    /// For [`crate::blocking`]: the client's futures block the thread, and are ready at their first
    /// poll.
    Blocking(std::net::TcpStream),
}

/// A response. For a chunked one, the body is only what has been read so far.
#[derive(Clone, Debug, Default)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers, in order.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: String,
}

impl Client {
    pub(crate) const fn new(stream: Stream) -> Self {
        Self {
            stream,
            unread: Vec::new(),
        }
    }

    /// Connects.
    pub async fn connect(address: SocketAddr) -> Self {
        Self::try_connect(address).await.expect("a server")
    }

    /// Connects, or returns `None` if that fails.
    pub async fn try_connect(address: SocketAddr) -> Option<Self> {
        let stream = TcpStream::connect(address).await.ok()?;
        Some(Self::new(Stream::Async(stream)))
    }

    /// Connects with a tiny receive buffer, so that a client that stops reading soon blocks the
    /// server's writes.
    pub async fn connect_narrow(address: SocketAddr) -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_recv_buffer_size(4096).expect("a small buffer");
        let stream = socket.connect(address).await.expect("a server");
        Self::new(Stream::Async(stream))
    }

    /// Sends a request and reads its response.
    pub async fn ask(&mut self, method: &str, target: &str, form: &str) -> Response {
        self.ask_with(method, target, &[], form).await
    }

    /// Sends a GET.
    pub async fn get(&mut self, target: &str) -> Response {
        self.ask("GET", target, "").await
    }

    /// Sends a PUT with a form.
    pub async fn put(&mut self, target: &str, form: &str) -> Response {
        self.ask("PUT", target, form).await
    }

    /// Sends a request and reads its response, or returns `None` if the connection closes first.
    pub async fn try_ask(&mut self, method: &str, target: &str) -> Option<Response> {
        self.try_ask_with(method, target, &[], "").await
    }

    /// Like [`Client::try_ask`], with headers and a form.
    pub async fn try_ask_with(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        form: &str,
    ) -> Option<Response> {
        let request = request(method, target, headers, form);
        self.try_send(&request).await.ok()?;
        if self.is_closed().await {
            return None;
        }
        Some(self.answer(method != "HEAD").await)
    }

    /// Like [`Client::ask`], with headers. A non-empty form gets a `Content-Type`.
    pub async fn ask_with(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        form: &str,
    ) -> Response {
        self.send_request(method, target, headers, form).await;
        self.answer(method != "HEAD").await
    }

    /// Reads the next response, including its body if `has_body`.
    pub async fn answer(&mut self, has_body: bool) -> Response {
        let (mut response, mut body) = (self.head().await, Vec::new());
        if has_body {
            let read = self.try_body(&response, |bytes| body.extend(bytes)).await;
            read.unwrap_or_else(|error| panic!("{error}: {response:?}"));
        }
        response.body = String::from_utf8(body).expect("UTF-8");
        response
    }

    /// Sends a GET and reads only the response's head.
    pub async fn open(&mut self, target: &str) -> Response {
        self.open_with(target, &[]).await
    }

    /// Like [`Client::open`], with headers.
    pub async fn open_with(&mut self, target: &str, headers: &[(&str, &str)]) -> Response {
        self.send_request("GET", target, headers, "").await;
        self.head().await
    }

    /// Sends a request without reading its response.
    pub async fn send_request(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        form: &str,
    ) {
        self.send(&request(method, target, headers, form)).await;
    }

    /// Sends raw bytes.
    pub async fn send(&mut self, bytes: &[u8]) {
        self.try_send(bytes).await.expect("the server reads");
    }

    /// Sends raw bytes.
    pub async fn try_send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.stream {
            Stream::Async(stream) => timeout(TIMEOUT, stream.write_all(bytes))
                .await
                .expect("the server reads in time"),
            Stream::Blocking(stream) => stream.write_all(bytes),
        }
    }

    /// Reads the head of the next response.
    pub async fn head(&mut self) -> Response {
        self.try_head().await.expect("the head of a response")
    }

    /// The next chunk of a response; `None` at its end.
    pub async fn piece(&mut self) -> Option<String> {
        let chunk = self.try_chunk().await.expect("a complete chunk")?;
        Some(String::from_utf8(chunk).expect("UTF-8"))
    }

    /// Reads the next chunk of a response, which must contain `text`.
    pub async fn expect_piece(&mut self, text: &str) {
        let chunk = self.piece().await.expect(text);
        assert!(chunk.contains(text), "{text} is not in {chunk}");
    }

    /// Whether the connection stays open and silent for a short time.
    pub async fn is_quiet(&self) -> bool {
        let Stream::Async(stream) = &self.stream else {
            unreachable!("a blocking client does not expose this");
        };
        let readable = timeout(Duration::from_millis(150), stream.readable());
        self.is_idle() && readable.await.is_err()
    }

    /// Whether all received bytes have been consumed.
    #[must_use]
    pub const fn is_idle(&self) -> bool {
        self.unread.is_empty()
    }

    /// Whether the server closed the connection without sending anything more.
    pub async fn is_closed(&mut self) -> bool {
        self.is_idle() && self.fill().await.is_err()
    }

    pub(crate) async fn try_head(&mut self) -> io::Result<Response> {
        let head = self.read_through(b"\r\n\r\n").await?;
        let mut lines = head.lines();
        let status = lines.next().and_then(|line| line.split(' ').nth(1));
        let headers = lines.filter_map(|line| line.split_once(": "));
        Ok(Response {
            status: (status.unwrap_or_default().parse()).map_err(io::Error::other)?,
            headers: headers.map(|(n, v)| (n.to_owned(), v.to_owned())).collect(),
            body: String::new(),
        })
    }

    /// Passes the body that follows `head` to `consume`, in parts.
    pub(crate) async fn try_body(
        &mut self,
        head: &Response,
        mut consume: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        if let Some(length) = head.header("Content-Length") {
            let mut left: usize = length.parse().map_err(io::Error::other)?;
            while left > self.unread.len() {
                left -= self.unread.len();
                consume(&self.unread);
                self.unread.clear();
                self.fill().await?;
            }
            consume(self.unread.drain(..left).as_slice());
        } else if head.header("Transfer-Encoding").is_some() {
            while let Some(chunk) = self.try_chunk().await? {
                consume(&chunk);
            }
        }
        Ok(())
    }

    /// Consumes nothing unless the chunk is complete, so it can be repeated after a timeout.
    pub(crate) async fn try_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let line_end = self.find(b"\r\n").await?;
        let size = String::from_utf8_lossy(&self.unread[..line_end]);
        let size = usize::from_str_radix(&size, 16).map_err(io::Error::other)?;
        let (start, end) = (line_end + 2, line_end + 2 + size);
        while self.unread.len() < end + 2 {
            self.fill().await?;
        }
        let chunk = self.unread[start..end].to_vec();
        self.unread.drain(..end + 2);
        Ok((size > 0).then_some(chunk))
    }

    /// Consumes the input through `end`, and returns what preceded it.
    async fn read_through(&mut self, end: &[u8]) -> io::Result<String> {
        let at = self.find(end).await?;
        let text = self.unread.drain(..at + end.len()).take(at).collect();
        String::from_utf8(text).map_err(io::Error::other)
    }

    /// Receives until the unread input contains `needle`, and returns its position.
    async fn find(&mut self, needle: &[u8]) -> io::Result<usize> {
        loop {
            let mut windows = self.unread.windows(needle.len());
            match windows.position(|window| window == needle) {
                Some(at) => return Ok(at),
                None => self.fill().await?,
            }
        }
    }

    /// Receives more bytes. The end of the stream is an error.
    async fn fill(&mut self) -> io::Result<()> {
        let mut buffer = [0; 16 << 10];
        let count = match &mut self.stream {
            Stream::Async(stream) => timeout(TIMEOUT, stream.read(&mut buffer))
                .await
                .expect("data arrives in time")?,
            Stream::Blocking(stream) => loop {
                match stream.read(&mut buffer) {
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    result => break result?,
                }
            },
        };
        if count == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        self.unread.extend_from_slice(&buffer[..count]);
        Ok(())
    }
}

impl Response {
    /// The value of a header.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.headers.iter();
        let (_, value) = headers.find(|(found, _)| found.eq_ignore_ascii_case(name))?;
        Some(value)
    }

    /// Whether the status is below 300.
    #[must_use]
    pub const fn is_done(&self) -> bool {
        self.status < 300
    }

    /// The header `X-Etcd-Index`.
    #[must_use]
    pub fn index(&self) -> u64 {
        let index = self.header("X-Etcd-Index").expect("an index");
        index.parse().expect("a number")
    }

    /// The header `X-Quorate-Age-Ms`: how stale a local read may be, in milliseconds.
    #[must_use]
    pub fn age(&self) -> Option<u64> {
        Some(self.header("X-Quorate-Age-Ms")?.parse().expect("a number"))
    }

    /// The body as JSON.
    #[must_use]
    pub fn document(&self) -> Value {
        serde_json::from_str(&self.body).expect("a JSON document")
    }

    /// A string field of a v2 response's node.
    #[must_use]
    pub fn field(&self, name: &str) -> String {
        let document = self.document();
        let field = document["node"][name].as_str();
        field.unwrap_or_default().to_owned()
    }

    /// A numeric field of a v2 response's node.
    #[must_use]
    pub fn number(&self, name: &str) -> u64 {
        self.document()["node"][name].as_u64().unwrap_or_default()
    }

    /// The value of a series, including its exact labels, in a response from `/metrics`.
    #[must_use]
    pub fn metric(&self, series: &str) -> Option<&str> {
        let mut lines = self.body.lines();
        lines.find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))
    }
}

pub(crate) fn request(method: &str, target: &str, headers: &[(&str, &str)], form: &str) -> Vec<u8> {
    let mut request = format!("{method} {target} HTTP/1.1\r\nHost: test\r\n");
    for (name, value) in headers {
        request += &format!("{name}: {value}\r\n");
    }
    if !form.is_empty() {
        if !headers.iter().any(|it| it.0.eq_ignore_ascii_case(FORM.0)) {
            request += &format!("{}: {}\r\n", FORM.0, FORM.1);
        }
        request += &format!("Content-Length: {}\r\n", form.len());
    }
    format!("{request}\r\n{form}").into_bytes()
}

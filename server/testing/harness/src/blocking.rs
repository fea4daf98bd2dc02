//! A blocking form of the [HTTP client](crate::http). It needs no runtime, and returns its errors.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::http::{self, Response, Stream, request};

/// The timeout of [`ask`], which is longer than a member's own.
pub const TIMEOUT: Duration = Duration::from_secs(15);

/// A connection.
#[derive(Debug)]
pub struct Client(http::Client);

/// The lines of a response's body, such as the events of a v2 watch.
#[derive(Debug)]
pub struct Lines {
    client: Client,
    has_head: bool,
    unread: Vec<u8>,
}

/// Why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoResponse {
    /// The request had no effect.
    #[error("the connection failed, so the request was not sent")]
    NotSent,
    /// The request may still take effect.
    #[error("the connection closed or timed out before the response was complete")]
    Cut,
}

/// Sends one request on a new connection, and reads its response.
pub fn ask(
    address: SocketAddr,
    method: &str,
    target: &str,
    form: &str,
) -> Result<Response, NoResponse> {
    ask_with(address, method, target, &[], form, TIMEOUT)
}

/// Like [`ask`], with headers and a timeout for each read.
pub fn ask_with(
    address: SocketAddr,
    method: &str,
    target: &str,
    headers: &[(&str, &str)],
    form: &str,
    timeout: Duration,
) -> Result<Response, NoResponse> {
    let mut client = Client::connect(address, timeout).map_err(|_| NoResponse::NotSent)?;
    let headers = [headers, &[("Connection", "close")]].concat();
    let mut exchange = || -> io::Result<Response> {
        let (mut response, mut body) = (client.open(method, target, &headers, form)?, Vec::new());
        client.body(&response, |bytes| body.extend(bytes))?;
        response.body = String::from_utf8_lossy(&body).into_owned();
        Ok(response)
    };
    exchange().map_err(|_| NoResponse::Cut)
}

impl Client {
    /// Connects. `timeout` limits that, and each later read.
    pub fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self(http::Client::new(Stream::Blocking(stream))))
    }

    /// Sends a request, and reads the head of its response.
    pub fn open(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        form: &str,
    ) -> io::Result<Response> {
        complete(self.0.try_send(&request(method, target, headers, form)))?;
        complete(self.0.try_head())
    }

    /// Passes the body that follows `head` to `consume`, in parts.
    pub fn body(&mut self, head: &Response, consume: impl FnMut(&[u8])) -> io::Result<()> {
        complete(self.0.try_body(head, consume))
    }

    /// The next chunk of a response; `None` at its end.
    ///
    /// # Errors
    /// The connection closes, or times out with `WouldBlock`. The call can then be repeated.
    pub(crate) fn chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        complete(self.0.try_chunk())
    }
}

impl Lines {
    /// Sends a GET without waiting for its response. `timeout` limits each later read.
    pub fn get(address: SocketAddr, target: &str, timeout: Duration) -> io::Result<Self> {
        let mut client = Client::connect(address, timeout)?;
        let request = request("GET", target, &[("Connection", "close")], "");
        complete(client.0.try_send(&request))?;
        Ok(Self {
            client,
            has_head: false,
            unread: Vec::new(),
        })
    }

    /// The next line, whatever the response's status.
    ///
    /// # Errors
    /// The body ends, or a read times out with `WouldBlock`. The call can then be repeated.
    pub fn read(&mut self) -> io::Result<Vec<u8>> {
        if !self.has_head {
            let head = complete(self.client.0.try_head())?;
            self.has_head = true;
            if head.header("Transfer-Encoding").is_none() {
                self.client.body(&head, |bytes| self.unread.extend(bytes))?;
            }
        }
        loop {
            if let Some(end) = self.unread.iter().position(|&byte| byte == b'\n') {
                return Ok(self.unread.drain(..=end).collect());
            }
            let chunk = self.client.chunk()?.ok_or(io::ErrorKind::UnexpectedEof)?;
            self.unread.extend(chunk);
        }
    }
}

impl From<NoResponse> for io::Error {
    fn from(error: NoResponse) -> Self {
        Self::other(error)
    }
}

/// Runs a future of a client with a blocking stream, which needs only one poll.
fn complete<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("a blocking stream is never pending"),
    }
}

//! A minimal blocking HTTP client that distinguishes unsent requests from lost responses.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

/// Short, so that clients move on from a paused or isolated member during a fault.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a cluster without faults may take to reach an expected state.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) enum Outcome<T> {
    /// The connection failed, so the request had no effect.
    NotSent,
    /// No complete response arrived. The request may still take effect.
    Unknown,
    Response(T),
}

/// Sends `request` ("METHOD TARGET"). Each line in `headers` must end with CRLF. The response is
/// the status and the JSON body, which is null for status 204.
pub(crate) fn send(
    address: SocketAddr,
    request: &str,
    headers: &str,
    body: &str,
) -> Outcome<(u16, Value)> {
    let Ok(mut stream) = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT) else {
        return Outcome::NotSent;
    };
    // With HTTP/1.0, the response is never chunked and ends with the connection.
    let length = body.len();
    let request = format!("{request} HTTP/1.0\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
    let mut exchange = || {
        stream.set_read_timeout(Some(REQUEST_TIMEOUT)).ok()?;
        stream.write_all(request.as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some(match head.split(' ').nth(1)?.parse().ok()? {
            204 => Outcome::Response((204, Value::Null)),
            status => Outcome::Response((status, serde_json::from_str(body).ok()?)),
        })
    };
    exchange().unwrap_or(Outcome::Unknown)
}

/// The body of a successful GET.
pub(crate) fn get(address: SocketAddr, target: &str) -> Option<Value> {
    match send(address, &format!("GET {target}"), "", "") {
        Outcome::Response((200, body)) => Some(body),
        Outcome::Response(..) | Outcome::NotSent | Outcome::Unknown => None,
    }
}

/// The lines of a streamed response, including those of its header.
pub(crate) struct Lines {
    stream: TcpStream,
    unfinished: Vec<u8>,
}

impl Lines {
    /// Sends a GET. Each read waits for at most `timeout`.
    pub(crate) fn get(address: SocketAddr, target: &str, timeout: Duration) -> Option<Self> {
        let mut stream = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(timeout)).ok()?;
        let request = format!("GET {target} HTTP/1.0\r\n\r\n");
        stream.write_all(request.as_bytes()).ok()?;
        let unfinished = Vec::new();
        Some(Self { stream, unfinished })
    }

    /// The lines that have been completed since the last call, or `None` after the end.
    pub(crate) fn read(&mut self) -> Option<Vec<Vec<u8>>> {
        let mut buffer = [0; 1 << 14];
        match self.stream.read(&mut buffer).map_err(|error| error.kind()) {
            Ok(length @ 1..) => self.unfinished.extend(&buffer[..length]),
            Err(ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Ok(0) | Err(_) => return None,
        }
        let lines = self.unfinished.split(|&byte| byte == b'\n');
        let mut lines = Vec::from_iter(lines.map(Vec::from));
        self.unfinished = lines.pop()?;
        Some(lines)
    }
}

/// Repeats `attempt` until it returns a value.
pub(crate) fn wait_for<T>(
    description: &str,
    mut attempt: impl FnMut() -> Option<T>,
) -> crate::Result<T> {
    let started = Instant::now();
    while started.elapsed() < RECOVERY_TIMEOUT {
        if let Some(value) = attempt() {
            return Ok(value);
        }
        thread::sleep(Duration::from_millis(20));
    }
    Err(format!("timed out after {RECOVERY_TIMEOUT:?} waiting for {description}").into())
}

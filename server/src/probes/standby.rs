//! Responds to liveness probes on a client port while the client threads accept no connections, so
//! that an overloaded member is not restarted.
//!
//! The probe thread then accepts them instead. If a connection's first request is a liveness probe
//! in plain HTTP/1, the probe thread serves it. It then hands the connection to the client threads.
//! Inspecting every connection in this way would cost each of them a thread switch.

use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::admin::health;
use crate::http::cross_site::PAGE_HEADERS;
use crate::net::standby::Standby;
use crate::router::Router;

const STALL: Duration = Duration::from_millis(50);

const REQUEST_TIMEOUT: Duration = Duration::from_millis(100);

/// Larger requests are left to the client threads.
const HEAD_BYTES_MAX: usize = 2048;
const HEADERS_MAX: usize = 16;

/// The most connections held for the client threads. Beyond that, probes wait with the others.
const HELD_MAX: usize = 128;

/// The limit on held connections, which is lower if file descriptors are scarce.
pub(super) fn slots(connections_max: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new((connections_max / 16).clamp(1, HELD_MAX)))
}

pub(super) async fn serve(
    standby: Standby,
    router: Arc<Router>,
    slots: Arc<Semaphore>,
    mut stop: watch::Receiver<bool>,
) {
    tokio::select! {
        Err(error) = accept(Arc::new(standby), router, slots) => {
            debug!(%error, "cannot watch a client port for probes");
        }
        _ = stop.wait_for(|&stop| stop) => {}
    }
}

async fn accept(
    standby: Arc<Standby>,
    router: Arc<Router>,
    slots: Arc<Semaphore>,
) -> io::Result<Infallible> {
    #[expect(
        deprecated,
        reason = "the successor is unsafe, and a borrowed descriptor stays open"
    )]
    let listener = AsyncFd::new(standby.listener().as_fd())?;
    loop {
        let mut ready = listener.readable().await?;
        // A connection is waiting. Give the client threads `STALL` to accept one.
        let accepted = standby.accepted();
        sleep(STALL).await;
        // Take over for as long as the client threads have accepted nothing since the pause began.
        while standby.accepted() == accepted
            && let Ok(slot) = Arc::clone(&slots).try_acquire_owned()
            && let Ok(Ok((stream, _))) = ready.try_io(|_| standby.listener().accept())
        {
            let (standby, router) = (Arc::clone(&standby), Arc::clone(&router));
            tokio::spawn(async move {
                if let Err(error) = serve_if_probe(stream, slot, &standby, router).await {
                    debug!(%error, "connection failed");
                }
            });
        }
    }
}

/// Serves the connection's first request if it is a probe, and passes the connection on.
async fn serve_if_probe(
    stream: std::net::TcpStream,
    slot: OwnedSemaphorePermit,
    standby: &Standby,
    router: Arc<Router>,
) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    let mut stream = TcpStream::from_std(stream)?;
    let mut buffer = [0; HEAD_BYTES_MAX];
    let seen = timeout(REQUEST_TIMEOUT, stream.peek(&mut buffer)).await;
    if let Some(probe) = Probe::parse(&buffer[..seen.unwrap_or(Ok(0))?]) {
        let request = &mut buffer[..probe.length];
        stream.read_exact(request).await?;
        // The response is small, and the socket's buffer is empty.
        stream.write_all(&respond(router, request).await?).await?;
        if probe.is_last {
            return Ok(());
        }
    }
    standby.hand_to_primary(stream.into_std()?, slot);
    Ok(())
}

/// Runs HTTP/1 in memory, so that the socket stays usable afterwards.
async fn respond(router: Arc<Router>, request: &[u8]) -> io::Result<Vec<u8>> {
    let (mut client, server) = tokio::io::duplex(HEAD_BYTES_MAX);
    client.write_all(request).await?;
    client.shutdown().await?;
    let service = service_fn(move |request: Request<Incoming>| {
        let router = Arc::clone(&router);
        async move { Ok::<_, Infallible>(router.respond_boxed(request).await) }
    });
    let connection = http1::Builder::new()
        .half_close(true)
        .title_case_headers(true)
        .serve_connection(TokioIo::new(server), service);
    tokio::spawn(connection);
    let mut response = Vec::new();
    client.read_to_end(&mut response).await?;
    Ok(response)
}

#[derive(Debug, PartialEq, Eq)]
struct Probe {
    length: usize,
    is_last: bool,
}

impl Probe {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        let httparse::Status::Complete(length) = request.parse(bytes).ok()? else {
            return None;
        };
        let header = |name: &str| {
            let mut headers = request.headers.iter();
            Some(headers.find(|it| it.name.eq_ignore_ascii_case(name))?.value)
        };
        // Bodies, upgrades and browsers need the full server.
        let is_simple = ["content-length", "transfer-encoding", "upgrade"]
            .into_iter()
            .all(|name| header(name).is_none())
            && PAGE_HEADERS.iter().all(|it| header(it.as_str()).is_none());
        let has_option = |option: &[u8]| {
            let mut options = header("connection")
                .unwrap_or_default()
                .split(|&b| b == b',');
            options.any(|it| it.trim_ascii().eq_ignore_ascii_case(option))
        };
        // Version 0 is HTTP/1.0, which closes by default.
        let is_last = has_option(b"close") || request.version? == 0 && !has_option(b"keep-alive");
        let is_read = matches!(request.method?, "GET" | "HEAD");
        (is_read && is_simple && health::is_liveness(request.path?))
            .then_some(Self { length, is_last })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_and_simple_liveness_requests_are_taken() {
        for (head, is_last) in [
            ("GET /livez HTTP/1.1\r\nHost: a", Some(false)),
            ("HEAD /livez/member?verbose HTTP/1.0", Some(true)),
            ("GET /livez HTTP/1.0\r\nConnection: Keep-Alive", Some(false)),
            (
                "GET /health?serializable=true HTTP/1.1\r\nConnection: close",
                Some(true),
            ),
            ("GET /health HTTP/1.1", None),
            ("GET /livezz HTTP/1.1", None),
            ("PUT /livez HTTP/1.1", None),
            ("GET /livez HTTP/1.1\r\nContent-Length: 4", None),
            ("GET /livez HTTP/1.1\r\nOrigin: http://a", None),
        ] {
            let (bytes, length) = (format!("{head}\r\n\r\nnext"), head.len() + 4);
            let expected = is_last.map(|is_last| Probe { length, is_last });
            assert_eq!(Probe::parse(bytes.as_bytes()), expected, "{head}");
            assert_eq!(
                Probe::parse(&bytes.as_bytes()[..length - 1]),
                None,
                "{head}"
            );
        }
    }
}

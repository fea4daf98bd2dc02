//! A server that stores nothing and sends fixed responses, on one thread.
//!
//! It shows how much the load generator and the kernel leave for any server on this machine.

use std::convert::Infallible;
use std::future::ready;
use std::io;

use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{HeaderMap, HeaderValue};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::broadcast;

pub(crate) const FLAG: &str = "--serve-no-op";

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn serve() -> io::Result<()> {
    let parse = |flag: String| {
        flag.strip_prefix("--listen-client-urls=http://")?
            .parse()
            .ok()
    };
    let address = std::env::args().find_map(parse);
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address.ok_or_else(|| io::Error::other("no --listen-client-urls"))?)?;
    let listener = socket.listen(4096)?;
    let events = broadcast::Sender::new(1024);
    loop {
        tokio::spawn(connection(listener.accept().await?.0, events.clone()));
    }
}

async fn connection(stream: TcpStream, events: broadcast::Sender<Bytes>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut start = [0; 3];
    stream.peek(&mut start).await?;
    // HTTP/2's preface starts with `PRI`. Every gRPC call gets an empty message and status OK.
    if start != *b"PRI" {
        return serve_v2(stream, events).await;
    }
    let service = service_fn(|request: Request<Incoming>| async {
        let _ = request.collect().await;
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let empty_message = Full::new(Bytes::from_static(&[0; 5]));
        let body = empty_message.with_trailers(ready(Some(Ok::<_, Infallible>(trailers))));
        Response::builder()
            .header("content-type", "application/grpc")
            .body(body)
    });
    let builder = http2::Builder::new(TokioExecutor::new());
    builder
        .serve_connection(TokioIo::new(stream), service)
        .await
        .map_err(io::Error::other)
}

/// Responds to HTTP/1.1 requests, and sends the body of each to all watchers as an event.
async fn serve_v2(mut stream: TcpStream, events: broadcast::Sender<Bytes>) -> io::Result<()> {
    // About the size of a real response. The body also passes the health check.
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 700\r\n\r\n{:700}", true);
    let mut input = Vec::with_capacity(4096);
    while stream.read_buf(&mut input).await? > 0 {
        let Some((path, body)) = parse(&input) else {
            continue;
        };
        if path.ends_with("stream=true") {
            return watch(stream, events.subscribe()).await;
        }
        if events.receiver_count() > 0 {
            let line = format!("{:200}\n", String::from_utf8_lossy(body));
            let _ = events.send(format!("{:x}\r\n{line}\r\n", line.len()).into());
        }
        stream.write_all(response.as_bytes()).await?;
        if path == "/health" {
            break;
        }
        input.clear();
    }
    Ok(())
}

/// The path and body of a request, once it is complete.
fn parse(input: &[u8]) -> Option<(&str, &[u8])> {
    let mut headers = [httparse::EMPTY_HEADER; 8];
    let mut request = httparse::Request::new(&mut headers);
    let httparse::Status::Complete(head) = request.parse(input).ok()? else {
        return None;
    };
    let length = request
        .headers
        .iter()
        .find(|header| header.name == "Content-Length");
    let length = length.and_then(|header| str::from_utf8(header.value).ok()?.parse().ok());
    Some((request.path?, input[head..].get(..length.unwrap_or(0))?))
}

async fn watch(mut stream: TcpStream, mut events: broadcast::Receiver<Bytes>) -> io::Result<()> {
    let mut output = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
    loop {
        stream.write_all(&output).await?;
        output.clear();
        output.extend_from_slice(&events.recv().await.map_err(io::Error::other)?);
        while let Ok(event) = events.try_recv() {
            output.extend_from_slice(&event);
        }
    }
}

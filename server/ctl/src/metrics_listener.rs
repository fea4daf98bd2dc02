//! Serves `/metrics` for the commands that run as services.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use prometheus_client::registry::Registry;
use quorate_util::accept;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::info;

use crate::error::{Error, Result};

const CONNECTIONS_MAX: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

type Collect = Arc<dyn Fn() -> Registry + Send + Sync>;

/// Serves until the process exits.
pub(crate) fn start(address: SocketAddr, collect: Collect) -> Result<()> {
    let listener = quorate_util::tcp::listen(address)
        .map_err(|it| Error::new(format!("cannot listen on {address}: {it}")))?;
    info!(address = %listener.local_addr()?, "serving metrics");
    let serve = move |_, stream| serve(stream, Arc::clone(&collect));
    tokio::spawn(async move { accept::serve_each(&[listener], CONNECTIONS_MAX, serve).await });
    Ok(())
}

async fn serve(stream: TcpStream, collect: Collect) {
    let service = service_fn(move |request: http::Request<_>| {
        std::future::ready(Ok::<_, Infallible>(respond(&collect, request.uri().path())))
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    let _ = timeout(CONNECTION_TIMEOUT, connection).await;
}

fn respond(collect: &Collect, path: &str) -> Response<Full<Bytes>> {
    let mut response = Response::default();
    if path != "/metrics" {
        *response.status_mut() = StatusCode::NOT_FOUND;
        return response;
    }
    let kind = HeaderValue::from_static(quorate_runtime::internal::CONTENT_TYPE);
    response.headers_mut().insert(CONTENT_TYPE, kind);
    *response.body_mut() = quorate_runtime::internal::encode_metrics(&collect()).into();
    response
}

//! Passes one HTTP/3 request to the handler and sends the response.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use h3::server::{RequestResolver, RequestStream};
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{Method, Response, StatusCode};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::time::timeout;
use tracing::debug;

use super::transport::{Ended, Stream, Transport};
use crate::http::body::PollFrame;
use crate::http::connection::{BoxError, HEAD_TIMEOUT, Handler, Session};
use crate::http::incoming::Incoming;
use crate::http::outgoing::Outgoing;

/// Runs until the client has acknowledged or canceled the response. Returns false on a failure.
pub(super) async fn serve(
    resolver: RequestResolver<Transport, Bytes>,
    mut ended: Ended,
    session: Arc<Session<impl Handler>>,
) -> bool {
    let result: Result<(), BoxError> = async {
        let (request, stream) = timeout(HEAD_TIMEOUT, resolver.resolve_request()).await??;
        let (mut output, input) = stream.split();
        let remaining = match request.headers().get(CONTENT_LENGTH) {
            Some(length) => Some(length.to_str()?.parse()?),
            None => None,
        };
        let is_head = request.method() == Method::HEAD;
        let request = request.map(|()| RequestBody {
            input: Some(input),
            remaining,
        });
        let request = Incoming::receive_from(&session.connection, request);
        let respond = async {
            let reply = session.respond(request).await;
            let record = reply.body().record.clone();
            // An evicted response ends by itself, unless it waits for its client.
            tokio::select! {
                biased;
                sent = send(&mut output, reply, is_head) => sent,
                () = poll_fn(|context| record.poll_ended(context)) => Err("evicted".into()),
            }
        };
        tokio::select! {
            sent = respond => sent?,
            () = &mut ended => return Ok(()),
        }
        // Closing the connection would discard unacknowledged data.
        ended.await;
        Ok(())
    }
    .await;
    result
        .inspect_err(|error| debug!(%error, "HTTP/3 request failed"))
        .is_ok()
}

async fn send(
    output: &mut RequestStream<Stream, Bytes>,
    reply: Response<Outgoing>,
    is_head: bool,
) -> Result<(), BoxError> {
    let (mut head, mut body) = reply.into_parts();
    // RFC 9114 §4.2 forbids these.
    head.headers.remove(CONNECTION);
    head.headers.remove(TRANSFER_ENCODING);
    let is_empty = [StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&head.status);
    let has_body = !is_head && !is_empty;
    if !has_body {
        // A length is allowed here, but aioquic closes the connection if no such body follows.
        head.headers.remove(CONTENT_LENGTH);
    } else if let Some(length @ 1..) = body.size_hint().exact() {
        head.headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
    output.send_response(Response::from_parts(head, ())).await?;
    while has_body && let Some(frame) = body.frame().await {
        match frame?.into_data().map_err(Frame::into_trailers) {
            // Clients built on h3 take an empty frame for the end of the body.
            Ok(data) if !data.is_empty() => output.send_data(data).await?,
            Err(Ok(trailers)) => {
                output.send_trailers(trailers).await?;
                break;
            }
            Ok(_) | Err(Err(_)) => {}
        }
    }
    Ok(output.finish().await?)
}

/// A request body that is checked against its `Content-Length`, which h3 does not do.
struct RequestBody {
    /// `None` after the end or an error.
    input: Option<RequestStream<Stream, Bytes>>,
    remaining: Option<u64>,
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> PollFrame<BoxError> {
        let Some(input) = &mut self.input else {
            return Poll::Ready(None);
        };
        let last = match ready!(input.poll_recv_data(context)) {
            Ok(Some(mut data)) if self.remaining.is_none_or(|n| n >= data.remaining() as u64) => {
                let data = data.copy_to_bytes(data.remaining());
                self.remaining = self.remaining.map(|bytes| bytes - data.len() as u64);
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            Ok(None) if self.remaining.unwrap_or(0) == 0 => None,
            Ok(_) => Some(Err("the body does not match its Content-Length".into())),
            Err(error) => Some(Err(error.into())),
        };
        self.input = None;
        Poll::Ready(last)
    }

    fn is_end_stream(&self) -> bool {
        self.input.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map(SizeHint::with_exact).unwrap_or_default()
    }
}

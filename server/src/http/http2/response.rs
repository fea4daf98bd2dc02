//! Passes one HTTP/2 request to the handler, and sends the response.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::SystemTime;

use bytes::Bytes;
use h2::Reason;
use h2::server::SendResponse;
use http::header::{CONNECTION, CONTENT_LENGTH, DATE, HeaderMap, TE, TRANSFER_ENCODING, UPGRADE};
use http::{Method, Request, Response};
use http_body::{Body as _, Frame};

use super::request::Receiver;
use crate::http::connection::{Handler, Session};
use crate::http::incoming::Incoming;
use crate::http::outgoing::Outgoing;

/// Runs until h2 has the whole response. `None` if the stream ends before that.
pub(super) async fn serve<H: Handler>(
    session: Arc<Session<H>>,
    request: Request<Incoming>,
    mut receiver: Option<Box<Receiver>>,
    mut output: SendResponse<Bytes>,
) -> Option<()> {
    let has_body = request.method() != Method::HEAD;
    let mut work = pin!(async {
        let reply = {
            let mut reply = pin!(session.respond(request));
            poll_fn(|context| match reply.as_mut().poll(context) {
                Poll::Ready(reply) => Poll::Ready(Some(reply)),
                Poll::Pending => output.poll_reset(context).map(|_| None),
            })
            .await?
        };
        let (mut head, mut body) = reply.into_parts();
        if !body.is_grpc {
            complete_headers(&mut head.headers, &body);
        }
        let is_end = !has_body || body.is_end_stream();
        let stream = output.send_response(Response::from_parts(head, ()), is_end);
        if !is_end {
            send(stream.ok()?, &mut body).await;
        }
        if !body.is_held {
            // No record covers this response while h2 queues it.
            session.connection.0.unanswered_frames.fetch_add(1, Relaxed);
        }
        Some(())
    });
    poll_fn(|context| match &mut receiver {
        Some(receiver) => receiver.poll_with(context, work.as_mut()),
        None => work.as_mut().poll(context),
    })
    .await
}

async fn send(mut stream: h2::SendStream<Bytes>, body: &mut Outgoing) -> Option<()> {
    loop {
        let frame = poll_fn(|context| {
            let is_backlogged = body.record.is_backlogged();
            if !is_backlogged && let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(context) {
                return Poll::Ready(Some(frame));
            }
            // Check again once the waker is registered, so that no signal is missed.
            let is_ended = body.record.poll_ended(context).is_ready();
            if (is_ended || is_backlogged && !body.record.is_backlogged())
                && let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(context)
            {
                return Poll::Ready(Some(frame));
            }
            stream.poll_reset(context).map(|_| None)
        });
        match frame.await?.map(|it| it.map(Frame::into_data)) {
            Some(Ok(Ok(data))) if body.is_end_stream() => return stream.send_data(data, true).ok(),
            Some(Ok(Ok(data))) => stream.send_data(data, false).ok()?,
            Some(Ok(Err(frame))) => return stream.send_trailers(frame.into_trailers().ok()?).ok(),
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return None;
            }
            None => return stream.send_data(Bytes::new(), true).ok(),
        }
    }
}

/// Adds the headers that HTTP/1's server adds, and removes those that RFC 9113 §8.2.2 forbids.
fn complete_headers(headers: &mut HeaderMap, body: &Outgoing) {
    for name in [CONNECTION, TE, TRANSFER_ENCODING, UPGRADE] {
        headers.remove(name);
    }
    if let Some(length @ 1..) = body.size_hint().exact() {
        headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
    if let Ok(date) = httpdate::fmt_http_date(SystemTime::now()).try_into() {
        headers.entry(DATE).or_insert(date);
    }
}

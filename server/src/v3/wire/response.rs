//! Turns a handler's result into an HTTP response, and ends streams that must not continue.

use std::future::{pending, poll_fn};
use std::iter::{once, once_with};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::StatusCode;
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::time::{Instant, sleep_until};
use tonic::{Result, Status};

use super::{grpc, json};
use crate::http::body::{Aborted, Body, PollFrame};
use crate::http::reply::{self, Reply};
use crate::http::wake_filter::WakeFilter;
use crate::v2::headers::AGE_MS;
use crate::v3::api::Availability;
use crate::v3::call::{Call, Encoded, Format, Messages, Unary};
use crate::v3::report::Reporter;
use crate::v3::{audit, error};

/// Small gRPC messages that are ready together share an HTTP/2 frame of up to this size.
const BATCH_BYTES_MAX: usize = 16 << 10;

pub(crate) fn failure(format: Format, status: Status) -> Reply {
    match format {
        Format::Grpc(_) => grpc::refusal(status),
        Format::Json(method) if method.is_server_streaming() => reply::json(
            json::http_status(status.code()),
            json::stream_error(&status),
        ),
        Format::Json(_) => json::refusal(&status),
    }
}

pub(crate) fn unary(mut reporter: Reporter, result: Result<Unary>) -> Reply {
    let call = &*reporter.call;
    let response = match result {
        Ok(response) => response,
        Err(status) => return failure(call.format, reporter.fail(status)),
    };
    reporter.succeed();
    match response {
        Unary::Encoded(message) => {
            call.api
                .metrics
                .on_sent(call.method, message.bytes.len(), false);
            reporter.length = Some(message.bytes.len() as u64);
            match call.format {
                Format::Grpc(_) => complete(once(message.bytes.into())),
                Format::Json(_) => reply::json(StatusCode::OK, message.bytes),
            }
        }
        Unary::Large(chunks) => {
            call.api.metrics.on_sent(call.method, chunks.length, false);
            complete(chunks)
        }
    }
}

fn complete(chunks: impl Iterator<Item = Bytes> + Send + Sync + 'static) -> Reply {
    let trailers = once_with(|| grpc::trailers(None));
    let frames = chunks.map(Frame::data).chain(trailers).map(Ok);
    grpc::reply(Body::streamed(StreamBody::new(stream::iter(frames))))
}

pub(crate) async fn streaming(
    mut reporter: Reporter,
    messages: Result<Messages<Encoded>>,
) -> Reply {
    let format = reporter.call.format;
    let age = reporter.call.stale_age_ms.get().copied();
    let messages = match messages {
        Ok(messages) => messages,
        Err(status) => return failure(format, reporter.fail(status)),
    };
    reporter.open();
    let mut stream = ResponseStream {
        messages,
        interruption: interruption(Arc::clone(&reporter.call), reporter.deadline).boxed(),
        interruption_filter: WakeFilter::default(),
        peeked: None,
        is_within_message: false,
        reporter,
    };
    let mut reply = match format {
        Format::Grpc(_) => grpc::reply(Body::Empty),
        // JSON clients expect an early error in the HTTP status.
        Format::Json(_) => match poll_fn(|context| stream.poll_message(context)).await {
            Some(Err(status)) => return failure(format, status),
            first => {
                stream.peeked = Some(first);
                reply::json(StatusCode::OK, "")
            }
        },
    };
    reply
        .headers_mut()
        .extend(age.map(|it| (AGE_MS, it.into())));
    reply.map(|_| Body::streamed(StreamingBody(Some(Mutex::new(stream)))))
}

async fn interruption(call: Arc<Call>, deadline: Option<Instant>) -> Status {
    let expiry = async {
        match deadline {
            Some(deadline) => sleep_until(deadline).await,
            None => pending().await,
        }
    };
    let mut availability = call.api.availability.subscribe();
    let unavailable = availability.wait_for(|state| match state {
        Availability::Serving => false,
        Availability::Leaderless => call.requires_leader,
        Availability::Stopping => true,
    });
    tokio::select! {
        () = expiry => error::deadline_exceeded(),
        state = unavailable => match state.as_deref() {
            Ok(Availability::Leaderless) => error::no_leader(),
            _ => error::stopped(),
        },
    }
}

/// A message, an error, or the regular end of a stream.
type Item = Option<Result<Encoded>>;

struct ResponseStream {
    reporter: Reporter,
    messages: Messages<Encoded>,
    interruption: BoxFuture<'static, Status>,
    /// Avoids polling `interruption` for every message.
    interruption_filter: WakeFilter,
    /// An item that was taken from `messages` too early, and is the next to be sent.
    peeked: Option<Item>,
    /// A message that is sent in pieces is not interrupted.
    is_within_message: bool,
}

impl ResponseStream {
    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Item> {
        if let Some(item) = self.peeked.take() {
            return Poll::Ready(item);
        }
        let interruption = |context: &mut Context<'_>| self.interruption.poll_unpin(context);
        if !self.is_within_message
            && let Poll::Ready(status) = self.interruption_filter.poll(context, interruption)
        {
            return Poll::Ready(Some(Err(self.reporter.fail(status))));
        }
        self.poll_handler(context)
    }

    fn poll_handler(&mut self, context: &mut Context<'_>) -> Poll<Item> {
        let item = ready!(self.messages.poll_next_unpin(context));
        let call = &self.reporter.call;
        let item = item.map(|it| it.map_err(|status| self.reporter.fail(status)));
        match &item {
            Some(Ok(message)) => {
                self.is_within_message = message.continues;
                (call.api.metrics).on_sent(call.method, message.bytes.len(), message.continues);
            }
            Some(Err(status)) => audit::record_stream_error(call, status, None),
            None => self.reporter.succeed(),
        }
        Poll::Ready(item)
    }

    /// Appends the messages that are ready and fit.
    fn fill(&mut self, batch: &mut Vec<u8>, context: &mut Context<'_>) {
        while self.peeked.is_none()
            && batch.len() < BATCH_BYTES_MAX
            && let Poll::Ready(item) = self.poll_handler(context)
        {
            match item {
                Some(Ok(next)) if batch.len() + next.bytes.len() <= BATCH_BYTES_MAX => {
                    batch.extend_from_slice(&next.bytes);
                }
                item => self.peeked = Some(item),
            }
        }
    }
}

/// `None` after the last frame. The mutex is never locked; it only makes the body `Sync`.
struct StreamingBody(Option<Mutex<ResponseStream>>);

impl http_body::Body for StreamingBody {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> PollFrame<Aborted> {
        let Some(stream) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let stream = stream.get_mut().unwrap_or_else(PoisonError::into_inner);
        let format = stream.reporter.call.format;
        let error = match ready!(stream.poll_message(context)) {
            Some(Ok(mut message)) => {
                // JSON clients expect exactly one message per HTTP chunk.
                if matches!(format, Format::Grpc(_)) {
                    stream.fill(&mut message.bytes, context);
                }
                return Poll::Ready(Some(Ok(Frame::data(message.bytes.into()))));
            }
            end => end.and_then(Result::err),
        };
        self.0 = None;
        Poll::Ready(match format {
            Format::Grpc(_) => Some(Ok(grpc::trailers(error.as_ref()))),
            Format::Json(_) => error.map(|status| Ok(Frame::data(json::stream_error(&status)))),
        })
    }
}

//! Response bodies. Streaming bodies are type-erased, so that this layer depends on no API.

use std::fmt::{self, Debug};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};

pub(crate) type PollFrame<E> = Poll<Option<Result<Frame<Bytes>, E>>>;

/// The body of a response.
#[derive(Debug)]
pub(crate) enum Body {
    /// No body.
    Empty,
    /// A body that is already in memory.
    Full(Bytes),
    /// The events of a watch on this member.
    Watch(Box<EventBody>),
    /// A body produced while it is sent, such as a member's response relayed by a proxy.
    Relayed(Box<StreamedBody>),
    /// The events of a watch that clients of a proxy share.
    Shared(Box<EventBody>),
}

impl Body {
    /// Streams `source`, which is polled only when the connection can take more data.
    pub(crate) fn streamed(
        source: impl http_body::Body<Data = Bytes, Error = Aborted> + Send + Sync + 'static,
    ) -> Self {
        let source = Box::pin(source);
        Self::Relayed(Box::new(StreamedBody { source }))
    }
}

/// The source of a body ended early. The connection is reset, so that the client retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the member stopped")]
pub(crate) struct Aborted;

/// Produces the encoded events of a watch.
pub(crate) trait EventSource: Debug + Send + Sync {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Aborted>>>;

    fn is_over(&self) -> bool;
}

/// The open-ended body of a watch.
#[derive(Debug)]
pub(crate) struct EventBody {
    source: Box<dyn EventSource>,
    /// Cached after each poll, because the public accessor is `const`.
    is_over: bool,
}

impl EventBody {
    pub(crate) fn boxed(source: impl EventSource + 'static) -> Box<Self> {
        Box::new(Self {
            is_over: source.is_over(),
            source: Box::new(source),
        })
    }

    /// Polls for the next chunk.
    pub(crate) fn poll(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Aborted>>> {
        let chunk = self.source.poll(context);
        self.is_over = self.source.is_over();
        chunk
    }

    /// Whether the last chunk has been returned.
    #[must_use]
    pub(crate) const fn is_over(&self) -> bool {
        self.is_over
    }
}

/// A body that is produced frame by frame.
pub(crate) struct StreamedBody {
    source: Pin<Box<dyn http_body::Body<Data = Bytes, Error = Aborted> + Send + Sync>>,
}

impl StreamedBody {
    /// Polls for the next frame.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> PollFrame<Aborted> {
        self.source.as_mut().poll_frame(context)
    }

    /// Whether the last frame has been returned.
    #[must_use]
    pub(crate) fn is_over(&self) -> bool {
        self.source.is_end_stream()
    }

    /// Bounds on the remaining length.
    #[must_use]
    pub(crate) fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}

impl Debug for StreamedBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamedBody").finish_non_exhaustive()
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> PollFrame<Aborted> {
        match &mut *self {
            Self::Empty => Poll::Ready(None),
            Self::Full(bytes) => {
                let bytes = std::mem::take(bytes);
                *self = Self::Empty;
                Poll::Ready(Some(Ok(Frame::data(bytes))))
            }
            Self::Watch(events) | Self::Shared(events) => events.poll(context).map_ok(Frame::data),
            Self::Relayed(stream) => stream.poll(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Full(bytes) => bytes.is_empty(),
            Self::Watch(events) | Self::Shared(events) => events.is_over(),
            Self::Relayed(stream) => stream.is_over(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Relayed(stream) => stream.size_hint(),
            Self::Watch(_) | Self::Shared(_) => SizeHint::default(),
        }
    }
}

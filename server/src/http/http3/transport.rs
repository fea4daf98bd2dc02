//! Adapts quinn to h3's transport traits for the server.
//!
//! h3-quinn 0.0.10 does not suit a server with long polls. It hides that a client canceled a
//! request, panics if a stream is stopped during a read (hyperium/h3#330), and ends a dropped
//! stream as if its response were complete.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use h3::error::Code;
use h3::quic::{self, ConnectionErrorIncoming, StreamErrorIncoming, StreamId, WriteBuf};
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use quorate_client::quic::varint;
use quorate_core::session::Direction;

use super::frames::{FrameReader, QuicSource};
use super::windows::Windows;
use crate::http::connection::BoxError;

/// Completes when a response is acknowledged or canceled, or the connection is lost.
pub(super) type Ended = BoxFuture<'static, ()>;

type Streams<T> = BoxStream<'static, Result<T, ConnectionError>>;
type StreamPoll<T> = Poll<Result<T, StreamErrorIncoming>>;
type Accepted<T> = Poll<Result<T, ConnectionErrorIncoming>>;

pub(super) struct Transport {
    connection: Connection,
    windows: Arc<Windows>,
    requests: Streams<(SendStream, RecvStream)>,
    incoming: Streams<RecvStream>,
    outgoing: Streams<SendStream>,
    /// That of the request that was accepted last.
    pub(super) ended: Option<Ended>,
}

impl Transport {
    pub(super) fn new(connection: Connection, windows: Arc<Windows>) -> Self {
        let repeat = || stream::repeat(connection.clone());
        Self {
            requests: repeat().then(async |it| it.accept_bi().await).boxed(),
            incoming: repeat().then(async |it| it.accept_uni().await).boxed(),
            outgoing: repeat().then(async |it| it.open_uni().await).boxed(),
            ended: None,
            connection,
            windows,
        }
    }
}

fn poll_next<T>(streams: &mut Streams<T>, context: &mut Context<'_>) -> Accepted<T> {
    let next = ready!(streams.poll_next_unpin(context)).expect("the stream repeats forever");
    Poll::Ready(next.map_err(|error| ConnectionErrorIncoming::Undefined(Arc::new(error))))
}

fn failure(error: impl Into<BoxError>) -> StreamErrorIncoming {
    StreamErrorIncoming::Unknown(error.into())
}

impl quic::Connection<Bytes> for Transport {
    type RecvStream = Stream;
    type OpenStreams = Self;

    fn poll_accept_recv(&mut self, context: &mut Context<'_>) -> Accepted<Stream> {
        poll_next(&mut self.incoming, context)
            .map_ok(|input| Stream::new(input.id(), None, Some(input), &self.windows))
    }

    fn poll_accept_bidi(&mut self, context: &mut Context<'_>) -> Accepted<Stream> {
        poll_next(&mut self.requests, context).map_ok(|(output, input)| {
            self.ended = Some(output.stopped().map(drop).boxed());
            Stream::new(input.id(), Some(output), Some(input), &self.windows)
        })
    }

    fn opener(&self) -> Self {
        Self::new(self.connection.clone(), Arc::clone(&self.windows))
    }
}

impl quic::OpenStreams<Bytes> for Transport {
    type BidiStream = Stream;
    type SendStream = Stream;

    fn poll_open_bidi(&mut self, _: &mut Context<'_>) -> StreamPoll<Stream> {
        Poll::Ready(Err(failure(
            "an HTTP/3 server opens no bidirectional streams",
        )))
    }

    fn poll_open_send(&mut self, context: &mut Context<'_>) -> StreamPoll<Stream> {
        let lost =
            |connection_error| StreamErrorIncoming::ConnectionErrorIncoming { connection_error };
        let output = ready!(poll_next(&mut self.outgoing, context)).map_err(lost)?;
        Poll::Ready(Ok(Stream::new(
            output.id(),
            Some(output),
            None,
            &self.windows,
        )))
    }

    fn close(&mut self, code: Code, reason: &[u8]) {
        self.connection.close(varint(code), reason);
    }
}

/// Either direction of a QUIC stream, or both. Dropping it resets an unfinished response.
pub(super) struct Stream {
    id: StreamId,
    windows: Arc<Windows>,
    input: Option<BoxStream<'static, io::Result<Bytes>>>,
    output: Option<SendStream>,
    unsent: Option<WriteBuf<Bytes>>,
    /// Whether h3 itself has sent a response (431), which it ends by dropping the stream.
    is_refused: bool,
    is_split: bool,
}

impl Stream {
    fn new(
        id: quinn::StreamId,
        output: Option<SendStream>,
        input: Option<RecvStream>,
        windows: &Arc<Windows>,
    ) -> Self {
        let reader = |input| FrameReader::new(QuicSource::new(input, windows), id.dir());
        let read = |mut reader: FrameReader<QuicSource>| async {
            Ok(reader.next().await?.map(|bytes| (bytes, reader)))
        };
        Self {
            id: u64::from(id).try_into().expect("stream IDs have 62 bits"),
            input: input.map(|input| stream::try_unfold(reader(input), read).boxed()),
            windows: Arc::clone(windows),
            output,
            unsent: None,
            is_refused: false,
            is_split: false,
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if !self.is_refused {
            quic::SendStream::reset(self, Code::H3_REQUEST_CANCELLED.value());
        }
    }
}

impl quic::RecvStream for Stream {
    type Buf = Bytes;

    fn poll_data(&mut self, context: &mut Context<'_>) -> StreamPoll<Option<Bytes>> {
        let Some(input) = &mut self.input else {
            return Poll::Ready(Err(failure("the stream is stopped")));
        };
        let next = ready!(input.poll_next_unpin(context));
        Poll::Ready(next.transpose().map_err(failure))
    }

    fn stop_sending(&mut self, _code: u64) {
        self.input = None;
    }

    fn recv_id(&self) -> StreamId {
        self.id
    }
}

impl quic::SendStream<Bytes> for Stream {
    fn poll_ready(&mut self, context: &mut Context<'_>) -> StreamPoll<()> {
        let Some(output) = &mut self.output else {
            return Poll::Ready(Err(failure("the stream is closed")));
        };
        while let Some(data) = self.unsent.as_mut().filter(|data| data.has_remaining()) {
            let written = ready!(Pin::new(&mut *output).poll_write(context, data.chunk()));
            let written = written.map_err(failure)?;
            data.advance(written);
            let record = self.windows.connection.record();
            record.on_flow(Direction::Output, written);
        }
        self.unsent = None;
        // The server splits each request that it handles, so only h3 writes to an unsplit one.
        self.is_refused = self.id.is_request() && !self.is_split;
        Poll::Ready(Ok(()))
    }

    fn send_data<T: Into<WriteBuf<Bytes>>>(&mut self, data: T) -> Result<(), StreamErrorIncoming> {
        if self.unsent.is_some() {
            return Err(failure("the previous frame is not sent yet"));
        }
        let data = self.unsent.insert(data.into());
        self.windows.record_traffic(data.remaining());
        Ok(())
    }

    fn poll_finish(&mut self, _: &mut Context<'_>) -> StreamPoll<()> {
        // quinn finishes a stream when it is dropped.
        self.output = None;
        Poll::Ready(Ok(()))
    }

    fn reset(&mut self, code: u64) {
        if let Some(mut output) = self.output.take() {
            let _ = output.reset(varint(code));
        }
    }

    fn send_id(&self) -> StreamId {
        self.id
    }
}

impl quic::BidiStream<Bytes> for Stream {
    type SendStream = Self;
    type RecvStream = Self;

    fn split(mut self) -> (Self, Self) {
        self.is_split = true;
        let input = Self {
            input: self.input.take(),
            windows: Arc::clone(&self.windows),
            output: None,
            unsent: None,
            ..self
        };
        (self, input)
    }
}

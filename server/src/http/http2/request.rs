//! Takes the body of an HTTP/2 request out of h2 as soon as it arrives, whether or not the handler
//! reads it. So it is charged at its real size, and trailers are dropped at once. The client's
//! window opens only for what the handler has read.

use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use h2::{FlowControl, RecvStream};
use http::Request;
use http::header::CONTENT_LENGTH;
use http_body::{Body, Frame, SizeHint};

use crate::admission::{Action, Charge, Limit, Record, lock};
use crate::http::body::PollFrame;
use crate::http::body_reader::BodyError;
use crate::http::handle::Connection;
use crate::http::incoming::{Incoming, Source};
use crate::http::quirks::pacing::TRAILERS_FRAMES;
use crate::http::wake_filter::WakeFilter;

/// A request's fixed charge covers this much unread input.
const COVERED_BYTES: usize = 8 << 10;

/// gRPC puts the length of a message in this many bytes. hyper may send the first of them alone.
const PREFIX_BYTES: usize = 5;

/// Receives the rest of a body. The request's task polls it.
pub(super) struct Receiver {
    stream: RecvStream,
    filter: WakeFilter,
    arrived: Arc<Mutex<Arrived>>,
    connection: Connection,
    charge: Charge,
    /// Its part of the connection's unread bytes.
    reported_bytes: usize,
}

#[derive(Default)]
struct Arrived {
    data: Bytes,
    received_bytes: usize,
    /// The input that h2 still counts against the windows.
    unreleased_bytes: usize,
    end: Option<Result<(), h2::Error>>,
    reader: Option<Waker>,
}

/// The handler's end of a [`Receiver`].
struct Parts {
    arrived: Arc<Mutex<Arrived>>,
    flow_control: FlowControl,
    /// According to `Content-Length`, which h2 enforces.
    remaining: Option<u64>,
    connection: Connection,
    record: Record,
    /// The window with which the stream has begun, until it is widened.
    first_window: Option<u32>,
}

/// Opens the record of a request. It has no receiver if it is small and has arrived whole.
pub(super) fn receive(
    connection: &Connection,
    mut request: Request<RecvStream>,
    window: u32,
) -> (Request<Incoming>, Option<Box<Receiver>>) {
    connection.on_answerable(1);
    let (mut arrived, mut context) = (Arrived::default(), Context::from_waker(Waker::noop()));
    let polled = arrived.poll(&mut context, request.body_mut(), connection);
    if polled.is_ready()
        && matches!(arrived.end, Some(Ok(())))
        && arrived.data.len() <= COVERED_BYTES
    {
        // Otherwise it would use up the connection's window until the request ends.
        let _ = (request.body_mut().flow_control()).release_capacity(arrived.data.len());
        let length = Some(arrived.data.len() as u64);
        let whole = |_, _: &_| Source::Whole(arrived.data);
        return (Incoming::receive(connection, request, length, whole), None);
    }
    let remaining =
        (request.headers().get(CONTENT_LENGTH)).and_then(|it| it.to_str().ok()?.parse().ok());
    let mut receiver = None;
    let request = Incoming::receive(connection, request, remaining, |mut stream, record| {
        let (arrived, flow_control) =
            (Arc::new(Mutex::new(arrived)), stream.flow_control().clone());
        receiver = Some(Box::new(Receiver {
            stream,
            filter: WakeFilter::default(),
            arrived: Arc::clone(&arrived),
            connection: connection.clone(),
            charge: record.charge(0),
            reported_bytes: 0,
        }));
        Source::of(Parts {
            arrived,
            flow_control,
            remaining,
            connection: connection.clone(),
            record: record.clone(),
            first_window: Some(window),
        })
    });
    (request, receiver)
}

impl Receiver {
    /// Takes what has arrived, polls the request's `work`, and charges what that has left unread.
    pub(super) fn poll_with<T>(
        &mut self,
        context: &mut Context<'_>,
        work: Pin<&mut impl Future<Output = T>>,
    ) -> Poll<T> {
        let mut arrived = lock(&self.arrived);
        if arrived.end.is_none() {
            let (stream, connection) = (&mut self.stream, &self.connection);
            let poll = |it: &mut Context<'_>| arrived.poll(it, stream, connection);
            let _ = self.filter.poll(context, poll);
        }
        let has_news = !arrived.data.is_empty() || arrived.end.is_some();
        // A proxy reads the body in another task.
        let reader = arrived.reader.take_if(|_| has_news);
        drop(arrived);
        if let Some(reader) = reader.filter(|it| !it.will_wake(context.waker())) {
            reader.wake();
        }
        let polled = work.poll(context);
        let mut arrived = lock(&self.arrived);
        if Arc::strong_count(&self.arrived) == 1 {
            // The handler has dropped the body.
            arrived.data = Bytes::new();
        }
        let (unread, unreleased) = (arrived.data.len(), arrived.unreleased_bytes);
        drop(arrived);
        (self.charge).resize_input(unread.saturating_sub(COVERED_BYTES));
        self.report_unread(unreleased);
        polled
    }

    fn report_unread(&mut self, bytes: usize) {
        let total = &self.connection.0.unread_bytes;
        let before = std::mem::replace(&mut self.reported_bytes, bytes);
        if bytes > before {
            total.fetch_add(bytes - before, Relaxed);
            self.connection.record().wake();
        } else if bytes < before {
            total.fetch_sub(before - bytes, Relaxed);
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.report_unread(0);
        let mut arrived = lock(&self.arrived);
        arrived.end.get_or_insert(Err(h2::Reason::CANCEL.into()));
        arrived.reader.take().into_iter().for_each(Waker::wake);
    }
}

impl Arrived {
    /// Takes all frames that h2 has. Ready at the end of the body.
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        stream: &mut RecvStream,
        connection: &Connection,
    ) -> Poll<()> {
        let end = loop {
            let data = ready!(stream.poll_data(context));
            let length = data.iter().flatten().map(Bytes::len).sum::<usize>();
            self.received_bytes = self.received_bytes.saturating_add(length);
            self.unreleased_bytes += length;
            match data {
                Some(Ok(data)) if self.data.is_empty() => self.data = data,
                Some(Ok(data)) => {
                    let mut all = BytesMut::from(std::mem::take(&mut self.data));
                    all.extend_from_slice(&data);
                    self.data = all.freeze();
                }
                Some(Err(error)) => break Err(error),
                None => {
                    let trailers = ready!(stream.poll_trailers(context));
                    if matches!(trailers, Ok(Some(_))) {
                        connection.on_answerable(TRAILERS_FRAMES);
                    }
                    break trailers.map(drop);
                }
            }
            connection.on_answerable(1);
            if stream.is_end_stream() {
                break Ok(());
            }
        };
        if matches!(&end, Err(error) if error.is_library() && error.is_reset()) {
            connection.record().report(Limit::Protocol, Action::Ended);
        }
        self.end = Some(end);
        Poll::Ready(())
    }
}

impl Body for Parts {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> PollFrame<BodyError> {
        let mut arrived = lock(&self.arrived);
        let data = std::mem::take(&mut arrived.data);
        arrived.unreleased_bytes -= data.len();
        match &arrived.end {
            _ if !data.is_empty() => drop(arrived),
            Some(end) => return Poll::Ready(end.is_err().then_some(Err(BodyError::Broken))),
            None => {
                arrived.reader = Some(context.waker().clone());
                // A handler that reads past the length has the memory for the rest. Even a small
                // body needs the wide window, because the first may narrow during this wait.
                let has_memory =
                    arrived.received_bytes >= PREFIX_BYTES || self.record.upload_bytes() > 0;
                drop(arrived);
                if let Some(window) = self.first_window.take_if(|_| has_memory) {
                    (self.connection.0.windows).widen(self.flow_control.stream_id().into(), window);
                    self.connection.record().wake();
                }
                return Poll::Pending;
            }
        }
        // This fails only for a stream that is closed, and so needs no window.
        let _ = self.flow_control.release_capacity(data.len());
        let length = data.len() as u64;
        self.remaining = self.remaining.map(|it| it.saturating_sub(length));
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        let arrived = lock(&self.arrived);
        arrived.data.is_empty() && matches!(arrived.end, Some(Ok(())))
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map(SizeHint::with_exact).unwrap_or_default()
    }
}

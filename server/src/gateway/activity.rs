//! Records when each side of a relayed connection last sent data.

use std::io;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, Join, ReadBuf, join};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(super) struct LastActivity(Mutex<Option<Instant>>);

impl LastActivity {
    pub(super) fn last(&self) -> Option<Instant> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self) {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *last = Some(Instant::now());
    }
}

pub(super) fn track<'a>(
    stream: &'a mut TcpStream,
    activity: &'a LastActivity,
) -> Join<TrackedReader<'a>, WriteHalf<'a>> {
    let (reader, writer) = stream.split();
    join(TrackedReader { reader, activity }, writer)
}

#[derive(Debug)]
pub(super) struct TrackedReader<'a> {
    reader: ReadHalf<'a>,
    activity: &'a LastActivity,
}

impl AsyncRead for TrackedReader<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.reader).poll_read(context, buffer);
        if polled.is_ready() {
            // End of stream and errors count as activity too.
            self.activity.record();
        }
        polled
    }
}

//! Records when each side of a relayed connection last sent data.

use std::io;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, Join, ReadBuf, join};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::time::Instant;

use crate::sync::lock;

/// When a connection was last read.
#[derive(Debug, Default)]
pub struct LastActivity(Mutex<Option<Instant>>);

impl LastActivity {
    /// `None` before the first read.
    pub fn last(&self) -> Option<Instant> {
        *lock(&self.0)
    }
}

/// Wraps a connection, so that each read is recorded in `activity`.
pub fn track<'a>(
    stream: &'a mut TcpStream,
    activity: &'a LastActivity,
) -> Join<TrackedReader<'a>, WriteHalf<'a>> {
    let (reader, writer) = stream.split();
    join(TrackedReader { reader, activity }, writer)
}

/// The reading half of [`track`].
#[derive(Debug)]
pub struct TrackedReader<'a> {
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
            *lock(&self.activity.0) = Some(Instant::now());
        }
        polled
    }
}

//! Records when each side of a relayed connection last sent data.

use std::io;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, Join, ReadBuf, join};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::time::Instant;

/// When a side last said something.
#[derive(Debug, Default)]
pub(super) struct LastActivity(Mutex<Option<Instant>>);

impl LastActivity {
    pub(super) fn last(&self) -> Option<Instant> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *last = Some(Instant::now());
    }
}

/// The side behind `stream`, where what it says is noted in `spoken`.
pub(super) fn listened<'a>(
    stream: &'a mut TcpStream,
    spoken: &'a LastActivity,
) -> Join<TrackedReader<'a>, WriteHalf<'a>> {
    let (says, hears) = stream.split();
    join(TrackedReader { says, spoken }, hears)
}

/// What a side says, noted as it comes.
#[derive(Debug)]
pub(super) struct TrackedReader<'a> {
    says: ReadHalf<'a>,
    spoken: &'a LastActivity,
}

impl AsyncRead for TrackedReader<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.says).poll_read(context, buffer);
        if polled.is_ready() {
            // Its end, or a failure, is a word as well.
            self.spoken.now();
        }
        polled
    }
}

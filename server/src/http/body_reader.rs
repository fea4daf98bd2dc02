//! Reads request bodies under limits on size, total memory and time.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::streaming::Streamer;

/// How long a client may take over the next piece of a body.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The slowest a body may come on the whole, in bytes a second, beside that patience: otherwise a
/// byte now and then would hold a connection for ever.
const PACE_MIN: u64 = 16 << 10;

/// How much of a body that is too large is read and thrown away, so that a client which sends all
/// of it before it listens gets its answer. Beyond it the connection just closes.
const DRAIN_MAX: usize = 64 << 20;

/// How much of a body that nobody wanted is read before the answer, and for how long, so that the
/// connection can go on: as much as etcd reads.
const PASSED_MAX: usize = 256 << 10;
const PASSING_MAX: Duration = Duration::from_secs(1);

/// Why a body was not read. The client acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    /// It is longer than it may be.
    #[error("http: POST too large")]
    TooLarge,
    /// Nothing came for half a minute, or little for long.
    #[error("timed out reading the request body")]
    Slow,
    /// The connection broke, or its framing is wrong.
    #[error("the request body is malformed or truncated")]
    Broken,
    /// The bodies being read hold all the memory they may.
    #[error("quorate: too busy")]
    Busy,
}

/// Reads the bodies of requests. Shared by all connections: it bounds what they hold together.
#[derive(Debug)]
pub struct BodyReader {
    body_bytes_max: usize,
    total_bytes_max: usize,
    /// The corresponding limits for response bodies.
    pub(crate) streamer: Arc<Streamer>,
    held: Arc<AtomicUsize>,
}

impl BodyReader {
    /// Bodies of up to `body_bytes_max` bytes; those that come in several pieces may hold
    /// `total_bytes_max` together, beyond which they end as [`BodyError::Busy`]. They hold it for
    /// as long as they are kept.
    #[must_use]
    pub fn new(body_bytes_max: usize, total_bytes_max: usize) -> Self {
        Self {
            body_bytes_max,
            total_bytes_max,
            streamer: Streamer::new(),
            held: Arc::default(),
        }
    }

    /// Reads a body to its end. `waits` says that the client waits for leave to send it.
    ///
    /// # Errors
    /// See [`BodyError`]. The rest of the body may be unread then.
    pub async fn read<B>(&self, mut body: B, waits: bool) -> Result<Bytes, BodyError>
    where
        B: http_body::Body<Data = Bytes> + Unpin,
    {
        let mut pace = Pace::begin();
        if body.size_hint().lower() > self.body_bytes_max as u64 {
            if !waits {
                drain(&mut body, &mut pace).await?;
            }
            return Err(BodyError::TooLarge);
        }
        let Some(first) = pace.piece(&mut body).await? else {
            return Ok(Bytes::new());
        };
        if body.is_end_stream() && first.len() <= self.body_bytes_max {
            return Ok(first);
        }
        let mut share = Share::of(self);
        let mut whole = Vec::new();
        let mut next = Some(first);
        while let Some(bytes) = next {
            if whole.len() + bytes.len() > self.body_bytes_max {
                drop((whole, share));
                drain(&mut body, &mut pace).await?;
                return Err(BodyError::TooLarge);
            }
            share.add(bytes.len())?;
            whole.extend_from_slice(&bytes);
            next = pace.piece(&mut body).await?;
        }
        let _share = share;
        Ok(Bytes::from_owner(Held { whole, _share }))
    }

    /// Counts a decompressed body against the memory for all bodies, for as long as it is kept.
    pub(crate) fn hold(&self, whole: Vec<u8>) -> Result<Bytes, BodyError> {
        let mut _share = Share::of(self);
        _share.add(whole.capacity())?;
        Ok(Bytes::from_owner(Held { whole, _share }))
    }
}

/// A body that came in several pieces.
struct Held {
    whole: Vec<u8>,
    _share: Share,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.whole
    }
}

/// What one body holds of the memory for all.
struct Share {
    held: Arc<AtomicUsize>,
    most: usize,
    bytes: usize,
}

impl Share {
    fn of(intake: &BodyReader) -> Self {
        Self {
            held: Arc::clone(&intake.held),
            most: intake.total_bytes_max,
            bytes: 0,
        }
    }

    fn add(&mut self, bytes: usize) -> Result<(), BodyError> {
        self.bytes += bytes;
        let before = self.held.fetch_add(bytes, Ordering::Relaxed);
        if before + bytes > self.most {
            return Err(BodyError::Busy);
        }
        Ok(())
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.held.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// How fast one body comes.
struct Pace {
    began: Instant,
    bytes: u64,
}

impl Pace {
    fn begin() -> Self {
        Self {
            began: Instant::now(),
            bytes: 0,
        }
    }

    /// The next piece; `None` at the end. Trailers are nobody's business.
    async fn piece<B>(&mut self, body: &mut B) -> Result<Option<Bytes>, BodyError>
    where
        B: http_body::Body<Data = Bytes> + Unpin,
    {
        loop {
            let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context));
            match tokio::time::timeout_at(self.deadline(), frame).await {
                Err(_) => return Err(BodyError::Slow),
                Ok(None) => return Ok(None),
                Ok(Some(Err(_))) => return Err(BodyError::Broken),
                Ok(Some(Ok(frame))) => {
                    if let Ok(bytes) = frame.into_data() {
                        self.bytes += bytes.len() as u64;
                        return Ok(Some(bytes));
                    }
                }
            }
        }
    }

    fn deadline(&self) -> Instant {
        let whole = Duration::from_secs(self.bytes / PACE_MIN) + TIMEOUT;
        (self.began + whole).min(Instant::now() + TIMEOUT)
    }
}

/// Reads what is left of a body, if that is little and comes soon. Otherwise the connection closes
/// after the answer.
pub async fn pass_over<B>(body: &mut B)
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let rest = async {
        let (mut pace, mut passed) = (Pace::begin(), 0);
        while passed < PASSED_MAX
            && !body.is_end_stream()
            && let Ok(Some(bytes)) = pace.piece(body).await
        {
            passed += bytes.len();
        }
    };
    let _ = tokio::time::timeout(PASSING_MAX, rest).await;
}

async fn drain<B>(body: &mut B, pace: &mut Pace) -> Result<(), BodyError>
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let mut drained = 0;
    while drained < DRAIN_MAX
        && let Some(bytes) = pace.piece(body).await?
    {
        drained += bytes.len();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::Future as _;

    use std::task::{Context, Poll};

    use http_body::Frame;

    use super::*;
    use crate::http::body::Body;

    /// A body that comes in pieces and does not say how long it will be.
    struct Pieces(Vec<&'static str>);

    impl http_body::Body for Pieces {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            let piece = (!self.0.is_empty()).then(|| self.0.remove(0));
            Poll::Ready(piece.map(|piece| Ok(Frame::data(Bytes::from(piece)))))
        }
    }

    #[tokio::test]
    async fn what_nobody_wanted_is_read_unless_it_is_much() {
        let mut short = Pieces(vec!["a", "bc"]);
        pass_over(&mut short).await;
        assert!(short.0.is_empty());
        let long = str::from_utf8(&[b'x'; PASSED_MAX]).expect("letters");
        let mut long = Pieces(vec!["a", Box::leak(long.into()), "rest"]);
        pass_over(&mut long).await;
        assert_eq!(long.0, ["rest"]);
    }

    async fn check(pieces: &[&'static str], expected: Result<&str, BodyError>) {
        let intake = BodyReader::new(6, 8);
        let body = Pieces(pieces.to_vec());
        let read = intake.read(body, false).await;
        assert_eq!(
            read.as_deref().map_err(|error| *error),
            expected.map(str::as_bytes),
            "{pieces:?}"
        );
        drop(read);
        assert_eq!(intake.held.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn bodies_are_read_whole_and_bounded() {
        check(&[], Ok("")).await;
        check(&["abc"], Ok("abc")).await;
        check(&["abc", "", "def"], Ok("abcdef")).await;
        check(&["abc", "defg"], Err(BodyError::TooLarge)).await;
        check(&["abcdefg"], Err(BodyError::TooLarge)).await;
    }

    /// A body that never ends, and comes a byte every so often.
    struct Trickle(Pin<Box<tokio::time::Sleep>>, Duration);

    impl http_body::Body for Trickle {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            std::task::ready!(self.0.as_mut().poll(context));
            let next = Instant::now() + self.1;
            self.0.as_mut().reset(next);
            Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"x")))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_may_not_take_for_ever() {
        let intake = BodyReader::new(10 << 20, 20 << 20);
        for every in [Duration::from_secs(1), TIMEOUT - Duration::from_secs(1)] {
            let began = Instant::now();
            let body = Trickle(Box::pin(tokio::time::sleep(every)), every);
            assert_eq!(intake.read(body, false).await, Err(BodyError::Slow));
            assert!(began.elapsed() < 2 * TIMEOUT, "{:?}", began.elapsed());
        }
    }

    #[tokio::test]
    async fn an_announced_length_is_believed() {
        let intake = BodyReader::new(6, 8);
        let long = Body::Full(Bytes::from_static(b"abcdefg"));
        assert_eq!(intake.read(long, true).await, Err(BodyError::TooLarge));
        let short = Body::Full(Bytes::from_static(b"abcdef"));
        assert_eq!(
            intake.read(short, true).await.as_deref(),
            Ok(&b"abcdef"[..])
        );
    }

    #[tokio::test]
    async fn all_bodies_together_are_bounded() {
        let intake = BodyReader::new(6, 8);
        let mut other = Share::of(&intake);
        other.add(4).expect("room");
        let body = Pieces(vec!["abc", "def"]);
        assert_eq!(intake.read(body, false).await, Err(BodyError::Busy));
        drop(other);
        let body = Pieces(vec!["abc", "def"]);
        assert_eq!(
            intake.read(body, false).await.as_deref(),
            Ok(&b"abcdef"[..])
        );
    }
}

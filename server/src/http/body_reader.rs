//! Reads request bodies under limits on size, total memory and time.
//!
//! The body of a request with a `Record` is charged to the client memory budget. Any other takes a
//! share of the reader's own limit, and fails at once if that is used up.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http::header::EXPECT;
use http::request::Parts;
use quorate_core::session::{RATE_MIN, SILENCE_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::streaming::Streamer;
use crate::admission::{Action, ChargeKind, Limit, Record, attach};

/// How long to wait for the next frame of a body, and the grace period before `RATE_MIN` applies.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How much of an oversized body is read and discarded, so that a client that sends everything
/// before reading still gets the error. Beyond this, the connection is closed.
const DRAIN_MAX: usize = 64 << 20;

/// How much of an unused body is discarded before responding, and for how long, to keep the
/// connection reusable. The size matches etcd's.
const DISCARD_BYTES_MAX: usize = 256 << 10;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Beyond this size, a body of unknown length is charged in units of `UNIT_BYTES`. With small
/// units, many uploads could each hold a part of the memory that they need, and all wait for the
/// others to release the rest.
const PIECEMEAL_BYTES_MAX: usize = 4 << 10;
const UNIT_BYTES: usize = 1 << 20;

/// The limit for a JSON body that has only a few fields.
pub(crate) const SMALL_DOCUMENT_BYTES_MAX: usize = 64 << 10;

/// A tree of JSON values can be about this much larger than its text.
const TREE_FACTOR: usize = 32;

/// Finds the length of a gRPC body in its first bytes.
pub(crate) type DeclaredLength = fn(&[u8]) -> Option<usize>;

/// A request body, or a reference to one.
pub(crate) trait ByteBody: http_body::Body<Data = Bytes> + Unpin {}

impl<B: http_body::Body<Data = Bytes> + Unpin> ByteBody for B {}

/// Why a request body could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    /// The body exceeds the size limit.
    #[error("http: POST too large")]
    TooLarge,
    /// No data arrived for 30 seconds, or the average rate was too low.
    #[error("timed out reading the request body")]
    Slow,
    /// The connection broke, or the body's framing is invalid.
    #[error("the request body is malformed or truncated")]
    Broken,
    /// The memory limit for all request bodies is reached.
    #[error("quorate: too busy")]
    Busy,
}

/// Reads request bodies. All connections share one reader, which limits their total memory.
#[derive(Debug)]
pub(crate) struct BodyReader {
    body_bytes_max: usize,
    /// Sends large response bodies, under its own limits on memory and time.
    pub(crate) streamer: Arc<Streamer>,
    /// One permit for each byte that bodies without a record may still take.
    free_bytes: Arc<Semaphore>,
}

impl BodyReader {
    /// Creates a reader for bodies of up to `body_bytes_max` bytes. Bodies assembled from several
    /// frames count against `total_bytes_max` until they are dropped, and fail with
    /// [`BodyError::Busy`] beyond it.
    #[must_use]
    pub(crate) fn new(body_bytes_max: usize, total_bytes_max: usize) -> Self {
        Self {
            body_bytes_max,
            streamer: Arc::default(),
            free_bytes: Arc::new(Semaphore::new(total_bytes_max.min(Semaphore::MAX_PERMITS))),
        }
    }

    /// Reads a whole body, and charges it to the request. After an error, a part may remain unread.
    pub(crate) fn read_for(
        &self,
        head: &Parts,
        body: impl ByteBody,
    ) -> impl Future<Output = Result<Bytes, BodyError>> {
        let expects_continue = head.headers.contains_key(EXPECT);
        self.read_charged(body, expects_continue, Record::of(head), None)
    }

    /// Like [`Self::read_for`], for JSON of up to `bytes_max` bytes that is parsed into a tree.
    pub(crate) async fn read_document(
        &self,
        head: &Parts,
        body: impl ByteBody,
        bytes_max: usize,
    ) -> Result<Bytes, BodyError> {
        let body = self.read_for(head, body).await?;
        if body.len() > bytes_max {
            return Err(BodyError::TooLarge);
        }
        if let Some(record) = Record::of(head) {
            let held = record.hold(ChargeKind::Brief, TREE_FACTOR * body.len());
            held.await.or(Err(BodyError::Busy))?;
        }
        Ok(body)
    }

    pub(crate) async fn read_charged(
        &self,
        mut body: impl ByteBody,
        expects_continue: bool,
        record: Option<&Record>,
        declared_length: Option<DeclaredLength>,
    ) -> Result<Bytes, BodyError> {
        let mut rate_check = RateCheck {
            record,
            ..RateCheck::default()
        };
        if body.size_hint().lower() > self.body_bytes_max as u64 {
            // Unless the client waits for `100 Continue`, it is already sending the body.
            if !expects_continue {
                rate_check.discard(&mut body, DRAIN_MAX).await?;
            }
            return Err(BodyError::TooLarge);
        }
        let length = body.size_hint().exact().and_then(|it| it.try_into().ok());
        let mut share: Option<OwnedSemaphorePermit> = None;
        let mut held = record.map_or(0, Record::prepaid_body);
        // `held` bytes are charged so far. A body of one frame stays in `first` and is not copied.
        // A second frame moves it to `data`.
        let (mut first, mut data) = (Bytes::new(), Vec::new());
        loop {
            // Wait for the memory of the whole body if its length is known, or else of a unit.
            let received = if data.is_empty() { &first[..] } else { &data };
            let total = length.or_else(|| declared_length?(received));
            let total = total.filter(|&it| it <= self.body_bytes_max);
            let needed = match total.filter(|&it| it >= received.len()) {
                Some(total) => total,
                None if received.len() <= PIECEMEAL_BYTES_MAX => received.len(),
                None => received.len().next_multiple_of(UNIT_BYTES),
            };
            if needed > held
                && let Some(record) = record
            {
                let (began, is_sending) = (Instant::now(), !expects_continue || held > 0);
                let result = Box::pin(record.hold_body(needed - held)).await;
                held = needed;
                // The wait for memory does not count against the client's rate.
                rate_check.began = rate_check.began.map(|it| it + began.elapsed());
                // An HTTP/1 client may send its whole body before it reads the refusal, so discard
                // the body. That is needless for gRPC (`declared_length`), and for a client that
                // still waits for `100 Continue`.
                if result.is_err() && declared_length.is_none() && is_sending {
                    rate_check.discard(&mut body, DRAIN_MAX).await?;
                }
                result.or(Err(BodyError::Busy))?;
            }
            if body.is_end_stream() {
                break;
            }
            let Some(bytes) = rate_check.next_data(&mut body).await? else {
                break;
            };
            if first.len() + data.len() + bytes.len() > self.body_bytes_max {
                drop((first, data, share));
                rate_check.discard(&mut body, DRAIN_MAX).await?;
                return Err(BodyError::TooLarge);
            }
            if first.is_empty() && data.is_empty() {
                first = bytes;
                continue;
            }
            let more = first.len() + bytes.len();
            if record.is_none() {
                let more = u32::try_from(more).or(Err(BodyError::Busy))?;
                let permits = Arc::clone(&self.free_bytes).try_acquire_many_owned(more);
                let earlier = share.replace(permits.or(Err(BodyError::Busy))?);
                (share.iter_mut().zip(earlier)).for_each(|(all, earlier)| all.merge(earlier));
            }
            crate::parse_work::count(more);
            data.reserve(total.unwrap_or(0).min(held).saturating_sub(data.len()));
            data.extend_from_slice(&std::mem::take(&mut first));
            data.extend_from_slice(&bytes);
        }
        if let Some(record) = record.filter(|it| it.upload_bytes() > 0) {
            Box::pin(record.hold_copies())
                .await
                .or(Err(BodyError::Busy))?;
        }
        if data.is_empty() {
            return Ok(first);
        }
        Ok(attach(data.into(), share))
    }
}

#[derive(Default)]
struct RateCheck<'a> {
    record: Option<&'a Record>,
    /// When the client first had to be waited for, or the body was last given more time.
    began: Option<Instant>,
    bytes: u64,
}

impl RateCheck<'_> {
    /// The next data frame, or `None` at the end. Skips trailers.
    async fn next_data(&mut self, body: &mut impl ByteBody) -> Result<Option<Bytes>, BodyError> {
        loop {
            // Thousands of small frames can be ready at once.
            tokio::task::coop::consume_budget().await;
            // Only a frame that has not arrived yet needs a timer.
            let mut frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context));
            let frame = match poll_fn(|it| Poll::Ready(Pin::new(&mut frame).poll(it))).await {
                Poll::Ready(frame) => frame,
                Poll::Pending => {
                    let frame = report_silence(self.record, frame);
                    let frame = Box::pin(tokio::time::timeout_at(self.deadline(), frame));
                    let Ok(frame) = frame.await else {
                        self.extend()?;
                        continue;
                    };
                    frame
                }
            };
            let Some(frame) = frame else {
                return Ok(None);
            };
            if let Ok(bytes) = frame.or(Err(BodyError::Broken))?.into_data() {
                self.bytes += bytes.len() as u64;
                return Ok(Some(bytes));
            }
        }
    }

    /// Starts the time over if the body only waits for its turn on a full link.
    fn extend(&mut self) -> Result<(), BodyError> {
        let record = self.record.ok_or(BodyError::Slow)?;
        if !record.extend_transfer() {
            record.report(Limit::SlowClient, Action::Ended);
            return Err(BodyError::Slow);
        }
        self.began = None;
        Ok(())
    }

    async fn discard(&mut self, body: &mut impl ByteBody, limit: usize) -> Result<(), BodyError> {
        let end = self.bytes + limit as u64;
        while self.bytes < end && !body.is_end_stream() && self.next_data(body).await?.is_some() {}
        Ok(())
    }

    /// When the next frame is due. Each `RATE_MIN` bytes earn the body one more second: after 160
    /// KiB, it may take 30 + 10 s in total. No single wait exceeds `TIMEOUT`.
    fn deadline(&mut self) -> Instant {
        let time_allowed = Duration::from_secs(self.bytes / RATE_MIN) + TIMEOUT;
        let now = Instant::now();
        (*self.began.get_or_insert(now) + time_allowed).min(now + TIMEOUT)
    }
}

/// Waits for `frame`, and tells core meanwhile that the connection may be blocked.
async fn report_silence<F: Future + Unpin>(record: Option<&Record>, mut frame: F) -> F::Output {
    let Some(record) = record.filter(|it| it.connection().is_multiplexed()) else {
        return frame.await;
    };
    loop {
        match tokio::time::timeout(SILENCE_MAX, &mut frame).await {
            Ok(frame) => return frame,
            Err(_) => record.on_no_input(),
        }
    }
}

/// Discards the rest of a body if it is small and arrives soon. Otherwise the connection closes
/// after the response.
pub(crate) async fn pass_over<B>(body: &mut B)
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let mut rate_check = RateCheck::default();
    let rest = rate_check.discard(body, DISCARD_BYTES_MAX);
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, rest).await;
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::{FutureExt as _, StreamExt as _, stream};
    use http_body::Frame;
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;
    use crate::http::body::Body;

    impl BodyReader {
        /// Reads a body that has no record. `waits` stands for `Expect: 100-continue`.
        async fn read(&self, body: impl ByteBody, waits: bool) -> Result<Bytes, BodyError> {
            self.read_charged(body, waits, None, None).await
        }
    }

    fn pieces(pieces: &[&'static str]) -> impl ByteBody + use<> {
        let frame = |it: &&'static str| Ok::<_, Infallible>(Frame::data((*it).into()));
        StreamBody::new(stream::iter(Vec::from_iter(pieces.iter().map(frame))))
    }

    #[tokio::test]
    async fn an_unused_body_is_drained_unless_it_is_large() {
        let mut short = pieces(&["a", "bc"]);
        pass_over(&mut short).await;
        assert!(short.frame().await.is_none());
        let long = str::from_utf8(&[b'x'; DISCARD_BYTES_MAX]).expect("letters");
        let mut long = pieces(&["a", Box::leak(long.into()), "rest"]);
        pass_over(&mut long).await;
        assert_eq!(long.collect().await.ok().unwrap().to_bytes(), "rest");
    }

    #[tokio::test]
    async fn bodies_are_read_completely_up_to_a_limit() {
        let reader = BodyReader::new(6, 8);
        for (parts, expected) in [
            (vec![], Ok("")),
            (vec!["abc"], Ok("abc")),
            (vec!["abc", "", "def"], Ok("abcdef")),
            (vec!["abc", "defg"], Err(BodyError::TooLarge)),
            (vec!["abcdefg"], Err(BodyError::TooLarge)),
        ] {
            assert_eq!(
                reader.read(pieces(&parts), false).await,
                expected.map(Bytes::from)
            );
            assert_eq!(reader.free_bytes.available_permits(), 8, "{parts:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_body_times_out() {
        let reader = BodyReader::new(10 << 20, 20 << 20);
        for every in [Duration::from_secs(1), TIMEOUT - Duration::from_secs(1)] {
            let began = Instant::now();
            let byte = move |()| {
                tokio::time::sleep(every).map(|()| Ok::<_, Infallible>(Frame::data("x".into())))
            };
            let body = StreamBody::new(stream::repeat(()).then(byte).boxed());
            assert_eq!(reader.read(body, false).await, Err(BodyError::Slow));
            assert!(began.elapsed() < 2 * TIMEOUT, "{:?}", began.elapsed());
        }
    }

    #[tokio::test]
    async fn the_declared_length_is_checked_before_reading() {
        let reader = BodyReader::new(6, 8);
        let long = Body::Full(Bytes::from_static(b"abcdefg"));
        assert_eq!(reader.read(long, true).await, Err(BodyError::TooLarge));
        let short = Body::Full(Bytes::from_static(b"abcdef"));
        assert_eq!(reader.read(short, true).await.unwrap(), "abcdef");
    }

    #[tokio::test]
    async fn all_bodies_together_are_bounded() {
        let reader = BodyReader::new(6, 8);
        let other = reader.free_bytes.try_acquire_many(4);
        let body = pieces(&["abc", "def"]);
        assert_eq!(reader.read(body, false).await, Err(BodyError::Busy));
        drop(other);
        let body = pieces(&["abc", "def"]);
        assert_eq!(reader.read(body, false).await.unwrap(), "abcdef");
    }

    #[test]
    fn assembling_a_body_is_linear() {
        use crate::parse_work::{Grammar, assert_linear};

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        assert_linear(&Grammar::new(b"", &["a", "NNNN"], b""), 1, |pieces| {
            let frame = |it: &&[u8]| Ok::<_, Infallible>(Frame::data(Bytes::copy_from_slice(it)));
            let frames = stream::iter(pieces.iter().map(frame));
            let body = StreamBody::new(frames);
            runtime.block_on(BodyReader::new(1 << 20, 1 << 20).read(body, false))
        });
    }
}

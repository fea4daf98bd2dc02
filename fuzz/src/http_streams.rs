//! Fuzzes the adapters that rewrite HTTP/1 and HTTP/2 input before hyper parses it.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use quorate::internal::fuzzing::{LenientStream, lenient_authority};
use tokio::io::{AsyncRead, AsyncWrite as _, Join, ReadBuf, Sink, join, sink};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD_BYTES: usize = 9;
/// The frame types HEADERS and CONTINUATION.
const HEADER_BLOCK: [u8; 2] = [1, 9];

/// Separates the requests in an input of [`http1`].
const SEPARATOR: u8 = 0x1e;

/// Checks that the HTTP/1 adapter only escapes request lines, and holds back the end of the input
/// until the response is written.
///
/// The first two bytes of `data` choose the sizes of the client's writes and the server's reads.
/// Requests follow, each sent after the response to the previous one. Then the client closes its
/// sending side.
pub fn http1(data: &[u8]) {
    let Some((&sizes, requests)) = data.split_first_chunk() else {
        return;
    };
    let [write_size, read_size] = sizes.map(|size| usize::from(size) + 1);
    let unread = RefCell::new(&[][..]);
    let mut stream = LenientStream::new(socket(&unread, write_size));
    for request in requests.split(|&byte| byte == SEPARATOR) {
        unread.replace(request);
        let received = read_all(&mut stream, read_size);
        let end = request.iter().position(|&byte| byte == b'\n');
        let (line, rest) = request.split_at(end.unwrap_or(request.len()));
        let escaped = [&escape(line), rest].concat();
        let mut method = line.iter().take_while(|&&byte| byte != b' ').peekable();
        let is_request = method.peek().is_some() && method.all(u8::is_ascii_uppercase);
        assert!(
            received == escaped || received == request && !is_request,
            "{} became {}",
            request.escape_ascii(),
            received.escape_ascii()
        );
        if end.is_none() {
            // hyper responds only to a complete request line.
            break;
        }
        check_that_eof_waits_for_the_response(&mut stream);
    }
}

/// Percent-encodes the bytes that hyper rejects in a request line.
fn escape(line: &[u8]) -> Vec<u8> {
    let escape = |&byte: &u8| {
        if byte.is_ascii() && !b"\"<>`#".contains(&byte) {
            vec![byte]
        } else {
            format!("%{byte:02X}").into_bytes()
        }
    };
    line.iter().flat_map(escape).collect()
}

fn check_that_eof_waits_for_the_response(stream: &mut LenientStream<Socket<'_, '_>>) {
    let woken = Arc::new(WakeFlag::default());
    let waker = Waker::from(Arc::clone(&woken));
    let context = &mut Context::from_waker(&waker);
    let response_guard = stream.turn().answer();
    let mut stream = Pin::new(stream);
    let mut bytes = [0];
    let buffer = &mut ReadBuf::new(&mut bytes);
    assert!(stream.as_mut().poll_read(context, buffer).is_pending());
    drop(response_guard);
    assert!(stream.as_mut().poll_read(context, buffer).is_pending());
    assert!(stream.as_mut().poll_flush(context).is_ready());
    assert!(
        woken.0.load(Ordering::Relaxed),
        "the flush must wake the reader"
    );
    assert!(stream.poll_read(context, buffer).is_ready());
    assert!(buffer.filled().is_empty());
}

/// Checks that the HTTP/2 adapter changes only header blocks, however its input is split.
///
/// The first two bytes of `data` choose the sizes of the client's writes and the server's reads.
/// The rest is the frames that follow the connection preface.
pub fn http2(data: &[u8]) {
    let Some((&sizes, frames)) = data.split_first_chunk() else {
        return;
    };
    let [write_size, read_size] = sizes.map(|size| usize::from(size) + 1);
    let rewrite = |input: &[u8], write_size, read_size| {
        let unread = RefCell::new(input);
        let mut stream = lenient_authority(socket(&unread, write_size));
        read_all(&mut stream, read_size)
    };
    let input = [PREFACE, frames].concat();
    let output = rewrite(&input, input.len(), input.len());
    let split = rewrite(&input, write_size, read_size);
    assert_eq!(
        split, output,
        "the result must not depend on how the input is split"
    );

    let received = output
        .strip_prefix(PREFACE)
        .expect("the preface is unchanged");
    let [sent, received] = [frames, received].map(|mut frames| {
        let frames = std::iter::from_fn(move || take_frame(&mut frames));
        Vec::from_iter(frames.filter(|frame| !HEADER_BLOCK.contains(&frame[3])))
    });
    assert_eq!(sent, received, "only header blocks may change");
    assert_eq!(
        rewrite(&output, input.len(), input.len()),
        output,
        "no invalid authority may remain"
    );
}

fn take_frame<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let &[a, b, c] = bytes.first_chunk()?;
    bytes.split_off(..FRAME_HEAD_BYTES + u32::from_be_bytes([0, a, b, c]) as usize)
}

fn read_all(stream: &mut (impl AsyncRead + Unpin), read_size: usize) -> Vec<u8> {
    let context = &mut Context::from_waker(Waker::noop());
    let (mut all, mut bytes) = (Vec::new(), vec![0; read_size]);
    // The socket pauses at most once for each byte of an input.
    for _ in 0..1 << 24 {
        let mut buffer = ReadBuf::new(&mut bytes);
        let is_pending = Pin::new(&mut *stream)
            .poll_read(context, &mut buffer)
            .map(|result| result.expect("the socket never fails"))
            .is_pending();
        if is_pending {
            assert!(
                buffer.filled().is_empty(),
                "a pending read must return no data"
            );
        } else if buffer.filled().is_empty() {
            return all;
        }
        all.extend_from_slice(buffer.filled());
    }
    panic!("the adapter never reports the end of the input");
}

/// Delivers its input in pieces, with a pause after each.
struct Pieces<'a, 'b> {
    unread: &'a RefCell<&'b [u8]>,
    piece_size: usize,
    pauses_next_read: bool,
}

/// A socket that discards its output.
type Socket<'a, 'b> = Join<Pieces<'a, 'b>, Sink>;

fn socket<'a, 'b>(unread: &'a RefCell<&'b [u8]>, piece_size: usize) -> Socket<'a, 'b> {
    let pieces = Pieces {
        unread,
        piece_size,
        pauses_next_read: false,
    };
    join(pieces, sink())
}

impl AsyncRead for Pieces<'_, '_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.pauses_next_read) {
            return Poll::Pending;
        }
        let unread = *self.unread.borrow();
        let length = unread.len().min(self.piece_size).min(buffer.remaining());
        buffer.put_slice(&unread[..length]);
        self.unread.replace(&unread[length..]);
        self.pauses_next_read = length > 0;
        Poll::Ready(Ok(()))
    }
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

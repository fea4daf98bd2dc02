//! Frames and parses the server-sent events of a v2 watch. The server's `v2::event_stream`
//! describes the format.
//!
//! A stream consists of *blocks*, each ended by an empty line. A block has an `id:` line with a v2
//! index and, for an event, a `data:` line with its *document*: the JSON of a v2 watch response.

use std::io::Write as _;

use bytes::{Bytes, BytesMut};
use http::HeaderValue;
use quorate_core::V2Index;

/// The content type of an event stream.
pub const TYPE: HeaderValue = HeaderValue::from_static("text/event-stream");

const DATA_PREFIX: &[u8] = b"data: ";

/// Frames an event. `write` must write its document as a single line.
#[must_use]
pub fn event(index: V2Index, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut out = Vec::with_capacity(256);
    let _ = write!(out, "id: {index}\ndata: ");
    write(&mut out);
    out.push(b'\n');
    Bytes::from(out)
}

/// The document in an [`event`], without a copy.
#[must_use]
pub fn document(event: &Bytes) -> Bytes {
    let begin = event.iter().position(|&b| b == b'{');
    event.slice(begin.unwrap_or_default()..event.len() - 1)
}

/// A parsed block of an event stream: an event, a progress report, or the end of history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    /// An event's index, and its block as encoded by [`event`].
    Event(u64, Bytes),
    /// All matching events up to this index have been delivered.
    Position(u64),
    /// History no longer holds the events that the stream needed next.
    Cleared,
}

/// An incremental parser for the event streams that a member sends.
#[derive(Debug, Default)]
pub struct Reader {
    unread: BytesMut,
    /// The length of the prefix of `unread` that is known to contain no newline.
    scanned: usize,
    id: Option<u64>,
    document: Option<BytesMut>,
    is_cleared: bool,
}

impl Reader {
    /// Appends received bytes.
    pub fn push(&mut self, piece: &[u8]) {
        self.unread.extend_from_slice(piece);
    }

    /// Parses the next block, if it is complete.
    pub fn tell(&mut self) -> Option<Told> {
        while let Some(end) = self.unread[self.scanned..].iter().position(|&b| b == b'\n') {
            let mut line = self.unread.split_to(self.scanned + end + 1);
            self.scanned = 0;
            if line.starts_with(DATA_PREFIX) {
                self.document = Some(line.split_off(DATA_PREFIX.len()));
            } else if let Some(id) = line.strip_prefix(b"id: ") {
                self.id = number(id.trim_ascii_end());
            } else if line.starts_with(b"event: ") {
                // The only named event is the one that reports cleared history.
                self.is_cleared = true;
            } else if *line == *b"\n" {
                let block = (self.id.take(), self.document.take());
                if std::mem::take(&mut self.is_cleared) {
                    return Some(Told::Cleared);
                }
                match block {
                    (Some(index), Some(document)) => {
                        // Copy, so that a retained event does not pin the whole read buffer.
                        let event = event(V2Index(index), |out| out.extend_from_slice(&document));
                        return Some(Told::Event(index, event));
                    }
                    (Some(index), None) => return Some(Told::Position(index)),
                    (None, _) => {}
                }
            }
        }
        self.scanned = self.unread.len();
        None
    }
}

fn number(text: &[u8]) -> Option<u64> {
    let digits = str::from_utf8(text).ok()?;
    digits.parse().ok().filter(|_| !digits.starts_with('+'))
}

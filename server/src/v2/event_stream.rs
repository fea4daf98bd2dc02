//! Server-sent events: a watch as browsers read it.
//!
//! ```text
//! retry: 1000                     how long to wait before coming back, in milliseconds
//! id: 6                           where the stream begins: nothing up to here is owed
//!
//! id: 7                           an event: its modifiedIndex, and its document
//! data: {"action":"set",…}
//!
//! :                               a heartbeat: a comment, and how far the stream is
//! id: 41
//!
//! ```
//!
//! Events have no name, so all of them reach `onmessage`, in order; what happened is the `action`
//! of the document. Only `cleared` has one: history no longer holds what the client needs next.
//! Its id is where the stream goes on, so what is read after it, together with the events that
//! follow, is complete.
//!
//! A browser comes back with the last id it was told, also one that came without an event. By the
//! standard a blank line settles which that is: the last one in this stream, or none. So no blank
//! line is sent before the first id.

use std::io::Write as _;

use bytes::{Bytes, BytesMut};
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use quorate_core::Revision;

use super::error::{Code, Error};
use super::params;

/// The type of such a stream.
pub const TYPE: HeaderValue = HeaderValue::from_static("text/event-stream");

/// The id of the last event that a client saw before it came back.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// What the line of a document begins with.
const DATA: &[u8] = b"data: ";

/// How long a browser waits before it comes back, in milliseconds: a member restarts in about that
/// time.
const RETRY_MS: u32 = 1000;

/// Whether a client asks for server-sent events: it names them, and likes JSON no better.
#[must_use]
pub fn is_wanted(headers: &HeaderMap) -> bool {
    let (mut events, mut document) = (0.0, (0, 0.0));
    let accepted = headers.get_all(header::ACCEPT).into_iter();
    for range in accepted.flat_map(|value| value.as_bytes().split(|&b| b == b',')) {
        let mut parts = range.split(|&b| b == b';').map(<[u8]>::trim_ascii);
        let kind = parts.next().unwrap_or_default().to_ascii_lowercase();
        let quality = parts.find_map(quality).unwrap_or(1.0);
        // The range that says most about a type counts for it (RFC 9110 §12.5.1).
        let says = match &*kind {
            b"text/event-stream" => {
                events = quality;
                continue;
            }
            b"application/json" => 3,
            b"application/*" => 2,
            b"*/*" => 1,
            _ => continue,
        };
        if says > document.0 {
            document = (says, quality);
        }
    }
    events > 0.0 && events >= document.1
}

/// The weight that a parameter of a media range gives it, if it is the one that does.
fn quality(parameter: &[u8]) -> Option<f32> {
    let text = parameter
        .strip_prefix(b"q=")
        .or(parameter.strip_prefix(b"Q="))?;
    str::from_utf8(text).ok()?.parse().ok()
}

/// The index at which a client that comes back goes on: after the last event it saw.
///
/// # Errors
/// A `Last-Event-ID` that never was one of an event.
pub fn resumed(headers: &HeaderMap) -> Result<Option<Revision>, Error> {
    let Some(id) = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) else {
        return Ok(None);
    };
    let next = params::number(id.as_bytes()).and_then(|last| last.checked_add(1));
    let bad = || Error::new(Code::IndexIsNoNumber, "invalid value for \"Last-Event-ID\"");
    next.map(|next| Some(Revision(next))).ok_or_else(bad)
}

/// The beginning of a stream, with its first block.
#[must_use]
pub fn opening(first: &[u8]) -> Bytes {
    let mut out = format!("retry: {RETRY_MS}\n").into_bytes();
    out.extend_from_slice(first);
    Bytes::from(out)
}

/// Tells a client how far it is, without an event.
#[must_use]
pub fn position(last: Revision) -> Bytes {
    Bytes::from(format!("id: {last}\n\n"))
}

/// A sign of life. Whoever comes back after a long silence goes on from here, and needs no history
/// of what did not concern it.
#[must_use]
pub fn heartbeat(last: Revision) -> Bytes {
    Bytes::from(format!(":\nid: {last}\n\n"))
}

/// Tells a client that it missed something for good, and is now at the error's index.
#[must_use]
pub fn cleared(gap: &Error) -> Bytes {
    let mut out = format!("event: cleared\nid: {}\ndata: ", gap.index).into_bytes();
    out.extend_from_slice(&gap.document());
    out.push(b'\n');
    Bytes::from(out)
}

/// Says something to whoever reads the stream by eye. Changes no id.
#[must_use]
pub fn comment(error: &Error) -> Bytes {
    let mut out = b": ".to_vec();
    out.extend_from_slice(&error.document());
    Bytes::from(out)
}

/// An event around its document, which `write` writes as one line.
#[must_use]
pub fn event(index: Revision, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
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

/// What such a stream tells.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    /// What happened at this index: the [`event`] as it was written.
    Event(u64, Bytes),
    /// Nothing up to this index is owed any more.
    Position(u64),
    /// History does not reach back to where the stream should have gone on.
    Cleared,
}

/// Reads the streams that are written here.
#[derive(Debug, Default)]
pub struct Reader {
    unread: BytesMut,
    /// So much of it holds no end of a line.
    seen: usize,
    id: Option<u64>,
    document: Option<BytesMut>,
    is_cleared: bool,
}

impl Reader {
    /// Takes in the next piece of the stream.
    pub fn push(&mut self, piece: &[u8]) {
        self.unread.extend_from_slice(piece);
    }

    /// What the next whole block tells, if it is here.
    pub fn tell(&mut self) -> Option<Told> {
        while let Some(end) = self.unread[self.seen..].iter().position(|&b| b == b'\n') {
            let mut line = self.unread.split_to(self.seen + end + 1);
            self.seen = 0;
            if line.starts_with(DATA) {
                self.document = Some(line.split_off(DATA.len()));
            } else if let Some(id) = line.strip_prefix(b"id: ") {
                self.id = params::number(id.trim_ascii_end());
            } else if line.starts_with(b"event: ") {
                self.is_cleared = true;
            } else if *line == *b"\n" {
                let block = (self.id.take(), self.document.take());
                if std::mem::take(&mut self.is_cleared) {
                    return Some(Told::Cleared);
                }
                match block {
                    (Some(index), Some(document)) => {
                        // A copy: who keeps it is to keep nothing else.
                        let event = event(Revision(index), |out| out.extend_from_slice(&document));
                        return Some(Told::Event(index, event));
                    }
                    (Some(index), None) => return Some(Told::Position(index)),
                    (None, _) => {}
                }
            }
        }
        self.seen = self.unread.len();
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_wanted(accept: &[&str], expected: bool) {
        let mut headers = HeaderMap::new();
        for value in accept {
            headers.append(header::ACCEPT, value.parse().expect("a header"));
        }
        assert_eq!(is_wanted(&headers), expected, "{accept:?}");
    }

    #[test]
    fn who_names_server_sent_events_gets_them_unless_json_is_liked_better() {
        check_wanted(&["text/event-stream"], true);
        check_wanted(&["Text/Event-Stream; charset=utf-8"], true);
        check_wanted(&["application/json, text/event-stream"], true);
        check_wanted(&["application/json", "text/event-stream"], true);
        check_wanted(&["text/event-stream;q=0.5, */*;q=0.1"], true);
        check_wanted(
            &["*/*, application/json;q=0.2, text/event-stream;q=0.3"],
            true,
        );
        check_wanted(&["text/event-stream;q=0.5, application/json"], false);
        check_wanted(&["text/event-stream; q=0.5, */*"], false);
        check_wanted(&["text/event-stream;q=0"], false);
        check_wanted(&["*/*"], false);
        check_wanted(&["text/html,application/xhtml+xml,*/*;q=0.8"], false);
        check_wanted(&[], false);
    }

    fn check_resumed(id: &str, expected: Option<Option<u64>>) {
        let mut headers = HeaderMap::new();
        headers.insert(LAST_EVENT_ID, id.parse().expect("a header"));
        let found = resumed(&headers).ok();
        assert_eq!(found, expected.map(|index| index.map(Revision)), "{id}");
    }

    #[test]
    fn a_client_goes_on_after_the_last_event_it_saw() {
        assert_eq!(resumed(&HeaderMap::new()), Ok(None));
        check_resumed("", Some(None));
        check_resumed("0", Some(Some(1)));
        check_resumed("41", Some(Some(42)));
        check_resumed("x", None);
        check_resumed("18446744073709551615", None);
    }

    #[test]
    fn an_event_is_one_block_around_its_document() {
        let event = event(Revision(7), |out| out.extend_from_slice(b"{\"a\":\"{\"}\n"));
        assert_eq!(event, "id: 7\ndata: {\"a\":\"{\"}\n\n");
        assert_eq!(document(&event), "{\"a\":\"{\"}\n");
    }

    #[test]
    fn what_is_written_can_be_read_whatever_its_pieces() {
        let (first, second) = ("{\"a\":1}\n", "{\"b\":\"id: 9\"}\n");
        let write = |index, document: &str| {
            event(Revision(index), |out| {
                out.extend_from_slice(document.as_bytes());
            })
        };
        let gap = Error::cleared(Revision(20), Revision(3), Revision(30));
        let stream = [
            opening(&position(Revision(6))),
            write(7, first),
            heartbeat(Revision(41)),
            write(42, second),
            cleared(&gap),
        ];
        let stream = stream.concat();
        let expected = [
            Told::Position(6),
            Told::Event(7, write(7, first)),
            Told::Position(41),
            Told::Event(42, write(42, second)),
            Told::Cleared,
        ];
        for size in [1, 2, 7, 50, stream.len()] {
            let (mut reader, mut told) = (Reader::default(), Vec::new());
            for piece in stream.chunks(size) {
                reader.push(piece);
                told.extend(std::iter::from_fn(|| reader.tell()));
            }
            assert_eq!(told, expected, "in pieces of {size}");
        }
    }

    #[test]
    fn a_refusal_changes_no_id() {
        let busy = Error::new(Code::Busy, "quorate: too busy");
        let said = opening(&comment(&busy));
        assert!(
            said.starts_with(b"retry: 1000\n: {\"errorCode\":300,"),
            "{said:?}"
        );
        assert!(!said.ends_with(b"\n\n"), "{said:?}");
    }
}

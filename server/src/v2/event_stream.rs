//! Server-sent events: the form of a watch that browsers read with `EventSource`.
//!
//! ```text
//! retry: 1000                     the reconnection delay, in milliseconds
//! id: 6                           the starting position: events follow this index
//!
//! id: 7                           an event: its modifiedIndex, and its document
//! data: {"action":"set",…}
//!
//! :                               a heartbeat: a comment, and the current position
//! id: 41
//!
//! ```
//!
//! Events are unnamed, so all of them reach `onmessage` in order, and the document's `action` gives
//! their type. The exception is `cleared`, which means that history no longer holds the events that
//! the client needs next. Its ID is the index at which the stream continues, so a fresh read plus
//! the following events gives the complete state.
//!
//! A browser reconnects with the last ID that it received, even one without an event. By the
//! standard, each blank line sets that ID to the last one in the current stream, or clears it if
//! there was none. No blank line is therefore sent before the first ID.

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName};
use quorate_core::V2Index;

pub(crate) use quorate_client::event_stream::{TYPE, document, event};

use super::error::{Code, Error};
use super::params;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// The browser's reconnection delay, in milliseconds. A member restarts in about that time.
const RETRY_MS: u32 = 1000;

/// Whether `Accept` names server-sent events, and does not prefer JSON to them.
#[must_use]
pub(crate) fn is_wanted(headers: &HeaderMap) -> bool {
    let (mut events_quality, mut json_match) = (0.0, (0, 0.0));
    let accepted = headers.get_all(header::ACCEPT).into_iter();
    for range in accepted.flat_map(|value| value.as_bytes().split(|&b| b == b',')) {
        crate::parse_work::count(1 + range.len());
        let mut parts = range.split(|&b| b == b';').map(<[u8]>::trim_ascii);
        let kind = parts.next().unwrap_or_default().to_ascii_lowercase();
        let quality = parts.find_map(quality).unwrap_or(1.0);
        // The most specific range that matches a type sets its quality (RFC 9110 §12.5.1).
        let specificity = match &*kind {
            b"text/event-stream" => {
                events_quality = quality;
                continue;
            }
            b"application/json" => 3,
            b"application/*" => 2,
            b"*/*" => 1,
            _ => continue,
        };
        if specificity > json_match.0 {
            json_match = (specificity, quality);
        }
    }
    events_quality > 0.0 && events_quality >= json_match.1
}

fn quality(parameter: &[u8]) -> Option<f32> {
    let text = parameter
        .strip_prefix(b"q=")
        .or(parameter.strip_prefix(b"Q="))?;
    str::from_utf8(text).ok()?.parse().ok()
}

/// The index at which a reconnecting client resumes: the one after its `Last-Event-ID`. Fails if
/// the header is not a valid index.
pub(crate) fn resumed(headers: &HeaderMap) -> Result<Option<V2Index>, Error> {
    let Some(id) = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) else {
        return Ok(None);
    };
    let next = params::number(id.as_bytes()).and_then(|last| last.checked_add(1));
    let bad = || Error::new(Code::IndexIsNoNumber, "invalid value for \"Last-Event-ID\"");
    next.map(|next| Some(V2Index(next))).ok_or_else(bad)
}

/// The start of a stream: the reconnection delay, followed by the block `first`.
#[must_use]
pub(crate) fn opening(first: &[u8]) -> Bytes {
    let mut out = format!("retry: {RETRY_MS}\n").into_bytes();
    out.extend_from_slice(first);
    Bytes::from(out)
}

/// A block that sets the client's last ID without delivering an event.
#[must_use]
pub(crate) fn position(last: V2Index) -> Bytes {
    Bytes::from(format!("id: {last}\n\n"))
}

/// A keepalive that also advances the client's last ID. After a long idle period, the client can
/// then resume without needing the history of unrelated keys.
#[must_use]
pub(crate) fn heartbeat(last: V2Index) -> Bytes {
    Bytes::from(format!(":\nid: {last}\n\n"))
}

/// A `cleared` event: the client has missed events, and the stream continues at `gap.index`.
#[must_use]
pub(crate) fn cleared(gap: &Error) -> Bytes {
    let mut out = format!("event: cleared\nid: {}\ndata: ", gap.index).into_bytes();
    out.extend_from_slice(&gap.document());
    out.push(b'\n');
    Bytes::from(out)
}

/// An error as a comment line, for people who read the raw stream. It does not change the ID.
#[must_use]
pub(crate) fn comment(error: &Error) -> Bytes {
    let mut out = b": ".to_vec();
    out.extend_from_slice(&error.document());
    Bytes::from(out)
}

#[cfg(test)]
mod tests {
    use quorate_client::event_stream::{Reader, Told};

    use http::HeaderValue;

    use super::*;

    fn check_wanted(accept: &[&str], expected: bool) {
        let mut headers = HeaderMap::new();
        for value in accept {
            headers.append(header::ACCEPT, value.parse().expect("a header"));
        }
        assert_eq!(is_wanted(&headers), expected, "{accept:?}");
    }

    #[test]
    fn accept_selects_server_sent_events_unless_json_is_preferred() {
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
        assert_eq!(found, expected.map(|index| index.map(V2Index)), "{id}");
    }

    #[test]
    fn a_client_resumes_after_its_last_event() {
        assert_eq!(resumed(&HeaderMap::new()), Ok(None));
        check_resumed("", Some(None));
        check_resumed("0", Some(Some(1)));
        check_resumed("41", Some(Some(42)));
        check_resumed("x", None);
        check_resumed("18446744073709551615", None);
    }

    #[test]
    fn an_event_is_one_block_around_its_document() {
        let event = event(V2Index(7), |out| out.extend_from_slice(b"{\"a\":\"{\"}\n"));
        assert_eq!(event, "id: 7\ndata: {\"a\":\"{\"}\n\n");
        assert_eq!(document(&event), "{\"a\":\"{\"}\n");
    }

    #[test]
    fn a_stream_is_parsed_however_it_is_chunked() {
        let (first, second) = ("{\"a\":1}\n", "{\"b\":\"id: 9\"}\n");
        let write = |index, document: &str| {
            event(V2Index(index), |out| {
                out.extend_from_slice(document.as_bytes());
            })
        };
        let gap = Error::cleared(V2Index(20), V2Index(3), V2Index(30));
        let stream = [
            opening(&position(V2Index(6))),
            write(7, first),
            heartbeat(V2Index(41)),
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
            let (mut reader, mut items) = (Reader::default(), Vec::new());
            for piece in stream.chunks(size) {
                reader.push(piece);
                items.extend(std::iter::from_fn(|| reader.tell()));
            }
            assert_eq!(items, expected, "in pieces of {size}");
        }
    }

    #[test]
    fn a_refusal_changes_no_id() {
        let busy = Error::new(Code::Busy, "quorate: too busy");
        let block = opening(&comment(&busy));
        assert!(
            block.starts_with(b"retry: 1000\n: {\"errorCode\":300,"),
            "{block:?}"
        );
        assert!(!block.ends_with(b"\n\n"), "{block:?}");
    }

    #[test]
    fn parsing_accept_is_linear() {
        use crate::parse_work::{Grammar, assert_linear};

        let ranges = [",", ";", "*/*;q=0.5,", "text/event-stream,"];
        assert_linear(&Grammar::new(b"", &ranges, b""), 1, |pieces| {
            let value = HeaderValue::from_bytes(&pieces.concat()).ok()?;
            Some(is_wanted(&HeaderMap::from_iter([(header::ACCEPT, value)])))
        });
    }
}

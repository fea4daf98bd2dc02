//! Serves v2 watches (`wait=true`) as long polls, JSON streams or server-sent events.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use quorate_core::replica::Impairment;
use quorate_core::store::{Event, Filter, Header, NodeKinds, Path};
use quorate_core::{EndReason, RequestError, V2Index};
use quorate_runtime::{Node, Notice, WatchEnd, WatchError, WatchItem, Watcher};

use super::error::{Code, Error};
use super::heartbeat::Heartbeat;
use super::params::Params;
use super::{event_stream, headers, json};
use crate::admission::Record;
use crate::auth::authorize::Denied;
use crate::auth::revocation::WatchAccess;
use crate::calendar::{Calendar, unix_nanos};
use crate::http::body::{Aborted, Body, EventBody, EventSource};
use crate::http::reply::{self, Reply};
use crate::member::Member;
use crate::telemetry::counters::Open;

/// The default heartbeat interval of server-sent events, below the idle timeouts of common proxies.
const DEFAULT_HEARTBEAT: Duration = Duration::from_secs(15);

/// The keepalive between JSON documents. Parsers skip it as whitespace.
pub(crate) const EMPTY_LINE: Bytes = Bytes::from_static(b"\n");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// A long poll, which returns one JSON document.
    Poll,
    /// A stream of JSON documents.
    Documents,
    Events,
}

impl Form {
    pub(crate) fn of(params: &Params, request_headers: &HeaderMap) -> Self {
        if event_stream::is_wanted(request_headers) {
            Self::Events
        } else if params.stream {
            Self::Documents
        } else {
            Self::Poll
        }
    }

    pub(crate) fn heartbeat(self, wanted: Option<Duration>) -> Option<Heartbeat> {
        let default = (self == Self::Events).then_some(DEFAULT_HEARTBEAT);
        let every = wanted.or(default).filter(|every| !every.is_zero());
        every.map(Heartbeat::new)
    }

    /// Converts an event, which is encoded once for all watchers as a server-sent event.
    pub(crate) fn convert(self, event: Bytes) -> Bytes {
        match self {
            Self::Poll | Self::Documents => event_stream::document(&event),
            Self::Events => event,
        }
    }
}

/// Starts a watch for a client that may read only these `kinds` of node at `path`. The response's
/// headers are sent at once, and its events as they occur. Fails if the watch cannot start, such as
/// below the oldest retained index.
pub(crate) async fn serve(
    member: &Member,
    path: Path,
    params: &Params,
    kinds: NodeKinds,
    head: &Parts,
) -> Result<Reply, Error> {
    let (record, request_headers) = (Record::of(head), &head.headers);
    let denied_key = kinds.hidden_key(&path);
    let filter = Filter {
        path,
        recursive: params.recursive,
    };
    let form = Form::of(params, request_headers);
    let node = member.node_for(request_headers);
    let stream_reply = |header: Header, mut watcher: Watcher, kind: HeaderValue, opening| {
        if let Some(record) = record {
            watcher.set_meter(record.unread_meter());
            record.facts(|facts| (facts.method, facts.watches) = ("v2 watch", 1));
        }
        let stream = WatchStream {
            opening,
            watching: Some((watcher, member.counts.watcher())),
            node: member.node.clone(),
            calendar: Arc::clone(&member.calendar),
            form,
            heartbeat: form.heartbeat(params.heartbeat),
            denied_key,
            record: record.cloned(),
        };
        member.calendar.observe(header.now);
        let mut reply = Reply::new(Body::Watch(EventBody::boxed(stream)));
        let fields = reply.headers_mut();
        fields.insert(header::CONTENT_TYPE, kind);
        headers::position(fields, header.revision, &header);
        reply
    };
    if form == Form::Events {
        // A browser reconnects to its original URL, so `Last-Event-ID` overrides `waitIndex`.
        let since = event_stream::resumed(request_headers)?.or(params.wait_index);
        let reply = match begin_events(&node, filter, since).await {
            Ok((header, watcher, first)) => {
                let opening = event_stream::opening(&first);
                stream_reply(header, watcher, event_stream::TYPE, Some(opening))
            }
            // The error goes inside the stream, or a browser would stop reconnecting.
            Err(error) => put_off(&start_error(&node, error)),
        };
        return Ok(reply::with_header(reply, header::CACHE_CONTROL, "no-cache"));
    }
    let since = params.wait_index;
    let started = if params.stream {
        node.watch(filter, since).await
    } else {
        node.watch_once(filter, since).await
    };
    if let (Err(WatchError::Ended(end)), Some(record)) = (&started, record)
        && matches!(end.reason, EndReason::Cleared { .. })
    {
        // Otherwise a v2 client is only identified once it has its response.
        member.identify(head);
        let start = format!("v2 index {}", end.resume.0);
        member
            .monitoring
            .health
            .stuck_watches
            .record_watch(record, &start);
    }
    let (header, watcher) = started.map_err(|error| start_error(&node, error))?;
    let reply = stream_reply(header, watcher, reply::JSON, None);
    if request_headers
        .get(headers::EVENTS)
        .is_some_and(|events| events == "none")
    {
        return Ok(reply.map(|_| Body::Empty));
    }
    Ok(reply)
}

/// Makes a watch end with error 110 when its client loses `access`.
pub(super) fn revocable(reply: Reply, access: WatchAccess, headers: &HeaderMap) -> Reply {
    let refusal = denial_encoder(event_stream::is_wanted(headers));
    reply.map(|body| {
        let Body::Watch(events) = body else {
            return body;
        };
        Body::Watch(access.guard(events, refusal))
    })
}

fn denial_encoder(is_event_stream: bool) -> fn() -> Bytes {
    if is_event_stream {
        || event_stream::comment(&Denied::Credentials.into())
    } else {
        || Error::from(Denied::Credentials).document().into()
    }
}

/// An event stream that carries `error` as a comment and ends, so that a browser reconnects.
pub(crate) fn put_off(error: &Error) -> Reply {
    let body = event_stream::opening(&event_stream::comment(error));
    reply::full(StatusCode::OK, event_stream::TYPE, body)
}

/// Watches from `since` or, if history no longer reaches back that far, from now on. Also returns
/// the first block, which tells the client which of the two happened.
async fn begin_events(
    node: &Node,
    filter: Filter,
    since: Option<V2Index>,
) -> Result<(Header, Watcher, Bytes), WatchError> {
    match node.watch(filter.clone(), since).await {
        Ok((header, watcher)) => {
            let last = since.map_or(header.revision, last_id_before);
            Ok((header, watcher, event_stream::position(last)))
        }
        Err(WatchError::Ended(WatchEnd {
            reason: EndReason::Cleared { oldest },
            resume,
            ..
        })) => {
            let (header, watcher) = node.watch(filter, None).await?;
            let gap = Error::cleared(oldest, resume, header.revision);
            Ok((header, watcher, event_stream::cleared(&gap)))
        }
        Err(error) => Err(error),
    }
}

/// Polled only when the connection can accept more data, so a client that stops reading costs only
/// its connection's buffers and a cursor.
#[derive(Debug)]
struct WatchStream {
    opening: Option<Bytes>,
    watching: Option<(Watcher, Open)>,
    node: Node,
    calendar: Arc<Calendar>,
    form: Form,
    heartbeat: Option<Heartbeat>,
    /// The watched path, if the client may see it as a directory but not as a key.
    denied_key: Option<Path>,
    record: Option<Record>,
}

impl WatchStream {
    fn is_denied(&self, event: &Event) -> bool {
        let denied_key = self.denied_key.as_ref();
        denied_key.is_some_and(|path| NodeKinds::reveals_key(event, path))
    }

    /// Encodes an event. The encoding is shared by all its watchers, whatever their format.
    fn event(&self, notice: &Notice) -> Bytes {
        let event = notice.rendered(|event: &Event| {
            // Date the event by the two clocks as they were when it was queued. They go into a copy
            // of the calendar, because the shared one may already have newer readings.
            let (calendar, (time, wall_clock)) = (self.calendar.frozen(), notice.queued_at());
            calendar.observe_at(time, unix_nanos(wall_clock));
            event_stream::event(event.id.index(), |out| json::event(out, event, &calendar))
        });
        self.form.convert(event)
    }

    fn final_chunk(&self, end: &WatchEnd) -> Result<Bytes, Aborted> {
        match self.form {
            // Abort a long poll at shutdown, so that its client simply retries on another member.
            Form::Poll if end.reason == EndReason::Stopping => Err(Aborted),
            Form::Documents
                if end.reason == EndReason::Stopping && self.node.impairment().is_some() =>
            {
                Ok(resumable_error(end, "the member has stepped aside")
                    .document()
                    .into())
            }
            Form::Poll | Form::Documents => Ok(Bytes::from(end_error(end).document())),
            Form::Events => Ok(last_block(end)),
        }
    }
}

impl EventSource for WatchStream {
    fn is_over(&self) -> bool {
        self.watching.is_none()
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Aborted>>> {
        if let Some(opening) = self.opening.take() {
            return Poll::Ready(Some(Ok(opening)));
        }
        let item = loop {
            let Some((watcher, _)) = &mut self.watching else {
                return Poll::Ready(None);
            };
            if let Poll::Ready(item) = watcher.poll_next(context) {
                break item;
            }
            let Some(heartbeat) = &mut self.heartbeat else {
                return Poll::Pending;
            };
            ready!(heartbeat.poll(context));
            match self.form {
                Form::Poll | Form::Documents => return Poll::Ready(Some(Ok(EMPTY_LINE))),
                // This heartbeat carries the current index, which arrives as `Progress`.
                Form::Events => watcher.ask_progress(),
            }
        };
        if let Some(heartbeat) = &mut self.heartbeat {
            heartbeat.sent();
        }
        Poll::Ready(Some(match item {
            Some(WatchItem::Event(notice)) if self.is_denied(&notice.event) => {
                self.watching = None;
                Ok(denial_encoder(self.form == Form::Events)())
            }
            Some(WatchItem::Event(notice)) => {
                let event = self.event(&notice);
                if let Some(record) = &self.record {
                    record.facts(|facts| facts.counts.events += 1);
                }
                let finished = if self.form == Form::Poll {
                    self.watching.take()
                } else {
                    None
                };
                match finished {
                    Some((watcher, _)) => Ok(watcher.finish(event)),
                    None => Ok(event),
                }
            }
            Some(WatchItem::Progress(next)) => Ok(event_stream::heartbeat(last_id_before(next))),
            Some(WatchItem::End(end)) => {
                self.watching = None;
                self.final_chunk(&end)
            }
            None => {
                self.watching = None;
                Err(Aborted)
            }
        }))
    }
}

/// The final block of a server-sent event stream. A browser then reconnects by itself, with the
/// last ID that it received.
fn last_block(end: &WatchEnd) -> Bytes {
    let current_index = end.header.revision;
    let gap = match end.reason {
        EndReason::Cleared { oldest } => Error::cleared(oldest, end.resume, current_index),
        // Report a gap, because a retry could not read that history either.
        EndReason::HistoryLost => Error {
            code: Code::WatcherCleared,
            cause: b"history could not be read".to_vec(),
            index: current_index,
        },
        EndReason::Stopping | EndReason::Busy => {
            return event_stream::position(last_id_before(end.resume));
        }
    };
    event_stream::cleared(&gap)
}

pub(crate) const fn last_id_before(next: V2Index) -> V2Index {
    V2Index(next.0.saturating_sub(1))
}

fn start_error(node: &Node, error: WatchError) -> Error {
    match error {
        WatchError::Refused(error) => Error::from(error),
        WatchError::Ended(end) => match node.impairment().and_then(Impairment::refusal) {
            // Only a server error makes clients try another member.
            Some(error) if end.reason == EndReason::Stopping => error.into(),
            Some(_) | None => end_error(&end),
        },
    }
}

/// The end of a watch that can continue without a gap.
fn resumable_error(end: &WatchEnd, why: &str) -> Error {
    Error {
        code: Code::WatcherCleared,
        cause: format!("{why}: watch again with waitIndex={}", end.resume).into_bytes(),
        index: end.resume,
    }
}

/// The error document for an ended watch. If no events were lost, its index is where to resume.
fn end_error(end: &WatchEnd) -> Error {
    let current_index = end.header.revision;
    match end.reason {
        EndReason::Cleared { oldest } => Error::cleared(oldest, end.resume, current_index),
        // A retry could not read that history either, so the client has to list the keys again.
        EndReason::HistoryLost => Error::cleared(current_index.next(), end.resume, current_index),
        EndReason::Stopping => resumable_error(end, "the member is shutting down"),
        EndReason::Busy => Error::from(RequestError::Busy),
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{ClusterTime, LogId, NodeId, Term};

    use super::*;

    fn check(reason: EndReason, expected: &str) {
        let header = Header {
            member: NodeId(1),
            term: Term(1),
            applied: LogId::ZERO,
            revision: V2Index(20),
            now: ClusterTime(0),
        };
        let end = WatchEnd {
            reason,
            resume: V2Index(7),
            header,
        };
        assert_eq!(last_block(&end), expected, "{reason:?}");
        let has_gap = end_error(&end).code == Code::EventIndexCleared;
        assert_eq!(has_gap, expected.contains("cleared"), "{reason:?}");
    }

    #[test]
    fn a_disconnected_browser_resumes_or_gets_an_error() {
        check(EndReason::Stopping, "id: 6\n\n");
        check(EndReason::Busy, "id: 6\n\n");
        let oldest = V2Index(12);
        check(
            EndReason::Cleared { oldest },
            concat!(
                "event: cleared\nid: 20\n",
                r#"data: {"errorCode":401,"message":"The event in requested index is outdated "#,
                r#"and cleared","cause":"the requested history has been cleared [12/7]","#,
                "\"index\":20}\n\n"
            ),
        );
        check(
            EndReason::HistoryLost,
            concat!(
                "event: cleared\nid: 20\n",
                r#"data: {"errorCode":400,"message":"watcher is cleared due to etcd recovery","#,
                r#""cause":"history could not be read","index":20}"#,
                "\n\n"
            ),
        );
    }
}

//! `wait=true`: long polls, streams and server-sent events.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http::header::{self, HeaderMap, HeaderValue};
use quorate_core::replica::Impairment;
use quorate_core::store::{Event, Filter, Header, NodeKinds, Path};
use quorate_core::{EndReason, RequestError, Revision};
use quorate_runtime::{Node, Notice, WatchEnd, WatchError, WatchItem, Watcher};

use super::error::{Code, Error};
use super::heartbeat::Heartbeat;
use super::params::Params;
use super::{event_stream, headers, json};
use crate::auth::authorize::Denied;
use crate::auth::revocation::WatchAccess;
use crate::calendar::Calendar;
use crate::http::body::{Aborted, Body, EventBody, EventSource};
use crate::http::reply::{self, Reply};
use crate::state::App;
use crate::telemetry::counters::Open;

#[doc(hidden)]
pub use crate::http::body::EventBody as Stream;

/// How long server-sent events may be silent where their client does not say: less than what
/// proxies put up with.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// A sign of life between documents, which readers skip.
pub(crate) const EMPTY_LINE: Bytes = Bytes::from_static(b"\n");

/// How a client reads its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// One document, for which it waits.
    Poll,
    /// One document after another.
    Documents,
    /// Server-sent events.
    Events,
}

impl Form {
    /// What a watch with these parameters and headers is answered with.
    pub(crate) fn of(params: &Params, asked: &HeaderMap) -> Self {
        if event_stream::is_wanted(asked) {
            Self::Events
        } else if params.stream {
            Self::Documents
        } else {
            Self::Poll
        }
    }

    /// How it gives signs of life, if it does.
    pub(crate) fn heartbeat(self, wanted: Option<Duration>) -> Option<Heartbeat> {
        let default = (self == Self::Events).then_some(SILENCE_MAX);
        let every = wanted.or(default).filter(|every| !every.is_zero());
        every.map(Heartbeat::new)
    }

    /// An event that was written once for all who watch it.
    pub(crate) fn shape(self, event: Bytes) -> Bytes {
        match self {
            Self::Poll | Self::Documents => event_stream::document(&event),
            Self::Events => event,
        }
    }
}

/// Begins a watch. Its headers go out at once, its events when they come.
///
/// # Errors
/// The plain answer of a watch that cannot begin, such as below the history floor.
pub async fn serve(
    app: &App,
    path: Path,
    params: &Params,
    asked: &HeaderMap,
) -> Result<Reply, Error> {
    serve_restricted(app, path, params, asked, NodeKinds::ALL).await
}

/// Like [`serve`], for a client that may read only these kinds of node at `path`.
pub(super) async fn serve_restricted(
    app: &App,
    path: Path,
    params: &Params,
    asked: &HeaderMap,
    kinds: NodeKinds,
) -> Result<Reply, Error> {
    let denied_key = kinds.hidden_key(&path);
    let filter = Filter {
        path,
        recursive: params.recursive,
    };
    let form = Form::of(params, asked);
    if form == Form::Events {
        // A browser comes back to the URL it began with, and says in a header how far it is.
        let since = event_stream::resumed(asked)?.or(params.wait_index);
        return Ok(serve_events(app, filter, since, params.heartbeat, denied_key).await);
    }
    // Only a server error makes clients try another member.
    if let Some(error) = app.node.impairment().and_then(Impairment::refusal) {
        return Err(error.into());
    }
    let since = params.wait_index;
    let standing = if params.stream {
        app.node.watch(filter, since).await
    } else {
        app.node.watch_once(filter, since).await
    };
    let (header, watcher) = standing.map_err(refusal)?;
    let stream = WatchStream::new(app, watcher, form, params.heartbeat, denied_key);
    let reply = begun(app, &header, reply::JSON, stream);
    if asked
        .get(headers::EVENTS)
        .is_some_and(|events| events == "none")
    {
        return Ok(reply.map(|_| Body::Empty));
    }
    Ok(reply)
}

/// Makes a watch end with error 110 when its client loses `access`.
pub(super) fn revocable(reply: Reply, access: WatchAccess, headers: &HeaderMap) -> Reply {
    let refusal = denial(event_stream::is_wanted(headers));
    reply.map(|body| {
        let Body::Watch(events) = body else {
            return body;
        };
        Body::Watch(access.guard(events, refusal))
    })
}

/// Selects the encoder for the last chunk of a watch that ends with error 110.
fn denial(is_event_stream: bool) -> fn() -> Bytes {
    if is_event_stream {
        || event_stream::comment(&Denied::Credentials.into())
    } else {
        || Error::from(Denied::Credentials).document().into()
    }
}

/// Begins a watch as server-sent events. What speaks against it is said in the stream: after any
/// other answer a browser gives up for good.
async fn serve_events(
    app: &App,
    filter: Filter,
    since: Option<Revision>,
    heartbeat: Option<Duration>,
    denied_key: Option<Path>,
) -> Reply {
    let mut reply = match begin_events(app, filter, since).await {
        Ok((header, watcher, first)) => {
            let mut stream = WatchStream::new(app, watcher, Form::Events, heartbeat, denied_key);
            stream.opening = Some(event_stream::opening(&first));
            begun(app, &header, event_stream::TYPE, stream)
        }
        Err(error) => put_off(&refusal(error)),
    };
    let no_cache = HeaderValue::from_static("no-cache");
    reply.headers_mut().insert(header::CACHE_CONTROL, no_cache);
    reply
}

/// The answer to somebody who wants server-sent events and may come again for them.
pub fn put_off(error: &Error) -> Reply {
    let words = event_stream::opening(&event_stream::comment(error));
    reply::full(StatusCode::OK, event_stream::TYPE, words)
}

/// Watches from where the client was or, where history does not reach back so far, from now on. The
/// bytes tell it which.
async fn begin_events(
    app: &App,
    filter: Filter,
    since: Option<Revision>,
) -> Result<(Header, Watcher, Bytes), WatchError> {
    match app.node.watch(filter.clone(), since).await {
        Ok((header, watcher)) => {
            let last = since.map_or(header.revision, before);
            Ok((header, watcher, event_stream::position(last)))
        }
        Err(WatchError::Ended(WatchEnd {
            reason: EndReason::Cleared { oldest },
            resume,
            ..
        })) => {
            let (header, watcher) = app.node.watch(filter, None).await?;
            let gap = Error::cleared(oldest, resume, header.revision);
            Ok((header, watcher, event_stream::cleared(&gap)))
        }
        Err(error) => Err(error),
    }
}

/// The answer with which a watch begins.
fn begun(app: &App, header: &Header, kind: HeaderValue, stream: WatchStream) -> Reply {
    app.calendar.observe(header.now);
    let mut reply = Reply::new(Body::Watch(EventBody::boxed(stream)));
    let fields = reply.headers_mut();
    fields.insert(header::CONTENT_TYPE, kind);
    headers::position(fields, header.revision, header);
    reply
}

/// The events of one watch on their way to its client, each in its own piece.
///
/// Asked for the next piece only when the connection has room for it, so a client that does not
/// read costs what fits into its connection, and a cursor.
#[derive(Debug)]
struct WatchStream {
    /// What comes before all events.
    opening: Option<Bytes>,
    /// Gone once nothing follows.
    watching: Option<(Watcher, Open)>,
    node: Node,
    calendar: Arc<Calendar>,
    form: Form,
    heartbeat: Option<Heartbeat>,
    /// The watched path, if the client may see it as a directory but not as a key.
    denied_key: Option<Path>,
}

impl WatchStream {
    /// `heartbeat` is the longest silence that its client wants.
    fn new(
        app: &App,
        watcher: Watcher,
        form: Form,
        heartbeat: Option<Duration>,
        denied_key: Option<Path>,
    ) -> Self {
        Self {
            opening: None,
            watching: Some((watcher, app.counts.watcher())),
            node: app.node.clone(),
            calendar: Arc::clone(&app.calendar),
            form,
            heartbeat: form.heartbeat(heartbeat),
            denied_key,
        }
    }

    fn is_denied(&self, event: &Event) -> bool {
        let denied_key = self.denied_key.as_ref();
        denied_key.is_some_and(|path| NodeKinds::reveals_key(event, path))
    }

    /// An event, written once for all who watch it, in whichever form.
    fn event(&self, notice: &Notice) -> Bytes {
        let event = notice.rendered(|event: &Event| {
            event_stream::event(event.id.index(), |out| {
                json::event(out, event, &self.calendar);
            })
        });
        self.form.shape(event)
    }

    /// The last words to a client that is cut off: where it can go on.
    fn farewell(&self, end: &WatchEnd) -> Result<Bytes, Aborted> {
        match self.form {
            // Who waits for one event of a member that stops just asks the next one.
            Form::Poll if end.reason == EndReason::Stopping => Err(Aborted),
            Form::Documents
                if end.reason == EndReason::Stopping && self.node.impairment().is_some() =>
            {
                Ok(resumable(end, "the member has stepped aside")
                    .document()
                    .into())
            }
            Form::Poll | Form::Documents => Ok(Bytes::from(ended(end).document())),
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
                Form::Events => watcher.ask_progress(),
            }
        };
        if let Some(heartbeat) = &mut self.heartbeat {
            heartbeat.sent();
        }
        Poll::Ready(Some(match item {
            Some(WatchItem::Event(notice)) if self.is_denied(&notice.event) => {
                self.watching = None;
                Ok(denial(self.form == Form::Events)())
            }
            Some(WatchItem::Event(notice)) => {
                if self.form == Form::Poll {
                    self.watching = None;
                }
                Ok(self.event(&notice))
            }
            Some(WatchItem::Progress(next)) => Ok(event_stream::heartbeat(before(next))),
            Some(WatchItem::End(end)) => {
                self.watching = None;
                self.farewell(&end)
            }
            None => {
                self.watching = None;
                Err(Aborted)
            }
        }))
    }
}

/// The end of a stream of server-sent events. A browser comes back by itself, with the last id it
/// was told.
fn last_block(end: &WatchEnd) -> Bytes {
    let now = end.header.revision;
    let gap = match end.reason {
        EndReason::Cleared { oldest } => Error::cleared(oldest, end.resume, now),
        // It would not be read the next time either.
        EndReason::HistoryLost => Error {
            code: Code::WatcherCleared,
            cause: b"history could not be read".to_vec(),
            index: now,
        },
        EndReason::Stopping | EndReason::Busy => {
            return event_stream::position(before(end.resume));
        }
    };
    event_stream::cleared(&gap)
}

/// The last index that is not owed to a watch from `next` on.
const fn before(next: Revision) -> Revision {
    Revision(next.0.saturating_sub(1))
}

/// Why a watch did not begin, as an error.
fn refusal(error: WatchError) -> Error {
    match error {
        WatchError::Refused(error) => Error::from(error),
        WatchError::Ended(end) => ended(&end),
    }
}

/// The end of a watch that can continue without a gap.
fn resumable(end: &WatchEnd, why: &str) -> Error {
    Error {
        code: Code::WatcherCleared,
        cause: format!("{why}: watch again with waitIndex={}", end.resume).into_bytes(),
        index: end.resume,
    }
}

/// A watch that is over, as an error. Where nothing is lost its index is the one to go on from.
fn ended(end: &WatchEnd) -> Error {
    let again = |why| resumable(end, why);
    match end.reason {
        EndReason::Cleared { oldest } => Error::cleared(oldest, end.resume, end.header.revision),
        EndReason::HistoryLost => again("history could not be read"),
        EndReason::Stopping => again("the member is shutting down"),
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
            revision: Revision(20),
            now: ClusterTime(0),
        };
        let end = WatchEnd {
            reason,
            resume: Revision(7),
            header,
        };
        assert_eq!(last_block(&end), expected, "{reason:?}");
    }

    #[test]
    fn a_browser_that_is_cut_off_goes_on_where_it_was_or_is_told_that_it_cannot() {
        check(EndReason::Stopping, "id: 6\n\n");
        check(EndReason::Busy, "id: 6\n\n");
        let oldest = Revision(12);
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

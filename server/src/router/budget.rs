//! Charges requests and responses to the client memory budget: all those of a proxy, and those of a
//! member other than v3 calls.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Version;
use http::request::Parts;
use http_body::{Frame, SizeHint};

use crate::admin::health;
use crate::auth::budget::{ESSENTIAL, UNCHECKED, of_request};
use crate::http::Connection;
use crate::http::access::AccessPolicy;
use crate::http::body::{Aborted, Body, EventBody, EventSource};
use crate::http::budget::{Account, Budget, Exhausted};
use crate::http::reply::{self, Failure, Reply};
use crate::state::App;
use crate::v2::error::{Code, Error};
use crate::v2::{event_stream, keys, watch};

/// An HTTP/1 connection has one response at a time, so its own charge covers one of this size.
const UNCHARGED_BYTES_MAX: usize = 4 << 10;

/// The state of an HTTP/2 or HTTP/3 stream whose response waits for the client.
const STREAM_BYTES: usize = 2 << 10;

/// The memory of a proxy's connection to a member, for one request.
const UPSTREAM_BYTES: usize = 16 << 10;

/// Opens the request's [`Account`]. A proxy has no `app`.
pub(super) fn admit(
    budget: &Arc<Budget>,
    app: Option<&App>,
    head: &mut Parts,
    connection: &Connection,
) -> Result<(), Exhausted> {
    let path = head.uri.path();
    let is_probe = health::is_probe(path) || matches!(path, "/metrics" | "/version");
    let address = connection.client().map(|client| client.ip());
    let payer = match app {
        _ if is_probe => ESSENTIAL,
        Some(app) => of_request(&app.node, &app.passwords, head, address),
        None => UNCHECKED,
    };
    let account = budget.admit(connection, payer)?;
    if app.is_none() {
        account.hold(UPSTREAM_BYTES)?;
    }
    head.extensions.insert(account);
    Ok(())
}

/// The response to a request that was not admitted.
pub(super) fn refusal(policy: &AccessPolicy, head: &Parts) -> Reply {
    let error = Error::new(Code::Busy, Exhausted.to_string());
    let mut reply = if !head.uri.path().starts_with("/v2/keys") {
        Failure::busy(Exhausted.to_string()).reply()
    } else if event_stream::is_wanted(&head.headers) {
        watch::put_off(&error)
    } else {
        keys::refusal(&error)
    };
    policy.allow(head, reply.headers_mut());
    reply::signed(reply)
}

/// Keeps a response charged until the connection has written it. A listing charges for itself.
pub(super) fn charge_reply(head: &Parts, reply: Reply) -> Reply {
    let Some(account) = Account::of(head) else {
        return reply;
    };
    let is_multiplexed = head.version >= Version::HTTP_2;
    reply.map(|body| match body {
        Body::Full(bytes) if is_multiplexed || bytes.len() > UNCHARGED_BYTES_MAX => {
            Body::Full(account.charge(STREAM_BYTES + bytes.len()).attach(bytes))
        }
        Body::Watch(events) => Body::Watch(ChargedWatch::boxed(events, account)),
        Body::Shared(events) => Body::Shared(ChargedWatch::boxed(events, account)),
        Body::Empty | Body::Full(_) | Body::Relayed(_) => body,
    })
}

/// Like [`charge_reply`] for a proxy, whose relayed responses do not charge for themselves.
pub(super) fn charge_relayed(head: &Parts, reply: Reply) -> Reply {
    let Some(account) = Account::of(head).cloned() else {
        return reply;
    };
    charge_reply(head, reply).map(|body| {
        if !matches!(body, Body::Relayed(_)) {
            return body;
        }
        Body::streamed(ChargedRelay { body, account })
    })
}

struct ChargedRelay {
    body: Body,
    account: Account,
}

impl http_body::Body for ChargedRelay {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        frame.map_ok(|it| it.map_data(|bytes| self.account.charge(bytes.len()).attach(bytes)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Keeps the request's account open while a v2 watch runs. Its events need no further charge,
/// because watchers share their encoding.
#[derive(Debug)]
struct ChargedWatch {
    events: Box<EventBody>,
    _account: Account,
}

impl ChargedWatch {
    fn boxed(events: Box<EventBody>, account: &Account) -> Box<EventBody> {
        let _account = account.clone();
        EventBody::boxed(Self { events, _account })
    }
}

impl EventSource for ChargedWatch {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Aborted>>> {
        self.events.poll(context)
    }

    fn is_over(&self) -> bool {
        self.events.is_over()
    }
}

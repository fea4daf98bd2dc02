//! Applies the memory budget to the requests of a member other than v3 calls.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Version;
use http::request::Parts;

use crate::admin::health;
use crate::auth::budget::{ESSENTIAL, of_request};
use crate::http::Connection;
use crate::http::body::{Aborted, Body, EventBody, EventSource};
use crate::http::budget::{Account, Budget, Charge, Exhausted};
use crate::http::reply::{self, Failure, Reply};
use crate::state::App;
use crate::v2::error::{Code, Error};
use crate::v2::{event_stream, keys, watch};

/// An HTTP/1 connection has one response at a time, so its own charge covers one of this size.
const UNCHARGED_BYTES_MAX: usize = 4 << 10;

/// The state of an HTTP/2 or HTTP/3 stream whose response waits for the client.
const STREAM_BYTES: usize = 2 << 10;

/// Opens the request's [`Account`].
pub(super) fn admit(
    budget: &Arc<Budget>,
    app: &App,
    head: &mut Parts,
    connection: &Connection,
) -> Result<(), Exhausted> {
    let path = head.uri.path();
    let payer = match health::is_probe(path) || matches!(path, "/metrics" | "/version") {
        true => ESSENTIAL,
        false => of_request(&app.node, &app.passwords, head),
    };
    let account = budget.admit(connection, payer, head)?;
    head.extensions.insert(account);
    Ok(())
}

/// The response to a request that was not admitted.
pub(super) fn refusal(app: &App, head: &Parts) -> Reply {
    let error = Error::new(Code::Busy, Exhausted.to_string());
    let mut reply = if !head.uri.path().starts_with("/v2/keys") {
        Failure::busy(Exhausted.to_string()).reply()
    } else if event_stream::is_wanted(&head.headers) {
        watch::put_off(&error)
    } else {
        keys::refusal(&error)
    };
    app.gatekeeper.allow(head, reply.headers_mut());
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
            let _charge = account.charge(STREAM_BYTES + bytes.len());
            Body::Full(Bytes::from_owner(ChargedBytes { bytes, _charge }))
        }
        Body::Watch(events) => {
            let _account = account.clone();
            Body::Watch(EventBody::boxed(ChargedWatch { events, _account }))
        }
        Body::Empty | Body::Full(_) | Body::Relayed(_) | Body::Shared(_) => body,
    })
}

struct ChargedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A v2 watch costs as much as its request, because watchers share their encoded events.
#[derive(Debug)]
struct ChargedWatch {
    events: Box<EventBody>,
    _account: Account,
}

impl EventSource for ChargedWatch {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Aborted>>> {
        self.events.poll(context)
    }

    fn is_over(&self) -> bool {
        self.events.is_over()
    }
}

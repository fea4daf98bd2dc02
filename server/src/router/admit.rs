//! Makes a request wait for its memory in the client budget (see `crate::admission`), and refuses
//! it if that takes too long. This covers all requests of a proxy, and all of a member except v3
//! calls, which `v3::dispatch` admits.
//!
//! A connection is a *guest*, which gets less memory and is evicted sooner, until one of its
//! requests has an *owner*: a user or client that it counts against. `Account::trust` records that.

use http::Method;
use http::request::Parts;
use quorate_runtime::Owner;

use crate::admin::health;
use crate::admission::{Account, ChargeKind, Refused};
use crate::auth::owner;
use crate::http::access::AccessPolicy;
use crate::http::reply::{self, Failure, Reply};
use crate::state::App;
use crate::v2::error::{Code, Error};
use crate::v2::{event_stream, keys, watch};

/// The memory of a proxy's connection to a member, for one request.
const UPSTREAM_BYTES: usize = 16 << 10;

/// Attributes a request to its client, for `top`, when it is dropped. By then its password has been
/// checked, or its client has left.
pub(super) struct Counted<'a>(pub(super) &'a App, pub(super) &'a Parts);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        let Self(app, head) = self;
        let method = match head.method {
            _ if !head.uri.path().starts_with("/v2/keys") => "HTTP",
            Method::PUT => "v2 PUT",
            Method::POST => "v2 POST",
            Method::DELETE => "v2 DELETE",
            _ => "v2 GET",
        };
        owner::identify(&app.node, &app.passwords, head, method, None);
    }
}

/// Waits for the request's memory. Returns `None` if the request may proceed, or else the refusal
/// to send.
pub(super) async fn for_member(app: &App, head: &Parts) -> Option<Reply> {
    // A probe needs no login, so it does not end the connection's guest status.
    let owner = || owner::of_request(&app.node, &app.passwords, head).filter(|_| !is_probe(head));
    let account = Account::of(head)?;
    account.trust(owner);
    let admitted = account.admit(kind(head)).await;
    admitted.is_err().then(|| refusal(&app.gatekeeper, head))
}

/// Like [`for_member`]. A proxy leaves authentication to the members.
pub(super) async fn for_proxy(policy: &AccessPolicy, head: &Parts) -> Option<Reply> {
    let (account, kind) = (Account::of(head)?, kind(head));
    account.trust(|| (!is_probe(head)).then_some(Owner::Client(None)));
    let is_admitted =
        account.admit(kind).await.is_ok() && account.hold(kind, UPSTREAM_BYTES).await.is_ok();
    (!is_admitted).then(|| refusal(policy, head))
}

fn is_probe(head: &Parts) -> bool {
    let path = head.uri.path();
    health::is_probe(path) || matches!(path, "/metrics" | "/version")
}

/// A watch holds its memory as long as its client wants, and any other request only briefly.
fn kind(head: &Parts) -> ChargeKind {
    let mut query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    if query.any(|(name, _)| name == "wait") || head.uri.path().ends_with("/watch") {
        ChargeKind::Lasting
    } else {
        ChargeKind::Brief
    }
}

fn refusal(policy: &AccessPolicy, head: &Parts) -> Reply {
    let error = Error::new(Code::Busy, Refused.to_string());
    let mut reply = if !head.uri.path().starts_with("/v2/keys") {
        Failure::busy(Refused.to_string()).reply()
    } else if event_stream::is_wanted(&head.headers) {
        watch::put_off(&error)
    } else {
        keys::refusal(&error)
    };
    policy.allow(head, reply.headers_mut());
    reply::signed(reply)
}

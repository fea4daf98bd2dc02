//! Makes a request wait for its memory, and refuses it if that takes too long. This covers all
//! requests of a proxy, and all of a member except v3 calls, which `v3::dispatch` admits.

use http::request::Parts;
use quorate_runtime::internal::Owner;

use crate::admin::health;
use crate::admission::{ChargeKind, Record, Refused};
use crate::auth::owner;
use crate::http::access::AccessPolicy;
use crate::http::query;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::v2::error::{Code, Error};
use crate::v2::{event_stream, keys, watch};

/// The memory of a proxy's connection to a member, for one request.
const UPSTREAM_BYTES: usize = 16 << 10;

/// Returns `None` if the request may proceed, or else the refusal to send.
pub(super) async fn for_member(member: &Member, head: &Parts) -> Option<Reply> {
    // A probe needs no login, so it does not end the connection's guest status.
    let owner =
        || owner::of_request(&member.node, &member.passwords, head).filter(|_| !is_probe(head));
    let record = Record::of(head)?;
    record.connection().trust(owner);
    let admitted = record.admit(kind(head)).await;
    admitted.is_err().then(|| refusal(&member.gatekeeper, head))
}

/// Like [`for_member`]. A proxy leaves authentication to the members.
pub(super) async fn for_proxy(policy: &AccessPolicy, head: &Parts) -> Option<Reply> {
    let (record, kind) = (Record::of(head)?, kind(head));
    record
        .connection()
        .trust(|| (!is_probe(head)).then_some(Owner::Client(None)));
    let is_admitted =
        record.admit(kind).await.is_ok() && record.hold(kind, UPSTREAM_BYTES).await.is_ok();
    (!is_admitted).then(|| refusal(policy, head))
}

fn is_probe(head: &Parts) -> bool {
    let path = head.uri.path();
    health::is_probe(path) || matches!(path, "/metrics" | "/version")
}

/// A watch holds its memory as long as its client wants, and any other request only briefly.
fn kind(head: &Parts) -> ChargeKind {
    if query::parameter(head.uri.query(), "wait").is_some() || head.uri.path().ends_with("/watch") {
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

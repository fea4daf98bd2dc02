//! Routes `/v2/members`, `/v2/machines`, and the member list on the peer port.

mod change;
mod list;
mod long_poll;
mod request;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, StatusCode};

use self::list::{MemberList, document};
use super::headers;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::version;

/// Handles a request for `/v2/members` followed by `rest`.
pub(crate) async fn handle<B>(member: &Member, head: &Parts, rest: &[u8], body: B) -> Reply
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let result = match head.method {
        Method::GET => get(member, head, rest).await,
        Method::POST | Method::PUT | Method::DELETE => {
            change::serve(member, head, rest, body).await
        }
        _ => return reply::not_allowed("GET,POST,DELETE,PUT"),
    };
    with_cluster_id(member, result)
}

/// Handles TCP requests on the peer port: `/version`, and `/members`, where proxies find the
/// client URLs.
pub(crate) async fn serve_peer(member: &Member, head: &Parts) -> Reply {
    if head.uri.path() == "/version" {
        return version::serve(&head.method);
    }
    if head.method != Method::GET {
        return reply::not_allowed("GET");
    }
    let list = MemberList::read(&member.node).await;
    with_cluster_id(member, list.map(|list| list.peer_reply()))
}

/// `GET /v2/machines`: the client URLs of all members.
pub(crate) async fn serve_machines(member: &Member, method: &Method) -> Reply {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return reply::not_allowed("GET,HEAD");
    }
    match MemberList::read(&member.node).await {
        Ok(list) => reply::full(StatusCode::OK, reply::TEXT, list.client_urls().join(", ")),
        Err(failure) => failure.reply(),
    }
}

async fn get(member: &Member, head: &Parts, rest: &[u8]) -> Result<Reply, Failure> {
    let after = head
        .uri
        .query()
        .and_then(|query| query.strip_prefix("after="));
    match (rest, after) {
        (b"" | b"/", _) => Ok(MemberList::read(&member.node).await?.reply()),
        (b"/leader", _) => match MemberList::read(&member.node).await?.leader() {
            Some(leader) => Ok(document(StatusCode::OK, leader)),
            None => Err(Failure::busy("During election")),
        },
        (b"/changes", Some(after)) => long_poll::serve(&member.node, after),
        _ => Err(Failure::missing("Not found")),
    }
}

/// Like etcd, adds the cluster ID to every response except a 401.
pub(super) fn with_cluster_id(member: &Member, result: Result<Reply, Failure>) -> Reply {
    let mut reply = result.unwrap_or_else(|failure| failure.reply());
    if reply.status() != StatusCode::UNAUTHORIZED {
        reply
            .headers_mut()
            .insert(headers::CLUSTER_ID, member.cluster_id.clone());
    }
    reply
}

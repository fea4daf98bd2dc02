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
use crate::state::App;
use crate::version;

/// Handles a request for `/v2/members` followed by `rest`.
pub async fn serve<B>(app: &App, head: &Parts, rest: &[u8], body: B) -> Reply
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let result = match head.method {
        Method::GET => get(app, head, rest).await,
        Method::POST | Method::PUT | Method::DELETE => change::serve(app, head, rest, body).await,
        _ => return reply::not_allowed("GET,POST,DELETE,PUT"),
    };
    with_cluster_id(app, result)
}

/// Handles TCP requests on the peer port: `/version`, and `/members`, where proxies find the
/// client URLs.
pub async fn for_peers(app: &App, head: &Parts) -> Reply {
    if head.uri.path() == "/version" {
        return version::serve(&head.method);
    }
    if head.method != Method::GET {
        return reply::not_allowed("GET");
    }
    let list = MemberList::read(&app.node).await;
    with_cluster_id(app, list.map(|list| list.peer_reply()))
}

/// `GET /v2/machines`: the client URLs of all members.
pub async fn machines(app: &App, method: &Method) -> Reply {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return reply::not_allowed("GET,HEAD");
    }
    match MemberList::read(&app.node).await {
        Ok(list) => reply::full(StatusCode::OK, reply::TEXT, list.client_urls().join(", ")),
        Err(failure) => failure.reply(),
    }
}

async fn get(app: &App, head: &Parts, rest: &[u8]) -> Result<Reply, Failure> {
    let after = head
        .uri
        .query()
        .and_then(|query| query.strip_prefix("after="));
    match (rest, after) {
        (b"" | b"/", _) => Ok(MemberList::read(&app.node).await?.reply()),
        (b"/leader", _) => match MemberList::read(&app.node).await?.leader() {
            Some(leader) => Ok(document(StatusCode::OK, leader)),
            None => Err(Failure::busy("During election")),
        },
        (b"/changes", Some(after)) => long_poll::serve(&app.node, after),
        _ => Err(Failure::missing("Not found")),
    }
}

/// Like etcd, adds the cluster ID to every response except a 401.
pub(super) fn with_cluster_id(app: &App, result: Result<Reply, Failure>) -> Reply {
    let mut reply = result.unwrap_or_else(|failure| failure.reply());
    if reply.status() != StatusCode::UNAUTHORIZED {
        reply
            .headers_mut()
            .insert(headers::CLUSTER_ID, app.cluster_id.clone());
    }
    reply
}

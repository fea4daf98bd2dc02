//! The released request handlers, which take an [`App`]. Their modules re-export them.

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Method};
use quorate_core::store::{NodeKinds, Path};

use super::app_state::App;
use crate::admin::{debug, health, metrics};
use crate::http::reply::Reply;
use crate::telemetry::timing::RequestTimer;
use crate::v2::error::Error;
use crate::v2::params::Params;
use crate::v2::{auth, keys, members, stats, token, watch};

/// `GET /debug/vars`: details of the process and its Raft state, for debugging.
pub async fn debug_variables(app: &App, method: &Method) -> Reply {
    debug::serve_variables(&app.into(), method).await
}

/// `PUT /config/local/log`: changes the log level.
pub async fn debug_log_level<B>(app: &App, head: &Parts, body: B) -> Reply
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    debug::serve_log_level(&app.into(), head, body).await
}

/// `GET /health` without parameters.
pub async fn serve_health(app: &App, method: &Method) -> Reply {
    health::health_with_query(&app.into(), method, "").await
}

/// `GET /livez`: whether the member's event loop responds.
pub async fn health_live(app: &App, head: &Parts, which: &[u8]) -> Reply {
    health::serve_livez(&app.into(), head, which).await
}

/// `GET /readyz`: whether this member can serve clients, and if not, why.
pub async fn health_ready(app: &App, head: &Parts, which: &[u8]) -> Reply {
    health::serve_readyz(&app.into(), head, which).await
}

/// Responds to any method with the metrics in Prometheus text format 0.0.4.
pub async fn serve_metrics(app: &App) -> Reply {
    metrics::serve_uncharged(&app.into()).await
}

/// Handles a request. `rest` is the path after `/v2/auth`.
pub async fn serve_auth<B>(app: &App, head: &Parts, rest: &[u8], body: B) -> Reply
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    auth::handle(&app.into(), head, rest, body).await
}

/// Handles a keys request. `key` is the decoded, canonical path after `/v2/keys`.
pub async fn serve_keys<B>(
    app: &App,
    head: &Parts,
    key: &[u8],
    body: B,
    timer: &mut RequestTimer,
) -> Reply
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    keys::serve_key(&app.into(), head, key, body, timer).await
}

/// Handles a request for `/v2/members` followed by `rest`.
pub async fn serve_members<B>(app: &App, head: &Parts, rest: &[u8], body: B) -> Reply
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    members::handle(&app.into(), head, rest, body).await
}

/// Handles TCP requests on the peer port: `/version`, and `/members`, where proxies find the
/// client URLs.
pub async fn members_for_peers(app: &App, head: &Parts) -> Reply {
    members::serve_peer(&app.into(), head).await
}

/// `GET /v2/machines`: the client URLs of all members.
pub async fn members_machines(app: &App, method: &Method) -> Reply {
    members::serve_machines(&app.into(), method).await
}

/// `GET /v2/stats/store`: operations since the start, on this member.
pub async fn stats_store(app: &App, method: &Method) -> Reply {
    stats::serve_store(&app.into(), method).await
}

/// `GET /v2/stats/self`: this member and its leader.
pub async fn stats_member(app: &App, method: &Method) -> Reply {
    stats::serve_self(&app.into(), method).await
}

/// `GET /v2/stats/leader`: what the leader knows of its followers.
pub async fn stats_leader(app: &App, method: &Method) -> Reply {
    stats::serve_leader(&app.into(), method).await
}

/// Creates a token and responds with its URL. The caller needs permission to write the token's key.
pub async fn serve_token(app: &App, head: &Parts, timer: &mut RequestTimer) -> Reply {
    token::handle(&app.into(), head, timer).await
}

/// Starts a watch. The response's headers are sent at once, and its events as they occur. Fails if
/// the watch cannot start, such as below the oldest retained index.
pub async fn serve_watch(
    app: &App,
    path: Path,
    params: &Params,
    request_headers: &HeaderMap,
) -> Result<Reply, Error> {
    watch::serve_restricted(
        &app.into(),
        path,
        params,
        request_headers,
        NodeKinds::ALL,
        None,
    )
    .await
}

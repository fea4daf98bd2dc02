//! `/admin/backup` streams a backup, and `/admin/index` raises the index for an import.

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::request::Parts;
use http::{Method, StatusCode};
use quorate_core::membership::ClusterFormat;
use quorate_core::store::backup::INDEX_MAX;
use quorate_core::store::{Command, Operation};
use quorate_core::{RequestError, Revision};
use serde::Deserialize;

use crate::backup_stream;
use crate::http::reply::{self, Failure, Reply};
use crate::state::App;

/// `GET /admin/backup`: the state at one index, including every write acknowledged before.
pub(crate) async fn download(app: &App, head: &Parts) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    app.admit_root(head).await?;
    app.node.catch_up().await.map_err(unavailable)?;
    let snapshot = app.node.snapshot().await.map_err(unavailable)?;
    // Catching up may have enabled authentication or revoked the role.
    app.admit_root(head).await?;

    let index = snapshot.revision().0;
    let reply = backup_stream::respond(app, snapshot).await;
    let mut reply = reply.ok_or_else(|| Failure::busy("too many large responses in progress"))?;
    let headers = reply.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert("x-etcd-index", index.into());
    Ok(reply)
}

/// `PUT /admin/index`: raises the index to at least the given one, which clears the history.
pub(crate) async fn advance_index<B>(app: &App, head: &Parts, body: B) -> Result<Reply, Failure>
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    #[derive(Deserialize)]
    struct Wanted {
        index: u64,
    }
    // Leaves room for the restores of later backups.
    const LIMIT: u64 = INDEX_MAX / 2;

    if head.method != Method::PUT {
        return Ok(reply::not_allowed("PUT"));
    }
    let permit = app.admit_root(head).await?;
    let body = app
        .intake
        .read(body, head.headers.contains_key(header::EXPECT))
        .await;
    let body = body.map_err(|error| Failure::bad(error.to_string()))?;
    let Ok(Wanted {
        index: index @ ..=LIMIT,
    }) = serde_json::from_slice(&body)
    else {
        return Err(Failure::bad(format!(
            "expected {{\"index\": N}} with N at most {LIMIT}"
        )));
    };
    app.node.catch_up().await.map_err(unavailable)?;
    if app
        .node
        .snapshot()
        .await
        .map_err(unavailable)?
        .cluster_format()
        < ClusterFormat::V2
    {
        let reason = "raising the index needs cluster format 2; upgrade all members first";
        return Err(Failure::new(StatusCode::CONFLICT, reason));
    }
    let command = Command {
        client: None,
        admitted: Some(permit.at()),
        operation: Operation::advance_index(Revision(index)),
    };
    let response = app.node.propose(command).await.map_err(unavailable)?;
    let index = response.header.revision;
    Ok(reply::json(
        StatusCode::OK,
        format!("{{\"index\":{index}}}\n"),
    ))
}

fn unavailable(error: RequestError) -> Failure {
    Failure::busy(error.to_string())
}

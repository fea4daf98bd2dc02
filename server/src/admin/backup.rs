//! `/admin/backup` streams a backup, and `/admin/index` raises the v2 index for an import.

use std::sync::Arc;
use std::time::Duration;

use http::header;
use http::request::Parts;
use http::{Method, StatusCode};
use quorate_backup::json::whole_number;
use quorate_core::replica::Impairment;
use quorate_core::store::backup::INDEX_MAX;
use quorate_core::store::{Command, Operation};
use quorate_core::{RequestError, V2Index};
use quorate_runtime::Node;
use quorate_util::task::spawn_blocking;
use serde::Deserialize;

use super::history::uncached;
use super::unavailable;
use crate::admission::Record;
use crate::auth::moving::refuse_during_move;
use crate::auth::outage::{local_auth, with_signing_key};
use crate::backup_stream;
use crate::http::body_reader::ByteBody;
use crate::http::query::has_parameter;
use crate::http::reply::{self, Failure, Reply, with_header};
use crate::member::Member;

/// `GET /admin/backup`: the state at one index, including every write acknowledged before.
/// With `quorum=false`, a member without a quorum serves what it holds, and reports its age.
pub(crate) async fn download(member: &Member, head: &Parts) -> Result<Reply, Failure> {
    if head.method == Method::PUT {
        return confirm_save(member, head).await;
    }
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET, PUT"));
    }
    let allows_stale = has_parameter(head.uri.query(), "quorum", "false");
    let is_last_copy = is_last_copy(&member.node).await;
    let is_local =
        is_last_copy || allows_stale && !backup_stream::reaches_quorum(&member.node).await;
    let (snapshot, age) = if is_local {
        let authorizer = member.authorizer(head);
        let auth = local_auth(&member.node).await.map_err(unavailable)?;
        authorizer.check_root(auth).await?;
        let state = member.node.local_state().await.map_err(unavailable)?;
        let state = state.ok_or_else(|| Failure::busy(backup_stream::NO_DATA))?;
        let auth = with_signing_key(state.snapshot.auth());
        authorizer.check_root(auth).await?;
        (state.snapshot, (!is_last_copy).then_some(state.age))
    } else {
        member.admit_root(head).await?;
        member.node.catch_up().await.map_err(unavailable)?;
        let snapshot = member.node.snapshot().await.map_err(unavailable)?;
        // Catching up may have enabled authentication or revoked the role.
        member.admit_root(head).await?;
        (snapshot, None)
    };

    let index = snapshot.revision().0;
    let reply = backup_stream::respond(member, head, Record::of(head), snapshot, age).await;
    let reply = reply.ok_or_else(|| Failure::busy("too many large responses in progress"))?;
    let reply = with_header(reply, header::CONTENT_TYPE, "application/octet-stream");
    let mut reply = uncached(reply);
    let headers = reply.headers_mut();
    headers.insert("x-etcd-index", index.into());
    if let Some(age) = age {
        let milliseconds = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        headers.insert("x-quorate-age-ms", milliseconds.into());
    }
    Ok(reply)
}

/// Whether this member is the only voter and has lost its directory. It then confirms no read, but
/// its memory has every acknowledged write.
async fn is_last_copy(node: &Node) -> bool {
    // The applied membership can be older than the log's.
    node.impairment() == Some(Impairment::DirectoryLost)
        && node.membership().is_sole_voter(node.id())
        && (node.view().await).is_ok_and(|it| it.status.configuration.voters.len() == 1)
}

/// `PUT /admin/backup`: a client reports that it has just saved a snapshot, and this member records
/// the time for `doctor`. Behind a load balancer, another member may have sent the snapshot.
async fn confirm_save(member: &Member, head: &Parts) -> Result<Reply, Failure> {
    member.admit_root(head).await?;
    // Without a leader, the snapshot may hold an old state, and must not count as a recent backup.
    if member.node.leader_changes().borrow().is_none() {
        return Err(Failure::busy("no leader"));
    }
    let (monitoring, node) = (Arc::clone(&member.monitoring), member.node.clone());
    let recorded = spawn_blocking(move || monitoring.health.record_snapshot(&node, Duration::ZERO));
    (recorded.await).map_err(|_| unavailable(RequestError::Stopping))?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

/// `PUT /admin/index`: raises the v2 index to at least the given one, which clears the history.
pub(crate) async fn advance_index(
    member: &Member,
    head: &Parts,
    body: impl ByteBody,
) -> Result<Reply, Failure> {
    #[derive(Deserialize)]
    struct RequestBody {
        index: serde_json::Value,
    }
    // Restoring a later backup raises the index further, so half of the range is left for that.
    const LIMIT: u64 = INDEX_MAX / 2;

    if head.method != Method::PUT {
        return Ok(reply::not_allowed("PUT"));
    }
    let permit = member.admit_root(head).await?;
    refuse_during_move(permit.auth())?;
    let body = member.read_json(head, body).await?;
    let wanted = serde_json::from_slice::<RequestBody>(&body).ok();
    let index = wanted.and_then(|wanted| u64::try_from(whole_number(&wanted.index)?).ok());
    let Some(index @ ..=LIMIT) = index else {
        return Err(Failure::bad(format!(
            "expected {{\"index\": N}} with N at most {LIMIT}"
        )));
    };
    let command = Command {
        client: None,
        admitted: Some(permit.at()),
        operation: Operation::advance_index(V2Index(index)),
    };
    let response = member.node.propose(command).await.map_err(unavailable)?;
    if response.header.revision < V2Index(index) {
        // The entry has no effect in format 1, which a 0.6.0 leader keeps while a member is down.
        let reason = "the cluster is still in format 1; start all members, or upgrade the leader";
        return Err(Failure::new(StatusCode::CONFLICT, reason));
    }
    let index = response.header.revision;
    Ok(reply::json(
        StatusCode::OK,
        format!("{{\"index\":{index}}}\n"),
    ))
}

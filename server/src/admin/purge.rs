//! `/admin/purge`: `GET` previews a purge and `POST` commits it. Each member then works by itself,
//! and reports its progress in `/admin/status`.
//!
//! A purge can reach beyond the requested revision, because history is deleted in whole slices. The
//! preview reports that as `through`, for a `POST` to confirm.

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_backup::json::whole_number;
use quorate_core::RequestError;
use quorate_core::store::v3::{Error, Request};
use quorate_runtime::{Node, V3Error};
use serde_json::{Value, json};
use tracing::info;

use super::unavailable;
use crate::auth::moving::refuse_during_move;
use crate::http::body_reader::ByteBody;
use crate::http::query::parameter;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;

pub(crate) async fn serve(
    member: &Member,
    head: &Parts,
    body: impl ByteBody,
) -> Result<Reply, Failure> {
    if head.method != Method::GET && head.method != Method::POST {
        return Ok(reply::not_allowed("GET,POST"));
    }
    member.admit_root(head).await?;
    let mut confirmed = None;
    let wanted = if head.method == Method::GET {
        parameter(head.uri.query(), "revision").map(Value::from)
    } else {
        let body = member.read_json(head, body).await?;
        let document = serde_json::from_slice::<Value>(&body).unwrap_or_default();
        if let Some(through) = document.get("through") {
            let invalid = || Failure::bad("`through` must be a whole number");
            confirmed = Some(whole_number(through).ok_or_else(invalid)?);
        }
        document.get("revision").cloned()
    };
    let node = &member.node;
    node.catch_up().await.map_err(unavailable)?;
    // Catching up may have enabled authentication or revoked the role.
    let permit = member.admit_root(head).await?;
    // etcd would keep the purged values.
    refuse_during_move(permit.auth())?;
    node.v3_ready().await.map_err(rejected)?;
    let current = node.v3_header().revision;
    let revision = check_revision(wanted.as_ref(), current)?;
    let document = if head.method == Method::GET {
        let extent = node.purge_extent(revision).await;
        json!({
            "revision": revision.to_string(),
            "through": extent.map_err(unavailable)?.to_string(),
            "current": current.to_string(),
            // The quoratectl of 0.6.0 requires this field.
            "raisesFormat": false,
        })
    } else {
        if let Some(confirmed) = confirmed {
            check_extent(node, revision, confirmed).await?;
        }
        let purged = node.v3(Request::Purge(revision).into(), Some(permit.at()));
        purged.await.map_err(rejected)?;
        let diagnostics = node.diagnostics().await;
        let status = diagnostics.map_err(unavailable)?.purge;
        let purge = status.ok_or_else(|| Failure::busy(UNKNOWN_OUTCOME))?.purge;
        info!(revision, through = purge.revision, "purged history");
        json!({
            "revision": revision.to_string(),
            "through": purge.revision.to_string(),
            "index": purge.index.0,
        })
    };
    Ok(reply::json(StatusCode::OK, format!("{document}\n")))
}

const UNKNOWN_OUTCOME: &str = "the purge may or may not have been committed; repeat it";

fn check_revision(wanted: Option<&Value>, current: i64) -> Result<i64, Failure> {
    let Some(wanted) = wanted else {
        return Err(Failure::bad(
            "the revision is missing; use ?revision=N with GET, or {\"revision\": N} with POST",
        ));
    };
    match whole_number(wanted) {
        _ if wanted == "now" => Ok(current),
        Some(revision) if (1..=current).contains(&revision) => Ok(revision),
        Some(revision) => Err(Failure::bad(format!(
            "revision {revision} does not exist; the current revision is {current}"
        ))),
        None => Err(Failure::bad(
            "the revision must be a whole number or \"now\"",
        )),
    }
}

/// Fails if the purge would now remove more than the operator confirmed. The slice with `revision`
/// may have been closed since the preview, with later revisions in it.
async fn check_extent(node: &Node, revision: i64, confirmed: i64) -> Result<(), Failure> {
    let extent = node.purge_extent(revision).await;
    let extent = extent.map_err(unavailable)?;
    if extent <= confirmed {
        return Ok(());
    }
    let message = format!(
        "nothing was purged: the purge would now reach revision {extent} instead of {confirmed}; \
         run it again"
    );
    Err(Failure::new(StatusCode::CONFLICT, message))
}

fn rejected(error: V3Error) -> Failure {
    match error {
        V3Error::Rejected(Error::NotCapable) => {
            let message = "nothing was purged: the cluster has not activated format 5 yet; start \
                           all members, or upgrade the leader";
            Failure::new(StatusCode::CONFLICT, message)
        }
        V3Error::Rejected(Error::ResultLost) | V3Error::Request(RequestError::Dropped) => {
            Failure::busy(UNKNOWN_OUTCOME)
        }
        V3Error::Rejected(error) => Failure::bad(error.to_string()),
        V3Error::Unreadable(error) => Failure::busy(error.to_string()),
        V3Error::Request(error) => unavailable(error),
    }
}

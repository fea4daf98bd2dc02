//! `GET /v2/members/changes?after=VERSION`: waits for the member list to change.
//!
//! With periodic refreshes alone, a proxy or gateway would lose a cluster whose members are all
//! replaced between two refreshes.

use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use quorate_runtime::Node;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::list::{MemberList, to_json, version_prefix};
use crate::http::body::{Aborted, Body, EventBody, EventSource};
use crate::http::reply::{self, Failure, Reply};

const WAIT_MAX: Duration = Duration::from_secs(30);

/// Like a watch, sends the headers at once and the body later. The body is `{}` if nothing changed.
pub(super) fn serve(node: &Node, after: &str) -> Result<Reply, Failure> {
    if !after.starts_with(&version_prefix(node)) {
        let text = "quorate: `after` is not a member list version of this cluster";
        return Err(Failure::new(StatusCode::CONFLICT, text));
    }
    let change = timeout(WAIT_MAX, next_list(node.clone(), after.to_owned()));
    let mut task = JoinSet::new();
    task.spawn(async { to_json(&change.await.ok().flatten().unwrap_or_else(|| json!({}))).into() });
    let body = Body::Watch(EventBody::boxed(Deferred(task)));
    Ok(reply::json(StatusCode::OK, "").map(|_| body))
}

async fn next_list(node: Node, after: String) -> Option<Value> {
    let mut changes = node.member_changes();
    loop {
        if MemberList::read(&node).await.ok()?.version != after {
            // The client may have seen a newer list than this member's.
            node.catch_up().await.ok()?;
            let list = MemberList::read(&node).await.ok()?;
            if list.version != after {
                return Some(json!({"version": list.version, "members": list.members}));
            }
        }
        changes.changed().await.ok()?;
    }
}

/// A body that one task produces. Dropping it cancels the task.
#[derive(Debug)]
struct Deferred(JoinSet<Bytes>);

impl EventSource for Deferred {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Aborted>>> {
        self.0.poll_join_next(context).map_err(|_| Aborted)
    }

    fn is_over(&self) -> bool {
        self.0.is_empty()
    }
}

//! Responds to the queries of [`collect`](super::collect), from this member or another.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use quorate_runtime::internal::MemberQuery;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::collect::Query;
use super::{cluster_health, top, traffic};
use crate::admission::Budget;
use crate::auth::owner;
use crate::member::Member;
use crate::sync::stopping;

/// Enough for all that the members of a large cluster may ask at once.
const CONCURRENT_MAX: usize = 64;

/// Runs until the member stops.
pub(crate) async fn serve(
    mut queries: mpsc::Receiver<MemberQuery>,
    member: Arc<Member>,
    budget: Arc<Budget>,
    serves_v2: bool,
) {
    let (member, budget) = (&member, &budget);
    let handle = |query: MemberQuery| async move {
        let mut reply = query.reply;
        tokio::select! {
            response = respond(member, budget, serves_v2, &query.request) => {
                let _ = reply.send(Ok(json!(response).to_string().into()));
            }
            () = reply.closed() => {}
        }
    };
    let queries = stream::poll_fn(|context| queries.poll_recv(context));
    tokio::select! {
        () = queries.for_each_concurrent(CONCURRENT_MAX, handle) => {}
        () = stopping(&member.node) => {}
    }
}

async fn respond(
    member: &Member,
    budget: &Arc<Budget>,
    serves_v2: bool,
    request: &[u8],
) -> Result<Value, String> {
    match serde_json::from_slice(request).or(Err("it does not know this query"))? {
        Query::Top {
            reader,
            ago,
            length,
        } => {
            let permit = reader.admit(&member.node).await;
            let permit = permit.ok_or("it has other users and roles, because one member lags")?;
            let owner = owner::of_permit(&permit, None);
            let report = top::report(member, Some(Arc::clone(budget)), permit, owner, ago, length);
            Ok(report.await.ok_or("it is stopping")?)
        }
        Query::Health { root } => {
            let report = cluster_health::observe(member, root, serves_v2).await;
            Ok(json!(report.ok_or("it is stopping")?))
        }
        Query::Events => {
            let log = member.monitoring.health.events.as_ref();
            Ok(json!(log.ok_or("it keeps no events")?.events()))
        }
        Query::Traffic => Ok(json!(traffic::Series::of(member))),
    }
}

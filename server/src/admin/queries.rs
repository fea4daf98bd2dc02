//! Responds to the queries of [`collect`](super::collect), from this member or another.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use quorate_runtime::MemberQuery;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::collect::Query;
use super::{cluster_health, top, traffic};
use crate::admission::Budget;
use crate::auth::owner;
use crate::state::App;
use crate::sync::stopping;

/// Enough for all that the members of a large cluster may ask at once.
const CONCURRENT_MAX: usize = 64;

/// Runs until the member stops.
pub(crate) async fn serve(
    mut queries: mpsc::Receiver<MemberQuery>,
    app: Arc<App>,
    budget: Arc<Budget>,
    serves_v2: bool,
) {
    let (app, budget) = (&app, &budget);
    let handle = |query: MemberQuery| async move {
        let mut reply = query.reply;
        tokio::select! {
            response = respond(app, budget, serves_v2, &query.request) => {
                let _ = reply.send(Ok(json!(response).to_string().into()));
            }
            () = reply.closed() => {}
        }
    };
    let queries = stream::poll_fn(|context| queries.poll_recv(context));
    tokio::select! {
        () = queries.for_each_concurrent(CONCURRENT_MAX, handle) => {}
        () = stopping(&app.node) => {}
    }
}

async fn respond(
    app: &App,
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
            let permit = reader.admit(&app.node).await;
            let permit = permit.ok_or("it has other users and roles, because one member lags")?;
            let owner = owner::of_permit(&permit, None);
            let report = top::report(app, Some(Arc::clone(budget)), permit, owner, ago, length);
            Ok(report.await.ok_or("it is stopping")?)
        }
        Query::Health { root } => {
            let report = cluster_health::observe(app, root, serves_v2).await;
            Ok(json!(report.ok_or("it is stopping")?))
        }
        Query::Events => {
            let log = app.process.health.events.get();
            Ok(json!(log.ok_or("it keeps no events")?.events()))
        }
        Query::Traffic => Ok(json!(traffic::Series::of(app))),
    }
}

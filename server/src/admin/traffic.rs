//! `GET /admin/traffic`: the rate and latency of all members' key requests, for the console's
//! charts. A page may call only its own member, so that one collects the others' totals from their
//! peer URLs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use http::request::Parts;
use http::{Method, StatusCode};
use quorate_runtime::Node;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::history::uncached;
use crate::http::reply::{self, Failure, Reply};
use crate::state::App;
use crate::telemetry::process::ProcessMetrics;
use crate::usage::{FRAME, Interval, KEPT, Latencies};

pub(crate) const PEER_PATH: &str = "/traffic";

/// Anyone may call this route, so callers share a response instead of multiplying peer requests.
const CACHED_FOR: Duration = Duration::from_secs(2);
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn for_peers(app: &App) -> Reply {
    let intervals = json!(app.process.activity.intervals());
    reply::json(StatusCode::OK, intervals.to_string())
}

pub(crate) async fn serve(app: &App, head: &Parts) -> Reply {
    if head.method != Method::GET {
        return reply::not_allowed("GET");
    }
    let mut cached = Arc::clone(&app.process.traffic).lock_owned().await;
    if cached
        .as_ref()
        .is_some_and(|(at, _)| at.elapsed() > CACHED_FOR)
    {
        *cached = None;
    }
    if let Some((_, document)) = &*cached {
        return uncached(reply::json(StatusCode::OK, document.clone()));
    }
    let (node, process) = (app.node.clone(), Arc::clone(&app.process));
    // The task keeps the lock and fills the cache even if the caller leaves.
    let task = tokio::spawn(async move {
        let document = Bytes::from(collect(&node, &process).await.to_string());
        *cached = Some((Instant::now(), document.clone()));
        document
    });
    match task.await {
        Ok(document) => uncached(reply::json(StatusCode::OK, document)),
        Err(_) => Failure::busy("the member is stopping").reply(),
    }
}

async fn collect(node: &Node, process: &ProcessMetrics) -> Value {
    let membership = node.membership();
    let peers = membership.members().iter();
    let peers = peers.filter(|&(&id, _)| id != node.id());
    let responses = join_all(peers.map(|(id, peer)| async move {
        let client = process.peers.get().ok_or(id)?;
        for url in &peer.peer_urls {
            let url = format!("{}{PEER_PATH}", url.trim_end_matches('/'));
            if let Ok(Ok(intervals)) = timeout(PEER_TIMEOUT, client.get(&url, None)).await {
                return Ok(intervals);
            }
        }
        Err(id)
    }));
    let (mut members, mut missing) = (vec![process.activity.intervals()], Vec::new());
    for response in responses.await {
        match response {
            Ok(intervals) => members.push(intervals),
            Err(id) => missing.push(id.to_string()),
        }
    }
    let ages = (1..=KEPT.as_secs() / FRAME.as_secs()).rev();
    let ages = ages.map(|frames| Duration::from_secs(frames * FRAME.as_secs()));
    let points = Vec::from_iter(ages.filter_map(|age| point(&members, age)));
    json!({ "points": points, "missing": missing })
}

/// Sums the frames that were open `age` ago. Those within the last `FRAME` may be incomplete.
fn point(members: &[Vec<Interval>], age: Duration) -> Option<Value> {
    let covers = |it: &&Interval| it.end < age && age <= it.start;
    let frames = Vec::from_iter(members.iter().filter_map(|it| it.iter().find(covers)));
    let (mut all, mut v2, mut v3) = (Latencies::default(), 0.0, 0.0);
    for frame in &frames {
        let seconds = (frame.start - frame.end).as_secs_f64();
        v2 += f64::from(frame.latencies.v2) / seconds;
        v3 += f64::from(frame.latencies.v3) / seconds;
        all.add(&frame.latencies);
    }
    let [p50, p99] = [0.5, 0.99].map(|fraction| all.quantile_ms(fraction));
    let point = json!({ "ago": age.as_secs(), "v2": v2, "v3": v3, "p50": p50, "p99": p99 });
    (!frames.is_empty()).then_some(point)
}

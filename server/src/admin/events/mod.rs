//! `GET /admin/events`: the event logs of all members, merged by time.

mod recording;

use std::collections::BTreeMap;

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_runtime::Node;
use serde_json::json;

use super::collect::{self, Query};
use super::history::uncached;
use crate::http::reply::{self, Failure, Reply};
use crate::state::App;
use crate::telemetry::event_log::{Event, Kind};
pub(super) use recording::FindingRecorder;
pub(crate) use recording::record_cluster;

/// Equal findings of several members within this time are one event.
const SAME_FINDING_MS: u64 = 60_000;

pub(crate) async fn serve(app: &App, head: &Parts) -> Reply {
    if head.method != Method::GET {
        return reply::not_allowed("GET");
    }
    match app
        .process
        .collections
        .events
        .get(describe(app.node.clone()))
        .await
    {
        Some(document) => uncached(reply::json(StatusCode::OK, document)),
        None => Failure::busy("the member is stopping").reply(),
    }
}

async fn describe(node: Node) -> String {
    let (mut events, mut missing) = (Vec::new(), Vec::new());
    let all = collect::from_all::<Vec<Event>>(&node, &Query::Events).await;
    for member in all.iter().filter(|it| !it.name.is_empty()) {
        match &member.report {
            Ok(own) => events.extend(own.iter().map(|it| (it, &*member.name))),
            Err(error) => missing.push(json!({ "name": member.name, "error": error })),
        }
    }
    let events = merge(events).into_iter().map(|(it, members)| {
        json!({ "timeMs": it.time_ms, "kind": it.kind, "members": members, "text": it.text })
    });
    format!(
        "{}\n",
        json!({ "events": Vec::from_iter(events), "missing": missing })
    )
}

/// Orders the events, and lists those that several members have seen once, with all their names.
fn merge<'a>(mut events: Vec<(&'a Event, &'a str)>) -> Vec<(&'a Event, Vec<&'a str>)> {
    events.sort_by_key(|(event, _)| event.time_ms);
    let mut merged = Vec::<(&Event, Vec<&str>)>::new();
    let mut latest = BTreeMap::<_, usize>::new();
    for (event, member) in events {
        let key = (event.kind, &event.text);
        let earlier = latest.get(&key).map(|&at| &mut merged[at]);
        let is_same = |first: &Event| match event.kind {
            // A member that was down learns of these much later.
            Kind::Election | Kind::Members | Kind::Format => true,
            Kind::Finding | Kind::Cleared => event.time_ms - first.time_ms < SAME_FINDING_MS,
            Kind::Start | Kind::Crash | Kind::Stop | Kind::Other => false,
        };
        match earlier {
            Some((first, members)) if is_same(first) && !members.contains(&member) => {
                members.push(member);
                members.sort_unstable();
            }
            Some(_) | None => {
                latest.insert(key, merged.len());
                merged.push((event, vec![member]));
            }
        }
    }
    merged
}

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
use crate::member::Member;
use crate::telemetry::event_log::{Event, Kind};
pub(super) use recording::FindingRecorder;
pub(crate) use recording::record_cluster;

pub(crate) async fn serve(member: &Member, head: &Parts) -> Reply {
    if head.method != Method::GET {
        return reply::not_allowed("GET");
    }
    match member
        .monitoring
        .collections
        .events
        .get(describe(member.node.clone()))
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
        // These are about the cluster, though a member that was down learns of them much later.
        let is_shared = matches!(
            event.kind,
            Kind::Election | Kind::Members | Kind::Format | Kind::Restore | Kind::Move
        );
        match earlier {
            Some((_, members)) if is_shared && !members.contains(&member) => {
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

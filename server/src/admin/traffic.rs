//! `GET /admin/traffic`: the rate and latency of all members' key requests, for the console's
//! charts.

use std::time::{Duration, Instant};

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_runtime::Node;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::collect::{self, Query};
use super::history::uncached;
use crate::admission::rules;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::usage::{FRAME, Interval, KEPT, Latencies};

/// One member's last ten minutes, oldest first.
#[derive(Deserialize, Serialize)]
pub(super) struct Series {
    intervals: Vec<Interval>,
    /// The age of each sample, and the calls that rates had delayed until then. The intervals leave
    /// those out, because their latency says nothing about the member.
    delayed: Vec<(Duration, u64)>,
}

impl Series {
    pub(super) fn of(member: &Member) -> Self {
        let delayed = member.monitoring.delayed_calls.borrow();
        Self {
            intervals: member.monitoring.activity.intervals(),
            delayed: Vec::from_iter(delayed.iter().map(|(at, count)| (at.elapsed(), *count))),
        }
    }

    fn delayed_per_second(&self, age: Duration) -> Option<f64> {
        let mut pairs = self.delayed.iter().zip(self.delayed.iter().skip(1));
        let (old, new) = pairs.find(|(old, new)| new.0 < age && age <= old.0)?;
        // Removing a rule lowers the count.
        Some(new.1.saturating_sub(old.1) as f64 / (old.0 - new.0).as_secs_f64())
    }
}

pub(super) async fn sample_delayed_calls(member: &Member) {
    let (monitoring, auth) = (&member.monitoring, member.node.auth());
    let rules = rules::report(&member.node, &auth, |_| true).await;
    monitoring.delayed_calls.send_modify(|samples| {
        samples.retain(|(at, _)| at.elapsed() < KEPT + FRAME);
        samples.push((Instant::now(), rules.iter().map(|it| it.delayed).sum()));
    });
}

pub(crate) async fn serve(member: &Member, head: &Parts) -> Reply {
    if head.method != Method::GET {
        return reply::not_allowed("GET");
    }
    let cached = &member.monitoring.collections.traffic;
    match cached.get(describe(member.node.clone())).await {
        Some(document) => uncached(reply::json(StatusCode::OK, document)),
        None => Failure::busy("the member is stopping").reply(),
    }
}

async fn describe(node: Node) -> String {
    let all = collect::from_all::<Series>(&node, &Query::Traffic).await;
    let members = all.iter().map(|it| {
        let points = points(&Vec::from_iter(&it.report));
        json!({ "id": it.id.to_string(), "name": it.name, "points": points })
    });
    let missing = all.iter().filter(|it| it.report.is_err());
    let document = json!({
        "points": points(&Vec::from_iter(all.iter().flat_map(|it| &it.report))),
        "missing": Vec::from_iter(missing.map(|it| it.id.to_string())),
        "members": Vec::from_iter(members),
    });
    document.to_string()
}

fn points(members: &[&Series]) -> Vec<Value> {
    let ages = (1..=KEPT.as_secs() / FRAME.as_secs()).rev();
    let ages = ages.map(|frames| Duration::from_secs(frames * FRAME.as_secs()));
    Vec::from_iter(ages.filter_map(|age| point(members, age)))
}

/// Sums the frames that were open `age` ago. Those within the last `FRAME` may be incomplete.
fn point(members: &[&Series], age: Duration) -> Option<Value> {
    let covers = |it: &&Interval| it.end < age && age <= it.start;
    let frames = (members.iter()).filter_map(|it| it.intervals.iter().find(covers));
    let frames = Vec::from_iter(frames);
    let (mut all, mut v2, mut v3) = (Latencies::default(), 0.0, 0.0);
    for frame in &frames {
        let seconds = (frame.start - frame.end).as_secs_f64();
        v2 += f64::from(frame.latencies.v2) / seconds;
        v3 += f64::from(frame.latencies.v3) / seconds;
        all.add(&frame.latencies);
    }
    let delayed = members.iter().filter_map(|it| it.delayed_per_second(age));
    let delayed = delayed.fold(0.0, |sum, rate| sum + rate);
    let [p50, p99] = [0.5, 0.99].map(|fraction| all.quantile_ms(fraction));
    let point = json!({
        "ago": age.as_secs(), "v2": v2, "v3": v3, "delayed": delayed, "p50": p50, "p99": p99,
    });
    (!frames.is_empty()).then_some(point)
}

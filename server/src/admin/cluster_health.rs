//! `GET /admin/health?members=all`: the findings about all members, and each one's main figures.
//! `/admin/status?members=all` has their inputs, for a `doctor` that cannot choose its member.

use std::time::Duration;

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_health::findings::{Advice, Finding, Report, Severity, State, Survey};
use quorate_runtime::Node;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::collect::{self, Collected, Query, Reader};
use super::health::ReadCheck;
use super::history::uncached;
use super::metrics::scrape;
use super::own_health::{self, Audience, OwnSurvey};
use super::status::{self, MemberStatus};
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;

/// A scrape waits for the file system. If that hangs, the status must still arrive in time.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);

/// The fields of a member's status that anyone may see.
const STATUS_FIELDS: [&str; 10] = [
    "version",
    "leader",
    "term",
    "applied",
    "uptimeSeconds",
    "recentElections",
    "leaderPriority",
    "diskFreeBytes",
    "diskTotalBytes",
    "oldestDiskOperationSeconds",
];

#[rustfmt::skip]
const METRIC_FIELDS: [(&str, &str); 6] = [
    ("memoryBytes", "process_resident_memory_bytes"),
    ("keys", "etcd_debugging_mvcc_keys_total"),
    ("liveBytes", "quorate_live_bytes"),
    ("quotaBytes", "etcd_server_quota_backend_bytes"),
    ("continuousBackupAgeSeconds", r#"quorate_backup_age_seconds{kind="continuous"}"#),
    ("snapshotAgeSeconds", r#"quorate_backup_age_seconds{kind="snapshot"}"#),
];

/// What `doctor` would read from one member.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Observation {
    status: Box<MemberStatus>,
    not_ready: Option<String>,
    metrics: Result<String, String>,
    is_redacted: bool,
}

pub(super) async fn serve(member: &Member, root: Option<Reader>) -> Result<Reply, Failure> {
    let cached = if root.is_some() {
        &member.monitoring.collections.root_health
    } else {
        &member.monitoring.collections.public_health
    };
    let document = cached.get(assess_all(member.node.clone(), root)).await;
    let document = document.ok_or_else(|| Failure::busy("the member is stopping"))?;
    Ok(uncached(reply::json(StatusCode::OK, document)))
}

/// `GET /admin/status`, of this member or of all that respond.
pub(crate) async fn statuses(
    member: &Member,
    head: &Parts,
    serves_v2: bool,
) -> Result<Reply, Failure> {
    if head.method != Method::GET || !collect::is_wanted(head)? {
        let served = status::serve(member, head, serves_v2).await;
        return Ok(served.unwrap_or_else(|failure| failure.reply()));
    }
    let root = Some(Reader::new(None, member.admit_root(head).await?.auth()));
    let node = member.node.clone();
    let document = member.monitoring.collections.statuses.get(async move {
        let all = collect::from_all::<Observation>(&node, &Query::Health { root }).await;
        let reports = all.into_iter().flat_map(|it| it.report);
        let complete = Vec::from_iter(reports.filter(|it| !it.is_redacted));
        format!("{}\n", json!(complete))
    });
    let document = (document.await).ok_or_else(|| Failure::busy("the member is stopping"))?;
    Ok(uncached(reply::json(StatusCode::OK, document)))
}

/// `None` if the member is stopping.
pub(super) async fn observe(
    member: &Member,
    root: Option<Reader>,
    serves_v2: bool,
) -> Option<Observation> {
    let audience = match root {
        Some(root) if root.admit(&member.node).await.is_some() => Audience::Root { serves_v2 },
        Some(_) | None => Audience::Anyone,
    };
    let (survey, scraped) = tokio::join!(
        OwnSurvey::take(member, audience, ReadCheck::Run),
        timeout(SCRAPE_TIMEOUT, scrape(member, &member.process.scraper)),
    );
    let metrics = scraped.map(|response| {
        let text = String::from_utf8_lossy(response.body());
        let samples = text.split_inclusive('\n').filter(|it| !it.starts_with('#'));
        samples.collect()
    });
    let (status, not_ready) = survey.ok()?.into_own()?;
    Some(Observation {
        status,
        not_ready,
        metrics: metrics.map_err(|_| format!("timed out after {SCRAPE_TIMEOUT:?}")),
        is_redacted: matches!(audience, Audience::Anyone),
    })
}

async fn assess_all(node: Node, root: Option<Reader>) -> String {
    let is_root = root.is_some();
    let all = collect::from_all::<Observation>(&node, &Query::Health { root }).await;
    let is_redacted = (all.iter().flat_map(|it| &it.report)).any(|it| it.is_redacted);
    let (membership, mut reports, mut errors) = (node.membership(), Vec::new(), Vec::new());
    for Collected { id, name, report } in all {
        errors.push(report.as_ref().err().cloned());
        let state = match report {
            Ok(it) => State::Running {
                status: it.status,
                not_ready: it.not_ready,
                metrics: it.metrics.map(Into::into),
            },
            Err(_) if name.is_empty() => State::Unstarted,
            // It may still serve its clients, so it does not count as unreachable.
            Err(_) => State::NotQueried,
        };
        let member = own_health::listed(&membership, id, name, is_root);
        reports.push(Report { member, state });
    }
    let survey = own_health::survey(reports);
    let mut findings = own_health::findings(&survey, is_redacted);
    let mut members = Vec::new();
    for (report, error) in survey.reports.iter().zip(errors) {
        let mut entry = describe(&survey, report);
        if let Some(error) = error {
            let at = findings.partition_point(|it| it.severity >= Severity::Unknown);
            findings.insert(at, unknown(report, &error));
            entry["error"] = error.into();
        }
        members.push(entry);
    }
    let mut document = own_health::document(&survey, &findings);
    document["id"] = node.id().to_string().into();
    document["members"] = members.into();
    format!("{document}\n")
}

fn unknown(Report { member, .. }: &Report, error: &str) -> Finding {
    let cause = format!("{} was not checked, because {error}", member.label());
    let fix =
        "if it is down, restart it; otherwise run `quoratectl doctor`, which asks it directly";
    let mut finding = Finding::failure("member", cause, Advice::RestartOrReplace.with(fix));
    (finding.severity, finding.member) = (Severity::Unknown, Some(member.id.clone()));
    finding
}

fn describe(survey: &Survey, Report { member, state }: &Report) -> Value {
    let mut entry = json!({
        "id": member.id,
        "name": member.name,
        "isLearner": member.is_learner,
        "lag": survey.lag(member),
    });
    if let State::Running {
        status, metrics, ..
    } = state
    {
        let status = json!(status);
        for field in STATUS_FIELDS {
            entry[field] = status[field].clone();
        }
        for (field, series) in METRIC_FIELDS {
            let value = |line: &str| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok();
            let name = series.split('{').next().unwrap_or(series);
            let lines = metrics.as_ref().map_or("", |it| it.lines_of(name));
            let value: Option<u64> = lines.lines().find_map(value);
            entry[field] = value.into();
        }
    }
    entry
}

//! Health checks: etcd's `/health`, and Kubernetes-style `/livez` and `/readyz`.
//!
//! `/livez` fails only if a restart would help, so it passes without a quorum, with a full disk and
//! during bootstrap. `/readyz` reports whether clients should be sent to this member now.
//!
//! Throughout, `which` is the path after the probe's name: empty for all checks, or a slash and the
//! name of one, as in `/readyz/disk`.

use std::fmt::Write as _;
use std::time::Duration;

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_core::RequestError;
use quorate_core::replica::Impairment;
use quorate_core::store::{Consistency, Path, Query};
use quorate_runtime::internal::Diagnostics;
use quorate_runtime::{Node, View};

pub(crate) use quorate_client::is_probe;

use crate::http::query::{has_parameter, parameter};
use crate::http::reply::{self, Reply};
use crate::member::{Member, is_out_of_space};

const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// A member that takes longer than this to report its status is stuck, not just busy.
const STUCK_TIMEOUT: Duration = Duration::from_secs(10);

const STARTING: &str = "starting, or waiting for the other initial members";

/// etcd's `reason` in `/health`.
const NO_LEADER: &str = "RAFT NO LEADER";

/// etcd's names for the checks, and the checks that they stand for.
const ALIASES: [(&str, &str); 5] = [
    ("serializable_read", "member"),
    ("linearizable_read", "leader"),
    ("linearizable_read", "read"),
    ("data_corruption", "log"),
    ("data_corruption", "state"),
];

struct Check {
    name: &'static str,
    failure: Option<String>,
}

impl Check {
    fn new(name: &'static str, failure: Option<impl Into<String>>) -> Self {
        let failure = failure.map(Into::into);
        Self { name, failure }
    }
}

pub(crate) fn is_liveness(target: &str) -> bool {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    match path.strip_prefix("/livez") {
        Some(which) => which.is_empty() || which.starts_with('/'),
        None => path == "/health" && is_serializable(query),
    }
}

/// `GET /health`, with etcd's parameters `serializable` and `exclude`.
pub(crate) async fn serve_health(member: &Member, method: &Method, query: &str) -> Reply {
    if *method != Method::GET {
        return reply::not_allowed("GET");
    }
    let reply = check_health(&member.node, query).await;
    member.counts.health(reply.status().is_success());
    reply
}

/// Whether no alarm is listed and a read succeeds in time. As in etcd, the JSON is labeled as text.
async fn check_health(node: &Node, query: &str) -> Reply {
    if !has_parameter(Some(query), "exclude", "NOSPACE") && is_out_of_space(node) {
        return unhealthy("ALARM NOSPACE");
    }
    // `serializable=true` is used as a liveness probe, whose failure restarts the member. That
    // would not repair corruption, so it disregards this alarm.
    if !is_serializable(query)
        && !has_parameter(Some(query), "exclude", "CORRUPT")
        && corruption(node).is_some()
    {
        return unhealthy("ALARM CORRUPT");
    }
    let failure = if is_serializable(query) {
        is_stuck(node).await.then(|| "not responding".to_owned())
    } else {
        read(node).await.err()
    };
    let lacks_leader = node.leader_changes().borrow().is_none();
    let is_lost = node.impairment() == Some(Impairment::DirectoryLost);
    match failure {
        None => healthy(),
        Some(_) if !is_serializable(query) && lacks_leader && !is_lost => unhealthy(NO_LEADER),
        Some(cause) => unhealthy(&format!("RANGE ERROR:{cause}")),
    }
}

/// Why this member's state cannot be trusted, according to the state hashes that members compare.
/// If the hashes differ and no majority shows who is right, the alarm is *unattributed* and counts
/// here too. A member that agrees with the majority stays healthy.
fn corruption(node: &Node) -> Option<&'static str> {
    let alarm = node.corruption();
    if alarm.corrupt.contains(&node.id()) {
        Some("alarm CORRUPT: differs from the majority's")
    } else {
        alarm
            .is_unattributed
            .then_some("alarm CORRUPT: differs from a peer's")
    }
}

/// `GET /livez`: whether the member's event loop responds.
pub(crate) async fn serve_livez(member: &Member, head: &Parts, which: &[u8]) -> Reply {
    let failure = is_stuck(&member.node).await.then_some("not responding");
    report("livez", head, which, &[Check::new("member", failure)])
}

/// Whether the member's event loop fails to respond in time. An error is not a timeout: a member
/// that has stopped or failed ends its process by itself, and needs no restart from outside.
async fn is_stuck(node: &Node) -> bool {
    tokio::time::timeout(STUCK_TIMEOUT, node.view())
        .await
        .is_err()
}

/// `GET /readyz`: whether this member can serve clients, and if not, why.
pub(crate) async fn serve_readyz(member: &Member, head: &Parts, which: &[u8]) -> Reply {
    let withheld = member.auth_requirement.refusal(&member.node);
    check_ready(&member.node, head, which, withheld).await
}

/// `withheld` is the reason why clients cannot read, although the member itself may.
async fn check_ready(node: &Node, head: &Parts, which: &[u8], withheld: Option<String>) -> Reply {
    let Ok(Ok(view)) = tokio::time::timeout(CHECK_TIMEOUT, node.view()).await else {
        return not_ready(head, which, "shutting down or not responding");
    };
    let status = &view.status;
    if which == b"/non_learner" {
        // Learners serve every request, so this check is not part of the whole probe.
        let is_learner = node.membership().is_learner(status.id);
        let check = Check::new("non_learner", is_learner.then_some("not a voter"));
        return report("readyz", head, which, &[check]);
    }
    let is_quorum_full = node.progress().is_ok_and(|it| it.is_quorum_full);
    // Skip the read unless its check is wanted. Without a quorum it takes a full second, which is
    // the default timeout of a Kubernetes probe.
    let unreadable = if !is_selected("read", which) || is_excluded("read", head) {
        None
    } else if withheld.is_some() {
        withheld
    } else {
        read(node).await.err()
    };
    let checks = readiness(node, &view, is_quorum_full, unreadable);
    report("readyz", head, which, &checks)
}

fn readiness(
    node: &Node,
    view: &View,
    is_quorum_full: bool,
    unreadable: Option<String>,
) -> [Check; 6] {
    let no_leader = view.status.leader.is_none().then_some("no leader");
    let repair = view.status.repairing.map(|through| {
        format!(
            "corrupted or outdated; cannot vote until the leader has repaired it through index \
             {through}"
        )
    });
    let corrupt = node
        .file_corruption()
        .or(corruption(node).map(str::to_owned));
    let full = if view.is_full {
        Some("full; writes are refused")
    } else if is_quorum_full {
        Some("too many other members' disks are full; writes are refused, reads still work")
    } else {
        None
    };
    [
        Check::new("member", None::<&str>),
        Check::new("leader", no_leader),
        Check::new("read", unreadable),
        Check::new("log", repair),
        Check::new("state", corrupt),
        Check::new("disk", full),
    ]
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ReadCheck {
    Run,
    /// For a scrape of the metrics, which must not wait for other members.
    Skip,
}

impl ReadCheck {
    pub(super) async fn failure(self, node: &Node) -> Option<String> {
        let has_leader = node.leader_changes().borrow().is_some();
        match self {
            Self::Run if has_leader => read(node).await.err(),
            Self::Run => Some("no leader".to_owned()),
            Self::Skip => (node.impairment())
                .filter(|it| *it == Impairment::Lagging)
                .map(stepped_aside),
        }
    }
}

pub(super) fn failed_checks(
    node: &Node,
    view: &View,
    diagnostics: &Diagnostics,
    unreadable: Option<String>,
) -> Option<String> {
    let checks = readiness(node, view, diagnostics.is_quorum_full, unreadable);
    let describe = |check: Check| Some(format!("{} failed: {}", check.name, check.failure?));
    let failed: Vec<_> = checks.into_iter().filter_map(describe).collect();
    (!failed.is_empty()).then(|| failed.join("; "))
}

fn not_ready(head: &Parts, which: &[u8], reason: &str) -> Reply {
    let names = [
        "member",
        "leader",
        "read",
        "log",
        "state",
        "disk",
        "non_learner",
    ];
    let name = names.into_iter().find(|name| is_selected(name, which));
    let checks = Vec::from_iter(name.map(|name| Check::new(name, Some(reason))));
    report("readyz", head, which, &checks)
}

/// Like [`early`], but examines the member if it has loaded its state.
pub(crate) async fn while_starting(node: Option<&Node>, head: &Parts) -> Option<Reply> {
    match (node, head.uri.path().strip_prefix("/readyz")) {
        (Some(node), Some(which)) if which.is_empty() || which.starts_with('/') => {
            Some(check_ready(node, head, which.as_bytes(), Some(STARTING.to_owned())).await)
        }
        _ => early(head),
    }
}

/// Responds to a probe that arrives during startup; `None` for other requests. Liveness passes,
/// because bootstrap may wait indefinitely for other members and a restart would not help.
#[must_use]
pub(crate) fn early(head: &Parts) -> Option<Reply> {
    let path = head.uri.path();
    if path == "/health" {
        // The serializable form is a liveness probe.
        let is_alive = is_serializable(head.uri.query().unwrap_or_default());
        return Some(if is_alive {
            healthy()
        } else {
            unhealthy(NO_LEADER)
        });
    }
    let (probe, which) = match path.get(1..)?.split_once('/') {
        Some((probe, _)) => (probe, &path.as_bytes()[1 + probe.len()..]),
        None => (&path[1..], &[][..]),
    };
    match probe {
        "livez" => Some(report(
            probe,
            head,
            which,
            &[Check::new("member", None::<&str>)],
        )),
        "readyz" => Some(not_ready(head, which, STARTING)),
        _ => None,
    }
}

async fn read(node: &Node) -> Result<(), String> {
    let query = Query {
        path: Path::root().child(b"_health"),
        recursive: false,
        consistency: Consistency::Linearizable,
    };
    let result = tokio::time::timeout(CHECK_TIMEOUT, node.read(query)).await;
    match (result, node.impairment()) {
        // "Key not found" is also a linearizable result.
        (Ok(Ok(_) | Err(RequestError::Store { .. })), _) => Ok(()),
        (Ok(Err(_)), Some(cause)) | (Err(_), Some(cause @ Impairment::Lagging)) => {
            Err(stepped_aside(cause))
        }
        (Ok(Err(error)), None) => Err(error.to_string()),
        (Err(_), _) => Err(format!("timed out after {CHECK_TIMEOUT:?}")),
    }
}

fn stepped_aside(cause: Impairment) -> String {
    format!("this member has stepped aside because {cause}")
}

fn is_serializable(query: &str) -> bool {
    has_parameter(Some(query), "serializable", "true")
}

fn names(check: &str) -> impl Iterator<Item = &str> {
    let aliases = ALIASES.into_iter().filter(move |(_, own)| *own == check);
    aliases.map(|(alias, _)| -> &str { alias }).chain([check])
}

fn is_selected(check: &str, which: &[u8]) -> bool {
    let single_check = which.strip_prefix(b"/").filter(|name| !name.is_empty());
    single_check.is_none_or(|wanted| names(check).any(|name| name.as_bytes() == wanted))
}

fn is_excluded(check: &str, head: &Parts) -> bool {
    let query = head.uri.query().unwrap_or_default();
    names(check).any(|name| has_parameter(Some(query), "exclude", name))
}

fn healthy() -> Reply {
    reply::full(
        StatusCode::OK,
        reply::TEXT,
        r#"{"health":"true","reason":""}"#,
    )
}

fn unhealthy(reason: &str) -> Reply {
    let reason = serde_json::Value::from(reason);
    let document = format!("{{\"health\":\"false\",\"reason\":{reason}}}\n");
    reply::full(StatusCode::SERVICE_UNAVAILABLE, reply::TEXT, document)
}

/// Formats a probe's response: `ok` if all checks pass, or a line per check if one fails or the
/// query has `verbose`. Checks that the query names in `exclude` cannot fail the probe.
fn report(probe: &str, head: &Parts, which: &[u8], checks: &[Check]) -> Reply {
    if !matches!(head.method, Method::GET | Method::HEAD) {
        return reply::not_allowed("GET,HEAD");
    }
    let is_requested = |check: &&Check| is_selected(check.name, which);
    let checks: Vec<_> = checks.iter().filter(is_requested).collect();
    if checks.is_empty() {
        return reply::not_found();
    }
    let query = head.uri.query().unwrap_or_default();

    let mut text = String::new();
    let mut passed = true;
    for check in checks {
        let name = check.name;
        let _ = match &check.failure {
            _ if is_excluded(name, head) => writeln!(text, "[+]{name} excluded: ok"),
            None => writeln!(text, "[+]{name} ok"),
            Some(why) => {
                passed = false;
                writeln!(text, "[-]{name} failed: {why}")
            }
        };
    }
    let (status, outcome) = if passed {
        (StatusCode::OK, "passed")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "failed")
    };
    if passed && parameter(Some(query), "verbose").is_none() {
        return reply::full(status, reply::TEXT, "ok");
    }
    let _ = writeln!(text, "{probe} check {outcome}");
    reply::full(status, reply::TEXT, text)
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;
    use crate::http::body::Body;

    fn head(uri: &str) -> Parts {
        let request = Request::get(uri).body(()).expect("a request");
        request.into_parts().0
    }

    #[track_caller]
    fn check(reply: &Reply, status: u16, expected: &str) {
        let Body::Full(text) = reply.body() else {
            panic!("no text: {reply:?}");
        };
        assert_eq!(&**text, expected.as_bytes());
        assert_eq!(reply.status(), status);
    }

    #[test]
    fn checks_are_listed_one_per_line() {
        let report_full_disk = |uri, which: &str| {
            let checks = [
                Check::new("leader", None::<&str>),
                Check::new("disk", Some("full")),
            ];
            report("readyz", &head(uri), which.as_bytes(), &checks)
        };
        let all = "[+]leader ok\n[-]disk failed: full\nreadyz check failed\n";
        check(&report_full_disk("/readyz", ""), 503, all);
        check(
            &report_full_disk("/readyz?exclude=leader&exclude=disk", ""),
            200,
            "ok",
        );
        check(
            &report_full_disk("/readyz?verbose&exclude=disk", "/"),
            200,
            "[+]leader ok\n[+]disk excluded: ok\nreadyz check passed\n",
        );
        check(&report_full_disk("/readyz/leader", "/leader"), 200, "ok");
        let disk = "[-]disk failed: full\nreadyz check failed\n";
        check(&report_full_disk("/readyz/disk", "/disk"), 503, disk);
        assert_eq!(report_full_disk("/readyz/else", "/else").status(), 404);
    }

    #[test]
    fn a_bootstrapping_member_is_live_but_not_ready() {
        let early = |uri| early(&head(uri));
        check(&early("/livez").expect("a probe"), 200, "ok");
        check(&early("/livez/member?verbose").expect("a probe"), 200, {
            "[+]member ok\nlivez check passed\n"
        });
        assert_eq!(early("/readyz").expect("a probe").status(), 503);
        assert_eq!(early("/health").expect("a probe").status(), 503);
        for other in ["/v2/keys/livez", "/", "/metrics", "/livezz"] {
            assert!(early(other).is_none(), "{other}");
        }
    }
}

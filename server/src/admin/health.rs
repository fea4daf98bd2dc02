//! Health checks: etcd's `/health`, and Kubernetes-style `/livez` and `/readyz`.
//!
//! `/livez` fails only if a restart would help, so it passes without a quorum, with a full disk and
//! during bootstrap. `/readyz` reports whether clients should be sent to this member now.

use std::fmt::Write as _;
use std::time::Duration;

use http::request::Parts;
use http::{Method, StatusCode};
use quorate_core::RequestError;
use quorate_core::store::{Consistency, Path, Query};

use crate::http::reply::{self, Reply};
use crate::state::App;

/// How long a healthy member takes for a read.
const HEALTHY: Duration = Duration::from_secs(1);

/// A member that is busy says something within this time. One that does not is stuck.
const STUCK: Duration = Duration::from_secs(10);

/// One thing that was looked at, and what is wrong with it.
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

/// Whether a request for this path only asks how the member is.
#[must_use]
pub fn is_probe(path: &str) -> bool {
    let probes = ["/health", "/livez", "/readyz"];
    probes.iter().any(|probe| path.starts_with(probe))
}

/// `GET /health`: whether a linearizable read is answered in time. JSON that calls itself text, as
/// etcd's.
pub async fn health(app: &App, method: &Method) -> Reply {
    if *method != Method::GET {
        return reply::not_allowed("GET");
    }
    let is_well = read(app).await.is_ok();
    app.counts.health(is_well);
    if is_well {
        return reply::full(StatusCode::OK, reply::TEXT, r#"{"health":"true"}"#);
    }
    unhealthy()
}

/// `GET /livez`: whether the process does its work. `which` is what follows in the path: one check
/// alone, after a slash.
pub async fn live(app: &App, head: &Parts, which: &[u8]) -> Reply {
    // One that has stopped or died ends its process by itself.
    let is_stuck = tokio::time::timeout(STUCK, app.node.view()).await.is_err();
    let failure = is_stuck.then_some("not responding");
    report("livez", head, which, &[Check::new("member", failure)])
}

/// `GET /readyz`: whether clients are served, and if not, why.
pub async fn ready(app: &App, head: &Parts, which: &[u8]) -> Reply {
    let Ok(Ok(view)) = tokio::time::timeout(HEALTHY, app.node.view()).await else {
        let failure = Some("shutting down or not responding");
        return report("readyz", head, which, &[Check::new("member", failure)]);
    };
    let status = &view.status;
    let nobody = status.leader.is_none().then_some("no leader");
    let damage = status.repairing.map(|through| {
        format!("corrupted; cannot vote until the leader has repaired it through index {through}")
    });
    let diagnostics = tokio::time::timeout(HEALTHY, app.node.diagnostics()).await;
    let full = if view.is_full {
        Some("full; writes are refused")
    } else if matches!(diagnostics, Ok(Ok(found)) if found.is_quorum_full) {
        Some("too many other members' disks are full; writes are refused, reads still work")
    } else {
        None
    };
    let checks = [
        Check::new("member", None::<&str>),
        Check::new("leader", nobody),
        Check::new("read", read(app).await.err()),
        Check::new("log", damage),
        Check::new("disk", full),
    ];
    report("readyz", head, which, &checks)
}

/// The answer to a probe that comes before the member serves; `None` to everything else. It may
/// wait for the other founders for days, which no restart would change.
#[must_use]
pub fn early(head: &Parts) -> Option<Reply> {
    let path = head.uri.path();
    if path == "/health" {
        return Some(unhealthy());
    }
    let (probe, which) = match path.get(1..)?.split_once('/') {
        Some((probe, _)) => (probe, &path[1 + probe.len()..]),
        None => (&path[1..], ""),
    };
    let failure = match probe {
        "livez" => None,
        "readyz" => Some("starting, or waiting for the other initial members"),
        _ => return None,
    };
    let checks = [Check::new("member", failure)];
    Some(report(probe, head, which.as_bytes(), &checks))
}

/// Whether a linearizable read is answered in time, or why not.
async fn read(app: &App) -> Result<(), String> {
    let query = Query {
        path: Path::root().child(b"_health"),
        recursive: false,
        consistency: Consistency::Linearizable,
    };
    match tokio::time::timeout(HEALTHY, app.node.read(query)).await {
        // That nothing is there is an answer as good as any.
        Ok(Ok(_) | Err(RequestError::Store { .. })) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("timed out after {HEALTHY:?}")),
    }
}

fn unhealthy() -> Reply {
    let document = "{\"health\":\"false\"}\n";
    reply::full(StatusCode::SERVICE_UNAVAILABLE, reply::TEXT, document)
}

/// Says how it went: in a word where all is well, unless the query wants it `verbose`; otherwise a
/// line for each check. Those that the query wants to `exclude` do not count.
fn report(probe: &str, head: &Parts, which: &[u8], checks: &[Check]) -> Reply {
    if !matches!(head.method, Method::GET | Method::HEAD) {
        return reply::not_allowed("GET,HEAD");
    }
    let alone = which.strip_prefix(b"/").filter(|name| !name.is_empty());
    let is_meant = |check: &&Check| alone.is_none_or(|name| name == check.name.as_bytes());
    let checks: Vec<_> = checks.iter().filter(is_meant).collect();
    if checks.is_empty() {
        return reply::not_found();
    }
    let query = head.uri.query().unwrap_or_default();
    let parameters = || {
        query
            .split('&')
            .map(|p| p.split_once('=').unwrap_or((p, "")))
    };
    let is_excluded = |check: &Check| parameters().any(|p| p == ("exclude", check.name));

    let mut text = String::new();
    let mut passed = true;
    for check in checks {
        let name = check.name;
        let _ = match &check.failure {
            _ if is_excluded(check) => writeln!(text, "[+]{name} excluded: ok"),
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
    if passed && !parameters().any(|(name, _)| name == "verbose") {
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
    fn checks_are_told_one_a_line() {
        let ill = |uri, which: &str| {
            let checks = [
                Check::new("leader", None::<&str>),
                Check::new("disk", Some("full")),
            ];
            report("readyz", &head(uri), which.as_bytes(), &checks)
        };
        let all = "[+]leader ok\n[-]disk failed: full\nreadyz check failed\n";
        check(&ill("/readyz", ""), 503, all);
        check(&ill("/readyz?exclude=leader&exclude=disk", ""), 200, "ok");
        check(
            &ill("/readyz?verbose&exclude=disk", "/"),
            200,
            "[+]leader ok\n[+]disk excluded: ok\nreadyz check passed\n",
        );
        check(&ill("/readyz/leader", "/leader"), 200, "ok");
        let disk = "[-]disk failed: full\nreadyz check failed\n";
        check(&ill("/readyz/disk", "/disk"), 503, disk);
        assert_eq!(ill("/readyz/else", "/else").status(), 404);
    }

    #[test]
    fn who_waits_for_others_lives_and_is_not_ready() {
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

//! Reports what works now, but would fail at the next restart or for the next connection.

use quorate_runtime::internal::PeerErrorKind;

use super::finding::{Advice, Finding, Severity};
use super::survey::{Member, Survey};
use crate::status::{Obstacle, ObstacleKind};

const RUNBOOK: &str = "docs/troubleshooting.md#the-next-restart";

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    for report in &survey.reports {
        let (member, status) = (&report.member, report.status());
        let obstacles = status.into_iter().flat_map(|it| &it.obstacles);
        let found = obstacles
            .map(|it| obstacle(member.label(), it))
            .chain(redial(survey, member));
        findings.extend(found.map(|it| it.about(member)));
    }
    findings
}

fn obstacle(name: &str, Obstacle { kind, detail }: &Obstacle) -> Finding {
    let (severity, problem, fix) = match kind {
        ObstacleKind::Start => (
            Severity::Failure,
            "could not start again",
            "correct that before it restarts",
        ),
        ObstacleKind::Change => (
            Severity::Warning,
            "may not rejoin after a restart",
            "undo that change, unless you are about to move or upgrade it",
        ),
        ObstacleKind::Inodes => (
            Severity::Failure,
            "is running out of inodes",
            "delete other files on its volume, or enlarge it",
        ),
        ObstacleKind::ClientUrl => (
            Severity::Warning,
            "no longer passes a handshake at its client URL",
            "check --cert-file, DNS and the firewall; if the change is intended, restart it",
        ),
    };
    let fix = Advice::CorrectSettings.with(fix).see(RUNBOOK);
    Finding::problem(
        severity,
        "restart",
        format!("{name} {problem}: {detail}"),
        fix,
    )
}

fn redial(survey: &Survey, target: &Member) -> Option<Finding> {
    let mut links = survey.links_to(target);
    links.retain(|(_, link)| link.redial_error.is_some());
    let (_, link) = links.first()?;
    let sources = Vec::from_iter(links.iter().map(|(member, _)| member.label())).join(", ");
    let cause = format!(
        "{sources} could not connect to {} again: {}",
        target.label(),
        link.redial_error.as_ref()?
    );
    let is_refused = link.redial_error_kind.as_deref() == Some(PeerErrorKind::Refused.as_str());
    // The public status has no settings, and does not report certificates.
    let status = survey.running().find(|(it, _)| it.id == target.id);
    let lacks_certificates =
        status.is_some_and(|(_, it)| !it.settings.is_empty() && !it.has_peer_certificates);
    // A wrong certificate fails in both directions, whereas one working address is enough.
    let (severity, fix) = match (is_refused, lacks_certificates) {
        (true, true) => (
            Severity::Warning,
            "its peer URL is https, so restart it with the peer TLS flags",
        ),
        (true, false) => (
            Severity::Failure,
            "give all members peer certificates from a CA that they all trust",
        ),
        (false, _) => (
            Severity::Warning,
            "check its peer URL in `quoratectl member list`, DNS and the firewall",
        ),
    };
    let fix = Advice::CorrectSettings.with(fix).see(RUNBOOK);
    Some(Finding::problem(severity, "restart", cause, fix))
}

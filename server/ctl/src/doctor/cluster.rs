//! Checks that compare the members' views: reachability, leadership, consistency and access.

use std::collections::BTreeMap;

use quorate::admin::status::{MemberStatus, PeerLink};
use quorate_runtime::PeerErrorKind;

use super::finding::Finding;
use crate::client::Member;
use crate::error::tls_advice;
use crate::output::{counted, double_quoted};
use crate::survey::{LAG_MAX, Report, State, Survey};

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let mut findings: Vec<_> = survey
        .0
        .iter()
        .map(|report| member(survey, report))
        .collect();
    findings.extend(survey.0.iter().filter_map(|report| peers(survey, report)));
    findings.extend(state_hashes(survey));
    if let Some((_, newest)) = survey.running().max_by_key(|(_, status)| status.applied) {
        findings.extend([leader(survey), cluster_format(survey, newest)]);
    }
    // Guests can use any member that serves v2.
    let statuses = survey.running().map(|(_, status)| status);
    findings.extend(
        statuses
            .max_by_key(|status| (!status.v2_disabled, status.applied))
            .map(guest_access),
    );
    findings
}

fn member(survey: &Survey, report: &Report) -> Finding {
    let (name, id) = (report.member.label(), &report.member.id);
    match &report.state {
        State::Unreachable { error } => unreachable_member(survey, &report.member, error),
        State::Unstarted => Finding::warning(
            "member",
            format!("{name} was added but has not joined"),
            format!(
                "start it with --initial-cluster-state existing and allow UDP on the peer ports, \
                 or run `quoratectl member remove {id}`"
            ),
        ),
        State::Unsupported => Finding::warning(
            "member",
            format!("{name} was not checked, because it does not serve /admin/status"),
            "upgrade it to this version of quorate",
        ),
        State::Running { status, .. } if status.repairing => Finding::warning(
            "member",
            format!("{name} found corruption in its log and cannot vote"),
            "keep the other members running until the leader has repaired it, and check its disk",
        ),
        State::Running { status, not_ready } => match (survey.lag(&report.member), not_ready) {
            (Some(lag), _) if lag > LAG_MAX => Finding::warning(
                "member",
                format!("{name} is {lag} log entries behind the leader"),
                "if the lag does not shrink, check its disk and its bandwidth to the leader",
            ),
            // A full disk has its own finding.
            (_, Some(checks)) if !status.disk_full => Finding::failure(
                "member",
                format!("{name} is not ready: {checks}"),
                "if it has just started, let it catch up; otherwise see the other findings and \
                 its log",
            ),
            _ => Finding::ok("member", format!("{name} is running")),
        },
    }
}

fn unreachable_member(survey: &Survey, member: &Member, error: &str) -> Finding {
    let (name, id) = (member.label(), &member.id);
    let cause = format!("{name} does not respond to clients ({error})");
    let restart = if survey.has_majority() {
        format!("restart it; if its data is lost, run `quoratectl member replace {id}`")
    } else {
        "restart it; if a majority cannot come back with its data, see \
         docs/incidents.md#a-lost-majority"
            .to_owned()
    };
    if let Some(fix) = tls_fix(error) {
        Finding::failure("member", cause, fix)
    } else if survey
        .links_to(member)
        .iter()
        .any(|(_, link)| link.connected)
    {
        // Peers take a few seconds to notice a crash.
        let fix = format!(
            "if it is running, check its --advertise-client-urls and the firewall; otherwise \
             {restart}"
        );
        Finding::failure(
            "member",
            format!("{cause}; it just went down, or only its peers can reach it"),
            fix,
        )
    } else {
        Finding::failure(
            "member",
            format!("{name} is down: neither clients nor peers reach it ({error})"),
            restart,
        )
    }
}

/// The fix for a connection error, if it is about certificates.
pub(super) fn tls_fix(error: &str) -> Option<&'static str> {
    if let Some(advice) = tls_advice(error) {
        return Some(advice);
    }
    let error = error.to_ascii_lowercase();
    error
        .contains("certificate")
        .then_some(if error.contains("expired") {
            "replace the expired certificate; members reload their files without a restart"
        } else {
            "check --ca-file, --cert-file and --key-file, and the names in the member's certificate"
        })
}

/// Whether the other members have a QUIC connection to this one.
fn peers(survey: &Survey, report: &Report) -> Option<Finding> {
    let name = report.member.label();
    let mut links = survey.links_to(&report.member);
    if links.is_empty() || matches!(report.state, State::Unreachable { .. }) {
        return None;
    }
    links.retain(|(_, link)| !link.connected);
    if links.is_empty() {
        return Some(Finding::ok(
            "peers",
            format!("{name} is connected over UDP"),
        ));
    }
    let sources: Vec<_> = links.iter().map(|(member, _)| member.label()).collect();
    let cause = format!("{} cannot reach {name}", sources.join(", "));
    let urls = report.member.peer_urls.join(", ");
    let with_kind = |kind: PeerErrorKind| -> Option<&PeerLink> {
        let mut links = links.iter().map(|&(_, link)| link);
        links.find(|link| link.error_kind.as_deref() == Some(kind.as_str()))
    };
    for (kind, fix) in [
        (
            PeerErrorKind::Dns,
            "correct the DNS record, or the URL with `quoratectl member update`",
        ),
        (
            PeerErrorKind::MtuTooSmall,
            "raise the path MTU to at least 1280 bytes",
        ),
        (
            PeerErrorKind::Refused,
            "compare the peer TLS flags and the logs of both members",
        ),
    ] {
        if let Some(error) = with_kind(kind).and_then(|link| link.error.as_ref()) {
            return Some(Finding::failure("peers", format!("{cause}: {error}"), fix));
        }
    }
    let evidence = match with_kind(PeerErrorKind::UdpBlocked) {
        Some(_) => "UDP is blocked, although its TCP port is open",
        None => "UDP packets get no response",
    };
    let fix = format!(
        "allow UDP to {urls} in firewalls, security groups and container port mappings, and check \
         its --listen-peer-urls"
    );
    Some(Finding::failure(
        "peers",
        format!("{cause}: {evidence}"),
        fix,
    ))
}

fn leader(survey: &Survey) -> Finding {
    match survey.leader() {
        Some(leader) => Finding::ok("leader", format!("{} is the leader", leader.member.label())),
        None => Finding::failure(
            "leader",
            "there is no leader, so writes and linearizable reads fail",
            "get a majority of the voters running and connected. Only if that majority is lost \
             for good, restart one survivor with --force-new-cluster",
        ),
    }
}

fn cluster_format(survey: &Survey, newest: &MemberStatus) -> Finding {
    let active = newest.format;
    match survey.running().map(|(_, status)| status.format_max).max() {
        Some(offered) if offered > active => Finding::warning(
            "format",
            format!("cluster format {active} is active, although some members offer {offered}"),
            "upgrade or remove the remaining members, and unset --cluster-format",
        ),
        _ => Finding::ok("format", format!("cluster format {active} is active")),
    }
}

fn guest_access(status: &MemberStatus) -> Finding {
    if !status.auth_enabled {
        return Finding::warning(
            "access",
            "authentication is off: every client that can connect may change keys and members",
            "run `quoratectl user add root` and `quoratectl --api v3 auth enable`",
        );
    }
    let (mut grants, mut commands) = (Vec::new(), Vec::new());
    for (access, paths) in [("read", &status.guest_read), ("write", &status.guest_write)] {
        for path in paths {
            grants.push(format!("{access} {path}"));
            commands.push(format!(
                "quoratectl role revoke guest --{access} --path {}",
                double_quoted(path)
            ));
        }
    }
    if status.guest_ranges > 0 {
        grants.push(format!("use {}", counted(status.guest_ranges, "v3 range")));
        commands.push("quoratectl --api v3 auth enable".to_owned());
    }
    if grants.is_empty() {
        return Finding::ok("access", "authentication is on, and guests have no access");
    }
    let cause = format!(
        "guests without credentials may {}, including keys written through v3",
        grants.join(", ")
    );
    Finding::warning("access", cause, commands.join("; "))
}

/// Members must have equal state hashes at equal applied indexes.
fn state_hashes(survey: &Survey) -> Option<Finding> {
    let running = survey.running().count();
    if running < 2 {
        return None;
    }
    let mut by_index = BTreeMap::<u64, BTreeMap<&str, Vec<&str>>>::new();
    for (member, status) in survey.running() {
        for (index, hash) in &status.state_hashes {
            by_index
                .entry(*index)
                .or_default()
                .entry(hash)
                .or_default()
                .push(member.label());
        }
    }
    if let Some((index, hashes)) = by_index.iter().rfind(|(_, hashes)| hashes.len() > 1) {
        let groups = hashes
            .iter()
            .map(|(hash, names)| format!("{hash} on {}", names.join(", ")));
        return Some(Finding::failure(
            "state",
            format!(
                "state hashes differ at index {index}: {}",
                groups.collect::<Vec<_>>().join("; ")
            ),
            "stop the member that disagrees with the majority, keep its data directory for a bug \
             report, and run `quoratectl member replace`",
        ));
    }
    let common = by_index
        .iter()
        .rfind(|(_, hashes)| hashes.values().any(|names| names.len() == running));
    Some(match common {
        Some((index, _)) => Finding::ok(
            "state",
            format!("{running} members have equal hashes at index {index}"),
        ),
        None => Finding::warning(
            "state",
            "the members have no recent index in common, so not all hashes were compared",
            "run doctor again when all members have caught up",
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    fn compare(members: [&[(u64, &str)]; 2]) -> Finding {
        let reports = members.iter().zip(["a", "b"]).map(|(hashes, name)| {
            let mut status = Box::<MemberStatus>::default();
            status.state_hashes = hashes
                .iter()
                .map(|&(index, hash)| (index, hash.into()))
                .collect();
            let member = Member {
                name: name.into(),
                ..Member::default()
            };
            Report {
                member,
                state: State::Running {
                    status,
                    not_ready: None,
                },
            }
        });
        state_hashes(&Survey(reports.collect())).expect("two members")
    }

    #[test]
    fn hashes_are_compared_only_at_equal_indexes() {
        assert_eq!(
            compare([&[(1, "x"), (2, "y")], &[(1, "x")]]).severity,
            Severity::Ok
        );
        assert_eq!(
            compare([&[(2, "y")], &[(1, "x")]]).severity,
            Severity::Warning
        );
        let diverged = compare([&[(1, "x"), (2, "y")], &[(1, "x"), (2, "z")]]);
        assert_eq!(diverged.severity, Severity::Failure);
        assert_eq!(
            diverged.message,
            "state hashes differ at index 2: y on a; z on b"
        );
    }
}

//! Checks that compare the members' views: reachability, leadership and consistency.

use std::collections::BTreeMap;

use quorate_core::membership::UPGRADE_ADVICE;
use quorate_runtime::internal::PeerErrorKind;

use super::finding::{Advice, Finding, Fix, Note};
use super::survey::{Member, Report, State, Survey};
use crate::status::{MemberStatus, PeerLink};

/// A member that lacks more log entries than this has not caught up.
const LAG_MAX: u64 = 5_000;

/// Nor has one that has lacked any for longer than this. An alert has the same limit.
const LAG_SECONDS_MAX: f64 = 30.0;

const CATCH_UP: &str = "if the lag does not shrink, check its disk and its bandwidth to the leader";

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let mut findings = identity(survey);
    findings.extend(old_cluster(survey));
    for report in survey.reports.iter().filter(|it| !survey.is_removed(it)) {
        let found = member(survey, report)
            .into_iter()
            .chain(peers(survey, report));
        findings.extend(found.map(|finding| finding.about(&report.member)));
    }
    findings.extend(corruption_alarm(survey).or_else(|| state_hashes(survey)));
    if let Some((_, newest)) = survey.running().max_by_key(|(_, status)| status.applied) {
        // Several clusters have no common leader.
        findings.extend((survey.clusters.len() <= 1).then(|| leader(survey)));
        // Report the cluster format only if there is a leader. Without one, a restarted member has
        // not applied its log again, and may show the format of an old checkpoint.
        findings.extend(survey.leader().map(|_| cluster_format(survey, newest)));
    }
    findings
}

pub(super) fn notes(survey: &Survey) -> impl Iterator<Item = Note> {
    let removed = survey.reports.iter().filter(|it| survey.is_removed(it));
    removed.map(|Report { member, .. }| {
        let (name, id) = (member.label(), &member.id);
        let voters = survey.newest_log().map(|it| it.last_voters.join(", "));
        let message = format!(
            "the member list is out of date: {name} with the ID {id} was removed or replaced, and \
             the voters are {}",
            voters.unwrap_or_default()
        );
        Note::new("member", message)
    })
}

fn identity(survey: &Survey) -> Vec<Finding> {
    // Endpoints that do not respond are reported only if the cluster has a majority. Without one,
    // they probably belong to the lost members, and the member list may be too old to show that.
    let silent = survey.silent_endpoints.iter();
    let silent = silent.filter(|_| survey.has_majority()).map(|url| {
        let cause = format!("{url} does not respond, and could belong to another cluster");
        let fix = "remove it from --endpoints and from the clients, unless a member will use it";
        Finding::unknown("cluster", cause, Advice::CorrectEndpoints.with(fix))
    });
    let mut findings: Vec<_> = silent.collect();
    if survey.clusters.len() > 1 {
        let clusters = survey.clusters.iter();
        let clusters = clusters.map(|(id, urls)| {
            let note = survey.replaced_clusters.get(id);
            let note = note.map_or("", |_| " (the old one, replaced by a forced recovery)");
            format!("{id}{note} at {}", urls.join(", "))
        });
        let cause = format!(
            "the endpoints serve {} clusters, which do not share their writes: {}",
            survey.clusters.len(),
            clusters.collect::<Vec<_>>().join("; ")
        );
        findings.push(Finding::failure("cluster", cause, stop_one_cluster()).unhealthy());
    } else if let Some(id) = survey
        .cluster_id()
        .filter(|_| survey.silent_endpoints.is_empty())
    {
        let message = format!("the endpoints that respond all serve cluster {id}");
        findings.push(Finding::ok("cluster", message));
    }
    findings
}

/// There is no finding for the opposite, because silence does not show that it has stopped.
fn old_cluster(survey: &Survey) -> Option<Finding> {
    let (member, status) = survey.running().find(|(_, it)| it.old_cluster_runs)?;
    let (name, (id, _)) = (member.label(), status.forced_from.as_ref()?);
    let cause =
        format!("the old cluster still runs, or did so seconds ago: {id} has dialed {name}");
    let fix = Advice::StopOneCluster.with(
        "unless this is a rehearsal on a copy, check that the old members have stopped. They do so \
         by themselves when they reach the member that was forced at its old peer URL",
    ).see("docs/standby.md#an-emergency");
    Some(Finding::failure("cluster", cause, fix))
}

fn upgrade_from_older() -> Fix {
    let fix = format!("for a quorate before 0.6.0: {UPGRADE_ADVICE}");
    (Advice::Upgrade.with(fix)).see("docs/upgrade.md#from-a-release-before-060")
}

fn stop_one_cluster() -> Fix {
    Advice::StopOneCluster.with(
        "after a recovery, keep the cluster of the members that were forced or restored. Save a \
         snapshot of the other, which may have writes of its own, and stop its members. Otherwise \
         correct --endpoints",
    )
}

fn member(survey: &Survey, report: &Report) -> Option<Finding> {
    let (name, id) = (report.member.label(), &report.member.id);
    let link = survey.link_from_leader(&report.member);
    let lag = link.and_then(|it| it.lag);
    let is_unreadable = |it: &&Report| it.status().is_some_and(|it| it.snapshot_unreadable);
    let is_stuck = report.status().is_some() && !report.has_read();
    let lagging = match (lag, survey.leader().filter(is_unreadable)) {
        (Some(lag @ 1..), Some(leader)) if lag > LAG_MAX || is_stuck => {
            let leader = leader.member.label();
            let cause = format!("{name} waits for a snapshot that {leader} cannot read");
            let fix = format!("see the finding about {leader}");
            Some(Finding::warning("member", cause, Advice::Wait.with(fix)))
        }
        _ => link.and_then(|link| behind(name, link)),
    };
    let mut problem = match &report.state {
        State::Unreachable { error, tls_fix } => {
            unreachable_member(survey, &report.member, error, *tls_fix)
        }
        // A member that has restarted without a quorum may not have applied its peers' URLs.
        State::Unstarted if !survey.has_majority() => {
            unreachable_member(survey, &report.member, "its client URL is not known", None)
        }
        // It publishes its client URLs only once it has the data.
        State::Unstarted if link.is_some_and(|it| it.connected) => lagging.unwrap_or_else(|| {
            let cause = format!("{name} has joined, and is catching up");
            Finding::warning("member", cause, Advice::Wait.with(CATCH_UP))
        }),
        State::Unstarted => Finding::warning(
            "member",
            format!("{name} was added but has not joined"),
            Advice::StartOrRemove.with(format!(
                "start it with --initial-cluster-state existing and allow UDP on the peer ports, \
                 or run `quoratectl member remove {id}`"
            )),
        ),
        State::Unsupported if survey.is_etcd => Finding::unknown(
            "member",
            format!("{name} was not checked, because it runs etcd"),
            Advice::CorrectEndpoints.with(
                "run `quoratectl endpoint health --cluster`, or point --endpoints at quorate",
            ),
        ),
        State::Unsupported => Finding::unknown(
            "member",
            format!("{name} was not checked, because it does not serve /admin/status in full"),
            upgrade_from_older(),
        ),
        State::NotQueried => lagging?,
        State::Running { status, .. } if status.directory_lost => Finding::failure(
            "member",
            format!("the data directory or the log of {name} was deleted or replaced"),
            Advice::RestartOrReplace.with(if survey.has_majority() {
                format!("if it was moved, put it back; else run `quoratectl member replace {id}`")
            } else {
                "if it was moved, put it back; else its data may be only in its memory, so do not \
                 stop it before `quoratectl snapshot save --allow-stale` against it has succeeded; \
                 then restore that snapshot"
                    .to_owned()
            }),
        ),
        State::Running { status, .. } if status.snapshot_unreadable => Finding::failure(
            "member",
            format!("{name} cannot read its own snapshot, which another member needs"),
            Advice::RestartOrReplace.with(
                "check its disk and its log, and start all other voters so that one can take \
                 over. If this persists, and the cluster accepts writes, stop it, and run \
                 `quoratectl member replace NAME`. Otherwise, and only if the other voters are \
                 lost for good, stop all members and start it with --force-new-cluster",
            ),
        ),
        State::Running { status, .. } if status.repairing => Finding::warning(
            "member",
            format!("{name} found corruption in its log and cannot vote"),
            Advice::Wait.with(
                "keep the other members running until the leader has repaired it, and check its \
                 disk",
            ),
        ),
        State::Running {
            status, not_ready, ..
        } => match lagging.or_else(|| unready_member(survey, name, status, not_ready.as_deref())) {
            Some(problem) => blame_disk(problem, status),
            None => return Some(Finding::ok("member", format!("{name} is running"))),
        },
    };
    let lag_seconds = lag.and(link).and_then(|it| it.lag_seconds);
    if let Some(seconds) = lag_seconds.filter(|&it| it >= 1.0) {
        problem.message += &format!("; it lacks the writes of the last {seconds:.0} s");
    }
    Some(problem.unhealthy())
}

fn behind(name: &str, link: &PeerLink) -> Option<Finding> {
    let seconds = link.lag_seconds.unwrap_or(0.0);
    let Some(entries) = link.lag else {
        let cause = format!("{name} has not responded to the leader for {seconds:.0} s");
        let fix = Advice::RestartOrReplace.with("restart it if it is down");
        return (seconds > LAG_SECONDS_MAX).then(|| Finding::warning("member", cause, fix));
    };
    let is_receiving = link.needs_snapshot && link.connected;
    if entries <= LAG_MAX && seconds <= LAG_SECONDS_MAX && !is_receiving && !link.slows_writes {
        return None;
    }
    let mut cause = format!("{name} is {entries} log entries behind the leader");
    if is_receiving {
        cause += "; it is receiving a snapshot";
    }
    if link.slows_writes {
        cause += "; all writes are slowed down until it has caught up";
    }
    Some(Finding::warning(
        "member",
        cause,
        Advice::Wait.with(CATCH_UP),
    ))
}

/// A member that waits for its disk does not catch up by itself.
fn blame_disk(mut problem: Finding, status: &MemberStatus) -> Finding {
    if let Some(seconds) = status.disk_wait_seconds() {
        problem.message += &format!("; it has waited {seconds:.0} s for its disk");
        let fix = Advice::ChangeDisk
            .with("check that disk, and the kernel's log")
            .see("docs/incidents.md#a-hung-disk");
        problem.fix = Some(fix);
    }
    problem
}

fn unready_member(
    survey: &Survey,
    name: &str,
    status: &MemberStatus,
    failed_checks: Option<&str>,
) -> Option<Finding> {
    // A full disk and a cluster without a leader have their own findings.
    if status.disk_full || survey.leader().is_none() {
        return None;
    }
    let cause = failed_checks.or(status.leader.is_none().then_some("it has no leader"))?;
    let fix = "if it has just started, let it catch up; otherwise see the other findings and its \
               log";
    let cause = format!("{name} is not ready: {cause}");
    Some(Finding::failure("member", cause, Advice::Wait.with(fix)))
}

fn unreachable_member(
    survey: &Survey,
    member: &Member,
    error: &str,
    tls_fix: Option<&str>,
) -> Finding {
    let (name, id) = (member.label(), &member.id);
    let cause = format!("{name} does not respond to clients ({error})");
    if let Some(fix) = tls_fix {
        return Finding::failure("member", cause, Fix::for_tls(fix));
    }
    // With several clusters, do not advise a restart: the member may belong to the obsolete one.
    if survey.clusters.len() > 1 {
        let cause = survey.cluster_at(member).map_or(cause, |id| {
            format!("the client URL of {name} now belongs to a member of cluster {id}")
        });
        return Finding::failure("member", cause, stop_one_cluster());
    }
    let (advice, restart) = if survey.has_majority() {
        let fix = format!("restart it; if its data is lost, run `quoratectl member replace {id}`");
        (Advice::RestartOrReplace, fix)
    } else {
        let mut fix = "restart it on its data directory, never on an empty one".to_owned();
        if survey.newest_log().is_some_and(|it| it.repairing) {
            fix += ". But if it was removed or replaced, start the current members instead: this \
                    list is from a corrupt log, which may have lost that change";
        }
        (Advice::RestartMajority, fix)
    };
    let links = survey.links_to(member);
    if links.iter().any(|(_, link)| link.connected) {
        // A peer still has a connection to it. That proves little, because peers take a few seconds
        // to notice a crash, so the advice covers both cases.
        let urls = match survey.running().any(|(_, it)| it.move_role.is_some()) {
            true => "--endpoints",
            false => "its --advertise-client-urls",
        };
        let fix =
            format!("if it is down, {restart}. If it is running, check {urls} and the firewall");
        let cause = format!("{cause}; it just went down, or only its peers can reach it");
        Finding::failure("member", cause, advice.with(fix))
    } else {
        let cause = format!("{name} is down: neither clients nor peers reach it ({error})");
        Finding::failure("member", cause, advice.with(restart))
    }
}

fn peers(survey: &Survey, report: &Report) -> Option<Finding> {
    let name = report.member.label();
    let mut links = survey.links_to(&report.member);
    let is_reported_down = matches!(report.state, State::Unreachable { .. })
        || matches!(report.state, State::Unstarted) && !survey.has_majority();
    if links.is_empty() || is_reported_down {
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
    let urls = match &report.member.peer_urls[..] {
        [] => "its peer URLs".to_owned(),
        urls => urls.join(", "),
    };
    let with_kind = |kind: PeerErrorKind| -> Option<&PeerLink> {
        let mut links = links.iter().map(|&(_, link)| link);
        links.find(|link| link.error_kind.as_deref() == Some(kind.as_str()))
    };
    // If something accepts TCP at the listed URL, that is probably forwarded to the member.
    let is_vacant = with_kind(PeerErrorKind::UdpBlocked)
        .or(with_kind(PeerErrorKind::Refused))
        .is_none();
    if let Some(own) = report.status().map(|it| it.unlisted_peer_urls.join(", "))
        && !own.is_empty()
        && is_vacant
    {
        let cause = format!("{cause}: they dial {urls}, but it listens on {own}");
        return Some(Finding::failure("peers", cause, follow_move(survey, name)));
    }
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
            "compare the versions, the peer TLS flags and the logs of both members",
        ),
    ] {
        if let Some(error) = with_kind(kind).and_then(|link| link.error.as_ref()) {
            let fix = Advice::RepairPeerLink.with(fix);
            return Some(Finding::failure("peers", format!("{cause}: {error}"), fix));
        }
    }
    let evidence = match with_kind(PeerErrorKind::UdpBlocked) {
        // The kernel also accepts TCP connections for a frozen process.
        Some(_) => "UDP is blocked, although its TCP port is open, or its process is frozen",
        None => "UDP packets get no response",
    };
    let condition = match report.status() {
        Some(_) => "",
        None => "start it if it is down. Only if it is running, ",
    };
    let fix = format!(
        "{condition}allow UDP to {urls} in firewalls, security groups and container port mappings, \
         and check its --listen-peer-urls"
    );
    let mut fix = Advice::AllowUdp.with(fix);
    // It has run before, and nothing listens at its address now.
    if is_vacant && matches!(report.state, State::NotQueried) {
        fix = fix.see("docs/incidents.md#a-lost-member");
    }
    let cause = format!("{cause}: {evidence}");
    Some(Finding::failure("peers", cause, fix))
}

fn follow_move(survey: &Survey, name: &str) -> Fix {
    let step = match survey.leader() {
        Some(_) => format!("run `quoratectl member update {name} --peer-urls URL`"),
        None => "follow the steps for changed addresses, since `member update` needs a leader"
            .to_owned(),
    };
    Advice::RepairPeerLink.with(format!(
        "if its address has changed, {step}. Otherwise correct its --listen-peer-urls, or the DNS \
         record or UDP forwarding that should lead there"
    )).see("docs/membership.md#change-all-addresses")
}

fn leader(survey: &Survey) -> Finding {
    if let Some(leader) = survey.leader() {
        let (name, priorities) = (leader.member.label(), priorities(survey));
        return Finding::ok("leader", format!("{name} is the leader{priorities}"));
    }
    if (survey.reports.iter()).any(|it| matches!(it.state, State::Unsupported)) {
        let cause = "no checked member has a leader, but the members that were not checked may";
        return Finding::unknown("leader", cause, upgrade_from_older()).unhealthy();
    }
    // A member whose disk hangs cannot store a new term, and so cannot follow a new leader.
    let is_partial = (survey.reports.iter()).any(|it| matches!(it.state, State::NotQueried));
    if is_partial
        && survey
            .running()
            .all(|(_, it)| it.disk_wait_seconds().is_some())
    {
        let cause = "this member waits for its disk, and cannot tell whether there is a leader";
        let fix = Advice::ChangeDisk.with("run `quoratectl doctor`, which asks all members");
        return Finding::unknown("leader", cause, fix);
    }
    let cause = if survey.running().any(|(_, status)| status.leader.is_some()) {
        "linearizable reads fail: the leader has just failed, or the members are overloaded"
    } else {
        "there is no leader, so writes and linearizable reads fail"
    };
    let fix = Advice::RegainMajority.with("get a majority of the voters running and connected");
    Finding::failure("leader", cause, fix).unhealthy()
}

fn priorities(survey: &Survey) -> String {
    let preferred = survey.running().filter_map(|(member, status)| {
        let priority = Some(status.leader_priority).filter(|&it| it > 0)?;
        Some(format!(
            "; {} has leader priority {priority}",
            member.label()
        ))
    });
    preferred.collect()
}

fn cluster_format(survey: &Survey, newest: &MemberStatus) -> Finding {
    let active = newest.format;
    match survey.running().map(|(_, status)| status.format_max).max() {
        Some(offered) if offered > active => Finding::warning(
            "format",
            format!("cluster format {active} is active, although some members offer {offered}"),
            Advice::Upgrade.with("upgrade the remaining members, and unset --cluster-format"),
        ),
        _ => Finding::ok("format", format!("cluster format {active} is active")),
    }
}

fn corruption_alarm(survey: &Survey) -> Option<Finding> {
    let is_set = |report: &Report, name| {
        let metrics = report.metrics();
        metrics.is_some_and(|it| it.samples(name).any(|(_, value)| value > 0))
    };
    let mut reports = survey.reports.iter();
    if let Some(Report { member, .. }) = reports.find(|it| is_set(it, "quorate_corrupt")) {
        let cause = format!(
            "the state of {} differs from the majority's",
            member.label()
        );
        let finding = Finding::failure("state", cause, replace_diverged());
        return Some(finding.about(member).unhealthy());
    }
    let mut reports = survey.reports.iter();
    let cause = "the members' states differ, so they list the alarm CORRUPT";
    (reports.any(|it| is_set(it, "quorate_corrupt_alarm")))
        .then(|| Finding::failure("state", cause, replace_diverged()))
}

fn replace_diverged() -> Fix {
    Advice::ReplaceDiverged.with(
        "stop the member that disagrees with the majority, keep its data directory for a bug \
         report, and run `quoratectl member replace NAME`",
    )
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
        return Some(
            Finding::failure(
                "state",
                format!(
                    "state hashes differ at index {index}: {}",
                    groups.collect::<Vec<_>>().join("; ")
                ),
                replace_diverged(),
            )
            .unhealthy(),
        );
    }
    let common = by_index
        .iter()
        .rfind(|(_, hashes)| hashes.values().any(|names| names.len() == running));
    Some(match common {
        Some((index, _)) => Finding::ok(
            "state",
            format!("{running} members have equal hashes at index {index}"),
        ),
        None => Finding::unknown(
            "state",
            "the members have no recent index in common, so not all hashes were compared",
            Advice::Wait.with("run doctor again when all members have caught up"),
        ),
    })
}

#[cfg(test)]
mod tests {
    use quorate_core::replica::Impairment;
    use serde_json::json;

    use super::super::finding::Severity;
    use super::*;

    fn compare(members: [&[(u64, &str)]; 2]) -> Finding {
        let reports = members.iter().zip(["a", "b"]).map(|(hashes, name)| {
            let status = json!({ "stateHashes": hashes });
            Report::of(json!({ "name": name }), status, None)
        });
        let survey = Survey {
            reports: reports.collect(),
            ..Survey::default()
        };
        state_hashes(&survey).expect("two members")
    }

    #[test]
    fn a_standby_is_reported_by_the_age_of_its_lag_and_by_its_snapshot() {
        for (state, mut link, expected) in [
            (State::NotQueried, json!({ "lagSeconds": 29 }), None),
            (
                State::NotQueried,
                json!({ "lagSeconds": 31 }),
                Some("last 31 s"),
            ),
            (
                State::NotQueried,
                json!({ "slowsWrites": true }),
                Some("writes are slowed"),
            ),
            (State::Unstarted, json!({}), Some("has not joined")),
            (
                State::Unstarted,
                json!({ "connected": true }),
                Some("catching up"),
            ),
            (
                State::Unstarted,
                json!({ "connected": true, "needsSnapshot": true }),
                Some("receiving a snapshot"),
            ),
        ] {
            (link["id"], link["lag"]) = ("b".into(), 3.into());
            let status = json!({ "leader": "a", "peers": [link] });
            let survey = Survey {
                reports: vec![Report::of(json!({ "id": "a" }), status, None)],
                ..Survey::default()
            };
            let mut standby = Report::of(json!({ "id": "b" }), json!({}), None);
            standby.state = state;
            match (member(&survey, &standby), expected) {
                (Some(found), Some(text)) => assert!(found.message.contains(text), "{found:?}"),
                (found, _) => assert!(found.is_none() && expected.is_none(), "{link}: {found:?}"),
            }
        }
    }

    #[test]
    fn a_member_that_died_before_the_election_is_reported_as_lost_and_without_a_lag() {
        let link = json!({ "id": "b", "lagSeconds": 31 });
        let status = json!({ "leader": "a", "peers": [link] });
        let survey = Survey {
            reports: vec![Report::of(json!({ "id": "a" }), status, None)],
            ..Survey::default()
        };
        let mut dead = Report::of(json!({ "id": "b", "name": "b" }), json!({}), None);
        dead.state = State::NotQueried;
        let silence = member(&survey, &dead).expect("a finding");
        assert_eq!(
            silence.message,
            "b has not responded to the leader for 31 s"
        );
        let fix = peers(&survey, &dead).and_then(|it| it.fix).expect("a fix");
        assert_eq!(fix.runbook, "docs/incidents.md#a-lost-member");
    }

    #[test]
    fn a_healthy_member_is_ready_has_caught_up_and_has_disk_space() {
        let running = |id: &str, status, not_ready| {
            let member = json!({ "id": id, "isLearner": id != "a" });
            Report::of(member, status, not_ready)
        };
        for (lag, free, not_ready, expected) in [
            (LAG_MAX, 1 << 20, None, true),
            (LAG_MAX + 1, 1 << 20, None, false),
            (0, 0, None, false),
            (10, 1 << 20, Some("read failed: timed out"), false),
        ] {
            let leader = json!({ "leader": "a", "peers": [{ "id": "b", "lag": lag }] });
            let learner =
                json!({ "leader": "a", "diskFreeBytes": free, "diskTotalBytes": 1 << 30 });
            let survey = Survey {
                reports: vec![running("a", leader, None), running("b", learner, not_ready)],
                ..Survey::default()
            };
            let findings = super::super::assess(&survey);
            let is_healthy =
                |report: &Report| !findings.iter().any(|it| it.impairs(&report.member));
            let found: Vec<_> = survey.reports.iter().map(is_healthy).collect();
            assert_eq!(found, [true, expected], "{lag} {free} {not_ready:?}");
        }
    }

    #[test]
    fn a_leader_that_cannot_read_its_snapshot_is_named_as_the_cause_of_a_lag() {
        let running = |id: &str, status| Report::of(json!({ "id": id, "name": id }), status, None);
        let peers = json!([{ "id": "b", "lag": LAG_MAX + 1 }]);
        let leader = json!({ "leader": "a", "snapshotUnreadable": true, "peers": peers });
        let survey = Survey {
            reports: vec![running("a", leader), running("b", json!({ "leader": "a" }))],
            ..Survey::default()
        };
        let findings = survey.reports.iter().filter_map(|it| member(&survey, it));
        assert!(format!("{:?}", findings.clone().next()).contains("--force-new-cluster"));
        assert_eq!(
            Vec::from_iter(findings.map(|it| it.message)),
            [
                "a cannot read its own snapshot, which another member needs",
                "b waits for a snapshot that a cannot read"
            ]
        );
    }

    #[test]
    fn a_member_that_has_stepped_aside_blames_itself_unless_it_lacks_a_leader() {
        for (cause, leader, expected) in [
            (Impairment::Corrupt, Some("a"), "member"),
            (Impairment::Lagging, Some("a"), "member"),
            (Impairment::StalledByFullDisk, Some("a"), "member"),
            (Impairment::Corrupt, None, "leader"),
            (Impairment::Isolated, Some("a"), "leader"),
        ] {
            let not_ready = format!("read failed: this member has stepped aside because {cause}");
            let status = json!({ "leader": leader });
            let own = Report::of(json!({ "id": "b" }), status, Some(&not_ready));
            let mut peer = Report::of(json!({ "id": "a" }), json!({}), None);
            peer.state = State::NotQueried;
            let survey = Survey {
                reports: vec![peer, own],
                ..Survey::default()
            };
            let findings = check(&survey).into_iter();
            let failures = findings.filter(|it| it.severity == Severity::Failure);
            let failed = Vec::from_iter(failures.map(|it| it.check));
            assert_eq!(failed, [expected], "{cause:?}, leader {leader:?}");
        }
    }

    #[test]
    fn the_leader_is_unknown_if_it_may_be_a_member_that_was_not_checked() {
        let own = Report::of(json!({ "id": "b" }), json!({}), Some("no leader"));
        let mut older = Report::of(json!({ "id": "a" }), json!({}), None);
        older.state = State::Unsupported;
        let survey = Survey {
            reports: vec![older, own],
            ..Survey::default()
        };
        assert_eq!(leader(&survey).severity, Severity::Unknown);
    }

    #[test]
    fn hashes_are_compared_only_at_equal_indexes() {
        assert_eq!(
            compare([&[(1, "x"), (2, "y")], &[(1, "x")]]).severity,
            Severity::Ok
        );
        assert_eq!(
            compare([&[(2, "y")], &[(1, "x")]]).severity,
            Severity::Unknown
        );
        let diverged = compare([&[(1, "x"), (2, "y")], &[(1, "x"), (2, "z")]]);
        assert_eq!(diverged.severity, Severity::Failure);
        assert_eq!(
            diverged.message,
            "state hashes differ at index 2: y on a; z on b"
        );
    }
}

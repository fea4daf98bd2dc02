//! Reports rules of `quoratectl limit` that match nothing, and what must be equal on all members
//! but is not.

use std::collections::{BTreeMap, BTreeSet};

use quorate_config::ambiguous;
use quorate_util::values;

use super::finding::{Advice, Finding, Note, Severity};
use super::survey::{Member, Survey};
use super::text::duration;
use crate::status::MemberStatus;

/// Well above the time that a survey takes, and well below the default lifetime of a login token.
const CLOCK_DIFFERENCE_SECONDS_MAX: u64 = 30;

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    // Keys that match, or calls for them, show that a prefix is meant literally.
    let rules = survey.running().flat_map(|(_, status)| &status.limits);
    let unused = rules.filter(|it| it.used_keys.unwrap_or(it.admitted) == 0);
    let patterns = unused.filter_map(|rule| ambiguous::pattern(rule.prefix.as_ref()?));
    let mut findings = Vec::from_iter(BTreeSet::from_iter(patterns).into_iter().map(|problem| {
        let cause = format!("in a rule of `quoratectl limit`, {problem}");
        let fix = "remove the rule, and set it again";
        Finding::warning(
            "settings",
            cause,
            Advice::CorrectSettings
                .with(fix)
                .see("docs/operations.md#quotas"),
        )
    }));
    let differences = [
        token_keys(survey),
        request_limits(survey),
        clocks(survey),
        peer_schemes(survey),
        timeouts(survey),
    ];
    findings.extend(differences.into_iter().flatten());
    findings
}

/// The other differences between members, which are normal during a rolling change.
pub(super) fn notes(survey: &Survey) -> Vec<Note> {
    let names = BTreeSet::from_iter(survey.running().flat_map(|(_, it)| it.settings.keys()));
    let flags = names.into_iter().filter_map(|name| {
        let values = difference(survey, |status| status.settings.get(name).cloned())?;
        Some(format!("--{name} differs: {values}"))
    });
    let versions = difference(survey, |status| Some(status.version.clone()));
    let messages = flags.chain(versions.map(|it| format!("the version differs: {it}")));
    messages.map(|it| Note::new("settings", it)).collect()
}

/// Warns about the members whose advertised client URLs do not lead to them alone, although another
/// member's do. If none do, the cause is a port mapping or a load balancer, and so intended.
/// `members` have the advertised URLs, and the survey's reports those that worked.
#[must_use]
pub fn advertised_urls(survey: &Survey, members: &[Member]) -> Vec<Finding> {
    let running = survey.running().filter_map(|(reached, _)| {
        let member = members.iter().find(|it| it.id == reached.id)?;
        let is_own = member.client_urls == reached.client_urls && !member.shares_url(members);
        (!member.client_urls.is_empty()).then_some((member, is_own))
    });
    let (right, wrong): (Vec<_>, Vec<_>) = running.partition(|&(_, is_own)| is_own);
    let wrong = wrong.into_iter().filter(|_| !right.is_empty());
    let findings = wrong.map(|(member, _)| {
        let (name, urls) = (member.label(), member.client_urls.join(", "));
        let problem = if member.shares_url(members) {
            "as another member does"
        } else {
            "where it does not respond"
        };
        let fix = "correct its --advertise-client-urls, which clients use to find the members";
        let fix = Advice::CorrectSettings
            .with(fix)
            .see("docs/membership.md#network-requirements");
        let cause = format!("{name} advertises {urls}, {problem}");
        Finding::warning("settings", cause, fix).about(member)
    });
    findings.collect()
}

/// Lists the values of a setting with their members, if there are several.
pub(super) fn difference(
    survey: &Survey,
    value: impl Fn(&MemberStatus) -> Option<String>,
) -> Option<String> {
    let mut by_value = BTreeMap::<_, Vec<_>>::new();
    for (member, status) in survey.running() {
        if let Some(value) = value(status) {
            by_value.entry(value).or_default().push(member.label());
        }
    }
    let groups = by_value.iter();
    let groups = groups.map(|(value, names)| format!("{value} on {}", names.join(", ")));
    (by_value.len() > 1).then(|| Vec::from_iter(groups).join("; "))
}

fn request_limits(survey: &Survey) -> Option<Finding> {
    let limits = difference(survey, |status| {
        let (bytes, operations) = status.request_limits?;
        Some(format!("{bytes} bytes and {operations} operations"))
    })?;
    let cause = format!("some members refuse requests that others accept: {limits}");
    let fix = "give all members the same --max-request-bytes and --max-txn-ops";
    let fix = Advice::CorrectSettings
        .with(fix)
        .see("docs/guarantees.md#limits");
    Some(Finding::warning("settings", cause, fix))
}

fn token_keys(survey: &Survey) -> Option<Finding> {
    let keys = difference(survey, |status| status.token_key.clone())?;
    let cause =
        format!("the members have different JWT keys, so some refuse the others' tokens: {keys}");
    let fix = "give all members the same key in --auth-token, and restart them";
    let fix = Advice::CorrectSettings
        .with(fix)
        .see("docs/security.md#json-web-tokens");
    let severity = if survey.running().any(|(_, status)| status.auth_enabled) {
        Severity::Failure
    } else {
        Severity::Warning
    };
    Some(Finding::problem(severity, "settings", cause, fix))
}

fn peer_schemes(survey: &Survey) -> Option<Finding> {
    let members = survey.reports.iter().map(|it| &it.member);
    let has = |member: &Member, scheme| member.peer_urls.iter().any(|it| it.starts_with(scheme));
    let plain = Vec::from_iter(
        members
            .clone()
            .filter(|it| has(it, "http:"))
            .map(Member::label),
    );
    let uses_tls = members.clone().any(|it| has(it, "https:"))
        || survey.running().any(|(_, it)| it.has_peer_certificates);
    (uses_tls && !plain.is_empty() && survey.reports.len() > 1).then(|| {
        let cause = format!(
            "the peers mix http and https, so no certificate is required of {}",
            plain.join(", ")
        );
        let fix = "finish the change on every member, including `quoratectl member update`";
        let fix = Advice::CorrectSettings
            .with(fix)
            .see("docs/security.md#turn-peer-tls-on-or-off");
        Finding::warning("settings", cause, fix)
    })
}

/// Each member checks its own two values, but a follower's timeout meets the leader's interval.
fn timeouts(survey: &Survey) -> Option<Finding> {
    let values = |flag: &'static str| {
        survey.running().filter_map(move |(member, status)| {
            Some((
                values::duration(status.settings.get(flag)?).ok()?,
                member.label(),
            ))
        })
    };
    let (interval, leader) = values("heartbeat-interval").max()?;
    let (timeout, follower) = values("election-timeout").min()?;
    (timeout / 2 < interval).then(|| {
        let cause = format!(
            "if {leader} leads, it sends a heartbeat every {interval:?}, but {follower} gives up \
             after {timeout:?}"
        );
        let fix = "give all members the same --heartbeat-interval and --election-timeout";
        let fix = Advice::CorrectSettings
            .with(fix)
            .see("docs/incidents.md#frequent-elections");
        Finding::warning("settings", cause, fix)
    })
}

fn clocks(survey: &Survey) -> Option<Finding> {
    let times = || (survey.running()).filter_map(|it| Some((it.1.clock_seconds?, it.0.label())));
    let ((earliest, behind), (latest, ahead)) = times().min().zip(times().max())?;
    (latest - earliest > CLOCK_DIFFERENCE_SECONDS_MAX).then(|| {
        let cause = format!(
            "the clock of {ahead} is {} ahead of that of {behind}, so they disagree on when tokens \
             and certificates expire",
            duration(latest - earliest)
        );
        let runbook = "docs/production.md#machines-and-network";
        let fix = Advice::CorrectSettings
            .with("synchronize the clocks")
            .see(runbook);
        Finding::warning("settings", cause, fix)
    })
}

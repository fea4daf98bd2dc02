//! Reports the [doubtful settings](crate::config::doubts) of the members, the continuous backup and
//! the quotas, and what must be equal on all members but is not.

use std::collections::{BTreeMap, BTreeSet};

use super::finding::{Finding, Remedy, Severity};
use super::survey::Survey;
use super::text::duration;
use crate::config::doubts;

/// Well above the time that a survey takes, and well below the default lifetime of a login token.
const CLOCK_DIFFERENCE_SECONDS_MAX: u64 = 30;

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let warning = |cause: String, fix: &str| {
        let fix = Remedy::CorrectSettings.with(fix, "docs/configuration.md#doubtful-settings");
        Finding::warning("settings", cause, fix)
    };
    let (mut findings, mut shared) = (Vec::new(), BTreeSet::new());
    for (member, status) in survey.running() {
        findings.extend(status.doubts.iter().map(|doubt| {
            let cause = format!("on {}, {doubt}", member.label());
            warning(cause, "correct that, and restart the member").about(member)
        }));
        let of_backup = status
            .backup_doubts
            .iter()
            .filter(|_| status.backup_expected);
        shared.extend(of_backup.map(|doubt| {
            let cause = format!("in the continuous backup, {doubt}");
            (cause, "correct that, and restart `quoratectl backup run`")
        }));
        // Keys that match, or calls for them, show that a prefix is meant literally.
        let unused = (status.limits.iter()).filter(|it| it.used_keys.unwrap_or(it.admitted) == 0);
        let of_rules = unused.filter_map(|rule| doubts::pattern(rule.prefix.as_ref()?));
        shared.extend(of_rules.map(|doubt| {
            let cause = format!("in a rule of `quoratectl limit`, {doubt}");
            (cause, "remove the rule, and set it again")
        }));
    }
    findings.extend(shared.into_iter().map(|(cause, fix)| warning(cause, fix)));
    findings.extend(token_keys(survey).into_iter().chain(clocks(survey)));
    findings
}

fn token_keys(survey: &Survey) -> Option<Finding> {
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    for (member, status) in survey.running() {
        if let Some(key) = &status.token_key {
            by_key.entry(key).or_default().push(member.label());
        }
    }
    let groups = by_key
        .iter()
        .map(|(key, names)| format!("{key} on {}", names.join(", ")));
    let cause = format!(
        "the members have different JWT keys, so some refuse the others' tokens: {}",
        Vec::from_iter(groups).join("; ")
    );
    let fix = "give all members the same key in --auth-token, and restart them";
    let fix = Remedy::CorrectSettings.with(fix, "docs/security.md#json-web-tokens");
    let severity = if survey.running().any(|(_, status)| status.auth_enabled) {
        Severity::Failure
    } else {
        Severity::Warning
    };
    (by_key.len() > 1).then(|| Finding::problem(severity, "settings", cause, fix))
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
        let fix = Remedy::CorrectSettings.with("synchronize the clocks", runbook);
        Finding::warning("settings", cause, fix)
    })
}

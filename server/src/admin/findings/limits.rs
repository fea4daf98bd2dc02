//! Checks the quotas of prefixes. A full one affects only its prefix, so no member is unhealthy.

use super::finding::{Advice, Finding};
use super::survey::Survey;
use super::text::{bytes, counted};
use crate::usage::RuleUse;

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let statuses = survey.running().map(|(_, status)| status);
    let newest = statuses.max_by_key(|it| (!it.limits.is_empty(), it.applied));
    let rules = newest.iter().flat_map(|status| &status.limits);
    let mut findings = Vec::from_iter(rules.clone().filter_map(nearly_full));
    let has_rules = rules.clone().next().is_some();
    for (member, status) in survey.running() {
        // Detect a release that is too old to enforce rules: it reports neither rules nor load.
        // Missing rules alone could just mean that the member lags.
        if has_rules && status.load.is_none() && status.limits.is_empty() {
            let cause = format!("{} enforces no quota or rate", member.label());
            let fix = Advice::Upgrade.with("upgrade it to this version of quorate");
            findings.push(Finding::warning("limits", cause, fix).about(member));
        }
    }
    findings
}

fn nearly_full(rule: &RuleUse) -> Option<Finding> {
    // A quota of zero is meant to be full.
    let is_near = |&(used, quota): &(u64, u64)| quota > 0 && used >= quota - quota / 10;
    let by_size = rule.used_bytes.zip(rule.bytes).filter(is_near);
    let by_count = rule.used_keys.zip(rule.keys).filter(is_near);
    let usage = match (by_size, by_count) {
        (Some((used, quota)), _) => format!("{} of its {} quota", bytes(used), bytes(quota)),
        (None, Some((used, quota))) => format!("{used} of its {}", counted(quota, "key")),
        (None, None) => return None,
    };
    let cause = format!(
        "{} uses {usage}; writes beyond that get NOSPACE",
        rule.name()
    );
    let fix = "delete keys or v2 directories there, or raise its quota with `quoratectl limit set`";
    Some(Finding::warning(
        "limits",
        cause,
        Advice::FreeQuota.with(fix),
    ))
}

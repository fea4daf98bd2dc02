//! Checks the operator's rules. Each affects only its prefix or user, so no member is unhealthy.

use quorate_util::text::{byte_size, counted};

use super::finding::{Advice, Finding, Note};
use super::series::{Selector, all, label, one_of, only, select};
use super::signals::{REFUSED_BY_RULES, SHARE_EVENTS_MIN};
use super::survey::{Report, Survey};
use crate::usage::RuleUse;

const ADMITTED: Selector = only("quorate_rule_admitted_total", &[one_of("unit", &["calls"])]);
const DELAYED: Selector = all("quorate_rule_delayed_total");
const REFUSED: Selector = all("quorate_rule_refused_total");
pub(super) const RULE_COUNTERS: [&str; 3] = [ADMITTED.name, DELAYED.name, REFUSED.name];

const REFUSED_BY_RATES: Selector = only(REFUSED_BY_RULES.name, &[one_of("limit", &["rate"])]);

/// A rate that refuses this share of its calls stops its clients instead of limiting them.
const REFUSED_SHARE_MAX: f64 = 0.9;

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let statuses = survey.running().map(|(_, status)| status);
    let newest = statuses.max_by_key(|it| (!it.limits.is_empty(), it.applied));
    let rules = newest.iter().flat_map(|status| &status.limits);
    let mut findings = Vec::from_iter(rules.filter_map(nearly_full));
    for report in &survey.reports {
        let rules = report.status().into_iter().flat_map(|it| &it.limits);
        let refused = recent(report, REFUSED_BY_RATES);
        findings.extend(rules.filter_map(|rule| blocking_rate(report, rule, refused)));
    }
    findings
}

pub(super) fn notes(survey: &Survey) -> impl Iterator<Item = Note> {
    survey.reports.iter().filter_map(|report| {
        let (name, count) = (report.member.label(), recent(report, REFUSED_BY_RULES));
        let message = format!(
            "rules have refused {count} of the requests to {name} in the last 10 minutes; see \
             `quoratectl limit list`"
        );
        (count > 0.0).then(|| Note::new("limits", message))
    })
}

/// The increase of a counter in the last ten minutes.
fn recent(report: &Report, counter: Selector) -> f64 {
    let earlier = report
        .status()
        .map(|it| it.counters_ten_minutes_ago.as_str());
    let texts = report.metrics().zip(earlier).into_iter();
    texts
        .flat_map(|(now, earlier)| now.select(earlier, counter))
        .map(|(_, it)| it)
        .sum()
}

fn blocking_rate(report: &Report, rule: &RuleUse, refused_by_rates: f64) -> Option<Finding> {
    let is_rate = rule.calls_per_second.or(rule.bytes_per_second).is_some();
    if !is_rate || refused_by_rates < SHARE_EVENTS_MIN {
        return None;
    }
    let (earlier, id) = (
        &report.status()?.counters_ten_minutes_ago,
        rule.id.to_string(),
    );
    let increase = |now: u64, counter| {
        let before = select(earlier, "", counter).find(|(labels, _)| label(labels, "id") == id);
        (now as f64 - before.map_or(0.0, |(_, it)| it)).max(0.0)
    };
    // The rule counts a client that gives up as delayed, and the member counts it as refused.
    let refused = increase(rule.refused, REFUSED) + increase(rule.delayed, DELAYED);
    let refused = refused.min(refused_by_rates);
    let calls = refused + increase(rule.admitted, ADMITTED);
    (refused >= SHARE_EVENTS_MIN && refused >= calls * REFUSED_SHARE_MAX).then(|| {
        let cause = format!(
            "the rate of {} has refused {refused} of {calls} calls to {} in the last 10 minutes",
            rule.name(),
            report.member.label()
        );
        let fix = "raise it with `quoratectl limit set`, or correct the client";
        let fix = Advice::RelieveLimit
            .with(fix)
            .see("docs/operations.md#limit-a-prefix-or-a-user");
        Finding::warning("refusals", cause, fix).about(&report.member)
    })
}

fn nearly_full(rule: &RuleUse) -> Option<Finding> {
    // A quota of zero is meant to be full.
    let is_near = |&(used, quota): &(u64, u64)| quota > 0 && used >= quota - quota / 10;
    let by_size = rule.used_bytes.zip(rule.bytes).filter(is_near);
    let by_count = rule.used_keys.zip(rule.keys).filter(is_near);
    let usage = match (by_size, by_count) {
        (Some((used, quota)), _) => {
            format!("{} of its {} quota", byte_size(used), byte_size(quota))
        }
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

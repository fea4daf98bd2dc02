//! Makes findings from the table of signals, and from the errors that the members have logged.

mod prometheus;
mod table;

use std::collections::BTreeSet;

use quorate_util::text::counted;

use super::finding::{Advice, Finding, Severity};
use super::limits::RULE_COUNTERS;
use super::resources::FSYNC_BUCKETS;
use super::series::{Matcher, MetricsText, Selector, all, label, one_of, only};
use super::survey::{Report, Survey};
use super::text::duration;
use crate::status::MemberStatus;
pub use prometheus::alert_rules;
use table::SIGNALS;

/// A share of fewer events is chance, such as one of an idle member's two calls during an election.
pub(super) const SHARE_EVENTS_MIN: f64 = 20.0;

/// A refusal by an operator's rule is no fault of the member. The check `limits` judges it.
const BY_RULE: Matcher = one_of("limit", &["rate", "prefix-quota"]);
pub(super) const REFUSED_BY_RULES: Selector = only("quorate_client_limited_total", &[BY_RULE]);

/// An alert, and how `doctor` reports the same state.
struct Signal {
    alert: &'static str,
    condition: Condition,
    /// How long Prometheus waits before it fires the alert. A finding does not wait.
    delay: Option<&'static str>,
    level: Level,
    check: &'static str,
    runbook: &'static str,
    summary: &'static str,
    /// Also the fix of a finding.
    description: &'static str,
}

enum Condition {
    /// Evaluated here for each member, with counters over the last ten minutes.
    Exceeds {
        quantity: Quantity,
        limit: f64,
        /// Further PromQL, only for the alert.
        suffix: &'static str,
        advice: Advice,
    },
    /// PromQL for a state that the check finds with code of its own.
    Covered(&'static str),
    /// PromQL for a state that the backup process reports to the members.
    Reported(&'static str, Advice),
}

#[derive(Clone, Copy)]
enum Quantity {
    Gauge(&'static str),
    /// One gauge divided by another.
    Ratio(&'static str, &'static str),
    Increase {
        counter: Selector,
        minutes: u32,
    },
    /// The increase of one counter divided by that of another.
    Share {
        part: Selector,
        whole: Selector,
        /// A label whose values each have their own share.
        by: Option<&'static str>,
        /// Events of `part` that cause no finding.
        excused: Option<Selector>,
    },
}

/// A finding is a failure only for a critical signal about a gauge, which is about the present.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Warning,
    Critical,
}

/// The lines of `metrics` that a member must remember, so that the checks can compute increases.
pub fn counters(metrics: &str) -> String {
    let mut names = BTreeSet::from(RULE_COUNTERS);
    names.insert(FSYNC_BUCKETS);
    for signal in SIGNALS {
        if let Condition::Exceeds { quantity, .. } = signal.condition {
            names.extend(quantity.counters().iter().map(|it| it.name));
        }
    }
    let lines = metrics.split_inclusive('\n').filter(|line| {
        let name = line.split(['{', ' ']).next().unwrap_or_default();
        !line.ends_with(" 0\n") && names.contains(name)
    });
    lines.collect()
}

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let (mut findings, mut of_backup) = (Vec::new(), BTreeSet::new());
    for report in &survey.reports {
        let Some(status) = report.status() else {
            continue;
        };
        let mut found = errors(report.member.label(), status);
        found.extend(SIGNALS.iter().flat_map(|it| it.evaluate(report, status)));
        findings.extend(found.into_iter().map(|it| it.about(&report.member)));
        if status.backup_expected {
            of_backup.extend(status.backup_alerts.iter().map(String::as_str));
        }
    }
    for signal in SIGNALS.iter().filter(|it| of_backup.contains(it.alert)) {
        if let Condition::Reported(_, advice) = signal.condition {
            findings.push(signal.finding(advice, "process", "", 0.0));
        }
    }
    findings
}

fn errors(name: &str, status: &MemberStatus) -> Vec<Finding> {
    let errors = &status.recent_errors;
    if errors.is_empty() {
        let message = format!("{name} has logged none in the last 10 minutes");
        return vec![Finding::ok("errors", message)];
    }
    let findings = errors.iter().map(|error| {
        let (count, age) = (counted(error.count, "error"), duration(error.seconds_ago));
        let cause = format!("{name} has logged {count}, {age} ago: {}", error.text);
        let fix = "remove the cause that it names; this finding ends 10 minutes after the last one";
        let fix = Advice::ReadLog.with(fix);
        Finding::warning("errors", cause, fix)
    });
    findings.collect()
}

impl Signal {
    fn evaluate(&self, report: &Report, status: &MemberStatus) -> Vec<Finding> {
        let Condition::Exceeds {
            quantity,
            limit,
            advice,
            ..
        } = self.condition
        else {
            return Vec::new();
        };
        // A disk that hangs may block the metrics, which read the certificate files.
        let seconds = status.oldest_disk_operation_seconds;
        let substitute = format!("quorate_disk_operation_seconds {seconds}").into();
        let metrics = report.metrics().unwrap_or(&substitute);
        let counter = quantity.counters().first().copied();
        let earlier = match counter {
            Some(_) => status.counters_ten_minutes_ago.as_str(),
            None => "",
        };
        let mut values = quantity.values(metrics, earlier);
        values.retain(|&(labels, value)| value > limit && !BY_RULE.matches(labels));
        let findings = values.into_iter().map(|(labels, value)| {
            let mut finding = self.finding(advice, report.member.label(), labels, value);
            if let Some(counter) = counter {
                let mut latest = metrics.select(&status.counters_one_minute_ago, counter);
                let goes_on = latest.any(|it| it.1 > 0.0 && (labels.is_empty() || it.0 == labels));
                finding.message += if goes_on {
                    " in the last 10 minutes, also in the last minute"
                } else {
                    " in the last 10 minutes, but not in the last minute"
                };
            } else if self.level == Level::Critical {
                finding.severity = Severity::Failure;
                finding.unhealthy = true;
            }
            finding
        });
        findings.collect()
    }

    fn finding(&self, advice: Advice, instance: &str, labels: &str, value: f64) -> Finding {
        let message = expand(self.summary, |name| match name {
            "instance" => instance.to_owned(),
            "count" => format!("{value:.0}"),
            "percent" => format!("{:.0}%", value * 100.0),
            _ => label(labels, name).to_owned(),
        });
        let fix = advice
            .with(self.description.trim_end_matches('.'))
            .see(self.runbook);
        Finding::warning(self.check, message, fix)
    }
}

impl Quantity {
    /// The first one counts the trouble.
    fn counters(self) -> Vec<Selector> {
        match self {
            Self::Gauge(_) | Self::Ratio(..) => Vec::new(),
            Self::Increase { counter, .. } => vec![counter],
            Self::Share {
                part,
                whole,
                excused,
                ..
            } => [part, whole].into_iter().chain(excused).collect(),
        }
    }

    /// The labels and the value of each series.
    fn values<'a>(self, metrics: &'a MetricsText, earlier: &'a str) -> Vec<(&'a str, f64)> {
        let series = |selector| metrics.select(earlier, selector);
        let sum = |selector| series(selector).map(|(_, value)| value).sum::<f64>();
        let share = |labels, part: f64, whole: f64| {
            (part >= SHARE_EVENTS_MIN && whole > 0.0).then(|| (labels, part / whole))
        };
        match self {
            Self::Gauge(name) => series(all(name)).collect(),
            Self::Ratio(part, whole) => Vec::from_iter(share("", sum(all(part)), sum(all(whole)))),
            Self::Increase { counter, .. } => series(counter).collect(),
            Self::Share {
                part,
                whole,
                by: None,
                excused,
            } => Vec::from_iter(share("", sum(part) - excused.map_or(0.0, sum), sum(whole))),
            Self::Share {
                part,
                whole,
                by: Some(name),
                ..
            } => {
                let shares = series(part).filter_map(|(labels, part)| {
                    let same =
                        series(whole).filter(|(it, _)| label(it, name) == label(labels, name));
                    share(labels, part, same.map(|(_, value)| value).sum())
                });
                shares.collect()
            }
        }
    }
}

/// Replaces each `{name}` in `template`.
fn expand(template: &str, value: impl Fn(&str) -> String) -> String {
    let pieces = template
        .split('}')
        .map(|piece| match piece.split_once('{') {
            Some((text, name)) => format!("{text}{}", value(name)),
            None => piece.to_owned(),
        });
    pieces.collect()
}

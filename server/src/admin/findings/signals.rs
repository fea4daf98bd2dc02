//! Makes findings from the table of signals, which is the file of Prometheus alerts, and from the
//! errors that the members have logged. The file's header says which rules are evaluated here.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde::Deserialize;

use super::finding::{Advice, Finding, Remedy};
use super::resources::FSYNC_BUCKETS;
use super::series::{label, select};
use super::survey::{Report, Survey};
use super::text::{counted, duration};
use crate::admin::status::MemberStatus;

const TABLE: &str = include_str!("../../../dist/alerts.yaml");

/// A share of fewer events is chance, such as one of an idle member's two calls during an election.
const SHARE_EVENTS_MIN: f64 = 20.0;

static SIGNALS: LazyLock<Vec<Signal>> = LazyLock::new(|| {
    let file: serde_json::Value = serde_norway::from_str(TABLE).expect("a test reads the table");
    Vec::deserialize(&file["groups"][0]["rules"]).expect("a test reads the table")
});

#[derive(Deserialize)]
struct Signal {
    alert: String,
    expr: String,
    labels: Labels,
    annotations: Annotations,
}

#[derive(Deserialize)]
struct Labels {
    severity: String,
}

#[derive(Deserialize)]
struct Annotations {
    check: String,
    advice: Option<Remedy>,
    runbook_url: String,
    summary: String,
    description: String,
}

/// The lines of `metrics` that a member must remember, so that the checks can compute increases.
pub(crate) fn counters(metrics: &str) -> String {
    let lines = metrics.split_inclusive('\n').filter(|line| {
        let name = line.split(['{', ' ']).next().unwrap_or_default();
        let is_counter = name.ends_with("_total") || name == FSYNC_BUCKETS;
        is_counter && !line.ends_with(" 0\n") && TABLE.contains(name)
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
        of_backup.extend((status.backup_alerts.iter()).filter(|_| status.backup_expected));
    }
    let reported = SIGNALS.iter().filter(|it| of_backup.contains(&it.alert));
    findings.extend(reported.filter_map(|it| it.finding("process", "", 0.0)));
    findings
}

fn errors(name: &str, status: &MemberStatus) -> Vec<Finding> {
    let Some(errors) = &status.recent_errors else {
        let cause = format!("{name} is too old to report its recent errors and refusals");
        let fix = Advice::Upgrade.with("upgrade it to this version of quorate");
        return vec![Finding::unknown("errors", cause, fix)];
    };
    if errors.is_empty() {
        let message = format!("{name} has logged none in the last 10 minutes");
        return vec![Finding::ok("errors", message)];
    }
    let findings = errors.iter().map(|error| {
        let (count, age) = (counted(error.count, "error"), duration(error.seconds_ago));
        let cause = format!("{name} has logged {count}, {age} ago: {}", error.text);
        let fix = "remove the cause that it names; this finding ends 10 minutes after the last one";
        let fix = Remedy::ReadLog.with(fix, "docs/troubleshooting.md#logged-errors");
        Finding::warning("errors", cause, fix)
    });
    findings.collect()
}

impl Signal {
    fn evaluate(&'static self, report: &Report, status: &MemberStatus) -> Vec<Finding> {
        // A disk that hangs may block the metrics, which read the certificate files.
        let seconds = status.oldest_disk_operation_seconds.unwrap_or(0.0);
        let substitute = format!("quorate_disk_operation_seconds {seconds}");
        let metrics = report.metrics().unwrap_or(&substitute);
        let is_about_past = self.expr.contains('[');
        let earlier = match &status.counters_ten_minutes_ago {
            _ if !is_about_past => "",
            Some(counters) => counters,
            None => return Vec::new(),
        };
        let values = self.values(metrics, earlier).unwrap_or_default();
        let findings = values.into_iter().filter_map(|(labels, value)| {
            let mut finding = self.finding(report.member.label(), labels, value)?;
            if is_about_past {
                let selector = selector(&self.expr);
                let mut latest = select(metrics, &status.counters_one_minute_ago, selector);
                let goes_on = latest.any(|it| it.1 > 0.0 && (labels.is_empty() || it.0 == labels));
                finding.message += if goes_on {
                    " in the last 10 minutes, also in the last minute"
                } else {
                    " in the last 10 minutes, but not in the last minute"
                };
            } else if self.labels.severity == "critical" {
                finding =
                    Finding::failure(finding.check, finding.message, finding.fix?).unhealthy();
            }
            Some(finding)
        });
        findings.collect()
    }

    /// The labels and the value of each series that exceeds the limit of the first comparison.
    fn values<'a>(&'a self, metrics: &'a str, earlier: &'a str) -> Option<Vec<(&'a str, f64)>> {
        self.annotations.advice?;
        let (operands, rest) = self.expr.split_once(" > ")?;
        let limit: f64 = rest.split(' ').next()?.parse().ok()?;
        let series = |operand| select(metrics, earlier, selector(operand));
        let mut values = match operands.split_once(" / ") {
            None => series(operands).collect(),
            Some((part, whole)) => {
                let [part, whole] = [part, whole].map(|it| series(it).map(|it| it.1).sum::<f64>());
                Vec::from_iter(
                    (part >= SHARE_EVENTS_MIN && whole > 0.0).then(|| ("", part / whole)),
                )
            }
        };
        values.retain(|&(_, value)| value > limit);
        Some(values)
    }

    /// A warning with the summary, whose templates are expanded as Prometheus would.
    fn finding(&'static self, instance: &str, labels: &str, value: f64) -> Option<Finding> {
        let texts = &self.annotations;
        let mut message = String::new();
        for piece in texts.summary.split(" }}") {
            let (text, variable) = piece.split_once("{{ ").unwrap_or((piece, ""));
            message += text;
            match variable.strip_prefix("$labels.") {
                Some("instance") => message += instance,
                Some(name) => message += label(labels, name),
                None if variable.is_empty() => {}
                None if variable.ends_with("Percentage") => {
                    message += &format!("{:.0}%", value * 100.0);
                }
                None => message += &format!("{value:.0}"),
            }
        }
        let fix = texts.description.trim_end_matches('.');
        let fix = texts.advice?.with(fix, &texts.runbook_url);
        Some(Finding::warning(&texts.check, message, fix))
    }
}

/// The first selector of an expression, such as `a{b="c"}` of `sum by (d) (rate(a{b="c"}[5m]))`.
fn selector(expression: &str) -> &str {
    let before_range = expression.split('[').next().unwrap_or_default();
    before_range.rsplit('(').next().unwrap_or_default()
}

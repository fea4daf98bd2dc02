//! Writes the table of signals as Prometheus's alerting rules.

use serde_json::json;

use super::table::SIGNALS;
use super::{Condition, Level, Quantity, Signal, expand};

const HEADER: &str = "\
# Prometheus alerting rules; list this file under rule_files. See docs/operations.md.
# Each runbook_url is relative to the repository, and `check` names the check of `quoratectl doctor`
# that reports the same state.
#
# Generated from server/health/src/findings/signals/table.rs.
groups:
  - name: quorate
    rules:
";

/// The contents of `dist/alerts.yaml`.
#[must_use]
pub fn alert_rules() -> String {
    format!(
        "{HEADER}{}",
        Vec::from_iter(SIGNALS.iter().map(rule)).join("\n")
    )
}

fn rule(signal: &Signal) -> String {
    let (expression, advice) = match signal.condition {
        Condition::Exceeds {
            quantity,
            limit,
            suffix,
            advice,
        } => (
            format!("{} > {limit} {suffix}", promql(quantity)),
            Some(advice),
        ),
        Condition::Covered(expression) => (expression.to_owned(), None),
        Condition::Reported(expression, advice) => (expression.to_owned(), Some(advice)),
    };
    let severity = match signal.level {
        Level::Warning => "warning",
        Level::Critical => "critical",
    };
    let mut lines = vec![
        format!("- alert: {}", signal.alert),
        "  expr: >-".to_owned(),
        format!("    {}", expression.trim_end()),
    ];
    lines.extend(signal.delay.map(|delay| format!("  for: {delay}")));
    lines.extend([
        "  labels:".to_owned(),
        format!("    severity: {severity}"),
        "  annotations:".to_owned(),
        format!("    check: {}", template(signal.check)),
    ]);
    lines.extend(advice.map(|advice| format!("    advice: {}", json!(advice))));
    lines.extend([
        format!("    runbook_url: {}", signal.runbook),
        format!("    summary: {}", template(signal.summary)),
        format!("    description: {}", json!(signal.description)),
    ]);
    lines
        .iter()
        .flat_map(|line| ["      ", line, "\n"])
        .collect()
}

fn promql(quantity: Quantity) -> String {
    match quantity {
        Quantity::Gauge(name) => name.to_owned(),
        Quantity::Ratio(part, whole) => format!("{part} / {whole}"),
        Quantity::Increase { counter, minutes } => format!("increase({counter}[{minutes}m])"),
        Quantity::Share {
            part, whole, by, ..
        } => {
            let labels = Vec::from_iter(["instance"].into_iter().chain(by)).join(", ");
            [part, whole]
                .map(|it| format!("sum by ({labels}) (rate({it}[5m]))"))
                .join(" / ")
        }
    }
}

/// A quoted string with Prometheus's placeholders.
fn template(text: &str) -> String {
    let expanded = expand(text, |name| match name {
        "value" => "{{ $value }}".to_owned(),
        "count" => "{{ $value | humanize }}".to_owned(),
        "percent" => "{{ $value | humanizePercentage }}".to_owned(),
        "bytes" => "{{ $value | humanize1024 }}".to_owned(),
        "duration" => "{{ $value | humanizeDuration }}".to_owned(),
        label => format!("{{{{ $labels.{label} }}}}"),
    });
    json!(expanded).to_string()
}

//! The tables of `top` as text: their columns, their order and the form of numbers.

use std::cmp::Reverse;

use clap::ValueEnum;
use quorate_health::usage::{Row, RuleUse};
use quorate_util::text::{counted, in_binary_unit};

use super::cluster::{Cluster, MemberLoad};
use crate::output::{self, printable};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Table {
    Client,
    Prefix,
    Method,
    Request,
    #[value(skip)]
    Rule,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Order {
    Load,
    Calls,
    Latency,
    Watches,
    Memory,
    Leases,
}

/// A heading, the value of a row, and the text of a value.
type Column = (&'static str, fn(&Row) -> f64, fn(f64) -> String);

const COLUMNS: [Column; 14] = [
    ("CALLS/S", |it| it.calls, rate),
    ("IN/S", |it| it.received_bytes, size),
    ("OUT/S", |it| it.sent_bytes, size),
    ("MEAN", |it| it.mean_ms.unwrap_or(0.0), latency),
    ("MAX", |it| it.max_ms.unwrap_or(0.0), latency),
    ("WATCHES", |it| it.watches as f64, count),
    ("EVENTS/S", |it| it.events, rate),
    ("LAG", |it| it.lag_revisions as f64, count),
    ("STALLED", |it| it.stalled_seconds as f64, seconds),
    ("LEASES", |it| it.leases_held.unwrap_or(0) as f64, count),
    ("LEASES/S", |it| it.leases, rate),
    ("MEMORY", |it| it.memory_bytes as f64, size),
    ("REFUSED/S", |it| it.refused, rate),
    ("DENIED/S", |it| it.denied, rate),
];

/// The order that has no column.
pub(super) const LOAD: &str = "load";

pub(super) struct Grid {
    pub(super) headings: Vec<&'static str>,
    pub(super) rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) const ALL: [Self; 5] = [
        Self::Client,
        Self::Prefix,
        Self::Method,
        Self::Request,
        Self::Rule,
    ];

    pub(super) const fn heading(self) -> &'static str {
        ["CLIENT", "PREFIX", "METHOD", "REQUEST", "RULE"][self as usize]
    }

    pub(super) const fn title(self) -> &'static str {
        ["Clients", "Prefixes", "Methods", "Requests", "Limits"][self as usize]
    }

    pub(super) fn rows(self, cluster: &Cluster) -> &[Row] {
        match self {
            Self::Client => &cluster.clients,
            Self::Prefix => &cluster.prefixes,
            Self::Method => &cluster.methods,
            Self::Request => &cluster.requests,
            Self::Rule => &[],
        }
    }
}

impl Order {
    pub(super) const fn column(self) -> &'static str {
        match self {
            Self::Load => LOAD,
            Self::Calls => "CALLS/S",
            Self::Latency => "MAX",
            Self::Watches => "WATCHES",
            Self::Memory => "MEMORY",
            Self::Leases => "LEASES",
        }
    }
}

impl Grid {
    pub(super) fn of_members<'a>(members: impl IntoIterator<Item = &'a MemberLoad>) -> Self {
        Self {
            headings: vec![
                "MEMBER", "CALLS/S", "P99", "SYNC", "RTT", "CORES", "BUSY", "MEMORY",
            ],
            rows: members.into_iter().map(member_cells).collect(),
        }
    }

    /// Leaves out the columns that are empty in all rows. The name comes last.
    pub(super) fn of_rows(table: Table, rows: &[Row]) -> Self {
        let is_used = |(_, value, text): &&Column| rows.iter().any(|row| text(value(row)) != "-");
        let columns = Vec::from_iter(COLUMNS.iter().filter(is_used));
        let cells = |row| {
            let cells = columns.iter().map(|(_, value, text)| text(value(row)));
            cells.chain([name(row)]).collect()
        };
        Self {
            headings: columns
                .iter()
                .map(|it| it.0)
                .chain([table.heading()])
                .collect(),
            rows: rows.iter().map(cells).collect(),
        }
    }

    /// A narrow form of `limit list`. `USED` is the share of the rule's fullest limit.
    pub(super) fn of_rules(rules: &[RuleUse]) -> Self {
        let cells = |rule: &RuleUse| {
            let limits = [
                (rule.used_bytes.map(|it| it as f64), rule.bytes),
                (rule.used_keys.map(|it| it as f64), rule.keys),
                (Some(rule.used_calls_per_second), rule.calls_per_second),
                (Some(rule.used_bytes_per_second), rule.bytes_per_second),
            ];
            let shares = limits.map(|(used, limit)| Some(used? / limit?.max(1) as f64));
            let used = percent(shares.into_iter().flatten().reduce(f64::max));
            vec![
                used,
                count(rule.waiting as f64),
                count(rule.refused as f64),
                rule.name(),
            ]
        };
        Self {
            headings: vec!["USED", "WAITING", "REFUSED", Table::Rule.heading()],
            rows: rules.iter().map(cells).collect(),
        }
    }

    pub(super) fn print(&self) {
        output::table(&self.headings, &self.rows);
    }
}

/// Sorts by the column with this heading, and then by load. For [`LOAD`], stalled rows come first.
pub(super) fn sort(rows: &mut [Row], heading: &str) {
    let column = COLUMNS.iter().find(|it| it.0 == heading);
    let rank = |row: &Row| column.map_or(row.stalled_seconds as f64, |(_, value, _)| value(row));
    rows.sort_by(|a, b| rank(b).total_cmp(&rank(a)).then(b.load.total_cmp(&a.load)));
}

/// The first `limit` rules. Those that hold requests back come first.
pub(super) fn busiest_rules(cluster: &Cluster, limit: usize) -> Vec<RuleUse> {
    let mut rules = cluster.limits.clone();
    rules.sort_by_key(|it| Reverse((it.waiting, it.refused)));
    rules.truncate(limit);
    rules
}

pub(super) fn summary(cluster: &Cluster, ago: u64) -> String {
    let summaries = cluster.members.iter().filter_map(|it| it.summary.as_ref());
    let seconds = summaries.clone().map(|it| it.seconds).fold(0.0, f64::max);
    let leases = counted(summaries.map(|it| it.leases).max().unwrap_or(0), "lease");
    let refusals = cluster.refusals.iter();
    let refusals = Vec::from_iter(refusals.map(|(limit, count)| format!("{count} by {limit}")));
    let refusals = if refusals.is_empty() {
        "none".into()
    } else {
        refusals.join(", ")
    };
    let end = if ago == 0 {
        "now".into()
    } else {
        format!("{ago} s ago")
    };
    let health = leader_and_errors(cluster);
    format!("{seconds:.0} s until {end}. {leases}. Refused: {refusals}. {health}")
}

fn leader_and_errors(cluster: &Cluster) -> String {
    let (mut leader, mut failed, mut calls) = ("none", 0.0, 0.0);
    for member in &cluster.members {
        if let Some(summary) = &member.summary {
            failed += summary.failed + summary.total.denied;
            calls += summary.total.calls;
            if summary.is_leader {
                leader = &member.name;
            }
        }
    }
    let share = if failed > 0.0 {
        failed / f64::max(calls, failed)
    } else {
        0.0
    };
    format!(
        "Leader: {}. Errors: {:.1}%.",
        printable(leader),
        share * 100.0
    )
}

/// The method, the key and the client, as far as the row has them, with two spaces in between.
pub(super) fn name(row: &Row) -> String {
    let key = (row.key.as_deref()).map(|key| if key.is_empty() { "(none)" } else { key });
    let client = row.address.as_ref().map(|_| row.client());
    let parts = [row.method.as_deref(), key, client.as_deref()];
    Vec::from_iter(parts.into_iter().flatten()).join("  ")
}

fn member_cells(member: &MemberLoad) -> Vec<String> {
    let cells = member.summary.iter().flat_map(|it| {
        [
            rate(it.total.calls),
            millis(it.p99_ms),
            millis(it.sync_ms),
            millis(it.round_trips_ms.values().copied().reduce(f64::max)),
            or_dash(it.cores.map(|cores| format!("{cores:.1}"))),
            percent(it.saturation),
            size(it.total.memory_bytes as f64),
        ]
    });
    [member.name.clone()].into_iter().chain(cells).collect()
}

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".to_owned())
}

fn count(value: f64) -> String {
    or_dash((value > 0.0).then(|| format!("{value:.0}")))
}

fn seconds(value: f64) -> String {
    or_dash((value > 0.0).then(|| format!("{value:.0}s")))
}

fn percent(share: Option<f64>) -> String {
    or_dash(share.map(|share| format!("{:.0}%", share * 100.0)))
}

fn latency(value: f64) -> String {
    millis((value > 0.0).then_some(value))
}

fn rate(value: f64) -> String {
    let decimals = usize::from(value < 10.0);
    or_dash((value > 0.0).then(|| format!("{value:.decimals$}")))
}

fn millis(value: Option<f64>) -> String {
    or_dash(value.map(|millis| format!("{}ms", rate(millis.max(0.01)))))
}

fn size(bytes: f64) -> String {
    let (number, unit) = in_binary_unit(bytes);
    or_dash((bytes >= 1.0).then(|| format!("{}{unit}", rate(number))))
}

//! `top`: adds up what each member has counted by client, prefix, method and request.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::{Args, ValueEnum};
use futures_util::future::join_all;
use quorate::usage::{Report, Row, RuleUse, Summary};
use serde::Serialize;
use tokio::time::sleep;

use crate::client::{Client, Member, Request};
use crate::error::{Error, Result, exit};
use crate::limit;
use crate::options::Options;
use crate::output::{self, counted, outln, printable};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Clears the terminal, and cuts long lines instead of wrapping them until the screen is drawn.
const BEGIN_SCREEN: &[u8] = b"\x1b[H\x1b[J\x1b[?7l";
const END_SCREEN: &[u8] = b"\x1b[?7h";

#[derive(Args)]
pub(crate) struct Top {
    /// Show only this table
    #[arg(long, value_name = "TABLE")]
    by: Option<Table>,
    /// Order the rows by this. For `load`, stalled clients come first
    #[arg(long, value_name = "COLUMN", default_value = "load")]
    sort: Order,
    /// The rows of each table [default: 5, or 20 with --by]
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    /// The length of the period, up to 10m
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_period)]
    last: u64,
    /// How long ago the period ended
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_period)]
    ago: u64,
    /// Print once and exit, as with --json or when the output is not a terminal
    #[arg(long)]
    once: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Table {
    Client,
    Prefix,
    Method,
    Request,
}

#[derive(Clone, Copy, ValueEnum)]
enum Order {
    Load,
    Calls,
    Latency,
    Watches,
    Memory,
}

#[derive(Default, Serialize)]
struct Cluster {
    members: Vec<MemberLoad>,
    clients: Vec<Row>,
    prefixes: Vec<Row>,
    methods: Vec<Row>,
    requests: Vec<Row>,
    refusals: BTreeMap<String, u64>,
    limits: Vec<RuleUse>,
}

#[derive(Serialize)]
struct MemberLoad {
    name: String,
    #[serde(flatten)]
    summary: Option<Summary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Top {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let client = Client::connect(options).await?;
        let mut members = client.members().await?;
        let is_live = !self.once && !options.is_json() && io::stdout().is_terminal();
        let mut cluster = self.collect(&client, &members).await;
        if let Some(error) = cluster.members.first().and_then(|it| it.error.as_ref())
            && cluster.members.iter().all(|it| it.error.is_some())
        {
            return Err(Error::new(error).with_exit(exit::REQUEST_FAILED));
        }
        if options.is_json() {
            output::json(&cluster);
        } else if !is_live {
            self.print(&cluster);
        } else {
            loop {
                output::raw(BEGIN_SCREEN);
                self.print(&cluster);
                output::raw(END_SCREEN);
                sleep(REFRESH_INTERVAL).await;
                members = client.members().await.unwrap_or(members);
                cluster = self.collect(&client, &members).await;
            }
        }
        Ok(())
    }

    async fn collect(&self, client: &Client, members: &[Member]) -> Cluster {
        let request = Request::get("/admin/top").query("seconds", self.last.max(1));
        let request = &request.query("ago", self.ago);
        let reports = join_all(members.iter().map(|member| async move {
            let response = match (members, client.seeds()) {
                // Behind a port mapping, only the URL that the user gave may work.
                ([_], [url]) => client.send_to(url, request.clone()).await,
                _ => client.send_to_member(member, request.clone()).await,
            };
            (
                member.label().to_owned(),
                response.and_then(|it| it.admin_json::<Report>()),
            )
        }));
        let mut cluster = Cluster::default();
        for (name, report) in reports.await {
            let error = report.as_ref().err().map(ToString::to_string);
            let summary = report.ok().map(|report| {
                cluster.clients.extend(report.clients);
                cluster.prefixes.extend(report.prefixes);
                cluster.methods.extend(report.methods);
                cluster.requests.extend(report.requests);
                limit::merge(&mut cluster.limits, report.limits);
                for (limit, count) in report.refusals {
                    *cluster.refusals.entry(limit).or_default() += count;
                }
                report.summary
            });
            cluster.members.push(MemberLoad {
                name,
                summary,
                error,
            });
        }
        cluster.members.sort_by(|a, b| a.name.cmp(&b.name));
        let Cluster {
            clients,
            prefixes,
            methods,
            requests,
            ..
        } = &mut cluster;
        for rows in [clients, prefixes, methods, requests] {
            self.merge(rows);
        }
        cluster
    }

    fn merge(&self, rows: &mut Vec<Row>) {
        let mut merged = BTreeMap::<_, Row>::new();
        for row in rows.drain(..) {
            let entry = merged.entry((row.client(), row.method.clone(), row.key.clone()));
            entry.and_modify(|sum| sum.add(&row)).or_insert(row);
        }
        rows.extend(merged.into_values());
        let rank = |row: &Row| match self.sort {
            // Stalled clients come first. The sort below breaks all ties by the load itself.
            Order::Load => row.stalled_seconds as f64,
            Order::Calls => row.calls,
            Order::Latency => row.max_ms.unwrap_or(0.0),
            Order::Watches => row.watches as f64,
            Order::Memory => row.memory_bytes as f64,
        };
        rows.sort_by(|a, b| rank(b).total_cmp(&rank(a)).then(b.load.total_cmp(&a.load)));
        rows.truncate(self.limit.unwrap_or(usize::MAX));
    }

    fn print(&self, cluster: &Cluster) {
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
        let end = if self.ago == 0 {
            "now".into()
        } else {
            format!("{} s ago", self.ago)
        };
        outln!(
            "{seconds:.0} s until {end}. {leases}. Refused: {}.\n",
            printable(&refusals)
        );
        let headings = [
            "MEMBER", "CALLS/S", "P99", "SYNC", "RTT", "CORES", "BUSY", "MEMORY",
        ];
        output::table(
            &headings,
            &Vec::from_iter(cluster.members.iter().map(member_cells)),
        );
        for MemberLoad { name, error, .. } in &cluster.members {
            if let Some(error) = error {
                outln!("{}", printable(&format!("{name} is not counted: {error}")));
            }
        }
        let limit = self.limit.unwrap_or(if self.by.is_some() { 20 } else { 5 });
        for (table, heading, rows) in [
            (Table::Client, "CLIENT", &cluster.clients),
            (Table::Prefix, "PREFIX", &cluster.prefixes),
            (Table::Method, "METHOD", &cluster.methods),
            (Table::Request, "REQUEST", &cluster.requests),
        ] {
            if self.by.map_or(table != Table::Method, |by| by == table) {
                outln!("");
                print_rows(heading, &rows[..rows.len().min(limit)]);
            }
        }
        if self.by.is_none() && !cluster.limits.is_empty() {
            // The rules that hold requests back come first.
            let mut rules = cluster.limits.clone();
            rules.sort_by_key(|it| Reverse((it.waiting, it.refused)));
            outln!("");
            limit::print(&rules[..rules.len().min(limit)]);
        }
    }
}

fn member_cells(member: &MemberLoad) -> Vec<String> {
    let cells = member.summary.iter().flat_map(|it| {
        [
            rate(it.total.calls),
            millis(it.p99_ms),
            millis(it.sync_ms),
            millis(it.round_trips_ms.values().copied().reduce(f64::max)),
            or_dash(it.cores.map(|cores| format!("{cores:.1}"))),
            or_dash(it.saturation.map(|share| format!("{:.0}%", share * 100.0))),
            size(it.total.memory_bytes as f64),
        ]
    });
    [member.name.clone()].into_iter().chain(cells).collect()
}

/// Leaves out the columns that are empty in all rows.
fn print_rows(heading: &str, rows: &[Row]) {
    type Column = (&'static str, fn(&Row) -> String);
    let columns: [Column; 12] = [
        ("CALLS/S", |it| rate(it.calls)),
        ("IN/S", |it| size(it.received_bytes)),
        ("OUT/S", |it| size(it.sent_bytes)),
        ("MEAN", |it| millis(it.mean_ms)),
        ("MAX", |it| millis(it.max_ms)),
        ("WATCHES", |it| count(it.watches, "")),
        ("EVENTS/S", |it| rate(it.events)),
        ("LAG", |it| count(it.lag_revisions, "")),
        ("STALLED", |it| count(it.stalled_seconds, "s")),
        ("LEASES/S", |it| rate(it.leases)),
        ("MEMORY", |it| size(it.memory_bytes as f64)),
        ("REFUSED/S", |it| rate(it.refused)),
    ];
    let is_used = |(_, cell): &&Column| rows.iter().any(|row| cell(row) != "-");
    let columns = Vec::from_iter(columns.iter().filter(is_used));
    let cells = |row: &Row| {
        let key = (row.key.as_deref()).map(|key| if key.is_empty() { "(none)" } else { key });
        let client = row.address.as_ref().map(|_| row.client());
        let parts = [row.method.as_deref(), key, client.as_deref()];
        let name = Vec::from_iter(parts.into_iter().flatten()).join("  ");
        let cells = columns.iter().map(|(_, cell)| cell(row));
        cells.chain([name]).collect()
    };
    let headings = Vec::from_iter(columns.iter().map(|column| column.0).chain([heading]));
    output::table(&headings, &Vec::from_iter(rows.iter().map(cells)));
}

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".to_owned())
}

fn count(count: u64, unit: &str) -> String {
    or_dash((count > 0).then(|| format!("{count}{unit}")))
}

fn rate(value: f64) -> String {
    let decimals = usize::from(value < 10.0);
    or_dash((value > 0.0).then(|| format!("{value:.decimals$}")))
}

fn millis(value: Option<f64>) -> String {
    or_dash(value.map(|millis| format!("{}ms", rate(millis.max(0.01)))))
}

fn size(bytes: f64) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10), ("B", 0)].into_iter();
    let mut sizes = units.map(|(unit, shift)| (bytes / f64::from(1_u32 << shift), unit));
    or_dash((sizes.find(|it| it.0 >= 1.0)).map(|(size, unit)| format!("{}{unit}", rate(size))))
}

fn parse_period(text: &str) -> std::result::Result<u64, String> {
    let seconds = quorate_util::values::duration(text)?.as_secs();
    (seconds <= 600)
        .then_some(seconds)
        .ok_or_else(|| "members keep only the last 10m".to_owned())
}

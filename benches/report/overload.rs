//! Sends three members an open loop of puts, from half to twice the rate that they can sustain.

use std::io;

use hdrhistogram::Histogram;
use quorate_benches::server::Server;
use quorate_load::{Api, Plan, Workload};

use crate::contender::Contender;
use crate::page::{count, number, table};
use crate::settings::Settings;

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    // Small values saturate the leader's CPU, and large ones the disks and replication.
    let small = settings.plan(Workload::Put, 256);
    let mut large = settings.plan(Workload::Put, 256);
    (large.value_bytes, large.keys) = (64 << 10, 100);
    Ok([ramp(settings, small)?, ramp(settings, large)?].join("\n\n"))
}

/// Measures the sustainable rate in a closed loop, then offers multiples of it. Returns a table.
fn ramp(settings: &Settings, mut plan: Plan) -> io::Result<String> {
    let quorate = Contender::quorate(settings, 3)?;
    plan.duration *= settings.rounds;
    quorate.fill(Api::V2, &plan)?;
    let sustainable = quorate.measure(Api::V2, &plan)?.rate;
    (plan.clients, plan.reconnects) = (settings.overload_clients, true);
    let leader_changes =
        || quorate.cluster.members[0].metric("etcd_server_leader_changes_seen_total");
    let mut runs = Vec::new();
    // The last step is repeated to show whether memory keeps growing.
    for factor in [0.5, 1.0, 1.5, 2.0, 2.0] {
        plan.rate = Some(factor * sustainable);
        let before = leader_changes()?;
        let report = quorate.generator(Api::V2)?.run(&plan)?;
        if let Err(error) = report.check() {
            println!("  {factor}×: {error}");
        }
        runs.push((
            factor,
            report,
            quorate.memory(Server::peak)?,
            leader_changes()? - before,
        ));
    }
    let peak = runs
        .iter()
        .map(|(_, report, ..)| report.rate())
        .fold(0.0, f64::max);
    let mut rows = Vec::new();
    for (factor, report, memory, elections) in runs {
        let due = report.succeeded + report.refused + report.failed + report.unsent;
        let share = |requests: u64| format!("{:.0}%", 100.0 * requests as f64 / due as f64);
        let cells = [
            format!("{factor}×"),
            format!("{} k/s", number(report.rate() / 1e3)),
            format!("{:.0}%", 100.0 * report.rate() / peak),
            p99(&report.service_time),
            share(report.refused),
            p99(&report.refusal_time),
            share(report.unsent),
            count(report.failed),
            format!("{memory:.0} MiB"),
            elections.to_string(),
        ];
        rows.push(cells.join(" | "));
    }
    let heading = "Offered | Succeeded | Of peak | p99 of successes | Refused | p99 of refusals | \
                   Not sent | No response | Peak memory | Elections";
    Ok(format!(
        "{}\nValues have {} bytes, and 1× is {} k/s. Each row is one run of {:?} over {} \
         connections.",
        table(heading, &rows),
        count(plan.value_bytes as u64),
        number(sustainable / 1e3),
        plan.duration,
        count(plan.clients as u64),
    ))
}

fn p99(histogram: &Histogram<u64>) -> String {
    if histogram.is_empty() {
        return "–".to_owned();
    }
    format!(
        "{} ms",
        number(histogram.value_at_quantile(0.99) as f64 / 1e6)
    )
}

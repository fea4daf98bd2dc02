//! Compares quorate's v2 API with etcd, a no-op server and optionally an earlier quorate.

use std::io;

use quorate_benches::cluster::Site;
use quorate_benches::server::Server;
use quorate_load::{Api, Plan, Workload};

use crate::chart::Chart;
use crate::contender::{Contender, etcd_name};
use crate::page::{comparison, count, method, table};
use crate::sample::Metric::{self, Cpu, P50, P99, P999, Rate};
use crate::sample::interleave;
use crate::settings::Settings;

/// A name, a load, and the metrics to report.
type Scenario = (&'static str, Plan, &'static [Metric]);

fn scenarios(settings: &Settings, members: usize) -> Vec<Scenario> {
    let put = |clients| settings.plan(Workload::Put, clients);
    let mut get = settings.plan(Workload::Get, 64);
    let fan_out: Scenario = ("500 watchers", settings.fan_out(1, 500), &[Rate]);
    if members == 1 {
        return vec![("put", put(64), &[Rate]), ("get", get, &[Rate]), fan_out];
    }
    get.query = "?quorum=true";
    let mut quorum_mix = settings.plan(Workload::Mixed, 64);
    quorum_mix.query = get.query;
    // Tail latency needs a run that is long enough to include checkpoints.
    let mut long_put = put(64);
    long_put.duration *= 3;
    vec![
        ("put, 1 client", put(1), &[P50]),
        ("put", long_put, &[Rate, P99, P999, Cpu]),
        ("put, 256 clients", put(256), &[Rate]),
        ("quorum get", get, &[Rate]),
        (
            "90% get, 10% put",
            settings.plan(Workload::Mixed, 64),
            &[Rate],
        ),
        ("90% quorum get, 10% put", quorum_mix, &[Rate]),
        fan_out,
    ]
}

pub(crate) fn requests(settings: &Settings) -> io::Result<String> {
    let etcd = etcd_name(&settings.etcd)?;
    let mut chart = Chart::new(["Thousand requests per second", "p99 latency in ms"], &etcd);
    let mut rows = Vec::new();
    for (members, size) in [(1, "1 member"), (3, "3 members")] {
        let mut contenders = Vec::from(Contender::pair(settings, members)?);
        contenders.push(Contender::no_op()?);
        contenders.extend(Contender::baseline(settings, members, &Site::LOOPBACK)?);
        for contender in &contenders {
            contender.fill(Api::V2, &settings.plan(Workload::Put, 64))?;
        }
        for (name, plan, metrics) in scenarios(settings, members) {
            let label = format!("{size}, {name}");
            println!("{label}");
            let samples = interleave(settings.rounds, &contenders, |contender| {
                let mut plan = plan.clone();
                if contender.name == "no-op" {
                    // The no-op server has no background work that a short run could miss.
                    plan.duration /= 3;
                }
                contender.measure(Api::V2, &plan)
            })?;
            // The samples are those of quorate, etcd, the no-op server and the baseline, if any.
            for metric in metrics {
                let values = metric.compare(&samples[0], &samples[1]);
                let no_op = metric.ratio(&samples[2], &samples[1]);
                let (name, baseline) = (metric.name(), settings.baseline_cell(*metric, &samples));
                rows.push(format!("{label} | {name} | {values} | {no_op}{baseline}"));
            }
            if plan.workload != Workload::Watch {
                chart.add(label, |server| {
                    [Rate, P99].map(|metric| metric.of(&samples[server]))
                });
            }
        }
    }
    let baseline = settings.baseline_heading();
    let heading = format!("Workload | Measure | quorate | {etcd} | Ratio | No-op ratio{baseline}");
    Ok([
        chart.save(settings, "v2")?,
        table(&heading, &rows),
        method(settings),
    ]
    .join("\n"))
}

pub(crate) fn memory(settings: &Settings) -> io::Result<String> {
    let mut plan = settings.plan(Workload::Put, 256);
    (plan.requests, plan.duration) = (settings.puts, Plan::DURATION_MAX);
    let mut resident = Vec::new();
    for contender in Contender::pair(settings, 3)? {
        contender.measure(Api::V2, &plan)?;
        resident.push(contender.memory(Server::resident)?);
    }
    let heading = format!(
        "After {} puts to {} keys | quorate | {} | Ratio",
        count(settings.puts),
        count(plan.keys),
        etcd_name(&settings.etcd)?
    );
    let row = comparison("Resident memory, sum of 3 members", &resident, "MiB");
    Ok(table(&heading, &[row]) + "\nOne run.")
}

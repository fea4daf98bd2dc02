//! Measures the v3 API: requests under etcd's own benchmark tool, and the cost of reading one page
//! of a range by store size.

use std::io;

use quorate_benches::cluster::Site;
use quorate_load::{Api, Plan, Workload};

use crate::chart::Chart;
use crate::contender::{Contender, etcd_name};
use crate::page::{count, method, table};
use crate::sample::Metric::{Cpu, P50, P99, Rate};
use crate::sample::interleave;
use crate::scaling::SCATTER;
use crate::settings::Settings;
use crate::tool;

pub(crate) fn requests(settings: &Settings) -> io::Result<String> {
    let etcd = etcd_name(&settings.etcd3)?;
    let mut chart = Chart::new(["Thousand requests per second", "p99 latency in ms"], &etcd);
    let mut rows = Vec::new();
    let plan = settings.plan(Workload::Put, 64);
    let writes = format!("--key-size=8 --val-size=256 --key-space-size={}", plan.keys);
    for (members, size) in [(1, "1 member"), (3, "3 members")] {
        let mut contenders = vec![
            Contender::quorate(settings, members)?,
            Contender::etcd(&settings.etcd3, members)?,
            Contender::no_op()?,
        ];
        contenders.extend(Contender::baseline(settings, members, &Site::LOOPBACK)?);
        for contender in &contenders {
            contender.fill(Api::V3, &plan)?;
        }
        for (name, arguments) in [
            ("put", &*writes),
            ("txn-put", &writes),
            ("range", "/bench/0"),
        ] {
            let label = format!("{size}, {name}");
            println!("{label}");
            let samples = interleave(settings.rounds, &contenders, |contender| {
                let command = |n| format!("{name} --conns=4 --clients=64 --total={n} {arguments}");
                tool::run_long(settings, contender, command)
            })?;
            // The samples are those of quorate, etcd, the no-op server and the baseline, if any.
            for metric in [Rate, Cpu] {
                let values = metric.compare(&samples[0], &samples[1]);
                let no_op = metric.ratio(&samples[2], &samples[1]);
                let (name, baseline) = (metric.name(), settings.baseline_cell(metric, &samples));
                rows.push(format!("{label} | {name} | {values} | {no_op}{baseline}"));
            }
            chart.add(label, |server| {
                [Rate, P99].map(|metric| metric.of(&samples[server]))
            });
        }
    }
    let baseline = settings.baseline_heading();
    let heading = format!("Workload | Measure | quorate | {etcd} | Ratio | No-op ratio{baseline}");
    let (rounds, duration) = (settings.rounds, tool::DURATION_MIN);
    let method = format!("Medians of {rounds} rounds of at least {duration:?}.");
    Ok([chart.save(settings, "v3")?, table(&heading, &rows), method].join("\n"))
}

/// Compares reading a page in a large and a small store, at the current and at an older revision.
pub(crate) fn pages(settings: &Settings) -> io::Result<String> {
    let sizes = [settings.keys, settings.keys / 100];
    let later_writes = settings.keys / 1000;
    let mut stores = Vec::new();
    for keys in sizes {
        let contender = Contender::quorate(settings, 1)?;
        let mut plan = settings.plan(Workload::Put, 64);
        (plan.keys, plan.value_bytes, plan.stride) = (keys, 100, SCATTER);
        contender.fill(Api::V3, &plan)?;
        let revision = contender.generator(Api::V3)?.revision()?;
        (plan.requests, plan.duration) = (later_writes, Plan::DURATION_MAX);
        contender.measure(Api::V3, &plan)?;
        stores.push((contender, revision));
    }
    let mut rows = Vec::new();
    let old = format!("{} writes ago", count(later_writes));
    for (label, is_old) in [("Current", false), (&old, true)] {
        println!("{label}");
        let samples = interleave(settings.rounds, &stores, |(contender, revision)| {
            let mut plan = settings.plan(Workload::Range, 1);
            plan.revision = if is_old { *revision } else { 0 };
            contender.measure(Api::V3, &plan)
        })?;
        for metric in [P50, Cpu] {
            let values = metric.compare(&samples[0], &samples[1]);
            rows.push(format!("{label} | {} | {values}", metric.name()));
        }
    }
    let [large, small] = sizes.map(count);
    let heading = format!("Revision | Measure | {large} keys | {small} keys | Ratio");
    Ok([table(&heading, &rows), method(settings)].join("\n"))
}

//! Measures the cost by number of keys and of watchers, on one member through the v2 API.

use std::io;

use quorate_benches::server::Server;
use quorate_load::{Api, Workload};

use crate::chart::Chart;
use crate::contender::Contender;
use crate::page::{comparison, count, method, table};
use crate::sample::Metric::{Cpu, P99, Rate};
use crate::sample::{Sample, interleave};
use crate::settings::Settings;

/// A prime stride, which spreads even a short run over the whole keyspace.
pub(crate) const SCATTER: u64 = 104_729;

pub(crate) fn keys(settings: &Settings) -> io::Result<String> {
    let mut contenders = Contender::pair(settings, 1)?;
    let etcd = contenders[1].name.clone();
    let mut chart = Chart::new(
        ["Server CPU per put in µs", "Resident memory in MiB"],
        &etcd,
    );
    let mut plan = settings.plan(Workload::Put, 64);
    (plan.keys, plan.value_bytes, plan.stride) = (0, 100, SCATTER);
    let (mut rows, mut loaded) = (Vec::new(), Vec::new());
    for keys in [settings.keys / 100, settings.keys / 10, settings.keys] {
        let label = format!("{} keys", count(keys));
        println!("{label}");
        // The store grows from one size to the next, so only the additional keys are written.
        let mut missing = plan.clone();
        (missing.first_key, missing.keys) = (plan.keys, keys - plan.keys);
        loaded.clear();
        for contender in &contenders {
            contender.fill(Api::V2, &missing)?;
            loaded.push(contender.memory(Server::resident)?);
        }
        plan.keys = keys;
        let samples = interleave(settings.rounds, &contenders, |one| {
            one.measure(Api::V2, &plan)
        })?;
        rows.push(row(&label, &samples));
        chart.add(label, |server| [Cpu.of(&samples[server]), loaded[server]]);
    }
    // Both servers are killed first, so that each restarts alone on the machine.
    let (mut seconds, mut restarted) = (Vec::new(), Vec::new());
    for contender in &mut contenders {
        contender.cluster.members[0].kill()?;
    }
    for mut contender in contenders {
        seconds.push(contender.cluster.members[0].restart()?.as_secs_f64());
        restarted.push(contender.memory(Server::resident)?);
    }
    let largest = table(
        &format!(
            "{} keys, one run | quorate | {etcd} | Ratio",
            count(settings.keys)
        ),
        &[
            comparison("Resident memory after loading", &loaded, "MiB"),
            comparison("Restart after `kill -9`", &seconds, "s"),
            comparison("Resident memory after the restart", &restarted, "MiB"),
        ],
    );
    let by_size = table(
        "Store | Puts (etcd) | p99 (etcd) | Server CPU (etcd)",
        &rows,
    );
    Ok([
        chart.save(settings, "keys")?,
        largest,
        by_size,
        method(settings),
    ]
    .join("\n"))
}

pub(crate) fn watchers(settings: &Settings) -> io::Result<String> {
    let contenders = Contender::pair(settings, 1)?;
    let titles = ["Thousand events per second", "Server CPU per event in µs"];
    let mut chart = Chart::new(titles, &contenders[1].name);
    let mut rows = Vec::new();
    for &watchers in &settings.watchers {
        let label = format!("{} watchers", count(watchers as u64));
        println!("{label}");
        let plan = settings.fan_out(8, watchers);
        let samples = interleave(settings.rounds, &contenders, |one| {
            one.measure(Api::V2, &plan)
        })?;
        rows.push(row(&label, &samples));
        chart.add(label, |server| {
            [Rate, Cpu].map(|metric| metric.of(&samples[server]))
        });
    }
    let by_count = table(
        "Fan-out | Events (etcd) | p99 (etcd) | Server CPU (etcd)",
        &rows,
    );
    Ok([
        chart.save(settings, "watchers")?,
        by_count,
        method(settings),
    ]
    .join("\n"))
}

fn row(label: &str, samples: &[Sample]) -> String {
    let cells = [Rate, P99, Cpu].map(|metric| metric.beside_etcd(samples));
    format!("{label} | {}", cells.join(" | "))
}

//! Measures v3 watch delivery under several kinds of load, and lease keepalives.

use std::io;

use quorate_benches::cluster::Site;
use quorate_load::Api;

use crate::contender::Contender;
use crate::page::table;
use crate::sample::Metric::Rate;
use crate::sample::{Sample, interleave};
use crate::settings::Settings;
use crate::{keepalives, tool};

const WATCH: &str = "watch --streams=20 --watch-per-stream=10 --put-rate=1000000";
/// Each put of `WATCH` reaches 10 watches on each of 20 streams.
const EVENTS_PER_PUT: u64 = 20 * 10;
const KEEPALIVE: &str = "lease-keepalive --conns=4 --clients=64";

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let mut rows = Vec::new();
    let streaming = settings.fan_out(1, 500);
    let watch = |events: u64| format!("{WATCH} --put-total={}", events.div_ceil(EVENTS_PER_PUT));
    for (members, size) in [(1, "1 member"), (3, "3 members")] {
        let mut v3 = Vec::from(Contender::v3_pair(settings, members, &Site::LOOPBACK)?);
        v3.extend(Contender::baseline(settings, members, &Site::LOOPBACK)?);
        // Measures `load` on quorate and etcd, and adds a row to the table.
        let mut add = |name, load: &dyn Fn(&Contender) -> io::Result<Sample>| {
            println!("{size}, {name}");
            let samples = interleave(settings.rounds, &v3, load)?;
            let rates = Rate.compare(&samples[0], &samples[1]);
            let baseline = settings.baseline_cell(Rate, &samples);
            rows.push(format!("{size}, {name} | {rates}{baseline}"));
            io::Result::Ok(())
        };
        add("`benchmark watch`, 20 streams of 10 watches", &|it| {
            tool::run_long(settings, it, watch)
        })?;
        add("500 watchers", &|it| it.measure(Api::V3, &streaming))?;
        add("`benchmark lease-keepalive`, 64 clients", &|it| {
            tool::run_long(settings, it, |total| format!("{KEEPALIVE} --total={total}"))
        })?;
        add("keepalives of 10,000 leases on 4 streams", &|it| {
            keepalives::run(it, settings.duration)
        })?;
    }
    let (rounds, duration) = (settings.rounds, tool::DURATION_MIN);
    let method =
        format!("Medians of {rounds} rounds. Those of etcd's tool last at least {duration:?}.");
    let baseline = settings.baseline_heading();
    let heading = format!("Workload | quorate | etcd | Ratio{baseline}");
    Ok([table(&heading, &rows), method].join("\n"))
}

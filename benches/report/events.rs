//! Measures watch delivery under several kinds of load, and lease keepalives.

use std::io;

use quorate_benches::cluster::Site;
use quorate_load::Api;

use crate::contender::Contender;
use crate::page::table;
use crate::sample::Metric::Rate;
use crate::sample::{Sample, interleave};
use crate::settings::Settings;
use crate::{keepalives, tool};

const WATCH: &str = "watch --streams=20 --watch-per-stream=10 --put-total=1000 --put-rate=1000000";
/// Each of the 1,000 puts of `WATCH` reaches 10 watches on each of 20 streams.
const WATCH_EVENTS: u64 = 20 * 10 * 1000;

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let mut rows = Vec::new();
    let streaming = settings.fan_out(1, 500);
    // In lock step, the next put waits until every watcher has received the previous one.
    let mut lock_step = streaming.clone();
    lock_step.window = 1;
    let total = settings.v3_requests;
    let keepalive = format!("lease-keepalive --conns=4 --clients=64 --total={total}");
    for (members, size) in [(1, "1 member"), (3, "3 members")] {
        let mut v3 = Vec::from(Contender::v3_pair(settings, members, &Site::LOOPBACK)?);
        let mut v2 = Vec::from(Contender::pair(settings, members)?);
        for contenders in [&mut v3, &mut v2] {
            contenders.extend(Contender::baseline(settings, members, &Site::LOOPBACK)?);
        }
        // Measures `load` on quorate and etcd, and adds a row to the table.
        let mut add =
            |name, pair: &[Contender], load: &dyn Fn(&Contender) -> io::Result<Sample>| {
                println!("{size}, {name}");
                let samples = interleave(settings.rounds, pair, load)?;
                let rates = Rate.compare(&samples[0], &samples[1]);
                let baseline = settings.baseline_cell(Rate, &samples);
                rows.push(format!("{size}, {name} | {rates}{baseline}"));
                io::Result::Ok(())
            };
        add(
            "v3 `benchmark watch`, 20 streams of 10 watches",
            &v3,
            &|it| tool::run(settings, it, it.cluster.leader()?, WATCH, WATCH_EVENTS),
        )?;
        add("v3, 500 watchers", &v3, &|it| {
            it.measure(Api::V3, &streaming)
        })?;
        add("v3, 500 watchers in lock step", &v3, &|it| {
            it.measure(Api::V3, &lock_step)
        })?;
        add("v2, 500 watchers in lock step", &v2, &|it| {
            it.measure(Api::V2, &lock_step)
        })?;
        add("v3 `benchmark lease-keepalive`, 64 clients", &v3, &|it| {
            tool::run(settings, it, it.cluster.leader()?, &keepalive, total)
        })?;
        add("v3, keepalives of 10,000 leases on 4 streams", &v3, &|it| {
            keepalives::run(it, settings.duration)
        })?;
    }
    let method = format!("Medians of {} rounds.", settings.rounds);
    let baseline = settings.baseline_heading();
    let heading = format!("Workload | quorate | etcd | Ratio{baseline}");
    Ok([table(&heading, &rows), method].join("\n"))
}

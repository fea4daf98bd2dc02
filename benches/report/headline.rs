//! Measures three members in runs long enough to include background work.

use std::io;
use std::time::Duration;

use quorate_benches::cluster::Site;
use quorate_load::{Api, Plan, Workload};

use crate::contender::{Contender, etcd_name};
use crate::keepalives;
use crate::link::{FAR, Link, NEAR};
use crate::page::table;
use crate::sample::Metric::{P99, Rate};
use crate::sample::{Sample, interleave};
use crate::settings::Settings;

const DURATION_MIN: Duration = Duration::from_secs(30);
const MEMBERS: usize = 3;
const ROUND_TRIP_MILLIS: u64 = 30;

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let duration = settings.duration.max(DURATION_MIN);
    let long = |mut plan: Plan| {
        plan.duration = duration;
        plan
    };
    let plan = |workload, clients| long(settings.plan(workload, clients));
    let mut rows = Vec::new();
    // Measures `load` on quorate and etcd, and adds a row to the table.
    let mut add = |name, pair: &[Contender], load: &dyn Fn(&Contender) -> io::Result<Sample>| {
        println!("{name}");
        let samples = interleave(settings.rounds, pair, load)?;
        let rates = Rate.compare(&samples[0], &samples[1]);
        let latency = P99.beside_etcd(&samples);
        rows.push(format!("{name} | {rates} | {latency}"));
        io::Result::Ok(())
    };
    let link = Link::new()?;
    link.set_round_trip(ROUND_TRIP_MILLIS);

    let mut kubernetes = plan(Workload::Kubernetes, 256);
    (kubernetes.compacts, kubernetes.keys) = (true, settings.keys / 20);
    for (name, api, plan) in [
        ("Kubernetes updates, 256 clients", Api::V3, kubernetes),
        ("v3 put", Api::V3, plan(Workload::Put, 64)),
        ("v3 get", Api::V3, plan(Workload::Get, 64)),
        ("v3, 500 watchers", Api::V3, long(settings.fan_out(1, 500))),
        ("v2 put", Api::V2, plan(Workload::Put, 64)),
        ("v2, 90% get, 10% put", Api::V2, plan(Workload::Mixed, 64)),
    ] {
        let pair = match api == Api::V2 {
            true => Contender::pair(settings, MEMBERS)?,
            false => Contender::v3_pair(settings, MEMBERS, &Site::LOOPBACK)?,
        };
        pair.iter().try_for_each(|it| it.fill(api, &plan))?;
        add(name, &pair, &|it| it.measure(api, &plan))?;
    }
    add(
        "Keepalives of 10,000 leases",
        &Contender::v3_pair(settings, MEMBERS, &Site::LOOPBACK)?,
        &|it| keepalives::run(it, duration),
    )?;

    // Only these last members reach each other through the link, and see its round trip.
    let (mut site, put) = (Site::LOOPBACK, plan(Workload::Put, 16));
    (site.listening, site.advertised) = (NEAR, FAR);
    let pair = Contender::v3_pair(settings, MEMBERS, &site)?;
    add("30 ms round trip, put, 16 clients", &pair, &|it| {
        it.measure(Api::V3, &put)
    })?;
    add("The same at a follower", &pair, &|it| {
        it.measure_at(it.follower()?, Api::V3, &put)
    })?;

    let (v3, v2) = (etcd_name(&settings.etcd3)?, etcd_name(&settings.etcd)?);
    let rounds = settings.rounds;
    let method = format!("{rounds} × {duration:?} each, against {v3}, and {v2} for v2.");
    let heading = "Workload | quorate | etcd | Ratio | p99 (etcd)";
    Ok([table(heading, &rows), method].join("\n"))
}

//! Searches for the highest rate of Kubernetes updates that stays within the latency limit.

use std::io;
use std::time::Duration;

use quorate_benches::cluster::Site;
use quorate_benches::load::target;
use quorate_load::{Api, Generator, RateSearch, Workload};

use crate::contender::{Contender, about, etcd_name};
use crate::page::{comparison, count, table};
use crate::settings::Settings;

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let mut plan = settings.plan(Workload::Kubernetes, 256);
    (plan.compacts, plan.connections) = (true, 1);
    plan.duration *= 2;
    // Enough data that quorate defers the compaction of its tables, as it does for large stores.
    plan.keys = settings.keys / 20;
    let mut rows = Vec::new();
    for (members, size) in [(1, "1 member"), (3, "3 members")] {
        let mut runs = Vec::new();
        for contender in Contender::v3_pair(settings, members, &Site::LOOPBACK)? {
            // Each of three API servers has one connection.
            let addresses = contender.cluster.addresses().into_iter().cycle().take(3);
            let generator = Generator::new(target(&Vec::from_iter(addresses), Api::V3))?;
            generator.fill(&plan).map_err(about(&contender.name))?;
            runs.push((contender, generator, RateSearch::default()));
        }
        // The two searches take turns, one run at a time.
        while runs.iter().any(|(.., search)| search.next_rate().is_some()) {
            for (contender, generator, search) in &mut runs {
                let Some(rate) = search.next_rate() else {
                    continue;
                };
                plan.rate = Some(rate);
                let report = match generator.run(&plan) {
                    // After a lower rate has succeeded, an error only marks this one as too high.
                    Err(error) if search.sustained().is_some() => {
                        println!("  {:12} {rate:6.0}/s  {error}", contender.name);
                        search.record_failure(rate);
                        continue;
                    }
                    report => report.map_err(about(&contender.name))?,
                };
                let p99 = report.quantile(0.99);
                let delay = Duration::from_nanos(report.watch_delay.value_at_quantile(0.99));
                let name = &contender.name;
                println!("  {name:12} {rate:6.0}/s  p99 {p99:.1?}  watch delay {delay:.1?}");
                search.record(rate, report);
            }
        }
        let rates = runs
            .iter()
            .map(|(.., search)| search.sustained().map_or(0.0, |&(rate, _)| rate));
        rows.push(comparison(size, &rates.collect::<Vec<_>>(), "per second"));
    }
    let (objects, etcd) = (count(plan.keys), etcd_name(&settings.etcd3)?);
    let heading = format!("Updates of {objects} objects | quorate | {etcd} | Ratio");
    let method = format!("One search with runs of {:?}.", plan.duration);
    Ok([table(&heading, &rows), method].join("\n"))
}

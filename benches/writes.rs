//! End-to-end write throughput of real server processes: one and three members, v2 and v3.
//!
//! One iteration is one durable put of 256 bytes at the leader. Each benchmark also prints the
//! latency percentiles of all its requests, including those of the warm-up.
#![allow(clippy::print_stdout, reason = "benchmarks print their results")]

use std::cell::LazyCell;

use criterion::{Criterion, SamplingMode, Throughput};
use quorate_benches::arguments::is_bench;
use quorate_benches::cluster::Cluster;
use quorate_benches::load;
use quorate_benches::server::quorate_binary;
use quorate_load::{Api, Generator, Report};

fn main() {
    // `cargo test --benches` must not start a release build of the server.
    if !is_bench() {
        return;
    }
    let mut criterion = Criterion::default().sample_size(10).configure_from_args();
    for members in [1, 3] {
        for (name, api) in [("v2", Api::V2), ("v3", Api::V3)] {
            puts(&mut criterion, name, api, members);
        }
    }
    criterion.final_summary();
}

fn puts(criterion: &mut Criterion, name: &str, api: Api, members: usize) {
    // Benchmarks that are filtered out start no cluster.
    let cluster = LazyCell::new(|| {
        let program = quorate_binary().expect("the server builds");
        Cluster::start(&program, members, &[]).expect("the cluster starts")
    });
    let mut group = criterion.benchmark_group(format!("put/{name}/members={members}"));
    group
        .throughput(Throughput::Elements(1))
        .sampling_mode(SamplingMode::Flat);
    for clients in [1, 64, 256] {
        let mut total = Report::default();
        group.bench_function(format!("clients={clients}"), |bencher| {
            let leader = cluster.leader().expect("a leader").address;
            let generator = Generator::new(load::target(&[leader], api)).expect("a valid target");
            bencher.iter_custom(|requests| {
                let mut plan = load::puts(clients, 10_000, 256);
                plan.requests = requests;
                let report = generator.run(&plan).expect("the leader responds");
                report.check().expect("every put succeeds");
                total.latency += &report.latency;
                total.succeeded += report.succeeded;
                total.elapsed += report.elapsed;
                report.elapsed
            });
        });
        if !total.latency.is_empty() {
            println!("{}\n", load::summary(&total));
        }
    }
    group.finish();
}

//! Defines the report's command line, and builds load plans from it.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};
use quorate_benches::server::quorate_binary;
use quorate_load::{Plan, Workload};
use quorate_util::values;

use crate::sample::{Metric, Sample};

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Section {
    /// Three members, in runs of at least 30 s
    #[cfg(target_os = "linux")]
    Headline,
    /// CPU time of single requests, events and keepalives
    Quiet,
    /// Throughput, latency and CPU time of the v2 API
    V2,
    /// The same for v3, under etcd's benchmark tool
    V3,
    /// Throughput and CPU time of v3 over mutual TLS
    Tls,
    /// Thousands of TLS clients that connect at once
    Reconnects,
    /// Three members with added network and disk latency
    #[cfg(target_os = "linux")]
    Network,
    /// The pause of writes when the leader is killed, stopped or frozen
    #[cfg(target_os = "linux")]
    Failover,
    /// The highest rate of Kubernetes updates within 100 ms
    Kubernetes,
    /// Watch delivery and lease keepalives
    Events,
    /// Time, disk writes and memory for large and small v3 values
    Values,
    /// A page of 500 keys in a small and a large store
    Pages,
    /// An open loop at up to twice the sustainable rate
    Overload,
    /// Cost by number of watchers
    Watchers,
    /// Memory of a small store after sustained writes
    Memory,
    /// Cost by number of keys, and restart time
    Keys,
    /// CPU time, disk writes and memory without requests
    Idle,
    /// Lag and cost of a continuous backup at 2,000 writes a second
    Backup,
}

/// Measures quorate beside etcd, and regenerates the tables and charts of benches/README.md
#[derive(Parser)]
pub(crate) struct Settings {
    /// Sections to regenerate [default: all]
    pub(crate) sections: Vec<Section>,
    /// The server to measure [default: a new release build]
    #[arg(long, value_name = "PROGRAM")]
    quorate: Option<PathBuf>,
    /// An earlier quorate to compare with in the sections v2, v3, network and events
    #[arg(long, value_name = "PROGRAM")]
    pub(crate) baseline: Option<PathBuf>,
    /// The baseline's name on the page, such as its commit
    #[arg(long, default_value = "baseline", value_name = "NAME")]
    pub(crate) baseline_name: String,
    /// etcd for v2 workloads
    #[arg(long, default_value = "etcd", value_name = "PROGRAM")]
    pub(crate) etcd: PathBuf,
    /// etcd for v3 workloads
    #[arg(long, default_value = "etcd", value_name = "PROGRAM")]
    pub(crate) etcd3: PathBuf,
    /// etcd's tools/benchmark
    #[arg(long, default_value = "benchmark", value_name = "PROGRAM")]
    pub(crate) etcd_benchmark: PathBuf,
    /// The page to update; charts go into the directory `charts` beside it
    #[arg(long, default_value = "benches/README.md")]
    pub(crate) page: PathBuf,
    /// Runs of each workload on each server
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
    /// Length of a run
    #[arg(long, default_value = "1.5s", value_parser = values::duration)]
    pub(crate) duration: Duration,
    /// Requests in a short run of etcd's benchmark tool
    #[arg(long, default_value_t = 15_000, value_parser = value_parser!(u64).range(1..))]
    pub(crate) v3_requests: u64,
    /// Keys in a large store; a small one has a hundredth of that
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1000..))]
    pub(crate) keys: u64,
    /// Writes before the memory of a small store is measured
    #[arg(long, default_value_t = 400_000)]
    pub(crate) puts: u64,
    /// Numbers of watchers
    #[arg(long, default_value = "10,100,1000,5000", value_delimiter = ',')]
    pub(crate) watchers: Vec<usize>,
    /// Connections in the overload experiment
    #[arg(long, default_value_t = 4096)]
    pub(crate) overload_clients: usize,
    /// TLS clients that connect at once
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u64).range(1..=50_000))]
    pub(crate) reconnect_clients: u64,
    /// The time after which those clients give up
    #[arg(long, default_value = "2m", value_parser = values::duration)]
    pub(crate) reconnect_timeout: Duration,
}

impl Settings {
    pub(crate) fn quorate(&self) -> io::Result<PathBuf> {
        self.quorate.clone().map_or_else(quorate_binary, Ok)
    }

    /// The last cell of a table's heading, if there is a baseline.
    pub(crate) fn baseline_heading(&self) -> String {
        let cell = |_| format!(" | quorate ÷ {}", self.baseline_name);
        self.baseline.as_ref().map_or_else(String::new, cell)
    }

    /// The cell below that heading. quorate's sample is the first, and the baseline's the last.
    pub(crate) fn baseline_cell(&self, metric: Metric, samples: &[Sample]) -> String {
        match (&self.baseline, samples) {
            (Some(_), [ours, .., baseline]) => format!(" | {}", metric.ratio(ours, baseline)),
            _ => String::new(),
        }
    }

    /// One run on a small store.
    pub(crate) fn plan(&self, workload: Workload, clients: usize) -> Plan {
        let mut plan = Plan::new(workload, clients);
        plan.duration = self.duration;
        plan.keys = self.keys / 100;
        plan.reconnects = false;
        plan
    }

    /// One run in which `watchers` follow the changes of a single short value.
    pub(crate) fn fan_out(&self, writers: usize, watchers: usize) -> Plan {
        let mut plan = self.plan(Workload::Watch, writers);
        (plan.watchers, plan.keys, plan.value_bytes) = (watchers, 1, 8);
        plan
    }
}

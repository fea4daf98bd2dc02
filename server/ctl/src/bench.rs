//! `bench`: measures throughput and latency with keys below a fresh prefix, then deletes them.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::{Args, value_parser};
use hdrhistogram::Histogram;
use quorate_load::{Api, Generator, Plan, RateSearch, Report, Target, Workload};
use quorate_util::values;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use crate::error::{Error, Result, exit};
use crate::options::{self, Options};
use crate::output::{self, errln, outln, printable};
use crate::signals::{Signals, exit_code};

const QUANTILES: [(&str, f64); 5] = [
    ("p50", 0.5),
    ("p90", 0.9),
    ("p99", 0.99),
    ("p99.9", 0.999),
    ("max", 1.0),
];

#[derive(Args)]
pub(crate) struct Bench {
    #[arg(default_value = "put")]
    workload: Workload,
    /// Requests in flight; in v2, each has its own connection
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// gRPC connections per endpoint
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Stop after this time [default: 10s, unless --requests is given]
    #[arg(long, value_parser = values::duration)]
    duration: Option<Duration>,
    /// Stop after this many requests
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    requests: Option<u64>,
    /// Send this many requests per second, and count latency from when each was due
    #[arg(long)]
    rate: Option<f64>,
    /// Number of keys
    #[arg(long, default_value_t = 1000)]
    keys: u64,
    /// Choose each key at random instead of in turn
    #[arg(long)]
    random: bool,
    /// In the kubernetes workload, imitate a cluster of this size: sets the keys and the rate
    #[arg(long, conflicts_with = "keys", value_parser = value_parser!(u32).range(1..=1_000_000))]
    nodes: Option<u32>,
    /// In the kubernetes workload, read pages at the rate of one full list in this time [default:
    /// list one resource after another, a second apart]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    list_interval: Option<Duration>,
    /// Size of each value
    #[arg(long, default_value = "256", value_name = "BYTES", value_parser = values::bytes)]
    value_size: u64,
    /// Keys per page of a v3 range; 0 for all
    #[arg(long, default_value_t = 500)]
    limit: u32,
    /// Number of watchers in the watch workload
    #[arg(long, default_value_t = 100)]
    watchers: usize,
    /// Events of the watch workload that may be undelivered; 1 waits for every watcher
    #[arg(long, default_value_t = 20)]
    window: u32,
    /// Compact every second in the kubernetes workload. This discards the history of all keys
    #[arg(long)]
    compact: bool,
    /// Allow stale reads instead of linearizable ones
    #[arg(long)]
    local: bool,
    /// Directory in which to create the temporary prefix
    #[arg(long, default_value = "/")]
    prefix: String,
    /// Use the keys directly below --prefix, overwriting any that exist, and keep them afterwards
    #[arg(long, requires = "prefix")]
    keep: bool,
}

impl Bench {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        if options.http3 {
            return Err(Error::new("bench uses HTTP/1.1 or gRPC; remove --http3"));
        }
        if self.nodes.is_some() && self.workload != Workload::Kubernetes {
            return Err(Error::new("--nodes needs the kubernetes workload"));
        }
        if self.list_interval.is_some() && self.workload != Workload::Kubernetes {
            return Err(Error::new("--list-interval needs the kubernetes workload"));
        }
        let plan = self.plan();
        plan.validate()?;
        let target = self.target(options).await?;
        let work = move |generator: &Generator| measure(generator, &plan);
        let (report, ending) = with_generator(target, self.keep, work).await?;
        if options.is_json() {
            print_json(&report);
        } else {
            self.print(&report);
        }
        report.check().map_err(request_failed)?;
        ending
    }

    fn plan(&self) -> Plan {
        let mut plan = Plan::new(self.workload, self.clients);
        if let Some(requests) = self.requests {
            (plan.requests, plan.duration) = (requests, Plan::DURATION_MAX);
        }
        plan.duration = self.duration.unwrap_or(plan.duration);
        plan.connections = self.connections;
        plan.watchers = self.watchers;
        plan.window = self.window;
        plan.compacts = self.compact;
        plan.list_interval = self.list_interval;
        plan.keys = self.keys;
        plan.random = self.random.then(RandomState::new);
        if let Some(nodes) = self.nodes {
            plan.set_nodes(nodes);
        }
        plan.rate = self.rate.or(plan.rate);
        plan.value_bytes = usize::try_from(self.value_size).unwrap_or(usize::MAX);
        plan.limit = self.limit;
        plan.serializable = self.local;
        plan.query = if self.local {
            "?quorum=false"
        } else {
            "?quorum=true"
        };
        plan
    }

    async fn target(&self, options: &Options) -> Result<Target> {
        let mut endpoints = options.endpoint_urls().await?;
        if options.uses_default_endpoints() {
            // The second default is a fallback port, not another member.
            endpoints.truncate(1);
        }
        options.check_endpoints(&endpoints).await?;
        let (parent, id) = (
            self.prefix.trim_end_matches('/'),
            RandomState::new().hash_one(0),
        );
        let prefix = if self.keep {
            parent.to_owned()
        } else {
            format!("{parent}/quorate-bench-{id:016x}")
        };
        // Only v3 has the kubernetes workload, which reports a contradicting flag.
        let is_v3_only = self.workload == Workload::Kubernetes && options.api_flag.is_none();
        let api = match options.api {
            options::Api::V2 if !is_v3_only => Api::V2,
            options::Api::V2 | options::Api::V3 => Api::V3,
        };
        let mut target = Target::new(endpoints, api, &prefix);
        target.trust = options.trust()?;
        target.grpc.skips_verification = options.grpc.skips_verification;
        target.timeout = options.total_timeout;
        target.credentials = options.credentials()?;
        Ok(target)
    }

    fn print(&self, report: &Report) {
        let Report {
            succeeded,
            elapsed,
            refused,
            failed,
            unsent,
            ..
        } = report;
        let unit = if self.workload == Workload::Watch {
            "events"
        } else {
            "requests"
        };
        outln!(
            "{succeeded} {unit} in {elapsed:.2?}: {:.0} per second",
            report.rate()
        );
        if refused + failed + unsent > 0 {
            outln!("{refused} refused, {failed} without a response, {unsent} due but not sent");
        }
        let row = |name: &str, histogram: &Histogram<u64>| {
            let cells = QUANTILES.map(|(_, at)| format!("{:.3}", milliseconds(histogram, at)));
            [&[name.to_owned()][..], &cells].concat()
        };
        let mut rows = vec![row("latency", &report.latency)];
        if self.rate.is_some() || self.workload == Workload::Kubernetes {
            rows.push(row("service time", &report.service_time));
        }
        for (name, times) in [
            ("watch delay", &report.watch_delay),
            ("list page", &report.page_time),
        ] {
            rows.extend((!times.is_empty()).then(|| row(name, times)));
        }
        if *refused > 0 {
            rows.push(row("refusal time", &report.refusal_time));
        }
        output::table(
            &[&["ms"][..], &QUANTILES.map(|(name, _)| name)].concat(),
            &rows,
        );
    }
}

/// Runs `work` on another thread, and deletes the target's keys unless `keep` is set. The second
/// result is an error if the cleanup failed or a signal cut the work short.
pub(crate) async fn with_generator<T: Send + 'static>(
    target: Target,
    keep: bool,
    work: impl FnOnce(&Generator) -> io::Result<T> + Send + 'static,
) -> Result<(T, Result<()>)> {
    let prefix = target.prefix.clone();
    // Each v2 client has its own connection.
    let _limit = quorate_util::files::raise_limit();
    let mut signals = Signals::new()?;
    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&interrupted);
    let mut task = spawn_blocking(move || -> Result<_> {
        let mut generator = Generator::new(target)?;
        generator.interrupted = flag;
        let clean_up = || if keep { Ok(()) } else { generator.clean_up() };
        // Deleting first proves that this user can remove the keys afterwards.
        clean_up().map_err(request_failed)?;
        Ok((work(&generator), clean_up()))
    });
    let mut status = Ok(());
    let (result, cleanup) = loop {
        tokio::select! {
            finished = &mut task => break finished.map_err(Error::new)??,
            signal = signals.recv() => {
                let stopped = Error::silent(exit_code(signal.as_raw()));
                // The first signal ends the run and lets it clean up. A second one exits at once.
                if interrupted.swap(true, Ordering::Relaxed) {
                    errln!("keys may remain below {prefix}");
                    return Err(stopped);
                }
                status = Err(stopped);
            }
        }
    };
    if cleanup.is_err() {
        errln!("cleanup failed; keys may remain below {prefix}");
    }
    let ending = cleanup.map_err(request_failed).and(status);
    Ok((result.map_err(request_failed)?, ending))
}

fn measure(generator: &Generator, plan: &Plan) -> io::Result<Report> {
    let mut setup = plan.clone();
    if matches!(plan.workload, Workload::Put | Workload::Watch) {
        // These need no keys. One write makes a wrong API or value size fail before the
        // measurement.
        setup.keys = 1;
    }
    generator.fill(&setup)?;
    let is_open_ended = plan.rate.is_none() && plan.requests == u64::MAX;
    if plan.workload == Workload::Kubernetes && is_open_ended {
        return search(generator, plan.clone());
    }
    generator.run(plan)
}

fn search(generator: &Generator, mut plan: Plan) -> io::Result<Report> {
    let (mut search, limit) = (RateSearch::default(), RateSearch::LIMIT);
    while let Some(rate) = search.next_rate() {
        plan.rate = Some(rate);
        let report = match generator.run(&plan) {
            // The search overloads the cluster on purpose, so lists and watches may time out.
            Err(error) if search.sustained().is_some() => {
                errln!(
                    "{rate:.0} updates per second: {}",
                    printable(&error.to_string())
                );
                search.record_failure(rate);
                continue;
            }
            report => report?,
        };
        if generator.interrupted.load(Ordering::Relaxed) {
            return Ok(report);
        }
        let error = report
            .check()
            .err()
            .map(|it| printable(&it.to_string()).to_string());
        let verdict = match search.record(rate, report) {
            true => format!("p99 and watch delay are under {limit:?}"),
            false => error.unwrap_or_else(|| format!("p99 or watch delay is over {limit:?}")),
        };
        errln!("{rate:.0} updates per second: {verdict}");
    }
    let sustained = search.sustained().map(|(_, report)| report.clone());
    sustained.ok_or_else(|| io::Error::other(format!("no rate met the limit of {limit:?}")))
}

fn request_failed(error: io::Error) -> Error {
    Error::new(printable(&error.to_string())).with_exit(exit::REQUEST_FAILED)
}

fn milliseconds(histogram: &Histogram<u64>, quantile: f64) -> f64 {
    histogram.value_at_quantile(quantile) as f64 / 1e6
}

fn print_json(report: &Report) {
    let quantiles = |histogram: &Histogram<u64>| {
        let pairs = QUANTILES.map(|(name, at)| (name, milliseconds(histogram, at)));
        (!histogram.is_empty()).then(|| Value::from_iter(pairs))
    };
    output::json(&json!({
        "seconds": report.elapsed.as_secs_f64(),
        "perSecond": report.rate(),
        "succeeded": report.succeeded,
        "refused": report.refused,
        "failed": report.failed,
        "unsent": report.unsent,
        "latencyMs": quantiles(&report.latency),
        "serviceTimeMs": quantiles(&report.service_time),
        "watchDelayMs": quantiles(&report.watch_delay),
        "listPages": report.page_time.len(),
        "listPageMs": quantiles(&report.page_time),
        "refusalTimeMs": quantiles(&report.refusal_time),
    }));
}

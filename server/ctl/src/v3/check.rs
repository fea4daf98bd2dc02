//! `check perf` and `check datascale`: etcdctl's fixed loads and verdicts, on the load generator.

use std::time::Duration;
use std::{fmt, io};

use clap::{Args, Subcommand};
use quorate_client::v3::KeyRange;
use quorate_load::{Api, Generator, Plan, Report, Target, Workload};
use quorate_proto as pb;
use quorate_util::values;
use serde_json::json;
use tokio::runtime::Handle;

use super::context::Context;
use super::print::unsupported;
use crate::bench::with_generator;
use crate::client::{self, Request};
use crate::error::{Error, Result, exit};
use crate::output::{self, errln, printable};

// etcdctl's limits for `perf`.
const RATE_SHARE_MIN: f64 = 0.9;
const SLOWEST_SECONDS_MAX: f64 = 0.5;
const DEVIATION_SECONDS_MAX: f64 = 0.1;

// The size of etcdctl's key and value together. The generator's keys are short.
const PERF_PAIR_BYTES: usize = 1280;
const DATASCALE_PAIR_BYTES: usize = 1024;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Write at a fixed rate for a minute, and check throughput and latency
    Perf {
        /// The prefix of the temporary keys, which must have none yet
        #[arg(long, default_value = "/etcdctl-check-perf/")]
        prefix: String,
        /// How long to write
        #[arg(long, default_value = "1m", value_parser = values::duration)]
        duration: Duration,
        #[command(flatten)]
        flags: Flags,
    },
    /// Write many keys, and show how much the first endpoint's memory grows
    Datascale {
        /// The prefix of the temporary keys, which must have none yet
        #[arg(long, default_value = "/etcdctl-check-datascale/")]
        prefix: String,
        #[command(flatten)]
        flags: Flags,
    },
}

#[derive(Args)]
pub(super) struct Flags {
    /// The size of the load: s, m, l or xl
    #[arg(long, default_value = "s")]
    load: String,
    /// Compact afterwards. This discards the history of all keys
    #[arg(long)]
    auto_compact: bool,
    /// Defragment each endpoint afterwards
    #[arg(long)]
    auto_defrag: bool,
}

type PrintLine = fn(fmt::Arguments<'_>);

struct Load {
    clients: usize,
    rate: f64,
    keys: u64,
}

impl Command {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        match self {
            Self::Perf {
                prefix,
                duration,
                flags,
            } => perf(context, &prefix, duration, &flags).await,
            Self::Datascale { prefix, flags } => datascale(context, &prefix, &flags).await,
        }
    }
}

async fn perf(context: &Context, prefix: &str, duration: Duration, flags: &Flags) -> Result<()> {
    let Load { clients, rate, .. } = flags.load()?;
    let mut plan = new_keys(clients, PERF_PAIR_BYTES);
    (plan.rate, plan.duration) = (Some(rate), duration);
    plan.validate()?;
    let work = move |generator: &Generator| {
        errln!("Writing {rate} keys per second for {duration:?}");
        generator.run(&plan)
    };
    let report = flags.run(context, prefix, work).await?;

    let say = commentary(context);
    let mut has_passed = print_errors(&report, say);
    for (is_met, line) in verdicts(&report, rate) {
        say(format_args!("{line}"));
        has_passed &= is_met;
    }
    let result = json!({ "passed": has_passed, "writesPerSecond": report.rate() });
    if !has_passed {
        context.report("FAIL", &result);
        return Err(Error::silent(exit::FAILURE));
    }
    context.report("PASS", &result);
    Ok(())
}

fn verdicts(report: &Report, rate: f64) -> [(bool, String); 3] {
    let verdict = |is_met: bool, pass: &str, fail: &str, figure: String| {
        let text = if is_met { pass } else { fail };
        (is_met, format!("{text} {figure}"))
    };
    let slowest = report.service_time.max() as f64 / 1e9;
    let deviation = report.service_time.stdev() / 1e9;
    [
        verdict(
            report.rate() > rate * RATE_SHARE_MIN,
            "PASS: Throughput is",
            "FAIL: Throughput too low:",
            format!("{:.0} writes/s", report.rate()),
        ),
        verdict(
            slowest <= SLOWEST_SECONDS_MAX,
            "PASS: Slowest request took",
            "Slowest request took too long:",
            format!("{slowest:.6}s"),
        ),
        verdict(
            deviation <= DEVIATION_SECONDS_MAX,
            "PASS: Stddev is",
            "Stddev too high:",
            format!("{deviation:.6}s"),
        ),
    ]
}

async fn datascale(context: &Context, prefix: &str, flags: &Flags) -> Result<()> {
    let Load { clients, keys, .. } = flags.load()?;
    let mut plan = new_keys(clients, DATASCALE_PAIR_BYTES);
    (plan.requests, plan.duration) = (keys, Plan::DURATION_MAX);
    // The run has no time limit, and a dead member would cost every remaining key a timeout.
    plan.reconnects = false;
    let (http, runtime) = (
        client::Client::new(&context.options).await?,
        Handle::current(),
    );
    let say = commentary(context);
    let work = move |generator: &Generator| -> io::Result<(Report, f64)> {
        let memory = || {
            runtime.block_on(resident_bytes(&http)).map_err(|error| {
                io::Error::other(format!("cannot read the member's memory usage: {error}"))
            })
        };
        let before = memory()?;
        say(format_args!(
            "Start data scale check for work load [{keys} key-value pairs, \
             {DATASCALE_PAIR_BYTES} bytes per key-value, {clients} concurrent clients]."
        ));
        let report = generator.run(&plan)?;
        Ok((report, memory()? - before))
    };
    let (report, growth) = flags.run(context, prefix, work).await?;
    if !print_errors(&report, say) {
        return Err(Error::silent(exit::FAILURE));
    }
    let megabytes = growth / f64::from(1_u32 << 20);
    let text = format!("PASS: Approximate system memory used : {megabytes:.2} MB.");
    context.report(&text, &json!({ "passed": true, "memoryBytes": growth }));
    Ok(())
}

async fn resident_bytes(http: &client::Client) -> Result<f64> {
    const NAME: &str = "process_resident_memory_bytes";
    let url = http.seeds().first().map_or("", String::as_str);
    let response = http.send_to(url, Request::get("/metrics")).await?;
    let body = response.success()?.body;
    let value = |line: &str| line.strip_prefix(NAME)?.trim().parse::<f64>().ok();
    let found = String::from_utf8_lossy(&body).lines().find_map(value);
    found.ok_or_else(|| Error::new(format!("{url}/metrics has no {NAME}")))
}

const fn new_keys(clients: usize, value_bytes: usize) -> Plan {
    let mut plan = Plan::new(Workload::Put, clients);
    plan.keys = u64::MAX;
    plan.value_bytes = value_bytes;
    plan
}

/// Prints the lines before the result: on stderr, if the result is JSON.
fn commentary(context: &Context) -> PrintLine {
    match context.options.is_json() {
        true => output::stderr_line,
        false => output::stdout_line,
    }
}

fn print_errors(report: &Report, say: PrintLine) -> bool {
    let Some(first) = &report.first_error else {
        return true;
    };
    let count = report.refused + report.failed;
    say(format_args!("FAIL: too many errors"));
    say(format_args!("FAIL: ERROR({}) -> {count}", printable(first)));
    false
}

impl Flags {
    fn load(&self) -> Result<Load> {
        let (clients, rate, keys) = match self.load.as_str() {
            "s" | "small" => (50, 150.0, 10_000),
            "m" | "medium" => (200, 1_000.0, 100_000),
            "l" | "large" => (500, 8_000.0, 1_000_000),
            "xl" | "xLarge" => (1_000, 15_000.0, 3_000_000),
            other => {
                let message = format!("unknown load option {other}; use s, m, l or xl");
                return Err(unsupported(message));
            }
        };
        Ok(Load {
            clients,
            rate,
            keys,
        })
    }

    /// Runs `work` below `prefix` and cleans up. An interrupted run has no result.
    async fn run<T: Send + 'static>(
        &self,
        context: &Context,
        prefix: &str,
        work: impl FnOnce(&Generator) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (client, options) = (context.connect().await?, &context.options);
        // The cleanup deletes every key below the prefix, so none may be the user's.
        let mut first_key = KeyRange::prefix(prefix.as_bytes()).request();
        (first_key.limit, first_key.keys_only) = (1, true);
        if !client.call(first_key.clone()).await?.kvs.is_empty() {
            let message = format!("prefix {prefix:?} has keys; choose another --prefix");
            return Err(Error::new(message).with_exit(exit::v3::INVALID_INPUT));
        }
        let parent = prefix.strip_suffix('/').unwrap_or(prefix);
        let mut target = Target::new(client.urls().to_vec(), Api::V3, parent);
        target.trust = options.trust()?;
        target.credentials = options.credentials()?;
        target.token.clone_from(&options.token);
        target.grpc.skips_verification = options.grpc.skips_verification;
        let finished = with_generator(target, false, work).await;
        let (result, ending) = finished.map_err(|error| error.with_exit(exit::FAILURE))?;
        ending?;
        let say = commentary(context);
        if self.auto_compact {
            let header = client.call(first_key).await?.header;
            let (revision, physical) = (header.unwrap_or_default().revision, true);
            say(format_args!("Compacting with revision {revision}"));
            let request = pb::CompactionRequest { revision, physical };
            client.call(request).await?;
            say(format_args!("Compacted with revision {revision}"));
        }
        if self.auto_defrag {
            for url in client.urls() {
                say(format_args!("Defragmenting {url:?}"));
                client.at(url).call(pb::DefragmentRequest {}).await?;
                say(format_args!("Defragmented {url:?}"));
            }
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_has_its_own_verdict() {
        for (milliseconds, rate, expected) in [
            ([5_u64, 5], 2.0, [true, true, true]),
            ([5, 5], 3.0, [false, true, true]),
            ([600, 600], 2.0, [true, false, true]),
            ([5, 400], 2.0, [true, true, false]),
        ] {
            let mut report = Report {
                succeeded: 2,
                elapsed: Duration::from_secs(1),
                ..Report::default()
            };
            for time in milliseconds {
                report.service_time.record(time * 1_000_000).unwrap();
            }
            assert_eq!(verdicts(&report, rate).map(|it| it.0), expected);
        }
    }
}

//! Runs etcd's `benchmark` tool and reads its summary.

use std::io;
use std::process::Command;
use std::time::Duration;

use quorate_benches::server::Server;

use crate::contender::Contender;
use crate::sample::Sample;
use crate::settings::Settings;

/// A run of a second would miss checkpoints and garbage collections.
pub(crate) const DURATION_MIN: Duration = Duration::from_secs(10);

/// Runs a load on the leader for at least `DURATION_MIN`. The tool takes only a number of requests
/// or events, for which `arguments` must give its command line. Shorter runs find that number.
pub(crate) fn run_long(
    settings: &Settings,
    contender: &Contender,
    arguments: impl Fn(u64) -> String,
) -> io::Result<Sample> {
    let (leader, mut total) = (contender.cluster.leader()?, settings.v3_requests);
    loop {
        let sample = run(settings, contender, leader, &arguments(total), total)?;
        let took = Duration::from_secs_f64(total as f64 / sample.rate);
        if took >= DURATION_MIN {
            return Ok(sample);
        }
        // A tenth more, since the next run may be faster.
        let percent = 110 * DURATION_MIN.as_micros() / took.as_micros().max(1);
        total = total * u64::try_from(percent).map_err(io::Error::other)? / 100 + 1;
    }
}

/// Sends the load of `arguments`, which has `total` requests or events, to `member`.
pub(crate) fn run(
    settings: &Settings,
    contender: &Contender,
    member: &Server,
    arguments: &str,
    total: u64,
) -> io::Result<Sample> {
    let cluster = &contender.cluster;
    let mut command = Command::new("timeout");
    command
        .arg("300")
        .arg(&settings.etcd_benchmark)
        .args(arguments.split(' '))
        .arg("--precise")
        .arg(format!("--endpoints={}", member.address));
    let before = cluster.processor_time()?;
    let output = command.output()?;
    let cpu = (cluster.processor_time()? - before).as_secs_f64() / total as f64;
    let text = String::from_utf8_lossy(&output.stdout);
    let failed = || {
        let (name, status) = (&contender.name, output.status);
        let errors = String::from_utf8_lossy(&output.stderr);
        io::Error::other(format!(
            "{name}: {command:?} failed ({status}): {text}{errors}"
        ))
    };
    if !output.status.success() || text.contains("Error distribution") {
        return Err(failed());
    }
    // `watch` prints a summary of creating the watches first.
    let summary = text.rsplit("Summary:").next().unwrap_or_default();
    let after = |label| {
        let rest = summary
            .lines()
            .find_map(|line| line.trim().strip_prefix(label))?;
        rest.split_whitespace().next()?.parse().ok()
    };
    // The tool omits a percentile for which it has too few requests.
    let percentile = |label| {
        after(label)
            .or_else(|| after("Slowest:"))
            .ok_or_else(failed)
    };
    Ok(contender.logged(Sample {
        rate: after("Requests/sec:").ok_or_else(failed)?,
        p50: percentile("50% in")?,
        p99: percentile("99% in")?,
        p999: percentile("99.9% in")?,
        cpu,
    }))
}

//! Measures the CPU time, disk writes and memory of three members that get no requests.

use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use quorate_benches::cluster::Site;
use quorate_benches::server::Server;

use crate::contender::Contender;
use crate::page::{number, table};
use crate::settings::Settings;

const MEMBERS: usize = 3;
const SECONDS_PER_DAY: f64 = 86_400.0;
const MIB: f64 = 1_048_576.0;

/// A measurement lasts this many ordinary runs, because CPU time is counted in ticks of 10 ms.
const RUNS: u32 = 40;

pub(crate) fn run(settings: &Settings) -> io::Result<String> {
    let pair = Contender::v3_pair(settings, MEMBERS, &Site::LOOPBACK)?;
    let period = settings.duration * RUNS;
    let mut rows = vec![row("Without leases", &pair, period)?];
    for contender in &pair {
        let leader = contender.cluster.leader()?;
        leader.call("lease/grant", r#"{"TTL":86400}"#)?;
    }
    rows.push(row("With one lease", &pair, period)?);
    let heading =
        "Per member | CPU time a second (etcd) | Disk writes a day (etcd) | Memory (etcd)";
    let method = format!("One run of {period:?}, beside {}.", pair[1].name);
    Ok([table(heading, &rows), method].join("\n"))
}

/// Measures both clusters at the same time.
fn row(label: &str, [quorate, etcd]: &[Contender; 2], period: Duration) -> io::Result<String> {
    // The writes of the start or of the last request must not count.
    sleep(period / 4);
    let before = (Counters::read(quorate)?, Counters::read(etcd)?);
    sleep(period);
    let (ours, theirs) = (
        cost_since(quorate, &before.0)?,
        cost_since(etcd, &before.1)?,
    );
    let cells = ours.iter().zip(theirs).map(|(a, b)| format!("{a} ({b})"));
    Ok(format!("{label} | {}", Vec::from_iter(cells).join(" | ")))
}

/// The CPU time, disk writes and memory of an average member, with their units.
fn cost_since(contender: &Contender, before: &Counters) -> io::Result<[String; 3]> {
    let now = Counters::read(contender)?;
    let member_seconds = (now.at - before.at).as_secs_f64() * MEMBERS as f64;
    let cpu_millis = (now.cpu - before.cpu).as_secs_f64() * 1e3;
    let written_mib = (now.written_bytes - before.written_bytes) as f64 / MIB;
    let resident_mib = contender.memory(Server::resident)?;
    Ok([
        format!("{} ms", number(cpu_millis / member_seconds)),
        format!("{:.0} MiB", written_mib / member_seconds * SECONDS_PER_DAY),
        format!("{:.0} MiB", resident_mib / MEMBERS as f64),
    ])
}

/// The totals of all members of a cluster.
struct Counters {
    at: Instant,
    cpu: Duration,
    written_bytes: u64,
}

impl Counters {
    fn read(contender: &Contender) -> io::Result<Self> {
        let written = contender.cluster.members.iter().map(Server::written);
        Ok(Self {
            at: Instant::now(),
            cpu: contender.cluster.processor_time()?,
            written_bytes: written.sum::<io::Result<u64>>()?,
        })
    }
}

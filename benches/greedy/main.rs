//! Checks that a greedy client, one that misuses the API or demands too much, cannot stall a
//! member, cause an election or exhaust a member's memory.
//!
//! `cargo bench -p quorate-benches --bench greedy [-- --only TEXT --mutual-tls --program PATH]`
//!
//! Runs each case on three new members, beside a well-behaved client. Exits non-zero if a case
//! misses a target; see docs/benchmarks.md.
#![allow(clippy::print_stdout, reason = "a bench prints")]

mod anonymous;
mod bounded;
mod certificates;
mod clients;
mod port;
mod rig;
mod scaling;
mod users;

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use futures_util::future::LocalBoxFuture;
use quorate_benches::server::quorate_binary;
use rig::{Measured, Rig, Setup};
use rustix::process::{Resource, getrlimit, setrlimit};

type Result<T, E = Box<dyn Error>> = std::result::Result<T, E>;

const PUT_LATENCY_MAX: Duration = Duration::from_millis(250);
const CASE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Parser)]
struct Arguments {
    /// Runs only the cases whose name contains one of these texts.
    #[arg(long, value_name = "TEXT", value_delimiter = ',')]
    only: Vec<String>,
    /// Scales the size of every case.
    #[arg(long, default_value_t = 100)]
    percent: usize,
    /// The server binary. The default is `BENCH_QUORATE`, or else a release build.
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// The members' memory budget. The default depends on the case.
    #[arg(long)]
    budget_mib: Option<u64>,
    /// Makes every client connect with TLS and a certificate that names no user. Needs `openssl`.
    #[arg(long)]
    mutual_tls: bool,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

struct Case {
    name: &'static str,
    size: usize,
    /// The highest cost, relative to that at a tenth of the size, if the case is run at both.
    ratio_max: Option<f64>,
    setup: Setup,
    run: fn(&mut Rig, usize) -> LocalBoxFuture<'_, Result<Measured>>,
}

macro_rules! case {
    ($name:literal, $size:literal, $ratio_max:expr, $run:path) => {
        case!($name, $size, $ratio_max, $run, Setup::DEFAULT)
    };
    ($name:literal, $size:literal, $ratio_max:expr, $run:path, $setup:expr) => {
        Case {
            name: $name,
            size: $size,
            ratio_max: $ratio_max,
            setup: $setup,
            run: |rig, size| Box::pin($run(rig, size)),
        }
    };
}

const LINEAR: Option<f64> = Some(15.0);
const CONSTANT: Option<f64> = Some(2.0);

const SMALL: Setup = Setup {
    budget_mib: 64,
    ..Setup::DEFAULT
};
const TLS: Setup = Setup {
    has_mutual_tls: true,
    ..SMALL
};
const AUDITED: Setup = Setup {
    has_audit_log: true,
    ..SMALL
};
/// Keeps the log and history small, so that the growth of memory is that of the clients.
const SHORT_HISTORY: Setup = Setup {
    flags: &["--history-bytes=8MiB", "--log-retention-bytes=8MiB"],
    ..Setup::DEFAULT
};

#[rustfmt::skip]
const CASES: &[Case] = &[
    // 2,000 or 10,000 watches on one unread stream, then 4,000 puts to their key.
    case!("unread-watches", 2_000, None, bounded::unread_watches),
    case!("unread-watches", 10_000, None, bounded::unread_watches),
    // 300 concurrent puts to a key with 40,000 unread watches.
    case!("fan-out", 40_000, None, bounded::fan_out),
    // 512 keepalives by a user, of a lease with 50,000 keys in two granted prefixes.
    case!("keepalives", 50_000, None, bounded::keepalives),
    // A write with 15,000 comparisons over 50,000 keys, then a follower's restart.
    case!("nested-txn", 50_000, None, bounded::nested_txn),
    // 64 transactions of 1.5 MB without a login.
    case!("anonymous-txns", 64, None, bounded::anonymous_txns),
    // Eight read-only transactions like `nested-txn`, whose client leaves. The next large read
    // takes under 250 ms.
    case!("abandoned-reads", 50_000, None, bounded::abandoned_reads),
    // One user requests 262,144 watches. Root and another user get theirs.
    case!("many-watches", 262_144, None, bounded::many_watches),
    // 4,000 watches with 120 KB of keys each.
    case!("long-watch-keys", 4_000, None, bounded::long_watch_keys),
    // 60,000 streams without a login.
    case!("idle-streams", 60_000, None, bounded::idle_streams),
    // Three unread ranges of 200 MiB.
    case!("unread-ranges", 200, None, bounded::unread_ranges),
    // A transaction of 1 MB that alternates puts and ranges.
    case!("alternating-txn", 50_000, None, bounded::alternating_txn),
    // Four loops of 50 MB lists, on one connection with puts and a watch. Each put and its event
    // take under 250 ms.
    case!("shared-connection", 50_000, None, bounded::shared_connection),
    // Two connections per member keep presenting a chain of 99 untrusted P-521 CAs with one name.
    // Every handshake is refused.
    case!("certificate-chains", 99, None, anonymous::certificate_chains, TLS),
    // 16 watch streams with 1 MB of gzip messages in all.
    case!("gzip-watches", 16, None, anonymous::gzip_watches, SMALL),
    // A JSON watch request of 132 KB, in chunks of 8 bytes.
    case!("split-json", 132_000, None, anonymous::split_json, SMALL),
    // 1,000 idle connections to the metrics port. `/livez` takes under 250 ms.
    case!("idle-metrics", 1_000, None, anonymous::idle_metrics, SMALL),
    // 6,000 unread `/metrics` requests on one connection. `/livez` takes under 250 ms.
    case!("unread-metrics", 6_000, None, anonymous::unread_metrics, SMALL),
    // 4,000 Authenticate calls without a message.
    case!("empty-logins", 4_000, None, anonymous::empty_logins, SMALL),
    // 2,000 WebSockets, each with an unfinished message of 120 KB. `/livez` takes under 250 ms.
    case!("websockets", 2_000, None, anonymous::websockets, SMALL),
    // 3,000 connections, each with 120 KB of unfinished headers. `/livez` takes under 250 ms.
    case!("unfinished-headers", 3_000, None, anonymous::unfinished_headers, SMALL),
    // 120 connections, each with 30 unread responses whose requests have trailers of 1,800 fields.
    case!("trailers", 120, None, anonymous::trailers, SMALL),
    // 5,000 `/metrics` requests on the client port that are canceled at once.
    case!("abandoned-metrics", 5_000, None, anonymous::abandoned_metrics, SMALL),
    // 3,000 connections that send `P` and close. The member is idle a second later.
    case!("partial-prefaces", 3_000, None, anonymous::partial_prefaces, SMALL),
    // With the audit log, 300 refused puts with keys of 32 KiB.
    case!("audited-puts", 300, None, anonymous::audited_puts, AUDITED),
    // With the audit log, a user's refused transaction of 1.4 MB.
    case!("audited-txn", 1_400_000, None, users::audited_txn, AUDITED),
    // 500 unread watches get 1 MiB each, which then leaves history.
    case!("pinned-events", 500, None, users::pinned_events, SHORT_HISTORY),
    // One user keeps 256 reads of 50,000 keys waiting. Root's range and backup each start within 1
    // s.
    case!("large-reads", 256, None, users::large_reads),
    // After 200,000 writes and a restart, 200 old reads of absent keys. They take under 5 s
    // together.
    case!("absent-key", 200_000, None, users::absent_key),
    // Reads of one key, 20,000 or 200,000 writes back.
    case!("old-revision", 200_000, CONSTANT, scaling::old_revision),
    // Puts beside 5,000 or 50,000 range watches without a common prefix.
    case!("unrelated-watches", 50_000, CONSTANT, scaling::unrelated_watches),
    // One delete of 1,000 or 10,000 keys with a watch each.
    case!("watched-delete", 10_000, LINEAR, scaling::watched_delete),
    // A user attaches 5,000 or 50,000 keys to one lease.
    case!("lease-puts", 50_000, LINEAR, scaling::lease_puts),
    // 2,000 or 20,000 watches resume from before as many writes.
    case!("resumed-watches", 20_000, LINEAR, scaling::resumed_watches),
    // 500 or 5,000 Lock calls join one queue.
    case!("lock-queue", 5_000, LINEAR, scaling::lock_queue),
    // 50 or 500 concurrent RoleAdd calls.
    case!("role-changes", 500, LINEAR, scaling::role_changes),
];

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    let mut arguments = Arguments::parse();
    let program = arguments.program.take().map_or_else(quorate_binary, Ok)?;
    let is_selected = |case: &&Case| {
        arguments.only.is_empty() || arguments.only.iter().any(|it| case.name.contains(it))
    };
    let cases: Vec<_> = CASES.iter().filter(is_selected).collect();
    if cases.is_empty() {
        return Err("--only matches no case".into());
    }
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    println!("| Case | Size | Elections | Slowest put | Memory added | CPU | Outcome |");
    println!("|---|---|---|---|---|---|---|");
    let (mut misses, mut ratios) = (Vec::new(), Vec::new());
    for case in cases {
        let (name, small) = (case.name, (case.size * arguments.percent / 1000).max(1));
        let sizes = match case.ratio_max {
            Some(_) => vec![small, 10 * small],
            None => vec![(case.size * arguments.percent / 100).max(1)],
        };
        let budget = arguments.budget_mib.unwrap_or(case.setup.budget_mib);
        let setup = Setup {
            budget_mib: budget,
            has_mutual_tls: arguments.mutual_tls || case.setup.has_mutual_tls,
            ..case.setup
        };
        let mut costs = Vec::new();
        for &size in &sizes {
            let run = async { (case.run)(&mut Rig::start(&program, setup)?, size).await };
            let result = tokio::time::timeout(CASE_TIMEOUT, run).await;
            match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(measured) => {
                    println!("| {name} | {size} | {measured} |");
                    let missed = missed_targets(&measured, budget);
                    misses.extend(missed.map(|target| format!("{name}, {size}: {target}")));
                    costs.push(measured.cpu);
                }
                Err(error) => misses.push(format!("{name}, {size}: {error}")),
            }
        }
        if let (Some(ratio_max), &[before, after]) = (case.ratio_max, &costs[..]) {
            let ratio = after.div_duration_f64(before);
            ratios.push(format!(
                "| {name} | {before:.1?} | {after:.1?} | {ratio:.1} | {ratio_max} |"
            ));
            if ratio > ratio_max {
                misses.push(format!("{name}: costs {ratio:.1} times as much"));
            }
        }
    }
    if !ratios.is_empty() {
        println!(
            "\n| Case | CPU | At ten times the size | Ratio | Target |\n|---|---|---|---|---|"
        );
        println!("{}", ratios.join("\n"));
    }
    for miss in &misses {
        println!("FAILED: {miss}");
    }
    Ok(ExitCode::from(u8::from(!misses.is_empty())))
}

fn missed_targets(measured: &Measured, budget_mib: u64) -> impl Iterator<Item = &'static str> {
    let targets = [
        (measured.elections > 0.0, "there was an election"),
        (
            measured.slowest_put >= PUT_LATENCY_MAX,
            "a put was too slow",
        ),
        (
            measured.added_mib > budget_mib,
            "memory exceeded the budget",
        ),
    ];
    targets.into_iter().filter(|it| it.0).map(|it| it.1)
}

//! Checks that a greedy client, one that misuses the API or demands too much, cannot stall a
//! member, cause an election or exhaust a member's memory.
//!
//! `cargo bench -p quorate-benches --bench greedy [-- --only TEXT --mutual-tls --program PATH]`
//!
//! Runs each case on a new cluster, beside a well-behaved client. Exits non-zero if a case misses a
//! target; see CONTRIBUTING.md. The benchmarks `large`, `watchers` and `catchup` are this program
//! with another default for `--suite`.
#![allow(clippy::print_stdout, reason = "a bench prints")]

mod anonymous;
mod bounded;
mod capacity;
mod capacity_phases;
mod catchup;
mod certificates;
mod clients;
mod large;
mod ordinary;
mod port;
mod rig;
mod scaling;
mod syncs;
mod users;
mod watchers;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};
use futures_util::future::LocalBoxFuture;
use quorate_benches::arguments::is_bench;
use quorate_benches::server::quorate_binary;
use rig::{Measured, Rig, Setup};
use rustix::process::{Resource, getrlimit, setrlimit};

type Result<T, E = Box<dyn Error>> = std::result::Result<T, E>;

#[derive(Clone, Debug, Parser)]
struct Arguments {
    /// The set of cases.
    #[arg(long, default_value = env!("CARGO_CRATE_NAME"))]
    suite: Suite,
    /// Runs only the cases whose name contains one of these texts.
    #[arg(long, value_name = "TEXT", value_delimiter = ',')]
    only: Vec<String>,
    /// Scales the size of every case.
    #[arg(long, default_value_t = 100)]
    percent: usize,
    /// Replaces the size of every case.
    #[arg(long, visible_aliases = ["keys", "stalled"])]
    size: Option<usize>,
    /// The server binary. The default is `BENCH_QUORATE`, or else a release build.
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// The members' memory budget. The default depends on the case.
    #[arg(long)]
    budget_mib: Option<u64>,
    /// The memory that the machine seems to have, which no member may exceed. Needs `unshare`.
    #[arg(long)]
    memory_mib: Option<u64>,
    /// Makes every client connect with TLS and a certificate that names no user. Needs `openssl`.
    #[arg(long)]
    mutual_tls: bool,
    /// An additional flag for the members.
    #[arg(long, value_name = "FLAG")]
    member_flag: Vec<String>,
    /// For `watchers`, how long to stall [10]. For `capacity`, how long to overwrite [600].
    #[arg(long, visible_alias = "stall")]
    seconds: Option<u64>,
    /// For `catchup` and `capacity`, the puts per second while a member catches up [half the peak].
    #[arg(long)]
    rate: Option<f64>,
    /// For `capacity`, the number of members [3].
    #[arg(long, value_parser = value_parser!(u8).range(1..=3))]
    members: Option<u8>,
    /// For `capacity`, the size of a value in bytes.
    #[arg(long, default_value_t = 4096)]
    value_size: usize,
    /// For `capacity`, the number of concurrent puts.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Suite {
    Greedy,
    Large,
    Watchers,
    Catchup,
    Capacity,
}

struct Case {
    name: &'static str,
    /// The amount of misuse. Each `run` function says what it counts.
    size: usize,
    /// If set, the case also runs at a tenth of its size, and the two costs are compared.
    growth_max: Option<Growth>,
    setup: Setup,
    run: fn(&mut Rig, usize) -> LocalBoxFuture<'_, Result<Measured>>,
}

/// How much more a case may cost at ten times the size.
#[derive(Clone, Copy)]
enum Growth {
    CpuRatio(f64),
    AddedMib(u64),
}

/// Builds a `Case` from its fields. The setup is optional, and comes last.
macro_rules! case {
    ($name:literal, $size:literal, $growth_max:expr, $run:path) => {
        case!($name, $size, $growth_max, $run, Setup::DEFAULT)
    };
    ($name:literal, $size:literal, $growth_max:expr, $run:path, $setup:expr) => {
        Case {
            name: $name,
            size: $size,
            growth_max: $growth_max,
            setup: $setup,
            run: |rig, size| Box::pin($run(rig, size)),
        }
    };
}

const LINEAR: Option<Growth> = Some(Growth::CpuRatio(15.0));
const CONSTANT: Option<Growth> = Some(Growth::CpuRatio(2.0));
/// Smaller differences in resident memory are allocator noise.
const CONSTANT_MEMORY: Option<Growth> = Some(Growth::AddedMib(16));

/// A small memory budget for clients.
const SMALL: Setup = Setup {
    budget_mib: Some(64),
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
/// The budget of a machine with 512 MiB.
const MEDIUM: Setup = Setup {
    budget_mib: Some(128),
    ..Setup::DEFAULT
};
/// A member whose data exceeds 95% of its memory.
const FULL: Setup = Setup {
    memory_mib: Some(128),
    flags: &["--client-memory-bytes=128MiB", "--quota-backend-bytes=1GiB"],
    ..SINGLE
};
/// The members' default settings, with no target for latency or memory. The case has its own
/// timeouts.
const PLAIN: Setup = Setup {
    budget_mib: None,
    put_latency_max: Duration::MAX,
    aftermath: Duration::ZERO,
    timeout: Duration::MAX,
    ..Setup::DEFAULT
};
const SINGLE: Setup = Setup {
    members: 1,
    ..PLAIN
};
/// For heavy work, during which a put may take up to a second.
const LOADED: Setup = Setup {
    put_latency_max: Duration::from_secs(1),
    ..PLAIN
};
/// As `LOADED`, and watches longer for a late election.
const DISRUPTED: Setup = Setup {
    aftermath: Duration::from_secs(3),
    ..LOADED
};

#[rustfmt::skip]
const GREEDY: &[Case] = &[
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
    // 100 connections that send malformed requests, or two whose headers are too large. None reads.
    case!("unread-resets", 100, None, anonymous::unread_resets, SMALL),
    case!("unread-refusals", 2, None, anonymous::unread_refusals, SMALL),
    // 30 watchers with `prev_kv` get a delete of 10 MB, and two get one of 100 MB.
    case!("prefix-delete", 10, None, ordinary::prefix_delete, MEDIUM),
    case!("huge-revision", 100, None, ordinary::huge_revision, Setup { members: 1, ..SMALL }),
    // With 128 MiB of data in as much memory, a watcher and a snapshot pause for 3.5 s.
    case!("full-memory", 128, None, ordinary::full_memory, FULL),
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
    // One user keeps 256 reads of 50,000 keys waiting. Root's range and backup each start within
    // a second.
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
    // 500 concurrent RoleAdd calls. They write at most five log entries each.
    case!("role-changes", 500, None, scaling::role_changes),
];

#[rustfmt::skip]
const LARGE: &[Case] = &[
    case!("recursive delete", 500_000, None, large::recursive_delete, DISRUPTED),
    case!("directory expiry", 500_000, None, large::directory_expiry, DISRUPTED),
    case!("mass expiry", 500_000, None, large::mass_expiry, DISRUPTED),
    case!("12 listings of 16 KiB values", 9_000, None, large::listings, DISRUPTED),
    case!("stalled readers", 2_000_000, CONSTANT_MEMORY, large::stalled_readers, SINGLE),
];

impl Suite {
    const fn cases(self) -> &'static [Case] {
        match self {
            Self::Greedy => GREEDY,
            Self::Large => LARGE,
            Self::Watchers => &[case!("watchers", 1, None, watchers::run, SINGLE)],
            Self::Catchup => &[case!("catchup", 1_000_000, None, catchup::run, PLAIN)],
            Self::Capacity => &[case!("capacity", 262_144, None, capacity::run, LOADED)],
        }
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<ExitCode> {
    // `cargo test --benches` wants no load. A run without cargo needs no `--bench`.
    if std::env::var_os("CARGO").is_some() && !is_bench() {
        return Ok(ExitCode::SUCCESS);
    }
    let mut arguments = Arguments::parse();
    let program = arguments.program.take().map_or_else(quorate_binary, Ok)?;
    let is_selected = |case: &&Case| {
        arguments.only.is_empty() || arguments.only.iter().any(|it| case.name.contains(it))
    };
    let cases: Vec<_> = arguments.suite.cases().iter().filter(is_selected).collect();
    if cases.is_empty() {
        return Err("--only matches no case".into());
    }
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    println!(
        "| Case | Size | Elections | Slowest put | Slowest sync | Memory added | CPU | Outcome |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    let (mut misses, mut ratios) = (Vec::new(), Vec::new());
    for case in cases {
        let name = case.name;
        let scaled = (case.size * arguments.percent / 100).max(1);
        let size = arguments.size.unwrap_or(scaled);
        let small = (size / 10).max(1);
        let sizes = match case.growth_max {
            Some(_) => vec![small, 10 * small],
            None => vec![size],
        };
        let mut runs = Vec::new();
        for size in sizes {
            let mut missed = Vec::new();
            match run(&program, &arguments, case, size, &mut missed).await {
                Ok(measured) => runs.push(measured),
                Err(error) => missed.push(error.to_string()),
            }
            misses.extend(missed.iter().map(|miss| format!("{name}, {size}: {miss}")));
        }
        let (Some(growth_max), [small, large]) = (case.growth_max, &runs[..]) else {
            continue;
        };
        match growth_max {
            Growth::CpuRatio(ratio_max) => {
                let (before, after) = (small.cpu, large.cpu);
                let ratio = after.div_duration_f64(before);
                ratios.push(format!(
                    "| {name} | {before:.1?} | {after:.1?} | {ratio:.1} | {ratio_max} |"
                ));
                if ratio > ratio_max {
                    misses.push(format!("{name}: costs {ratio:.1} times as much"));
                }
            }
            Growth::AddedMib(mib_max) => {
                if large.added_mib > small.added_mib + mib_max {
                    misses.push(format!("{name}: memory grows with the size"));
                }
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

/// Runs `case` on a new cluster, and adds the targets that it misses to `misses`.
async fn run(
    program: &Path,
    arguments: &Arguments,
    case: &Case,
    size: usize,
    misses: &mut Vec<String>,
) -> Result<Measured> {
    let setup = Setup {
        members: arguments.members.map_or(case.setup.members, usize::from),
        budget_mib: arguments.budget_mib.or(case.setup.budget_mib),
        memory_mib: arguments.memory_mib.or(case.setup.memory_mib),
        has_mutual_tls: arguments.mutual_tls || case.setup.has_mutual_tls,
        ..case.setup
    };
    let mut rig = Rig::start(program, arguments, setup, format!("{} | {size}", case.name))?;
    let result = tokio::time::timeout(setup.timeout, (case.run)(&mut rig, size)).await;
    if let Ok(Ok(measured)) = &result {
        rig.record(measured);
    }
    misses.append(&mut rig.misses);
    for server in &rig.cluster.members {
        let log = std::fs::read_to_string(&server.member.log)?;
        misses.extend(
            log.lines()
                .find(|it| it.contains("panicked"))
                .map(str::to_owned),
        );
    }
    result?
}

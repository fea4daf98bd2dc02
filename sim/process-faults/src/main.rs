//! Fault test on real `quorate` processes. Needs Linux, and root for power loss.
//!
//! Each round runs HTTP and gRPC clients while it injects one fault, and every other round also
//! changes the membership. The simulator's black-box checkers then check what the clients saw.
//!
//! The exit status is 0 on success, 1 for a history that breaks a guarantee, and 2 for any other
//! failure, such as a member that crashes or a cluster that does not recover.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, reason = "the test reports its progress")]

mod cluster;
mod disk;
mod faults;
mod grpc;
mod http;
mod mixed;
mod network;
mod self_test;
mod v2;
mod workload;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, process, thread};

use clap::Parser;
use quorate_sim::check::Violation;
use rand::rngs::ChaCha12Rng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::{Cluster, Setup};
use crate::disk::Disk;
use crate::faults::{Change, Fault};
use crate::mixed::{Mixed, Totals};
use crate::self_test::SelfTest;
use crate::workload::Workload;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Kills, pauses, partitions and reconfigures a real cluster, and checks what its clients saw.
#[derive(Parser)]
struct Options {
    /// Start new rounds for this many seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The quorate binary to test [default: build it with --release]
    #[arg(long)]
    server: Option<PathBuf>,
    /// A released binary that serves v3, for every second member
    #[arg(long)]
    old_server: Option<PathBuf>,
    /// Seed for the choice of faults and requests; timing still varies [default: the process ID]
    #[arg(long)]
    seed: Option<u64>,
    /// Delay peer traffic each way; from 1 on, appends overlap and followers commit by themselves
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=100))]
    delay_ms: u64,
    /// Introduce a defect, which must make the run fail with status 1
    #[arg(long, value_name = "DEFECT")]
    self_test: Option<SelfTest>,
    /// The same as --self-test stale-v2-read
    #[arg(long, conflicts_with = "self_test")]
    stale_reads: bool,
}

struct Round<'a> {
    v2: Workload,
    mixed: Mixed<'a>,
}

impl Round<'_> {
    fn verify(&self, endpoints: &[SocketAddr], replayers: &[SocketAddr]) -> Result<Vec<Violation>> {
        let violations = [
            self.v2.verify(endpoints)?,
            self.mixed.verify(endpoints, replayers)?,
        ];
        Ok(violations.into_iter().flatten().collect())
    }
}

fn main() -> ExitCode {
    let mut options = Options::parse();
    if options.stale_reads {
        options.self_test = Some(SelfTest::StaleV2Read);
    }
    let directory = env::temp_dir().join(format!("quorate-faults-{}", process::id()));
    let (status, failure) = match run(&options, &directory) {
        Ok(violations) if violations.is_empty() => {
            let _ = fs::remove_dir_all(directory);
            return ExitCode::SUCCESS;
        }
        Ok(violations) => {
            let lines = String::from_iter(violations.iter().map(|it| format!("\n{it}")));
            (1, format!("the history breaks a guarantee{lines}"))
        }
        Err(error) => (2, error.to_string()),
    };
    println!(
        "FAILED: {failure}\nlogs and data are in {}",
        directory.display()
    );
    ExitCode::from(status)
}

fn prepare(options: &Options, directory: &Path) -> Result<Setup> {
    // This may restart the program, so it comes before anything with an effect.
    let namespace = disk::enter_mount_namespace();
    fs::create_dir(directory)?;
    let disks = namespace.and_then(|()| Disk::probe(directory));
    let skips_sync = options.self_test == Some(SelfTest::SkippedSync);
    if let Err(error) = &disks {
        let reason = format!("power loss needs root, loop devices, mkfs.ext4 and python3: {error}");
        if skips_sync {
            return Err(reason.into());
        }
        println!("running without power loss; {reason}");
    }
    let sync_skipper = skips_sync.then(|| disk::build_sync_skipper(directory));
    Ok(Setup {
        server: options.server.clone().map_or_else(build_server, Ok)?,
        old_server: options.old_server.clone(),
        has_disks: disks.is_ok(),
        sync_skipper: sync_skipper.transpose()?,
        delay: Duration::from_millis(options.delay_ms),
    })
}

fn run(options: &Options, directory: &Path) -> Result<Vec<Violation>> {
    let setup = prepare(options, directory)?;
    let seed = options.seed.unwrap_or_else(|| process::id().into());
    println!("testing {} with seed {seed}", setup.server.display());
    let mut faults = options
        .self_test
        .map_or(Fault::ALL.into(), |it| vec![it.fault()]);
    faults.retain(|fault| setup.has_disks || !fault.needs_disks());
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    let grpc = grpc::Client::new()?;
    let mut cluster = Cluster::bootstrap(setup, directory)?;
    let started = Instant::now();
    let (mut rounds, mut schedule) = (Vec::new(), Vec::new());
    let mut injected = BTreeMap::<Fault, usize>::new();
    while rounds.is_empty() || started.elapsed().as_secs() < options.seconds {
        if schedule.is_empty() {
            // Shuffled rather than drawn, so that a short run covers every kind.
            schedule.clone_from(&faults);
            schedule.shuffle(&mut rng);
        }
        let fault = schedule.pop().expect("the schedule was refilled");
        *injected.entry(fault).or_default() += 1;
        let round = run_round(options, &grpc, &mut cluster, rounds.len(), fault, &mut rng)?;
        let violations = round.verify(&cluster.endpoints(), &cluster.endpoints())?;
        if !violations.is_empty() {
            return Ok(violations);
        }
        rounds.push(round);
    }
    // Later faults must not have lost the keys or the events of earlier rounds.
    let (endpoints, mut totals) = (cluster.endpoints(), Totals::default());
    for (round, &replayer) in rounds.iter().zip(endpoints.iter().cycle()) {
        let violations = round.verify(&endpoints, &[replayer])?;
        if !violations.is_empty() {
            return Ok(violations);
        }
        round.mixed.add_to(&mut totals);
    }
    println!(
        "PASSED: {} rounds, {} membership changes\nfaults: {injected:?}\n\
         v2 clients: {} responses\nmixed clients: {totals}",
        rounds.len(),
        rounds.len() / 2,
        rounds.iter().map(|it| it.v2.responses()).sum::<usize>(),
    );
    Ok(Vec::new())
}

/// Runs new clients during `fault` and the recovery. Their histories are not yet checked.
fn run_round<'a>(
    options: &Options,
    grpc: &'a grpc::Client,
    cluster: &mut Cluster,
    round: usize,
    fault: Fault,
    rng: &mut ChaCha12Rng,
) -> Result<Round<'a>> {
    let leader = cluster.leader()?;
    let members = cluster.members();
    let mut pick = || match members.choose(rng) {
        Some(&member) if rng.random() => member,
        _ => leader,
    };
    let (target, leaver) = (pick(), pick());
    // Every other round changes the membership, and keeps it between three and five members.
    let change = match members.len() {
        _ if round.is_multiple_of(2) => None,
        size if size == 3 || (size == 4 && rng.random()) => Some(Change::Add(cluster.allocate()?)),
        _ => Some(Change::Remove(leaver)),
    };
    let also = change
        .map(|change| format!(", {change:?}"))
        .unwrap_or_default();
    println!("round {round}: members {members:?}, leader {leader}: {fault:?}({target}){also}");

    let stale_reads = options.self_test == Some(SelfTest::StaleV2Read);
    let v2 = Workload::new(round, cluster.endpoints(), stale_reads);
    let mixed = Mixed::new(grpc, round, cluster.endpoints(), options.self_test)?;
    let wait_for_progress = || {
        v2.wait_for_progress()
            .and_then(|()| mixed.wait_for_progress())
    };
    let seed = rng.random();
    let scenario = || {
        wait_for_progress()?;
        let request = change
            .map(|change| change.begin(cluster, rng))
            .transpose()?;
        fault.inject(cluster, target, rng)?;
        // Some faults outlast the 5 s idle timeout of peer connections.
        let longest = if rng.random_ratio(1, 4) { 8000 } else { 2500 };
        thread::sleep(Duration::from_millis(rng.random_range(300..longest)));
        cluster.heal()?;
        if let Some((change, request)) = change.zip(request) {
            request.join().expect("the request does not panic");
            change.complete(cluster)?;
        }
        cluster.wait_until_healthy()?;
        wait_for_progress()?;
        Ok(cluster.endpoints()[0])
    };
    mixed.run_during(seed, || v2.run_during(seed, scenario))?;
    Ok(Round { v2, mixed })
}

fn build_server() -> Result<PathBuf> {
    let output = quorate_harness::cargo()
        .args(["build", "--release", "-p", "quorate", "--bin", "quorate"])
        .arg("--message-format=json-render-diagnostics")
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .stderr(Stdio::inherit())
        .output()?;
    serde_json::Deserializer::from_slice(&output.stdout)
        .into_iter::<serde_json::Value>()
        .find_map(|message| message.ok()?["executable"].as_str().map(PathBuf::from))
        .ok_or_else(|| "cannot build quorate; name a binary with --server".into())
}

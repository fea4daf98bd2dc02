//! Fault test on real `quorate` processes. Needs Linux, but not root.
//!
//! Each round runs HTTP clients while it injects one fault, and every other round also changes the
//! membership. The simulator's black-box checker then checks that the responses are linearizable.
//!
//! The exit status is 0 on success, 1 for a history that is not linearizable, and 2 for any other
//! failure, such as a member that crashes or a cluster that does not recover.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, reason = "the test reports its progress")]

mod cluster;
mod faults;
mod http;
mod network;
mod v2;
mod workload;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, process, thread};

use clap::Parser;
use quorate_sim::check::Violation;
use rand::rngs::ChaCha12Rng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::Cluster;
use crate::faults::{Change, Fault};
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
    /// Seed for the choice of faults and requests; timing still varies [default: the process ID]
    #[arg(long)]
    seed: Option<u64>,
    /// Read with quorum=false while a member is isolated, which must fail with status 1
    #[arg(long)]
    stale_reads: bool,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let directory = env::temp_dir().join(format!("quorate-faults-{}", process::id()));
    let (status, failure) = match run(&options, &directory) {
        Ok(None) => {
            let _ = fs::remove_dir_all(directory);
            return ExitCode::SUCCESS;
        }
        Ok(Some(violation)) => (1, format!("the history is not linearizable\n{violation}")),
        Err(error) => (2, error.to_string()),
    };
    println!(
        "FAILED: {failure}\nlogs and data are in {}",
        directory.display()
    );
    ExitCode::from(status)
}

fn run(options: &Options, directory: &Path) -> Result<Option<Violation>> {
    let server = options.server.clone().map_or_else(build_server, Ok)?;
    let seed = options.seed.unwrap_or_else(|| process::id().into());
    println!("testing {} with seed {seed}", server.display());
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    let mut cluster = Cluster::bootstrap(server, directory)?;
    let started = Instant::now();
    let (mut rounds, mut schedule) = (Vec::new(), Vec::new());
    let mut injected = BTreeMap::<Fault, usize>::new();
    while rounds.is_empty() || started.elapsed().as_secs() < options.seconds {
        if options.stale_reads {
            schedule.push(Fault::Isolate);
        } else if schedule.is_empty() {
            // Shuffled rather than drawn, so that a short run covers every kind.
            schedule.extend(Fault::ALL);
            schedule.shuffle(&mut rng);
        }
        let fault = schedule.pop().expect("the schedule was refilled");
        *injected.entry(fault).or_default() += 1;
        let workload = run_round(options, &mut cluster, rounds.len(), fault, &mut rng)?;
        if let Some(violation) = workload.verify(&cluster.endpoints())? {
            return Ok(Some(violation));
        }
        rounds.push(workload);
    }
    // Later faults must not have lost the keys of earlier rounds.
    for workload in &rounds {
        if let Some(violation) = workload.verify(&cluster.endpoints())? {
            return Ok(Some(violation));
        }
    }
    println!(
        "PASSED: {} rounds, {} membership changes, {} responses; faults: {injected:?}",
        rounds.len(),
        rounds.len() / 2,
        rounds.iter().map(Workload::responses).sum::<usize>(),
    );
    Ok(None)
}

fn run_round(
    options: &Options,
    cluster: &mut Cluster,
    round: usize,
    fault: Fault,
    rng: &mut ChaCha12Rng,
) -> Result<Workload> {
    let leader = cluster.leader()?;
    let members = cluster.members();
    let mut pick = || match members.choose(rng) {
        Some(&member) if rng.random() => member,
        _ => leader,
    };
    let (target, leaver) = (pick(), pick());
    let change = match members.len() {
        _ if round.is_multiple_of(2) => None,
        size if size == 3 || (size == 4 && rng.random()) => Some(Change::Add(cluster.allocate()?)),
        _ => Some(Change::Remove(leaver)),
    };
    let also = change
        .map(|change| format!(", {change:?}"))
        .unwrap_or_default();
    println!("round {round}: members {members:?}, leader {leader}: {fault:?}({target}){also}");

    let workload = Workload::new(round, cluster.endpoints(), options.stale_reads);
    workload.run_during(rng.random(), || {
        workload.wait_for_progress()?;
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
        workload.wait_for_progress()
    })?;
    Ok(workload)
}

/// Builds the server and returns the path that cargo reports for it.
fn build_server() -> Result<PathBuf> {
    let output = Command::new(env!("CARGO"))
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

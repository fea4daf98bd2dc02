//! Times `snapshot save` and `snapshot restore`, and measures the server's extra memory during a
//! save, both idle and under writes.
//!
//! `cargo bench -p quorate-benches --bench backup [-- --keys N --bin DIRECTORY]`, after
//! `cargo build --release -p quorate`. Exits non-zero if a target is missed.
#![allow(clippy::print_stdout, reason = "a bench prints")]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, io};

use quorate_benches::arguments::{is_bench, number, text};
use quorate_benches::cluster::Cluster;
use quorate_benches::load::{self, Load};
use quorate_load::Api;
use tempfile::TempDir;

const VALUE_BYTES: usize = 100;
const TIME_MAX: Duration = Duration::from_secs(15);
const EXTRA_MIB_MAX: u64 = 128;

fn main() -> io::Result<()> {
    if !is_bench() {
        return Ok(());
    }
    let binaries = match text("--bin") {
        Some(directory) => PathBuf::from(directory),
        // A bench runs from target/release/deps.
        None => env::current_exe()?.with_file_name(".."),
    };
    let binaries = binaries.canonicalize()?;
    let scratch = TempDir::with_prefix("quorate-bench-files-")?;
    let keys = number("--keys").unwrap_or(1_000_000);
    run(&binaries, scratch.path(), keys)
}

fn run(binaries: &Path, scratch: &Path, keys: usize) -> io::Result<()> {
    let mut cluster = Cluster::start(&binaries.join("quorate"), 1, &[])?;
    let server = &mut cluster.members[0];
    let address = server.address;
    // Runs `quoratectl snapshot VERB`, checks its count of keys, and returns its duration.
    let snapshot = |verb: &str| {
        let mut command = Command::new(binaries.join("quoratectl"));
        command
            .current_dir(scratch)
            .arg(format!("--endpoints={address}"));
        let started = Instant::now();
        let output = command
            .args(["--json", "snapshot", verb, "backup"])
            .output()?;
        let summary = String::from_utf8_lossy(&output.stdout);
        if !summary
            .split([',', '}'])
            .any(|field| field == format!("\"keys\":{keys}"))
        {
            return Err(io::Error::other(format!("{verb} failed: {output:?}")));
        }
        Ok(started.elapsed())
    };
    let filled = load::fill(address, keys, VALUE_BYTES)?;
    println!("load     {}", load::summary(&filled));
    // Memory that the load freed could hide what a backup allocates.
    server.restart()?;

    let mut on_target = true;
    for is_loaded in [false, true] {
        let before = server.reset_peak()?;
        let (target, plan) = (
            load::target(&[address], Api::V2),
            load::puts(128, keys, VALUE_BYTES),
        );
        let writes = is_loaded.then(|| Load::start(target, plan));
        let time = snapshot("save")?;
        let puts = writes
            .map(Load::stop)
            .transpose()?
            .map_or(0, |it| it.succeeded);
        let extra = server.peak()?.saturating_sub(before) >> 20;
        println!("save     {time:.2?}, {extra} MiB of extra server memory, {puts} concurrent puts");
        on_target &= time < TIME_MAX && extra < EXTRA_MIB_MAX;
    }
    drop(cluster);
    let time = snapshot("restore")?;
    println!(
        "restore  {time:.2?} from {} MiB",
        scratch.join("backup").metadata()?.len() >> 20
    );
    if on_target && time < TIME_MAX {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the targets are {TIME_MAX:?} and {EXTRA_MIB_MAX} MiB"
    )))
}

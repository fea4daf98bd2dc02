//! Times `snapshot save` and `snapshot restore`, and measures the server's extra memory during a
//! save, both idle and under writes.
//!
//! `cargo bench -p quorate-benches --bench backup [-- --keys N --bin DIRECTORY]`, after
//! `cargo build --release -p quorate`. Exits non-zero if a target is missed.
#![allow(clippy::print_stdout, reason = "a bench prints")]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

use quorate_benches::compare::number;
use quorate_benches::load::{self, Kind, Load};
use quorate_benches::server::Server;
use tempfile::TempDir;

const TIME_MAX: Duration = Duration::from_secs(15);
const EXTRA_MIB_MAX: u64 = 128;

fn main() -> io::Result<()> {
    let arguments: Vec<String> = env::args().collect();
    if !arguments.iter().any(|argument| argument == "--bench") {
        return Ok(());
    }
    let binaries = match arguments
        .iter()
        .skip_while(|argument| *argument != "--bin")
        .nth(1)
    {
        Some(directory) => PathBuf::from(directory),
        // A bench runs from target/release/deps.
        None => env::current_exe()?.with_file_name(".."),
    };
    let binaries = binaries.canonicalize()?;
    let scratch = TempDir::with_prefix("quorate-bench-files-")?;
    let keys = number(&arguments, "--keys").unwrap_or(1_000_000);
    run(&binaries, scratch.path(), keys)
}

fn run(binaries: &Path, scratch: &Path, keys: usize) -> io::Result<()> {
    let mut server = Server::build(&binaries.join("quorate"), "backup")?;
    let address = server.address;
    let put = |requests| {
        let kind = Kind::Put(100);
        load::run(
            &[address],
            Load {
                kind,
                connections: 128,
                requests,
                keys,
                first_key: 0,
            },
        )
    };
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
    println!("load     {}", put(keys)?);
    // Memory that the load freed could hide what a backup allocates.
    server.restart()?;

    let mut on_target = true;
    for is_loaded in [false, true] {
        // Resets the process's peak to its current size.
        fs::write(format!("/proc/{}/clear_refs", server.process()), "5")?;
        let (before, mut puts) = (server.resident()?, 0);
        let time = thread::scope(|scope| {
            let save = scope.spawn(|| snapshot("save"));
            while is_loaded && !save.is_finished() {
                put(4096)?;
                puts += 4096;
            }
            save.join().expect("no panic")
        })?;
        let extra = server.peak()?.saturating_sub(before) >> 20;
        println!("save     {time:.2?}, {extra} MiB of extra server memory, {puts} concurrent puts");
        on_target &= time < TIME_MAX && extra < EXTRA_MIB_MAX;
    }
    drop(server);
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

//! Embeds the commit, because a seed reproduces a run only with the same code.
//!
//! Cargo recompiles the simulator whenever this script runs, so only a change of its sources runs
//! it. After other commits, the simulator still names the one at which it was compiled, which gives
//! the same runs.

use std::path::Path;
use std::process::Command;

/// The files that decide what a seed does.
const SOURCES: [&str; 4] = [
    "src",
    "../core/src",
    "../runtime/storage/src",
    "../Cargo.lock",
];

fn main() {
    let commit = commit().unwrap_or_else(|| "unknown commit".to_owned());
    println!("cargo::rustc-env=QUORATE_COMMIT={commit}");
    // A published package has only `src`, and cargo counts a missing path as changed.
    for source in SOURCES.iter().filter(|it| Path::new(it).exists()) {
        println!("cargo::rerun-if-changed={source}");
    }
}

/// The current commit, with `-dirty` if [`SOURCES`] differ from it. `None` outside a checkout.
fn commit() -> Option<String> {
    let commit = git(&["describe", "--always", "--abbrev=12"])?;
    let status = ["--no-optional-locks", "status", "--porcelain", "--"];
    let changes = git(&[status.as_slice(), &SOURCES].concat())?;
    let suffix = if changes.is_empty() { "" } else { "-dirty" };
    Some(commit + suffix)
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let printed = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| printed.trim().to_owned())
}

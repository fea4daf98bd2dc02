//! Runs the crate `quorate-process-faults`, so that this example's released command keeps working.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

fn main() -> io::Result<()> {
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/process-faults/Cargo.toml");
    // `exec` returns only if cargo cannot be started.
    Err(Command::new(env!("CARGO"))
        .args(["run", "--manifest-path", manifest])
        .args((!cfg!(debug_assertions)).then_some("--release"))
        .arg("--")
        .args(std::env::args_os().skip(1))
        .exec())
}

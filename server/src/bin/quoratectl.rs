//! `quoratectl`: the command-line client.

#![forbid(unsafe_code)]

use std::process::ExitCode;

/// Replaces the system's allocator, with which `bench` spends a sixth of its time allocating.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quorate_ctl::main()
}

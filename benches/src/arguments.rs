//! Reads a benchmark's command line, and ignores the arguments that are meant for others.

use std::env;

/// Whether `cargo bench` started this program, rather than `cargo test`, which wants no load.
#[must_use]
pub fn is_bench() -> bool {
    env::args().any(|argument| argument == "--bench")
}

/// The argument after `name`, if there is one.
#[must_use]
pub fn text(name: &str) -> Option<String> {
    env::args().skip_while(|argument| argument != name).nth(1)
}

/// The number after `name`, if there is one.
#[must_use]
pub fn number(name: &str) -> Option<usize> {
    text(name)?.parse().ok()
}

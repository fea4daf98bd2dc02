//! Runs the targets that accept any bytes on their saved corpora, and on random inputs.

#![expect(
    clippy::print_stdout,
    reason = "the output of a failed test names the failing input"
)]

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_core::rng::Rng;

use crate::{TARGETS, Target};

const RANDOM_INPUTS: usize = 400;

/// The time after which a slow machine skips a target's remaining random inputs.
const TIME_MAX: Duration = Duration::from_secs(2);

#[test]
fn every_saved_input_passes() {
    for (name, target) in TARGETS {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("corpus")
            .join(name);
        let files =
            fs::read_dir(&corpus).unwrap_or_else(|error| panic!("{}: {error}", corpus.display()));
        let mut paths: Vec<_> = files
            .map(|file| file.expect("a readable entry").path())
            .collect();
        paths.sort();
        assert!(!paths.is_empty(), "{name} must have a corpus");
        for path in paths {
            // If the test fails, the last path in its output is the failing input.
            println!("{}", path.display());
            target(&fs::read(&path).expect("a readable file"));
        }
    }
}

#[test]
fn codec_passes_random_inputs() {
    run_random_inputs("codec");
}

#[test]
fn wal_passes_random_inputs() {
    run_random_inputs("wal");
}

#[test]
fn raft_passes_random_inputs() {
    run_random_inputs("raft");
}

#[test]
fn store_passes_random_inputs() {
    run_random_inputs("store");
}

#[test]
fn v2_passes_random_inputs() {
    run_random_inputs("v2");
}

fn run_random_inputs(name: &str) {
    let (_, target): Target = TARGETS
        .into_iter()
        .find(|(candidate, _)| *candidate == name)
        .expect("the target exists");
    let start = Instant::now();
    let mut rng = Rng::new(0x5eed);
    for round in 0..RANDOM_INPUTS {
        if start.elapsed() > TIME_MAX {
            break;
        }
        let length = usize::try_from(rng.below(4096)).expect("a small number");
        let bytes: Vec<u8> = (0..length)
            .map(|_| rng.next_u64().to_le_bytes()[0])
            .collect();
        println!("{name}: input {round} of {length} bytes");
        target(&bytes);
    }
}

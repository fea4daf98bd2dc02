//! Runs the targets that accept any bytes on their saved corpora, and on random inputs.

#![expect(
    clippy::print_stdout,
    reason = "the output of a failed test names the failing input"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_core::replica::InputKind;
use quorate_core::rng::Rng;

use crate::TARGETS;

const RANDOM_INPUTS: usize = 400;

/// The time after which a slow machine skips a target's remaining random inputs.
const TIME_MAX: Duration = Duration::from_secs(2);

#[test]
fn every_saved_input_passes() {
    for (name, target) in TARGETS {
        for (path, bytes) in read_corpus(name) {
            // If the test fails, the last path in its output is the failing input.
            println!("{}", path.display());
            target(&bytes);
        }
    }
}

/// The target skips an input that is impossible at its moment, which could hide a whole kind.
#[test]
fn the_raft_corpus_passes_every_kind_of_input() {
    let files = read_corpus("raft").into_values();
    let passed = BTreeSet::from_iter(files.flat_map(|bytes| crate::raft::run(&bytes)));
    let missing = Vec::from_iter(InputKind::ALL.iter().filter(|it| !passed.contains(it)));
    assert!(missing.is_empty(), "fuzz until it reaches {missing:?}");
}

#[test]
fn codec_passes_random_inputs() {
    run_random_inputs(crate::codec);
}

#[test]
fn wal_passes_random_inputs() {
    run_random_inputs(crate::wal);
}

#[test]
fn raft_passes_random_inputs() {
    run_random_inputs(crate::raft);
}

#[test]
fn store_passes_random_inputs() {
    run_random_inputs(crate::store);
}

#[test]
fn v2_passes_random_inputs() {
    run_random_inputs(crate::v2);
}

fn run_random_inputs(target: fn(&[u8])) {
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
        println!("input {round} of {length} bytes");
        target(&bytes);
    }
}

pub(super) fn read_corpus(name: &str) -> BTreeMap<PathBuf, Vec<u8>> {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(corpus.join(name)).expect(name) {
        let path = entry.expect("a readable entry").path();
        files.insert(path.clone(), fs::read(path).expect("a readable file"));
    }
    assert!(!files.is_empty(), "{name} must have a corpus");
    files
}

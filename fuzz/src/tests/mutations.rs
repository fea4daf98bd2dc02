//! Runs the targets that need structured input on their corpora, and on random mutations of them.
//! Random bytes would not get past the first header.

use quorate::internal::fuzzing::Method;
use quorate_core::rng::Rng;

use super::corpus::read_corpus;

/// Runs `target` on each file of corpus `name`, and on about `rounds` mutations in all.
fn run_mutations(name: &str, target: fn(&[u8]), rounds: usize) {
    let files = read_corpus(name);
    let rounds = rounds / files.len();
    for original in files.into_values() {
        target(&original);
        // Mutate only nonzero bytes, because most of a database page is unused.
        let offsets: Vec<usize> = (0..original.len())
            .filter(|&offset| original[offset] != 0)
            .collect();
        let mut rng = Rng::new(1);
        for _ in 0..rounds.min(offsets.len() * 256) {
            let mut data = original.clone();
            for _ in 0..=rng.below(3) {
                let choice = usize::try_from(rng.below(offsets.len() as u64))
                    .expect("the choice fits usize");
                data[offsets[choice]] = rng.next_u64().to_le_bytes()[0];
            }
            target(&data);
        }
    }
}

#[test]
fn backup_passes_mutated_inputs() {
    run_mutations("backup", crate::backup, 3000);
}

#[test]
fn etcd_passes_mutated_inputs() {
    run_mutations("etcd", crate::etcd, 1000);
}

#[test]
fn export_passes_mutated_inputs() {
    run_mutations("export", crate::export, 3000);
}

#[test]
fn http1_passes_mutated_inputs() {
    run_mutations("http1", crate::http1, 10_000);
}

#[test]
fn http2_passes_mutated_inputs() {
    run_mutations("http2", crate::http2, 10_000);
}

#[test]
fn v3_passes_mutated_inputs() {
    run_mutations("v3", crate::v3, 300);
}

/// The target skips what it cannot decode, so an outdated corpus would test nothing.
#[test]
fn the_v3_corpus_has_valid_requests_in_both_formats() {
    const RECORD_SEPARATOR: u8 = 0x1e;
    let (mut json, mut protobuf) = (0, 0);
    for data in read_corpus("v3").into_values() {
        for record in data.split(|&byte| byte == RECORD_SEPARATOR) {
            let Some(body) = record.strip_prefix(b"Txn ") else {
                continue;
            };
            let method = Method::find(b"Txn").expect("a known method");
            let is_valid = |message| {
                method
                    .request(message)
                    .is_some_and(|request| request.validate(128).is_ok())
            };
            json += usize::from(method.transcode(body).is_some_and(is_valid));
            protobuf += usize::from(is_valid(body.to_vec().into()));
        }
    }
    assert!(
        json >= 10 && protobuf >= 10,
        "too few transactions: {json} JSON, {protobuf} protobuf"
    );
}

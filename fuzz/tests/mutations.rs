//! The file parsers, HTTP streams and v3 requests over their corpora, and over seeded mutations of
//! them. Random bytes would not get past the first header.

use std::fs;
use std::path::Path;

use quorate::v3::fuzzing::Method;
use quorate_core::rng::Rng;

fn mutate(name: &str, target: fn(&[u8]), rounds: usize) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(name);
    let files: Vec<_> = fs::read_dir(corpus).expect("a corpus").collect();
    let rounds = rounds / files.len();
    for file in files {
        let original = fs::read(file.expect("an entry").path()).expect("a file");
        target(&original);
        // Most of a database page is unused.
        let used: Vec<usize> = (0..original.len())
            .filter(|&at| original[at] != 0)
            .collect();
        let mut rng = Rng::new(1);
        for _ in 0..rounds.min(used.len() * 256) {
            let mut data = original.clone();
            for _ in 0..=rng.below(3) {
                let at = usize::try_from(rng.below(used.len() as u64)).expect("an offset");
                data[used[at]] = rng.next_u64().to_le_bytes()[0];
            }
            target(&data);
        }
    }
}

#[test]
fn backup() {
    mutate("backup", quorate_fuzz::backup, 3000);
}

#[test]
fn etcd() {
    mutate("etcd", quorate_fuzz::etcd, 1000);
}

#[test]
fn export() {
    mutate("export", quorate_fuzz::export, 3000);
}

#[test]
fn http1() {
    mutate("http1", quorate_fuzz::http1, 10_000);
}

#[test]
fn http2() {
    mutate("http2", quorate_fuzz::http2, 10_000);
}

#[test]
fn v3() {
    mutate("v3", quorate_fuzz::v3, 300);
}

/// The target skips what it cannot decode, so an outdated corpus would test nothing.
#[test]
fn the_v3_corpus_has_valid_requests_in_both_formats() {
    let mut counts = [0; 2];
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus/v3");
    for file in fs::read_dir(corpus).expect("a corpus") {
        let data = fs::read(file.expect("an entry").path()).expect("a file");
        for record in data.split(|&byte| byte == 0x1e) {
            let Some(body) = record.strip_prefix(b"Txn ") else {
                continue;
            };
            let method = Method::find(b"Txn").expect("a known method");
            let messages = [method.transcode(body), Some(body.to_vec().into())];
            for (count, message) in counts.iter_mut().zip(messages) {
                let request = message.and_then(|message| method.request(message));
                *count += usize::from(request.is_some_and(|it| it.validate(128).is_ok()));
            }
        }
    }
    assert!(counts.iter().all(|&count| count >= 10), "{counts:?}");
}

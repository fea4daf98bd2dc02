//! The file parsers over their corpora, and over seeded mutations of them. Random bytes would not
//! get past the first header.

use std::fs;
use std::path::Path;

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

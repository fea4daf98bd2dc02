//! Tests writing and reading the write-ahead log without faults, and its format on disk.

use std::fmt::Write as _;

use quorate_core::raft::{Entry, Payload};
use quorate_core::rng::Rng;
use quorate_core::wal::{Files, MemoryFiles, Wal, WalLimits};
use quorate_core::{ClusterTime, HardState, Index, NodeId, Term, Write, WriteSeq};
use quorate_core_testing::Log;

use super::logs::{SEALS, TINY_LIMITS, new_wal, random_entry, random_write, reopen};
use crate::fixtures::id;
use crate::golden::{assert_golden, hex, testdata};

#[test]
fn written_data_is_read_back() {
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let mut wal = new_wal();
        let mut model = Log::default();
        let mut trimmed_below = Index(1);
        for _ in 0..60 {
            let mut writes = Vec::new();
            for _ in 0..=rng.below(4) {
                let write = random_write(&model, &mut rng);
                model.apply(&write);
                writes.push(write);
            }
            wal.append_all(&writes).unwrap();
            if rng.below(5) == 0 {
                let below = Index(rng.below(model.last().index.0 + 2));
                wal.trim(below).unwrap();
                trimmed_below = trimmed_below.max(below);
            }
            if rng.below(20) == 0 {
                model.reset(id(model.last().index.0 + 3, model.last().term.0));
                wal.reset(model.start).unwrap();
            }
            if rng.below(5) == 0 {
                let (reopened, recovered) = reopen(wal);
                assert_eq!(recovered.damage, None, "seed {seed}");
                assert_eq!(recovered.held, None, "seed {seed}");
                assert!(
                    model.matches(&recovered),
                    "seed {seed}\n{model:#?}\n{recovered:#?}"
                );
                let is_retained =
                    recovered.start == model.start || recovered.start.index < trimmed_below;
                assert!(
                    is_retained,
                    "seed {seed}: only entries below {trimmed_below} may be trimmed, not {}",
                    recovered.start
                );
                wal = reopened;
            }
        }
    }
}

/// A batch takes one sync, however many writes it holds.
#[test]
fn an_append_costs_one_sync() {
    let mut wal = Wal::create(MemoryFiles::new(), WalLimits::default(), 0).unwrap();
    let mut model = Log::default();
    let mut rng = Rng::new(9);
    for count in [1, 2, 50] {
        let mut writes = Vec::new();
        while writes.len() < count {
            let write = random_write(&model, &mut rng);
            if !write.entries.is_empty() {
                model.apply(&write);
                writes.push(write);
            }
        }
        let before = wal.files().syncs();
        wal.append_all(&writes).unwrap();
        assert_eq!(wal.files().syncs(), before + 1);
    }
}

#[test]
fn a_batch_larger_than_a_segment_gets_one_of_its_own() {
    let mut wal = new_wal();
    let mut model = Log::default();
    let mut rng = Rng::new(6);
    for count in [1, 40, 1, 3, 80, 80, 1] {
        let last = model.last().index.0;
        let entries = (last + 1..=last + count).map(|index| random_entry(id(index, 1), &mut rng));
        let mut write = model.seal_write();
        write.hard_state.term = Term(1);
        write.entries = entries.collect();
        wal.append(&write).unwrap();
        model.apply(&write);
        let (reopened, recovered) = reopen(wal);
        assert!(model.matches(&recovered));
        wal = reopened;
    }
    wal.trim(Index(model.last().index.0 + 1)).unwrap();
    wal.prepare().unwrap();
    assert!(
        wal.disk_bytes() <= 4 * TINY_LIMITS.segment_bytes,
        "oversized segments must be deleted, but {} bytes remain",
        wal.disk_bytes()
    );
}

/// These bytes are stored on disk. Any change needs a new format version.
#[test]
fn the_format_is_stable() {
    let mut wal = new_wal();
    let hard_state = HardState {
        term: Term(1),
        vote: Some(NodeId(7)),
    };
    let entries = [1, 2].map(|index| Entry {
        id: id(index, 1),
        stamp: ClusterTime(1000 * index),
        payload: Payload::Empty,
    });
    for (seq, entries) in [(1, entries.to_vec()), (2, vec![])] {
        let write = Write {
            seq: WriteSeq(seq),
            hard_state,
            entries: entries.into(),
            install: None,
        };
        wal.append(&write).unwrap();
    }
    let mut text = String::new();
    for name in wal.files().list().unwrap() {
        for (number, line) in wal.files().bytes(&name).chunks(32).enumerate() {
            if line.iter().any(|&byte| byte != 0) {
                writeln!(text, "{name} {:04x}: {}", 32 * number, hex(line)).unwrap();
            }
        }
    }
    assert_golden(&testdata("wal.txt"), &text);
}

/// Only a single write may be larger than a segment: many small ones are split.
#[test]
fn many_writes_are_split_at_segments() {
    let mut wal = new_wal();
    let mut model = Log::default();
    let mut rng = Rng::new(12);
    let mut writes = Vec::new();
    for _ in 0..100 {
        let write = random_write(&model, &mut rng);
        if write.entries.len() <= 1 {
            model.apply(&write);
            writes.push(write);
        }
    }
    wal.append_all(&writes).unwrap();
    for name in wal.files().list().unwrap() {
        assert!(
            name == SEALS || wal.files().len(&name).unwrap() <= 1024,
            "{name}"
        );
    }
    let (_, recovered) = reopen(wal);
    assert!(model.matches(&recovered));
}

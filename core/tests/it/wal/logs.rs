//! Random writes and logs for the tests to start from.

use quorate_core::raft::{Entry, Payload};
use quorate_core::rng::Rng;
use quorate_core::wal::{MemoryFiles, Recovered, Wal, WalLimits};
use quorate_core::{ClusterTime, HardState, Index, LogId, NodeId, Write};
use quorate_core_testing::Log;

use crate::fixtures::{random_index, set_sized};

pub(super) const SEGMENT_LIST: &str = "wal.segments";
/// The file with the two slots for seals.
pub(super) const SEALS: &str = "wal.seals";
pub(super) const FIRST_SEGMENT: &str = "wal.0000000001";
pub(super) const SECOND_SEGMENT: &str = "wal.0000000002";

/// Segments that hold only a few writes each.
pub(super) const TINY_LIMITS: WalLimits = WalLimits {
    segment_bytes: 1024,
    ready_segments: 1,
    spare_segments: 1,
};

/// A random write that can follow `model`: a seal, a new term with a vote, or entries that
/// sometimes replace older ones.
pub(super) fn random_write(model: &Log, rng: &mut Rng) -> Write {
    let mut hard_state = model.hard_state;
    let mut entries = Vec::new();
    match rng.below(8) {
        0 => {}
        1 => {
            hard_state.term = hard_state.term.next();
            hard_state.vote = (rng.below(3) > 0).then(|| NodeId(rng.below(3)));
        }
        kind => {
            let mut after = model.last();
            if kind == 2 && !model.entries.is_empty() {
                hard_state = HardState {
                    term: hard_state.term.next(),
                    vote: None,
                };
                let keep = rng.below(model.entries.len() as u64);
                after = match keep.checked_sub(1) {
                    None => model.start,
                    Some(position) => model.entries[usize::try_from(position).unwrap()].id,
                };
            }
            for _ in 0..=rng.below(3) {
                after = LogId {
                    term: hard_state.term.max(after.term),
                    index: after.index.next(),
                };
                entries.push(random_entry(after, rng));
            }
        }
    }
    Write {
        seq: model.seq.next(),
        hard_state,
        entries: entries.into(),
        install: None,
    }
}

pub(super) fn random_entry(id: LogId, rng: &mut Rng) -> Entry {
    let payload = match rng.below(3) {
        0 => Payload::Empty,
        1 => Payload::Expire {
            limit: 7,
            until: ClusterTime(5),
        },
        _ => Payload::Command(set_sized("/key", random_index(rng, 300)).into()),
    };
    Entry {
        id,
        stamp: ClusterTime(id.index.0 * 1000),
        payload,
    }
}

pub(super) fn new_wal() -> Wal<MemoryFiles> {
    Wal::create(MemoryFiles::new(), TINY_LIMITS, 0).unwrap()
}

pub(super) fn reopen(wal: Wal<MemoryFiles>) -> (Wal<MemoryFiles>, Recovered) {
    Wal::recover(wal.into_files(), TINY_LIMITS).unwrap()
}

/// Writes `batches` random batches. Returns the log and its state after each write, starting with
/// the empty state.
pub(super) fn random_log(seed: u64, batches: u64) -> (Wal<MemoryFiles>, Vec<Log>) {
    let mut rng = Rng::new(seed);
    let mut wal = new_wal();
    let mut states = vec![Log::default()];
    for _ in 0..batches {
        let mut writes = Vec::new();
        for _ in 0..=rng.below(2) {
            let mut model = states.last().unwrap().clone();
            writes.push(random_write(&model, &mut rng));
            model.apply(writes.last().unwrap());
            states.push(model);
        }
        wal.append_all(&writes).unwrap();
    }
    (wal, states)
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Trim {
    Nothing,
    FirstHalf,
}

impl Trim {
    pub(super) const fn for_seed(seed: u64) -> Self {
        if seed.is_multiple_of(2) {
            Self::FirstHalf
        } else {
            Self::Nothing
        }
    }
}

/// Like [`random_log`], followed by a seal. Returns the log's files.
pub(super) fn sealed_random_log(seed: u64, batches: u64, trim: Trim) -> (MemoryFiles, Vec<Log>) {
    let (mut wal, mut states) = random_log(seed, batches);
    let mut model = states.last().unwrap().clone();
    if trim == Trim::FirstHalf {
        wal.trim(Index(model.last().index.0 / 2)).unwrap();
    }
    seal(&mut wal, &mut model);
    states.push(model);
    (wal.into_files(), states)
}

pub(super) fn is_segment(name: &str) -> bool {
    name.starts_with("wal.0")
}

pub(super) fn seal(wal: &mut Wal<MemoryFiles>, model: &mut Log) {
    let write = model.seal_write();
    model.apply(&write);
    wal.append(&write).unwrap();
}

pub(super) fn last_used_offset(files: &MemoryFiles, name: &str) -> usize {
    let bytes = files.bytes(name);
    bytes.iter().rposition(|&byte| byte != 0).unwrap()
}

//! Compares the WAL with a model, under disk faults (D1–D14).

mod corruption;
mod crashes;
mod purge;

use std::fmt::Write as _;
use std::ops::Range;
use std::sync::Arc;
use std::{env, fs};

use quorate_core::raft::{Entry, Payload};
use quorate_core::rng::Rng;
use quorate_core::store::{Command, Content, Operation, Path, Put, Value, When};
use quorate_core::wal::{Files, MemoryFiles, Recovered, Wal, WalError, WalLimits};
use quorate_core::{ClusterTime, HardState, Index, LogId, NodeId, Term, Write, WriteSeq};

const TINY: WalLimits = WalLimits {
    segment_bytes: 1024,
    ready_segments: 1,
    spare_segments: 1,
};

/// A simple model of the log's contents.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    start: LogId,
    entries: Vec<Entry>,
    hard_state: HardState,
    seq: WriteSeq,
}

impl Model {
    fn last(&self) -> LogId {
        self.entries.last().map_or(self.start, |entry| entry.id)
    }

    fn apply(&mut self, write: &Write) {
        self.seq = write.seq;
        self.hard_state = write.hard_state;
        for entry in &*write.entries {
            let keep = entry.id.index.0 - self.start.index.0 - 1;
            self.entries.truncate(usize::try_from(keep).unwrap());
            self.entries.push(entry.clone());
        }
    }

    /// Whether `recovered` equals this model, apart from trimmed entries.
    fn matches(&self, recovered: &Recovered) -> bool {
        recovered.hard_state == self.hard_state
            && recovered.persisted == self.seq
            && self.after(recovered.start) == Some(&recovered.entries)
    }

    /// Whether the log in `recovered` is a prefix of this one.
    fn begins_with(&self, recovered: &Recovered) -> bool {
        let after = self.after(recovered.start);
        after.is_some_and(|entries| entries.starts_with(&recovered.entries))
    }

    /// The entries after `id`, if the log has it.
    fn after(&self, id: LogId) -> Option<&[Entry]> {
        let skipped = id.index.0.checked_sub(self.start.index.0)?;
        let (before, after) = self
            .entries
            .split_at_checked(usize::try_from(skipped).ok()?)?;
        (before.last().map_or(self.start, |entry| entry.id) == id).then_some(after)
    }

    /// The next write, at random: entries, sometimes over older ones; a vote; a seal.
    fn next_write(&self, rng: &mut Rng) -> Write {
        let mut hard_state = self.hard_state;
        let mut entries = Vec::new();
        match rng.below(8) {
            0 => {}
            1 => {
                hard_state.term = hard_state.term.next();
                hard_state.vote = (rng.below(3) > 0).then(|| NodeId(rng.below(3)));
            }
            kind => {
                let mut after = self.last();
                if kind == 2 && !self.entries.is_empty() {
                    hard_state = HardState {
                        term: hard_state.term.next(),
                        vote: None,
                    };
                    let keep = rng.below(self.entries.len() as u64);
                    after = match keep.checked_sub(1) {
                        None => self.start,
                        Some(at) => self.entries[usize::try_from(at).unwrap()].id,
                    };
                }
                for _ in 0..=rng.below(3) {
                    after = LogId {
                        term: hard_state.term.max(after.term),
                        index: after.index.next(),
                    };
                    entries.push(entry(after, rng));
                }
            }
        }
        Write {
            seq: self.seq.next(),
            hard_state,
            entries: entries.into(),
            install: None,
        }
    }

    fn seal(&self) -> Write {
        Write {
            seq: self.seq.next(),
            hard_state: self.hard_state,
            entries: [].into(),
            install: None,
        }
    }
}

impl From<Recovered> for Model {
    fn from(recovered: Recovered) -> Self {
        Self {
            start: recovered.start,
            entries: recovered.entries,
            hard_state: recovered.hard_state,
            seq: recovered.persisted,
        }
    }
}

fn entry(id: LogId, rng: &mut Rng) -> Entry {
    let payload = match rng.below(3) {
        0 => Payload::Empty,
        1 => Payload::Expire {
            limit: 7,
            until: ClusterTime(5),
        },
        _ => Payload::Command(Arc::new(Command {
            client: None,
            admitted: None,
            operation: Operation::Put(Put {
                path: Path::root().child(b"key"),
                content: Content::Value(Value::from(vec![
                    b'v';
                    usize::try_from(rng.below(300)).unwrap()
                ])),
                when: When::Always,
                ttl: None,
            }),
        })),
    };
    Entry {
        id,
        stamp: ClusterTime(id.index.0 * 1000),
        payload,
    }
}

fn create() -> Wal<MemoryFiles> {
    Wal::create(MemoryFiles::new(), TINY, 0).unwrap()
}

fn reopen(wal: Wal<MemoryFiles>) -> (Wal<MemoryFiles>, Recovered) {
    Wal::recover(wal.into_files(), TINY).unwrap()
}

/// Writes `count` batches. Returns the log and its state after each write, starting with the empty
/// one.
fn written(seed: u64, count: u64, trim: bool) -> (Wal<MemoryFiles>, Vec<Model>) {
    let mut rng = Rng::new(seed);
    let mut wal = create();
    let mut states = vec![Model::default()];
    for _ in 0..count {
        let mut writes = Vec::new();
        for _ in 0..=rng.below(2) {
            let mut model = states.last().unwrap().clone();
            writes.push(model.next_write(&mut rng));
            model.apply(writes.last().unwrap());
            states.push(model);
        }
        wal.append_all(&writes).unwrap();
    }
    if trim {
        wal.trim(Index(states.last().unwrap().last().index.0 / 2))
            .unwrap();
    }
    (wal, states)
}

/// Like [`written`], followed by a seal.
fn sealed(seed: u64, count: u64, trim: bool) -> (MemoryFiles, Vec<Model>) {
    let (mut wal, mut states) = written(seed, count, trim);
    let mut model = states.last().unwrap().clone();
    let seal = model.seal();
    model.apply(&seal);
    states.push(model);
    wal.append(&seal).unwrap();
    (wal.into_files(), states)
}

/// The result of recovering a corrupted log.
#[derive(Debug, PartialEq)]
enum Verdict {
    Whole,
    Damaged,
    Refused,
    Lost,
}

/// Recovers the log in `files`, checks it against its past `states`, and continues writing it.
fn check(files: &MemoryFiles, states: &[Model], context: &str) -> Verdict {
    let last = states.last().unwrap();
    let (mut wal, recovered) = match Wal::recover(files.clone(), TINY) {
        Err(
            WalError::Missing { file }
            | WalError::Damaged { file, .. }
            | WalError::File { file, .. },
        ) => {
            assert!(!file.is_empty());
            return Verdict::Refused;
        }
        Err(error) => panic!("{context}: {error}"),
        Ok(found) => found,
    };
    assert_eq!(
        wal.files().list(),
        files.list(),
        "{context}: recovery is read-only"
    );
    let Some(damage) = &recovered.damage else {
        assert_eq!(recovered.held, None, "{context}");
        let state = states.iter().find(|state| state.matches(&recovered));
        let state = state.unwrap_or_else(|| panic!("{context}: wrong\n{recovered:#?}"));
        go_on(wal, state.clone(), context);
        return if state == last {
            Verdict::Whole
        } else {
            Verdict::Lost
        };
    };

    // The term, vote and write sequence number must survive.
    assert_eq!(recovered.hard_state, last.hard_state, "{context}");
    assert_eq!(recovered.persisted, last.seq, "{context}");
    assert_eq!(damage.held, last.last().index, "{context}");
    assert!(
        states.iter().any(|state| state.begins_with(&recovered)),
        "{context}"
    );
    let end = recovered
        .entries
        .last()
        .map_or(recovered.start, |entry| entry.id);
    assert_eq!(wal.last(), end, "{context}");
    if recovered.held.is_none() {
        let intact = last.after(recovered.start) == Some(&recovered.entries);
        assert!(
            intact,
            "{context}: wrongly reported as intact, {recovered:#?}"
        );
        wal.resume().unwrap();
    } else {
        assert_eq!(recovered.held, Some(last.last().index), "{context}");
        assert!(end.index < last.last().index, "{context}");
        wal.resume().unwrap();
        let (_, once_more) = Wal::recover(wal.files().clone(), TINY).unwrap();
        assert_eq!(
            once_more.held, recovered.held,
            "{context}: the debt outlives a restart"
        );
        assert_eq!(once_more.entries, recovered.entries, "{context}");
        repair(&mut wal, &recovered, last, context);
    }
    let (wal, repaired) = reopen(wal);
    assert_eq!(
        (&repaired.damage, repaired.held),
        (&None, None),
        "{context}"
    );
    go_on(wal, Model::from(repaired), context);
    Verdict::Damaged
}

/// Repairs the log as a leader would, by appending everything after the last matching entry.
fn repair(wal: &mut Wal<MemoryFiles>, recovered: &Recovered, intact: &Model, context: &str) {
    let mut ids = recovered.entries.iter().rev().map(|entry| entry.id);
    let agreed = ids.find(|&id| intact.after(id).is_some());
    let Some(rest) = intact.after(agreed.unwrap_or(recovered.start)) else {
        return wal.reset(intact.last()).unwrap();
    };
    assert!(!rest.is_empty(), "{context}");
    for entry in rest {
        let write = Write {
            seq: wal.persisted().next(),
            hard_state: wal.hard_state(),
            entries: [entry.clone()].into(),
            install: None,
        };
        wal.append(&write).unwrap();
    }
}

/// Checks that the recovered log accepts writes, and that abandoned data never reappears.
fn go_on(mut wal: Wal<MemoryFiles>, mut model: Model, context: &str) {
    let mut rng = Rng::new(1);
    for round in 0..3 {
        let write = model.next_write(&mut rng);
        model.apply(&write);
        wal.append(&write)
            .unwrap_or_else(|e| panic!("{context}: {e}"));
        let (again, recovered) = reopen(wal);
        assert_eq!(recovered.damage, None, "{context}, round {round}");
        assert!(
            model.matches(&recovered),
            "{context}, round {round}\n{model:#?}\n{recovered:#?}"
        );
        wal = again;
    }
}

#[test]
fn written_data_is_read_back() {
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let mut wal = create();
        let mut model = Model::default();
        let mut trimmed = Index(1);
        for _ in 0..60 {
            let mut writes = Vec::new();
            for _ in 0..=rng.below(4) {
                let write = model.next_write(&mut rng);
                model.apply(&write);
                writes.push(write);
            }
            wal.append_all(&writes).unwrap();
            if rng.below(5) == 0 {
                let below = Index(rng.below(model.last().index.0 + 2));
                wal.trim(below).unwrap();
                trimmed = trimmed.max(below);
            }
            if rng.below(20) == 0 {
                model.start = LogId {
                    index: Index(model.last().index.0 + 3),
                    ..model.last()
                };
                model.entries.clear();
                wal.reset(model.start).unwrap();
            }
            if rng.below(5) == 0 {
                let (again, recovered) = reopen(wal);
                assert_eq!(
                    (&recovered.damage, recovered.held),
                    (&None, None),
                    "seed {seed}"
                );
                assert!(
                    model.matches(&recovered),
                    "seed {seed}\n{model:#?}\n{recovered:#?}"
                );
                let kept = recovered.start == model.start || recovered.start.index < trimmed;
                assert!(kept, "seed {seed}: {} of {trimmed}", recovered.start);
                wal = again;
            }
        }
    }
}

/// A batch takes one sync, however many writes it holds.
#[test]
fn an_append_costs_one_sync() {
    let mut wal = Wal::create(MemoryFiles::new(), WalLimits::default(), 0).unwrap();
    let mut model = Model::default();
    let mut rng = Rng::new(9);
    for count in [1, 2, 50] {
        let mut writes = Vec::new();
        while writes.len() < count {
            let write = model.next_write(&mut rng);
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
    let mut wal = create();
    let mut model = Model::default();
    let mut rng = Rng::new(6);
    for count in [1, 40, 1, 3, 80, 80, 1] {
        let mut after = model.last();
        let mut entries = Vec::new();
        for _ in 0..count {
            after = LogId {
                term: Term(1),
                index: after.index.next(),
            };
            entries.push(entry(after, &mut rng));
        }
        let write = Write {
            seq: model.seq.next(),
            hard_state: HardState {
                term: Term(1),
                vote: None,
            },
            entries: entries.into(),
            install: None,
        };
        wal.append(&write).unwrap();
        model.apply(&write);
        let (again, recovered) = reopen(wal);
        assert!(model.matches(&recovered));
        wal = again;
    }
    wal.trim(Index(model.last().index.0 + 1)).unwrap();
    wal.prepare().unwrap();
    assert!(
        wal.disk_bytes() <= 4 * TINY.segment_bytes,
        "{}",
        wal.disk_bytes()
    );
}

/// These bytes are stored on disk. Any change needs a new format version.
#[test]
fn the_format_is_stable() {
    let mut wal = create();
    let hard_state = HardState {
        term: Term(1),
        vote: Some(NodeId(7)),
    };
    let entries = [1, 2].map(|index| Entry {
        id: LogId {
            term: Term(1),
            index: Index(index),
        },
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
                let hex: String = line.iter().map(|byte| format!("{byte:02x}")).collect();
                writeln!(text, "{name} {:04x}: {hex}", 32 * number).unwrap();
            }
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/wal.txt");
    if env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(path, &text).unwrap();
    }
    assert_eq!(text, fs::read_to_string(path).unwrap());
}

/// Only a single write may be larger than a segment: many small ones are split.
#[test]
fn many_writes_are_split_at_segments() {
    let mut wal = create();
    let mut model = Model::default();
    let mut rng = Rng::new(12);
    let mut writes = Vec::new();
    for _ in 0..100 {
        let write = model.next_write(&mut rng);
        if write.entries.len() <= 1 {
            model.apply(&write);
            writes.push(write);
        }
    }
    wal.append_all(&writes).unwrap();
    for name in wal.files().list().unwrap() {
        assert!(
            name == "wal.seals" || wal.files().len(&name).unwrap() <= 1024,
            "{name}"
        );
    }
    let (_, recovered) = reopen(wal);
    assert!(model.matches(&recovered));
}

//! Corrupts a closed WAL and checks its recovery.

use arbitrary::Arbitrary;
use quorate_core::wal::{Files as _, MemoryFiles, Wal, WalError};

use super::Harness;
use super::state::{State, WriteKind};

/// One corruption of a file.
#[derive(Debug, Arbitrary)]
pub(super) enum Corrupt {
    /// A byte changes.
    Flip { file: u8, place: u16, mask: u8 },
    /// A range becomes zeros.
    Zero { file: u8, place: u16, bytes: u16 },
    /// A range cannot be read.
    Hide { file: u8, place: u16, bytes: u16 },
    /// The file is truncated or extended.
    Cut { file: u8, bytes: u16 },
    /// The file is gone.
    Lose { file: u8 },
}

/// Corrupts the log of `life`, checks its recovery, and appends `writes`. Returns false if recovery
/// rejected the log.
pub(super) fn examine(
    life: &mut Harness,
    corruptions: &[Corrupt],
    writes: &[Option<WriteKind>],
) -> bool {
    let mut files = life.files.clone();
    for ruin in corruptions {
        ruin.happen(&mut files);
    }
    let is_hidden = corruptions
        .iter()
        .any(|ruin| matches!(ruin, Corrupt::Hide { .. }));
    let before = files.list();
    let (mut wal, recovered) = match Wal::recover(files, life.limits) {
        Ok(found) => found,
        Err(WalError::Missing { file } | WalError::Damaged { file, .. }) => {
            assert!(
                !file.is_empty() && !corruptions.is_empty(),
                "refuses {file}"
            );
            return false;
        }
        Err(WalError::File { .. }) if is_hidden => return false,
        Err(error) => panic!("{error}"),
    };
    assert_eq!(wal.files().list(), before, "recovery changes nothing");
    // One corruption cannot destroy both a write and all evidence of it, but several can.
    let is_certain = corruptions.is_empty() || (corruptions.len() == 1 && life.is_sealed);
    let states = &life.states;
    let position = states.iter().rposition(|state| state.is_at(&recovered));
    let position = position.unwrap_or_else(|| panic!("a write that never was: {recovered:#?}"));
    let known = &states[position];
    if is_certain {
        assert_eq!(known.seq, life.last().seq, "the last write is forgotten");
    }
    match &recovered.damage {
        None => {
            assert!(
                states.iter().any(|state| state.is_in(&recovered)),
                "wrong: {recovered:#?} is none of {states:#?}",
            );
            assert!(
                !is_certain || life.last().is_in(&recovered),
                "lost without a word: {recovered:#?}, not {:#?}",
                life.last(),
            );
            assert_eq!(recovered.held, known.held, "the repair target changed");
        }
        Some(damage) => {
            assert!(
                !corruptions.is_empty(),
                "corruption reported in an intact log: {damage:?}"
            );
            let is_true = states.iter().any(|state| state.begins_with(&recovered));
            assert!(is_true, "wrong beside {damage:?}: {recovered:#?}");
            assert_eq!(damage.held, known.last().index, "held another length");
            let end = recovered.entries.last().map_or(recovered.start, |e| e.id);
            match recovered.held {
                Some(held) => assert!(end.index < held, "nothing is to be repaired"),
                None => assert!(
                    known.is_in(&recovered),
                    "wrongly reported as intact: {recovered:#?}"
                ),
            }
            assert!(recovered.held >= known.held, "the repair target is lost");
        }
    }
    wal.resume().expect("the rest of the disk is intact");
    life.states.truncate(position + 1);
    life.states.push(State::from(recovered));
    go_on(wal, life, writes);
    true
}

/// Checks that the recovered log accepts writes, and that discarded entries do not reappear.
fn go_on(mut wal: Wal<MemoryFiles>, life: &mut Harness, writes: &[Option<WriteKind>]) {
    let files = wal.files_mut();
    for name in files.list().expect("memory") {
        files.set_unreadable(&name, 0..0);
    }
    for kind in writes {
        let mut next = life.last().clone();
        let write = match kind {
            Some(kind) => next.write(kind),
            None => next.seal(),
        };
        wal.append(&write).expect("the disk has space");
        let again = Wal::recover(wal.into_files(), life.limits);
        let (reopened, found) = again.expect("a log that was just written");
        assert_eq!(found.damage, None);
        assert_eq!(State::from(found), next);
        life.states.push(next);
        life.is_sealed = kind.is_none();
        wal = reopened;
    }
    life.files = wal.into_files();
}

impl Corrupt {
    fn happen(&self, files: &mut MemoryFiles) {
        let file = match self {
            Self::Flip { file, .. }
            | Self::Zero { file, .. }
            | Self::Hide { file, .. }
            | Self::Cut { file, .. }
            | Self::Lose { file } => usize::from(*file),
        };
        let names = files.list().expect("memory");
        let Some(name) = names.get(file % names.len().max(1)) else {
            return;
        };
        let length = files.bytes(name).len();
        let range = |place: u16, bytes: u16| {
            let begin = usize::from(place) % length.max(1);
            begin..(begin + usize::from(bytes)).min(length)
        };
        match *self {
            Self::Flip { place, mask, .. } if length > 0 => {
                files.flip(name, usize::from(place) % length, mask.max(1));
            }
            Self::Flip { .. } => {}
            Self::Zero { place, bytes, .. } => files.zero(name, range(place, bytes)),
            Self::Hide { place, bytes, .. } => {
                let range = range(place, bytes);
                // The data is lost for good: the sector becomes readable again only by remapping.
                files.zero(name, range.clone());
                files.set_unreadable(name, range.start as u64..range.end as u64);
            }
            Self::Cut { bytes, .. } => files.cut(name, usize::from(bytes) % (length + 16)),
            Self::Lose { .. } => files.lose(name),
        }
    }
}

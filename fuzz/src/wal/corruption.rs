//! Corrupts a closed WAL and checks its recovery.

use arbitrary::Arbitrary;
use quorate_core::wal::{Files as _, MemoryFiles, Wal, WalError};
use quorate_core_testing::Log;

use super::Harness;
use super::writes::{WriteSpec, seal};

/// One corruption of a file. `file` and `offset` wrap around.
#[derive(Debug, Arbitrary)]
pub(super) enum Corruption {
    Flip { file: u8, offset: u16, mask: u8 },
    Zero { file: u8, offset: u16, bytes: u16 },
    Unreadable { file: u8, offset: u16, bytes: u16 },
    Resize { file: u8, bytes: u16 },
    Delete { file: u8 },
}

#[derive(PartialEq)]
pub(super) enum Recovery {
    Succeeded,
    Refused,
}

/// Corrupts the log and checks its recovery. Then appends `writes`, where `None` is a seal.
pub(super) fn corrupt_and_recover(
    harness: &mut Harness,
    corruptions: &[Corruption],
    writes: &[Option<WriteSpec>],
) -> Recovery {
    let mut files = harness.files.clone();
    for corruption in corruptions {
        corruption.apply(&mut files);
    }
    let has_unreadable_range = corruptions
        .iter()
        .any(|corruption| matches!(corruption, Corruption::Unreadable { .. }));
    let before = files.list();
    let (mut wal, recovered) = match Wal::recover(files, harness.limits) {
        Ok(found) => found,
        Err(WalError::Missing { file } | WalError::Damaged { file, .. }) => {
            assert!(
                !file.is_empty() && !corruptions.is_empty(),
                "only a corrupt log is refused, and the error names a file: {file}"
            );
            return Recovery::Refused;
        }
        Err(WalError::File { .. }) if has_unreadable_range => return Recovery::Refused,
        Err(error) => panic!("{error}"),
    };
    assert_eq!(wal.files().list(), before, "recovery changes nothing");
    // One corruption cannot destroy both a write and all evidence of it, but several can.
    let must_detect_loss = corruptions.is_empty() || (corruptions.len() == 1 && harness.is_sealed);
    let states = &harness.states;
    let position = states
        .iter()
        .rposition(|state| state.has_same_last_write(&recovered));
    let position = position
        .unwrap_or_else(|| panic!("recovery must end at a write that was made: {recovered:#?}"));
    let expected = &states[position];
    if must_detect_loss {
        assert_eq!(
            expected.seq,
            harness.last().seq,
            "recovery must know of the last acknowledged write"
        );
    }
    match &recovered.damage {
        None => {
            assert!(
                states.iter().any(|state| state.matches(&recovered)),
                "{recovered:#?} must be one of {states:#?}",
            );
            assert!(
                !must_detect_loss || harness.last().matches(&recovered),
                "without a report of corruption, {recovered:#?} must be the last state {:#?}",
                harness.last(),
            );
            assert_eq!(
                recovered.held, expected.repair_target,
                "the repair target must be unchanged"
            );
        }
        Some(damage) => {
            assert!(
                !corruptions.is_empty(),
                "an intact log must not be reported as corrupt: {damage:?}"
            );
            let is_known_prefix = states.iter().any(|state| state.has_prefix(&recovered));
            assert!(
                is_known_prefix,
                "after {damage:?}, the log must be a prefix of a past one: {recovered:#?}"
            );
            assert_eq!(
                damage.held,
                expected.last().index,
                "the report has the log's former length"
            );
            let end = recovered
                .entries
                .last()
                .map_or(recovered.start, |entry| entry.id);
            match recovered.held {
                Some(held) => assert!(
                    end.index < held,
                    "a repair target lies beyond the end of the log"
                ),
                None => assert!(
                    expected.matches(&recovered),
                    "a log without a repair target must be intact: {recovered:#?}"
                ),
            }
            assert!(
                recovered.held >= expected.repair_target,
                "an earlier repair target must survive"
            );
        }
    }
    wal.resume().expect("the rest of the disk is intact");
    harness.states.truncate(position + 1);
    harness.states.push(Log::from(recovered));
    check_further_writes(wal, harness, writes);
    Recovery::Succeeded
}

/// Checks that the recovered log accepts writes, and that discarded entries do not reappear.
fn check_further_writes(
    mut wal: Wal<MemoryFiles>,
    harness: &mut Harness,
    writes: &[Option<WriteSpec>],
) {
    let files = wal.files_mut();
    for name in files.list().expect("in-memory files can be listed") {
        files.set_unreadable(&name, 0..0);
    }
    for spec in writes {
        let mut next = harness.last().clone();
        let write = match spec {
            Some(spec) => spec.apply(&mut next),
            None => seal(&mut next),
        };
        wal.append(&write).expect("the disk has space");
        let recovery = Wal::recover(wal.into_files(), harness.limits);
        let (reopened, found) = recovery.expect("the log recovers after a write");
        assert_eq!(found.damage, None);
        assert_eq!(Log::from(found), next);
        harness.states.push(next);
        harness.is_sealed = spec.is_none();
        wal = reopened;
    }
    harness.files = wal.into_files();
}

impl Corruption {
    fn apply(&self, files: &mut MemoryFiles) {
        let file = match self {
            Self::Flip { file, .. }
            | Self::Zero { file, .. }
            | Self::Unreadable { file, .. }
            | Self::Resize { file, .. }
            | Self::Delete { file } => usize::from(*file),
        };
        let names = files.list().expect("in-memory files can be listed");
        let Some(name) = names.get(file % names.len().max(1)) else {
            return;
        };
        let length = files.bytes(name).len();
        let range = |offset: u16, bytes: u16| {
            let begin = usize::from(offset) % length.max(1);
            begin..(begin + usize::from(bytes)).min(length)
        };
        match *self {
            Self::Flip { offset, mask, .. } if length > 0 => {
                files.flip(name, usize::from(offset) % length, mask.max(1));
            }
            Self::Flip { .. } => {}
            Self::Zero { offset, bytes, .. } => files.zero(name, range(offset, bytes)),
            Self::Unreadable { offset, bytes, .. } => {
                let range = range(offset, bytes);
                // The data is lost for good: the sector becomes readable again only by remapping.
                files.zero(name, range.clone());
                files.set_unreadable(name, range.start as u64..range.end as u64);
            }
            Self::Resize { bytes, .. } => files.cut(name, usize::from(bytes) % (length + 16)),
            Self::Delete { .. } => files.lose(name),
        }
    }
}

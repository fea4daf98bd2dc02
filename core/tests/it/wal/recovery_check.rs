//! Recovers a write-ahead log that may be corrupt, and checks the result against the model.
//!
//! `Recovered::damage` describes corruption that this recovery has found. `Recovered::held` is the
//! *repair target*: the index through which the leader must send the entries again.

use quorate_core::Write;
use quorate_core::rng::Rng;
use quorate_core::wal::{Files, MemoryFiles, Recovered, Wal, WalError};
use quorate_core_testing::Log;

use super::logs::{TINY_LIMITS, random_write, reopen};

#[derive(Debug, PartialEq)]
pub(super) enum Recovery {
    Intact,
    /// Entries are corrupt, and recovery has said so. A leader can repair the log.
    CorruptionReported,
    /// Recovery has failed with an error that names a file.
    Refused,
    /// An earlier state was recovered without any report, as after a torn write.
    SilentLoss,
}

/// Recovers the log in `files`, checks it against its past `states`, and continues writing it.
pub(super) fn check_recovery(files: &MemoryFiles, states: &[Log], context: &str) -> Recovery {
    let last = states.last().unwrap();
    let (mut wal, recovered) = match Wal::recover(files.clone(), TINY_LIMITS) {
        Err(
            WalError::Missing { file }
            | WalError::Damaged { file, .. }
            | WalError::File { file, .. },
        ) => {
            assert!(!file.is_empty());
            return Recovery::Refused;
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
        let state = state
            .unwrap_or_else(|| panic!("{context}: the log never had the state {recovered:#?}"));
        check_further_writes(wal, state.clone(), context);
        return if state == last {
            Recovery::Intact
        } else {
            Recovery::SilentLoss
        };
    };

    // The term, vote and write sequence number must survive.
    assert_eq!(recovered.hard_state, last.hard_state, "{context}");
    assert_eq!(recovered.persisted, last.seq, "{context}");
    assert_eq!(damage.held, last.last().index, "{context}");
    assert!(
        states.iter().any(|state| state.has_prefix(&recovered)),
        "{context}"
    );
    let end = recovered
        .entries
        .last()
        .map_or(recovered.start, |entry| entry.id);
    assert_eq!(wal.last(), end, "{context}");
    if recovered.held.is_none() {
        let intact = last.entries_after(recovered.start) == Some(&recovered.entries);
        assert!(
            intact,
            "{context}: a log without a repair target must be intact: {recovered:#?}"
        );
        wal.resume().unwrap();
    } else {
        assert_eq!(recovered.held, Some(last.last().index), "{context}");
        assert!(end.index < last.last().index, "{context}");
        wal.resume().unwrap();
        let (_, restarted) = Wal::recover(wal.files().clone(), TINY_LIMITS).unwrap();
        assert_eq!(
            restarted.held, recovered.held,
            "{context}: the repair target survives a restart"
        );
        assert_eq!(restarted.entries, recovered.entries, "{context}");
        repair(&mut wal, &recovered, last, context);
    }
    let (wal, repaired) = reopen(wal);
    assert_eq!(repaired.damage, None, "{context}");
    assert_eq!(repaired.held, None, "{context}");
    check_further_writes(wal, Log::from(repaired), context);
    Recovery::CorruptionReported
}

#[track_caller]
pub(super) fn check_no_silent_loss(files: &MemoryFiles, states: &[Log], context: &str) -> Recovery {
    let recovery = check_recovery(files, states, context);
    assert_ne!(recovery, Recovery::SilentLoss, "{context}");
    recovery
}

/// Repairs the log as a leader would, by appending everything after the last matching entry.
pub(super) fn repair(
    wal: &mut Wal<MemoryFiles>,
    recovered: &Recovered,
    intact: &Log,
    context: &str,
) {
    let mut ids = recovered.entries.iter().rev().map(|entry| entry.id);
    let last_matching = ids.find(|&id| intact.entries_after(id).is_some());
    let Some(missing) = intact.entries_after(last_matching.unwrap_or(recovered.start)) else {
        return wal.reset(intact.last()).unwrap();
    };
    assert!(!missing.is_empty(), "{context}");
    for entry in missing {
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
fn check_further_writes(mut wal: Wal<MemoryFiles>, mut model: Log, context: &str) {
    let mut rng = Rng::new(1);
    for round in 0..3 {
        let write = random_write(&model, &mut rng);
        model.apply(&write);
        wal.append(&write)
            .unwrap_or_else(|error| panic!("{context}: {error}"));
        let (reopened, recovered) = reopen(wal);
        assert_eq!(recovered.damage, None, "{context}, round {round}");
        assert!(
            model.matches(&recovered),
            "{context}, round {round}\n{model:#?}\n{recovered:#?}"
        );
        wal = reopened;
    }
}

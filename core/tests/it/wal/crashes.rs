//! Tests the write-ahead log under a power loss at any file operation, and on full disks.
//! `sim/README.md` defines the fault IDs.
//!
//! `fail_after(n)` makes the disk fail after `n` more changes, and `crash` drops the unsynced data
//! that its closure does not keep.

use quorate_core::Index;
use quorate_core::rng::Rng;
use quorate_core::wal::{Files, MemoryFiles, Wal, WalError};
use quorate_core_testing::Log;

use super::logs::{
    FIRST_SEGMENT, SEALS, SEGMENT_LIST, TINY_LIMITS, Trim, is_segment, last_used_offset, new_wal,
    random_log, random_write, reopen, seal, sealed_random_log,
};
use super::recovery_check::check_no_silent_loss;
use crate::fixtures::id;

/// Power loss at any call, keeping any part of the unsynced data (faults D3–D5, D11, D13).
#[test]
fn a_crash_loses_no_acknowledged_write() {
    let (mut torn_crashes, mut clean_crashes) = (0, 0);
    for seed in 0..600 {
        let mut rng = Rng::new(seed);
        let mut files = MemoryFiles::new();
        let mut model = Log::default();
        let mut log_exists = false;
        for round in 0..12 {
            files.fail_after(Some(rng.below(90)));
            let mut allowed = vec![model.clone()];
            log_exists |=
                run_until_failure(&mut files, &mut rng, &mut model, &mut allowed, log_exists);
            let context = format!("seed {seed}, round {round}");
            if log_exists && rng.below(3) == 0 {
                // Only the process dies, so the next one can read unsynced data.
                files.fail_after(None);
                let (mut wal, _) = Wal::recover(&mut files, TINY_LIMITS).unwrap();
                wal.resume().unwrap();
                let (_, recovered) = Wal::recover(wal.into_files().clone(), TINY_LIMITS).unwrap();
                allowed.retain(|state| state.matches(&recovered));
            }
            let kept_quarters = rng.below(5);
            files.crash(|| rng.below(4) < kept_quarters);
            match Wal::recover(&mut files, TINY_LIMITS) {
                Err(WalError::Missing { .. }) if !log_exists => continue,
                Err(error) => panic!("{context}: {error}"),
                Ok((_, recovered)) => {
                    log_exists = true;
                    assert_eq!(recovered.damage, None, "{context}");
                    assert_eq!(recovered.held, None, "{context}");
                    if recovered.torn.is_some() {
                        torn_crashes += 1;
                    } else {
                        clean_crashes += 1;
                    }
                    let found = allowed.iter().find(|state| state.matches(&recovered));
                    let found = found.unwrap_or_else(|| {
                        panic!("{context}: {recovered:#?} must be one of {allowed:#?}")
                    });
                    model = found.clone();
                }
            }
        }
    }
    assert!(
        torn_crashes > 20 && clean_crashes > 20,
        "both kinds must be common: {torn_crashes} torn, {clean_crashes} clean"
    );
}

/// Runs random operations until the disk fails. `model` is the acknowledged state, and `allowed`
/// adds the states of operations in flight. Returns whether the log certainly exists.
fn run_until_failure(
    files: &mut MemoryFiles,
    rng: &mut Rng,
    model: &mut Log,
    allowed: &mut Vec<Log>,
    log_exists: bool,
) -> bool {
    let wal = if log_exists || files.len(SEGMENT_LIST).is_ok() {
        Wal::recover(files, TINY_LIMITS).map(|(wal, _)| wal)
    } else {
        Wal::create(files, TINY_LIMITS, 0)
    };
    let Ok(mut wal) = wal else { return log_exists };
    loop {
        let mut state = model.clone();
        let result = match rng.below(8) {
            0 => wal.trim(Index(rng.below(model.last().index.0 + 2))),
            1 => wal.prepare(),
            2 if rng.below(4) == 0 => {
                let after = model.last().index.0 + rng.below(3);
                state.reset(id(after, model.last().term.0));
                allowed.push(state.clone());
                wal.reset(state.start)
            }
            _ => {
                let mut writes = Vec::new();
                for _ in 0..=rng.below(4) {
                    let write = random_write(&state, rng);
                    state.apply(&write);
                    allowed.push(state.clone());
                    writes.push(write);
                }
                wal.append_all(&writes)
            }
        };
        match result {
            Ok(()) => {
                *model = state;
                *allowed = vec![model.clone()];
            }
            Err(WalError::File { .. }) => {
                // A failed write or sync must not be retried (fault D11).
                assert_eq!(wal.append(&model.seal_write()), Err(WalError::Failed));
                return true;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// Fault D12: a full disk is reported before any of the write is on disk, and is recoverable.
#[test]
fn a_full_disk_loses_nothing_and_writing_resumes_after_trimming() {
    /// The file of seals and eight segments.
    const CAPACITY: u64 = 8192 + 8 * TINY_LIMITS.segment_bytes;
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let mut wal = new_wal();
        wal.files_mut().set_capacity(Some(CAPACITY));
        let mut model = Log::default();
        let mut times_full = 0;
        for round in 0..100 {
            let write = random_write(&model, &mut rng);
            let mut result = wal.append(&write);
            if result == Err(WalError::Full) {
                times_full += 1;
                assert_eq!(wal.persisted(), model.seq);
                if rng.below(2) == 0 {
                    let (reopened, recovered) = reopen(wal);
                    assert!(model.matches(&recovered), "seed {seed}, round {round}");
                    wal = reopened;
                }
                wal.files_mut().set_capacity(None);
                wal.trim(model.last().index).unwrap();
                wal.files_mut().set_capacity(Some(CAPACITY));
                result = wal.append(&write);
            }
            if result == Err(WalError::Full) {
                wal.files_mut().set_capacity(None);
                result = wal.append(&write);
            }
            assert_eq!(result, Ok(()), "seed {seed}, round {round}");
            model.apply(&write);
        }
        assert!(times_full > 0, "seed {seed} must fill the disk");
        let (_, recovered) = reopen(wal);
        assert!(model.matches(&recovered), "seed {seed}");
    }
}

/// Spare segments, which are kept for recycling, are deleted to make space for the new segment
/// list.
#[test]
fn trimming_works_on_a_full_disk() {
    let (mut wal, states) = random_log(5, 40);
    let last = states.last().unwrap().last().index;
    wal.trim(Index(last.0 / 2)).unwrap();
    let before = wal.disk_bytes();
    let used = wal.files().used();
    wal.files_mut().set_capacity(Some(used));
    wal.trim(last).unwrap();
    assert!(wal.disk_bytes() < before);
    let (_, recovered) = reopen(wal);
    assert!(states.last().unwrap().matches(&recovered));
}

/// The closing record is durable before the next segment is used. Otherwise a power loss could hide
/// that the next segment is missing.
#[test]
fn a_deleted_segment_is_detected_after_a_power_loss() {
    for seed in 50..70 {
        let (wal, states) = random_log(seed, 10);
        let mut files = wal.into_files();
        files.crash(|| false);
        for name in files.list().unwrap() {
            let mut files = files.clone();
            files.lose(&name);
            let context = format!("seed {seed}, {name} is gone");
            check_no_silent_loss(&files, &states, &context);
        }
    }
}

/// Everything that recovery accepts is durable, including the previous segment's closing record, so
/// even a worst-case power loss keeps it.
#[test]
fn a_power_loss_after_recovery_changes_no_segment() {
    let mut runs_with_closed_segment = 0;
    for seed in 100..160 {
        for changes in 0..12 {
            let (mut wal, states) = random_log(seed, 6);
            let mut model = states.last().unwrap().clone();
            let mut rng = Rng::new(seed);
            wal.files_mut().fail_after(Some(changes));
            loop {
                let write = random_write(&model, &mut rng);
                model.apply(&write);
                if wal.append(&write).is_err() {
                    break;
                }
            }
            // The process dies, but the page cache survives.
            let mut files = wal.into_files();
            files.fail_after(None);
            let (mut wal, _) = Wal::recover(files, TINY_LIMITS).unwrap();
            wal.resume().unwrap();
            let before = wal.into_files();
            let mut after = before.clone();
            after.crash(|| false);
            let names = before.list().unwrap();
            let segments = names.iter().filter(|name| is_segment(name));
            for name in segments.clone() {
                let context = format!("seed {seed}, {changes} changes, {name}");
                assert!(before.bytes(name) == after.bytes(name), "{context}");
            }
            runs_with_closed_segment += u32::from(segments.count() > 2);
        }
    }
    assert!(
        runs_with_closed_segment > 0,
        "some run must close a segment"
    );
}

/// Fault D11: after a failed sync, the next process reads the last write from the page cache, which
/// may then drop it and expose the old contents of the disk.
#[test]
fn an_unsynced_record_is_rewritten_after_recovery() {
    for seed in 200..260 {
        let (mut wal, states) = random_log(seed, 6);
        let model = states.last().unwrap().clone();
        let old = wal.files().clone();
        let write = random_write(&model, &mut Rng::new(seed));
        wal.append(&write).unwrap();

        let (mut wal, found) = Wal::recover(wal.into_files(), TINY_LIMITS).unwrap();
        let mut names = old.list().unwrap().into_iter();
        let is_changed = |name: &String| old.bytes(name) != wal.files().bytes(name);
        let last_written = names.rfind(|name| is_segment(name) && is_changed(name));
        let last_written = last_written.unwrap();
        let old_contents = old.bytes(&last_written);
        wal.files_mut()
            .write_at(&last_written, 0, old_contents)
            .unwrap();
        wal.resume().unwrap();
        let (_, recovered_again) = Wal::recover(wal.into_files(), TINY_LIMITS).unwrap();
        assert_eq!(recovered_again, found, "seed {seed}");
    }
}

/// The evidence of corruption stays until it is durably recorded, so a crash cannot hide it.
#[test]
fn a_crash_while_abandoning_corrupt_data_hides_nothing() {
    let mut resumed = 0;
    for seed in 70..78 {
        // Without a seal, the only evidence is in the segments that will be abandoned.
        let (wal, states) = random_log(seed, 10);
        for changes in 0..24 {
            let mut files = wal.files().clone();
            files.zero(FIRST_SEGMENT, 72..1024);
            let (mut wal, before) = Wal::recover(&mut files, TINY_LIMITS).unwrap();
            assert!(before.damage.is_some(), "seed {seed}");
            wal.files_mut().fail_after(Some(changes));
            resumed += u32::from(wal.resume().is_ok());
            let mut rng = Rng::new(seed * 100 + changes);
            files.crash(|| rng.below(2) == 0);
            let (_, after) = Wal::recover(files, TINY_LIMITS).unwrap();
            assert_eq!(after.held, before.held, "seed {seed}, {changes} changes");
            assert_eq!(after.hard_state, states.last().unwrap().hard_state);
            assert_eq!(after.entries, before.entries);
        }
    }
    assert!(resumed > 0, "some run must resume the log");
}

/// A torn write is erased before anything new is written.
#[test]
fn a_torn_tail_is_cleared() {
    let (wal, _) = random_log(80, 10);
    let mut files = wal.into_files();
    let names = files.list().unwrap();
    let used = |name: &&String| is_segment(name) && files.bytes(name)[0] != 0;
    let name = names.iter().rfind(used).unwrap().clone();
    let end = last_used_offset(&files, &name);
    files.flip(&name, end, 0xff);
    let (mut wal, recovered) = Wal::recover(files, TINY_LIMITS).unwrap();
    let torn = recovered.torn.unwrap();
    assert_eq!(torn.file, name);
    let from = usize::try_from(torn.offset).unwrap();
    assert!(from < end);
    let is_cleared = |files: &MemoryFiles| files.bytes(&name)[from..].iter().all(|&byte| byte == 0);
    assert!(!is_cleared(wal.files()), "recovery alone changes nothing");
    wal.resume().unwrap();
    assert!(is_cleared(wal.files()));
}

/// The previous seal is kept, so that a torn seal loses nothing else.
#[test]
fn seals_alternate_between_two_slots() {
    let (files, states) = sealed_random_log(90, 3, Trim::Nothing);
    let (mut wal, _) = Wal::recover(files, TINY_LIMITS).unwrap();
    let mut model = states.last().unwrap().clone();
    let mut last = None;
    for _ in 0..3 {
        let before = wal.files().bytes(SEALS).to_vec();
        seal(&mut wal, &mut model);
        let after = wal.files().bytes(SEALS);
        let changed = [0..4096, 4096..8192].map(|slot| before[slot.clone()] != after[slot]);
        assert!(changed[0] != changed[1], "a seal changes exactly one slot");
        assert_ne!(last, Some(changed), "the next seal uses the other slot");
        last = Some(changed);
    }
}

/// Wherever the space runs out, nothing is lost and writing resumes once there is more.
#[test]
fn writing_resumes_wherever_the_disk_became_full() {
    for free_bytes in (0..1400).step_by(24) {
        let mut wal = new_wal();
        let mut model = Log::default();
        let mut rng = Rng::new(free_bytes);
        let capacity = wal.files().used() + free_bytes;
        wal.files_mut().set_capacity(Some(capacity));
        let write = loop {
            let write = random_write(&model, &mut rng);
            match wal.append(&write) {
                Ok(()) => model.apply(&write),
                Err(error) => {
                    assert_eq!(error, WalError::Full, "free_bytes {free_bytes}");
                    break write;
                }
            }
        };
        assert_eq!(
            wal.prepare(),
            Err(WalError::Full),
            "free_bytes {free_bytes}"
        );
        wal.files_mut().set_capacity(None);
        wal.append(&write).unwrap();
        model.apply(&write);
        let (_, recovered) = reopen(wal);
        assert!(model.matches(&recovered), "free_bytes {free_bytes}");
    }
}

//! Power loss at any file operation, and full disks.

use super::*;

/// Power loss at any call, keeping any part of the unsynced data (faults D3–D5, D11, D13).
#[test]
fn a_crash_costs_nothing_that_was_acknowledged() {
    let mut crashes = [0; 2];
    for seed in 0..600 {
        let mut rng = Rng::new(seed);
        let mut files = MemoryFiles::new();
        let mut model = Model::default();
        let mut is_made = false;
        for round in 0..12 {
            files.fail_after(Some(rng.below(90)));
            let mut allowed = vec![model.clone()];
            let made = work(&mut files, &mut rng, &mut model, &mut allowed, is_made);
            is_made |= made;
            let context = format!("seed {seed}, round {round}");
            if is_made && rng.below(3) == 0 {
                // Only the process dies, so the next one can read unsynced data.
                files.fail_after(None);
                let (mut wal, _) = Wal::recover(&mut files, TINY).unwrap();
                wal.resume().unwrap();
                let (_, recovered) = Wal::recover(wal.into_files().clone(), TINY).unwrap();
                allowed.retain(|state| state.matches(&recovered));
            }
            let keep = rng.below(5);
            files.crash(|| rng.below(4) < keep);
            match Wal::recover(&mut files, TINY) {
                Err(WalError::Missing { .. }) if !is_made => continue,
                Err(error) => panic!("{context}: {error}"),
                Ok((_, recovered)) => {
                    is_made = true;
                    assert_eq!(
                        (&recovered.damage, recovered.held),
                        (&None, None),
                        "{context}"
                    );
                    crashes[usize::from(recovered.torn.is_some())] += 1;
                    let found = allowed.iter().find(|state| state.matches(&recovered));
                    let found = found.unwrap_or_else(|| {
                        panic!("{context}: wrong\n{allowed:#?}\n{recovered:#?}")
                    });
                    model = found.clone();
                }
            }
        }
    }
    assert!(crashes.iter().all(|&count| count > 20), "{crashes:?}");
}

/// Runs random operations until the disk fails. `model` is the acknowledged state, and `allowed`
/// adds the states of operations in flight. Returns whether the log certainly exists.
fn work(
    files: &mut MemoryFiles,
    rng: &mut Rng,
    model: &mut Model,
    allowed: &mut Vec<Model>,
    is_made: bool,
) -> bool {
    let wal = if is_made || files.len("wal.segments").is_ok() {
        Wal::recover(files, TINY).map(|(wal, _)| wal)
    } else {
        Wal::create(files, TINY, 0)
    };
    let Ok(mut wal) = wal else { return is_made };
    loop {
        let mut state = model.clone();
        let done = match rng.below(8) {
            0 => wal.trim(Index(rng.below(model.last().index.0 + 2))),
            1 => wal.prepare(),
            2 if rng.below(4) == 0 => {
                let after = model.last().index.0 + rng.below(3);
                state.start = LogId {
                    index: Index(after),
                    ..model.last()
                };
                state.entries.clear();
                allowed.push(state.clone());
                wal.reset(state.start)
            }
            _ => {
                let mut writes = Vec::new();
                for _ in 0..=rng.below(4) {
                    let write = state.next_write(rng);
                    state.apply(&write);
                    allowed.push(state.clone());
                    writes.push(write);
                }
                wal.append_all(&writes)
            }
        };
        match done {
            Ok(()) => {
                *model = state;
                *allowed = vec![model.clone()];
            }
            Err(WalError::File { .. }) => {
                // A failed write or sync must not be retried (fault D11).
                assert_eq!(wal.append(&model.seal()), Err(WalError::Failed));
                return true;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// Fault D12: a full disk is reported before any of the write is on disk, and is recoverable.
#[test]
fn a_full_disk_loses_nothing_and_heals() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let mut wal = create();
        wal.files_mut().set_capacity(Some(8192 + 8 * 1024));
        let mut model = Model::default();
        let mut was_full = 0;
        for round in 0..100 {
            let write = model.next_write(&mut rng);
            let mut result = wal.append(&write);
            if result == Err(WalError::Full) {
                was_full += 1;
                assert_eq!(wal.persisted(), model.seq);
                if rng.below(2) == 0 {
                    let (again, recovered) = reopen(wal);
                    assert!(model.matches(&recovered), "seed {seed}, round {round}");
                    wal = again;
                }
                wal.files_mut().set_capacity(None);
                wal.trim(model.last().index).unwrap();
                wal.files_mut().set_capacity(Some(8192 + 8 * 1024));
                result = wal.append(&write);
            }
            if result == Err(WalError::Full) {
                wal.files_mut().set_capacity(None);
                result = wal.append(&write);
            }
            assert_eq!(result, Ok(()), "seed {seed}, round {round}");
            model.apply(&write);
        }
        assert!(was_full > 0, "seed {seed} never was full");
        let (_, recovered) = reopen(wal);
        assert!(model.matches(&recovered), "seed {seed}");
    }
}

/// Spare segments are deleted to make space for the new segment list.
#[test]
fn trimming_works_on_a_full_disk() {
    let (mut wal, states) = written(5, 40, false);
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
fn a_used_segment_is_missed_after_a_power_cut_too() {
    for seed in 50..70 {
        let (wal, states) = written(seed, 10, false);
        let mut files = wal.into_files();
        files.crash(|| false);
        for name in files.list().unwrap() {
            let mut files = files.clone();
            files.lose(&name);
            let context = format!("seed {seed}, {name} is gone");
            assert_ne!(check(&files, &states, &context), Verdict::Lost, "{context}");
        }
    }
}

/// Everything that recovery accepts is durable, including the previous segment's closing record, so
/// even a worst-case power loss keeps it.
#[test]
fn after_a_start_a_power_cut_takes_nothing() {
    let mut closed = 0;
    for seed in 100..160 {
        for changes in 0..12 {
            let (mut wal, states) = written(seed, 6, false);
            let mut model = states.last().unwrap().clone();
            let mut rng = Rng::new(seed);
            wal.files_mut().fail_after(Some(changes));
            loop {
                let write = model.next_write(&mut rng);
                model.apply(&write);
                if wal.append(&write).is_err() {
                    break;
                }
            }
            // The process dies, but the page cache survives.
            let mut files = wal.into_files();
            files.fail_after(None);
            let (mut wal, _) = Wal::recover(files, TINY).unwrap();
            wal.resume().unwrap();
            let before = wal.into_files();
            let mut after = before.clone();
            after.crash(|| false);
            let names = before.list().unwrap();
            let segments = names.iter().filter(|name| name.starts_with("wal.0"));
            for name in segments.clone() {
                let context = format!("seed {seed}, {changes} changes, {name}");
                assert!(before.bytes(name) == after.bytes(name), "{context}");
            }
            closed += u32::from(segments.count() > 2);
        }
    }
    assert!(closed > 0, "no segment was ever closed");
}

/// Fault D11: after a failed sync, the next process reads the last write from the page cache, which
/// may then drop it and expose the old contents of the disk.
#[test]
fn an_unsynced_record_is_rewritten_after_recovery() {
    for seed in 200..260 {
        let (mut wal, states) = written(seed, 6, false);
        let model = states.last().unwrap().clone();
        let old = wal.files().clone();
        let write = model.next_write(&mut Rng::new(seed));
        wal.append(&write).unwrap();

        let (mut wal, found) = Wal::recover(wal.into_files(), TINY).unwrap();
        let mut names = old.list().unwrap().into_iter();
        let is_changed = |name: &String| old.bytes(name) != wal.files().bytes(name);
        let forgotten = names.rfind(|name| name.starts_with("wal.0") && is_changed(name));
        let forgotten = forgotten.unwrap();
        let media = old.bytes(&forgotten);
        wal.files_mut().write_at(&forgotten, 0, media).unwrap();
        wal.resume().unwrap();
        let (_, again) = Wal::recover(wal.into_files(), TINY).unwrap();
        assert_eq!(again, found, "seed {seed}");
    }
}

/// The evidence of corruption stays until it is durably recorded, so a crash cannot hide it.
#[test]
fn a_crash_while_abandoning_corrupt_data_hides_nothing() {
    let mut resumed = 0;
    for seed in 70..78 {
        // Without a seal, the only evidence is in the segments that will be abandoned.
        let (wal, states) = written(seed, 10, false);
        for changes in 0..24 {
            let mut files = wal.files().clone();
            files.zero("wal.0000000001", 72..1024);
            let (mut wal, before) = Wal::recover(&mut files, TINY).unwrap();
            assert!(before.damage.is_some(), "seed {seed}");
            wal.files_mut().fail_after(Some(changes));
            resumed += u32::from(wal.resume().is_ok());
            let mut rng = Rng::new(seed * 100 + changes);
            files.crash(|| rng.below(2) == 0);
            let (_, after) = Wal::recover(files, TINY).unwrap();
            assert_eq!(after.held, before.held, "seed {seed}, {changes} changes");
            assert_eq!(after.hard_state, states.last().unwrap().hard_state);
            assert_eq!(after.entries, before.entries);
        }
    }
    assert!(resumed > 0, "no run resumed the log");
}

/// A torn write is erased before anything new is written.
#[test]
fn a_torn_tail_is_cleared() {
    let (wal, _) = written(80, 10, false);
    let mut files = wal.into_files();
    let names = files.list().unwrap();
    let used = |name: &&String| name.starts_with("wal.0") && files.bytes(name)[0] != 0;
    let name = names.iter().rfind(used).unwrap().clone();
    let end = files
        .bytes(&name)
        .iter()
        .rposition(|&byte| byte != 0)
        .unwrap();
    files.flip(&name, end, 0xff);
    let (mut wal, recovered) = Wal::recover(files, TINY).unwrap();
    let torn = recovered.torn.unwrap();
    assert_eq!(torn.file, name);
    let from = usize::try_from(torn.offset).unwrap();
    assert!(from < end);
    assert!(
        wal.files().bytes(&name)[from..]
            .iter()
            .any(|&byte| byte != 0),
        "read-only"
    );
    wal.resume().unwrap();
    assert!(
        wal.files().bytes(&name)[from..]
            .iter()
            .all(|&byte| byte == 0)
    );
}

/// The previous seal is kept, so that a torn seal loses nothing else.
#[test]
fn seals_are_written_in_turn() {
    let (files, states) = sealed(90, 3, false);
    let mut wal = Wal::recover(files, TINY).unwrap().0;
    let mut model = states.last().unwrap().clone();
    let mut last = None;
    for _ in 0..3 {
        let before = wal.files().bytes("wal.seals").to_vec();
        let seal = model.seal();
        model.apply(&seal);
        wal.append(&seal).unwrap();
        let after = wal.files().bytes("wal.seals");
        let changed = [0..4096, 4096..8192].map(|slot| before[slot.clone()] != after[slot]);
        assert!(changed[0] != changed[1], "{changed:?}");
        assert_ne!(last, Some(changed), "the same one again");
        last = Some(changed);
    }
}

/// Wherever the space runs out, nothing is lost and writing resumes once there is more.
#[test]
fn full_at_any_byte_heals() {
    for slack in (0..1400).step_by(24) {
        let mut wal = create();
        let mut model = Model::default();
        let mut rng = Rng::new(slack);
        let capacity = wal.files().used() + slack;
        wal.files_mut().set_capacity(Some(capacity));
        let write = loop {
            let write = model.next_write(&mut rng);
            match wal.append(&write) {
                Ok(()) => model.apply(&write),
                Err(error) => {
                    assert_eq!(error, WalError::Full, "slack {slack}");
                    break write;
                }
            }
        };
        assert_eq!(wal.prepare(), Err(WalError::Full), "slack {slack}");
        wal.files_mut().set_capacity(None);
        wal.append(&write).unwrap();
        model.apply(&write);
        let (_, recovered) = reopen(wal);
        assert!(model.matches(&recovered), "slack {slack}");
    }
}

//! Corruption: flipped bits, bad sectors, and truncated, misdirected or lost writes.

use super::*;

/// All offsets in a file, except most of the padding around the seals.
fn offsets(files: &MemoryFiles, name: &str) -> Vec<usize> {
    let all = 0..files.bytes(name).len();
    let dense = |offset: &usize| name != "wal.seals" || offset % 4096 < 80 || offset % 256 < 2;
    all.filter(dense).collect()
}

/// Bit rot (fault D6) in any byte. A sealed log never loses data silently.
#[test]
fn every_flipped_byte_is_harmless_or_seen() {
    for (seed, trim) in [(1, false), (2, true), (3, false)] {
        let (files, states) = sealed(seed, 8, trim);
        let mut verdicts = [0; 3];
        for name in files.list().unwrap() {
            for offset in offsets(&files, &name) {
                for mask in [0x01, 0x80] {
                    let mut files = files.clone();
                    files.flip(&name, offset, mask);
                    let context = format!("seed {seed}, {name} at {offset} by {mask}");
                    match check(&files, &states, &context) {
                        Verdict::Whole => verdicts[0] += 1,
                        Verdict::Damaged => verdicts[1] += 1,
                        Verdict::Refused => verdicts[2] += 1,
                        Verdict::Lost => panic!("{context}: a batch is lost"),
                    }
                }
            }
        }
        assert!(verdicts.iter().all(|&count| count > 0), "{verdicts:?}");
    }
}

/// Bit rot (fault D6) in an unsealed log. Only the last batch can be mistaken for a torn write.
#[test]
fn a_flipped_byte_before_the_seal_costs_at_most_the_last_batch() {
    let (wal, states) = written(4, 8, false);
    let files = wal.into_files();
    let mut lost = 0;
    for name in files.list().unwrap() {
        for offset in offsets(&files, &name) {
            let mut files = files.clone();
            files.flip(&name, offset, 0x10);
            let context = format!("{name} at {offset}");
            if check_unsealed(&files, &states, &context) == Verdict::Lost {
                lost += 1;
            }
        }
    }
    assert!(lost > 0, "no run lost data, so the test checks nothing");
}

/// Like [`check`], but allows losing the last batch, which has at most two writes.
fn check_unsealed(files: &MemoryFiles, states: &[Model], context: &str) -> Verdict {
    let verdict = check(files, states, context);
    if verdict == Verdict::Lost {
        let (wal, _) = Wal::recover(files.clone(), TINY).unwrap();
        let last = states.last().unwrap().seq.0;
        assert!(
            wal.persisted().0 + 2 >= last,
            "{context}: {}",
            wal.persisted()
        );
    }
    verdict
}

/// Runs of zeroed (fault D7) or unreadable (D10) sectors, including the last ones.
#[test]
fn zeroed_and_unreadable_sectors_are_harmless_or_seen() {
    for seed in 10..14 {
        let (files, states) = sealed(seed, 10, seed % 2 == 0);
        for name in files.list().unwrap() {
            let bytes = files.bytes(&name).len();
            for begin in (0..bytes).step_by(512) {
                for end in [begin + 512, begin + 1024, bytes] {
                    let end = end.min(bytes);
                    let context = format!("seed {seed}, {name} from {begin} to {end}");
                    let mut zeroed = files.clone();
                    zeroed.zero(&name, begin..end);
                    let verdict = check(&zeroed, &states, &context);
                    assert_ne!(verdict, Verdict::Lost, "{context}");

                    let mut unreadable = files.clone();
                    unreadable.set_unreadable(&name, begin as u64..end as u64);
                    let verdict = check(&unreadable, &states, &context);
                    assert_ne!(verdict, Verdict::Lost, "{context}");
                }
            }
        }
    }
}

/// A read error (fault D10) in an unsealed log must not be mistaken for unwritten space.
#[test]
fn an_unreadable_sector_is_no_torn_tail() {
    for seed in 50..100 {
        let (wal, states) = written(seed, 8, false);
        let files = wal.into_files();
        let mut refused = 0;
        for name in files.list().unwrap() {
            for begin in (0..files.bytes(&name).len() as u64).step_by(512) {
                let context = format!("seed {seed}, {name} from {begin}");
                let mut files = files.clone();
                files.set_unreadable(&name, begin..begin + 512);
                let verdict = check(&files, &states, &context);
                assert_ne!(verdict, Verdict::Lost, "{context}");
                refused += usize::from(name != "wal.segments" && verdict == Verdict::Refused);
            }
        }
        assert!(
            refused > 0,
            "the last batch was never hit: the test is blind"
        );
    }
}

/// An unreadable sector (fault D10) has unknown contents and may become readable again, so a
/// preallocated segment with one is replaced before the log reaches it.
#[test]
fn a_ready_segment_that_cannot_be_read_is_replaced() {
    let (wal, states) = written(1, 1, false);
    let mut files = wal.into_files();
    let ready = "wal.0000000002";
    files.set_unreadable(ready, 0..512);
    let (mut wal, recovered) = Wal::recover(files, TINY).unwrap();
    assert!(states.last().unwrap().matches(&recovered));
    wal.prepare().unwrap();
    assert!(
        wal.files().len(ready).is_err(),
        "the preallocated segment still exists"
    );
    assert_eq!(reopen(wal).1, recovered);
}

/// A file with an unreadable sector (fault D10) is never recycled, because a log that ended there
/// could not be told from one that lost records. This holds even if the start that abandoned the
/// file was interrupted.
#[test]
fn a_corrupt_segment_is_not_reused() {
    let mut damaged = 0;
    for (seed, count) in (30..38).flat_map(|seed| (1..6).map(move |count| (seed, count))) {
        let (wal, states) = written(seed, count, false);
        let mut files = wal.into_files();
        files.set_unreadable("wal.0000000001", 128..256);
        // Recovery refuses the log if the unreadable range may hide its end.
        let Ok((mut wal, _)) = Wal::recover(files, TINY) else {
            continue;
        };
        damaged += 1;
        wal.resume().unwrap();
        let files = wal.into_files();
        let last = states.last().unwrap().last();
        for changes in 0.. {
            let mut files = files.clone();
            files.fail_after(Some(changes));
            let (mut wal, _) = Wal::recover(files, TINY).unwrap();
            let whole = wal.resume().and_then(|()| wal.reset(last)).is_ok();
            let mut files = wal.into_files();
            files.crash(|| false);
            let (mut wal, _) = Wal::recover(files, TINY).unwrap();
            wal.resume().unwrap();
            wal.reset(last).unwrap();
            wal.reset(last).unwrap();
            let files = wal.into_files();
            for name in files.list().unwrap() {
                let mut bytes = vec![0; files.bytes(&name).len()];
                let read = files.read_at(&name, 0, &mut bytes);
                let context = format!("seed {seed}, {count} batches, {changes} changes, {name}");
                assert_eq!(read, Ok(()), "{context}");
            }
            if whole {
                break;
            }
        }
    }
    assert!(damaged > 0, "the last batch was hit each time");
}

#[test]
fn a_file_that_is_cut_or_gone_is_harmless_or_missed() {
    for seed in 20..26 {
        let (files, states) = if seed < 24 {
            sealed(seed, 10, seed % 2 == 0)
        } else {
            let (wal, states) = written(seed, 10, false);
            (wal.into_files(), states)
        };
        for name in files.list().unwrap() {
            for bytes in offsets(&files, &name) {
                let context = format!("seed {seed}, {name} cut to {bytes}");
                let mut files = files.clone();
                files.cut(&name, bytes);
                assert_ne!(check(&files, &states, &context), Verdict::Lost, "{context}");
            }
            let context = format!("seed {seed}, {name} is gone");
            let mut files = files.clone();
            files.lose(&name);
            assert_ne!(check(&files, &states, &context), Verdict::Lost, "{context}");
            if name == "wal.segments" {
                let created = Wal::create(files, TINY, 0);
                assert_eq!(created.err(), Some(WalError::Exists), "never start empty");
            }
        }
    }
}

/// Misdirected writes (fault D8): a file, or part of one, overwrites another.
#[test]
fn misplaced_records_are_ignored() {
    let (files, states) = sealed(30, 12, false);
    let names = files.list().unwrap();
    for from in &names {
        for to in names.iter().filter(|&to| to != from) {
            let source = files.bytes(from);
            let bytes = source.len().min(files.bytes(to).len());
            for (begin, at) in [(0, 0), (0, 512), (72, 72), (512, 0)] {
                let mut files = files.clone();
                for (&byte, offset) in source[begin.min(bytes)..bytes].iter().zip(at..bytes) {
                    let mask = files.bytes(to)[offset] ^ byte;
                    files.flip(to, offset, mask);
                }
                let context = format!("{from} at {begin} over {to} at {at}");
                assert_ne!(check(&files, &states, &context), Verdict::Lost, "{context}");
            }
        }
    }
}

/// Any one acknowledged write never reaches the disk (fault D9). That is detected unless it was the
/// last write of an unsealed log.
#[test]
fn a_lost_write_is_seen_where_anything_follows() {
    for seed in 40..60 {
        let mut rng = Rng::new(seed);
        let mut wal = create();
        let mut states = vec![Model::default()];
        let mut images = vec![wal.files().clone()];
        for _ in 0..12 {
            let mut model = states.last().unwrap().clone();
            let write = model.next_write(&mut rng);
            model.apply(&write);
            states.push(model);
            wal.append(&write).unwrap();
            images.push(wal.files().clone());
        }
        let files = images.last().unwrap();
        for (number, pair) in images.windows(2).enumerate() {
            let mut files = files.clone();
            let mut names = files.list().unwrap();
            names.retain(|name| name.starts_with("wal.0") && pair[0].len(name).is_ok());
            for name in names {
                let (old, new) = (pair[0].bytes(&name), pair[1].bytes(&name));
                for offset in (0..old.len()).filter(|&offset| old[offset] != new[offset]) {
                    let mask = files.bytes(&name)[offset] ^ old[offset];
                    files.flip(&name, offset, mask);
                }
            }
            let context = format!("seed {seed}, write {}", number + 1);
            let verdict = check(&files, &states, &context);
            assert!(verdict != Verdict::Lost || number == 11, "{context}");
        }
    }
}

/// Entries of `term` at `indices`, in a write of their own.
fn append(wal: &mut Wal<MemoryFiles>, states: &mut Vec<Model>, term: u64, indices: Range<u64>) {
    let mut rng = Rng::new(term);
    let mut model = states.last().unwrap().clone();
    let mut write = model.seal();
    write.hard_state.term = Term(term);
    let id = |index| LogId {
        term: Term(term),
        index: Index(index),
    };
    let entries = indices.map(|index| entry(id(index), &mut rng));
    write.entries = entries.collect();
    model.apply(&write);
    wal.append(&write).unwrap();
    states.push(model);
}

/// The log starts after an entry that a lost write overwrote. The newest record names the
/// replacement, so none of the remaining entries can follow it.
#[test]
fn a_lost_write_below_the_start_takes_all_entries_with_it() {
    // Entries below 5 are in the tables, which may be ahead of a log that ends at 3.
    for last in [3, 4] {
        let (mut wal, mut states) = (create(), vec![Model::default()]);
        append(&mut wal, &mut states, 1, 1..5);
        let name = "wal.0000000002";
        while wal.files().bytes(name)[0] == 0 {
            append(&mut wal, &mut states, 1, 0..0);
        }
        append(&mut wal, &mut states, 1, 5..7);
        append(&mut wal, &mut states, 2, last..last + 1);
        append(&mut wal, &mut states, 2, 0..0);
        wal.trim(Index(5)).unwrap();
        let (wal, recovered) = reopen(wal);
        assert_eq!(recovered.start, states.last().unwrap().last());

        let files = wal.into_files();
        let mut damaged = 0;
        for at in offsets(&files, name) {
            let mut files = files.clone();
            files.flip(name, at, 0x10);
            let context = format!("last {last}, at {at}");
            let verdict = check(&files, &states, &context);
            damaged += usize::from(verdict == Verdict::Damaged);
        }
        assert!(damaged > 0, "last {last}");
    }
}

/// Further corruption before the abandoned position keeps a pending repair, but does not revive a
/// completed one.
#[test]
fn a_pending_repair_survives_more_corruption() {
    let (mut wal, mut states) = (create(), vec![Model::default()]);
    // The log was once longer than when it is corrupted.
    append(&mut wal, &mut states, 1, 1..4);
    append(&mut wal, &mut states, 2, 0..0);
    append(&mut wal, &mut states, 3, 2..3);
    append(&mut wal, &mut states, 4, 0..0);
    let files = wal.into_files();
    let name = "wal.0000000001";
    let places: Vec<usize> = offsets(&files, name).into_iter().step_by(8).collect();
    let again = |files: &MemoryFiles, position| {
        let mut files = files.clone();
        files.flip(name, position, 0x20);
        Wal::recover(files, TINY).unwrap().1
    };
    let mut damaged = 0;
    for &first in &places {
        let mut files = files.clone();
        files.flip(name, first, 0x10);
        let (mut wal, before) = Wal::recover(files, TINY).unwrap();
        if before.held.is_none() {
            continue;
        }
        append(&mut wal, &mut states.clone(), 5, 0..0);
        for &second in &places {
            let context = format!("at {first}, then at {second}");
            let after = again(wal.files(), second);
            assert_eq!(after.held, before.held, "{context}");
            assert_eq!(after.hard_state.term, Term(5), "{context}");
            damaged += usize::from(after.damage.is_some());
        }
        // The leader has the entries from before they were overwritten.
        let whole = &states[1];
        repair(&mut wal, &before, whole, "whole");
        for &second in &places {
            let context = format!("at {first}, repaired, then at {second}");
            let after = again(wal.files(), second);
            match after.held {
                Some(held) => assert_eq!(held, whole.last().index, "{context}"),
                None => assert_eq!(after.entries, whole.entries, "{context}"),
            }
        }
    }
    assert!(damaged > 0, "no run added corruption");
}

/// Bit rot (fault D6) twice: a log continues after corruption, is sealed and is corrupted again. No
/// later write is lost silently, and a pending repair stays pending.
#[test]
fn repeated_corruption_is_harmless_or_detected() {
    let mut owed = 0;
    for seed in 120..136 {
        let (files, states) = sealed(seed, 6, seed % 2 == 0);
        for (number, first) in places(&files).iter().enumerate() {
            let mut files = files.clone();
            files.flip(&first.0, first.1, 0x10);
            let Ok((mut wal, before)) = Wal::recover(files, TINY) else {
                continue;
            };
            let mut debt = before.held;
            let mut states = states.clone();
            let mut model = Model::from(before);
            let mut rng = Rng::new(number as u64);
            for _ in 0..3 {
                let write = model.next_write(&mut rng);
                model.apply(&write);
                wal.append(&write).unwrap();
                debt = debt.filter(|&held| model.last().index < held);
                states.push(model.clone());
            }
            let seal = model.seal();
            model.apply(&seal);
            wal.append(&seal).unwrap();
            for second in places(wal.files()) {
                let context = format!("seed {seed}, at {first:?}, then at {second:?}");
                let mut files = wal.files().clone();
                files.flip(&second.0, second.1, 0x20);
                let Ok((_, after)) = Wal::recover(files, TINY) else {
                    continue;
                };
                assert_eq!(after.hard_state, model.hard_state, "{context}");
                assert_eq!(after.persisted, model.seq, "{context}");
                let is_true = states.iter().any(|state| state.begins_with(&after));
                assert!(is_true, "{context}: wrong\n{after:#?}");
                assert!(
                    after.held >= debt,
                    "{context}: the repair target {debt:?} is lost"
                );
                let end = after.entries.last().map_or(after.start, |entry| entry.id);
                match after.held {
                    Some(held) => assert!(end.index < held, "{context}"),
                    None => assert!(
                        model.matches(&after),
                        "{context}: wrongly reported as intact"
                    ),
                }
                owed += usize::from(debt.is_some() && after.damage.is_some());
            }
        }
    }
    assert!(owed > 0, "no run corrupted a log that was under repair");
}

/// A sample of the used offsets in the log's files.
fn places(files: &MemoryFiles) -> Vec<(String, usize)> {
    const PLACE_BYTES: usize = 24;
    let mut places = Vec::new();
    for name in files.list().unwrap() {
        let bytes = files.bytes(&name);
        let step = if name == "wal.seals" {
            4096
        } else {
            PLACE_BYTES
        };
        let used = (0..bytes.len())
            .step_by(step)
            .filter(|&at| bytes[at..].iter().take(PLACE_BYTES).any(|&byte| byte != 0));
        places.extend(used.map(|at| (name.clone(), at)));
    }
    places
}

/// Opening and closing records are redundant.
#[test]
fn a_corrupt_opening_or_closing_record_loses_nothing() {
    for seed in 100..110 {
        let (files, states) = sealed(seed, 10, false);
        let name = "wal.0000000001";
        let closing = files
            .bytes(name)
            .iter()
            .rposition(|&byte| byte != 0)
            .unwrap();
        for at in [0, 20, closing] {
            let mut files = files.clone();
            files.flip(name, at, 0x08);
            let context = format!("seed {seed}, at {at}");
            assert_eq!(
                check(&files, &states, &context),
                Verdict::Whole,
                "{context}"
            );
        }
    }
}

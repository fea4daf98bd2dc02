//! Tests that recovery of the write-ahead log survives or detects corruption: flipped bits, bad
//! sectors, and truncated, misdirected or lost writes. `sim/README.md` defines the fault IDs.

use std::ops::Range;

use quorate_core::rng::Rng;
use quorate_core::wal::{Files, MemoryFiles, Recovered, Wal, WalError};
use quorate_core::{Index, Term};
use quorate_core_testing::Log;

use super::logs::{
    FIRST_SEGMENT, SEALS, SECOND_SEGMENT, SEGMENT_LIST, TINY_LIMITS, Trim, is_segment,
    last_used_offset, new_wal, random_entry, random_log, random_write, reopen, seal,
    sealed_random_log,
};
use super::recovery_check::{Recovery, check_no_silent_loss, check_recovery, repair};
use crate::fixtures::id;

/// All offsets in a file. In the file of seals, which is mostly padding, only the first 80 bytes of
/// each 4,096-byte slot, and a sample of the rest.
fn offsets_to_corrupt(files: &MemoryFiles, name: &str) -> Vec<usize> {
    let all = 0..files.bytes(name).len();
    let is_selected = |offset: &usize| name != SEALS || offset % 4096 < 80 || offset % 256 < 2;
    all.filter(is_selected).collect()
}

fn flipped(files: &MemoryFiles, name: &str, offset: usize, mask: u8) -> MemoryFiles {
    let mut files = files.clone();
    files.flip(name, offset, mask);
    files
}

/// Bit rot (fault D6) in any byte. A sealed log never loses data silently.
#[test]
fn every_flipped_byte_is_harmless_or_detected() {
    for (seed, trim) in [(1, Trim::Nothing), (2, Trim::FirstHalf), (3, Trim::Nothing)] {
        let (files, states) = sealed_random_log(seed, 8, trim);
        let mut results = Vec::new();
        for name in files.list().unwrap() {
            for offset in offsets_to_corrupt(&files, &name) {
                for mask in [0x01, 0x80] {
                    let files = flipped(&files, &name, offset, mask);
                    let context = format!("seed {seed}, {name} at {offset} by {mask}");
                    let recovery = check_no_silent_loss(&files, &states, &context);
                    results.push(recovery);
                }
            }
        }
        for expected in [
            Recovery::Intact,
            Recovery::CorruptionReported,
            Recovery::Refused,
        ] {
            assert!(
                results.contains(&expected),
                "seed {seed} must cover {expected:?}"
            );
        }
    }
}

/// Bit rot (fault D6) in an unsealed log. Only the last batch can be mistaken for a torn write.
#[test]
fn a_flipped_byte_before_the_seal_costs_at_most_the_last_batch() {
    let (wal, states) = random_log(4, 8);
    let files = wal.into_files();
    let mut lost = 0;
    for name in files.list().unwrap() {
        for offset in offsets_to_corrupt(&files, &name) {
            let files = flipped(&files, &name, offset, 0x10);
            let context = format!("{name} at {offset}");
            if check_unsealed(&files, &states, &context) == Recovery::SilentLoss {
                lost += 1;
            }
        }
    }
    assert!(lost > 0, "some run must lose the last batch");
}

/// Like [`check_recovery`], but allows losing the last batch, which has at most two writes.
fn check_unsealed(files: &MemoryFiles, states: &[Log], context: &str) -> Recovery {
    let recovery = check_recovery(files, states, context);
    if recovery == Recovery::SilentLoss {
        let (wal, _) = Wal::recover(files.clone(), TINY_LIMITS).unwrap();
        let last = states.last().unwrap().seq.0;
        assert!(
            wal.persisted().0 + 2 >= last,
            "{context}: only the last batch may be lost, but the log ends at {}",
            wal.persisted()
        );
    }
    recovery
}

/// Runs of zeroed (fault D7) or unreadable (D10) sectors, including the last ones.
#[test]
fn zeroed_and_unreadable_sectors_are_harmless_or_detected() {
    for seed in 10..14 {
        let (files, states) = sealed_random_log(seed, 10, Trim::for_seed(seed));
        for name in files.list().unwrap() {
            let bytes = files.bytes(&name).len();
            for begin in (0..bytes).step_by(512) {
                for end in [begin + 512, begin + 1024, bytes] {
                    let end = end.min(bytes);
                    let context = format!("seed {seed}, {name} from {begin} to {end}");
                    let mut zeroed = files.clone();
                    zeroed.zero(&name, begin..end);
                    check_no_silent_loss(&zeroed, &states, &context);

                    let mut unreadable = files.clone();
                    unreadable.set_unreadable(&name, begin as u64..end as u64);
                    check_no_silent_loss(&unreadable, &states, &context);
                }
            }
        }
    }
}

/// A read error (fault D10) in an unsealed log must not be mistaken for unwritten space.
#[test]
fn an_unreadable_sector_is_not_mistaken_for_a_torn_write() {
    for seed in 50..100 {
        let (wal, states) = random_log(seed, 8);
        let files = wal.into_files();
        let mut refused = 0;
        for name in files.list().unwrap() {
            for begin in (0..files.bytes(&name).len() as u64).step_by(512) {
                let context = format!("seed {seed}, {name} from {begin}");
                let mut files = files.clone();
                files.set_unreadable(&name, begin..begin + 512);
                let recovery = check_no_silent_loss(&files, &states, &context);
                refused += usize::from(name != SEGMENT_LIST && recovery == Recovery::Refused);
            }
        }
        assert!(
            refused > 0,
            "seed {seed}: some run must make the last batch unreadable"
        );
    }
}

/// An unreadable sector (fault D10) has unknown contents and may become readable again, so a
/// preallocated segment with one is replaced before the log reaches it.
#[test]
fn an_unreadable_preallocated_segment_is_replaced() {
    let (wal, states) = random_log(1, 1);
    let mut files = wal.into_files();
    let preallocated = SECOND_SEGMENT;
    files.set_unreadable(preallocated, 0..512);
    let (mut wal, recovered) = Wal::recover(files, TINY_LIMITS).unwrap();
    assert!(states.last().unwrap().matches(&recovered));
    wal.prepare().unwrap();
    assert!(
        wal.files().len(preallocated).is_err(),
        "the preallocated segment must be deleted"
    );
    let (_, reopened) = reopen(wal);
    assert_eq!(reopened, recovered);
}

/// A file with an unreadable sector (fault D10) is never recycled, because recovery could not
/// distinguish a log that ends in that sector from one that has lost records. This holds even if a
/// crash interrupts the startup that abandons the file.
#[test]
fn a_corrupt_segment_is_not_reused() {
    let mut corrupt_runs = 0;
    for (seed, count) in (30..38).flat_map(|seed| (1..6).map(move |count| (seed, count))) {
        let (wal, states) = random_log(seed, count);
        let mut files = wal.into_files();
        files.set_unreadable(FIRST_SEGMENT, 128..256);
        // Recovery refuses the log if the unreadable range may hide its end.
        let Ok((mut wal, _)) = Wal::recover(files, TINY_LIMITS) else {
            continue;
        };
        corrupt_runs += 1;
        wal.resume().unwrap();
        let files = wal.into_files();
        let last = states.last().unwrap().last();
        // Interrupt the startup after each of its file operations in turn.
        for changes in 0.. {
            let mut files = files.clone();
            files.fail_after(Some(changes));
            let (mut wal, _) = Wal::recover(files, TINY_LIMITS).unwrap();
            let has_completed = wal.resume().and_then(|()| wal.reset(last)).is_ok();
            let mut files = wal.into_files();
            files.crash(|| false);
            let (mut wal, _) = Wal::recover(files, TINY_LIMITS).unwrap();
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
            if has_completed {
                break;
            }
        }
    }
    assert!(
        corrupt_runs > 0,
        "some log must recover despite the unreadable sector"
    );
}

#[test]
fn a_truncated_or_deleted_file_is_harmless_or_detected() {
    for seed in 20..26 {
        let (files, states) = if seed < 24 {
            sealed_random_log(seed, 10, Trim::for_seed(seed))
        } else {
            let (wal, states) = random_log(seed, 10);
            (wal.into_files(), states)
        };
        for name in files.list().unwrap() {
            for bytes in offsets_to_corrupt(&files, &name) {
                let context = format!("seed {seed}, {name} cut to {bytes}");
                let mut files = files.clone();
                files.cut(&name, bytes);
                check_no_silent_loss(&files, &states, &context);
            }
            let context = format!("seed {seed}, {name} is gone");
            let mut files = files.clone();
            files.lose(&name);
            check_no_silent_loss(&files, &states, &context);
            if name == SEGMENT_LIST {
                let created = Wal::create(files, TINY_LIMITS, 0);
                assert_eq!(
                    created.err(),
                    Some(WalError::Exists),
                    "a new log must not replace the old segments"
                );
            }
        }
    }
}

/// Misdirected writes (fault D8): a file, or part of one, overwrites another.
#[test]
fn misplaced_records_are_ignored() {
    let (files, states) = sealed_random_log(30, 12, Trim::Nothing);
    let names = files.list().unwrap();
    for from in &names {
        for to in names.iter().filter(|&to| to != from) {
            let source = files.bytes(from);
            let bytes = source.len().min(files.bytes(to).len());
            for (begin, target) in [(0, 0), (0, 512), (72, 72), (512, 0)] {
                let mut files = files.clone();
                for (&byte, offset) in source[begin.min(bytes)..bytes].iter().zip(target..bytes) {
                    let mask = files.bytes(to)[offset] ^ byte;
                    files.flip(to, offset, mask);
                }
                let context = format!("{from} at {begin} over {to} at {target}");
                check_no_silent_loss(&files, &states, &context);
            }
        }
    }
}

/// Any one acknowledged write never reaches the disk (fault D9). That is detected unless it was the
/// last write of an unsealed log.
#[test]
fn a_lost_write_is_detected_unless_it_is_the_last() {
    for seed in 40..60 {
        let mut rng = Rng::new(seed);
        let mut wal = new_wal();
        let mut states = vec![Log::default()];
        let mut images = vec![wal.files().clone()];
        for _ in 0..12 {
            let mut model = states.last().unwrap().clone();
            let write = random_write(&model, &mut rng);
            model.apply(&write);
            states.push(model);
            wal.append(&write).unwrap();
            images.push(wal.files().clone());
        }
        // Undo each write in turn, by restoring the bytes that it changed.
        let files = images.last().unwrap();
        for (number, pair) in images.windows(2).enumerate() {
            let mut files = files.clone();
            let mut names = files.list().unwrap();
            names.retain(|name| is_segment(name) && pair[0].len(name).is_ok());
            for name in names {
                let (old, new) = (pair[0].bytes(&name), pair[1].bytes(&name));
                for offset in (0..old.len()).filter(|&offset| old[offset] != new[offset]) {
                    let mask = files.bytes(&name)[offset] ^ old[offset];
                    files.flip(&name, offset, mask);
                }
            }
            let context = format!("seed {seed}, write {}", number + 1);
            let recovery = check_recovery(&files, &states, &context);
            assert!(
                recovery != Recovery::SilentLoss || number == 11,
                "{context}"
            );
        }
    }
}

/// The index range of a write that has no entries, and only sets the term.
const NO_ENTRIES: Range<u64> = 0..0;

/// Appends one write with entries of `term` at `indices`, and records the new state.
fn append(wal: &mut Wal<MemoryFiles>, states: &mut Vec<Log>, term: u64, indices: Range<u64>) {
    let mut rng = Rng::new(term);
    let mut model = states.last().unwrap().clone();
    let mut write = model.seal_write();
    write.hard_state.term = Term(term);
    let entries = indices.map(|index| random_entry(id(index, term), &mut rng));
    write.entries = entries.collect();
    model.apply(&write);
    wal.append(&write).unwrap();
    states.push(model);
}

/// A write that overwrote the entry before the start of the trimmed log is lost. The newest record
/// still names the replacement as the last entry, so all the remaining entries are obsolete.
#[test]
fn a_lost_write_before_the_start_of_the_log_invalidates_all_entries() {
    // Entries below 5 are checkpointed. A checkpoint may be ahead of a log that ends at 3.
    for last in [3, 4] {
        let (mut wal, mut states) = (new_wal(), vec![Log::default()]);
        append(&mut wal, &mut states, 1, 1..5);
        let name = SECOND_SEGMENT;
        // Write until the log reaches the second segment.
        while wal.files().bytes(name)[0] == 0 {
            append(&mut wal, &mut states, 1, NO_ENTRIES);
        }
        append(&mut wal, &mut states, 1, 5..7);
        append(&mut wal, &mut states, 2, last..last + 1);
        append(&mut wal, &mut states, 2, NO_ENTRIES);
        wal.trim(Index(5)).unwrap();
        let (wal, recovered) = reopen(wal);
        assert_eq!(recovered.start, states.last().unwrap().last());

        let files = wal.into_files();
        let mut corrupt_runs = 0;
        for offset in offsets_to_corrupt(&files, name) {
            let files = flipped(&files, name, offset, 0x10);
            let context = format!("last {last}, at {offset}");
            let recovery = check_recovery(&files, &states, &context);
            corrupt_runs += usize::from(recovery == Recovery::CorruptionReported);
        }
        assert!(
            corrupt_runs > 0,
            "last {last}: some run must report corruption"
        );
    }
}

/// A second corruption, earlier in the log than the first, keeps the repair target of a pending
/// repair. It does not bring back the target of a completed one.
#[test]
fn a_pending_repair_survives_more_corruption() {
    let (mut wal, mut states) = (new_wal(), vec![Log::default()]);
    // The log has three entries at first, but only two when it is corrupted.
    append(&mut wal, &mut states, 1, 1..4);
    append(&mut wal, &mut states, 2, NO_ENTRIES);
    append(&mut wal, &mut states, 3, 2..3);
    append(&mut wal, &mut states, 4, NO_ENTRIES);
    let files = wal.into_files();
    let name = FIRST_SEGMENT;
    let offsets: Vec<usize> = offsets_to_corrupt(&files, name)
        .into_iter()
        .step_by(8)
        .collect();
    let recover_after_flip = |files: &MemoryFiles, position| {
        let files = flipped(files, name, position, 0x20);
        let (_, recovered) = Wal::recover(files, TINY_LIMITS).unwrap();
        recovered
    };
    let mut corrupt_runs = 0;
    for &first in &offsets {
        let files = flipped(&files, name, first, 0x10);
        let (mut wal, before) = Wal::recover(files, TINY_LIMITS).unwrap();
        if before.held.is_none() {
            continue;
        }
        append(&mut wal, &mut states.clone(), 5, NO_ENTRIES);
        for &second in &offsets {
            let context = format!("at {first}, then at {second}");
            let after = recover_after_flip(wal.files(), second);
            assert_eq!(after.held, before.held, "{context}");
            assert_eq!(after.hard_state.term, Term(5), "{context}");
            corrupt_runs += usize::from(after.damage.is_some());
        }
        // The leader has the entries from before they were overwritten.
        let leader_log = &states[1];
        repair(&mut wal, &before, leader_log, "repair");
        for &second in &offsets {
            let context = format!("at {first}, repaired, then at {second}");
            let after = recover_after_flip(wal.files(), second);
            match after.held {
                Some(held) => assert_eq!(held, leader_log.last().index, "{context}"),
                None => assert_eq!(after.entries, leader_log.entries, "{context}"),
            }
        }
    }
    assert!(corrupt_runs > 0, "some run must add corruption");
}

/// Bit rot (fault D6) twice: a log continues after corruption, is sealed and is corrupted again. No
/// later write is lost silently, and a pending repair stays pending.
#[test]
fn repeated_corruption_is_harmless_or_detected() {
    let mut corrupted_under_repair = 0;
    for seed in 120..136 {
        let (files, states) = sealed_random_log(seed, 6, Trim::for_seed(seed));
        for (number, (first_file, first_offset)) in
            sample_used_offsets(&files).into_iter().enumerate()
        {
            let files = flipped(&files, &first_file, first_offset, 0x10);
            let Ok((mut wal, before)) = Wal::recover(files, TINY_LIMITS) else {
                continue;
            };
            let mut states = states.clone();
            let mut model = Log::from(before);
            let mut rng = Rng::new(number as u64);
            for _ in 0..3 {
                let write = random_write(&model, &mut rng);
                model.apply(&write);
                wal.append(&write).unwrap();
                states.push(model.clone());
            }
            let repair_target = model.repair_target;
            seal(&mut wal, &mut model);
            for (file, offset) in sample_used_offsets(wal.files()) {
                let context =
                    format!("seed {seed}, {first_file} at {first_offset}, then {file} at {offset}");
                let files = flipped(wal.files(), &file, offset, 0x20);
                let Ok((_, after)) = Wal::recover(files, TINY_LIMITS) else {
                    continue;
                };
                assert_eq!(after.hard_state, model.hard_state, "{context}");
                assert_eq!(after.persisted, model.seq, "{context}");
                let is_known_prefix = states.iter().any(|state| state.has_prefix(&after));
                assert!(is_known_prefix, "{context}: the log never had {after:#?}");
                assert!(
                    after.held >= repair_target,
                    "{context}: the repair target {repair_target:?} must survive"
                );
                let end = after.entries.last().map_or(after.start, |entry| entry.id);
                match after.held {
                    Some(held) => assert!(end.index < held, "{context}"),
                    None => assert!(
                        model.matches(&after),
                        "{context}: a log without a repair target must be intact"
                    ),
                }
                corrupted_under_repair +=
                    usize::from(repair_target.is_some() && after.damage.is_some());
            }
        }
    }
    assert!(
        corrupted_under_repair > 0,
        "some run must corrupt a log that is under repair"
    );
}

fn sample_used_offsets(files: &MemoryFiles) -> Vec<(String, usize)> {
    const SAMPLE_BYTES: usize = 24;
    let mut samples = Vec::new();
    for name in files.list().unwrap() {
        let bytes = files.bytes(&name);
        let step = if name == SEALS { 4096 } else { SAMPLE_BYTES };
        let used = (0..bytes.len()).step_by(step).filter(|&offset| {
            bytes[offset..]
                .iter()
                .take(SAMPLE_BYTES)
                .any(|&byte| byte != 0)
        });
        samples.extend(used.map(|offset| (name.clone(), offset)));
    }
    samples
}

/// The opening and closing records of a segment are redundant.
#[test]
fn a_corrupt_opening_or_closing_record_loses_nothing() {
    for seed in 100..110 {
        let (files, states) = sealed_random_log(seed, 10, Trim::Nothing);
        let name = FIRST_SEGMENT;
        let closing = last_used_offset(&files, name);
        for offset in [0, 20, closing] {
            let files = flipped(&files, name, offset, 0x08);
            let context = format!("seed {seed}, at {offset}");
            assert_eq!(
                check_recovery(&files, &states, &context),
                Recovery::Intact,
                "{context}"
            );
        }
    }
}

/// An unsealed log whose first segment has lost its closing record. Only the second has term 2.
fn log_without_a_closing_record() -> MemoryFiles {
    const CLOSING_BYTES: usize = 72;
    let (mut wal, mut states) = (new_wal(), vec![Log::default()]);
    let mut index = 1;
    while wal.files().bytes(SECOND_SEGMENT)[0] == 0 {
        append(&mut wal, &mut states, 1, index..index + 1);
        index += 1;
    }
    append(&mut wal, &mut states, 2, NO_ENTRIES);
    let mut files = wal.into_files();
    let end = (last_used_offset(&files, FIRST_SEGMENT) + 1).next_multiple_of(8);
    files.zero(FIRST_SEGMENT, end - CLOSING_BYTES..end);
    files
}

fn make_second_segment_unreadable(files: &mut MemoryFiles) {
    files.set_unreadable(SECOND_SEGMENT, 0..TINY_LIMITS.segment_bytes);
}

#[test]
fn a_lost_closing_record_does_not_hide_the_loss_of_the_next_segment() {
    let faults: [fn(&mut MemoryFiles); 3] = [
        make_second_segment_unreadable,
        |files| files.lose(SECOND_SEGMENT),
        |files| files.cut(SECOND_SEGMENT, 0),
    ];
    for fault in faults {
        let mut files = log_without_a_closing_record();
        fault(&mut files);
        let error = Wal::recover(files, TINY_LIMITS).unwrap_err();
        assert!(error.to_string().contains(SECOND_SEGMENT), "{error}");
    }
}

#[test]
fn a_log_that_may_be_incomplete_needs_a_repair_even_after_an_interrupted_start() {
    let mut original = log_without_a_closing_record();
    make_second_segment_unreadable(&mut original);
    original.lose(SEALS);
    let start = |files| {
        let (mut wal, mut recovered) = Wal::salvage(files, TINY_LIMITS).unwrap();
        wal.distrust(&mut recovered, Index::ZERO);
        assert_eq!(recovered.held, Some(wal.last().index.next()));
        wal
    };
    for changes in 0.. {
        let mut wal = start(original.clone());
        wal.files_mut().fail_after(Some(changes));
        let has_completed = wal.resume().is_ok();
        let mut files = wal.into_files();
        files.crash(|| false);
        let wal = start(files);
        if has_completed {
            assert_eq!(wal.doubt(), None, "the repair target is stored");
            break;
        }
    }
}

#[test]
fn a_lost_segment_list_is_rebuilt_only_with_every_write() {
    for seed in 0..30 {
        let (mut files, _) = sealed_random_log(seed, 12, Trim::for_seed(seed));
        let (_, intact) = Wal::recover(files.clone(), TINY_LIMITS).unwrap();
        let check = |found: &Recovered| {
            assert_eq!(found.persisted, intact.persisted, "seed {seed}");
            assert_eq!(found.hard_state, intact.hard_state, "seed {seed}");
        };
        files.flip(SEGMENT_LIST, 20, 1);
        let (mut wal, found) = Wal::salvage(files.clone(), TINY_LIMITS).unwrap();
        check(&found);
        assert!(found.entries.ends_with(&intact.entries), "seed {seed}");
        assert!(wal.doubt().is_some());
        wal.resume().unwrap();
        assert_eq!(reopen(wal).1, found);
        for name in files.list().unwrap() {
            let mut files = files.clone();
            files.lose(&name);
            if let Ok((_, found)) = Wal::salvage(files, TINY_LIMITS) {
                check(&found);
            }
        }
    }
}

/// An interrupted copy ends inside a segment, and lacks the list, whose name sorts later.
#[test]
fn a_lost_segment_list_does_not_hide_a_truncated_segment() {
    let (mut wal, mut states) = (new_wal(), vec![Log::default()]);
    append(&mut wal, &mut states, 1, 1..2);
    seal(&mut wal, states.last_mut().unwrap());
    append(&mut wal, &mut states, 2, 2..3);
    let mut original = wal.into_files();
    original.lose(SEGMENT_LIST);
    assert!(Wal::salvage(original.clone(), TINY_LIMITS).is_ok());

    for length in 0..=last_used_offset(&original, FIRST_SEGMENT) {
        let mut files = original.clone();
        files.cut(FIRST_SEGMENT, length);
        assert!(Wal::salvage(files, TINY_LIMITS).is_err(), "at {length}");
    }
    original.lose(SEALS);
    assert!(Wal::salvage(original, TINY_LIMITS).is_err());
}

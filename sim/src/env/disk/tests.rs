//! Tests of crash and corruption behavior.

use super::*;
use crate::faults::kind::Intensities;
use crate::faults::schedule::{FaultSchedule, Place};
use crate::rng::{Purpose, Seed};

fn read(files: &SimFiles, name: &str) -> Result<Vec<u8>, FileError> {
    let mut bytes = vec![0; place(files.len(name)?)];
    files.read_at(name, 0, &mut bytes)?;
    Ok(bytes)
}

/// Writes `1`s durably, then `2`s without a sync, then crashes.
fn crashed(seed: u64, intensities: &Intensities) -> Vec<u8> {
    let mut fates = FaultSchedule::of_chance(intensities.clone());
    let disk = Rc::new(RefCell::new(Disk::default()));
    let mut files = SimFiles::new(disk.clone());
    let write = |files: &mut SimFiles, byte: u8| {
        files
            .write_at("f", 0, &[byte; 4 * SECTOR])
            .expect("allocated");
    };
    files.allocate("f", 4 * SECTOR as u64).expect("room");
    write(&mut files, 1);
    files.sync("f").expect("there");
    files.sync_dir().expect("there");
    let job = disk.borrow_mut().take_job();
    disk.borrow_mut().complete(job);
    write(&mut files, 2);
    assert_eq!(
        read(&files, "f"),
        Ok(vec![2; 4 * SECTOR]),
        "seen before it is durable"
    );
    let job = disk.borrow_mut().take_job();
    disk.borrow_mut().complete(job);
    let mut draw = Seed::new(seed).draw(Purpose::DiskCrash, 0, 0);
    disk.borrow_mut()
        .crash(Vec::new(), true, fates.at(Place::Node(0), 0), &mut draw);
    read(&files, "f").expect("its name is durable")
}

#[test]
fn a_crash_keeps_whole_sectors_in_any_mixture() {
    let intensities = Intensities::off().with(&[(Fault::D3, 100), (Fault::D5, 100)]);
    let mut mixtures = BTreeSet::new();
    for seed in 0..200 {
        let bytes = crashed(seed, &intensities);
        let sectors: Vec<u8> = bytes.chunks(SECTOR).map(|sector| sector[0]).collect();
        assert!(
            bytes
                .chunks(SECTOR)
                .all(|s| s.iter().all(|&byte| byte == s[0]))
        );
        mixtures.insert(sectors);
    }
    assert_eq!(mixtures.len(), 16, "every subset happens");
}

#[test]
fn a_torn_sector_holds_something_of_both() {
    let intensities =
        Intensities::off().with(&[(Fault::D3, 100), (Fault::D4, 100), (Fault::D5, 100)]);
    let torn = |bytes: Vec<u8>| bytes.chunks(SECTOR).any(|s| s.iter().any(|&b| b != s[0]));
    assert!((0..50).any(|seed| torn(crashed(seed, &intensities))));
}

#[test]
fn without_the_fault_nothing_is_lost() {
    assert!((0..20).all(|seed| crashed(seed, &Intensities::off()) == vec![2; 4 * SECTOR]));
}

#[test]
fn an_interrupted_job_applies_a_prefix_of_its_operations() {
    let mut seen = BTreeSet::new();
    for seed in 0..100 {
        let disk = Rc::new(RefCell::new(Disk::default()));
        let mut files = SimFiles::new(disk.clone());
        files.allocate("f", 1).expect("room");
        files.sync("f").expect("there");
        files.sync_dir().expect("there");
        files.write_at("f", 0, &[1]).expect("allocated");
        files.sync("f").expect("there");
        let job = disk.borrow_mut().take_job();
        let mut fates = FaultSchedule::of_chance(Intensities::off().with(&[(Fault::D3, 100)]));
        let mut draw = Seed::new(seed).draw(Purpose::DiskCrash, 0, 0);
        disk.borrow_mut()
            .crash(vec![job], true, fates.at(Place::Node(0), 0), &mut draw);
        seen.insert(read(&files, "f").ok());
    }
    let whole = [None, Some(vec![0]), Some(vec![1])];
    assert!(
        whole.iter().all(|outcome| seen.contains(outcome)),
        "{seen:?}"
    );
}

#[test]
fn a_sector_that_cannot_be_read_can_be_once_it_is_written() {
    let disk = Rc::new(RefCell::new(Disk::default()));
    let mut files = SimFiles::new(disk.clone());
    files.allocate("wal.1", 4 * SECTOR as u64).expect("room");
    for sector in 0..4 {
        let at = sector * SECTOR as u64;
        files
            .write_at("wal.1", at, &[7; SECTOR])
            .expect("allocated");
    }
    files.sync("wal.1").expect("there");
    files.sync_dir().expect("there");
    let job = disk.borrow_mut().take_job();
    disk.borrow_mut().complete(job);
    let mut draw = Seed::new(1).draw(Purpose::Damage, 0, 0);
    assert!(disk.borrow_mut().damage(Fault::D10, 0, &mut draw));
    let reads = |files: &SimFiles| -> Vec<bool> {
        let sectors = (0..4).map(|sector| sector * SECTOR as u64);
        let reads = sectors.map(|at| files.read_at("wal.1", at, &mut [0; SECTOR]).is_ok());
        reads.collect()
    };
    let bad = reads(&files).iter().position(|&is_read| !is_read);
    let bad = bad.expect("one of them");
    assert!(bad < 3, "the last record is spared");
    assert!(read(&files, "wal.1").is_err());
    files
        .write_at("wal.1", (bad * SECTOR) as u64, &[8])
        .expect("allocated");
    assert_eq!(reads(&files), [true; 4]);
}

#[test]
fn corruption_hits_overwritten_log_entries() {
    let struck = |seed: u64| {
        let disk = Rc::new(RefCell::new(Disk::default()));
        let mut files = SimFiles::new(disk.clone());
        files.allocate("wal.1", 6 * SECTOR as u64).expect("room");
        files.sync_dir().expect("there");
        for sector in 0..6 {
            let at = sector * SECTOR as u64;
            files
                .write_at("wal.1", at, &[7; SECTOR])
                .expect("allocated");
            files.sync("wal.1").expect("there");
            let job = disk.borrow_mut().take_job();
            disk.borrow_mut().complete(job);
            if sector == 3 {
                disk.borrow_mut().seam();
            }
        }
        let mut draw = Seed::new(seed).draw(Purpose::Damage, 0, 0);
        let mut strike = || {
            let before = read(&files, "wal.1").expect("there");
            assert!(disk.borrow_mut().damage(Fault::D7, 100, &mut draw));
            let after = read(&files, "wal.1").expect("there");
            let sectors = before.chunks(SECTOR).zip(after.chunks(SECTOR));
            sectors
                .into_iter()
                .position(|(before, after)| before != after)
        };
        (strike(), strike())
    };
    let all: Vec<_> = (0..50).map(struck).collect();
    assert!(all.iter().all(|(first, _)| matches!(first, Some(2 | 3))));
    assert!(all.contains(&(Some(3), Some(2))), "then before it");
    assert!(
        !all.iter()
            .any(|(first, second)| *first == Some(3) && *second == Some(3))
    );
}

#[test]
fn old_contents_of_a_recycled_segment_are_not_corrupted() {
    let disk = Rc::new(RefCell::new(Disk::default()));
    let mut files = SimFiles::new(disk.clone());
    let (old, new) = ("wal.0000000001", "wal.0000000002");
    files.allocate(old, 4 * SECTOR as u64).expect("room");
    for record in 0..3 {
        let at = record * SECTOR as u64;
        files.write_at(old, at, &[1; SECTOR]).expect("allocated");
    }
    files.sync(old).expect("there");
    files.sync_dir().expect("there");
    let done = || {
        let job = disk.borrow_mut().take_job();
        disk.borrow_mut().complete(job);
        let mut draw = Seed::new(1).draw(Purpose::Damage, 0, 0);
        disk.borrow_mut().damage(Fault::D6, 0, &mut draw)
    };
    assert!(done(), "the log is in it");
    files.rename(old, new).expect("there");
    files.sync_dir().expect("there");
    assert!(!done(), "the log is not in it yet");
}

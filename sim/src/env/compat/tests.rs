//! Tests of power cuts and corruption in the simulated file system, through the released `Disk`.

use std::cell::RefCell;

use super::disk::{Disk, Job};
use super::snapshot::{Incoming, SnapshotData, Source};
use super::*;
use crate::env::disk::SECTOR;
use crate::env::file_system::to_usize;
use crate::faults::kind::Intensities;
use crate::faults::schedule::{FaultSchedule, Place};
use crate::rng::{Purpose, Seed};

fn disk_with(name: &str, bytes: usize) -> (Rc<RefCell<Disk>>, SimFiles) {
    let disk = Rc::new(RefCell::new(Disk::default()));
    let mut files = SimFiles::new(disk.clone());
    assert_eq!(files.allocate(name, bytes as u64), Ok(()));
    assert_eq!(files.sync(name).and(files.sync_dir()), Ok(()));
    (disk, files)
}

fn complete(disk: &RefCell<Disk>) {
    let job = disk.borrow_mut().take_job();
    disk.borrow_mut().complete(job);
}

fn read(files: &SimFiles, name: &str) -> Result<Vec<u8>, FileError> {
    let mut bytes = vec![0; to_usize(files.len(name)?)];
    files.read_at(name, 0, &mut bytes)?;
    Ok(bytes)
}

fn write(files: &mut SimFiles, name: &str, sector: usize, bytes: &[u8]) {
    assert_eq!(
        files.write_at(name, (sector * SECTOR) as u64, bytes),
        Ok(())
    );
}

fn cut_power(disk: &RefCell<Disk>, jobs: Vec<Job>, intensities: &Intensities, seed: u64) {
    let mut faults = FaultSchedule::random(intensities.clone());
    let mut draw = Seed::new(seed).draw(Purpose::DiskCrash, 0, 0);
    disk.borrow_mut()
        .crash(jobs, true, faults.site(Place::Node(0), 0), &mut draw);
}

fn contents_after_crash(seed: u64, intensities: &Intensities) -> Vec<u8> {
    let (disk, mut files) = disk_with("f", 4 * SECTOR);
    write(&mut files, "f", 0, &[1; 4 * SECTOR]);
    files.sync("f").expect("the file exists");
    complete(&disk);
    write(&mut files, "f", 0, &[2; 4 * SECTOR]);
    assert_eq!(
        read(&files, "f"),
        Ok(vec![2; 4 * SECTOR]),
        "a process reads its own unsynced writes"
    );
    complete(&disk);
    cut_power(&disk, Vec::new(), intensities, seed);
    read(&files, "f").expect("its name is durable")
}

#[test]
fn a_crash_keeps_whole_sectors_in_any_mixture() {
    let intensities =
        Intensities::off().with(&[(Fault::UNSYNCED_LOSS, 100), (Fault::REORDERED_WRITES, 100)]);
    let mut mixtures = BTreeSet::new();
    for seed in 0..200 {
        let bytes = contents_after_crash(seed, &intensities);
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
fn a_torn_sector_mixes_old_and_new_bytes() {
    let intensities = Intensities::off().with(&[
        (Fault::UNSYNCED_LOSS, 100),
        (Fault::TORN_WRITE, 100),
        (Fault::REORDERED_WRITES, 100),
    ]);
    let torn = |bytes: Vec<u8>| bytes.chunks(SECTOR).any(|s| s.iter().any(|&b| b != s[0]));
    assert!((0..50).any(|seed| torn(contents_after_crash(seed, &intensities))));
}

#[test]
fn without_the_fault_nothing_is_lost() {
    assert!(
        (0..20).all(|seed| contents_after_crash(seed, &Intensities::off()) == vec![2; 4 * SECTOR])
    );
}

#[test]
fn an_interrupted_job_applies_a_prefix_of_its_operations() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..100 {
        let (disk, mut files) = disk_with("f", 1);
        write(&mut files, "f", 0, &[1]);
        files.sync("f").expect("the file exists");
        let job = disk.borrow_mut().take_job();
        let intensities = Intensities::off().with(&[(Fault::UNSYNCED_LOSS, 100)]);
        cut_power(&disk, vec![job], &intensities, seed);
        outcomes.insert(read(&files, "f").ok());
    }
    let prefixes = [None, Some(vec![0]), Some(vec![1])];
    assert!(
        prefixes.iter().all(|outcome| outcomes.contains(outcome)),
        "{outcomes:?}"
    );
}

#[test]
fn rewriting_an_unreadable_sector_makes_it_readable() {
    let (disk, mut files) = disk_with("wal.1", 4 * SECTOR);
    for sector in 0..4 {
        write(&mut files, "wal.1", sector, &[7; SECTOR]);
    }
    files.sync("wal.1").expect("the file exists");
    complete(&disk);
    let mut draw = Seed::new(1).draw(Purpose::DISK_CORRUPTION, 0, 0);
    assert!(disk.borrow_mut().corrupt(Fault::READ_ERROR, 0, &mut draw));
    let readable_sectors = |files: &SimFiles| -> Vec<bool> {
        let sectors = (0..4).map(|sector| sector * SECTOR as u64);
        sectors
            .map(|at| files.read_at("wal.1", at, &mut [0; SECTOR]).is_ok())
            .collect()
    };
    let unreadable = readable_sectors(&files)
        .iter()
        .position(|&is_readable| !is_readable);
    let unreadable = unreadable.expect("one sector is unreadable");
    assert!(unreadable < 3, "the last record is spared");
    assert!(read(&files, "wal.1").is_err());
    write(&mut files, "wal.1", unreadable, &[8]);
    assert_eq!(readable_sectors(&files), [true; 4]);
}

#[test]
fn corruption_hits_overwritten_log_entries() {
    let corrupt_twice = |seed: u64| {
        let (disk, mut files) = disk_with("wal.1", 6 * SECTOR);
        for sector in 0..6 {
            write(&mut files, "wal.1", sector, &[7; SECTOR]);
            files.sync("wal.1").expect("the file exists");
            complete(&disk);
            if sector == 3 {
                disk.borrow_mut().note_overwrite();
            }
        }
        let mut draw = Seed::new(seed).draw(Purpose::DISK_CORRUPTION, 0, 0);
        let mut corrupt = || {
            let before = read(&files, "wal.1").expect("the file exists");
            assert!(
                disk.borrow_mut()
                    .corrupt(Fault::ZEROED_RECORDS, 100, &mut draw)
            );
            let after = read(&files, "wal.1").expect("the file exists");
            before
                .chunks(SECTOR)
                .zip(after.chunks(SECTOR))
                .position(|(before, after)| before != after)
        };
        (corrupt(), corrupt())
    };
    let all: Vec<_> = (0..50).map(corrupt_twice).collect();
    assert!(all.iter().all(|(first, _)| matches!(first, Some(2 | 3))));
    assert!(
        all.contains(&(Some(3), Some(2))),
        "the second corruption can hit the preceding record"
    );
    assert!(
        !all.iter()
            .any(|(first, second)| *first == Some(3) && *second == Some(3))
    );
}

#[test]
fn old_contents_of_a_recycled_segment_are_not_corrupted() {
    let (old, new) = ("wal.0000000001", "wal.0000000002");
    let (disk, mut files) = disk_with(old, 4 * SECTOR);
    for record in 0..3 {
        write(&mut files, old, record, &[1; SECTOR]);
    }
    files.sync(old).expect("the file exists");
    let try_corrupt = || {
        complete(&disk);
        let mut draw = Seed::new(1).draw(Purpose::DISK_CORRUPTION, 0, 0);
        disk.borrow_mut().corrupt(Fault::BIT_ROT, 0, &mut draw)
    };
    assert!(try_corrupt(), "the segment has records to corrupt");
    files.rename(old, new).expect("the file exists");
    files.sync_dir().expect("the file exists");
    assert!(!try_corrupt(), "a recycled segment has no records yet");
}

#[test]
fn a_later_sync_does_not_write_what_a_failed_one_has_dropped() {
    for seed in 0..8 {
        let (disk, mut files) = disk_with("f", 2 * SECTOR);
        let mut draw = Seed::new(seed).draw(Purpose::DiskCrash, 0, 0);
        let mut faults = FaultSchedule::random(Intensities::off());
        assert_eq!(files.write_at("f", 0, &[1]).and(files.sync("f")), Ok(()));
        let job = disk.borrow_mut().take_job();
        disk.borrow_mut().fail_sync(job, &mut draw);
        let written = files.write_at("f", SECTOR as u64, &[2]);
        assert_eq!(written.and(files.sync("f")), Ok(()));
        complete(&disk);
        let site = faults.site(Place::Node(0), 0);
        disk.borrow_mut().crash(Vec::new(), true, site, &mut draw);
        assert_eq!(read(&files, "f").map(|it| (it[0], it[SECTOR])), Ok((0, 2)));
    }
}

#[test]
fn a_snapshot_arrives_after_its_stream_has_broken() {
    let rows = (0..200_u8).map(|key| (vec![key], vec![key; 100]));
    let tables = Tables {
        rows: Rc::new(rows.collect()),
        ..Tables::default()
    };
    let files = SimFiles::new(Rc::default());
    let sent = Rc::new(SnapshotData::pack(&tables, &files).expect("it lists no slice"));
    let mut source = Source::new(sent.clone());
    let mut incoming = Incoming::new(source.header().clone(), &files).expect("a valid header");
    assert_eq!(incoming.accept(source.frame()), Ok(false));
    let _lost = source.frame();
    source.resume(incoming.assembly().resume());
    while !incoming.accept(source.frame()).expect("the next frame") {}
    assert_eq!(incoming.into_data(), *sent);
}

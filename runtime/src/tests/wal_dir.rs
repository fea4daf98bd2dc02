//! `--wal-dir`: the log moves there on request, and a missing or ambiguous log is refused.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use quorate_storage::testing::files_below;

use super::*;

async fn start_with_log_in(
    data_dir: &FilePath,
    wal_dir: &FilePath,
) -> Result<(Node, Running), StartError> {
    let mut options = options(data_dir);
    options.wal_dir = Some(wal_dir.to_owned());
    crate::start(options).await
}

/// A stopped member whose log is in its data directory, and whose tables lack the last writes.
async fn member() -> (Scratch, Contents) {
    let (data, mut expected) = (Scratch::new(), Contents::new());
    let (node, running) = open(data.path()).await;
    fill(&node, 0, 20, &mut expected).await;
    running.kill().await;
    (data, expected)
}

/// Starts the member, checks its keys, and returns where its log is.
async fn restart(data: &Scratch, wal_dir: &FilePath, expected: &mut Contents) -> PathBuf {
    let started = start_with_log_in(data.path(), wal_dir).await;
    let (node, running) = started.expect("it starts");
    assert_eq!(contents(&node).await, *expected);
    fill(&node, 1, 5, expected).await;
    running.kill().await;
    assert!(!data.path().join("wal.old").exists() && !data.path().join("wal.new").is_symlink());
    data.path().join("wal").canonicalize().expect("a log")
}

#[tokio::test]
async fn the_log_follows_the_flag_and_stays_without_it() {
    let ((data, mut expected), disks) = (member().await, Scratch::new());
    let [first, second, third] = ["first", "second", "third"].map(|it| disks.path().join(it));
    for wal_dir in [&first, &first, &second] {
        let log = restart(&data, wal_dir, &mut expected).await;
        assert!(log.starts_with(wal_dir));
    }
    assert_eq!(files_below(&first), [] as [PathBuf; 0]);
    fs::rename(&second, &third).expect("moved");
    let log = restart(&data, &third, &mut expected).await;
    assert!(log.starts_with(&third));
    let (node, _running) = open(data.path()).await;
    assert_eq!(contents(&node).await, expected);
}

#[tokio::test]
async fn a_path_in_the_data_directory_brings_the_log_back() {
    let ((data, mut expected), disk) = (member().await, Scratch::new());
    let [link, new] = ["wal", "wal.new"].map(|it| data.path().join(it));
    for inside in [data.path().join("log"), link.clone()] {
        for (wal_dir, is_away) in [(disk.path(), true), (&*inside, false)] {
            // An interrupted return has left part of a copy.
            fs::create_dir(&new).expect("created");
            fs::write(new.join("wal.seals"), b"torn").expect("written");
            restart(&data, wal_dir, &mut expected).await;
            assert_eq!((link.is_symlink(), new.exists()), (is_away, false));
        }
        assert_eq!(files_below(disk.path()), [] as [PathBuf; 0]);
        assert_eq!(restart(&data, &inside, &mut expected).await, link);
    }
}

#[tokio::test]
async fn an_upgrade_moves_the_log_only_if_the_flag_is_known_to_be_new() {
    // The file that shows the last release, its contents, and whether the flag moves the log.
    for (file, text, is_moved) in [
        ("file-of-no-release", "", false),
        ("default-quota", "1000000000", true),
        ("inherited-wal-dir", "corrupt", false),
    ] {
        let ((data, mut expected), disks) = (member().await, Scratch::new());
        let [first, second] = ["first", "second"].map(|it| disks.path().join(it));
        fs::remove_file(data.path().join("inherited-wal-dir")).expect("removed");
        fs::write(data.path().join(file), text).expect("written");
        for _ in 0..2 {
            let log = restart(&data, &first, &mut expected).await;
            assert_eq!(
                (log.starts_with(&first), first.exists()),
                (is_moved, is_moved)
            );
            // The server writes this after each first start.
            fs::write(data.path().join("default-quota"), "1000000000").expect("written");
        }
        let log = restart(&data, &second, &mut expected).await;
        assert!(log.starts_with(&second));
    }
}

#[tokio::test]
async fn the_log_of_a_new_directory_goes_to_the_flag() {
    let (data, disk) = (Scratch::new(), Scratch::new());
    let log = restart(&data, disk.path(), &mut Contents::new()).await;
    assert!(log.starts_with(disk.path()));
}

/// Recreates the files that a crash leaves in each of the four stages in `directory::wal_dir`.
#[tokio::test]
async fn an_interrupted_move_loses_nothing_and_blocks_no_other() {
    #[derive(Clone, Copy, PartialEq)]
    enum Then {
        Repeat,
        MoveElsewhere,
        /// The same, while the disk of the first move is not mounted.
        Unmount,
    }
    let cases = [Then::Repeat, Then::MoveElsewhere, Then::Unmount];
    for (stage, then) in (1..=4).flat_map(|stage| cases.map(|then| (stage, then))) {
        let ((data, mut expected), disks) = (member().await, Scratch::new());
        let [link, new, old] = ["wal", "wal.new", "wal.old"].map(|it| data.path().join(it));
        let [disk, other, away] = ["disk", "other", "away"].map(|it| disks.path().join(it));
        let original = Scratch::copy_of(&link);
        // Move the log of a throwaway copy, only to learn the target's path.
        let probe = Scratch::copy_of(data.path());
        let target = restart(&probe, &disk, &mut expected.clone()).await;
        fs::remove_dir_all(&target).expect("removed");

        symlink(&target, &new).expect("linked");
        if stage >= 2 {
            fs::rename(original.path(), &target).expect("moved");
        }
        match stage {
            // The copy is incomplete.
            2 => fs::remove_file(target.join("wal.segments")).expect("removed"),
            3.. => fs::rename(&link, &old).expect("renamed"),
            _ => {}
        }
        if stage == 4 {
            fs::rename(&new, &link).expect("renamed");
        }
        let offline =
            crate::internal::read_stopped(data.path(), Scratch::new().path()).expect("read");
        assert!(!offline.is_truncated, "{:?}", offline.log_error);
        if then == Then::Unmount {
            fs::rename(&disk, &away).expect("moved");
        }
        if then != Then::Repeat {
            let log = restart(&data, &other, &mut expected).await;
            assert!(log.starts_with(&other) && !target.exists());
        }
        if then == Then::Unmount {
            fs::rename(&away, &disk).expect("moved");
        }
        assert_eq!(restart(&data, &disk, &mut expected).await, target);
    }
}

#[tokio::test]
async fn a_missing_shared_or_second_log_is_refused() {
    let ((data, mut expected), disk) = (member().await, Scratch::new());
    let older_copy = Scratch::copy_of(data.path());
    let log = restart(&data, disk.path(), &mut expected).await;
    let refusal = async |data: &Scratch| {
        let started = start_with_log_in(data.path(), disk.path()).await;
        started.map(drop).expect_err("it is refused").to_string()
    };
    // The copy has its own log, and finds a second one in `--wal-dir`.
    assert!(refusal(&older_copy).await.contains("another log"));

    // A copy that links to the original's log starts only once that log is copied too.
    fs::remove_dir_all(older_copy.path().join("wal")).expect("removed");
    symlink(&log, older_copy.path().join("wal")).expect("linked");
    assert!(refusal(&older_copy).await.contains("is a copy; copy"));
    let other = Scratch::new();
    let moved = start_with_log_in(older_copy.path(), other.path()).await;
    assert!(moved.is_err(), "a copy must not take the log away");
    let name = log.file_name().expect("a name");
    fs::rename(Scratch::copy_of(&log).path(), other.path().join(name)).expect("moved");
    let copied = restart(&older_copy, other.path(), &mut expected.clone()).await;
    assert!(copied.starts_with(other.path()));
    assert_eq!(restart(&data, disk.path(), &mut expected).await, log);

    fs::remove_dir_all(&log).expect("removed");
    assert!(refusal(&data).await.contains("the log is missing"));
    assert!(!log.exists());

    // An empty directory of the right name does not replace the missing log.
    let empty = Scratch::new();
    fs::create_dir(empty.path().join(name)).expect("created");
    assert!(start_with_log_in(data.path(), empty.path()).await.is_err());
    assert_eq!(fs::read_link(data.path().join("wal")).ok(), Some(log));
}

#[tokio::test]
async fn an_unusable_directory_leaves_the_log_in_place() {
    let ((data, mut expected), disk) = (member().await, Scratch::new());
    let file = disk.path().join("file");
    fs::write(&file, b"").expect("written");
    let log = restart(&data, &file, &mut expected).await;
    assert_eq!(log, data.path().join("wal"));
}

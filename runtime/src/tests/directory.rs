//! Which data directories are accepted or refused, and with which message.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use quorate_core::wal::metadata_file;

use super::*;
use quorate_storage::files::Directory;
use quorate_storage::testing::files_below;

pub(super) async fn refusal(directory: &FilePath) -> StartError {
    try_open(directory).await.expect_err("it is refused")
}

#[tokio::test]
async fn a_directory_in_use_is_refused() {
    let (scratch, _node, running) = open_new().await;
    let error = refusal(scratch.path()).await;
    assert!(matches!(error, StartError::InUse { .. }), "{error}");
    running.stop().await.expect("a clean shutdown");
    open(scratch.path()).await;
}

#[tokio::test]
async fn empty_directories_are_formatted_only_if_the_options_allow_it() {
    let scratch = Scratch::new();
    for name in ["there", "missing", "mounted"] {
        let directory = scratch.path().join(name);
        if name != "missing" {
            fs::create_dir(&directory).expect("made");
        }
        if name == "mounted" {
            fs::create_dir(directory.join("lost+found")).expect("made");
        }
        let mut existing = options(&directory);
        existing.join = true;
        let error = open_with(existing.clone(), DiskSpace::default()).await;
        assert!(
            matches!(error, Err(StartError::Unformatted { .. })),
            "{error:?}"
        );
        let (node, running) = open(&directory).await;
        let id = node.id();
        running.stop().await.expect("a clean shutdown");
        let (node, running) = open_with(existing, DiskSpace::default())
            .await
            .expect("the directory is formatted now");
        assert_eq!(node.id(), id);
        running.stop().await.expect("a clean shutdown");
    }
}

#[tokio::test]
async fn a_foreign_directory_is_refused_and_left_unchanged() {
    for (name, expected) in [
        ("member", "etcd"),
        ("proxy", "of a proxy"),
        ("default.etcd/member/wal", "default.etcd"),
    ] {
        let scratch = Scratch::new();
        fs::create_dir_all(scratch.path().join(name)).expect("made");
        let error = refusal(scratch.path()).await;
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(files_below(scratch.path()), [] as [&FilePath; 0]);
    }
}

#[tokio::test]
async fn unrelated_files_and_empty_directories_are_left_alone() {
    for interrupted in [false, true] {
        let scratch = Scratch::new();
        let at = |name| scratch.path().join(name);
        let files = [".bashrc", "tables.txt", ".ssh/config"];
        for directory in [".ssh", "wal/lost+found", "history"] {
            fs::create_dir_all(at(directory)).expect("made");
        }
        for file in files.into_iter().chain(interrupted.then_some("formatting")) {
            fs::write(at(file), b"mine").expect("written");
        }
        for _ in 0..2 {
            let (node, running) = open(scratch.path()).await;
            write(&node, "/a", "b").await;
            running.stop().await.expect("a clean stop");
        }
        for file in files {
            assert_eq!(fs::read(at(file)).expect("left alone"), b"mine");
        }
        assert!(at("wal/lost+found").is_dir());
    }
}

#[tokio::test]
async fn another_version_is_refused() {
    let (scratch, _node, running) = open_new().await;
    running.stop().await.expect("a clean shutdown");
    let mut root = Directory::new(scratch.path().to_owned(), DiskSpace::default().disk());
    metadata_file::store(&mut root, "version", &[99]).expect("written");
    let error = refusal(scratch.path()).await;
    assert!(matches!(error, StartError::OtherVersion { .. }), "{error}");
    assert!(error.to_string().contains("99"), "{error}");
}

#[tokio::test]
async fn interrupted_formatting_starts_over() {
    let (scratch, _node, running) = open_new().await;
    running.stop().await.expect("a clean shutdown");
    fs::write(scratch.path().join("formatting"), b"").expect("written");
    fs::remove_file(scratch.path().join("version")).expect("removed");
    fs::remove_file(scratch.path().join("birth")).expect("removed");
    // Unrelated files are kept.
    let found = scratch.path().join("lost+found/inode-17");
    fs::create_dir(scratch.path().join("lost+found")).expect("made");
    fs::write(&found, b"somebody's").expect("written");
    let (node, running) = open(scratch.path()).await;
    assert_eq!(contents(&node).await, Contents::new());
    running.stop().await.expect("a clean shutdown");
    assert!(!scratch.path().join("formatting").exists());
    assert_eq!(fs::read(found).expect("left alone"), b"somebody's");
    // The marker is ignored if the version file exists.
    fs::write(scratch.path().join("formatting"), b"").expect("written");
    let (node, _running) = open(scratch.path()).await;
    write(&node, "/a", "b").await;
}

/// The directory holds the private key and all client data.
#[tokio::test]
async fn other_users_cannot_read_a_data_directory() {
    let scratch = Scratch::new();
    let made = scratch.path().join("made/here");
    let (_node, running) = open(&made).await;
    running.stop().await.expect("a clean shutdown");
    let mode = |path: &FilePath| fs::metadata(path).expect("there").permissions().mode();
    assert_eq!(mode(&made) & 0o077, 0);
    let segments = files_below(&made.join("wal")).into_iter();
    let segments = segments.map(|file| FilePath::new("wal").join(file));
    let others = ["identity", "wal", "history", "tables.1", "reserve"];
    for name in segments.chain(others.map(Into::into)) {
        let mode = mode(&made.join(&name));
        assert_eq!(mode & 0o077, 0, "{}", name.display());
    }
}

#[tokio::test]
async fn leftovers_are_removed() {
    let (scratch, node, running) = open_new().await;
    use_small_slices(&node).await;
    fill(&node, 0, 50, &mut Contents::new()).await;
    running.stop().await.expect("a clean shutdown");
    let slice = files_below(&scratch.path().join("history"))
        .pop()
        .expect("a slice");
    let unlisted = scratch.path().join("history/slice.00000000000000099999.0");
    fs::copy(scratch.path().join("history").join(slice), &unlisted).expect("copied");
    fs::create_dir(scratch.path().join("tables.7")).expect("made");
    open(scratch.path()).await;
    assert!(!unlisted.exists());
    assert!(!scratch.path().join("tables.7").exists());
}

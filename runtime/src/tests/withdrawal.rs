//! A running member whose data directory or log is deleted or moved.

use std::fs;
use std::os::unix::fs::symlink;

use quorate_core::replica::Impairment;

use super::*;
use crate::internal::read_stopped;

async fn await_impairment(node: &Node, expected: Option<Impairment>) {
    let description = format!("the impairment {expected:?}");
    eventually(&description, async || {
        (node.impairment() == expected).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_member_that_loses_only_its_log_saves_every_write_in_a_checkpoint() {
    for is_graceful in [true, false] {
        let (scratch, node, running) = open_new().await;
        fill(&node, 0, 10, &mut Contents::new()).await;
        let status = node.view().await.expect("the member runs").status;
        assert!(status.checkpointed < status.applied);
        fs::remove_dir_all(scratch.path().join("wal")).expect("removed");
        await_impairment(&node, Some(Impairment::DirectoryLost)).await;
        if is_graceful {
            let error = running.stop().await.expect_err("it cannot start again");
            assert!(error.to_string().contains("--data-dir"), "{error}");
        } else {
            eventually("a checkpoint", async || {
                let saved = node
                    .view()
                    .await
                    .expect("the member runs")
                    .status
                    .checkpointed;
                (saved >= status.applied).then_some(())
            })
            .await;
            running.kill().await;
        }
        let state = read_stopped(scratch.path(), Scratch::new().path()).expect("it has data");
        assert_eq!(state.snapshot.revision(), status.revision);
    }
}

#[tokio::test]
async fn a_directory_without_its_segment_list_is_saved_with_every_write() {
    let (scratch, node, running) = open_new().await;
    fill(&node, 0, 10, &mut Contents::new()).await;
    let status = node.view().await.expect("the member runs").status;
    running.stop().await.expect("a clean shutdown");
    fs::remove_file(scratch.path().join("wal/wal.segments")).expect("removed");
    let state = read_stopped(scratch.path(), Scratch::new().path()).expect("it has data");
    assert_eq!(state.log_error, None);
    assert_eq!(state.snapshot.revision(), status.revision);
}

#[tokio::test]
async fn a_member_resumes_once_its_moved_files_are_back() {
    // The large write needs a new segment, so it fails in the log's own code.
    for (name, value_bytes) in [
        ("data", 1),
        ("data", 1 << 16),
        ("data/wal", 1),
        ("data/wal", 1 << 16),
    ] {
        let scratch = Scratch::new();
        let [data, from, to] = ["data", name, "moved"].map(|it| scratch.path().join(it));
        let (node, running) = open(&data).await;
        let mut expected = Contents::new();
        fill(&node, 0, 10, &mut expected).await;
        fs::rename(&from, &to).expect("moved");
        let written = put(&node, "/d0/k0", &"x".repeat(value_bytes)).await;
        written.expect_err("nothing is acknowledged without a directory");
        await_impairment(&node, Some(Impairment::DirectoryLost)).await;

        symlink(&to, &from).expect("linked");
        await_impairment(&node, None).await;
        fill(&node, 1, 300, &mut expected).await;
        running.stop().await.expect("a clean shutdown");
        let (node, _running) = open(&data).await;
        assert_eq!(contents(&node).await, expected, "{name}");
    }
}

#[tokio::test]
async fn repaired_files_do_not_add_up_to_a_lost_directory() {
    let (scratch, node, running) = open_new().await;
    let repaired = ["identity", "birth"].map(|name| scratch.path().join(name));
    for path in &repaired {
        fs::remove_file(path).expect("removed");
    }
    eventually("the repairs", async || {
        repaired.iter().all(|it| it.exists()).then_some(())
    })
    .await;
    fs::remove_file(scratch.path().join("lock")).expect("removed");
    write(&node, "/key", "value").await;
    running.stop().await.expect("a clean shutdown");
}

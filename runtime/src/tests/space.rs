//! Small disks: history is evicted before writes are refused, and deletes free space.

use quorate_core::EndReason;
use quorate_core::store::{Delete, Scope};

use super::*;
use crate::WatchError;

async fn put_and_checkpoint(node: &Node, key: &str) {
    let (before, _) = node.metrics().checkpoints();
    write(node, key, &"x".repeat(32 << 10)).await;
    let is_done = async || (node.metrics().checkpoints().0 > before).then_some(());
    eventually("a checkpoint", is_done).await;
}

/// Checks that the start of history is cleared and the rest can be read. Returns its first index.
async fn oldest_readable(node: &Node) -> V2Index {
    let refused = node.watch(all_keys(), Some(V2Index(1))).await;
    let Err(WatchError::Ended(end)) = refused else {
        panic!("history is complete: {refused:?}")
    };
    let EndReason::Cleared { oldest } = end.reason else {
        panic!("{end:?}")
    };
    let (header, mut watcher) = node.watch(all_keys(), Some(oldest)).await.expect("a watch");
    for index in oldest.0..=header.revision.0 {
        assert_eq!(next_event(&mut watcher).await.id.index(), V2Index(index));
    }
    oldest
}

#[tokio::test]
async fn overwriting_a_key_never_fills_the_disk() {
    let scratch = Scratch::new();
    let space = DiskSpace::default();
    let (node, running) = open_on(scratch.path(), &space).await;
    use_small_slices(&node).await;
    let history = ["history", "tables.1/values"].map(|name| scratch.path().join(name));
    let used = move || {
        history
            .iter()
            .map(|path| DiskSpace::default().disk().usage(path))
            .sum()
    };
    let available = move || (1_u64 << 20).saturating_sub(used());
    space.report_available(available.clone());
    for _ in 0..64 {
        put_and_checkpoint(&node, "/key").await;
        assert!(available() > 0, "history filled the disk");
    }
    running.stop().await.expect("a clean stop");

    let (node, _running) = open(scratch.path()).await;
    let oldest = oldest_readable(&node).await;
    assert!(oldest < V2Index(62), "too much was evicted: {oldest}");
}

#[tokio::test]
async fn deleted_rows_are_compacted_away_when_space_is_short() {
    let scratch = Scratch::new();
    let space = DiskSpace::default();
    let (node, running) = open_on(scratch.path(), &space).await;
    use_small_slices(&node).await;
    write(&node, "/kept", "value").await;
    for n in 0..16 {
        put_and_checkpoint(&node, &format!("/big/{n}")).await;
    }
    let delete = Delete {
        path: path("/big"),
        scope: Scope::Tree,
    };
    propose(&node, Operation::Delete(delete)).await;
    space.report_available(|| 16 << 10);
    let table_bytes = &node.metrics().storage.checkpoint.table_bytes;
    let are_small = async || (table_bytes.get() < 32 << 10).then_some(());
    eventually("small tables", are_small).await;
    running.stop().await.expect("a clean stop");

    let (node, _running) = open(scratch.path()).await;
    assert_eq!(Vec::from_iter(contents(&node).await.keys()), ["/kept"]);
}

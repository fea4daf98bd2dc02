//! A member's behavior while its disk is full, and its recovery.

use std::collections::BTreeSet;

use super::*;

const FAILED_CHECKPOINTS: &str = "quorate_checkpoints_failed_total ";

fn metric(node: &Node, name: &str) -> u64 {
    let text = node.metrics().encode();
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value.expect("exported").trim().parse().expect("a number")
}

/// Starts a member whose disk becomes full before its first checkpoint.
async fn open_and_fill_disk(scratch: &Scratch, space: &DiskSpace) -> ((Node, Running), Contents) {
    let mut options = options(scratch.path());
    options.core.checkpoint_bytes = 1 << 20;
    let member = open_with(options, space.clone()).await.expect("it starts");
    let mut expected = Contents::new();
    fill(&member.0, 0, 20, &mut expected).await;
    space.set_has_space(false);
    (member, expected)
}

async fn wait_until_writable(node: &Node) {
    eventually("a write", async || put(node, "/after", "again").await.ok()).await;
}

#[tokio::test]
async fn a_full_disk_refuses_writes_until_space_is_freed() {
    let (scratch, space) = (Scratch::new(), DiskSpace::default());
    let ((node, running), mut expected) = open_and_fill_disk(&scratch, &space).await;
    // Writes succeed until the preallocated segments are used up.
    let mut written = 0;
    let mut unknown = BTreeSet::new();
    let refused = loop {
        let (key, value) = (format!("/full/{written}"), "x".repeat(500));
        match put(&node, &key, &value).await {
            Ok(response) => {
                let Body::Changed(event) = response.body else {
                    panic!("unexpected response to a write: {response:?}");
                };
                expected.insert(key, (value, event.id.index()));
                written += 1;
            }
            // The entry is in the log in memory, and commits once there is space.
            Err(RequestError::Dropped) => {
                unknown.insert(key);
                written += 1;
            }
            Err(error) => break error,
        }
        assert!(written < 1000, "a full disk was never noticed");
    };
    assert_eq!(refused, RequestError::DiskFull);
    assert_eq!(contents(&node).await, expected, "reads go on");
    assert!(node.metrics().encode().contains("quorate_disk_full 1"));

    space.set_has_space(true);
    wait_until_writable(&node).await;
    fill(&node, 1, 20, &mut expected).await;
    running.stop().await.expect("a clean shutdown");

    let (node, _running) = open(scratch.path()).await;
    let mut found = contents(&node).await;
    found.retain(|key, _| key != "/after" && !unknown.contains(key));
    assert_eq!(found, expected);
}

#[tokio::test]
async fn failed_checkpoints_are_retried_and_lose_nothing() {
    let scratch = Scratch::new();
    let space = DiskSpace::default();
    let (node, running) = open_on(scratch.path(), &space).await;
    use_small_slices(&node).await;
    let mut expected = Contents::new();
    fill(&node, 0, 50, &mut expected).await;
    space.set_has_space(false);
    // These writes may be refused. They only need to trigger a checkpoint.
    let mut unknown = BTreeSet::new();
    for n in 0_u32.. {
        if metric(&node, FAILED_CHECKPOINTS) > 0 {
            break;
        }
        let (key, value) = (format!("/tried/{n}"), "y".repeat(300));
        match put(&node, &key, &value).await.map(|response| response.body) {
            Ok(Body::Changed(event)) => {
                expected.insert(key, (value, event.id.index()));
            }
            Err(RequestError::Dropped) => {
                unknown.insert(key);
            }
            Ok(_) | Err(_) => {}
        }
    }
    space.set_has_space(true);
    wait_until_writable(&node).await;
    fill(&node, 1, 200, &mut expected).await;
    let events = history(&node).await;
    running.stop().await.expect("a clean shutdown");

    let (node, _running) = open(scratch.path()).await;
    let mut found = contents(&node).await;
    found.retain(|key, _| key != "/after" && !unknown.contains(key));
    assert_eq!(found, expected);
    assert_eq!(history(&node).await, events);
}

/// The released reserve must go to the checkpoint, not to a new reserve.
#[tokio::test]
async fn a_disk_is_full_until_the_checkpoint_fits() {
    let scratch = Scratch::new();
    let space = DiskSpace::default();
    let (node, running) = open_on(scratch.path(), &space).await;
    space.set_scarce(true);
    let failed = || metric(&node, FAILED_CHECKPOINTS);
    while metric(&node, "quorate_disk_full ") == 0 {
        let _ = put(&node, "/tried", &"y".repeat(300)).await;
    }
    let before = failed();
    while failed() < before + 2 {
        assert_eq!(metric(&node, "quorate_disk_full "), 1);
        sleep(Duration::from_millis(20)).await;
    }
    space.set_scarce(false);
    wait_until_writable(&node).await;
    running.stop().await.expect("a clean shutdown");
}

#[tokio::test]
async fn a_stop_without_a_last_checkpoint_loses_nothing() {
    let (scratch, space) = (Scratch::new(), DiskSpace::default());
    let ((_node, running), expected) = open_and_fill_disk(&scratch, &space).await;
    running.stop().await.expect("a clean shutdown");

    let (node, _running) = open(scratch.path()).await;
    assert_eq!(contents(&node).await, expected);
}

#[tokio::test]
async fn a_member_that_starts_on_a_full_disk_serves_reads_and_recovers() {
    let (scratch, node, running) = open_new().await;
    let mut expected = Contents::new();
    fill(&node, 0, 20, &mut expected).await;
    running.stop().await.expect("a clean shutdown");

    let space = DiskSpace::default();
    space.set_has_space(false);
    // Changing the reserve's size forces a new allocation, which fails on the full disk.
    let mut options = options(scratch.path());
    options.reserve_bytes += 1;
    let (node, _running) = open_with(options, space.clone())
        .await
        .expect("the member starts");
    assert_eq!(contents(&node).await, expected, "reads go on");
    while put(&node, "/n", "no").await != Err(RequestError::DiskFull) {
        tokio::task::yield_now().await;
    }
    space.set_has_space(true);
    wait_until_writable(&node).await;
}

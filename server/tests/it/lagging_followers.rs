//! Tests of members that lag behind the retained log, or whose disk was wiped.

use std::fs;

use crate::support::assert_contains;
use crate::support::cluster::{Cluster, wait_for_value, write, write_via_member};

/// Retains so little log that a few writes force a snapshot.
const SHORT_LOG: &[&str] = &[
    "--log-format=json",
    "--checkpoint-bytes=32KiB",
    "--log-retention-bytes=32KiB",
    "--wal-segment-bytes=1MiB",
];

/// A cluster of three, and one of its followers, which is down and needs a snapshot.
async fn with_lagging_follower() -> (Cluster, usize) {
    make_follower_lag(SHORT_LOG, "old", &filler()).await
}

/// A value that fills half of the retained log.
fn filler() -> String {
    "x".repeat(16 << 10)
}

/// Like `with_lagging_follower`, with these `flags`. The follower has the value `old`, and `filler`
/// is written to grow the log.
async fn make_follower_lag(flags: &[&str], old: &str, filler: &str) -> (Cluster, usize) {
    let mut cluster = Cluster::start(3, flags).await;
    write(&cluster, old).await;
    let lagging_follower = (cluster.leader().await + 1) % 3;
    wait_for_value(&cluster, lagging_follower, old).await;
    let reached = raft_index(&cluster, lagging_follower, "last").await;
    cluster.kill(lagging_follower);
    write_until_log_is_trimmed(&cluster, lagging_follower, reached, filler).await;
    assert!(
        !all_logs(&cluster).contains("sending snapshot"),
        "a snapshot was sent to a member that is down"
    );
    (cluster, lagging_follower)
}

/// Writes through the other two members until the leader has trimmed its log past `reached`.
async fn write_until_log_is_trimmed(
    cluster: &Cluster,
    lagging_follower: usize,
    reached: u64,
    filler: &str,
) {
    let write = || async {
        for other in [(lagging_follower + 1) % 3, (lagging_follower + 2) % 3] {
            write_via_member(cluster, other, filler).await;
        }
        let leader = cluster.leader().await;
        (raft_index(cluster, leader, "first").await > reached + 1).then_some(())
    };
    cluster.until("a log that was trimmed", write).await;
}

async fn raft_index(cluster: &Cluster, member: usize, name: &str) -> u64 {
    cluster.raft_field(member, name).await.as_u64().expect(name)
}

async fn assert_catches_up(cluster: &Cluster, member: usize) {
    write(cluster, "new").await;
    wait_for_value(cluster, member, "new").await;
    cluster.wait_for_agreement().await;
}

fn all_logs(cluster: &Cluster) -> String {
    (0..3).map(|member| cluster.log(member)).collect()
}

/// The names of a member's `tables.N` directories. Installing a snapshot creates the next one.
fn tables(cluster: &Cluster, member: usize) -> Vec<String> {
    let entries = fs::read_dir(cluster.data_dir(member)).expect("a directory");
    let names = entries.map(|entry| entry.expect("an entry").file_name());
    let names = names.map(|name| name.to_string_lossy().into_owned());
    names.filter(|name| name.starts_with("tables.")).collect()
}

#[tokio::test]
async fn a_member_that_lags_behind_the_log_gets_a_snapshot() {
    let (mut cluster, lagging_follower) = with_lagging_follower().await;
    cluster.run(lagging_follower);
    assert_catches_up(&cluster, lagging_follower).await;
    assert!(cluster.log(lagging_follower).contains("receiving snapshot"));
    assert!(raft_index(&cluster, lagging_follower, "checkpointed").await > 0);

    // This event came from the snapshot's history, not from the member's own log.
    let past = "/v2/keys/k?wait=true&waitIndex=1";
    let event = cluster.get(lagging_follower, past).await;
    assert!(event.body.contains("\"value\":\"old\""), "{}", event.body);
    let has_only_new_tables = async || tables(&cluster, lagging_follower) == ["tables.2"];
    cluster
        .eventually("the old tables go", has_only_new_tables)
        .await;

    for _ in 0..2 {
        cluster.shut_down(lagging_follower).await;
        let since = cluster.log(lagging_follower).len();
        cluster.run(lagging_follower);
        wait_for_value(&cluster, lagging_follower, "new").await;
        cluster.wait_for_agreement().await;
        assert!(
            !cluster.log(lagging_follower)[since..].contains("snapshot"),
            "an up-to-date member needs no snapshot"
        );
    }
    assert!(!all_logs(&cluster).contains("panicked"));
}

/// Snapshots hold events and cached responses, and an event also holds the previous value.
#[tokio::test]
async fn the_largest_values_reach_a_lagging_follower() {
    let largest = (10 << 20) - "value=".len();
    let mut flags = SHORT_LOG.to_vec();
    flags.push("--max-request-bytes=10MiB");
    // On a busy machine, one such entry can take longer than the usual election timeout.
    flags.push("--election-timeout=5000");
    let (mut cluster, lagging_follower) =
        make_follower_lag(&flags, &"o".repeat(largest), &"x".repeat(largest)).await;
    // A starting member holds requests for up to four election timeouts, as long as a client waits.
    cluster
        .run_until_logged(lagging_follower, "now serving")
        .await;
    assert_catches_up(&cluster, lagging_follower).await;
    assert!(cluster.log(lagging_follower).contains("receiving snapshot"));
}

#[tokio::test]
async fn a_receiver_that_is_killed_while_it_receives_begins_again() {
    let (mut cluster, lagging_follower) = with_lagging_follower().await;
    for expected_text in ["peer connected", "receiving snapshot", "receiving snapshot"] {
        cluster
            .run_until_logged(lagging_follower, expected_text)
            .await;
        cluster.kill(lagging_follower);
        // If the snapshot was installed before the kill, the next start must need another one.
        let reached = raft_index(&cluster, cluster.leader().await, "last").await;
        write_until_log_is_trimmed(&cluster, lagging_follower, reached, &filler()).await;
    }
    cluster.run(lagging_follower);
    assert_catches_up(&cluster, lagging_follower).await;
}

#[tokio::test]
async fn a_sender_that_is_killed_while_it_sends_is_replaced() {
    let (mut cluster, lagging_follower) = with_lagging_follower().await;
    let leader = cluster.leader().await;
    cluster
        .run_until_logged(lagging_follower, "receiving snapshot")
        .await;
    cluster.kill_and_run(leader);
    assert_catches_up(&cluster, lagging_follower).await;
}

#[tokio::test]
async fn a_wiped_member_is_refused_under_its_old_name() {
    let mut cluster = Cluster::start(3, &["--log-format=json"]).await;
    write(&cluster, "one").await;
    let wiped = (cluster.leader().await + 1) % 3;
    cluster.wipe(wiped);
    for _ in 0..2 {
        let since = cluster.log(wiped).len();
        cluster.run(wiped);
        cluster.expect_exit(wiped, 1).await;
        let log = cluster.log(wiped);
        let last = log[since..].lines().last().unwrap_or_default();
        for expected_text in [
            "quorate: ",
            "wiped or replaced",
            &format!("`quoratectl member replace m{wiped}`"),
        ] {
            assert_contains(last, expected_text);
        }
    }
    write(&cluster, "two").await;
    let name = format!("m{wiped}");
    for member in (0..3).filter(|member| *member != wiped) {
        wait_for_value(&cluster, member, "two").await;
        let log = cluster.log(member);
        let logged = log
            .lines()
            .filter(|line| line.contains("different data directory") && line.contains(&name));
        assert_eq!(logged.count(), 1, "{log}");
    }
}

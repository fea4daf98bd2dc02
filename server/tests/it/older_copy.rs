//! Tests of a member that starts on an older copy of its data directory, and so lacks entries that
//! it has acknowledged. It must warn, and must not vote until its log is repaired, that is, until
//! it has received those entries again.

use crate::support::cluster::{Cluster, FAST_ELECTIONS, wait_for_value, write};

const WARNING: &str = "the data directory is an older copy";

/// Stops a member, copies its directory, and starts it again.
async fn copy(cluster: &mut Cluster, member: usize) {
    write(cluster, "old").await;
    wait_for_value(cluster, member, "old").await;
    cluster.kill(member);
    cluster.save_data(member);
    cluster.run(member);
    cluster.leader().await;
}

/// Commits writes on `member`, then kills it and replaces its data directory with the copy.
async fn restore(cluster: &mut Cluster, member: usize) {
    write(cluster, "new").await;
    let (applied, _) = cluster.wait_for_agreement().await;
    let synced = || async {
        let persisted = cluster.raft_field(member, "persisted").await.as_u64();
        persisted.filter(|&index| index >= applied)
    };
    cluster.until("the write is synced", synced).await;
    // The leader has had time to receive the acknowledgement once another write is everywhere.
    write(cluster, "newer").await;
    cluster.wait_for_agreement().await;
    cluster.revert_data(member);
}

async fn assert_warns_and_is_repaired(cluster: &mut Cluster, member: usize) {
    for other in 0..3 {
        assert!(!cluster.log(other).contains(WARNING), "a false alarm");
    }
    cluster.run_until_logged(member, WARNING).await;
    cluster.wait_for_log(member, "the log is repaired").await;
    wait_for_value(cluster, member, "newer").await;
}

#[tokio::test]
async fn a_follower_warns_and_is_repaired() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let member = (cluster.leader().await + 1) % 3;
    copy(&mut cluster, member).await;
    restore(&mut cluster, member).await;
    assert_warns_and_is_repaired(&mut cluster, member).await;
}

#[tokio::test]
async fn a_former_leader_warns_and_is_repaired() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    copy(&mut cluster, 0).await;
    while cluster.leader().await != 0 {
        let other = cluster.leader().await;
        cluster.stop(other).await;
        cluster.run(other);
    }
    restore(&mut cluster, 0).await;
    cluster.leader().await;
    assert_warns_and_is_repaired(&mut cluster, 0).await;
}

#[tokio::test]
async fn the_member_does_not_vote_until_it_is_repaired() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let member = (cluster.leader().await + 1) % 3;
    copy(&mut cluster, member).await;
    restore(&mut cluster, member).await;
    for other in 0..3 {
        assert!(!cluster.log(other).contains(WARNING), "a false alarm");
    }
    let survivor = cluster.leader().await;
    // The members are numbered 0, 1 and 2, which add up to 3.
    let third = 3 - member - survivor;
    cluster.kill(third);
    let readiness = async || cluster.get(survivor, "/readyz").await.body;
    let deposed = async || readiness().await.contains("[-]leader");
    cluster.eventually("the leader steps down", deposed).await;

    cluster.run_until_logged(member, WARNING).await;
    // This takes several election timeouts, in which the two would otherwise elect a leader.
    let write = cluster.put(survivor, "/v2/keys/other", "value=x").await;
    assert_eq!(write.status, 500, "{write:?}");
    let report = cluster.get(member, "/readyz").await.body;
    assert!(report.contains("[-]log failed"), "{report}");

    cluster.run(third);
    cluster.wait_for_log(member, "the log is repaired").await;
    wait_for_value(&cluster, member, "newer").await;
}

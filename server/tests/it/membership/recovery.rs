//! Tests of recovery from a lost disk and from a lost majority.

use crate::support::cluster::Cluster;
use crate::support::workload::Workload;

#[tokio::test]
async fn a_wiped_member_is_replaced_under_its_old_name_and_url() {
    let mut cluster = Cluster::start(3, &[]).await;
    let load = Workload::with_retries(&cluster.addresses()[..2]);
    let old_id = cluster.member_id(0, 2).await;
    cluster.wipe(2);
    // The old ID cannot be claimed a second time.
    cluster.set_joining(2);
    cluster.run(2);
    cluster.expect_exit(2, 1).await;

    cluster.remove(0, 2).await;
    cluster.add_and_start(1, 2, false).await;
    cluster.wait_for_voter(1, 2).await;
    assert_ne!(cluster.member_id(1, 2).await, old_id);
    cluster.kill(0);
    load.verify(&cluster, &[1, 2]).await;
}

#[tokio::test]
async fn force_new_cluster_keeps_the_data_and_excludes_the_old_members() {
    let mut cluster = Cluster::start(3, &[]).await;
    let load = Workload::with_retries(&cluster.addresses()[..1]);
    load.wait_for_progress(&cluster).await;
    cluster.create(0, "/v2/keys/a", "value=1").await;
    cluster.kill(1);
    cluster.kill(2);
    // A member may acknowledge a write that so far only the other two have on disk.
    let synced = || async {
        let persisted = cluster.raft_field(0, "persisted").await.as_u64()?;
        (persisted >= cluster.raft_field(0, "last").await.as_u64()?).then_some(())
    };
    cluster.until("the survivor syncs its log", synced).await;
    cluster.kill(0);
    cluster.run_with(0, &["--force-new-cluster"]);
    load.wait_for_progress(&cluster).await;
    assert_eq!(cluster.member_list(0).await.len(), 1);
    cluster.kill(0);
    cluster.run_with(0, &[]);
    let joined = cluster.grow(0).await;

    // The old majority returns, and stops when it reaches the survivor.
    cluster.run(1);
    cluster.run(2);
    cluster.expect_exit(1, 1).await;
    cluster.expect_exit(2, 1).await;
    load.verify(&cluster, &[0, joined]).await;
    assert_eq!(cluster.get(joined, "/v2/keys/a").await.status, 200);
    assert_eq!(cluster.member_list(0).await.len(), 2);
}

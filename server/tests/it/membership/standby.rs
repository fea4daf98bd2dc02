//! Tests of demotions, switchovers, and the notice that stops a replaced cluster.

use std::fs;

use crate::support::cluster::Cluster;
use crate::support::ctl::with_cluster;
use crate::support::workload::Workload;

#[tokio::test]
async fn a_switchover_replaces_a_dead_voter_and_asks_before_it_lowers_their_number() {
    let (mut cluster, ctl) = with_cluster(4, &[]).await;
    let load = Workload::with_retries(&cluster.addresses()[..2]);
    ctl.ok("member demote m3").await;
    ctl.ok("member demote m3").await;
    cluster.shut_down(2).await;
    ctl.ok("member switchover m0 m1 m3").await;
    assert_eq!(cluster.member_entry(0, 2).await["isLearner"], true);

    ctl.rejects("member switchover m0 m1 m9", "no member has the name")
        .await;
    ctl.rejects("member switchover m0", "nothing was changed")
        .await;
    ctl.ok("member switchover m0 --yes").await;
    ctl.rejects("member demote m0", "the only voting member")
        .await;
    cluster.kill(3);
    load.verify(&cluster, &[0, 1]).await;
}

#[tokio::test]
async fn a_running_majority_stops_only_for_its_own_id_and_then_for_good() {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.create(0, "/v2/keys/a", "value=1").await;
    let response = cluster.get(0, "/v2/members").await;
    let id = response.header("x-etcd-cluster-id").expect("the header");
    cluster.shut_down(0).await;
    cluster.run_with(0, &["--force-new-cluster", "--replaces-cluster=1"]);
    cluster.expect_exit(0, 1).await;
    cluster
        .wait_for_log(0, &format!("it belongs to cluster {id}"))
        .await;

    cluster.run_with(0, &["--force-new-cluster"]);
    cluster.expect_exit(0, 1).await;
    cluster.wait_for_health(1).await;
    cluster.create(1, "/v2/keys/late", "value=1").await;

    let named = format!("--replaces-cluster={id}");
    cluster.run_with(0, &["--force-new-cluster", &named]);
    cluster.expect_exit(1, 1).await;
    cluster.expect_exit(2, 1).await;
    cluster.wait_for_health(0).await;
    let response = cluster.get(0, "/v2/members").await;
    let id = response.header("x-etcd-cluster-id").expect("the header");
    cluster.kill(0);
    fs::remove_file(cluster.data_dir(1).join("replaced")).expect("the file exists");
    for flags in [&[][..], &["--force-new-cluster"]] {
        cluster.run_with(1, flags);
        cluster.expect_exit(1, 1).await;
    }
    let named = format!("--replaces-cluster={id}");
    cluster.run_with(1, &["--force-new-cluster", &named]);
    cluster.wait_for_health(1).await;
    assert_eq!(cluster.get(1, "/v2/keys/late").await.status, 200);
}

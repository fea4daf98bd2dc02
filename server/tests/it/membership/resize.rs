//! Tests of growing and shrinking a cluster under load.

use quorate_core::membership::ClusterFormat;
use serde_json::Value;

use super::SHORT_LOG;
use crate::gateway;
use crate::support::checker::Node;
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::process::Process;
use crate::support::workload::{DIRECTORY, Kind, PAUSE, Workload};

#[tokio::test]
#[ignore = "a soak; the `stress` gate runs it"]
async fn grows_from_one_to_five_and_shrinks_to_three_behind_a_proxy() {
    let mut cluster = Cluster::start(1, SHORT_LOG).await;
    let seed = cluster.initial_cluster_flag();
    let proxy = Process::start(&cluster.path("proxy"), &["--proxy=on", &seed]);
    let gateway = gateway::run(&cluster.addresses(), &["--follow-members"]).await;
    let mut watch = Client::connect(proxy.address).await;
    let target = format!("{DIRECTORY}?wait=true&recursive=true&stream=true");
    assert_eq!(watch.open(&target).await.status, 200);
    // Each write must succeed at the first attempt.
    let load = Workload::start(2 * PAUSE, vec![(Kind::Append, vec![proxy.address]); 2]);

    for via in 0..4 {
        load.wait_for_progress(&cluster).await;
        cluster.grow(via).await;
    }
    assert_eq!(cluster.member_list(4).await.len(), 5);
    let first_id = cluster.member_id(4, 0).await;
    // The first member, normally still the leader, handles its own removal.
    for (via, member) in [(0, 0), (3, 1)] {
        load.wait_for_progress(&cluster).await;
        cluster.remove(via, member).await;
        cluster.expect_exit_after_removal(member).await;
    }

    let writes = load.verify(&cluster, &[2, 3, 4]).await;
    let mut written = Vec::from_iter(writes.iter().filter_map(Node::acknowledged));
    written.sort();
    let mut events = String::new();
    while events.matches('\n').count() < written.len() {
        events += &watch.piece().await.expect("the watch stays open");
    }
    let node = |line| Node::parse(&serde_json::from_str::<Value>(line).unwrap()["node"]);
    assert_eq!(Vec::from_iter(events.lines().map(node)), written);

    let mut client = Client::connect(gateway.address).await;
    let machines = client.get("/v2/machines").await.body;
    assert_eq!(machines.split(", ").count(), 3, "{machines}");
    let followers = || async {
        let stats = cluster
            .get(cluster.leader().await, "/v2/stats/leader")
            .await
            .document();
        (stats["followers"].as_object()?.len() == 2).then_some(())
    };
    cluster
        .until("statistics for two followers", followers)
        .await;
    let metrics = cluster.get(2, "/metrics").await.body;
    assert!(metrics.contains(&cluster.member_id(2, 4).await));
    assert!(!metrics.contains(&first_id), "{metrics}");
}

#[tokio::test]
async fn a_member_rejoins_after_all_its_peers_were_replaced() {
    let mut cluster = Cluster::start(3, SHORT_LOG).await;
    cluster.wait_for_format(2, ClusterFormat::MAX.0).await;
    cluster.kill(2);
    let new = [cluster.allocate(), cluster.allocate()];
    let load = Workload::with_retries(&cluster.addresses());
    for (old, new) in new.into_iter().enumerate() {
        cluster.add_and_start(old, new, false).await;
        cluster.wait_for_voter(old, new).await;
        cluster.remove(new, old).await;
        cluster.expect_exit_after_removal(old).await;
        load.wait_for_progress(&cluster).await;
    }
    cluster.run(2);
    cluster.wait_for_health(2).await;
    // From here on, the quorum needs the member that rejoined.
    cluster.kill(new[0]);
    load.verify(&cluster, &[2, new[1]]).await;
}

#[tokio::test]
async fn shrinks_to_a_single_member_that_restarts_alone() {
    let mut cluster = Cluster::start(1, &[]).await;
    let second = cluster.grow(0).await;
    let load = Workload::with_retries(&cluster.addresses());
    load.wait_for_progress(&cluster).await;
    cluster.remove(second, 0).await;
    cluster.expect_exit_after_removal(0).await;
    cluster.kill_and_run(second);
    load.verify(&cluster, &[second]).await;
}

//! Tests of forming a cluster of real processes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, TIMEOUT, wait_for_value, write};

#[tokio::test]
async fn three_processes_are_one_cluster() {
    let mut cluster = Cluster::start(3, &[]).await;
    write(&cluster, "one").await;
    for member in 0..3 {
        let age = wait_for_value(&cluster, member, "one").await;
        assert!(u128::from(age) < TIMEOUT.as_millis());
        let found = cluster
            .ask(member, "GET", "/v2/members", "")
            .await
            .document();
        let found = found["members"].as_array().expect("members");
        let urls: BTreeSet<_> = found.iter().map(|m| m["peerURLs"][0].as_str()).collect();
        let peers = (0..3).map(|member| format!("http://{}", cluster.peer_address(member)));
        let peers: Vec<_> = peers.collect();
        assert_eq!(urls, peers.iter().map(|url| Some(url.as_str())).collect());
    }
    let leader = cluster.leader().await;
    let stats = cluster
        .ask(leader, "GET", "/v2/stats/leader", "")
        .await
        .document();
    assert_eq!(stats["followers"].as_object().expect("followers").len(), 2);
    for (member, rate) in [(leader, "sendPkgRate"), ((leader + 1) % 3, "recvPkgRate")] {
        let probe = async || {
            let response = cluster.ask(member, "GET", "/v2/stats/self", "").await;
            response.body.contains(rate)
        };
        cluster.eventually(rate, probe).await;
    }

    // Kill and restart a follower, then the leader.
    let follower = (leader + 1) % 3;
    cluster.kill(follower);
    write(&cluster, "two").await;
    cluster.run(follower);
    wait_for_value(&cluster, follower, "two").await;
    let leader = cluster.leader().await;
    cluster.kill(leader);
    write(&cluster, "three").await;
    cluster.run(leader);
    wait_for_value(&cluster, leader, "three").await;
    for member in 0..3 {
        cluster.shut_down(member).await;
    }
}

#[tokio::test]
async fn a_bootstrapping_member_names_missing_peers_and_can_be_stopped() {
    let mut cluster = Cluster::new(3, &["--log-format=json"]);
    cluster.run(1);
    cluster.wait_for_log(1, "waiting for m0, m2").await;
    let sent_at = Instant::now();
    cluster.shut_down(1).await;
    assert!(
        sent_at.elapsed() < Duration::from_secs(2),
        "the member stops promptly"
    );
}

#[tokio::test]
async fn leadership_moves_to_the_member_with_the_highest_priority() {
    let mut cluster = Cluster::start(3, &[]).await;
    let preferred = (cluster.leader().await + 1) % 3;
    cluster.shut_down(preferred).await;
    write(&cluster, "one").await;
    cluster.run_with(preferred, &["--leader-priority=1"]);
    wait_for_value(&cluster, preferred, "one").await;
    let leads = async || cluster.leader().await == preferred;
    cluster.eventually("the transfer", leads).await;
}

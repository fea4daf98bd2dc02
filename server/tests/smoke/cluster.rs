//! Tests of clusters of real processes, and of a proxy.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::assert_contains;
use crate::support::cluster::{Cluster, TIMEOUT, wait_for_value, write};
use crate::support::harness::Scratch;
use crate::support::process::Process;

#[tokio::test]
async fn three_processes_are_one_cluster() {
    let mut cluster = Cluster::start(3, &[]).await;
    write(&cluster, "one").await;
    for member in 0..3 {
        let age = wait_for_value(&cluster, member, "one").await;
        assert!(u128::from(age) < TIMEOUT.as_millis());
        let found = cluster.get(member, "/v2/members").await.document();
        let found = found["members"].as_array().expect("members");
        let urls: BTreeSet<_> = found.iter().map(|m| m["peerURLs"][0].as_str()).collect();
        let peers = [0, 1, 2].map(|member| cluster.peer_url(member));
        assert_eq!(urls, peers.iter().map(|url| Some(url.as_str())).collect());
    }
    let leader = cluster.leader().await;
    let stats = cluster.get(leader, "/v2/stats/leader").await.document();
    assert_eq!(stats["followers"].as_object().expect("followers").len(), 2);
    for (member, rate) in [(leader, "sendPkgRate"), ((leader + 1) % 3, "recvPkgRate")] {
        let probe = async || {
            let response = cluster.get(member, "/v2/stats/self").await;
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

#[tokio::test]
async fn members_generate_certificates_without_peer_verification() {
    let mut cluster = Cluster::new(3, &["--peer-auto-tls"]).with_https_peers();
    cluster.run_all();
    cluster.leader().await;
    write(&cluster, "k").await;
    for member in 0..3 {
        wait_for_value(&cluster, member, "k").await;
        assert_contains(&cluster.log(member), "--peer-auto-tls");
    }
}

#[tokio::test]
async fn a_member_without_peers_is_live_but_not_ready() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.run(0);
    let alone = [("/livez", 200), ("/readyz", 503), ("/health", 503)];
    for (probe, status) in alone {
        assert_eq!(cluster.get(0, probe).await.status, status, "{probe}");
    }
    cluster.run(1);
    cluster.run(2);
    let ready = || async {
        let response = cluster.get(0, "/readyz?verbose").await;
        (response.status == 200).then_some(response.body)
    };
    let all = "[+]member ok\n[+]leader ok\n[+]read ok\n[+]log ok\n[+]state ok\n[+]disk ok\n\
         readyz check passed\n";
    assert_eq!(cluster.until("a member is ready", ready).await, all);

    cluster.kill(1);
    cluster.kill(2);
    let lost = || async {
        let response = cluster.get(0, "/readyz").await;
        let is_lost = response.body.contains("[-]leader failed: no leader\n");
        is_lost.then_some(response.status)
    };
    assert_eq!(
        cluster.until("the member reports no leader", lost).await,
        503
    );
    for (probe, status) in alone {
        assert_eq!(cluster.get(0, probe).await.status, status, "{probe}");
    }
    let disk = cluster.get(0, "/readyz?exclude=leader&exclude=read").await;
    assert_eq!((disk.status, &*disk.body), (200, "ok"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_uses_its_saved_members_when_the_flags_name_none() {
    let cluster = Cluster::start(1, &[]).await;
    write(&cluster, "one").await;
    let scratch = Scratch::new();
    let data = scratch.join("data");
    let first = Process::start(&data, &["--proxy=on", &cluster.initial_cluster_flag()]);
    first.shut_down();
    let saved = std::fs::read_to_string(data.join("proxy/cluster")).expect("the saved member list");
    let peers = format!("{{\"PeerURLs\":[\"http://{}\"]", cluster.peer_address(0));
    assert!(saved.starts_with(&peers), "etcd's form: {saved}");
    let second = Process::start(
        &data,
        &["--proxy=on", "--initial-cluster=a=http://127.0.0.1:1"],
    );
    assert_contains(&second.get("/v2/keys/k").await.body, "\"one\"");
}

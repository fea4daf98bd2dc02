//! Tests of `quoratectl member` and `move-leader`.

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::{Ctl, with_cluster};
use crate::support::assert_contains;
use crate::support::cluster::Cluster;

async fn wait_for_voters(cluster: &Cluster, ctl: &Ctl, count: usize) {
    let all_vote = async || {
        let list = ctl.spawn("--api v2 member list").finish().await.stdout;
        let voters = list
            .lines()
            .filter(|line| line.contains("name=") && !line.contains("isLearner"));
        voters.count() == count
    };
    cluster.eventually("the members vote", all_vote).await;
}

#[tokio::test]
async fn a_wiped_member_is_replaced_and_can_lead() {
    let (mut cluster, ctl) = with_cluster(3, &["--election-timeout=1500"]).await;
    wait_for_voters(&cluster, &ctl, 3).await;
    ctl.set("/key").await;
    ctl.rejects("member replace m2", "is healthy").await;
    cluster.wipe(2);
    ctl.set("/key").await;
    ctl.rejects("member replace m2 no-url", "invalid peer URL")
        .await;
    ctl.rejects("member replace m2 --name m1", "already has")
        .await;

    let added = ctl.json("member replace m2").await;
    let peers = added["initialCluster"].as_str().expect("a list");
    cluster.set_flags(2, vec![format!("--initial-cluster={peers}")]);
    cluster.set_joining(2);
    cluster.run(2);
    wait_for_voters(&cluster, &ctl, 3).await;
    ctl.ok("--api v2 move-leader m2").await;
    assert_eq!(ctl.json("status").await["leader"], added["added"]["id"]);
    assert_eq!(
        Ctl::new(&cluster.addresses()[2..])
            .ok("--api v2 get --local /key")
            .await,
        "value\n"
    );
}

#[tokio::test]
async fn a_learner_is_added_promoted_and_removed() {
    let mut cluster = Cluster::new(2, &["--election-timeout=1500"]);
    let alone = format!("--initial-cluster=m0={}", cluster.peer_url(0));
    cluster.set_joining(1);
    cluster.run_with(0, &[&alone]);
    cluster.wait_until_serving(0).await;
    let ctl = Ctl::new(&cluster.addresses());
    let add = format!("--api v2 member add --learner m1 {}", cluster.peer_url(1));
    let added = ctl.json(&add).await;
    let id = added["added"]["id"].as_str().expect("an ID");
    ctl.rejects(&format!("--api v2 member promote {id}"), "learner")
        .await;
    cluster.run_until_serving(1).await;
    let is_named = async || ctl.ok("--api v2 member list").await.contains("m1");
    cluster.eventually("the learner has a name", is_named).await;
    let promote = async || {
        let finished = ctl.spawn("--api v2 member promote m1").finish().await;
        // The leader refuses until the learner has caught up and responds.
        let is_early = ["caught up", "quorum"].map(|text| finished.stderr.contains(text));
        let is_promoted = finished.code == Some(0);
        assert!(is_promoted || is_early.contains(&true), "{finished:?}");
        is_promoted
    };
    cluster.eventually("the promotion", promote).await;
    wait_for_voters(&cluster, &ctl, 2).await;
    assert_eq!(ctl.json("--api v2 member remove m1").await["removed"], id);
    cluster.expect_exit(1, 0).await;
}

#[tokio::test]
async fn adding_a_name_that_is_in_use_warns() {
    let (mut cluster, ctl) = with_cluster(1, &[]).await;
    let new = cluster.allocate();
    let add = format!("--api v2 member add m0 {}", cluster.peer_url(new));
    ctl.warns(&add, "already has this name").await;
}

#[tokio::test]
async fn operator_commands_work_without_v2() {
    let mut cluster = Cluster::new(1, &["--election-timeout=1500", "--enable-v2=false"]);
    cluster.run_until_serving(0).await;
    assert_eq!(cluster.get(0, "/v2/members").await.status, 404);
    let ctl = Ctl::new(&cluster.addresses());
    let new = cluster.allocate();
    let added = ctl
        .json(&format!("--api v2 member add m1 {}", cluster.peer_url(new)))
        .await;
    let id = added["added"]["id"].as_str().expect("an ID");
    cluster.set_joining(new);
    cluster.run(new);
    wait_for_voters(&cluster, &ctl, 2).await;
    ctl.request_fails("ls /a", "--enable-v2=false").await;
    ctl.ok("--api v2 move-leader m1").await;
    assert_eq!(ctl.json("status").await["leader"], id);
    assert_contains(
        &ctl.ok("doctor --min-free-disk=1").await,
        "authentication is off",
    );
    ctl.ok(&format!(
        "snapshot save {}",
        cluster.path("backup").display()
    ))
    .await;
    ctl.ok(&format!("--api v2 --no-sync member remove {id}"))
        .await;
    cluster.expect_exit(new, 0).await;
}

#[tokio::test]
async fn a_replacement_is_told_its_peer_urls() {
    let (mut cluster, ctl) = with_cluster(1, &[]).await;
    let [old, new] = [cluster.allocate(), cluster.allocate()].map(|it| cluster.peer_url(it));
    let added = ctl
        .json(&format!("--api v2 member add --learner m1 {old}"))
        .await;
    let id = added["added"]["id"].as_str().expect("an ID");
    let settings = ctl
        .ok(&format!("member replace {id} {new} --name m1"))
        .await;
    let expected = format!("\nETCD_INITIAL_ADVERTISE_PEER_URLS=\"{new}\"\n");
    assert!(settings.contains(&expected), "{settings}");
}

#[tokio::test]
async fn an_addition_without_a_response_is_reported_as_a_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let ctl = Ctl::new(&[listener.local_addr().expect("an address")]);
    // Responds to reads, and leaves the addition waiting.
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (reader, mut writer) = stream.into_split();
                let (mut lines, mut is_read) = (BufReader::new(reader).lines(), false);
                while let Ok(Some(line)) = lines.next_line().await {
                    is_read |= line.starts_with("GET ");
                    if line.is_empty() && std::mem::take(&mut is_read) {
                        let list = b"HTTP/1.1 200 OK\r\nContent-Length: 14\r\n\r\n{\"members\":[]}";
                        let _ = writer.write_all(list).await;
                    }
                }
            });
        }
    });
    let add = "--api v2 --total-timeout=2s member add m1 http://127.0.0.1:1";
    let message = "no response within --total-timeout); the request may have been applied";
    ctl.rejects(add, message).await;
}

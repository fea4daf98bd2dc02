//! Tests of quoratectl's v3 commands while members fail and tokens expire, and of its v3 locks.

use rustix::process::Signal;

use super::{Ctl, with_cluster, with_server};
use crate::support::cluster::Cluster;
use crate::support::wait::eventually;
use crate::support::{assert_contains, exit};

#[tokio::test]
async fn a_write_gets_past_a_dead_or_frozen_first_endpoint() {
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.leader().await;
    let (victim, mut addresses) = ((leader + 1) % 3, cluster.addresses());
    addresses.swap(0, victim);
    let ctl = Ctl::new(&addresses);
    cluster.pause(victim).await;
    ctl.ok("put a 1").await;
    cluster.kill(victim);
    ctl.ok("put a 2").await;
    assert_eq!(ctl.json("--api v3 get a").await["kvs"][0]["version"], 2);
    let health = ctl
        .exits("endpoint health --command-timeout 3s", exit::FAILURE)
        .await;
    assert_contains(&health.stderr, &format!("{} is unhealthy", addresses[0]));

    cluster.kill(leader);
    let stale = ctl.ok("get a --consistency s").await;
    assert!(stale.is_empty() || stale.starts_with("a\n"), "{stale}");
    let members = ctl
        .exits("--api v3 member list --command-timeout 3s", exit::FAILURE)
        .await;
    assert_eq!(members.stdout.lines().count(), 3, "{members:?}");
}

#[tokio::test]
async fn streams_continue_while_members_are_killed_in_turn() {
    let (mut cluster, ctl) = with_cluster(3, &[]).await;
    let lease = ctl.json("lease grant 9").await["ID"]
        .as_i64()
        .expect("an ID");
    let mut renewals = ctl.spawn(&format!("lease keep-alive {lease:x}"));
    let mut holder = ctl.spawn("--api v3 lock --ttl 20 job");
    let mut watch = ctl.spawn("watch key --rev 1");
    holder.line().await;
    for victim in 0..3 {
        cluster.kill(victim);
        cluster.leader().await;
        ctl.ok(&format!("put key {victim}")).await;
        for expected in ["PUT", "key", &victim.to_string()] {
            assert_eq!(watch.line().await, expected);
        }
        assert!(renewals.line().await.contains("keepalived"));
        cluster.run_until_serving(victim).await;
    }
    ctl.ok(&format!("lease revoke {lease:x}")).await;
    assert!(
        renewals
            .exits(0)
            .await
            .stdout
            .ends_with("expired or revoked.\n")
    );
    ctl.fails(
        "--api v3 lock --wait 0 job true",
        exit::LOCK_BUSY,
        "timed out",
    )
    .await;
    holder.signal(Signal::INT);
    holder.exits(0).await;
    ctl.ok("--api v3 lock --wait 0 job true").await;
}

#[tokio::test]
async fn an_expired_token_is_renewed() {
    let (_server, ctl) = with_server(&["--enable-v2=false", "--auth-token-ttl=1"]).await;
    ctl.ok("user add root:secret").await;
    ctl.ok("auth enable").await;
    // The release comes long after the login, and nothing in between uses the token.
    let finished = ctl
        .exits("-u root:secret lock --ttl 600 job sleep 3", 0)
        .await;
    assert_eq!(finished.stderr, "");
    assert_eq!(ctl.ok("-u root:secret get --prefix job/").await, "");
}

#[tokio::test]
async fn v3_holders_take_turns_and_stop_when_their_key_is_deleted() {
    let (_server, ctl) = with_server(&["--enable-v2=false"]).await;
    let script = "sleep 100 & echo $QUORATE_FENCING_TOKEN $ETCD_LOCK_KEY; wait";
    let mut first = ctl.spawn_script("lock --ttl 600 job", script);
    let line = first.line().await;
    let (token, key) = line.split_once(' ').expect("two words");
    let mut second = ctl.spawn_script("lock job", "echo $QUORATE_FENCING_TOKEN");
    let is_queued = async || ctl.json("get --prefix job/").await["count"] == 2;
    eventually("the second holder waits", is_queued).await;
    assert!(second.child.try_wait().expect("a child").is_none());
    ctl.ok(&format!("del {key}")).await;
    first.fails(exit::LOCK_LOST, "lost the lock").await;
    let number = |text: &str| text.parse::<u64>().expect("a token");
    assert!(number(&second.line().await) > number(token));
}

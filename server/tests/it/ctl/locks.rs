//! Tests of `lock` and `elect`. A `sleep` in each script outlasts the test's timeout and holds the
//! output pipe, so a test finishes only if the command's descendants were stopped too.

use rustix::process::Signal;

use super::{Ctl, Running, with_cluster};
use crate::support::cluster::Cluster;
use crate::support::exit;

/// A script that prints its lock key, and then runs until it is stopped.
const HOLD: &str = "sleep 100 & echo $QUORATE_LOCK_KEY; wait";

async fn next_renewal(cluster: &Cluster, ctl: &Ctl, key: &str) {
    let get = format!("--api v2 get {key}");
    let index = || async { ctl.json(&get).await["node"]["modifiedIndex"].clone() };
    let before = index().await;
    let renewed = async || index().await != before;
    cluster.eventually("a renewal", renewed).await;
}

#[tokio::test]
async fn holders_take_turns_with_rising_tokens() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    let log = cluster.path("tokens");
    let record = format!("echo $QUORATE_FENCING_TOKEN >>'{}'", log.display());
    let script = format!("{record}; sleep 0.1; {record}; exit 42");
    for mut holder in [(); 4].map(|()| ctl.spawn_script("--api v2 lock job", &script)) {
        holder.exits(42).await;
    }
    let log = std::fs::read_to_string(log).expect("the log");
    let mut tokens: Vec<u64> = log
        .lines()
        .map(|line| line.parse().expect("a token"))
        .collect();
    tokens.dedup();
    assert!(tokens.is_sorted() && tokens.len() == 4, "{log}");
    ctl.rejects("--api v2 lock job -- /no/such/program", "cannot run")
        .await;
    assert_eq!(ctl.ok("ls /_locks/job").await, "");
}

#[tokio::test]
async fn a_lock_survives_members_killed_in_turn_but_not_a_lost_quorum() {
    let (mut cluster, ctl) = with_cluster(3, &[]).await;
    let mut holder = ctl.spawn_script("--api v2 lock job", &format!("trap '' TERM; {HOLD}"));
    let key = holder.line().await;
    for victim in 0..3 {
        cluster.kill(victim);
        next_renewal(&cluster, &ctl, &key).await;
        cluster.run_until_serving(victim).await;
    }
    assert!(holder.child.try_wait().expect("a child").is_none());
    cluster.kill(0);
    cluster.kill(1);
    holder
        .fails(exit::LOCK_LOST, "did not confirm a renewal")
        .await;
}

#[tokio::test]
async fn deleting_the_key_stops_the_command() {
    let (_cluster, ctl) = with_cluster(1, &[]).await;
    let script = format!("trap 'echo stopping; exit' TERM; {HOLD}");
    let mut holder = ctl.spawn_script("--api v2 lock --ttl 600 job", &script);
    let key = holder.line().await;
    ctl.fails(
        "--api v2 lock --wait 100ms job -- true",
        exit::LOCK_BUSY,
        "timed out",
    )
    .await;
    ctl.fails(
        "--api v2 lock --wait 0 job -- true",
        exit::LOCK_BUSY,
        "timed out",
    )
    .await;
    ctl.ok("--api v2 lock --wait 0 free -- true").await;
    ctl.ok(&format!("rm {key}")).await;
    assert_eq!(holder.exits(exit::LOCK_LOST).await.stdout, "stopping\n");
}

#[tokio::test]
async fn the_command_does_not_outlive_quoratectl() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    // timeout(1) starts a process group of its own.
    for (name, script) in [
        ("plain", HOLD),
        ("own-group", &format!("exec timeout 100 sh -c '{HOLD}'")),
    ] {
        for (signal, code) in [(Signal::TERM, Some(exit::TERMINATED)), (Signal::KILL, None)] {
            let mut holder = ctl.spawn_script(&format!("--api v2 lock --ttl 6 {name}"), script);
            // A renewal shows that quoratectl has finished starting the command.
            next_renewal(&cluster, &ctl, &holder.line().await).await;
            holder.signal(signal);
            assert_eq!(holder.finish().await.code, code);
        }
    }
}

#[tokio::test]
async fn an_observer_sees_each_elected_leader() {
    let (_cluster, ctl) = with_cluster(1, &[]).await;
    let mut observer = ctl.spawn("--api v2 elect --listen primary");
    let mut first = ctl.spawn("--api v2 elect primary a");
    assert_eq!(observer.line().await, first.line().await);
    let mut second = ctl.spawn("--api v2 elect primary b");
    first.signal(Signal::INT);
    first.exits(0).await;
    let announced = second.line().await;
    assert!(announced.ends_with(" b"), "{announced}");
    assert_eq!(observer.line().await, announced);
}

#[tokio::test]
async fn a_contender_takes_the_lock_of_the_selected_api_and_no_other() {
    let (_cluster, ctl) = with_cluster(1, &[]).await;
    let mut v2_holder = ctl.spawn("--api v2 lock job");
    v2_holder.line().await;
    for program in ["quoratectl", "etcdctl"] {
        for line in ["lock job", "elect job me", "lock job --json"] {
            let mut holder = Running::start(ctl.command(line).arg0(program));
            holder.line().await;
            let contender = "--api v3 lock --wait 0 job true";
            ctl.fails(contender, exit::LOCK_BUSY, "job/").await;
            assert_eq!(ctl.ok("ls /_locks/job").await.lines().count(), 1);
            holder.signal(Signal::INT);
            holder.exits(0).await;
        }
    }
}

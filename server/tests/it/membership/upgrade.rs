//! Tests of rolling upgrades from, and rollbacks to, the last release.
//!
//! ```sh
//! QUORATE_OLD_BINARY=/path/to/quorate cargo test --workspace --test it -- --ignored upgrade::
//! ```

use std::path::PathBuf;
use std::{env, fs};

use quorate_core::membership::{ClusterFormat, UPGRADE_ADVICE};

use super::SHORT_LOG;
use crate::support::cluster::Cluster;
use crate::support::ctl::Ctl;
use crate::support::v3;
use crate::support::workload::Workload;

/// The cluster format that the old binary activates by itself.
const OLD_FORMAT: u8 = 5;

#[derive(Clone, Copy, PartialEq)]
enum Version {
    Old,
    /// The current binary with `--cluster-format` set to the format of the old one.
    Pinned,
    New,
}

fn old_binary() -> PathBuf {
    let path = env::var_os("QUORATE_OLD_BINARY");
    path.expect("QUORATE_OLD_BINARY is set").into()
}

fn start(cluster: &mut Cluster, member: usize, version: Version) {
    cluster.set_program(member, (version == Version::Old).then(old_binary));
    let pin = (version == Version::Pinned).then(|| format!("--cluster-format={OLD_FORMAT}"));
    cluster.set_flags(member, Vec::from_iter(pin));
    cluster.run(member);
}

async fn restart(cluster: &mut Cluster, load: &Workload, member: usize, version: Version) {
    cluster.shut_down(member).await;
    start(cluster, member, version);
    cluster.wait_for_health(member).await;
    load.wait_for_progress(cluster).await;
}

async fn old_cluster_under_load() -> (Cluster, Workload) {
    let mut cluster = Cluster::new(3, SHORT_LOG);
    for member in 0..3 {
        start(&mut cluster, member, Version::Old);
    }
    let leader = cluster.leader().await;
    cluster.wait_for_format(leader, OLD_FORMAT).await;
    let load = Workload::with_retries(&cluster.addresses());
    load.wait_for_progress(&cluster).await;
    (cluster, load)
}

/// Kills `member`, and restarts it once it can only catch up by snapshot.
async fn catch_up_by_snapshot(cluster: &mut Cluster, member: usize, version: Version) {
    cluster.kill(member);
    let reached = cluster
        .raft_field(cluster.leader().await, "last")
        .await
        .as_u64();
    let form = format!("value={}", "x".repeat(16 << 10));
    let trim = || async {
        let leader = cluster.leader().await;
        cluster.put(leader, "/v2/keys/filler", &form).await;
        (cluster.raft_field(leader, "first").await.as_u64()? > reached? + 1).then_some(())
    };
    cluster.until("the leader trims its log", trim).await;
    let since = cluster.log(member).len();
    start(cluster, member, version);
    cluster.wait_for_log_since(member, since, "snapshot").await;
    cluster.wait_for_health(member).await;
}

async fn replace_wiped(cluster: &mut Cluster, member: usize) {
    fs::remove_dir_all(cluster.data_dir(member)).expect("a data directory");
    cluster.remove(0, member).await;
    cluster.set_program(member, None);
    cluster.add_and_start(0, member, false).await;
    cluster.wait_for_voter(0, member).await;
}

#[tokio::test]
#[ignore = "needs QUORATE_OLD_BINARY"]
async fn upgrades_one_member_at_a_time_then_replaces_a_wiped_one() {
    let (mut cluster, load) = old_cluster_under_load().await;
    for member in 0..2 {
        restart(&mut cluster, &load, member, Version::New).await;
        assert_eq!(cluster.active_format(member).await, OLD_FORMAT);
    }
    restart(&mut cluster, &load, 2, Version::New).await;
    cluster.wait_for_format(1, ClusterFormat::MAX.0).await;

    cluster.kill(1);
    start(&mut cluster, 1, Version::Old);
    // After activation, the old binary refuses the directory and leaves it usable.
    cluster.expect_exit(1, 1).await;
    assert!(cluster.log(1).lines().last().unwrap().contains("format"));
    start(&mut cluster, 1, Version::New);
    cluster.wait_for_health(1).await;

    cluster.kill(2);
    replace_wiped(&mut cluster, 2).await;
    load.verify(&cluster, &[0, 1, 2]).await;
}

#[tokio::test]
#[ignore = "needs QUORATE_OLD_BINARY"]
async fn rolls_back_before_activation() {
    let (mut cluster, load) = old_cluster_under_load().await;
    // One pinned member is enough to postpone activation.
    for (member, version) in [(0, Version::Pinned), (1, Version::New), (2, Version::New)] {
        restart(&mut cluster, &load, member, version).await;
    }
    assert_eq!(cluster.active_format(2).await, OLD_FORMAT);
    cluster.kill(2);
    start(&mut cluster, 2, Version::Old);
    cluster.wait_for_health(2).await;
    for member in [1, 0] {
        restart(&mut cluster, &load, member, Version::Old).await;
    }
    load.verify(&cluster, &[0, 1, 2]).await;
}

#[tokio::test]
#[ignore = "needs QUORATE_OLD_BINARY"]
async fn snapshots_pass_between_old_and_new_members() {
    let (mut cluster, load) = old_cluster_under_load().await;
    catch_up_by_snapshot(&mut cluster, 0, Version::New).await;
    restart(&mut cluster, &load, 1, Version::New).await;
    catch_up_by_snapshot(&mut cluster, 2, Version::Old).await;
    // The old binary also reads the snapshot that the new one installed.
    restart(&mut cluster, &load, 0, Version::Old).await;
    load.verify(&cluster, &[0, 1, 2]).await;
}

#[tokio::test]
#[ignore = "needs QUORATE_OLD_BINARY"]
async fn repairs_an_old_cluster_that_has_lost_a_member() {
    let (mut cluster, load) = old_cluster_under_load().await;
    cluster.kill(2);
    for member in 0..2 {
        restart(&mut cluster, &load, member, Version::New).await;
    }
    assert_eq!(cluster.active_format(0).await, OLD_FORMAT);
    replace_wiped(&mut cluster, 2).await;
    load.verify(&cluster, &[0, 1, 2]).await;
}

#[tokio::test]
#[ignore = "needs QUORATE_OLD_BINARY"]
async fn old_and_new_members_compare_hashes() {
    let (mut cluster, load) = old_cluster_under_load().await;
    for member in 0..2 {
        restart(&mut cluster, &load, member, Version::New).await;
    }
    cluster.expect_equal_hashes(&[0, 1, 2]).await;
    load.verify(&cluster, &[0, 1, 2]).await;
}

#[tokio::test]
#[ignore = "needs QUORATE_OLD_BINARY"]
async fn old_and_new_members_bootstrap_together() {
    for old_members in [1, 2] {
        let mut cluster = Cluster::new(3, &[]);
        for member in 0..3 {
            let is_old = member < old_members;
            let version = if is_old { Version::Old } else { Version::New };
            start(&mut cluster, member, version);
        }
        for member in 0..3 {
            cluster.wait_for_health(member).await;
            cluster.wait_for_format(member, OLD_FORMAT).await;
            v3::put(&v3::connect(cluster.addresses()[member]), "key", "1").await;
        }
        cluster.wait_for_equal_state(&[0, 1, 2]).await;
    }
}

/// Two members of 0.6.0 with `--cluster-format` keep serving without the upgraded one. Once the
/// flag is removed from one of them, that one and the upgraded member form the majority.
#[tokio::test]
#[ignore = "needs QUORATE_OLD_BINARY"]
async fn a_member_that_is_pinned_below_format_5_is_refused_with_advice() {
    let mut cluster = Cluster::new(3, &[]);
    for member in 0..3 {
        cluster.set_program(member, Some(old_binary()));
        cluster.run_with(member, &["--cluster-format=3"]);
    }
    let leader = cluster.leader().await;
    cluster.wait_for_format(leader, 3).await;
    // Each of the other two is cut off for a while, and holds a write until its timeout.
    let load = Workload::with_retries(&[cluster.addresses()[1]]);
    load.wait_for_progress(&cluster).await;

    cluster.shut_down(0).await;
    start(&mut cluster, 0, Version::New);
    for member in 0..3 {
        cluster.wait_for_log(member, UPGRADE_ADVICE).await;
    }
    load.wait_for_progress(&cluster).await;

    // The upgraded member must not take the peers that it refuses for lost ones.
    cluster.kill(0);
    cluster.run_with(0, &["--force-new-cluster"]);
    cluster.expect_exit(0, 1).await;
    start(&mut cluster, 0, Version::New);

    for member in [1, 2] {
        restart(&mut cluster, &load, member, Version::Old).await;
    }
    for member in 0..3 {
        cluster.wait_for_format(member, OLD_FORMAT).await;
    }
    load.verify(&cluster, &[0, 1, 2]).await;
}

#[tokio::test]
#[ignore = "needs QUORATE_OLD_BINARY"]
async fn no_cluster_is_forced_beside_an_old_member_that_may_have_further_writes() {
    let mut cluster = Cluster::new(3, &[]);
    for member in 0..3 {
        start(&mut cluster, member, Version::Old);
    }
    for member in 0..3 {
        cluster.wait_for_health(member).await;
    }
    cluster.kill(0);
    cluster.kill(2);
    cluster.set_program(0, None);
    cluster.run_with(0, &["--force-new-cluster"]);
    cluster.expect_exit(0, 1).await;
    assert!(cluster.log(0).contains("may have acknowledged writes"));
}

#[tokio::test]
#[ignore = "needs QUORATE_OLD_BINARY"]
async fn a_demotion_leaves_a_rollback_possible() {
    let mut cluster = Cluster::new(4, &[]);
    for member in 0..3 {
        start(&mut cluster, member, Version::Pinned);
    }
    start(&mut cluster, 3, Version::Old);
    for member in 0..4 {
        cluster.wait_for_health(member).await;
    }
    let load = Workload::with_retries(&cluster.addresses());
    let ctl = Ctl::new(&cluster.addresses()[..1]);
    cluster.shut_down(3).await;
    load.wait_for_progress(&cluster).await;
    ctl.ok("--no-sync member demote m2").await;

    // One old member gets the joint entry from its leader, and the others find it in their logs.
    for member in 0..3 {
        cluster.kill(member);
    }
    for member in 0..4 {
        start(&mut cluster, member, Version::Old);
    }
    for member in 0..4 {
        cluster.wait_for_health(member).await;
        assert_eq!(cluster.member_entry(member, 2).await["isLearner"], true);
    }
    load.verify(&cluster, &[0, 1, 2, 3]).await;
}

//! A cluster that a released version has left behind must resume with every acknowledged write.
//!
//! `testdata/data-dirs/generate_cluster.py` creates the archives, and describes their three logs.
//! Each archive fixes its peer addresses, so only one test may use it.

use std::fs;

use quorate_core::membership::ClusterFormat;
use serde_json::Value;

use crate::support::cluster::{Cluster, write_via_member};
use crate::support::files::unpack;
use crate::support::v3;
use crate::support::wait::unless_unavailable;

const ROLES: [&str; 3] = ["leader", "follower", "lagging"];
const LEADER: usize = 0;
const FOLLOWER: usize = 1;
const LAGGING: usize = 2;

#[tokio::test]
async fn resumes_in_format_1() {
    check_every_majority("db3e498-cluster-1").await;
    check_forced_start("db3e498-cluster-1").await;
}

#[tokio::test]
async fn resumes_in_format_2() {
    check_every_majority("0c427947-cluster-2").await;
}

#[tokio::test]
async fn resumes_in_format_3() {
    check_every_majority("0c427947-cluster-3").await;
    check_forced_start("0c427947-cluster-3").await;
}

#[tokio::test]
async fn resumes_in_format_4() {
    check_every_majority("b0e18c17-cluster-4").await;
}

/// The leader alone has the entry that begins the removal of the lagging member. It needs the
/// follower to win an election, so those two are the only pair that can resume.
#[tokio::test]
async fn resumes_with_a_pending_removal() {
    for started in [&[LEADER, FOLLOWER][..], &[LEADER, FOLLOWER, LAGGING]] {
        let mut cluster = unpack_cluster("0c427947-cluster-3-removal");
        started.iter().for_each(|&member| cluster.run(member));
        check_keys(&cluster, &[LEADER, FOLLOWER]).await;
        cluster.wait_for_equal_state(&[LEADER, FOLLOWER]).await;
    }
}

async fn check_forced_start(archive: &str) {
    let mut cluster = unpack_cluster(archive);
    cluster.run_with(FOLLOWER, &["--force-new-cluster"]);
    check_keys(&cluster, &[FOLLOWER]).await;
    let index = cluster.get(FOLLOWER, "/v2/keys/shared").await.index();
    assert!(index > 1_000_000_000, "{archive}: {index}");
}

async fn check_every_majority(archive: &str) {
    const ALL: [usize; 3] = [LEADER, FOLLOWER, LAGGING];
    for late in [None, Some(LEADER), Some(FOLLOWER), Some(LAGGING)] {
        let mut cluster = unpack_cluster(archive);
        let started = Vec::from_iter(ALL.into_iter().filter(|&it| Some(it) != late));
        started.iter().for_each(|&member| cluster.run(member));
        check_keys(&cluster, &started).await;

        late.into_iter().for_each(|member| cluster.run(member));
        check_keys(&cluster, &ALL).await;
        for member in ALL {
            cluster.wait_for_format(member, ClusterFormat::MAX.0).await;
        }
        cluster.wait_for_equal_state(&ALL).await;
    }
}

/// Prepares the members in the order of [`ROLES`], with their recorded names and peer addresses.
fn unpack_cluster(archive: &str) -> Cluster {
    let mut cluster = Cluster::new(ROLES.len(), &[]);
    unpack(&format!("{archive}.tar.gz"), &cluster.path(""));
    let members = fs::read(cluster.path("members.json")).expect("a list of members");
    let members: Value = serde_json::from_slice(&members).expect("JSON");
    for (index, role) in ROLES.into_iter().enumerate() {
        let field = |name| members[role][name].as_str().expect("a string");
        let peers = field("peer").trim_start_matches("http://").parse();
        cluster.set_identity(index, field("name"), peers.expect("an address"));
        fs::rename(cluster.path(role), cluster.data_dir(index)).expect("a data directory");
    }
    cluster
}

/// Each of `members` serves the acknowledged keys, has left the old format, and takes writes.
async fn check_keys(cluster: &Cluster, members: &[usize]) {
    for &member in members {
        cluster.wait_for_health(member).await;
        for key in ["shared", "majority"] {
            let target = format!("/v2/keys/{key}?quorum=true");
            let read = || async { unless_unavailable(cluster.get(member, &target).await) };
            assert_eq!(cluster.until("a read", read).await.field("value"), key);
        }
        write_via_member(cluster, member, "new").await;
        // The activation precedes every write, even if a member is missing.
        assert!(cluster.active_format(member).await >= ClusterFormat::MIN.0);
        let client = v3::connect(cluster.addresses()[member]);
        let put = || async { client.put(v3::put_request("v3", "new")).await.ok() };
        cluster.until("a v3 write", put).await;
        let majority = v3::get(&client, "/majority").await.expect("the key exists");
        assert_eq!(majority.value, "majority");
    }
}

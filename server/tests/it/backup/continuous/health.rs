//! Tests that the latest state can be restored whenever a continuous backup reports health or
//! success.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use serde_json::Value as Json;

use super::stores::{Directory, Store as _};
use super::{ctl, extract, extract_at, fails, objects, put, send, succeeds, text, timelines};
use crate::support::assert_contains;
use crate::support::backup::Runner;
use crate::support::cluster::Cluster;
use crate::support::files::testdata;
use crate::support::process::Process;

/// Creates a key file, and returns the public key.
fn keygen(cluster: &Cluster, file: &str) -> String {
    let output = succeeds(cluster, &format!("backup keygen {file}"));
    output.lines().next().expect("a key").to_owned()
}

/// Starts a cluster of one member that listens on `addresses`.
fn start_foreign(cluster: &Cluster, addresses: &[SocketAddr]) -> Process {
    let urls: Vec<_> = addresses.iter().map(|it| format!("http://{it}")).collect();
    let listen = format!("--listen-client-urls={}", urls.join(","));
    let advertise = format!("--advertise-client-urls={}", urls[0]);
    Process::start(&cluster.path("foreign"), &[&listen, &advertise])
}

#[tokio::test]
async fn another_cluster_is_followed_only_if_most_endpoints_serve_it() {
    let mut cluster = Cluster::start(3, &[]).await;
    let members = cluster.addresses();
    let endpoints: Vec<_> = members.iter().map(SocketAddr::to_string).collect();
    let flags = format!("--to archive --endpoints={}", endpoints.join(","));
    Runner::start(&cluster, &flags).catch_up();
    cluster.kill(0);
    let foreign = start_foreign(&cluster, &members[..1]);
    put(&members[..1], "key", "foreign");
    put(&members[1..], "key", "own");
    let runner = Runner::caught_up(&cluster, &flags);
    assert_eq!(extract_at(&cluster, "latest")["key"], "own");
    assert_eq!(runner.metric("foreign_endpoints"), 1.0);

    // The foreign cluster is now the only one that responds.
    cluster.kill(1);
    cluster.kill(2);
    let restarted = Runner::start(&cluster, &flags);
    restarted.wait_for_log("no cluster has a majority of the endpoints");
    assert_eq!(restarted.metric("restorable_timestamp_seconds"), 0.0);
    runner.wait_for_log("cannot store changes");
    assert_eq!(runner.metric("last_cluster_change_timestamp_seconds"), 0.0);
    assert_eq!(timelines(&cluster, "list --from archive").len(), 1);
    drop((foreign, restarted));

    let _foreign = start_foreign(&cluster, &members[..2]);
    runner.wait_for_log("the endpoints now belong to another cluster");
    runner.catch_up();
    assert!(runner.metric("last_cluster_change_timestamp_seconds") > 0.0);
    assert_eq!(timelines(&cluster, "verify --from archive").len(), 2);
}

#[tokio::test]
async fn force_new_cluster_causes_a_full_backup_but_an_import_does_not() {
    let mut cluster = Cluster::start(1, &[]).await;
    let members = cluster.addresses();
    let runner = Runner::caught_up(&cluster, "--to archive");
    assert!(send(&members, "PUT", "/admin/index", r#"{"index": 5000000000}"#).is_done());
    let before = put(&members, "key", "before");
    runner.catch_up();
    assert_eq!(objects(&cluster, "full").len(), 1);

    for bump in [None, Some(100_000), Some(1)] {
        cluster.kill(0);
        // The flag is ignored if the previous start had it too.
        let _ = fs::remove_file(cluster.data_dir(0).join("forced"));
        let mut flags = vec!["--force-new-cluster".to_owned()];
        flags.extend(bump.map(|it| format!("--bump-revision={it}")));
        cluster.set_flags(0, flags);
        cluster.run(0);
        put(&members, "key", &format!("{bump:?}"));
        runner.catch_up();
        assert_eq!(extract_at(&cluster, "latest")["key"], format!("{bump:?}"));
        assert_eq!(extract_at(&cluster, before)["key"], "before");
    }
    runner.wait_for_log("as after --force-new-cluster");
}

#[tokio::test]
async fn a_new_key_alone_restores_the_latest_state() {
    let cluster = Cluster::start(1, &[]).await;
    let keys = ["first", "second"].map(|file| keygen(&cluster, file));
    // The key, and the number of full backups after a run with it.
    for (step, (key, fulls)) in [(0, 1), (0, 1), (1, 2), (0, 3)].into_iter().enumerate() {
        put(&cluster.addresses(), "key", &step.to_string());
        Runner::start(&cluster, &format!("--to archive --recipient {}", keys[key])).catch_up();
        let identity = ["first", "second"][key];
        let found = extract(
            &cluster,
            &format!("--from archive --at latest --identity {identity}"),
        );
        assert_eq!(found["key"], step.to_string());
        assert_eq!(objects(&cluster, "full").len(), fulls);
    }
}

#[tokio::test]
async fn plain_text_is_not_added_to_an_encrypted_backup() {
    let cluster = Cluster::start(1, &[]).await;
    let key = keygen(&cluster, "key");
    Runner::start(&cluster, &format!("--to archive --recipient {key}")).catch_up();
    put(&cluster.addresses(), "key", "classified");
    let mut runner = Runner::start(&cluster, "--to archive");
    assert_eq!(runner.wait_for_exit(), Some(1));
    runner.wait_for_log("--recipient");
    fails(
        &cluster,
        "backup full --to archive",
        &["would add plain text"],
    );
    for object in [objects(&cluster, "full"), objects(&cluster, "log")].concat() {
        assert!(object.to_string_lossy().ends_with(".age.qb"), "{object:?}");
    }
}

#[tokio::test]
async fn a_lost_or_altered_object_is_repaired_by_a_full_backup() {
    let cluster = Cluster::start(1, &[]).await;
    let runner = Runner::start(&cluster, "--to archive");
    for (kind, is_removed) in [
        ("log", true),
        ("log", false),
        ("full", true),
        ("full", false),
    ] {
        for value in ["a", "b"] {
            runner.catch_up();
            put(&cluster.addresses(), "key", value);
        }
        runner.catch_up();
        let count = || runner.log().matches("stored a full backup").count();
        let (before, victim) = (count(), objects(&cluster, kind).pop().unwrap());
        if is_removed {
            fs::remove_file(victim).unwrap();
        } else {
            fs::write(&victim, vec![0; fs::read(&victim).unwrap().len()]).unwrap();
        }
        put(&cluster.addresses(), "key", "c");
        runner.until("a repair", || (count() > before).then_some(()));
        runner.catch_up();
        assert_eq!(extract_at(&cluster, "latest")["key"], "c");
    }
    let now = runner.metric("last_success_timestamp_seconds");
    let is_checked = || runner.metric("restorable_timestamp_seconds") > now;
    runner.eventually("the next check", is_checked);
}

#[tokio::test]
async fn an_emptied_destination_is_reported_until_the_lost_objects_would_have_expired() {
    let cluster = Cluster::start(1, &[]).await;
    let runner = Runner::start(&cluster, "--to archive");
    put(&cluster.addresses(), "key", "a");
    runner.catch_up();
    assert_eq!(runner.metric("last_gap_timestamp_seconds"), 0.0);
    fs::rename(cluster.path("archive"), cluster.path("removed")).unwrap();
    let verify = "backup verify --from archive";
    let loss = "deleted before they had expired";
    let is_reported = || text(&ctl(&cluster, verify)).contains(loss).then_some(());
    runner.until("the loss is recorded", is_reported);
    runner.catch_up();
    assert!(runner.metric("last_gap_timestamp_seconds") > 0.0);
    assert_eq!(runner.stop(), Some(0));
    assert_eq!(extract_at(&cluster, "latest")["key"], "a");
    fails(&cluster, verify, &[loss]);

    let runner = Runner::start(&cluster, "--to archive --retention=1ms");
    let passes = || ctl(&cluster, verify).status.success().then_some(());
    runner.until("the loss expires", passes);
}

#[tokio::test]
async fn the_timeline_of_a_cluster_that_restarted_empty_comes_with_a_warning() {
    let mut cluster = Cluster::start(1, &[]).await;
    put(&cluster.addresses(), "key", "a");
    succeeds(&cluster, "backup full --to archive");
    cluster.wipe(0);
    cluster.run_until_serving(0).await;
    succeeds(&cluster, "backup full --to archive");

    let found = timelines(&cluster, "list --from archive");
    let [old, empty] = [0, 1].map(|it| found[it]["timeline"].as_str().unwrap());
    let advice = format!("restore with --timeline {old}");
    assert!(succeeds(&cluster, "backup list --from archive").contains(&advice));
    let line = "backup extract file --from archive --at latest --timeline";
    let output = succeeds(&cluster, &format!("{line} {empty}"));
    assert_contains(&output, &advice);
    assert_contains(&output, "has no keys");
    let output = succeeds(&cluster, &format!("{line} {old}"));
    assert!(!output.contains("Warning"), "{output}");
}

#[tokio::test]
async fn a_stop_fails_unless_the_last_changes_are_stored() {
    let cluster = Cluster::start(1, &[]).await;
    let mut store = Directory::new(cluster.path("store"));
    let flags = format!("--to {} --interval=1h", store.url());
    let runner = Runner::start(&cluster, &flags);
    runner.wait_for_log("storing changes");
    put(&cluster.addresses(), "key", "stored");
    assert_eq!(runner.stop(), Some(0));
    let source = format!("--from {} --at latest", store.url());
    assert_eq!(extract(&cluster, &source)["key"], "stored");

    let mut runner = Runner::start(&cluster, &flags);
    runner.wait_for_log("storing changes");
    store.kill();
    put(&cluster.addresses(), "key", "unsaved");
    assert_eq!(runner.terminate(), Some(1));
    runner.wait_for_log("stopped, but");
}

#[tokio::test]
async fn a_full_backup_can_be_taken_at_any_time() {
    let mut cluster = Cluster::start(1, &[]).await;
    for (fulls, value) in [(1, "a"), (2, "b")] {
        let revision = put(&cluster.addresses(), "key", value);
        let output = ctl(&cluster, "--json backup full --to archive");
        let report: Json = serde_json::from_slice(&output.stdout).unwrap_or_default();
        assert!(output.status.success(), "{}", text(&output));
        assert_eq!(report["revision"], revision);
        assert_eq!(
            timelines(&cluster, "verify --from archive")[0]["fullBackups"],
            fulls
        );
        assert_eq!(extract_at(&cluster, "latest")["key"], value);
    }
    cluster.kill(0);
    fails(
        &cluster,
        "backup full --to archive",
        &["no cluster has a majority"],
    );
}

#[tokio::test]
async fn doctor_says_whether_a_backup_exists() {
    let cluster = Cluster::start(1, &[]).await;
    let doctor = || text(&ctl(&cluster, "doctor --min-free-disk=0"));
    assert_contains(&doctor(), "WARN  backup: no restorable");
    succeeds(&cluster, "snapshot save file");
    assert_contains(&doctor(), "ok    backup: the last snapshot");
    let runner = Runner::start(&cluster, "--to archive");
    let is_reported = || doctor().contains("ok    backup: the continuous");
    runner.eventually("the report", is_reported);
    drop(runner);

    let report = |age| {
        send(
            &cluster.addresses(),
            "PUT",
            &format!("/admin/log?restorable-age={age}"),
            "",
        )
    };
    assert_eq!(report("-1").status, 400);
    assert_eq!(report("7200").status, 200);
    assert_contains(&doctor(), "2 h ago, and nothing newer");
}

/// In each fixture, release 0.1.1 (commit b0e18c17) backed up the values `a` and `b`, and `c` was
/// then written to the member. In `forced`, it backed up `b` after `--force-new-cluster`, which
/// left the backup unrestorable.
#[tokio::test]
async fn backups_of_b0e18c17_are_restored_and_continued() {
    let key_file = testdata("continuous-1/test-key.txt");
    let key = fs::read_to_string(&key_file).unwrap();
    let key = key.lines().next().unwrap().rsplit(' ').next().unwrap();
    let encrypted = format!("--to archive --recipient {key}");
    for (name, flags) in [("encrypted", &*encrypted), ("forced", "--to archive")] {
        let mut cluster = Cluster::new(1, &[]);
        let mut tar = Command::new("tar");
        tar.arg("-xmzf").arg(testdata("continuous-b0e18c17.tar.gz"));
        tar.args(["--strip-components=1", name])
            .current_dir(cluster.path(""));
        assert!(tar.status().unwrap().success());
        fs::copy(&key_file, cluster.path("key")).unwrap();
        let source = |point| format!("--from archive --identity key --at {point}");
        assert_eq!(extract(&cluster, &source("2"))["key"], "a");

        cluster.run(0);
        put(&cluster.addresses(), "later", "d");
        Runner::start(&cluster, flags).catch_up();
        let latest = extract(&cluster, &source("latest"));
        assert_eq!([&latest["key"], &latest["later"]], ["c", "d"], "{name}");
        if name == "encrypted" {
            assert_eq!(extract(&cluster, &source("4"))["key"], "c");
            let verified = timelines(&cluster, "verify --from archive --identity key");
            assert_eq!(verified.len(), 1);
        }
    }
}

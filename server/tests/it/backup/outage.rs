//! Tests of taking backups without a quorum, and of `--force-new-cluster`.

use std::fs;

use futures_util::{TryStreamExt as _, stream};
use quorate_client::GrpcClient;
use quorate_harness::Signal;
use quorate_proto as pb;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::etcd_v3::records_of;
use super::format::{encode, sample};
use super::restore::restore_member;
use super::{Ctl, keys, on, put, value};
use crate::support::cluster::{Cluster, FAST_ELECTIONS, TIMEOUT};
use crate::support::files::files;
use crate::support::process::Process;
use crate::support::v3::{self, Watches, connect, watch_request};
use crate::support::wait::ok_unless_unavailable;

/// Downloads a snapshot over gRPC, as `etcdctl snapshot save` does.
pub(super) async fn snapshot(
    mut client: GrpcClient,
    user: Option<&str>,
) -> Result<Vec<u8>, Status> {
    let save = async {
        if let Some(user) = user {
            client.authenticate(user, "secret").await?;
        }
        let request = stream::iter([pb::SnapshotRequest {}]);
        let messages = client.streaming("/etcdserverpb.Maintenance/Snapshot", request);
        let blobs = (messages.await?).map_ok(|it: pb::SnapshotResponse| it.blob.to_vec());
        blobs.try_concat().await
    };
    timeout(TIMEOUT, save).await.expect("a timely response")
}

fn values(backup: &[u8]) -> Vec<String> {
    let records = records_of(backup);
    let values = records.iter().filter_map(|record| record.value());
    values.map(|it| it.escape_ascii().to_string()).collect()
}

/// Kills members 1 and 2, and waits until member 0 has noticed and has synced its log.
async fn lose_majority(cluster: &mut Cluster) {
    cluster.kill(1);
    cluster.kill(2);
    let cluster = &*cluster;
    let is_settled = || async {
        let persisted = cluster.raft_field(0, "persisted").await.as_u64()?;
        let is_synced = persisted >= cluster.raft_field(0, "last").await.as_u64()?;
        let has_leader = cluster.metric_is_nonzero(0, "etcd_server_has_leader").await;
        (is_synced && !has_leader).then_some(())
    };
    cluster.until("the survivor is alone", is_settled).await;
}

#[tokio::test]
async fn a_member_without_a_quorum_serves_its_whole_log_to_root_only() {
    let ctl = Ctl::new();
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let address = cluster.addresses()[0];
    let line = |rest: &str| format!("--endpoints={address} {rest}");
    v3::put(&connect(address), "key", "acknowledged").await;
    // Authentication is enabled through v2, so the cluster has no key for signing tokens yet.
    for command in ["user add root:secret", "user add app:secret", "auth enable"] {
        ctl.run(&line(command));
    }
    lose_majority(&mut cluster).await;

    // After the restart, all of the above is in the log, and none of it is applied.
    for restarts in [false, true] {
        if restarts {
            cluster.crash(0).await;
        }
        let (anonymous, app, root) = tokio::join!(
            snapshot(connect(address), None),
            snapshot(connect(address), Some("app")),
            snapshot(connect(address), Some("root")),
        );
        assert_eq!(anonymous.unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(app.unwrap_err().code(), Code::PermissionDenied);
        assert_eq!(values(&root.unwrap()), ["acknowledged"]);

        let save = "snapshot save --allow-stale backup";
        ctl.fails(&line(save), "Insufficient credentials");
        let (summary, warning) = ctl.run(&line(&format!("--json -u root:secret {save}")));
        let summary: serde_json::Value = serde_json::from_str(&summary).unwrap();
        assert!((1..600).contains(&summary["ageSeconds"].as_u64().unwrap()));
        assert!(warning.contains("s ago, not confirmed"), "{warning}");
        let backup = fs::read(ctl.path("backup")).unwrap();
        assert_eq!(values(&backup), ["acknowledged"]);
        let v3 = "--user root:secret --dial-timeout=60s snapshot save --format etcd db";
        let (_, warning) = ctl.run(&line(v3));
        assert!(warning.contains("s ago, not confirmed"), "{warning}");
    }
}

#[test]
fn a_stopped_members_directory_is_read_without_a_change() {
    let ctl = Ctl::new();
    let save = "snapshot save --data-dir=data backup";
    ctl.fails(save, "not a quorate data directory");
    let server = ctl.serve("data");
    put(&server, &["/a?value=checkpointed"]);
    ctl.fails(save, "a member is running");
    let confirmed = ctl.json(&on(&server, "snapshot save --allow-stale backup"));
    assert_eq!(confirmed.get("ageSeconds"), None);
    server.signal_and_wait(Signal::TERM);
    let server = ctl.serve("data");
    put(&server, &["/b?value=logged"]);
    drop(server);

    let before = files(&ctl.path("data"));
    let summary = ctl.json(save);
    assert!(files(&ctl.path("data")) == before);
    assert_eq!(ctl.path("").read_dir().unwrap().count(), 2);
    assert_eq!(summary["clusterId"], confirmed["clusterId"]);
    assert!(summary["ageSeconds"].as_u64().unwrap() < 600);
    ctl.run("snapshot restore backup --data-dir=restored");
    ctl.run("snapshot save --data-dir=restored again");
    let again = fs::read(ctl.path("again")).unwrap();
    assert_eq!(values(&again), ["checkpointed", "logged"]);
    let restored = ctl.serve("restored");
    assert_eq!(value(&restored, "/b"), "logged");
}

#[test]
fn a_checkpoint_is_saved_without_its_log() {
    let ctl = Ctl::new();
    let server = ctl.serve("data");
    put(&server, &["/a?value=first", "/b?value=last"]);
    server.signal_and_wait(Signal::TERM);
    let (log, segments) = (ctl.path("data/wal"), ctl.path("data/wal/wal.segments"));
    let losses: [&dyn Fn() -> std::io::Result<()>; 4] = [
        &|| fs::write(&segments, "corrupt"),
        &|| fs::remove_file(log.join("wal.seals")),
        &|| fs::remove_dir_all(&log),
        &|| std::os::unix::fs::symlink(ctl.path("unmounted"), &log),
    ];
    for (earlier_losses, lose) in losses.into_iter().enumerate() {
        lose().unwrap();
        let before = files(&ctl.path("data/tables.1"));
        let names = ctl.path("data").read_dir().unwrap().count();
        let (_, warning) = ctl.run("snapshot save --data-dir=data backup");
        // The list alone can be rebuilt from the other files, so no write is missing then.
        let warns = warning.contains("last writes may be missing");
        assert_eq!(warns, earlier_losses > 0, "{warning}");
        let backup = fs::read(ctl.path("backup")).unwrap();
        assert_eq!(values(&backup), ["first", "last"]);
        assert!(files(&ctl.path("data/tables.1")) == before);
        assert_eq!(ctl.path("data").read_dir().unwrap().count(), names);
    }
    ctl.run("snapshot restore backup --data-dir=restored");
    let restored = ctl.serve("restored");
    assert_eq!(value(&restored, "/b"), "last");
}

#[tokio::test]
async fn watches_that_saw_lost_writes_are_notified_after_a_forced_recovery() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let addresses = cluster.addresses();
    let (survivor, other) = (connect(addresses[0]), connect(addresses[1]));
    v3::put(&survivor, "/deleted", "1").await;
    keys(addresses[0], "DELETE", "/deleted");
    v3::put(&survivor, "/kept", "1").await;
    cluster.stop(0).await;
    let write = || async { ok_unless_unavailable(other.put(v3::put_request("/lost", "1")).await) };
    let lost = cluster.until("a write without member 0", write).await;
    let lost_revision = lost.header.unwrap().revision;
    let lost_index = keys(addresses[1], "GET", "/lost").number("modifiedIndex");
    cluster.kill(1);
    cluster.kill(2);
    cluster.run_with(0, &["--force-new-cluster"]);
    cluster.wait_until_serving(0).await;

    let survivor = connect(addresses[0]);
    assert!(v3::get(&survivor, "/kept").await.is_some());
    let revision = v3::put(&survivor, "/new", "1").await;
    assert!(revision > lost_revision);
    let resumed = watch_request("/", "0", lost_revision + 1);
    let mut watches = Watches::open(&survivor, resumed).await;
    assert!(watches.next().await.unwrap().compact_revision > lost_revision);
    let resumed = format!("/?wait=true&recursive=true&waitIndex={}", lost_index + 1);
    let response = keys(addresses[0], "GET", &resumed);
    assert_eq!(response.document()["errorCode"], 401);

    // The flag is still set, but a restart does not raise the revision again.
    cluster.crash(0).await;
    let survivor = connect(addresses[0]);
    assert_eq!(v3::put(&survivor, "/new", "2").await, revision + 1);
}

#[test]
fn force_new_cluster_raises_the_index_of_a_single_member_too() {
    let ctl = Ctl::new();
    let server = ctl.serve("data");
    put(&server, &["/a?value=1", "/b"]);
    let index = keys(server.address, "DELETE", "/b").index();
    drop(server);
    Process::start(&ctl.path("data"), &["--force-new-cluster"]).signal_and_wait(Signal::TERM);
    let server = ctl.serve("data");
    let response = keys(server.address, "GET", "/a");
    assert_eq!(response.field("value"), "1");
    assert!(response.index() > index + 1_000_000_000);
}

#[tokio::test]
async fn a_restored_member_can_be_forced_to_start_alone() {
    let ctl = Ctl::new();
    fs::write(ctl.path("backup"), encode(sample()[..4].to_vec())).unwrap();
    let mut cluster = Cluster::new(3, &[FAST_ELECTIONS]);
    let listed = cluster.initial_cluster_flag();
    // The members are listed once by the server's flags, and once by the restore.
    for (member, flags) in [
        (0, "--name=m0".to_owned()),
        (1, format!("--name=m1 {listed}")),
    ] {
        restore_member(&ctl, &cluster, member, &format!("backup {flags}"));
        if member == 1 {
            cluster.run_until_logged(member, "waiting for").await;
            cluster.kill(member);
        }
        cluster.run_with(member, &["--force-new-cluster"]);
        cluster.wait_until_serving(member).await;
        let written = cluster.put(member, "/v2/keys/c", "value=new").await;
        assert_eq!(written.status, 200);
        assert!(written.index() > 1_000_000_000);
        let members = cluster.get(member, "/v2/members").await.body;
        assert_eq!(members.matches("peerURLs").count(), 1, "{members}");
        cluster.kill(member);
    }
}

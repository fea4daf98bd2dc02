//! Tests that the auth revision, which ends the JWTs of other issuers, survives a migration.

use std::fs::File;

use quorate_backup::etcd::{self, ReadOptions, SnapshotFile};
use serde_json::json;

use super::{Ctl, on};
use crate::support::files::{copy, testdata};
use crate::support::process::Process;
use crate::support::session::Session;

async fn revision(server: &Process) -> u64 {
    let status = Session::anonymous(server.address)
        .ok("auth/status", "{}")
        .await;
    let revision = status["authRevision"].as_str().expect("a revision");
    revision.parse().expect("a number")
}

fn revision_of_snapshot(ctl: &Ctl, name: &str) -> u64 {
    let file = File::open(ctl.path(name)).expect("a file");
    let snapshot = SnapshotFile::open(file, 0, true);
    snapshot.expect("a snapshot").auth_revision
}

#[tokio::test]
async fn a_swap_continues_at_etcds_auth_revision() {
    let ctl = Ctl::new();
    let directory = copy(&testdata("etcd-v3/3.5"), ctl.path("etcd"));
    let source = etcd::read_data_dir(&directory, &ReadOptions::default(), |_| {});
    let mut expected = source.expect("etcd's data").auth_revision;
    let server = Process::start(&directory, &["--import-etcd-data"]);
    let guest = Session::anonymous(server.address);
    let root = guest.login("root").await;
    // Neither the swap nor a login ends the tokens that etcd accepted.
    assert_eq!(revision(&server).await, expected);

    let user = json!({"name": "new", "password": "secret"});
    for (session, path, request) in [
        (&root, "auth/user/add", user.clone()),
        (&root, "auth/disable", json!({})),
        (&guest, "auth/user/changepw", user),
        (&guest, "auth/enable", json!({})),
    ] {
        session.ok(path, request).await;
        let before = std::mem::replace(&mut expected, revision(&server).await);
        let is_kept = path == "auth/enable" && expected == before;
        assert!(expected > before || is_kept, "{path}: {before} {expected}");
    }
    server.shut_down();
    assert_eq!(revision(&ctl.serve("etcd")).await, expected);
}

#[tokio::test]
async fn every_restore_continues_at_the_auth_revision_of_its_source() {
    let ctl = Ctl::new();
    let source = ctl.serve("source");
    let guest = Session::anonymous(source.address);
    for name in ["a", "b", "c", "d"] {
        guest.add_user(name, &[]).await;
    }
    guest.enable_auth().await;
    let expected = revision(&source).await;
    ctl.run(&on(&source, "--api=v2 -u root:secret snapshot save backup"));
    ctl.run("snapshot convert backup snapshot");
    assert_eq!(revision_of_snapshot(&ctl, "snapshot"), expected);
    let of_etcd = testdata("etcd-v3/3.5/snapshot");
    std::fs::copy(of_etcd, ctl.path("of-etcd")).expect("copied");
    let expected_of_etcd = revision_of_snapshot(&ctl, "of-etcd");
    for (number, (arguments, expected)) in [
        ("backup", expected),
        ("snapshot", expected),
        ("of-etcd", expected_of_etcd),
        ("of-etcd --for-move", expected_of_etcd),
    ]
    .into_iter()
    .enumerate()
    {
        let directory = number.to_string();
        ctl.run(&format!(
            "snapshot restore {arguments} --data-dir={directory}"
        ));
        let server = ctl.serve(&directory);
        Session::anonymous(server.address).login("root").await;
        assert!(expected > 1);
        assert_eq!(revision(&server).await, expected, "{arguments}");
    }

    // A backup of a restored cluster has the revision of that time.
    let restored = ctl.serve("0");
    let root = Session::anonymous(restored.address).login("root").await;
    root.add_user("e", &[]).await;
    let later = revision(&restored).await;
    assert!(later > expected);
    ctl.run(&on(
        &restored,
        "--api=v2 -u root:secret snapshot save second",
    ));
    ctl.run("snapshot restore second --data-dir=again");
    assert_eq!(revision(&ctl.serve("again")).await, later);

    source.shut_down();
    let forced = Process::start(&ctl.path("source"), &["--force-new-cluster"]);
    Session::anonymous(forced.address).login("root").await;
    assert!(revision(&forced).await >= expected);
}

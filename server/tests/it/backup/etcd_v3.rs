//! Tests of importing etcd's v3 snapshots and data directories, on files that etcd 3.4.23,
//! 3.5.30, 3.6.14 and 3.7.1 wrote. A "swap" starts quorate on etcd's data directory, which it
//! converts in place.
//!
//! `tests/interop/etcd/migration.py --fixtures` makes the files. Its other tests run against live
//! servers. Each directory was left by `kill -9`. From 3.6 on, it has a `.snap` file, and its WAL
//! holds transactions that etcd refused because they read a compacted or a future revision.

use std::fs;
use std::io::Cursor;
use std::path::PathBuf;
use std::time::Duration;

use quorate_backup::etcd::SnapshotFile;
use quorate_core::store::backup::Record;
use ring::digest::{SHA256, digest};
use serde_json::{Value as Json, json};

use super::format::{decode, encode, sample};
use super::outage::snapshot;
use super::{Ctl, on, put};
use crate::support::files::{copy, files, testdata};
use crate::support::process::{Process, check_refused};
use crate::support::v3::{self, Watches, b64, connect, connect_as_user, post, watch_request};

const VERSIONS: [&str; 4] = ["3.4", "3.5", "3.6", "3.7"];
const SWAP: &str = "--import-etcd-data";

fn fixture(ctl: &Ctl, version: &str) -> (PathBuf, Json) {
    let directory = copy(&testdata("etcd-v3").join(version), ctl.path("etcd"));
    let served = fs::read(directory.join("served.json")).expect("the fixture");
    (directory, serde_json::from_slice(&served).expect("JSON"))
}

pub(super) fn records_of(file: &[u8]) -> Vec<Record> {
    if !SnapshotFile::is_start(file) {
        return decode(file).expect("an intact backup");
    }
    let snapshot = SnapshotFile::open(Cursor::new(file.to_vec()), 0, true).expect("intact");
    let records = snapshot.contents.records.collect::<Result<_, _>>();
    records.expect("intact records")
}

async fn login(server: &Process, name: &str, password: &str) -> Option<String> {
    let request = json!({"name": name, "password": password});
    let (_, response) = post(server.address, "auth/authenticate", &[], request).await;
    response["token"].as_str().map(str::to_owned)
}

/// Compares a server with what etcd served, and returns its revision.
async fn assert_serves(server: &Process, served: &Json) -> i64 {
    let token = login(server, "root", "secret").await.expect("a token");
    let call = async |path, request| {
        let (status, response) =
            post(server.address, path, &[("Authorization", &token)], request).await;
        assert_eq!(status, 200, "{response}");
        response
    };
    let all = json!({"key": b64("\0"), "range_end": b64("\0")});
    assert_ne!(
        post(server.address, "kv/range", &[], all.clone()).await.0,
        200
    );
    let range = call("kv/range", all).await;
    assert_eq!(range["kvs"], served["kvs"]);
    let list = |list: &Json| list.as_array().cloned().unwrap_or_default();
    for (part, path) in [
        ("leases", "lease/leases"),
        ("users", "auth/user/list"),
        ("roles", "auth/role/list"),
    ] {
        let expected = served[part].as_object().expect("an object").len();
        assert_eq!(list(&call(path, json!({})).await[part]).len(), expected);
    }
    for (id, lease) in served["leases"].as_object().expect("leases") {
        let found = call("lease/timetolive", json!({"ID": id})).await;
        assert_eq!(found["grantedTTL"], lease[0]);
    }
    for (name, user) in served["users"].as_object().expect("users") {
        let found = call("auth/user/get", json!({"name": name})).await;
        assert_eq!(list(&found["roles"]), list(&user[0]));
        for password in list(&user[1]) {
            assert!(
                login(server, name, password.as_str().expect("text"))
                    .await
                    .is_some()
            );
        }
    }
    for (name, permissions) in served["roles"].as_object().expect("roles") {
        let found = list(&call("auth/role/get", json!({"role": name})).await["perm"]);
        assert_eq!(found.len(), list(permissions).len());
        for text in list(permissions) {
            let permission: Json =
                serde_json::from_str(text.as_str().expect("text")).expect("JSON");
            assert!(found.contains(&permission), "{name}: {permission}");
        }
    }
    let revision = range["header"]["revision"].as_str().expect("a revision");
    revision.parse().expect("a number")
}

#[tokio::test]
async fn snapshots_and_killed_directories_serve_what_etcd_served() {
    for version in VERSIONS {
        let ctl = Ctl::new();
        let (_, served) = fixture(&ctl, version);
        let imported = ctl.json("import --from-data-dir=etcd --wal-dir=");
        let status = ctl.json("snapshot status etcd/snapshot");
        assert_eq!(
            [&imported["revision"], &status["revision"]],
            [&served["revision"]; 2]
        );
        assert_eq!(status["format"], "etcd");
        // etcd was killed, so its last writes are in the WAL but not in the database.
        let database = ctl.json("snapshot status etcd/member/snap/db --skip-hash-check");
        assert!(database["revision"].as_i64() < served["revision"].as_i64());
        for api in ["", "--api=v3 "] {
            let (_, warning) = ctl.run(&format!("{api}snapshot status etcd/member/snap/db"));
            assert!(warning.contains("no checksum"), "{warning}");
        }
        ctl.fails("snapshot restore etcd/member/snap/db", "--skip-hash-check");
        for (file, directory) in [("etcd.backup", "a"), ("etcd/snapshot", "b")] {
            ctl.run(&format!("snapshot restore {file} --data-dir={directory}"));
            assert_serves(&ctl.serve(directory), &served).await;
        }
        ctl.fails(
            "import --from-data-dir=etcd --only=v2 --dry-run",
            "no key would be imported",
        );
        assert_serves(&Process::start(&ctl.path("etcd"), &[SWAP]), &served).await;
    }
}

#[tokio::test]
async fn a_swap_starts_over_after_an_interruption_and_leaves_etcd_alone() {
    let ctl = Ctl::new();
    let (directory, served) = fixture(&ctl, "3.4");
    let before = files(&directory);
    check_refused(&directory, &[], &[SWAP]);
    assert!(files(&directory) == before);

    fs::create_dir_all(directory.join("quorate.converting/wal")).expect("created");
    fs::write(directory.join("quorate.converting/identity"), "torn").expect("written");
    let server = Process::start(&directory, &[SWAP, "--initial-cluster-state=existing"]);
    let revision = served["revision"].as_i64().expect("a number");
    assert_eq!(assert_serves(&server, &served).await, revision + 1);
    let client = connect_as_user(server.address, "root").await;
    let mut behind = Watches::open(&client, watch_request("new", "", revision)).await;
    assert_eq!(
        behind.next().await.expect("a response").compact_revision,
        revision + 1
    );
    let mut current = Watches::open(&client, watch_request("new", "", revision + 1)).await;
    v3::put(&client, "new", "kept").await;
    assert_eq!(current.next().await.expect("a response").events.len(), 1);
    drop(server);

    for flags in [&[SWAP][..], &[]] {
        let server = Process::start(&directory, flags);
        let client = connect_as_user(server.address, "root").await;
        assert!(v3::get(&client, "new").await.is_some());
    }
    let saved = ctl.json("snapshot save --data-dir=etcd saved");
    assert_eq!(saved["revision"], revision + 2);
    let mut after = files(&directory);
    after
        .retain(|path, _| !path.starts_with("quorate") && !path.starts_with("quorate.etcd-source"));
    assert!(after == before);

    // Simulate that etcd ran again after the swap, by giving it a newer database.
    fs::copy(directory.join("snapshot"), directory.join("member/snap/db")).expect("copied");
    check_refused(&directory, &[SWAP], &["have diverged"]);
}

#[test]
fn truncated_altered_and_cyclic_files_are_refused_with_nothing_changed() {
    let ctl = Ctl::new();
    let (directory, _) = fixture(&ctl, "3.5");
    let good = fs::read(directory.join("snapshot")).expect("the fixture");
    let database = &good[..good.len() - 32];
    let with_checksum = |database: &[u8]| [database, digest(&SHA256, database).as_ref()].concat();
    let mut altered = good.clone();
    altered[20_000] ^= 1;
    let mut cyclic = database.to_vec();
    for (page, id) in cyclic.chunks_mut(4096).zip(0_u64..) {
        // A bbolt page starts with its ID and its flags, where 1 marks a branch. Make every branch
        // its own first child, whose ID is at offset 24.
        if page[..8] == id.to_le_bytes() && page[8..10] == [1, 0] {
            page.copy_within(..8, 24);
        }
    }
    for (file, reason) in [
        (good[..good.len() - 1].to_vec(), "truncated"),
        (good[..8192].to_vec(), "truncated"),
        (altered, "checksum mismatch"),
        (with_checksum(&database[..16_384]), "truncated"),
        (with_checksum(&cyclic), "referenced twice"),
    ] {
        fs::write(ctl.path("file"), &file).expect("written");
        ctl.fails("snapshot status file", reason);
        ctl.fails("snapshot restore file --data-dir=new", reason);
        ctl.fails("snapshot convert file new", reason);
        assert!(!ctl.path("new").exists());
    }
    for (file, reason) in [
        (&database[..16_384], "truncated"),
        (&cyclic, "referenced twice"),
    ] {
        fs::write(directory.join("member/snap/db"), file).expect("written");
        let before = files(&directory);
        check_refused(&directory, &[SWAP], &["member/snap/db", reason]);
        ctl.fails("import --from-data-dir=etcd", reason);
        assert!(files(&directory) == before && !ctl.path("etcd.backup").exists());
    }
}

#[test]
fn a_conversion_names_what_etcd_ignores_and_is_reversible() {
    let ctl = Ctl::new();
    fs::write(ctl.path("backup"), encode(sample())).expect("written");
    let (_, warnings) = ctl.run("snapshot convert backup snapshot");
    for text in [
        "never expire: /a/_b, /empty",
        "2 v2 directories",
        "permissions: \"guest\"",
        "refuses guests",
    ] {
        assert!(warnings.contains(text), "{text}: {warnings}");
    }
    ctl.fails("snapshot convert backup snapshot", "already exists");
    ctl.fails(
        "snapshot convert backup x --set-password=eve:pw",
        "not a user",
    );
    assert!(!ctl.path("x").exists());
    ctl.run("snapshot convert snapshot again");
    assert!(fs::read(ctl.path("again")).expect("a file") == encode(sample()));
}

#[tokio::test]
async fn every_way_of_saving_holds_the_same_records() {
    let ctl = Ctl::new();
    for format in ["etcd", "quorate"] {
        let server = Process::start(&ctl.path(format), &[&format!("--snapshot-format={format}")]);
        put(
            &server,
            &["/d?dir=true", "/d/_v2?value=1&ttl=900", "/e/f?value=2"],
        );
        let client = connect(server.address);
        for key in ["\0", "/e", "/e/f/g", "/x//y"] {
            v3::put(&client, key, &"v".repeat(50_000)).await;
        }
        let via_grpc = snapshot(client, None).await.expect("a snapshot");
        assert_eq!(SnapshotFile::is_start(&via_grpc), format == "etcd");
        let piped = |line: &str| ctl.command(line).output().expect("it runs").stdout;
        let online = piped(&on(&server, "snapshot save -"));
        drop(server);
        let offline = piped(&format!("snapshot save - --data-dir={format}"));
        let [via_grpc, online, offline] = [via_grpc, online, offline].map(|file| {
            let mut records = records_of(&file);
            for record in &mut records {
                if let Record::Kv {
                    node: Some(node), ..
                } = record
                {
                    node.ttl = node.ttl.map(|_| Duration::ZERO);
                }
            }
            records
        });
        assert_eq!(via_grpc.iter().filter_map(Record::value).count(), 6);
        assert!(via_grpc == online && via_grpc == offline);
    }
}

//! Tests of `import --from-data-dir`, on directories that etcd 3.4.23 wrote.
//!
//! server/tests/interop/etcd/import_v2.py makes the fixtures, and runs more workloads against a
//! live etcd.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_backup::etcd::{self, ReadOptions};
use quorate_backup::format::Contents;
use serde_json::Value as Json;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::{Ctl, keys, status_as, value};
use crate::support::files::{copy, files, testdata};
use crate::support::process::run;
use crate::support::programs::ctl_program;

const WAL: &str = "member/wal/0000000000000000-0000000000000000.wal";

fn copy_fixture(name: &str, to: PathBuf) -> PathBuf {
    copy(&testdata("etcd").join(name), to)
}

fn read(directory: &Path) -> Result<Contents, String> {
    Ok(etcd::read_data_dir(directory, &ReadOptions::default(), |_| {})?.contents)
}

/// Removes a node's TTL and returns its expiration in Unix time, or zero.
fn take_expiration(node: &mut Json) -> i64 {
    let fields = node.as_object_mut().expect("a node");
    fields.retain(|name, _| name != "ttl" && name != "nodes");
    fields.remove("expiration").map_or(0, |date| {
        let date = OffsetDateTime::parse(date.as_str().expect("text"), &Rfc3339);
        date.expect("a date").unix_timestamp()
    })
}

#[tokio::test]
async fn imports_serve_what_etcd_served() {
    for (name, has_v3_keys) in [
        ("stopped", true),
        ("killed", false),
        ("snapshot-stopped", false),
        ("snapshot-killed", true),
    ] {
        let ctl = Ctl::new();
        let directory = copy_fixture(name, ctl.path("etcd"));
        let before = files(&directory);
        let unasked = "import --from-data-dir=etcd --dry-run";
        match has_v3_keys {
            true => ctl.fails(unasked, "or --only v3 to leave them out"),
            false => drop(ctl.run(unasked)),
        }
        let summary = ctl.json("import --from-data-dir=etcd --only=both --dry-run");
        assert!(!ctl.path("etcd.backup").exists());
        let (_, warnings) = ctl.run("import --from-data-dir=etcd --only=v2 --to-file=v2");
        assert_eq!(
            warnings.contains("leaves out"),
            has_v3_keys,
            "{name}: {warnings}"
        );
        ctl.run("import --from-data-dir=etcd --only=both");
        ctl.fails("import --from-data-dir=etcd --only=both", "already exists");
        assert!(files(&directory) == before);
        ctl.run("snapshot restore etcd.backup --data-dir=data");
        let server = ctl.serve("data");

        let served = fs::read_to_string(directory.join("served.jsonl")).expect("the fixture");
        let count = |field: &str| summary[field].as_u64().expect("a number");
        assert_eq!(
            count("keys") + count("directories"),
            served.lines().count() as u64 + u64::from(has_v3_keys)
        );
        for line in served.lines() {
            let mut expected: Json = serde_json::from_str(line).expect("JSON");
            let key = expected["key"]
                .as_str()
                .expect("a key")
                .replace("é ", "%C3%A9%20");
            let mut found = keys(server.address, "GET", &key).document()["node"].take();
            let delay = take_expiration(&mut found) - take_expiration(&mut expected);
            assert!(
                (-1..300).contains(&delay),
                "{name}: {key} expires {delay} s late"
            );
            assert_eq!(found, expected, "{name}");
        }
        assert!(keys(server.address, "POST", "/queue").index() > count("index"));
        for (user, target, status) in [
            ("root:secret", "/v2/auth/users", 200),
            ("alice:wonder", "/v2/keys/last", 200),
            ("alice:wonder", "/v2/keys/empty", 401),
            ("alice:old", "/v2/keys/last", 401),
        ] {
            assert_eq!(
                status_as(&server, user, target).await,
                status,
                "{name}: {user}"
            );
        }
    }
}

#[test]
fn a_torn_last_write_is_dropped_but_earlier_corruption_is_refused() {
    let ctl = Ctl::new();
    let directory = copy_fixture("killed", ctl.path("etcd"));
    let intact = fs::read(directory.join(WAL)).expect("the fixture");
    let index = read(&directory).expect("intact").header.index;
    let read_with = |wal: &[u8]| {
        fs::write(directory.join(WAL), wal).expect("written");
        read(&directory)
    };
    let last = intact
        .windows(7)
        .position(|bytes| bytes == b"/1/last")
        .expect("the last write");
    let torn = read_with(&intact[..last]).expect("usable");
    assert_eq!(torn.header.index, index - 1);
    assert!(torn.warnings[0].contains("incomplete write"));

    // Each offset is the start of a frame, or within one. Padding may be overwritten harmlessly.
    for offset in (0..last - 1024).step_by(88) {
        for (length, byte) in [(1, !intact[offset]), (8, 0), (8, 0x7f), (512, 0)] {
            let mut damaged = intact.clone();
            damaged[offset..offset + length].fill(byte);
            if let Ok(import) = read_with(&damaged) {
                assert_eq!(import.header.index, index, "{length} bytes at {offset}");
            }
        }
    }
}

#[test]
fn a_corrupt_snapshot_is_replaced_by_the_wal() {
    let ctl = Ctl::new();
    let directory = copy_fixture("snapshot-killed", ctl.path("etcd"));
    let intact = read(&directory).expect("intact").header;
    let (snapshot, mut bytes) = files(&directory).pop_first().expect("a snapshot");
    bytes[500] ^= 1;
    fs::write(directory.join(snapshot), bytes).expect("written");
    let import = read(&directory).expect("the WAL is complete");
    assert_eq!(
        (import.header.index, import.header.keys),
        (intact.index, intact.keys)
    );
    assert!(import.warnings[0].contains("checksum mismatch"));
}

#[test]
fn a_missing_database_is_refused_if_v3_was_used() {
    let ctl = Ctl::new();
    for (name, to) in [("snapshot-killed", "partial"), ("stopped", "complete")] {
        let directory = copy_fixture(name, ctl.path(to));
        let options = ReadOptions {
            stores: etcd::Stores::V2,
            ..ReadOptions::default()
        };
        let source = etcd::read_data_dir(&directory, &options, |_| {});
        let keys = source.expect("intact").contents.header.keys;
        fs::remove_file(directory.join("member/snap/db")).expect("removed");
        let summary = ctl.json(&format!("import --from-data-dir={to} --only=v2 --dry-run"));
        assert_eq!(summary["keys"], keys);
    }
    ctl.fails("import --from-data-dir=partial", "missing or empty");
    assert!(!ctl.path("etcd.backup").exists());
    // Without a snapshot, the WAL holds every write.
    ctl.run("import --from-data-dir=complete --only=both");
}

#[test]
fn only_v2_does_not_turn_an_unreadable_v3_store_into_an_empty_backup() {
    let ctl = Ctl::new();
    let database = copy(&testdata("etcd-v3/3.5"), ctl.path("v3")).join("member/snap/db");
    let intact = fs::read(&database).expect("the fixture");
    for damaged in [&intact[..16_384], &[0xff; 32_768], &[]] {
        fs::write(&database, damaged).expect("written");
        ctl.fails("import --from-data-dir=v3 --only=v2", "no key would be");
        assert!(!ctl.path("etcd.backup").exists());
    }
    let database = copy_fixture("stopped", ctl.path("both")).join("member/snap/db");
    fs::write(database, [0xff; 32_768]).expect("written");
    let (_, warnings) = ctl.run("import --from-data-dir=both --only=v2");
    assert!(warnings.contains("v3 database is unreadable"), "{warnings}");
}

#[test]
fn the_wal_must_be_present_and_unlocked() {
    let ctl = Ctl::new();
    let directory = copy_fixture("snapshot-stopped", ctl.path("etcd"));
    let segment = File::open(directory.join(WAL)).expect("the fixture");
    segment.lock().expect("locked");
    ctl.fails("import --from-data-dir=etcd --only=both", "still running");
    segment.unlock().expect("unlocked");
    fs::rename(directory.join("member/wal"), ctl.path("wal")).expect("moved");
    ctl.fails("import --from-data-dir=etcd --only=both", "--wal-dir");
    ctl.run("import --from-data-dir=etcd/member --only=both --wal-dir=wal");
}

#[test]
fn the_commands_in_the_servers_refusal_work() {
    let ctl = Ctl::new();
    let directory = copy_fixture("killed", ctl.path("it's $old/"));
    let refusal = crate::support::process::command(&directory, &[])
        .output()
        .expect("the process runs");
    let refusal = String::from_utf8(refusal.stderr).expect("UTF-8");
    let programs = Path::new(ctl_program()).with_file_name("");
    for line in refusal
        .split('`')
        .filter(|part| part.starts_with("quoratectl "))
    {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", line]).env("PATH", &programs);
        run(shell.current_dir(ctl.path("")));
    }
    let server = ctl.serve("it's $old.quorate");
    assert_eq!(value(&server, "/queue/_h"), "hidden");
}

//! Tests of `snapshot save` and `snapshot restore`.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::sync::Barrier;
use std::{fs, thread};

use serde_json::Value as Json;

use super::format::{decode, encode, sample};
use super::{Ctl, keys, on, put, raise_index, status_as, watch_from};
use crate::support::cluster::Cluster;
use crate::support::files::files;
use crate::support::process::{quoratectl, run};
use crate::support::wait::unless_unavailable;

/// Restores into one member's data directory. `file` may be followed by flags; without any, the
/// server's flags list the members.
pub(super) fn restore_member(ctl: &Ctl, cluster: &Cluster, member: usize, file: &str) {
    let mut command = ctl.command(&format!("snapshot restore {file} --data-dir"));
    run(command.arg(cluster.data_dir(member)));
}

#[tokio::test]
#[ignore = "a soak; the `stress` gate runs it"]
async fn a_backup_under_load_restores_to_the_state_at_its_index() {
    const WRITERS: usize = 4;
    let ctl = Ctl::new();
    let source = ctl.serve("source");
    // Several chunks of the stream lie between the keys of different writers.
    let large = format!("value={}", "x".repeat(300_000));
    for writer in 0..WRITERS {
        let target = format!("/v2/keys/k/{writer}/_large");
        assert!(source.ask("PUT", &target, &large).await.is_done());
    }
    let (address, started) = (source.address, Barrier::new(WRITERS + 1));
    // Each writer records its events by index, until it has made five writes after the backup.
    let write = |writer: usize| {
        let (mut events, mut after_backup) = (Vec::new(), 0);
        for round in 0..20_000 {
            let method = if round % 5 == 4 { "DELETE" } else { "PUT" };
            let response = keys(
                address,
                method,
                &format!("/k/{writer}/{}?value={round}", round % 17),
            );
            events.extend(
                response
                    .is_done()
                    .then(|| (response.index(), response.document())),
            );
            if round == 20 {
                started.wait();
            }
            after_backup += usize::from(ctl.path("backup").exists());
            if after_backup == 5 {
                break;
            }
        }
        events
    };
    let (saved, events) = thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|n| scope.spawn(move || write(n)))
            .collect();
        started.wait();
        let saved = ctl.json(&on(&source, "snapshot save backup"));
        let events = writers
            .into_iter()
            .flat_map(|it| it.join().expect("no panic"));
        (saved, events.collect::<BTreeMap<u64, Json>>())
    });
    assert_eq!(ctl.json("snapshot status backup"), saved);
    let index = saved["index"].as_u64().expect("an index");
    let last = *events.keys().last().expect("events");
    assert!(index < last);
    let mut expected = BTreeMap::new();
    for (_, event) in events.range(..=index) {
        expected.insert(event["node"]["key"].to_string(), &event["node"]);
    }
    expected.retain(|_, node| node["value"].is_string());

    let mut cluster = Cluster::new(3, &[]);
    for member in 0..3 {
        restore_member(&ctl, &cluster, member, "backup");
        cluster.run(member);
    }
    cluster.leader().await;
    for address in cluster.addresses() {
        let listing = keys(address, "GET", "/k?recursive=true").document();
        let directories = listing["node"]["nodes"].as_array().expect("directories");
        let nodes = directories
            .iter()
            .flat_map(|it| it["nodes"].as_array().expect("keys"));
        let found: BTreeMap<_, _> = nodes.map(|node| (node["key"].to_string(), node)).collect();
        assert_eq!(found, expected);
        let watch = watch_from(address, "/k", last + 1);
        assert_eq!(watch.document()["errorCode"], 401);
    }
    let written = cluster.put(0, "/v2/keys/new", "ttl=600").await;
    assert!(written.index() > index + 1_000_000_000);
    assert_ne!(
        written.header("x-etcd-cluster-id").expect("an ID"),
        saved["clusterId"]
    );
    cluster.kill_and_run(1);
    cluster.leader().await;
    cluster.wait_for_agreement().await;
}

#[tokio::test]
async fn ttls_users_and_roles_survive_and_only_root_can_save() {
    let ctl = Ctl::new();
    let source = ctl.serve("source");
    put(
        &source,
        &[
            "/_h/%ff?value=%00%fe&ttl=900",
            "/empty?dir=true&ttl=600",
            "/app?value=1",
        ],
    );
    for line in [
        "user add root:secret",
        "user add alice:wonder",
        "role add app",
        "role grant app --path=/app --read",
        "user grant alice --roles=app",
        "--api=v2 role add guest",
        "--api=v2 role grant guest --path=/* --read",
        "--api=v2 auth enable",
    ] {
        ctl.run(&on(&source, line));
    }
    ctl.fails(
        &on(&source, "snapshot save backup"),
        "Insufficient credentials",
    );
    ctl.fails(
        &on(&source, "-u alice:wonder snapshot save backup"),
        "root role",
    );
    assert_eq!(raise_index(&source, 99).status, 401);
    ctl.run(&on(&source, "-u root:secret snapshot save backup"));
    assert_eq!(
        ctl.path("backup")
            .metadata()
            .expect("saved")
            .permissions()
            .mode()
            & 0o77,
        0
    );

    ctl.run("snapshot restore backup");
    // The first start completes the restore; a crash after it must lose nothing.
    drop(ctl.serve("default.quorate"));
    let restored = ctl.serve("default.quorate");
    for (target, status) in [("/v2/keys/app", 200), ("/v2/keys/empty", 401)] {
        assert_eq!(status_as(&restored, "alice:wonder", target).await, status);
    }
    assert!((480..=600).contains(&keys(restored.address, "GET", "/empty").number("ttl")));
    assert!((780..=900).contains(&keys(restored.address, "GET", "/_h/%ff").number("ttl")));
    ctl.run(&on(&restored, "-u root:secret snapshot save again"));
    let records = decode(&fs::read(ctl.path("again")).expect("saved")).expect("intact");
    let first = records.iter().find_map(|record| record.value());
    assert_eq!(**first.expect("a key"), *b"\0\xfe");
}

#[test]
fn restoring_twice_repeats_no_index_and_restored_keys_expire() {
    let ctl = Ctl::new();
    let mut records = sample();
    records.truncate(4);
    if let quorate_core::store::backup::Record::Key { node, .. } = &mut records[1] {
        node.ttl = Some(std::time::Duration::from_millis(100));
    }
    fs::write(ctl.path("backup"), encode(records)).expect("written");
    let starts = ["exact --bump-revision=50", "first", "second"].map(|target| {
        let restored = ctl.json(&format!("snapshot restore backup --data-dir={target}"));
        let index = restored["index"].as_u64().expect("an index");
        let server = ctl.serve(restored["dataDir"].as_str().expect("a path"));
        let event = watch_from(server.address, "/c", index + 1);
        assert_eq!(event.document()["action"], "expire");
        index
    });
    assert_eq!(starts[0], 350);
    assert!(starts[2] > starts[1] + 1000, "{starts:?}");
}

#[test]
fn bad_files_flags_and_targets_are_refused_with_nothing_changed() {
    let ctl = Ctl::new();
    let good = encode(sample());
    let altered = |offset: usize| [&good[..offset], &[9], &good[offset + 1..]].concat();
    let (mut orphan, mut unsorted) = (sample(), sample());
    orphan.remove(2);
    unsorted.swap(0, 1);
    fs::create_dir(ctl.path("empty")).expect("created");
    for (file, reason) in [
        (good[..good.len() - 1].to_vec(), "truncated"),
        (altered(400), "checksum mismatch"),
        (altered(16), "format 9"),
        (altered(0), "not a quorate backup"),
        (good.repeat(2), "data follows"),
        (b"\x1f\x8b\x08\0".to_vec(), "decompress it"),
        (encode(orphan), "/a/_b"),
        (encode(unsorted), "out of order"),
    ] {
        fs::write(ctl.path("backup"), file).expect("written");
        ctl.fails("snapshot restore backup --data-dir=new/data", reason);
        ctl.fails(
            "snapshot restore backup --data-dir=empty --skip-hash-check",
            reason,
        );
        assert!(!ctl.path("new").exists());
        assert_eq!(ctl.path("empty").read_dir().expect("kept").count(), 0);
    }
    fs::write(ctl.path("backup"), good).expect("written");
    ctl.fails("--endpoints=127.0.0.1:0 import backup", "snapshot restore");
    ctl.run("snapshot restore backup --data-dir=empty --initial-cluster=default=https://a:1");
    let before = files(&ctl.path(""));
    for (flags, reason) in [
        ("--data-dir=empty", "not empty"),
        ("--data-dir=.", "not empty"),
        ("--initial-cluster=a=http://a:1", "does not list"),
        (
            "--initial-advertise-peer-urls=http://a:1",
            "needs --initial-cluster",
        ),
        ("--bump-revision=18446744073709551615", "is above"),
    ] {
        ctl.fails(&format!("snapshot restore backup {flags}"), reason);
    }
    assert!(files(&ctl.path("")) == before);
}

#[test]
fn a_restore_takes_etcds_defaults_when_they_are_spelled_out() {
    let ctl = Ctl::new();
    fs::write(ctl.path("backup"), encode(sample())).expect("written");
    let (_, warnings) = ctl.run(
        "snapshot restore backup --data-dir= --wal-dir= \
         --initial-advertise-peer-urls=http://localhost:2380",
    );
    assert!(!warnings.contains("--wal-dir"), "{warnings}");
    assert!(ctl.path("default.quorate").is_dir());
}

#[test]
fn only_etcdutl_restores_into_etcds_default_directory() {
    let ctl = Ctl::new();
    fs::write(ctl.path("backup"), encode(sample())).expect("written");
    let restore = |program| {
        let mut command = quoratectl(&ctl.path(""));
        command
            .arg0(program)
            .args(["snapshot", "restore", "backup", "--name=m1"]);
        command.output().expect("the program runs")
    };
    assert!(restore("etcdutl").status.success());
    assert!(ctl.path("m1.etcd").is_dir() && !ctl.path("m1.quorate").exists());
    fs::remove_dir_all(ctl.path("m1.etcd")).expect("removed");

    assert!(restore("etcdctl").status.success());
    // A server without `--data-dir` would prefer that directory.
    let refusal = String::from_utf8(restore("etcdutl").stderr).expect("UTF-8");
    assert!(refusal.contains("m1.quorate holds data"), "{refusal}");
}

#[test]
fn a_failed_download_keeps_the_previous_backup() {
    let ctl = Ctl::new();
    fs::write(ctl.path("backup"), "previous").expect("written");
    let before = files(&ctl.path(""));
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .find(String::is_empty);
            let head = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n";
            let _ = stream.write_all(&[head, &encode(sample())[..512]].concat());
        }
    });
    ctl.fails(
        &format!("--endpoints={address} snapshot save backup"),
        "truncated",
    );
    assert_eq!(files(&ctl.path("")), before);
}

#[tokio::test]
async fn only_members_restored_from_one_file_form_a_cluster() {
    let ctl = Ctl::new();
    fs::write(ctl.path("one"), encode(sample())).expect("written");
    fs::write(ctl.path("other"), encode(sample()[..4].to_vec())).expect("written");
    // As with etcd, the list of members is given to the restore and not to the server.
    let mut cluster =
        Cluster::new(2, &[]).with_bootstrap_flag("--initial-cluster-token=ignored".into());
    let members = cluster.initial_cluster_flag();
    let flags =
        |file, member| format!("{file} --name=m{member} {members} --initial-cluster-token=t");
    restore_member(&ctl, &cluster, 0, &flags("one", 0));
    cluster.run(0);
    cluster.set_flags(1, vec![members.clone(), "--initial-cluster-token=t".into()]);
    for file in [None, Some("other")] {
        if let Some(file) = file {
            restore_member(&ctl, &cluster, 1, &flags(file, 1));
        }
        cluster
            .run_until_logged(1, "from the same backup file")
            .await;
        cluster.kill(1);
        assert!(
            (0..2)
                .all(|member| !quorate_runtime::internal::is_initialized(cluster.data_dir(member)))
        );
        fs::remove_dir_all(cluster.data_dir(1)).expect("removed");
    }
    restore_member(&ctl, &cluster, 1, &flags("one", 1));
    cluster.run(1);
    cluster.leader().await;
    assert_eq!(
        keys(cluster.addresses()[1], "GET", "/c").field("value"),
        "text"
    );
}

#[tokio::test]
async fn a_member_that_joins_a_restored_cluster_gets_the_data() {
    let ctl = Ctl::new();
    fs::write(ctl.path("backup"), encode(sample()[..4].to_vec())).expect("written");
    let mut cluster = Cluster::new(2, &["--initial-cluster-state=existing"]);
    let alone = format!(
        "backup --name=m0 --initial-cluster=m0={}",
        cluster.peer_url(0)
    );
    restore_member(&ctl, &cluster, 0, &alone);
    cluster.run(0);
    cluster.leader().await;
    let addresses = cluster.addresses();
    let add = format!("--api v2 member add m1 {}", cluster.peer_url(1));
    ctl.run(&format!("--endpoints={} {add}", addresses[0]));
    cluster.run(1);
    cluster.leader().await;
    // The new member refuses reads while it lags behind the leader.
    let read = || async { unless_unavailable(keys(addresses[1], "GET", "/c")) };
    let response = cluster.until("the new member serves a read", read).await;
    assert_eq!(response.field("value"), "text");
    cluster.wait_for_agreement().await;
}

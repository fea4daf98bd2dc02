//! Tests of continuous backup in operation: restores by time, encryption, access control,
//! retention, and destinations that several processes or clusters share.

use std::fs;
use std::io::Read as _;
use std::thread::sleep;
use std::time::Duration;

use quorate_backup::archive::{now_ms, time_text};
use serde_json::json;

use super::damage::field;
use super::{
    CHECKSUM_BYTES, HEADER_BYTES, SHORT_LOG, call, extract, extract_at, fails, objects, put, send,
    succeeds, timelines,
};
use crate::support::authority::Authority;
use crate::support::backup::Runner;
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::files::files;
use crate::support::session::basic;
use crate::support::tls_files::TlsFiles;
use crate::support::v3::b64;

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    memchr::memmem::find(bytes, part).is_some()
}

#[tokio::test]
async fn changes_that_are_fetched_late_keep_their_times() {
    let mut cluster = Cluster::start(1, SHORT_LOG).await;
    let members = cluster.addresses();
    Runner::start(&cluster, "--to archive").catch_up();
    let times = ["a", "b", "c"].map(|value| {
        put(&members, "key", value);
        // The member timestamps a write in the round that sends its response, so the write above
        // has its timestamp before this one is applied.
        put(&members, "filler", &"x".repeat(8192));
        sleep(Duration::from_millis(5));
        let time = time_text(now_ms());
        sleep(Duration::from_millis(100));
        (value, time)
    });
    cluster.shut_down(0).await;
    cluster.run(0);
    put(&members, "key", "d");
    Runner::start(&cluster, "--to archive").catch_up();
    for (value, time) in times {
        assert_eq!(extract_at(&cluster, &time)["key"], value, "{time}");
    }
}

#[tokio::test]
async fn an_undo_to_the_revision_of_a_full_backup_has_no_warning() {
    let cluster = Cluster::start(1, &[]).await;
    let members = cluster.addresses();
    let revision = put(&members, "key", "good");
    Runner::start(&cluster, "--to archive").catch_up();
    put(&members, "key", "bad");
    let undo = format!("undo key --from archive --to {revision} --yes --settle=0s");
    let output = succeeds(&cluster, &undo);
    assert!(output.contains("Restored 1 key."), "{output}");
    assert!(!output.contains("Warning"), "{output}");
    let list = succeeds(&cluster, "backup list --from archive");
    assert!(list.contains(": 1 full backup and "), "{list}");
}

#[tokio::test]
async fn each_revision_of_keys_that_expire_together_can_be_restored() {
    let cluster = Cluster::start(1, &[]).await;
    let members = cluster.addresses();
    let runner = Runner::caught_up(&cluster, "--to archive");
    let writes = (0..8).map(|key| {
        let (members, target) = (members.clone(), format!("/v2/keys/{key}?value=v&ttl=2"));
        std::thread::spawn(move || send(&members, "PUT", &target, "").index())
    });
    let writes: Vec<_> = writes.collect();
    let index = writes
        .into_iter()
        .map(|it| it.join().unwrap())
        .max()
        .unwrap();
    let count = || {
        call(
            &members,
            "kv/range",
            json!({"key": "AA==", "range_end": "AA=="}),
        )
    };
    runner.until("expiry", || count()["kvs"].is_null().then_some(()));
    let last = put(&members, "last", "");
    runner.catch_up();
    // The final 8 revisions before the last one differ by one key each.
    let count = |point: String| extract_at(&cluster, point).len();
    let counts: Vec<_> = (last - 9..last).map(|it| count(it.to_string())).collect();
    assert!(counts.windows(2).all(|it| it[0].abs_diff(it[1]) == 1));
    assert_eq!(counts[8], 0);
    assert!(count(format!("index:{index}")) > 0);
}

#[tokio::test]
async fn a_backup_needs_root_and_holds_no_secret_of_the_cluster() {
    let mut cluster = Cluster::start(1, &[]).await;
    let members = cluster.addresses();
    let plain = Runner::caught_up(&cluster, "--to archive --username root:pw");
    put(&members, "key", "classified");
    for line in [
        "user add root:pw",
        "user add bob:pw",
        "user grant-role root root",
        "auth enable",
    ] {
        succeeds(&cluster, &format!("--api v3 {line}"));
    }
    call(
        &members,
        "auth/authenticate",
        json!({"name": "root", "password": "pw"}),
    );
    let bob = basic("bob:pw");
    for (method, target) in [
        ("GET", "/admin/backup/image"),
        ("GET", "/admin/log?after=0-0-0"),
        ("PUT", "/admin/log"),
    ] {
        let mut client = cluster.client(0).await;
        let headers = [("Authorization", &*bob)];
        let response = client.ask_with(method, target, &headers, "").await;
        assert_eq!(response.status, 401, "{target}");
        assert_eq!(send(&members, method, target, "").status, 401, "{target}");
    }
    Runner::start(&cluster, "--to denied --username bob:pw")
        .wait_for_log("must have the root role");

    let public = succeeds(&cluster, "backup keygen key.txt");
    let public = public.lines().next().unwrap();
    succeeds(&cluster, "backup keygen wrong.txt");
    fails(&cluster, "backup keygen key.txt", &["the file exists"]);
    fails(
        &cluster,
        "backup run --to x --recipient y",
        &["not an age public key"],
    );
    let flags = format!("--to encrypted --username root:pw --recipient {public}");
    Runner::start(&cluster, &flags).catch_up();
    // Resuming needs no private key either.
    succeeds(&cluster, "--api v3 --user root:pw put later classified");
    Runner::start(&cluster, &flags).catch_up();
    for (name, bytes) in files(&cluster.path("encrypted")) {
        let is_finished = name.extension().is_some_and(|it| it == "qb");
        assert!(!is_finished || bytes[HEADER_BYTES..].starts_with(b"age-encryption.org/v1"));
    }
    let line = "backup extract file --from encrypted --at latest";
    fails(&cluster, line, &["is encrypted", "--identity"]);
    fails(
        &cluster,
        &format!("{line} --identity wrong.txt"),
        &["cannot decrypt"],
    );
    let found = extract(&cluster, "--from encrypted --at latest --identity key.txt");
    assert!(found.len() == 2 && found["later"] == "classified");
    let verify = |flags| timelines(&cluster, &format!("verify --from encrypted{flags}"));
    assert_eq!(verify("")[0]["replayed"], false);
    assert_eq!(verify(" --identity key.txt")[0]["replayed"], true);

    // Replaying matches the member's hash, although the secrets are left out.
    plain.catch_up();
    drop(plain);
    Runner::start(
        &cluster,
        "--to archive --username root:pw --full-interval=10ms",
    )
    .wait_for_log("a full");
    succeeds(&cluster, "backup verify --from archive");
    cluster.kill(0);
    fs::create_dir(cluster.path("tables")).unwrap();
    let state =
        quorate_runtime::internal::read_stopped(cluster.data_dir(0), &cluster.path("tables"));
    let state = state.unwrap().snapshot;
    let mut contents = Vec::new();
    for object in [objects(&cluster, "full"), objects(&cluster, "log")].concat() {
        let bytes = fs::read(object).unwrap();
        let decoder = zstd::Decoder::new(&bytes[HEADER_BYTES..bytes.len() - CHECKSUM_BYTES]);
        decoder.unwrap().read_to_end(&mut contents).unwrap();
    }
    assert!(contains(&contents, b"classified"));
    assert!(!contains(&contents, state.auth().token_secret().unwrap()));
}

#[tokio::test]
async fn an_idle_time_before_a_clean_stop_can_be_restored() {
    let cluster = Cluster::start(1, &[]).await;
    put(&cluster.addresses(), "key", "last");
    let runner = Runner::caught_up(&cluster, "--to archive");
    let time = time_text(now_ms());
    assert_eq!(runner.stop(), Some(0));
    assert_eq!(extract_at(&cluster, &time)["key"], "last");
}

#[tokio::test]
async fn two_processes_share_a_destination_while_old_objects_are_deleted() {
    let cluster = Cluster::start(1, &[]).await;
    let flags = "--to archive --full-interval=300ms --retention=700ms";
    let runners = [(); 2].map(|()| Runner::start(&cluster, flags));
    runners.iter().for_each(Runner::catch_up);
    let (mut written, mut deletions) = (Vec::new(), 0);
    // Both processes may log one deletion, and several full backups may precede the first write.
    let has_first_revision = || {
        let backups = objects(&cluster, "full");
        backups.iter().any(|it| field(it, 4) == "1")
    };
    while deletions < 3 || has_first_revision() {
        let value = written.len().to_string();
        written.push((put(&cluster.addresses(), "key", &value), value));
        runners[written.len() % 2].catch_up();
        let logs = runners.iter().map(Runner::log);
        deletions = logs.map(|it| it.matches("deleted objects").count()).sum();
        assert!(written.len() < 1000, "{}", runners[0].log());
    }
    for runner in runners {
        runner.stop();
    }
    // The start of the retention period, which must still be restorable.
    let limit = now_ms() - 700;
    let report = &timelines(&cluster, "verify --from archive")[0];
    let first = &report["restorable"][0]["from"];
    assert!(first["revision"].as_i64() > Some(1), "{report}");
    let line = format!(
        "backup extract file --from archive --at {}",
        time_text(limit)
    );
    let output = super::text(&super::ctl(&cluster, &line));
    assert!(!output.contains("earliest"), "{output}");
    for (revision, value) in written.iter().rev().take(5) {
        if first["revision"].as_i64() <= Some(*revision) {
            assert_eq!(extract_at(&cluster, revision)["key"], *value);
        }
    }
}

#[tokio::test]
async fn a_restored_or_rolled_back_cluster_gets_a_timeline_of_its_own() {
    let mut cluster = Cluster::start(1, &[]).await;
    let members = cluster.addresses();
    let runner = Runner::caught_up(&cluster, "--to archive");
    put(&members, "key", "first");
    runner.catch_up();
    cluster.kill(0);
    cluster.save_data(0);
    cluster.run(0);
    put(&members, "key", "rolled back");
    runner.catch_up();

    cluster.revert_data(0);
    cluster.run(0);
    put(&members, "key", "second");
    runner.catch_up();
    runner.wait_for_log("the cluster's log went back");
    assert!(runner.metric("last_cluster_change_timestamp_seconds") > 0.0);
    fails(
        &cluster,
        "backup verify --from archive",
        &["lacks writes of"],
    );

    cluster.wipe(0);
    let line = "snapshot restore --from archive --at latest --data-dir m0";
    fails(&cluster, line, &["several timelines", "--timeline"]);
    let name = |it: &serde_json::Value| it["timeline"].as_str().unwrap().to_owned();
    let second = name(&timelines(&cluster, "list --from archive")[1]);
    succeeds(&cluster, &format!("{line} --timeline {second}"));
    cluster.run(0);
    let restored = call(&members, "kv/range", json!({ "key": b64("key") }));
    assert_eq!(restored["kvs"][0]["value"], b64("second"));
    put(&members, "key", "third");
    runner.catch_up();
    runner.wait_for_log("holds another cluster's backup");

    let found = timelines(&cluster, "verify --from archive");
    let found = found
        .iter()
        .map(|it| format!("--from archive --at latest --timeline {}", name(it)));
    let found: Vec<_> = found
        .map(|it| extract(&cluster, &it)["key"].clone())
        .collect();
    assert_eq!(found, ["rolled back", "second", "third"]);
}

#[tokio::test]
async fn clients_that_stop_reading_hold_little_and_delay_nothing() {
    let cluster = Cluster::start(1, &[]).await;
    let members = cluster.addresses();
    assert_eq!(send(&members, "PUT", "/admin/log", "").status, 200);
    for key in 0..10 {
        put(&members, &key.to_string(), &"x".repeat(400_000));
    }
    // A member serves four full backups at once.
    let mut stalled = Vec::new();
    for expected in [200, 200, 200, 200, 503] {
        let mut client = Client::connect_narrow(members[0]).await;
        assert_eq!(client.open("/admin/backup/image").await.status, expected);
        stalled.push(client);
    }
    put(&members, "key", "value");
    assert_eq!(send(&members, "GET", "/admin/log?after=x", "").status, 400);
    drop(stalled);
    Runner::start(&cluster, "--to archive").catch_up();
    assert_eq!(extract_at(&cluster, "latest").len(), 11);
}

#[tokio::test]
async fn a_purge_erases_the_retained_log_without_leaving_a_gap() {
    let cluster = Cluster::start(1, &[]).await;
    let members = cluster.addresses();
    let runner = Runner::caught_up(&cluster, "--to archive");
    let leaked = put(&members, "key", "classified");
    put(&members, "key", "public");
    runner.catch_up();
    let is_retained = || {
        let retained = files(&cluster.data_dir(0).join("backup-log"));
        retained.values().any(|it| contains(it, b"classified"))
    };
    assert!(is_retained());

    // The backup stops once it has stored the purge entry. The member takes another write before
    // it erases its log.
    std::thread::scope(|scope| {
        scope.spawn(|| succeeds(&cluster, "purge now --yes"));
        let has_begun = || cluster.log(0).contains("for a purge").then_some(());
        runner.until("the purge", has_begun);
        runner.catch_up();
        drop(runner);
        put(&members, "key", "later");
    });
    assert!(!is_retained());
    Runner::start(&cluster, "--to archive").catch_up();
    succeeds(&cluster, "backup verify --from archive");
    assert_eq!(extract_at(&cluster, "latest")["key"], "later");
    assert_eq!(extract_at(&cluster, leaked)["key"], "classified");
}

#[test]
fn a_running_backup_uses_a_renewed_certificate() {
    let (mut cluster, files) = (Cluster::new(1, &[]), TlsFiles::new());
    let url = files.run_member(&mut cluster);

    let (cert, key) = files.save("own", Authority::new("other").sign("backup", |_| {}));
    let (ca, cert, key) = (files.flag("ca-file", "ca"), cert.display(), key.display());
    let tls = format!("{ca} --cert-file={cert} --key-file={key}");
    let runner = Runner::start(&cluster, &format!("--to=archive --endpoints={url} {tls}"));
    // It serves metrics once it has read the files.
    runner.scrape();
    assert!(objects(&cluster, "full").is_empty());

    files.save("own", files.authority.sign("backup", |_| {}));
    runner.catch_up();
    assert_eq!(objects(&cluster, "full").len(), 1);
}

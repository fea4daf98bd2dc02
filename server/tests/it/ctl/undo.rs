//! Tests of `quoratectl undo`, which returns a prefix to an earlier state, taken from history or
//! from a backup.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use quorate_backup::archive::{now_ms, time_text};
use quorate_client::GrpcClient;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::time::sleep;

use super::{Ctl, Finished, Running, with_client, with_cluster, with_server};
use crate::support::backup::Runner;
use crate::support::cluster::Cluster;
use crate::support::ctl::output_of;
use crate::support::harness::Scratch;
use crate::support::v3::{
    connect, delete, get, grant, put, put_leased, put_op, range_request, txn_request,
};
use crate::support::wait::{eventually, ok_unless_unavailable};
use crate::support::{assert_contains, exit};

/// Each key's value and lease ID.
type Contents = BTreeMap<Bytes, (Bytes, i64)>;

pub(super) async fn contents(client: &GrpcClient) -> (i64, Contents) {
    let all = client.range(range_request("\0", "\0")).await;
    let all = all.expect("a range");
    let kvs = all.kvs.into_iter().map(|kv| (kv.key, (kv.value, kv.lease)));
    (all.header.expect("a header").revision, kvs.collect())
}

async fn value(client: &GrpcClient, key: &str) -> Option<Bytes> {
    get(client, key).await.map(|kv| kv.value)
}

/// Starts an undo, and waits until it has shown its plan.
pub(super) async fn preview(ctl: &Ctl, arguments: &str) -> Running {
    let mut running = Running::with_stdin(&mut ctl.command(arguments), Stdio::piped());
    while !running.line().await.ends_with("to delete.") {}
    running
}

pub(super) async fn respond(running: &mut Running, line: &str) {
    let mut stdin = running.child.stdin.take().expect("piped");
    stdin.write_all(line.as_bytes()).await.expect("written");
}

#[track_caller]
fn assert_shows(finished: &Finished, text: &str) {
    assert!(finished.stdout.contains(text), "{text:?}: {finished:?}");
}

#[tokio::test]
async fn an_undo_never_moves_to_another_cluster() {
    let mut own = Cluster::start(1, &[]).await;
    let mut other = Cluster::start(1, &[]).await;
    let ctl = Ctl::new(&[own.addresses(), other.addresses()].concat());
    let before = put(&connect(own.addresses()[0]), "/app/a", "v").await;
    Ctl::new(&own.addresses()).ok("--api v3 del /app/a").await;
    let undo = format!("undo /app/ --to {before}");
    ctl.rejects(&format!("{undo} -y"), "two clusters").await;

    other.kill(0);
    let mut running = preview(&ctl, &undo).await;
    own.kill(0);
    other.run(0);
    other.leader().await;
    respond(&mut running, "y\n").await;
    running.fails(exit::REQUEST_FAILED, "two clusters").await;
    assert_eq!(get(&connect(other.addresses()[0]), "/app/a").await, None);
}

#[tokio::test]
async fn the_error_for_a_time_before_the_cluster_has_a_command_that_works() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    let client = connect(cluster.addresses()[0]);
    // Returns the output of the suggested command.
    let follow = async |line: String| {
        let failed = ctl.exits(&line, exit::REQUEST_FAILED).await;
        let advice = failed.stderr.lines().next_back().expect("advice");
        assert!(advice.is_ascii() && !advice.contains("secret"), "{advice}");
        output_of(Command::new("bash").args(["-c", advice])).await
    };
    for (prefix, user) in [
        ("/a'$(b)*", "-uapp:secret"),
        ("/'\u{202e}\n", "--user app:secret"),
    ] {
        put(&client, prefix, "kept").await;
        delete(&client, prefix, "").await;
        put(&client, "/other", "later").await;
        follow(format!(
            "undo {prefix} --to 10m --until=5m -y --settle=0s {user}"
        ))
        .await;
        assert_eq!(value(&client, prefix).await, Some("kept".into()));
    }
    put(&client, "/u/a", "kept").await;
    let mistake = put(&client, "/u/a", "wrong").await;
    put(&client, "/u/b", "kept").await;
    follow(format!("undo /u/ --to 9m --until {mistake} -y --settle=0s")).await;
    for key in ["/u/a", "/u/b"] {
        assert_eq!(value(&client, key).await, Some("kept".into()));
    }
    assert_contains(&follow("history /o --until 10m".to_owned()).await, "later");
}

#[tokio::test]
async fn a_prefix_returns_to_a_compacted_revision_or_time_without_v2() {
    let (_server, ctl, client) = with_client(&["--enable-v2=false"]).await;
    grant(&client, 7, 600).await;
    put_leased(&client, b"app/\xff", b"\0\xfe", 0).await;
    put_leased(&client, b"app/leased", b"", 7).await;
    put(&client, "app/changed", "old").await;
    put(&client, "app/same", "1").await;
    let (revision, mut expected) = contents(&client).await;
    let time = ctl.json("history app/").await["time"].clone();
    sleep(Duration::from_millis(5)).await;
    ctl.ok("del --prefix app/").await;
    for (key, value) in [("changed", "new"), ("same", "1"), ("added", "2")] {
        put(&client, &format!("app/{key}"), value).await;
    }
    let last = put(&client, "apple", "kept").await;
    expected.insert("apple".into(), ("kept".into(), 0));
    ctl.ok(&format!("compaction {last}")).await;

    let (undo, damaged) = (
        format!("undo app/ --to {revision}"),
        contents(&client).await,
    );
    assert_eq!(
        ctl.ok(&format!("{undo} --dry-run")).await,
        "Restoring the prefix \"app/\" to revision 5:\n\
         delete    app/added  [now: 2]\n\
         update    app/changed = old  [now: new]\n\
         create    app/leased =   [with its lease 0000000000000007]\n\
         create    app/\\xff = (binary, 2 bytes)\n\
         3 keys to write, 1 to delete.\n"
    );
    ctl.rejects(&undo, "--yes").await;
    let mut declined = preview(&ctl, &undo).await;
    respond(&mut declined, "\n").await;
    declined.exits(exit::FAILURE).await;
    ctl.rejects("undo app/ --to 99", "after the current").await;
    ctl.rejects("undo app/ --to 2999-01-01T00:00:00Z", "future")
        .await;
    ctl.rejects("undo app/ --to 5 --until 4", "swap").await;
    ctl.rejects("undo app/", "--to").await;
    assert_eq!(contents(&client).await, damaged);

    let by_time = format!("undo app/ -y --to {}", time.as_str().expect("a time"));
    assert_eq!(ctl.json(&by_time).await["restored"], 4);
    assert_eq!(contents(&client).await.1, expected);
    assert!(ctl.ok(&undo).await.ends_with("Nothing differs.\n"));
    ctl.ok(&format!("--api v3 undo app/ -y --to {last}")).await;
    assert_eq!(contents(&client).await.1, damaged.1);
}

#[tokio::test]
async fn keys_that_change_meanwhile_are_reported_and_kept() {
    let (_server, ctl, client) = with_client(&[]).await;
    for key in ["/a", "/b", "/c"] {
        put(&client, key, "old").await;
    }
    ctl.ok("del --prefix /").await;
    put(&client, "/b", "wrong").await;
    let until = put(&client, "/d", "wrong").await;
    let mut undo = preview(&ctl, "undo / --to 4").await;
    for key in ["/a", "/b", "/d"] {
        put(&client, key, "theirs").await;
    }
    respond(&mut undo, "y\n").await;
    let finished = undo.exits(exit::INCOMPLETE).await;
    let repeat = format!("--to 4 --until {until}");
    assert!(finished.stderr.contains(&repeat), "{finished:?}");
    let repeated = ctl
        .exits(&format!("undo / -y {repeat}"), exit::INCOMPLETE)
        .await;
    for key in ["/a", "/b", "/d"] {
        assert_shows(&finished, &format!("conflict  {key} "));
        assert_shows(&repeated, &format!("conflict  {key} "));
        assert_eq!(value(&client, key).await, Some("theirs".into()));
    }
    assert_eq!(value(&client, "/c").await, Some("old".into()));
}

#[tokio::test]
async fn expired_keys_are_made_permanent_only_on_request() {
    let (_server, ctl, client) = with_client(&[]).await;
    grant(&client, 7, 600).await;
    grant(&client, 8, 600).await;
    put_leased(&client, b"/d/revoked", b"1", 7).await;
    put_leased(&client, b"/d/late", b"1", 8).await;
    ctl.ok("set /d/plain 1").await;
    ctl.ok("set /d/long 1 --ttl 1000").await;
    ctl.set("/d/sub/_hidden").await;
    ctl.ok("set /d/short 1 --ttl 1").await;
    let is_expired = async || get(&client, "/d/short").await.is_none();
    eventually("the key expires", is_expired).await;
    assert_eq!(ctl.json("history /d/").await["type"], "expire");
    ctl.ok("lease revoke 7").await;
    ctl.ok("rm --recursive /d").await;

    let plan = ctl.exits("undo /d/ --to 7 --dry-run", 0).await;
    assert_shows(&plan, "/d/revoked  [its lease 0000000000000007 has ended]");
    assert_shows(&plan, "expired   /d/short  [its TTL has ended]");
    let mut undo = preview(&ctl, "undo /d/ --to 7").await;
    ctl.ok("lease revoke 8").await;
    respond(&mut undo, "yes\n").await;
    assert_shows(&undo.exits(0).await, "expired   /d/late ");
    assert_eq!(contents(&client).await.1.len(), 3);
    assert_eq!(ctl.ok("--api v2 get /d/sub/_hidden").await, "value\n");
    let ttl = ctl.json("--api v2 get /d/long").await["node"]["ttl"].as_u64();
    assert!((Some(800)..=Some(1001)).contains(&ttl), "{ttl:?}");

    for restored in [3, 0] {
        let summary = ctl.json("undo /d/ --to 7 -y --expired permanent").await;
        assert_eq!(summary["restored"], restored, "{summary}");
    }
    let leased = contents(&client)
        .await
        .1
        .into_iter()
        .filter(|(_, (_, lease))| *lease != 0);
    assert!(leased.map(|(key, _)| key).eq(["/d/long"]));
}

#[tokio::test]
async fn a_value_whose_ttl_ends_during_the_prompt_does_not_replace_a_live_key() {
    let (_server, ctl, client) = with_client(&[]).await;
    ctl.ok("set /key old --ttl 2").await;
    ctl.ok("set /key new").await;
    ctl.ok("set /other new").await;
    let mut undo = preview(&ctl, "undo / --to 2").await;
    sleep(Duration::from_secs(3)).await;
    respond(&mut undo, "y\n").await;
    assert_shows(&undo.exits(0).await, "Restored 1 key.");
    assert_eq!(value(&client, "/key").await, Some("new".into()));
}

#[tokio::test]
async fn keys_end_with_their_directories_from_history_and_from_a_backup() {
    let scratch = Scratch::new();
    let file = scratch.join("saved").display().to_string();
    for is_backup in [false, true] {
        let (_server, ctl, client) = with_client(&[]).await;
        for key in ["/long/sub/a", "/plain/sub/a"] {
            put(&client, key, "v").await;
        }
        ctl.ok("updatedir /long --ttl 1000").await;
        // On a slow machine, the directory may expire before it is saved.
        let (mut to, mut ttl) = (0, 1);
        while get(&client, "/short/sub/a").await.is_none() {
            put(&client, "/short/sub/a", "v").await;
            to = put(&client, "/short/sub/deleted", "v").await;
            ttl *= 2;
            ctl.ok(&format!("updatedir /short --ttl {ttl}")).await;
            ctl.ok(&format!("snapshot save {file}")).await;
        }
        let source = if is_backup {
            format!("--from {file}")
        } else {
            format!("--to {to}")
        };
        ctl.ok("del /short/sub/deleted").await;
        ctl.ok("rm --recursive /long").await;
        // This TTL is one of the mistakes.
        ctl.ok("updatedir /plain --ttl 1").await;
        let is_expired = async || contents(&client).await.1.is_empty();
        eventually("the directories expire", is_expired).await;
        let undo = |prefix: &str| format!("undo {prefix} {source} -y --settle 0");
        assert_eq!(ctl.json(&undo("/short/sub/")).await["expired"], 2);
        for restored in [2, 0] {
            assert_eq!(ctl.json(&undo("/")).await["restored"], restored);
        }
        let ttl = ctl.json("--api v2 get /long/sub/a").await["node"]["ttl"].as_u64();
        assert!((Some(800)..=Some(1001)).contains(&ttl), "{ttl:?}");
        assert_eq!(get(&client, "/plain/sub/a").await.expect("a key").lease, 0);
    }
}

#[tokio::test]
async fn a_mistaken_ttl_is_removed_from_a_key_and_reported_for_a_directory() {
    let (server, ctl, client) = with_client(&[]).await;
    for key in ["/keys/kept", "/keys/lost", "/directory/a"] {
        put(&client, key, "v").await;
    }
    // Times are accurate to about 0.1 s.
    sleep(Duration::from_millis(500)).await;
    let time = time_text(now_ms());
    sleep(Duration::from_millis(500)).await;
    for (key, ttl) in [("kept", 1000), ("lost", 1)] {
        let target = format!("/v2/keys/keys/{key}?refresh=true&prevExist=true&ttl={ttl}");
        assert_eq!(server.put(&target, "").await.status, 200);
    }
    ctl.ok("updatedir /directory --ttl 1000").await;
    let is_expired = async || get(&client, "/keys/lost").await.is_none();
    eventually("the key expires", is_expired).await;
    let undo = |prefix: &str| format!("undo {prefix} --to {time} -y --settle 0");
    assert_eq!(ctl.json(&undo("/keys/")).await["restored"], 2);
    for key in ["kept", "lost"] {
        let node = &ctl.json(&format!("--api v2 get /keys/{key}")).await["node"];
        assert_eq!(
            (node["value"].as_str(), node["ttl"].as_u64()),
            (Some("v"), None)
        );
    }
    ctl.fails(&undo("/"), exit::INCOMPLETE, "/directory has got a TTL")
        .await;
    ctl.ok("updatedir /directory --ttl 0").await;
    assert_eq!(ctl.json(&undo("/")).await["restored"], 0);
}

#[tokio::test]
async fn a_directory_that_hides_a_restored_key_is_reported() {
    let (_server, ctl, client) = with_client(&[]).await;
    let to = put(&client, "/a", "v").await;
    ctl.ok("rm /a").await;
    ctl.ok("set /a/b w").await;
    let undo = format!("undo / --to {to} -y --settle 0");
    ctl.fails(&undo, exit::INCOMPLETE, "hides the restored key /a")
        .await;
    ctl.ok("rm --recursive /a").await;
    ctl.ok(&undo).await;
    assert_eq!(ctl.json("--api v2 get /a").await["node"]["value"], "v");
}

#[tokio::test]
async fn lock_keys_are_restored_only_on_request() {
    let (_server, ctl, client) = with_client(&[]).await;
    for id in [26, 27] {
        grant(&client, id, 600).await;
    }
    put_leased(&client, b"/lock/1a", b"", 26).await;
    let v2 = ctl.json("mk --in-order /_locks/v2 x --ttl 1000").await;
    ctl.ok("del /lock/1a").await;
    ctl.ok(&format!(
        "rm {}",
        v2["node"]["key"].as_str().expect("a key")
    ))
    .await;
    put_leased(&client, b"/lock/1b", b"", 27).await;
    let before = contents(&client).await;
    let undo = ctl.exits("undo / --to 3 -y", 0).await;
    assert_eq!(contents(&client).await, before);
    assert_shows(&undo, "lock      /lock/1a ");
    assert_shows(&undo, "Skipping 3 keys of locks");
    let forced = ctl
        .json("undo / --to 3 -y --include-locks --settle 0")
        .await;
    assert_eq!(forced["restored"], 3);
}

#[tokio::test]
async fn without_a_lease_the_undo_asks_whether_the_controllers_are_stopped() {
    let (_server, ctl, client) = with_client(&[]).await;
    let key = "/registry/pods/shop/a";
    put(&client, key, "pod").await;
    delete(&client, key, "").await;
    let question = "Is every kube-controller-manager stopped?";
    ctl.rejects("undo /registry/ --to 2", question).await;
    assert!(get(&client, key).await.is_none());
    ctl.warns(
        "undo /registry/ --to 2 -y --settle 1ms",
        "--leader-elect=false",
    )
    .await;
}

#[tokio::test]
async fn a_running_controller_manager_is_named_first_and_its_deletions_fail_the_undo() {
    let (_server, ctl, client) = with_client(&[]).await;
    let object = r#"{"apiVersion":"v1","metadata":{}}"#;
    let being_deleted = r#"{"apiVersion":"v1","metadata":{"deletionTimestamp":"now"}}"#;
    let keys = ["deleted", "replaced", "marked", "updated"].map(|it| format!("/k8s/carts/{it}"));
    for key in &keys {
        put(&client, key, object).await;
    }
    ctl.ok("del --prefix /k8s/carts/").await;
    let lease = "/k8s/leases/kube-system/kube-controller-manager";
    put(&client, lease, "").await;
    // Acts as kube-controller-manager: renews its lease until the keys are back, and then changes
    // each key as its name says.
    let controller = async {
        while get(&client, &keys[3]).await.is_none() {
            put(&client, lease, "").await;
            sleep(Duration::from_millis(20)).await;
        }
        for key in &keys[..3] {
            while get(&client, key).await.is_none() {}
        }
        for key in &keys[..2] {
            delete(&client, key, "").await;
        }
        for (key, value) in keys[1..].iter().zip([object, being_deleted, "{}"]) {
            put(&client, key, value).await;
        }
    };
    let mut undo = ctl.spawn("undo /k8s/carts/ --to 5 -y");
    let (finished, ()) = tokio::join!(undo.exits(exit::INCOMPLETE), controller);
    let (first, _) = finished.stderr.split_once("Writing.").expect("writes");
    assert!(
        first.contains("kube-controller-manager is running"),
        "{finished:?}"
    );
    for key in &keys[..3] {
        assert_shows(&finished, &format!("lost      {key} "));
    }
    assert_shows(&finished, "Restored 1 key.");
}

#[tokio::test]
async fn a_restored_claim_fails_the_undo_if_its_volume_is_lost() {
    let (_server, ctl, client) = with_client(&[]).await;
    // Each volume's reclaim policy and later phase, and whether its data is lost.
    let cases = [
        ("bound", "Delete", Some("Bound"), false),
        ("retained", "Retain", Some("Released"), false),
        ("released", "Delete", Some("Released"), true),
        ("gone", "Delete", None, true),
    ];
    let volume = |policy: &str, phase: &str| {
        let spec = json!({ "persistentVolumeReclaimPolicy": policy });
        json!({"spec": spec, "status": {"phase": phase}}).to_string()
    };
    // The second undo also restores the volumes' objects.
    for prefix in ["/registry/persistentvolumeclaims/", "/registry/"] {
        let mut before = 0;
        for (name, policy, ..) in cases {
            let claim = json!({"spec": {"volumeName": name}}).to_string();
            put(
                &client,
                &format!("/registry/persistentvolumeclaims/shop/{name}"),
                &claim,
            )
            .await;
            let key = format!("/registry/persistentvolumes/{name}");
            before = put(&client, &key, &volume(policy, "Bound")).await;
        }
        ctl.ok("del --prefix /registry/").await;
        for (name, policy, phase, _) in cases {
            if let Some(phase) = phase {
                let key = format!("/registry/persistentvolumes/{name}");
                put(&client, &key, &volume(policy, phase)).await;
            }
        }
        let mut undo = ctl.spawn(&format!("undo {prefix} --to {before} -y --settle=0s"));
        let finished = undo.exits(exit::INCOMPLETE).await;
        for (name, .., is_lost) in cases {
            let count = finished
                .stderr
                .matches(&format!("claim shop/{name},"))
                .count();
            assert_eq!(count, 2 * usize::from(is_lost), "{name}: {finished:?}");
        }
    }
}

#[tokio::test]
async fn a_restricted_user_restores_what_it_may_write() {
    let (_server, ctl) = with_server(&[]).await;
    for change in [
        "put /app/mine/a 1",
        "put /app/theirs 1",
        "del --prefix /app/",
        "compaction 3",
        "user add root:pw",
        "user add alice:pw",
        "role add app",
        "role grant-permission app read --prefix /app/",
        "role grant-permission app readwrite --prefix /app/mine/",
        "user grant-role alice app",
        "auth enable",
    ] {
        ctl.ok(&format!("--api v3 {change}")).await;
    }
    ctl.request_fails("-u alice:pw undo / --to 3", "permission denied")
        .await;
    ctl.request_fails("-u alice:pw undo /app/ --to 2", "only the root role")
        .await;
    let undo = "-u alice:pw undo /app/ --to 3 -y";
    assert_shows(
        &ctl.exits(undo, exit::INCOMPLETE).await,
        "refused   /app/theirs ",
    );
    let keys = ctl.ok("-u alice:pw get --prefix /app/").await;
    assert_eq!(keys, "/app/mine/a\n1\n");
    let root = ctl.json("-u root:pw undo /app/ --to 1 -y").await;
    assert_eq!(root["restored"], 1);
}

#[tokio::test]
async fn a_backup_or_an_etcd_snapshot_stands_in_for_lost_history() {
    let scratch = Scratch::new();
    let file = scratch.join("saved").display().to_string();
    let (_server, ctl, client) = with_client(&["--history-events=1"]).await;
    grant(&client, 7, 600).await;
    put_leased(&client, b"/app/\xff", b"\0", 7).await;
    ctl.ok("set /app/a 1").await;
    ctl.ok("set /app/ttl 1 --ttl 1000").await;
    for save in ["snapshot save", "snapshot save --format etcd"] {
        ctl.ok(&format!("{save} {file}")).await;
        let (revision, mut expected) = contents(&client).await;
        ctl.ok("del --prefix /app/").await;
        ctl.ok("set /app/ttl 1 --ttl 1000").await;
        for key in ["/app/added", "/app/excluded", "/outside"] {
            put(&client, key, save).await;
            expected.insert(key.into(), (save.into(), 0));
        }
        expected.remove(&b"/app/added"[..]);
        ctl.request_fails(&format!("undo /app/ --to {revision}"), "--from")
            .await;
        let undo = format!("undo /app/ --from {file} --exclude **excluded -y");
        assert_eq!(ctl.json(&undo).await["restored"], 3);
        assert_eq!(contents(&client).await.1, expected);

        put(&client, "/app/a", "2").await;
        let saved = std::fs::read(&file).expect("a backup");
        std::fs::write(&file, &saved[..saved.len() - 1]).expect("written");
        ctl.rejects(&undo, &file).await;
        assert_eq!(value(&client, "/app/a").await, Some("2".into()));
    }
}

#[tokio::test]
async fn a_continuous_backup_restores_a_revision_or_a_time() {
    let cluster = Cluster::start(1, &["--history-events=1"]).await;
    let address = cluster.addresses()[0];
    let (ctl, client) = (Ctl::new(&[address]), connect(address));
    let runner = Runner::caught_up(&cluster, "--to archive");
    let first = put(&client, "/app/a", "1").await;
    put(&client, "/app/a", "2").await;
    runner.catch_up();
    let time = time_text(now_ms());
    sleep(Duration::from_millis(300)).await;
    ctl.ok("del /app/a").await;
    put(&client, "/other", "kept").await;
    runner.catch_up();

    let undo = format!("undo /app/ -y --from {}", cluster.path("archive").display());
    ctl.rejects(&undo, "needs --to").await;
    let unix_time = format!("{undo} --to 1772374800");
    ctl.rejects(&unix_time, "write 2026-03-01T14:20:00").await;
    for (point, expected) in [(first.to_string(), "1"), (time, "2")] {
        ctl.ok(&format!("{undo} --to {point}")).await;
        assert_eq!(value(&client, "/app/a").await, Some(expected.into()));
    }
    assert_eq!(value(&client, "/other").await, Some("kept".into()));
}

#[tokio::test]
async fn an_undo_outlasts_its_leader_and_is_finished_after_a_lost_quorum() {
    const KEYS: usize = 1000;
    let mut cluster = Cluster::start(3, &[]).await;
    let leader = cluster.leader().await;
    let (second, survivor) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut addresses = cluster.addresses();
    let client = connect(addresses[survivor]);
    addresses.swap(0, leader);
    let ctl = Ctl::new(&addresses);
    for batch in 0..KEYS / 100 {
        let puts = || (0..100).map(|n| put_op(&format!("/k/{batch}/{n}"), "v"));
        let write = || async { ok_unless_unavailable(client.txn(txn_request(puts())).await) };
        cluster.until("a write", write).await;
    }
    let read = || async {
        let mut request = range_request("/k/", "/k0");
        request.count_only = true;
        ok_unless_unavailable(client.range(request).await)
    };
    let before = cluster
        .until("a read", read)
        .await
        .header
        .expect("a header");
    ctl.ok("--api v2 rm --recursive /k").await;
    let undo = format!("undo /k/ --to {}", before.revision);

    let mut interrupted = preview(&ctl, &format!("{undo} --total-timeout 3s")).await;
    respond(&mut interrupted, "y\n").await;
    let has_begun = || async { read().await.filter(|it| it.count > 0) };
    cluster.until("the first writes", has_begun).await;
    cluster.kill(leader);
    cluster.kill(second);
    let finished = interrupted.finish().await;
    let is_stopped = finished.code == Some(exit::REQUEST_FAILED)
        && finished.stderr.contains("to finish, repeat");
    assert!(is_stopped || finished.code == Some(0), "{finished:?}");

    cluster.run(leader);
    cluster.run(second);
    let leader = cluster.leader().await;
    let mut repeated = ctl.spawn(&format!("{undo} -y"));
    repeated.line().await;
    cluster.kill(leader);
    repeated.exits(0).await;
    let restored = ctl.json("get --prefix /k/ --keys-only").await;
    let kvs = restored["kvs"].as_array().expect("keys");
    assert_eq!(kvs.len(), KEYS);
    assert!(kvs.iter().all(|kv| kv["version"] == 1), "written twice");
}

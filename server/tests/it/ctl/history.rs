//! Tests of `history`, and of the routes `/admin/history` and `/admin/revision` behind it.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_proto as pb;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Ctl, with_client};
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::exit;
use crate::support::exposition::metric;
use crate::support::harness::TestServer;
use crate::support::session::get_as;
use crate::support::v3::{b64, connect, put, put_leased, put_op, txn_request};

/// The history of all keys: the key and the range end are a zero byte, in base64.
const ALL: &str = "history?key=AA%3D%3D&range_end=AA%3D%3D";

/// How far a change's recorded time may lie outside the duration of its write.
const TOLERANCE_MS: i64 = 150;

fn now_ms() -> i64 {
    quorate_backup::archive::now_ms().cast_signed()
}

/// Sends a GET to `/admin/` + `target`, and returns the status and the document.
async fn admin_as(address: SocketAddr, target: &str, authorization: &str) -> (u16, Value) {
    let response = get_as(address, &format!("/admin/{target}"), authorization).await;
    (response.status, response.document())
}

async fn admin(address: SocketAddr, target: &str) -> (u16, Value) {
    admin_as(address, target, "").await
}

async fn pages(address: SocketAddr, target: &str) -> Vec<Vec<Value>> {
    let (mut pages, mut from) = (Vec::new(), String::new());
    loop {
        let (status, page) = admin(address, &format!("{target}{from}")).await;
        assert_eq!(status, 200, "{page}");
        pages.push(page["events"].as_array().expect("events").clone());
        match page["next"].as_str() {
            Some(next) => from = format!("&from={next}"),
            None => return pages,
        }
    }
}

#[tokio::test]
async fn changes_of_both_apis_are_listed_with_their_times() {
    let (server, ctl, client) = with_client(&[]).await;
    let start = now_ms();
    put(&client, "/app/a", "1").await;
    sleep(Duration::from_millis(5)).await;
    ctl.ok("set /app/a 2 --ttl 1000").await;
    put_leased(&client, b"/app/\xff\x1b", b"\xfe\0", 0).await;
    put(&client, "/other", "x").await;
    ctl.ok("rm --recursive /app").await;

    let text = ctl.ok("history /app/").await;
    // Each line starts with a time of 24 characters and two spaces.
    let lines: Vec<_> = text.lines().map(|line| &line[26..]).collect();
    let expected = [
        "2  create  /app/a = 1",
        "3  update  /app/a = 2",
        r"4  create  /app/\xff\u{1b} = (binary, 2 bytes)",
        "6  delete  /app/a",
        r"6  delete  /app/\xff\u{1b}",
    ];
    assert_eq!(lines, expected);
    let created = ctl.json("history /app/ --since 3 --until 4").await;
    assert_eq!(created["keyBase64"], "L2FwcC//Gw==");
    assert_eq!(created["valueBase64"], "/gA=");
    let since = format!("history /app/ --since {} --limit 1", &text[..24]);
    assert_eq!(ctl.json(&since).await["prevValue"], "1");
    let filtered = ctl.ok("history / --since 1h --exclude /app/*").await;
    assert_eq!(&filtered[26..], "5  create  /other = x\n");
    ctl.rejects("history /app/ --exclude a", "whole key").await;

    let one_key = format!("history?key={}", b64("/app/a"));
    let events = pages(server.address, &format!("{one_key}&limit=2")).await;
    assert_eq!(events.iter().map(Vec::len).collect::<Vec<_>>(), [2, 1]);
    let (first, update) = (&events[0][0], &events[0][1]);
    let kv = json!({
        "key": b64("/app/a"), "value": b64("1"),
        "create_revision": "2", "mod_revision": "2", "version": "1",
    });
    assert_eq!((&first["kv"], &update["prev_kv"]), (&kv, &kv));
    assert!(update["ttl"].as_u64() > Some(800), "{update}");
    let time = first["timeMs"].as_i64().expect("a time");
    assert!((start - TOLERANCE_MS..now_ms() + TOLERANCE_MS).contains(&time));
    for (at, revision) in [(time - 1, "1"), (time, "2"), (i64::MAX, "6")] {
        let found = admin(server.address, &format!("revision?at={at}")).await;
        assert_eq!(found, (200, json!({ "revision": revision })));
    }
    let (status, early) = admin(server.address, "revision?at=0").await;
    assert_eq!(status, 410);
    assert!(early["oldestTimeMs"].as_i64().is_some_and(|it| it <= time));
    for invalid in [
        "revision",
        "revision?at=-1",
        "history",
        "history?key=*",
        "history?key=&from=1.x",
        "history?key=&limit=0",
    ] {
        assert_eq!(admin(server.address, invalid).await.0, 400, "{invalid}");
    }
}

#[tokio::test]
async fn only_a_revision_that_exceeds_a_page_is_divided() {
    let server = TestServer::start(&[]).await;
    let (client, value) = (connect(server.address), "x".repeat(400_000));
    for round in 0..3 {
        let puts = (0..3).map(|n| put_op(&format!("/{round}/{n}"), &value));
        client.txn(txn_request(puts)).await.expect("a txn");
    }
    Ctl::new(&[server.address]).ok("del --prefix /").await;
    // A client that does not read its page holds up no other.
    let mut stalled = Client::connect_narrow(server.address).await;
    stalled.open(&format!("/admin/{ALL}")).await;

    let paged = pages(server.address, ALL).await;
    assert_eq!(paged.iter().map(Vec::len).collect::<Vec<_>>(), [6, 3, 7, 2]);
    let without_values = pages(server.address, &format!("{ALL}&values=false")).await;
    let keys = |pages: &[Vec<Value>]| -> Vec<Value> {
        let events = pages.iter().flatten();
        events.map(|it| it["kv"]["key"].clone()).collect()
    };
    assert_eq!(keys(&paged), keys(&without_values[..1]));
    assert!(without_values[0][0]["kv"]["value"].is_null());
    assert!(metric(server.address, "quorate_client_memory_used_bytes").await > 3_000_000);
}

#[tokio::test]
async fn only_root_reads_history_from_before_a_compaction() {
    let (server, ctl, client) = with_client(&[]).await;
    for value in ["secret", "2", "3"] {
        put(&client, "/app/a", value).await;
    }
    for change in [
        "compaction 3",
        "user add root:pw",
        "user add alice:pw",
        "role add app",
        "role grant-permission app read --prefix /app/",
        "user grant-role alice app",
        "auth enable",
    ] {
        ctl.ok(&format!("--api v3 {change}")).await;
    }
    let login = pb::AuthenticateRequest {
        name: "alice".into(),
        password: "pw".into(),
    };
    let login = client.unary("/etcdserverpb.Auth/Authenticate", login).await;
    let pb::AuthenticateResponse { token, .. } = login.expect("a token");
    let (alice, root) = (b64("alice:pw"), b64("root:pw"));
    let key = format!("history?key={}", b64("/app/a"));
    let get = async |target: &str, user: &str| admin_as(server.address, target, user).await;
    for user in [&token, &format!("Basic {alice}")] {
        let (_, page) = get(&key, user).await;
        assert_eq!(page["events"][0]["prev_kv"]["value"], b64("2"), "{page}");
        let (status, gone) = get(&format!("{key}&from=3"), user).await;
        assert_eq!((status, &gone["oldest"]), (410, &json!("4")));
        assert_eq!(get(ALL, user).await.0, 401);
        let now = format!("revision?at={}", i64::MAX);
        assert_eq!(get(&now, user).await.0, 200);
    }
    let (_, page) = get(&key, &format!("Basic {root}")).await;
    assert_eq!(page["events"][0]["kv"]["value"], b64("secret"));
    for user in ["", "forged", &format!("Basic {}", b64("root:wrong"))] {
        assert_eq!(get(&key, user).await.0, 401);
        assert_eq!(get("revision?at=0", user).await.0, 401);
    }
}

#[tokio::test]
async fn the_state_of_a_long_idle_period_keeps_its_time() {
    let (server, ctl, client) = with_client(&["--history-age=1s"]).await;
    put(&client, "/a", "old").await;
    sleep(Duration::from_millis(1200)).await;
    // An entry that changes no key closes the current slice, so that the next change drops it.
    ctl.ok("lease grant 600").await;
    sleep(Duration::from_millis(3 * TOLERANCE_MS.unsigned_abs())).await;
    let before = now_ms() - TOLERANCE_MS;
    put(&client, "/a", "mistake").await;
    put(&client, "/b", "later").await;
    let (status, found) = admin(server.address, &format!("revision?at={before}")).await;
    let (_, page) = admin(server.address, ALL).await;
    // A machine that stalls for the history's age may drop the mistake too.
    if page["oldest"] == "3" {
        assert_eq!((status, found), (200, json!({ "revision": "2" })));
    }
    assert_ne!(page["oldest"], "1");
    assert_eq!(admin(server.address, &format!("{ALL}&from=2")).await.0, 410);
}

#[tokio::test]
async fn history_and_its_times_begin_at_a_purge() {
    let (server, ctl, client) = with_client(&[]).await;
    put(&client, "/a", "secret").await;
    put(&client, "/a", "rotated").await;
    ctl.ok("purge --yes now").await;
    sleep(Duration::from_millis(2 * TOLERANCE_MS.unsigned_abs())).await;
    let at = format!("revision?at={}", now_ms() - TOLERANCE_MS);
    put(&client, "/a", "mistake").await;
    let found = admin(server.address, &at).await;
    assert_eq!(found, (200, json!({ "revision": "3" })));
    let listed = ctl.json("history / --limit 1").await;
    assert_eq!(listed["prevValue"], "rotated");
    ctl.request_fails("undo / --to 2", "before 3,").await;
}

/// Writes a key, and returns the times between which that happened.
async fn timed_write(cluster: &Cluster, key: &str) -> (i64, i64) {
    let start = now_ms();
    let ctl = Ctl::new(&cluster.addresses());
    ctl.ok(&format!("--api v2 set {key} v")).await;
    (start - TOLERANCE_MS, now_ms() + TOLERANCE_MS)
}

/// Waits until a member has a time for every change to `/timed/`, and checks them.
async fn check_times(cluster: &Cluster, member: usize, expected: &[(i64, i64)]) {
    let (key, end) = (b64("/timed/"), b64("/timed0"));
    let target = format!("/admin/history?key={key}&range_end={end}");
    let times = || async {
        let response = cluster.get(member, &target).await;
        let page: Value = serde_json::from_str(&response.body).ok()?;
        let events = page["events"].as_array()?.iter();
        let times: Option<Vec<_>> = events.map(|it| it["timeMs"].as_i64()).collect();
        times.filter(|_| page["next"].is_null())
    };
    let times = cluster.until("the times of all changes", times).await;
    assert_eq!(times.len(), expected.len());
    for (time, (start, end)) in times.iter().zip(expected) {
        assert!((start..=end).contains(&time), "{times:?} in {expected:?}");
    }
}

#[tokio::test]
async fn times_survive_an_outage_and_reach_a_member_that_takes_a_snapshot() {
    let flags = ["--checkpoint-bytes=32KiB", "--log-retention-bytes=32KiB"];
    let mut cluster = Cluster::start(3, &flags).await;
    let mut expected = vec![timed_write(&cluster, "/timed/first").await];
    cluster.kill(2);
    std::fs::remove_file(cluster.data_dir(2).join("times")).ok();
    expected.push(timed_write(&cluster, "/timed/without-one").await);
    for member in 0..2 {
        check_times(&cluster, member, &expected).await;
    }
    cluster.shut_down(1).await;
    let alone = Ctl::new(&cluster.addresses()[..1]);
    let history = "history / --no-sync --total-timeout 1s";
    let finished = alone.exits(history, exit::REQUEST_FAILED).await;
    assert_eq!(finished.stdout, "");
    cluster.kill(0);
    // Cluster time, the replicated clock, stands still during the outage.
    sleep(Duration::from_secs(1)).await;
    let outage = now_ms() - 2 * TOLERANCE_MS;
    cluster.run(0);
    cluster.run(1);
    cluster.leader().await;
    expected.push(timed_write(&cluster, "/timed/after").await);

    let filler = format!("value={}", "x".repeat(16 << 10));
    let reached = cluster.raft_field(0, "applied").await.as_u64();
    let trim = || async {
        cluster.put(0, "/v2/keys/filler", &filler).await;
        let first = async |member| cluster.raft_field(member, "first").await.as_u64();
        (first(0).await.min(first(1).await) > reached).then_some(())
    };
    cluster.until("a trimmed log", trim).await;
    cluster.run(2);
    for member in 0..3 {
        check_times(&cluster, member, &expected).await;
        let at = format!("revision?at={outage}");
        let found = admin(cluster.addresses()[member], &at).await;
        assert_eq!(found, (200, json!({ "revision": "3" })));
    }
    assert!((cluster.log(0) + &cluster.log(1)).contains("sending snapshot"));
}

#[tokio::test]
async fn history_on_disk_is_read_in_bounded_steps_and_lost_times_are_unknown() {
    let mut cluster = Cluster::start(1, &["--history-age=1000h", "--history-bytes=1MiB"]).await;
    let address = cluster.addresses()[0];
    let (ctl, client) = (Ctl::new(&[address]), connect(address));
    for n in 0..5 {
        put(&client, &format!("/{n}"), &"x".repeat(140_000)).await;
    }
    cluster.shut_down(0).await;
    std::fs::write(cluster.data_dir(0).join("times"), "corrupt").expect("written");
    cluster.run(0);
    cluster.leader().await;
    let sizes: Vec<_> = pages(address, ALL).await.iter().map(Vec::len).collect();
    assert_eq!(sizes, [2, 2, 1]);
    ctl.ok("put /5 new").await;
    let text = ctl.ok("history / --keys-only").await;
    let unknown = text.lines().map(|line| line.starts_with("unknown "));
    assert!(unknown.eq([true, true, true, true, true, false]), "{text}");
    ctl.request_fails("undo / --to 1h", "oldest known time")
        .await;
}

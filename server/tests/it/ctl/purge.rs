//! Tests of `purge`, which erases history: afterwards an old value is in no member's files, and no
//! API returns it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Stdio;

use serde_json::Value;

use super::undo::respond;
use super::{Ctl, Running, with_cluster};
use crate::support::client::{Client, Response};
use crate::support::cluster::Cluster;
use crate::support::exit;
use crate::support::wait::unless_unavailable;

const SECRET: &str = "hunter2-correct-horse";
/// Flags for frequent checkpoints, and for history that is stored in files of 128 KiB.
const SMALL: &[&str] = &["--history-bytes=1MiB", "--checkpoint-bytes=64KiB"];
const NOW: &str = r#"{"revision": "now"}"#;

fn contains_secret(path: &Path) -> bool {
    if path.is_dir() {
        let entries = fs::read_dir(path).into_iter().flatten().flatten();
        return entries.into_iter().any(|it| contains_secret(&it.path()));
    }
    // A file may be deleted meanwhile. The reserve file and the WAL are large, and mostly zeros.
    let bytes = fs::read(path).unwrap_or_default();
    let zeros = [0; 4096];
    let used = bytes.chunks(zeros.len()).filter(|it| **it != zeros);
    String::from_utf8_lossy(&used.collect::<Vec<_>>().concat()).contains(SECRET)
}

/// The parts of a member's data directory that contain the secret, without numeric suffixes.
fn locations_of_secret(cluster: &Cluster, member: usize) -> BTreeSet<String> {
    let entries = fs::read_dir(cluster.data_dir(member)).expect("a data directory");
    let found = entries.flatten().filter(|it| contains_secret(&it.path()));
    let stem = |path: &Path| Some(path.file_stem()?.to_string_lossy().into_owned());
    found.filter_map(|it| stem(&it.path())).collect()
}

fn assert_erased(cluster: &Cluster, members: impl IntoIterator<Item = usize>) {
    for member in members {
        assert_eq!(
            locations_of_secret(cluster, member),
            BTreeSet::new(),
            "m{member}"
        );
    }
}

/// Writes a key through v2, retrying while the member is unavailable. Returns its index.
async fn set(cluster: &Cluster, member: usize, key: &str, value: &str) -> u64 {
    let (target, form) = (format!("/v2/keys/{key}"), format!("value={value}"));
    let write = || async {
        let response = cluster.put(member, &target, &form).await;
        let response = unless_unavailable(response)?;
        assert!(matches!(response.status, 200 | 201), "{response:?}");
        Some(response.index())
    };
    cluster.until("a write succeeds", write).await
}

/// Writes 256 KiB, to push earlier writes into checkpoints and history files.
async fn fill(cluster: &Cluster, member: usize) {
    let value = "x".repeat(16 << 10);
    for number in 0..16 {
        set(cluster, member, &format!("filler/{number}"), &value).await;
    }
}

/// Whether a purge failed because the member found no leader in time. With one of three members
/// down, that happens whenever a busy machine stalls either of the others.
fn lacks_leader(response: &Response) -> bool {
    let causes = ["the outcome is unknown", "repeat it", "no leader is known"];
    response.status == 503 && causes.iter().any(|text| response.body.contains(text))
}

async fn post_purge(cluster: &Cluster, member: usize, body: &str) -> Response {
    cluster.ask(member, "POST", "/admin/purge", body).await
}

/// Purges through the current revision. As the manual advises, it repeats the request if the member
/// found no leader in time.
pub(crate) async fn purge_now(cluster: &Cluster, member: usize) -> Response {
    let purge = || async {
        let response = post_purge(cluster, member, NOW).await;
        (!lacks_leader(&response)).then_some(response)
    };
    cluster.until("the purge is decided", purge).await
}

async fn revision(ctl: &Ctl) -> i64 {
    let output = ctl.ok("--api v3 get /any --write-out=json").await;
    let response: Value = serde_json::from_str(&output).expect("JSON");
    response["header"]["revision"].as_i64().expect("a revision")
}

#[tokio::test]
async fn a_purge_erases_a_secret_from_every_file_and_api() {
    let mut cluster = Cluster::start(3, SMALL).await;
    let (ctl, leader) = (Ctl::new(&cluster.addresses()), cluster.leader().await);
    let follower = (leader + 1) % 3;

    // The secret is a v2 value, a v3 value, a key, and part of stored responses and refusals.
    let first = set(&cluster, follower, "password", SECRET).await;
    ctl.ok(&format!("--api v3 put token {SECRET}")).await;
    let live_at = revision(&ctl).await;
    set(&cluster, follower, &format!("directory/{SECRET}"), SECRET).await;
    // A large value is in a value file.
    set(&cluster, leader, "directory/large", &SECRET.repeat(200)).await;
    fill(&cluster, leader).await;
    let mut client = cluster.client(follower).await;
    let (path, id) = ("/v2/keys/password", [("Idempotency-Key", "rotate")]);
    let rotated = client.ask_with("PUT", path, &id, "value=new").await;
    assert!(rotated.body.contains(SECRET));
    ctl.ok("--api v3 del token").await;
    ctl.ok("rm --recursive /directory").await;
    let overwritten_at = revision(&ctl).await;
    let stale = format!("value=v&prevValue={SECRET}");
    let refused = client
        .ask_with("PUT", path, &[("Idempotency-Key", "stale")], &stale)
        .await;
    assert_eq!(refused.status, 412);
    let kept = set(&cluster, leader, "kept", "1").await;

    let expected = BTreeSet::from(["history", "tables", "wal"].map(String::from));
    for member in 0..3 {
        let is_everywhere = async || locations_of_secret(&cluster, member) == expected;
        cluster
            .eventually("the search finds the secret", is_everywhere)
            .await;
    }
    let old_read = format!("--api v3 get token --rev={live_at}");
    let old_watch = format!("{path}?wait=true&waitIndex={first}");
    assert!(ctl.ok(&old_read).await.contains(SECRET));
    assert!(ctl.ok("history /directory").await.contains(SECRET));
    assert!(client.get(&old_watch).await.body.contains(SECRET));
    let mut v2_watch = cluster.client(follower).await;
    v2_watch.open("/v2/keys/after?wait=true").await;
    let mut v3_watch = ctl.spawn(&format!(
        "--api v3 watch / --prefix --rev={}",
        overwritten_at + 1
    ));
    for expected in ["PUT", "/kept", "1"] {
        assert_eq!(v3_watch.line().await, expected);
    }

    let output = ctl.ok(&format!("purge --yes {overwritten_at}")).await;
    assert_eq!(output.matches("finished").count(), 3, "{output}");
    assert!(output.contains(&format!("through revision {overwritten_at}.")));
    assert_erased(&cluster, 0..3);

    set(&cluster, leader, "after", "2").await;
    v2_watch.expect_piece("/after").await;
    for expected in ["PUT", "/after", "2"] {
        assert_eq!(v3_watch.line().await, expected);
    }
    let retried = client.ask_with("PUT", path, &id, "value=new").await;
    assert!(
        retried.status >= 400 && !retried.body.contains(SECRET),
        "{retried:?}"
    );
    for (member, address) in cluster.addresses().into_iter().enumerate() {
        let ctl = Ctl::new(&[address]);
        ctl.rejects(&old_read, "compacted").await;
        assert!(!ctl.ok("history /").await.contains(SECRET));
        let listing = "/admin/history?key=AA%3D%3D&range_end=AA%3D%3D&from=2";
        assert_eq!(cluster.get(member, listing).await.status, 410);
        let watch = format!("--api v3 watch token --prev-kv --rev={overwritten_at}");
        let ended = ctl.spawn(&watch).finish().await;
        assert!(ended.stderr.contains("compacted") && !ended.stdout.contains(SECRET));
        let cleared = cluster.get(member, &old_watch).await;
        assert!(cleared.body.contains(r#""errorCode":401"#), "{cleared:?}");
        let later = format!("/v2/keys/kept?wait=true&waitIndex={kept}");
        assert_eq!(cluster.get(member, &later).await.status, 200);
    }
    let backup = cluster.path("backup");
    ctl.ok(&format!("snapshot save {}", backup.display())).await;
    assert!(!contains_secret(&backup));
    cluster.wait_for_agreement().await;

    // A restart neither repeats the purge nor brings anything back.
    cluster.kill_and_run(follower);
    cluster.wait_for_agreement().await;
    ctl.ok("purge --status").await;
    assert_eq!(
        cluster.log(follower).matches("finished the purge").count(),
        1
    );
    assert_eq!(ctl.ok("--api v2 get /password").await, "new\n");
    assert_erased(&cluster, 0..3);
}

#[tokio::test]
async fn members_that_are_down_or_crash_are_named_and_finish_by_themselves() {
    let mut cluster = Cluster::start(3, SMALL).await;
    let (ctl, leader) = (Ctl::new(&cluster.addresses()), cluster.leader().await);
    let (down, crashing) = ((leader + 1) % 3, (leader + 2) % 3);
    set(&cluster, leader, "password", SECRET).await;
    fill(&cluster, leader).await;
    cluster.wait_for_agreement().await;
    cluster.kill(down);
    set(&cluster, leader, "password", "new").await;
    // Tables that an earlier start has set aside as corrupt.
    let damaged = cluster.data_dir(down).join("tables.9.damaged");
    fs::create_dir(&damaged).unwrap();
    fs::write(damaged.join("table"), SECRET).unwrap();

    let response = purge_now(&cluster, crashing).await;
    assert_eq!(response.status, 200, "{response:?}");
    cluster.kill_and_run(crashing);
    let is_done = || async {
        let status = ctl.json("purge --status").await;
        let members = status["members"].as_array()?.iter();
        (members.filter(|it| it["finished"] == true).count() == 2).then_some(())
    };
    cluster.wait_for_log(leader, "finished the purge").await;
    cluster.until("two members finish", is_done).await;
    assert_erased(&cluster, [leader, crashing]);
    assert!(!locations_of_secret(&cluster, down).is_empty());
    let named = format!("not finished on m{down}.");
    ctl.fails("purge --status", exit::UNHEALTHY, &named).await;
    let running = Ctl::new(&[cluster.addresses()[leader]]);
    let finished = running
        .exits("purge now --yes --wait=1s", exit::UNHEALTHY)
        .await;
    assert!(
        finished.stdout.contains("unreachable") && finished.stderr.contains(&format!("m{down}"))
    );

    cluster.run(down);
    let is_done = async || ctl.json("purge --status").await["finished"] == true;
    cluster.eventually("all members finish", is_done).await;
    assert_erased(&cluster, 0..3);
    cluster.wait_for_agreement().await;
}

#[tokio::test]
async fn a_purge_fails_while_a_stalled_member_breaks_the_quorum_and_can_be_repeated() {
    let mut cluster = Cluster::start(3, &[]).await;
    set(&cluster, 0, "password", SECRET).await;
    set(&cluster, 0, "password", "new").await;
    cluster.wait_for_agreement().await;
    cluster.kill(2);
    cluster.pause(1).await;
    let response = post_purge(&cluster, 0, NOW).await;
    assert!(lacks_leader(&response), "{response:?}");

    cluster.resume(1);
    let response = purge_now(&cluster, 0).await;
    assert_eq!(response.status, 200, "{response:?}");
}

#[tokio::test]
async fn a_purge_needs_a_quorum() {
    let mut cluster = Cluster::start(3, &[]).await;
    set(&cluster, 0, "password", SECRET).await;
    cluster.kill(1);
    cluster.kill(2);
    let response = post_purge(&cluster, 0, r#"{"revision":1}"#).await;
    assert_eq!(response.status, 503, "{response:?}");
}

#[tokio::test]
async fn a_purge_needs_root_a_valid_revision_and_a_confirmation() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    set(&cluster, 0, "password", SECRET).await;
    set(&cluster, 0, "password", "new").await;
    ctl.rejects("purge --status", "no reachable member knows")
        .await;
    ctl.rejects("purge 0", "a positive revision").await;
    ctl.request_fails("purge 99 --yes", "the current revision is 3")
        .await;
    ctl.rejects("purge now", "--yes skips the question").await;
    for body in ["", "[]", r#"{"revision":-1}"#, r#"{"revision":"soon"}"#] {
        assert_eq!(post_purge(&cluster, 0, body).await.status, 400, "{body}");
    }
    let beyond_the_preview = r#"{"revision":3,"through":2}"#;
    let response = post_purge(&cluster, 0, beyond_the_preview);
    assert_eq!(response.await.status, 409);
    ctl.ok("user add root:secret").await;
    ctl.ok("user add app:secret").await;
    ctl.ok("auth enable").await;
    ctl.request_fails("--username app:secret purge now --yes", "")
        .await;
    let anonymous = post_purge(&cluster, 0, r#"{"revision":3}"#).await;
    assert_eq!(anonymous.status, 401);

    // The answer to the prompt, and the exit code.
    for (response, code) in [("n", exit::FAILURE), ("y", 0)] {
        assert!(!locations_of_secret(&cluster, 0).is_empty());
        let mut command = ctl.command("--username root:secret purge 3");
        let mut purge = Running::with_stdin(&mut command, Stdio::piped());
        respond(&mut purge, response).await;
        purge.fails(code, "This erases the history").await;
    }
    assert_erased(&cluster, [0]);
}

#[tokio::test]
async fn a_stalled_watcher_neither_delays_a_large_purge_nor_gets_the_secret() {
    let (cluster, ctl) = with_cluster(1, &["--checkpoint-bytes=4MiB"]).await;
    let mut stalled = Client::connect_narrow(cluster.addresses()[0]).await;
    stalled
        .open("/v2/keys/?wait=true&recursive=true&stream=true")
        .await;
    // Far more than the watch's flow-control credit and the socket buffers.
    let large = "x".repeat(512 << 10);
    for number in 0..48 {
        set(&cluster, 0, &format!("filler/{number}"), &large).await;
    }
    set(&cluster, 0, "password", SECRET).await;
    set(&cluster, 0, "password", "new").await;
    ctl.ok("purge now --yes").await;
    assert_erased(&cluster, [0]);
    while let Some(chunk) = stalled.piece().await {
        assert!(!chunk.contains(SECRET));
    }
}

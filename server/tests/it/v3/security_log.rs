//! Tests of the security events in the server's log, and of the audit log.

use std::path::{Path, PathBuf};

use quorate_harness::Signal;

use super::*;
use crate::support::harness::Scratch;
use crate::support::process::{Process, check_refused};
use crate::support::session::{Session, get_as};

const VALUE: &str = "confidential";

const EXPORTS: [&str; 2] = ["/admin/log", "/admin/history?key=L2E%3D"];

/// Parses JSON log lines, after checking that they contain no secret.
fn parse(text: &str) -> Vec<Value> {
    for secret in [VALUE, &b64(VALUE), "secret", "$2b$", "argon2"] {
        assert!(!text.contains(secret), "{secret} in {text}");
    }
    let lines = text.lines();
    lines
        .map(|line| serde_json::from_str(line).expect(line))
        .collect()
}

/// Asserts that a line has this user, action and outcome, and mentions `detail`.
#[track_caller]
fn assert_logged(lines: &[Value], [user, action, outcome, detail]: [&str; 4]) {
    let is_match = |line: &&Value| {
        line["user"].as_str().unwrap_or_default() == user
            && line["action"]
                .as_str()
                .is_some_and(|it| it.ends_with(action))
            && line["outcome"] == outcome
            && line.to_string().replace('\\', "").contains(detail)
    };
    let line = lines.iter().find(is_match);
    let line = line.unwrap_or_else(|| panic!("no {action} by {user}: {outcome} in {lines:#?}"));
    let address = line["address"].as_str().expect("an address");
    assert!(address.starts_with("127.0.0.1:"), "{line}");
}

#[tokio::test]
async fn security_and_administrative_events_of_all_apis_are_logged() {
    let (_scratch, server) = Process::in_scratch(&[]);
    let guest = Session::anonymous(server.address);
    let root = guest.enable_auth().await;
    root.add_user("alice", &[["READ", "/a", ""]]).await;
    root.add_user("bob", &[]).await;
    let alice = root.login("alice").await;

    let login = json!({"name": "alice", "password": VALUE});
    guest.call("auth/authenticate", login).await;
    let put = json!({"key": b64("/a"), "value": b64(VALUE)});
    alice.fails("kv/put", &put, "permission denied").await;
    root.ok("kv/put", &put).await;
    let watch = r#"{"create_request":{"key":"</private>"}}"#;
    alice.call("watch", watch).await;
    let form = format!("value={VALUE}");
    alice.v2("PUT", &format!("keys/b?{form}"), &form).await;
    let wrong = Session {
        basic: format!("Basic {}", b64(&format!("bob:{VALUE}"))),
        ..guest.clone()
    };
    wrong.v2("GET", "keys/a", "").await;
    for session in [&alice, &root] {
        let headers = [("Authorization", &*session.token)];
        let mut client = Client::connect(server.address).await;
        client.open_with("/admin/backup", &headers).await;
        for target in EXPORTS {
            get_as(server.address, target, &session.token).await;
        }
    }
    let grant = json!({"user": "alice", "role": "root"});
    root.ok("auth/user/grant", grant).await;
    let grant = json!({"user": "bob", "grant": ["root"], "password": VALUE});
    root.v2_ok("PUT", "%61uth/users/bob", &grant.to_string())
        .await;
    let password = json!({"name": "bob", "password": VALUE});
    root.ok("auth/user/changepw", password).await;
    root.call("cluster/member/remove", json!({"ID": 77})).await;
    root.ok("auth/disable", "{}").await;
    // Nothing checks this token any more.
    alice.ok("auth/role/add", json!({"name": "late"})).await;

    let log = server.signal_and_wait(Signal::TERM).1;
    assert!(!log.contains(&root.token));
    let lines = parse(&log);
    for expected in [
        ["", "Auth/AuthEnable", "ok", ""],
        ["alice", "Auth/Authenticate", "ok", "login succeeded"],
        ["alice", "Auth/Authenticate", "denied", "login failed"],
        ["alice", "KV/Put", "denied", r#""key":"/a""#],
        ["alice", "Watch/Watch", "denied", "/private"],
        ["alice", "PUT /v2/keys/b", "denied", "access denied"],
        ["bob", "GET /v2/keys/a", "denied", "401"],
        ["alice", "GET /admin/backup", "denied", ""],
        ["root", "GET /admin/backup", "ok", ""],
        ["alice", "GET /admin/log", "denied", ""],
        ["root", "GET /admin/log", "ok", "data downloaded"],
        ["root", "GET /admin/history", "ok", "key=L2E"],
        ["root", "Auth/RoleGrantPermission", "ok", "READ"],
        [
            "root",
            "UserGrantRole",
            "ok",
            r#""role":"root","user":"alice""#,
        ],
        ["root", "uth/users/bob", "ok", r#"["bob","root"]"#],
        ["root", "Auth/UserChangePassword", "ok", r#""name":"bob""#],
        ["root", "Cluster/MemberRemove", "failed", r#""ID":"77""#],
        ["root", "Auth/AuthDisable", "ok", ""],
        ["", "Auth/RoleAdd", "ok", "late"],
    ] {
        assert_logged(&lines, expected);
    }
    let puts = lines
        .iter()
        .filter(|it| it["action"] == "etcdserverpb.KV/Put");
    assert_eq!(puts.count(), 1, "an allowed write is not an event");
}

#[tokio::test]
async fn a_flood_of_denials_neither_fills_the_log_nor_hides_changes_nor_forges_lines() {
    let (_scratch, path, server) = start_audited(&[]);
    let guest = Session::anonymous(server.address);
    let root = guest.enable_auth().await;
    let name = format!("x\n{{\"message\":\"forged\"}}{}", "x".repeat(50_000));
    guest.call("auth/authenticate", json!({"name": name})).await;
    for _ in 0..100 {
        guest.call("auth/disable", "{}").await;
    }
    root.ok("auth/disable", "{}").await;
    let metrics = server.get("/metrics").await.body;
    assert!(metrics.contains("\nquorate_denied_requests_total 100\n"));
    assert!(metrics.contains("\nquorate_failed_logins_total 1\n"));

    let log = server.signal_and_wait(Signal::TERM).1;
    assert!(log.lines().all(|line| line.len() < 4096));
    for text in [log, std::fs::read_to_string(path).unwrap()] {
        let lines = parse(&text);
        assert!(lines.iter().all(|line| line["message"] != "forged"));
        let denials = lines.iter().filter(|line| line["outcome"] == "denied");
        assert!((2..50).contains(&denials.count()), "{text}");
        assert_logged(&lines, ["root", "Auth/AuthDisable", "ok", ""]);
    }
}

#[tokio::test]
async fn the_audit_log_records_writes_without_values() {
    let scratch = Scratch::new();
    let (data, path) = (scratch.join("data"), scratch.join("audit"));
    let flag = format!("--audit-log-file={}", path.display());
    let unusable = format!("{flag}/missing");
    check_refused(&data, &[&unusable], &["--audit-log-file", "missing"]);
    let server = Process::start(&data, &[&flag, "--log-slow-requests=0"]);
    let root = Session::anonymous(server.address).enable_auth().await;
    let put = json!({"key": b64("/a"), "value": b64(VALUE)});
    root.ok("kv/put", &put).await;
    let compare = json!({"key": b64("/a"), "target": "VALUE", "value": b64(VALUE)});
    let txn = json!({"compare": [compare], "success": [{"request_put": put}]});
    root.ok("kv/txn", txn).await;
    let read = json!({"key": b64("/read")});
    root.ok("kv/range", &read).await;
    let txn = json!({"success": [{"request_range": read}]});
    root.ok("kv/txn", txn).await;
    root.v2("GET", "keys/read", "").await;
    root.v2_ok("PUT", "keys/b", &format!("value={VALUE}")).await;
    root.v2("DELETE", "keys/missing", "").await;
    root.grant(7, 600).await;
    root.grant(8, 600).await;
    let campaign = json!({"name": b64("/e"), "lease": 7, "value": b64(VALUE)});
    root.ok("election/campaign", campaign).await;

    // This client leaves after its write, but before the response.
    let waiter = root.send("lock/lock", r#"{"name":"</e>","lease":8}"#).await;
    let queue = r#"{"key":"</e/>","range_end":"</e0>"}"#;
    let is_queued = async { while root.ok("kv/range", queue).await["count"] != "2" {} };
    timeout(TIMEOUT, is_queued).await.unwrap();
    drop(waiter);
    let has_left = async { while root.ok("kv/range", queue).await["count"] != "1" {} };
    timeout(TIMEOUT, has_left).await.unwrap();

    server.signal_and_wait(Signal::TERM);
    let text = std::fs::read_to_string(path).unwrap();
    assert!(!text.contains("/read"), "{text}");
    let lines = parse(&text);
    assert!(lines.iter().all(|line| line["time"].is_string()));
    for expected in [
        ["", "Auth/UserAdd", "ok", r#""name":"root""#],
        ["root", "KV/Put", "ok", r#""revision":2"#],
        ["root", "KV/Txn", "ok", r#"{"request_put":{"key":"/a"}}"#],
        ["root", "KV/Txn", "ok", r#""succeeded":true"#],
        ["root", "PUT /v2/keys/b", "ok", r#""index":"#],
        ["root", "DELETE /v2/keys/missing", "failed", "404"],
        ["root", "Lease/LeaseGrant", "ok", r#""ID":"7""#],
        ["root", "Election/Campaign", "ok", r#""name":"/e""#],
        ["root", "Lock/Lock", "unknown", r#""lease":"8""#],
    ] {
        assert_logged(&lines, expected);
    }
}

fn start_audited(flags: &[&str]) -> (Scratch, PathBuf, Process) {
    let scratch = Scratch::new();
    let path = scratch.join("audit");
    let flag = format!("--audit-log-file={}", path.display());
    let server = Process::start(&scratch.join("data"), &[&[&*flag], flags].concat());
    (scratch, path, server)
}

fn records(path: &Path, action: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(path).expect("the audit log");
    let start = format!(r#"{{"action":"{action}","#);
    let lines = text.lines().filter(|line| line.starts_with(&start));
    lines
        .map(|it| serde_json::from_str(it).expect("a JSON record"))
        .collect()
}

/// A put whose key consists of bytes that each take five bytes in an audit record.
fn unprintable_put(key_bytes: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: vec![0xff; key_bytes].into(),
        ..Default::default()
    }
}

fn put_operation(key_bytes: usize) -> pb::RequestOp {
    op(pb::request_op::Request::RequestPut(unprintable_put(
        key_bytes,
    )))
}

#[tokio::test]
async fn every_download_of_the_log_is_audited() {
    let (_scratch, path, server) = start_audited(&[]);
    let mut client = Client::connect(server.address).await;
    assert_eq!(client.put("/admin/log", "").await.status, 200);
    let probe = client.open_with("/admin/log?after=0-0-0", &[]).await;
    let applied = probe.header("x-quorate-applied").expect("a position");
    let target = format!("/admin/%6cog?after={applied}");
    for _ in 0..30 {
        let mut client = Client::connect(server.address).await;
        assert_eq!(client.open_with(&target, &[]).await.status, 200);
    }
    let log = server.signal_and_wait(Signal::TERM).1;
    assert!((1..5).contains(&log.matches("data downloaded").count()));
    let downloads = records(&path, "GET /admin/%6cog");
    assert_eq!(downloads.len(), 30);
    assert_eq!(downloads[0]["request"]["query"], format!("after={applied}"));
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "a flood; the `stress` gate runs it"]
async fn refused_anonymous_requests_cost_little_disk_space_and_memory() {
    let (_scratch, path, server) = start_audited(&["--client-memory-bytes=64MiB"]);
    let client = connect(server.address);
    let txn = pb::TxnRequest {
        compare: Vec::new(),
        success: vec![put_operation(1)],
        failure: vec![pb::RequestOp::default(); 700_000],
    };
    // With authentication on, an anonymous request of this size is refused before it is read.
    client.txn(txn).await.expect_err("beyond the budget");
    let guest = Session::anonymous(server.address);
    guest.enable_auth().await;
    let before = std::fs::metadata(&path).unwrap().len();
    // The first is denied, and the second is invalid whoever sends it.
    for ignore_lease in [false, true].repeat(30) {
        let put = pb::PutRequest {
            ignore_lease,
            lease: 1,
            ..unprintable_put(60_000)
        };
        client.put(put).await.expect_err("no credentials");
    }
    let key = format!("keys/{}?ttl=invalid", "k".repeat(30_000));
    for _ in 0..20 {
        assert_eq!(guest.v2("PUT", &key, "").await.status / 100, 4);
    }
    let peak = server.peak_bytes();
    assert!(peak < 200 << 20, "{peak} bytes of memory");

    server.signal_and_wait(Signal::TERM);
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(text.lines().all(|line| line.len() < 2048));
    assert!(text.len() as u64 - before < 200_000, "{}", text.len());
    let put = &records(&path, "etcdserverpb.KV/Put")[0]["request"];
    assert!(put["key"].as_str().unwrap().starts_with("\\xff"), "{put}");
    assert!(put["request_bytes"].as_u64().unwrap() > 60_000, "{put}");
}

#[tokio::test]
async fn a_write_of_any_size_is_audited_with_all_its_keys() {
    let flags = ["--max-request-bytes=8388608", "--max-txn-ops=2000"];
    let (_scratch, path, server) = start_audited(&flags);
    let client = connect(server.address);
    let puts = (1101..=2900).map(put_operation);
    client.txn(txn_request(puts)).await.expect("a transaction");
    put(&client, "/next", "").await;
    server.signal_and_wait(Signal::TERM);
    assert!(std::fs::metadata(&path).unwrap().len() > 16 << 20);
    let record = &records(&path, "etcdserverpb.KV/Txn")[0];
    let last = &record["request"]["success"][1799]["request_put"]["key"];
    assert_eq!(*last, "\\xff".repeat(2900));
    assert_eq!(records(&path, "etcdserverpb.KV/Put").len(), 1);
}

#[tokio::test]
async fn writes_are_refused_rather_than_applied_without_a_record() {
    let scratch = Scratch::new();
    let (directory, away) = (scratch.join("logs"), scratch.join("away"));
    std::fs::create_dir(&directory).unwrap();
    let path = directory.join("audit");
    let flag = format!("--audit-log-file={}", path.display());
    let server = Process::start(&scratch.join("data"), &[&flag]);
    let (client, guest) = (connect(server.address), Session::anonymous(server.address));
    std::fs::rename(&directory, &away).unwrap();
    let mut applied = 0;
    let refusal = loop {
        match client.put(unprintable_put(1)).await {
            Ok(_) => applied += 1,
            Err(status) => break status,
        }
        assert!(applied < 1000, "writes continue without an audit log");
    };
    assert!(refusal.message().contains("--audit-log-file"), "{refusal}");
    let (v2, read) = tokio::join!(
        guest.v2("PUT", "keys/a", "value=a"),
        guest.ok(
            "kv/txn",
            r#"{"success":[{"request_range":{"key":"</a>"}}]}"#
        )
    );
    assert_eq!(v2.status, 503, "{v2:?}");
    assert_eq!(read["header"]["revision"], (1 + applied).to_string());

    std::fs::rename(&away, &directory).unwrap();
    put(&client, "/after", "").await;
    server.signal_and_wait(Signal::TERM);
    let puts = records(&path, "etcdserverpb.KV/Put");
    let recorded = puts.iter().filter(|it| it["outcome"] == "ok");
    assert_eq!(recorded.count(), applied + 1);
}

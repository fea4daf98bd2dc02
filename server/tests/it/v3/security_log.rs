//! Security events in the log, and the audit log.

use serde_json::json;

use super::session::Session;
use super::*;
use crate::support::harness::Scratch;
use crate::support::process::{Process, check_refused};

const VALUE: &str = "confidential";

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
    let scratch = Scratch::new();
    let server = Process::start(&scratch.join("data"), &[]);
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

    let log = server.end("-TERM").1;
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
    let scratch = Scratch::new();
    let path = scratch.join("audit");
    let flag = format!("--audit-log-file={}", path.display());
    let server = Process::start(&scratch.join("data"), &[&flag]);
    let guest = Session::anonymous(server.address);
    let root = guest.enable_auth().await;
    let name = format!("x\n{{\"message\":\"forged\"}}{}", "x".repeat(50_000));
    guest.call("auth/authenticate", json!({"name": name})).await;
    for _ in 0..100 {
        guest.call("auth/disable", "{}").await;
    }
    root.ok("auth/disable", "{}").await;
    let mut client = Client::connect(server.address).await;
    let metrics = client.ask("GET", "/metrics", "").await.body;
    assert!(metrics.contains("\nquorate_denied_requests_total 100\n"));
    assert!(metrics.contains("\nquorate_failed_logins_total 1\n"));

    let log = server.end("-TERM").1;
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
    root.ok("lease/grant", json!({"ID": 7, "TTL": 600})).await;
    root.ok("lease/grant", json!({"ID": 8, "TTL": 600})).await;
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

    server.end("-TERM");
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

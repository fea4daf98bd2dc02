//! Tests that neither API bypasses permissions. Runs `testdata/v3/permissions.txt` as every user.

use serde_json::json;

use crate::support::files::unpack;
use crate::support::harness::{Scratch, TestServer};
use crate::support::process::Process;
use crate::support::session::Session;

const TABLE: &str = include_str!("../../../testdata/v3/permissions.txt");

#[tokio::test]
async fn the_table_holds_on_a_new_cluster() {
    let server = TestServer::start(&[]).await;
    check_table(&Session::anonymous(server.address).enable_auth().await).await;
}

#[tokio::test]
async fn the_table_holds_on_an_upgraded_directory_with_authentication_on() {
    let scratch = Scratch::new();
    unpack("db3e498-killed.tar.gz", &scratch.join(""));
    let server = Process::start(&scratch.join("data"), &[]);

    let old_user = Session::anonymous(server.address).login("first").await;
    let (own, other) = (
        r#"{"key":"</first/_hidden>"}"#,
        r#"{"key":"</second/_hidden>"}"#,
    );
    assert_eq!(old_user.ok("kv/range", own).await["count"], "1");
    old_user.fails("kv/range", other, "permission denied").await;
    old_user.fails("kv/put", own, "permission denied").await;
    check_table(&old_user.login("root").await).await;
}

#[tokio::test]
async fn listing_leases_needs_read_permission_on_all_their_keys() {
    let server = TestServer::start(&[]).await;
    let root = Session::anonymous(server.address).enable_auth().await;
    root.add_user("a", &[["READ", "/r/", "/r0"], ["WRITE", "/w/", "/w0"]])
        .await;
    let user = root.login("a").await;
    root.grant(1, 900).await;
    assert_eq!(user.ok("lease/leases", "{}").await["leases"][0]["ID"], "1");
    root.ok("kv/put", json!({"key": "</r/1>", "lease": 1}))
        .await;
    assert_eq!(user.ok("lease/leases", "{}").await["leases"][0]["ID"], "1");
    root.ok("kv/put", json!({"key": "</w/1>", "lease": 1}))
        .await;
    user.fails("lease/leases", "{}", "permission denied").await;
    assert_eq!(root.ok("lease/leases", "{}").await["leases"][0]["ID"], "1");
}

/// Checks each line of the table: the users whose letters it lists may make the request, and all
/// others are refused without any effect.
async fn check_table(root: &Session) {
    let users = create_users(root).await;
    for line in TABLE
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let (allowed, request) = line.split_once(' ').expect("two columns");
        reset_keys(root).await;
        let before = root.dump().await;
        for (name, user) in users.iter().filter(|(name, _)| !allowed.contains(name)) {
            assert!(is_refused(user, request).await, "{name} may {request}");
        }
        assert_eq!(
            root.dump().await,
            before,
            "a refused {request} changed keys"
        );
        for (name, user) in users.iter().filter(|(name, _)| allowed.contains(name)) {
            assert!(!is_refused(user, request).await, "{name} may not {request}");
            if root.dump().await != before {
                reset_keys(root).await;
            }
        }
        assert!(!is_refused(root, request).await, "root may not {request}");
    }
}

/// Creates the users that the table's header describes. Each is named by one letter.
async fn create_users(root: &Session) -> Vec<(&'static str, Session)> {
    let mut users = vec![("guest", Session::anonymous(root.address))];
    for (name, grants) in [
        ("a", &[["READWRITE", "/app/", "/app0"]][..]),
        (
            "r",
            &[["READ", "/app/", "/app/m"], ["READ", "/app/m", "/app0"]],
        ),
        ("w", &[["WRITE", "/app/", "/app0"]]),
        ("k", &[["READWRITE", "/app", ""], ["READWRITE", "/key", ""]]),
        ("d", &[["READWRITE", "/key/", "/key0"]]),
        ("p", &[]),
        ("s", &[]),
        ("e", &[]),
    ] {
        root.add_user(name, grants).await;
        users.push((name, root.login(name).await));
    }
    for (role, patterns) in [
        ("p", json!({"read": ["/app/*"], "write": ["/app/*"]})),
        ("s", json!({"read": ["*", "raw*"]})),
        ("e", json!({"write": ["/app", "/app/", "/key", "/new"]})),
    ] {
        let body = json!({"role": role, "grant": {"kv": patterns}}).to_string();
        root.v2_ok("PUT", &format!("auth/roles/{role}"), &body)
            .await;
    }
    users
}

async fn reset_keys(root: &Session) {
    for path in ["keys/key?recursive=true", "keys/new?recursive=true"] {
        root.v2("DELETE", path, "").await;
    }
    root.ok("kv/deleterange", r#"{"key":"</>","range_end":"AA=="}"#)
        .await;
    for key in ["keys/app/a", "keys/key", "keys/secret"] {
        root.v2_ok("PUT", key, "value=1").await;
    }
    for (lease, key) in [(1, "</app/leased>"), (2, "<raw>")] {
        root.call("lease/grant", json!({"ID": lease, "TTL": 900}))
            .await;
        root.ok("kv/put", json!({"key": key, "lease": lease})).await;
    }
}

async fn is_refused(user: &Session, request: &str) -> bool {
    let (method, argument) = request.split_once(' ').expect("a method and an argument");
    if argument.starts_with('/') {
        let response = user.v2(method, &format!("keys{argument}"), "").await;
        return response.body.contains(r#""errorCode":110"#);
    }
    let (status, message) = if user.token.is_empty() {
        (400, "user name is empty")
    } else {
        (403, "permission denied")
    };
    let response = user.call(method, argument).await;
    response["error"]["http_code"] == status || response.to_string().contains(message)
}

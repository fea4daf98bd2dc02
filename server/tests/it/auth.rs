//! Tests that v2 permissions cannot be bypassed on any member.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crate::support::assert_contains;
use crate::support::client::{Client, Response};
use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;

/// The password is "rp".
const ROOT: (&str, &str) = ("Authorization", "Basic cm9vdDpycA==");

/// The password is "a".
const ALICE: (&str, &str) = ("Authorization", "Basic YWxpY2U6YQ==");

pub(crate) async fn as_root(
    client: &mut Client,
    method: &str,
    target: &str,
    document: &str,
) -> Response {
    let headers = [ROOT, ("Content-Type", "application/json")];
    client.ask_with(method, target, &headers, document).await
}

/// Creates root, gives guests access to `/open`, and lets alice also write `/hers`.
pub(crate) async fn create_users_and_roles(client: &mut Client) {
    let guest = r#"{"role":"guest","permissions":{"kv":{"read":["/open/*"],"write":["/open/*"]}}}"#;
    let writer = r#"{"role":"writer","permissions":{"kv":{"read":[],"write":["/hers"]}}}"#;
    let alice = r#"{"user":"alice","password":"a","roles":["writer"]}"#;
    let root = r#"{"user":"root","password":"rp"}"#;
    for (target, document, status) in [
        ("/v2/auth/roles/guest", guest, 201),
        ("/v2/auth/roles/writer", writer, 201),
        ("/v2/auth/users/alice", alice, 200),
        ("/v2/auth/users/root", root, 201),
    ] {
        let response = as_root(client, "PUT", target, document).await;
        assert_eq!(response.status, status, "{response:?}");
    }
}

/// Enables authentication if `method` is PUT, and disables it if it is DELETE.
pub(crate) async fn switch_auth(client: &mut Client, method: &str) {
    let response = as_root(client, method, "/v2/auth/enable", "").await;
    assert_eq!(response.status, 200, "{response:?}");
}

#[tokio::test]
async fn no_spelling_of_a_request_bypasses_a_permission() {
    let server = TestServer::start(&[]).await;
    let mut root = server.client().await;
    let target = "/v2/keys/secret/a";
    root.ask_with("PUT", target, &[ROOT], "value=precious")
        .await;
    create_users_and_roles(&mut root).await;
    switch_auth(&mut root, "PUT").await;
    let before = root.ask_with("GET", target, &[ROOT], "").await.body;
    assert!(before.contains("precious"), "{before}");

    let absolute = format!("http://{}{target}", server.address);
    let targets = [
        target,
        &absolute,
        "/v2/keys/secret/a/",
        "/v2/keys//secret/a",
        "/v2/keys/./secret/a",
        "/v2/keys/open/../secret/a",
        "/v2/keys/open/%2e%2e/secret/a",
        "/v2/keys/%73ecret/%61",
        "/v2/keys/secret%2Fa",
        "/v2/keys%2Fsecret%2Fa",
        "/v2//keys/secret/a",
        "/v2/keys",
        "/v2/keys/",
        "/v2/keys/secret",
    ];
    let queries = [
        "",
        "?recursive=true",
        "?recursive=true&dir=true",
        "?quorum=false",
        "?wait=true&waitIndex=1",
        "?wait=true&waitIndex=1&recursive=true&stream=true",
        "?prevExist=true&value=x",
        "?prevValue=x",
    ];
    let unknown_user = ("Authorization", "Basic bm9ib2R5Og==");
    let wrong_password = ("Authorization", "Basic cm9vdDpwcg==");
    let credentials = [
        &[][..],
        &[ALICE],
        &[unknown_user],
        &[wrong_password],
        &[("Authorization", "Bearer x")],
    ];
    for headers in credentials {
        let mut client = server.client().await;
        for target in targets {
            for query in queries {
                for method in ["GET", "HEAD", "PUT", "POST", "DELETE"] {
                    let target = format!("{target}{query}");
                    let response = client.ask_with(method, &target, headers, "").await;
                    let is_refused = matches!(response.status, 301 | 400 | 401 | 404);
                    assert!(is_refused, "{method} {target} {headers:?}: {response:?}");
                    assert!(
                        !response.body.contains("precious"),
                        "{method} {target}: {response:?}"
                    );
                }
            }
        }
        for (method, target) in [
            ("GET", "/v2/auth/users"),
            ("GET", "/v2/auth/users/root"),
            ("GET", "/v2/auth/roles/guest"),
            ("PUT", "/v2/auth/users/alice"),
            ("DELETE", "/v2/auth/users/alice"),
            ("DELETE", "/v2/auth/roles/writer"),
            ("DELETE", "/v2/auth/enable"),
            ("POST", "/v2/members"),
            ("PUT", "/v2/members/1"),
            ("DELETE", "/v2/members/1"),
        ] {
            let response = client.ask_with(method, target, headers, "").await;
            assert_eq!(
                response.status, 401,
                "{method} {target} {headers:?}: {response:?}"
            );
        }
    }
    let after = root.ask_with("GET", target, &[ROOT], "").await.body;
    assert_eq!(after, before);
    server.stop().await;
}

#[tokio::test]
async fn an_idempotency_key_is_scoped_to_its_user() {
    let server = TestServer::start(&[]).await;
    let mut client = server.client().await;
    create_users_and_roles(&mut client).await;
    switch_auth(&mut client, "PUT").await;
    let request_id = ("Idempotency-Key", "the-same");
    let (root_key, alice_key) = ("/v2/keys/secret", "/v2/keys/hers");
    let mut put = async |key, headers: [(&str, &str); 2], form| {
        client.ask_with("PUT", key, &headers, form).await
    };
    let first = put(root_key, [ROOT, request_id], "value=precious").await;
    assert_eq!(first.status, 201, "{first:?}");
    let other = put(alice_key, [ALICE, request_id], "value=hers").await;
    assert!(
        other.status == 201 && !other.body.contains("precious"),
        "{other:?}"
    );
    let again = put(root_key, [ROOT, request_id], "value=precious").await;
    assert_eq!(again.index(), first.index(), "the retry was applied again");
    assert_eq!(again.body, first.body);
    // Proxies use another form of request ID, and forward the requests of many users.
    let request_id = ("X-Quorate-Request", "7:1:0");
    let mut indexes = Vec::new();
    for credentials in [ROOT, ROOT, ALICE] {
        let response = put(alice_key, [credentials, request_id], "value=1").await;
        indexes.push(response.index());
    }
    let first = indexes[0];
    assert_eq!(indexes, [first, first, first + 1]);
    for wrong in ["", "7", "7:1", "7:1:0:0", "7:-1:0", "a:1:0"] {
        let request_id = ("X-Quorate-Request", wrong);
        let refused = put(alice_key, [ROOT, request_id], "value=1").await;
        assert_eq!(refused.status, 400, "{wrong}: {refused:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_retry_is_recognized_after_authentication_is_enabled() {
    let server = TestServer::start(&[]).await;
    let mut client = server.client().await;
    create_users_and_roles(&mut client).await;
    for request_id in [("Idempotency-Key", "mine"), ("X-Quorate-Request", "7:1:0")] {
        let headers = [ALICE, request_id];
        let mut results = Vec::new();
        for method in ["PUT", "DELETE", "PUT"] {
            let written = client
                .ask_with("PUT", "/v2/keys/hers", &headers, "value=1")
                .await;
            results.push((written.status, written.index()));
            switch_auth(&mut client, method).await;
        }
        assert_eq!(results, [results[0]; 3], "{request_id:?}");
        switch_auth(&mut client, "DELETE").await;
    }
    server.stop().await;
}

/// A follower that was paused while authentication was enabled receives requests with stale
/// settings.
#[tokio::test]
async fn a_lagging_member_admits_no_revoked_user() {
    let cluster = Cluster::start(3, &[]).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut at_leader = cluster.client(leader).await;
    create_users_and_roles(&mut at_leader).await;
    let mut writer = cluster.client(follower).await;
    let mut reader = cluster.client(follower).await;
    let before = writer.put("/v2/keys/k", "value=1").await;
    assert_eq!(
        before.status, 201,
        "no credentials are needed yet: {before:?}"
    );

    cluster.pause(follower).await;
    switch_auth(&mut at_leader, "PUT").await;
    writer
        .send_request("PUT", "/v2/keys/k", &[], "value=2")
        .await;
    reader.send_request("GET", "/v2/keys/k", &[], "").await;
    cluster.resume(follower);
    for client in [&mut writer, &mut reader] {
        let response = client.answer(true).await;
        assert_eq!(response.status, 401, "{response:?}");
    }
    let after = at_leader.ask_with("GET", "/v2/keys/k", &[ROOT], "").await;
    assert!(after.body.contains("\"value\":\"1\""), "{after:?}");
}

type WriteLog = Vec<(Instant, Instant, u16)>;

async fn write_until_stopped(mut client: Client, stop: Arc<AtomicBool>) -> WriteLog {
    let mut write_log = WriteLog::new();
    while !stop.load(Ordering::Relaxed) {
        let sent_at = Instant::now();
        let response = client.put("/v2/keys/k", "value=x").await;
        write_log.push((sent_at, Instant::now(), response.status));
    }
    write_log
}

#[tokio::test]
#[ignore = "a soak; the `stress` gate runs it"]
async fn switching_auth_under_load_takes_effect_at_once() {
    let cluster = Cluster::start(3, &[]).await;
    let mut root = cluster.client(cluster.leader().await).await;
    create_users_and_roles(&mut root).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = Vec::new();
    for member in [0, 0, 1, 1, 2, 2] {
        let client = cluster.client(member).await;
        clients.push(tokio::spawn(write_until_stopped(client, Arc::clone(&stop))));
    }
    // Between the response to enabling and the request to disable, no guest write may succeed.
    let mut auth_on = Vec::new();
    let mut auth_off = Vec::new();
    for _ in 0..5 {
        switch_auth(&mut root, "PUT").await;
        let since = Instant::now();
        // Leave time for some of the guests' writes.
        for _ in 0..20 {
            let response = root
                .ask_with("PUT", "/v2/keys/other", &[ROOT], "value=y")
                .await;
            assert!(matches!(response.status, 200 | 201), "{response:?}");
        }
        auth_on.push((since, Instant::now()));
        switch_auth(&mut root, "DELETE").await;
        let since = Instant::now();
        for _ in 0..20 {
            root.put("/v2/keys/other", "value=y").await;
        }
        auth_off.push((since, Instant::now()));
    }
    stop.store(true, Ordering::Relaxed);
    let within = |spans: &[(Instant, Instant)], sent_at, received_at| {
        spans
            .iter()
            .any(|&(since, until)| since <= sent_at && received_at <= until)
    };
    let (mut refused, mut allowed) = (0, 0);
    for client in clients {
        for (sent_at, received_at, status) in client.await.expect("the task does not panic") {
            assert!(matches!(status, 200 | 201 | 401), "{status}");
            if within(&auth_on, sent_at, received_at) {
                assert_eq!(status, 401, "a guest wrote while authentication was on");
                refused += 1;
            }
            allowed += u32::from(within(&auth_off, sent_at, received_at) && status != 401);
        }
    }
    assert!(
        refused > 0 && allowed > 0,
        "{refused} refused, {allowed} allowed"
    );
}

/// Lets alice read `/hers`, which has no value yet.
async fn start_with_reader() -> (TestServer, Client) {
    let server = TestServer::start(&[]).await;
    let mut root = server.client().await;
    create_users_and_roles(&mut root).await;
    let grant = r#"{"role":"writer","grant":{"kv":{"read":["/hers"]}}}"#;
    as_root(&mut root, "PUT", "/v2/auth/roles/writer", grant).await;
    (server, root)
}

async fn rest_of_watch(watcher: &mut Client) -> String {
    let mut rest = String::new();
    while let Some(chunk) = watcher.piece().await {
        assert!(!chunk.contains("secret"), "{chunk}");
        rest += &chunk;
    }
    rest
}

#[tokio::test]
async fn a_watch_ends_when_its_user_loses_access() {
    let revoke = r#"{"role":"writer","revoke":{"kv":{"read":["/hers"]}}}"#;
    for (method, target, document) in [
        ("DELETE", "users/alice", ""),
        ("DELETE", "roles/writer", ""),
        ("PUT", "roles/writer", revoke),
        (
            "PUT",
            "users/alice",
            r#"{"user":"alice","revoke":["writer"]}"#,
        ),
        ("PUT", "users/alice", r#"{"user":"alice","password":"new"}"#),
    ] {
        let (server, mut root) = start_with_reader().await;
        switch_auth(&mut root, "PUT").await;
        let mut watchers = Vec::new();
        for (stream, accept) in [(false, "*/*"), (true, "*/*"), (false, "text/event-stream")] {
            let mut watcher = server.client().await;
            let watch = format!("/v2/keys/hers?wait=true&stream={stream}");
            assert_eq!(
                watcher
                    .open_with(&watch, &[ALICE, ("Accept", accept)])
                    .await
                    .status,
                200
            );
            watchers.push(watcher);
        }
        let changed = as_root(&mut root, method, &format!("/v2/auth/{target}"), document).await;
        assert_eq!(changed.status, 200, "{changed:?}");
        as_root(&mut root, "PUT", "/v2/keys/hers?value=secret", "").await;
        for watcher in &mut watchers {
            let rest = rest_of_watch(watcher).await;
            assert!(
                rest.contains(r#""errorCode":110"#),
                "{method} {target}: {rest}"
            );
        }
    }
}

#[tokio::test]
async fn enabling_auth_ends_only_the_watches_that_it_forbids() {
    let (server, mut root) = start_with_reader().await;
    let watch = "/v2/keys/hers?wait=true&stream=true";
    let (mut guest, mut alice) = (server.client().await, server.client().await);
    guest.open(watch).await;
    alice.open_with(watch, &[ALICE]).await;
    switch_auth(&mut root, "PUT").await;
    assert_contains(&rest_of_watch(&mut guest).await, r#""errorCode":110"#);
    for name in ["first", "second"] {
        let role = format!(r#"{{"role":"{name}"}}"#);
        as_root(&mut root, "PUT", &format!("/v2/auth/roles/{name}"), &role).await;
        as_root(&mut root, "PUT", &format!("/v2/keys/hers?value={name}"), "").await;
        alice.expect_piece(name).await;
    }
}

//! Tests of v3 authentication: tokens, certificates, guests, and roles that both APIs edit.

use std::time::Duration;

use quorate_client::GrpcClient;
use quorate_core::store::backup::Record;
use serde_json::json;
use tonic::Code;

use super::{b64, range_request};
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;
use crate::support::session::{Session, expand, get_as};
use crate::support::tls_files::{BOTH, TlsFiles};

const KEY: &str = r#"{"key":"</a>"}"#;

#[tokio::test]
async fn a_token_works_on_every_member_and_after_restarts_until_auth_is_disabled() {
    let mut cluster = Cluster::start(3, &["--election-timeout=1500"]).await;
    let root = Session::anonymous(cluster.addresses()[0])
        .enable_auth()
        .await;
    root.add_user("user", &[["READ", "/a", ""]]).await;
    let user = root.login("user").await;
    cluster.stop(2).await;
    cluster.run_until_serving(2).await;
    cluster.leader().await;
    for address in cluster.addresses() {
        let user = Session {
            address,
            ..user.clone()
        };
        user.ok("kv/range", KEY).await;
        user.fails("kv/put", KEY, "permission denied").await;
    }
    for (session, status) in [(&root, 200), (&user, 401)] {
        let response = get_as(cluster.addresses()[1], "/admin/status", &session.token).await;
        assert_eq!(response.status, status);
    }

    // Forge tokens: replace "user" with "root" in base64, or prefix the expiry with a digit. Both
    // users have the same password hash, so only the name distinguishes their tokens.
    let other_name = user.token.replacen("dXNlcg", "cm9vdA", 1);
    let later_expiry = user.token.replacen('.', ".9", 1);
    for token in [other_name, later_expiry] {
        let forged = user.with_token(&token);
        forged.fails("kv/range", KEY, "invalid auth token").await;
    }
    root.ok("auth/disable", "{}").await;
    user.ok("auth/enable", "{}").await;
    user.fails("kv/range", KEY, "invalid auth token").await;
}

#[tokio::test]
async fn a_token_that_a_connection_has_used_proves_nothing_for_later_calls() {
    let server = TestServer::start(&[]).await;
    let guest = Session::anonymous(server.address);
    guest.add_user("user", &[["READ", "/a", ""]]).await;
    let root = guest.enable_auth().await;
    let mut connection = Client::connect(server.address).await;
    let mut status_with = async |token: &str| {
        let (headers, body) = ([("Authorization", token)], expand(KEY).to_string());
        let response = connection.ask_with("POST", "/v3/kv/range", &headers, &body);
        response.await.status
    };

    let token = guest.login("user").await.token;
    let (signed, _) = token.rsplit_once('.').unwrap();
    for forged in [
        token.replacen("dXNlcg", "cm9vdA", 1),
        token.replacen('.', ".9", 1),
        format!("{signed}.{}", "A".repeat(43)),
    ] {
        assert_eq!(status_with(&token).await, 200);
        assert_eq!(status_with(&forged).await, 401, "{forged}");
    }
    let change = json!({"name": "user", "password": "other"});
    root.ok("auth/user/changepw", change).await;
    assert_eq!(status_with(&token).await, 401);

    // Enabling authentication again replaces the signing key.
    assert_eq!(status_with(&root.token).await, 200);
    root.ok("auth/disable", "{}").await;
    guest.ok("auth/enable", "{}").await;
    assert_eq!(status_with(&root.token).await, 401);
}

#[tokio::test]
async fn streams_outlive_their_token_but_not_their_permission() {
    let server = TestServer::start(&["--auth-token-ttl=3"]).await;
    let guest = Session::anonymous(server.address);
    guest.add_user("user", &[["READ", "/a/", "/a0"]]).await;
    let root = guest.enable_auth().await;
    root.v2_ok("PUT", "keys/a/b", "value=first").await;
    let user = guest.login("user").await;
    let mut streams = vec![
        user.send("watch", r#"{"create_request":{"key":"</a/b>"}}"#)
            .await,
        user.send("election/observe", r#"{"name":"</a>"}"#).await,
    ];
    for stream in &mut streams {
        assert_eq!(stream.head().await.status, 200);
        stream.piece().await;
    }
    let mut v2 = Client::connect(server.address).await;
    v2.open_with(
        "/v2/keys/a?wait=true&recursive=true&stream=true",
        &[("Authorization", &user.basic)],
    )
    .await;

    tokio::time::sleep(Duration::from_millis(3100)).await;
    user.fails("lease/leases", "{}", "invalid auth token").await;
    root.v2_ok("PUT", "auth/roles/other", r#"{"role":"other"}"#)
        .await;
    root.v2_ok("PUT", "keys/a/b", "value=second").await;
    for stream in &mut streams {
        stream.expect_piece(&b64("second")).await;
    }
    v2.expect_piece("second").await;

    root.v2_ok("DELETE", "auth/roles/user", "").await;
    root.v2_ok("PUT", "keys/a/b", "value=third").await;
    for stream in &mut streams {
        stream.expect_piece("permission denied").await;
    }
    v2.expect_piece(r#""errorCode":110"#).await;
}

#[tokio::test]
async fn guests_exist_only_in_v2_and_only_if_v2_enabled_authentication() {
    let cluster = Cluster::start(1, &[]).await;
    let guest = Session::anonymous(cluster.addresses()[0]);
    guest.ok("kv/put", KEY).await;
    guest
        .v2_ok(
            "PUT",
            "auth/users/root",
            r#"{"user":"root","password":"secret"}"#,
        )
        .await;
    guest.v2_ok("PUT", "auth/enable", "").await;
    for method in ["GET", "PUT", "POST", "DELETE"] {
        assert_eq!(guest.v2(method, "keys/a", "").await.status, 401, "{method}");
    }
    let grant = r#"{"role":"guest","grant":{"kv":{"read":["/*"]}}}"#;
    let root = guest.login("root").await;
    root.v2_ok("PUT", "auth/roles/guest", grant).await;
    root.v2_ok("DELETE", "auth/enable", "").await;

    // A stored role keeps what the operator has granted.
    for _ in 0..2 {
        guest.v2_ok("PUT", "auth/enable", "").await;
        cluster.wait_for_log(0, "v2 guests can access keys").await;
        guest.v2_ok("GET", "keys/a", "").await;
        guest.fails("kv/range", KEY, "user name is empty").await;
        let root = guest.login("root").await;
        root.ok("auth/enable", "{}").await;
        assert_eq!(guest.v2("GET", "keys/a", "").await.status, 401);
        root.ok("auth/disable", "{}").await;
    }
}

#[tokio::test]
async fn a_password_is_stored_as_bcrypt_and_so_has_at_most_72_bytes() {
    let (server, ctl) = crate::support::ctl::with_server(&["--bcrypt-cost=5"]).await;
    let guest = Session::anonymous(server.address);
    let (longest, too_long) = ("x".repeat(72), "x".repeat(73));
    for (name, password) in [("longest", &longest), ("too-long", &too_long)] {
        let v3 = json!({"name": format!("v3-{name}"), "password": password});
        let v2 = json!({"user": name, "password": password}).to_string();
        let responses = [
            guest.call("auth/user/add", v3).await.to_string(),
            guest
                .v2("PUT", &format!("auth/users/{name}"), &v2)
                .await
                .body,
        ];
        for response in responses {
            let is_refused = response.contains("bcrypt: password length exceeds 72 bytes");
            assert_eq!(is_refused, *password == too_long, "{response}");
        }
    }
    let saved = ctl.command("--api=v2 snapshot save -").output().await;
    let saved = saved.expect("quoratectl runs").stdout;
    let records = quorate_backup::format::Reader::new(&*saved).expect("a backup");
    let hashes = records.filter_map(|record| {
        let Record::User(_, user) = record.expect("a record") else {
            return None;
        };
        Some(user.password)
    });
    let is_valid =
        |hash: String| hash.starts_with("$2b$05$") && bcrypt::verify(&longest, &hash).unwrap();
    assert_eq!(Vec::from_iter(hashes.map(is_valid)), [true; 2]);
}

#[tokio::test]
async fn editing_one_kind_of_permission_preserves_the_other() {
    let server = TestServer::start(&[]).await;
    let admin = Session::anonymous(server.address);
    let listed = async || admin.ok("auth/role/get", r#"{"role":"r"}"#).await["perm"].take();
    admin
        .add_user("r", &[["READ", "x", ""], ["READ", "y", ""]])
        .await;
    admin
        .v2_ok(
            "PUT",
            "auth/roles/r",
            r#"{"role":"r","grant":{"kv":{"read":["/a*"]}}}"#,
        )
        .await;
    admin
        .ok("auth/role/revoke", r#"{"role":"r","key":"<y>"}"#)
        .await;
    assert_eq!(
        listed().await,
        expand(r#"[{"key":"</a>","range_end":"</b>"},{"key":"<x>"}]"#)
    );

    admin.v2_ok("DELETE", "auth/roles/r", "").await;
    admin.ok("auth/role/add", r#"{"name":"r"}"#).await;
    assert!(listed().await.is_null());
}

#[tokio::test]
async fn a_user_without_a_password_logs_in_only_by_certificate() {
    let files = TlsFiles::new();
    let ca = files.flag("trusted-ca-file", "ca");
    let server = files.serve(&[BOTH, "--client-cert-auth", &ca]).await;
    let pair = files.save("app", files.authority.sign("app", |_| {}));
    let client = files.grpc_client(server.address, Some(pair));
    let error = async |client: &GrpcClient| {
        client
            .range(range_request("/a", ""))
            .await
            .err()
            .map(|status| status.code())
    };

    let root = Session::anonymous(server.address).enable_auth().await;
    assert_eq!(error(&client).await, Some(Code::PermissionDenied));
    for (name, no_password) in [("app", true), ("empty", false)] {
        root.ok(
            "auth/user/add",
            json!({"name": name, "options": {"no_password": no_password}}),
        )
        .await;
        root.ok("auth/user/grant", json!({"user": name, "role": "root"}))
            .await;
        let basic = format!("Basic {}", b64(&format!("{name}:")));
        let user = Session {
            basic,
            ..root.clone()
        };
        assert_eq!(user.v2("GET", "keys/", "").await.status, 401);
    }
    assert_eq!(error(&client).await, None);
    let proxied = client.with_metadata("via", "1.1 proxy").expect("metadata");
    assert_eq!(error(&proxied).await, Some(Code::InvalidArgument));
}

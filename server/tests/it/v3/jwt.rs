//! Tests of JSON Web Tokens: a member's own, etcd's, and those of other issuers.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;

use super::*;
use crate::support::cluster::Cluster;
use crate::support::files::testdata;
use crate::support::harness::TestServer;
use crate::support::session::{Session, get_as};

const ETCD_TOKENS: &str = include_str!("../../../testdata/jwt/etcd-tokens.txt");
const PUT: &str = r#"{"key":"<a>"}"#;
const INVALID: &str = "invalid auth token";
/// etcd's error for a token whose `revision` claim predates the last change of users or roles.
const OUTDATED: &str = "revision of auth store is old";

/// The `--auth-token` flag for a signing method. `option` is `priv-key` or `pub-key`.
fn flag(method: &str, option: &str, file: &str) -> String {
    format!(
        "--auth-token=jwt,sign-method={method},{option}={}",
        testdata("jwt").join(file).display()
    )
}

/// The method, the name of the key, and the token of each fixture.
fn etcd_tokens() -> impl Iterator<Item = [&'static str; 3]> {
    let fields = |line: &'static str| Vec::from_iter(line.split(' ')).try_into();
    ETCD_TOKENS
        .lines()
        .map(move |it| fields(it).expect("three fields"))
}

/// Signs claims with HS256 and the bytes of a file, whatever `method` says.
fn sign(method: &str, file: &str, claims: &Value) -> String {
    let secret = fs::read(testdata("jwt").join(file)).expect("a key");
    let parts = [&json!({"alg": method}), claims].map(|it| URL_SAFE_NO_PAD.encode(it.to_string()));
    let message = parts.join(".");
    let signature = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, &secret),
        message.as_bytes(),
    );
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
}

fn claims_of(token: &str) -> Value {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).expect("claims"));
    serde_json::from_slice(&claims.expect("base64")).expect("JSON")
}

fn now() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    elapsed.expect("a time after 1970").as_secs()
}

async fn auth_revision(session: &Session) -> u64 {
    let status = session.ok("auth/status", "{}").await;
    let revision = status["authRevision"].as_str().expect("a revision");
    revision.parse().expect("a number")
}

/// A member with HS256, and sessions of root and of the user `app`.
async fn with_secret() -> (TestServer, Session, Session) {
    let server = TestServer::start(&[&flag("HS256", "priv-key", "secret.key")]).await;
    let guest = Session::anonymous(server.address);
    guest.add_user("app", &[["READWRITE", "a", "b"]]).await;
    let root = guest.enable_auth().await;
    (server, root, guest.login("app").await)
}

/// A member with authentication on and only a public key, and an anonymous session.
async fn with_public_key(file: &str) -> (TestServer, Session) {
    let server = TestServer::start(&[&flag("RS256", "pub-key", file)]).await;
    let guest = Session::anonymous(server.address);
    guest.add_user("root", &[]).await;
    guest.ok("auth/enable", "{}").await;
    (server, guest)
}

async fn assert_refuses_logins(guest: &Session) {
    let login = json!({"name": "root", "password": "secret"});
    assert_eq!(
        guest.call("auth/authenticate", login).await["message"],
        "auth: token signing attempted with verify-only key"
    );
}

#[tokio::test]
async fn each_method_signs_and_accepts_only_its_own_tokens_of_etcd() {
    for [method, key, token] in etcd_tokens() {
        let mut flag = flag(method, "priv-key", &format!("{key}.key"));
        if key != "secret" {
            flag += &format!(",pub-key={}/{key}.pub", testdata("jwt").display());
        }
        let server = TestServer::start(&[&flag]).await;
        let start = now();
        let root = Session::anonymous(server.address).enable_auth().await;
        let claims = claims_of(&root.token);
        assert_eq!(claims["username"], "root");
        assert_eq!(claims["revision"], auth_revision(&root).await);
        assert!((start + 300..=now() + 300).contains(&claims["exp"].as_u64().unwrap()));

        let signed = |token: &'static str| token.rsplit_once('.').unwrap().0;
        let signature = root.token.rsplit_once('.').unwrap().1;
        let forged = format!("{}.{signature}", signed(token));
        let others = etcd_tokens()
            .filter(|&[other, ..]| other != method)
            .map(|[.., token]| token);
        for valid in [&root.token, token, &format!("Bearer {token}")] {
            root.with_token(valid).ok("kv/put", PUT).await;
        }
        for invalid in Vec::from_iter(others).into_iter().chain([&*forged]) {
            root.with_token(invalid).fails("kv/put", PUT, INVALID).await;
        }
        server.stop().await;
    }
}

#[tokio::test]
async fn a_public_key_only_verifies_and_is_never_a_secret() {
    let (_server, guest) = with_public_key("rsa.pub").await;
    assert_refuses_logins(&guest).await;
    let [.., token] = etcd_tokens().next().unwrap();
    guest.with_token(token).ok("kv/put", PUT).await;
    for method in ["HS256", "RS256", "none"] {
        let forged = sign(method, "rsa.pub", &claims_of(token));
        let unsigned = &forged[..=forged.rfind('.').unwrap()];
        for token in [&forged, unsigned] {
            guest.with_token(token).fails("kv/put", PUT, INVALID).await;
        }
    }
}

#[tokio::test]
async fn a_public_key_accepts_the_logins_of_another_cluster() {
    let issuer = TestServer::start(&[&flag("RS256", "priv-key", "rsa.key")]).await;
    let token = Session::anonymous(issuer.address).enable_auth().await.token;
    let (_server, guest) = with_public_key("rsa.pub").await;
    let root = guest.with_token(&token);
    // The revisions of two clusters are unrelated.
    root.add_user("other", &[]).await;
    root.ok("kv/put", PUT).await;
}

#[tokio::test]
async fn the_claims_of_another_issuer_count_as_in_etcd() {
    let (_server, root, _) = with_secret().await;
    let revision = auth_revision(&root).await;
    let issue = |name: &str, value: Value| {
        let mut claims = json!({"username": "app", "revision": revision});
        claims[name] = value;
        root.with_token(&sign("HS256", "secret.key", &claims))
    };
    for (name, value, error) in [
        ("aud", json!(["other"]), None),
        ("exp", json!(1e10 + 0.5), None),
        ("exp", json!(now() - 1), Some(INVALID)),
        ("exp", json!("never"), Some(INVALID)),
        ("nbf", json!(now() - 1), None),
        ("nbf", json!(now() + 600), Some(INVALID)),
        ("iat", json!(now() + 600), None),
        ("revision", json!(u64::MAX), None),
        ("revision", json!(revision - 1), Some(OUTDATED)),
        ("revision", Value::Null, Some(INVALID)),
        ("username", json!("unknown"), Some("permission denied")),
        ("username", json!(1), Some(INVALID)),
    ] {
        match error {
            Some(error) => issue(name, value).fails("kv/put", PUT, error).await,
            None => drop(issue(name, value).ok("kv/put", PUT).await),
        }
    }

    let (app, admin) = (issue("aud", json!("")), issue("username", json!("root")));
    let client = connect(app.address).with_metadata("token", &app.token);
    let mut watches = Watches::open(&client.unwrap(), watch_request("a", "", 0)).await;
    admin.add_user("other", &[]).await;
    app.fails("kv/put", PUT, OUTDATED).await;
    root.ok("kv/put", PUT).await;
    assert_eq!(watches.next().await.unwrap().events.len(), 1);
    watches.create(watch_request("a", "", 0)).await;
    assert!(
        watches
            .next()
            .await
            .unwrap()
            .cancel_reason
            .ends_with(OUTDATED)
    );
}

#[tokio::test]
async fn an_old_revision_bars_only_access_to_keys() {
    let (_server, login, _) = with_secret().await;
    let [root, app] = ["root", "app"].map(|user| {
        let claims = json!({"username": user, "revision": 1});
        login.with_token(&sign("HS256", "secret.key", &claims))
    });
    login.ok("lease/grant", r#"{"ID":1,"TTL":900}"#).await;
    login.ok("kv/put", r#"{"key":"<a>","lease":1}"#).await;
    let denied = Some("permission denied");
    for (path, request, for_root, for_app) in [
        ("kv/range", PUT, Some(OUTDATED), Some(OUTDATED)),
        ("kv/compaction", r#"{"revision":1}"#, None, denied),
        ("maintenance/hash", "{}", None, denied),
        ("maintenance/hashkv", "{}", None, denied),
        ("lease/grant", r#"{"TTL":900}"#, None, None),
        ("lease/timetolive", r#"{"ID":1}"#, None, None),
        (
            "lease/timetolive",
            r#"{"ID":1,"keys":true}"#,
            None,
            Some(OUTDATED),
        ),
        ("lease/keepalive", r#"{"ID":1}"#, None, Some(OUTDATED)),
        ("lease/leases", "{}", None, Some(OUTDATED)),
        ("lease/revoke", r#"{"ID":1}"#, None, Some(OUTDATED)),
    ] {
        for (session, error) in [(&app, for_app), (&root, for_root)] {
            match error {
                Some(error) => {
                    // A stream nests its error.
                    let response = session.call(path, request).await.to_string();
                    assert!(response.contains(error), "{path}: {response}");
                }
                None => drop(session.ok(path, request).await),
            }
        }
    }
}

#[tokio::test]
async fn a_change_without_an_effect_keeps_the_revision() {
    let (_server, root, _) = with_secret().await;
    let grant = |kind| {
        let perm = json!({"permType": kind, "key": b64("a"), "range_end": b64("b")});
        json!({"name": "app", "perm": perm})
    };
    for (path, request, has_effect) in [
        ("auth/enable", json!({}), false),
        (
            "auth/user/grant",
            json!({"user": "app", "role": "app"}),
            false,
        ),
        ("auth/role/grant", grant("READWRITE"), false),
        ("auth/role/grant", grant("READ"), true),
        (
            "auth/user/grant",
            json!({"user": "app", "role": "root"}),
            true,
        ),
    ] {
        let before = auth_revision(&root).await;
        root.ok(path, &request).await;
        let has_risen = auth_revision(&root).await > before;
        assert_eq!(has_risen, has_effect, "{path} {request}");
    }
}

#[tokio::test]
async fn enabling_and_the_first_login_keep_the_revision_and_disabling_raises_it() {
    let server = TestServer::start(&[&flag("HS256", "priv-key", "secret.key")]).await;
    let guest = Session::anonymous(server.address);
    guest.add_user("root", &[]).await;
    let mut outdated: Option<Session> = None;
    for api in ["v3", "v3", "v2"] {
        if api == "v2" {
            // Like a restore or a migration, this leaves the cluster without a token secret.
            guest.v2_ok("PUT", "auth/enable", "").await;
        }
        let revision = auth_revision(&guest).await;
        let claims = json!({"username": "root", "revision": revision});
        let issued = guest.with_token(&sign("HS256", "secret.key", &claims));
        if api == "v3" {
            guest.ok("auth/enable", "{}").await;
        }
        let root = guest.login("root").await;
        assert_eq!(auth_revision(&root).await, revision);
        issued.ok("kv/put", PUT).await;
        if let Some(earlier) = outdated.replace(issued) {
            earlier.fails("kv/put", PUT, OUTDATED).await;
        }
        root.ok("auth/disable", "{}").await;
    }
}

#[tokio::test]
async fn a_login_ends_with_its_password_or_user_and_not_with_other_changes() {
    for (path, request) in [
        ("auth/user/changepw", r#"{"name":"app","password":"new"}"#),
        ("auth/user/delete", r#"{"name":"app"}"#),
    ] {
        let (_server, root, app) = with_secret().await;
        root.add_user("other", &[]).await;
        app.ok("kv/put", PUT).await;
        root.ok(path, request).await;
        app.fails("kv/put", PUT, INVALID).await;
    }
}

#[tokio::test]
async fn tokens_of_an_old_key_lock_out_no_valid_ones() {
    let (_server, root, app) = with_secret().await;
    let issue = |file, number: u32| {
        let claims = json!({"username": "root", "revision": 1000, "jti": number});
        root.with_token(&sign("HS256", file, &claims))
    };
    let client = async |number| {
        issue("rsa.pub", number).fails("kv/put", PUT, INVALID).await;
        let valid = issue("secret.key", number);
        if number % 2 == 0 {
            valid.ok("kv/put", PUT).await;
        } else {
            let response = get_as(root.address, "/admin/status", &valid.token).await;
            assert_eq!(response.status, 200);
        }
    };
    futures_util::future::join_all((0..48).map(client)).await;
    app.ok("kv/put", PUT).await;
}

#[tokio::test]
async fn a_member_with_only_the_public_key_accepts_the_logins_of_its_peers() {
    let mut cluster = Cluster::new(2, &[]);
    cluster.set_flags(0, vec![flag("ES256", "priv-key", "p256.key")]);
    cluster.set_flags(1, vec![flag("ES256", "pub-key", "p256.pub")]);
    cluster.run_all();
    cluster.leader().await;
    let [first, second] = [0, 1].map(|index| Session::anonymous(cluster.addresses()[index]));
    let old = first.enable_auth().await;
    assert!(old.token.starts_with("eyJ"), "{}", old.token);
    let logins = [old.token, first.login("root").await.token].map(|it| second.with_token(&it));
    for login in &logins {
        login.ok("kv/put", PUT).await;
    }
    // A member that only verifies does not take its own cluster's logins for another's.
    let change = r#"{"name":"root","password":"new"}"#;
    logins[0].ok("auth/user/changepw", change).await;
    for login in &logins {
        login.fails("kv/put", PUT, INVALID).await;
    }
}

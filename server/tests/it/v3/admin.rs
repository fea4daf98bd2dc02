//! Tests of the Cluster and Maintenance services, including a comparison with etcd's responses.

use std::collections::BTreeMap;

use serde_json::json;

use super::b64;
use crate::support::assert_contains;
use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;
use crate::support::session::{Session, expand};

#[tokio::test]
async fn responses_match_those_recorded_from_etcd() {
    let server = TestServer::start(&[]).await;
    let mut session = Session::anonymous(server.address);
    let mut tokens = BTreeMap::from([("forged".to_owned(), "x.1".to_owned())]);
    let transcript = include_str!("../../../testdata/v3/admin.txt");
    let mut lines = transcript.lines().filter(|line| !line.starts_with('#'));
    while let Some(request) = lines.next() {
        let mut expected = expand(lines.next().expect("a response"));
        let (user, rest) = request.split_once(' ').expect("a user");
        let (path, body) = rest.split_once(' ').expect("a path");
        session.token = tokens.get(user).cloned().unwrap_or_default();
        let mut actual = session.call(path, body).await;
        if let Some((name, token)) = expand(body)["name"].as_str().zip(actual["token"].as_str()) {
            tokens.insert(name.to_owned(), token.to_owned());
        }
        if expected["revision"].is_string() {
            actual["revision"] = actual["header"]["revision"].take();
        }
        for field in ["token", "authRevision"] {
            if let Some(value) = actual.get_mut(field) {
                *value = "*".into();
            }
        }
        // etcd's Lock and Election services lose the code of a KV error. quorate keeps it.
        if expected["code"] == 2 && expected.to_string().contains("etcdserver: ") {
            expected["code"] = actual["code"].clone();
        }
        let fields = actual.as_object_mut().expect("an object");
        fields.retain(|name, _| name != "header" && name != "error");
        assert_eq!(actual, expected, "{request}");
    }
}

#[tokio::test]
async fn a_learner_joins_without_v2_is_promoted_and_takes_over() {
    let mut cluster = Cluster::new(1, &["--election-timeout=1500", "--enable-v2=false"]);
    cluster.run_until_serving(0).await;
    cluster.allocate();
    let [old, new] = [0, 1].map(|n| Session::anonymous(cluster.addresses()[n]));
    old.ok("kv/put", r#"{"key":"<a>"}"#).await;
    let old_id = old.ok("maintenance/status", "{}").await["leader"].take();
    let request = json!({"peerURLs": [cluster.peer_url(1)], "isLearner": true});
    let id = old.ok("cluster/member/add", &request).await["member"]["ID"].take();
    old.fails("cluster/member/add", &request, "Peer URLs already exists")
        .await;
    let (member, target) = (json!({"ID": id}), json!({"targetID": id}));
    let not_ready = "can only promote a learner member which is in sync with leader";
    old.fails("cluster/member/promote", &member, not_ready)
        .await;
    cluster.change_peer_port(1);
    old.ok(
        "cluster/member/update",
        json!({"ID": id, "peerURLs": [cluster.peer_url(1)]}),
    )
    .await;

    cluster.set_joining(1);
    cluster.run_until_serving(1).await;
    new.ok("kv/put", r#"{"key":"<b>"}"#).await;
    assert_eq!(new.ok("maintenance/status", "{}").await["isLearner"], true);
    let hash = async |member: &Session, revision: i64| {
        member
            .ok("maintenance/hashkv", json!({"revision": revision}))
            .await["hash"]
            .take()
    };
    assert_eq!(hash(&old, 2).await, hash(&new, 2).await);
    assert_ne!(hash(&old, 2).await, hash(&new, 3).await);
    for (revision, hashed) in [(0, "3"), (2, "2")] {
        let response = new
            .ok("maintenance/hashkv", json!({"revision": revision}))
            .await;
        assert_eq!(response["hash_revision"], hashed);
    }

    let transfer = "maintenance/transfer-leadership";
    old.fails(transfer, &target, "bad leader transferee").await;
    let promote = || async {
        old.call("cluster/member/promote", &member)
            .await
            .get("members")
            .cloned()
    };
    cluster.until("the promotion", promote).await;
    old.fails(
        "cluster/member/promote",
        &member,
        "can only promote a learner member",
    )
    .await;
    new.fails(transfer, &target, "not leader").await;
    old.ok(transfer, &target).await;
    assert_eq!(new.ok("maintenance/status", "{}").await["leader"], id);

    let remaining = old.ok("cluster/member/remove", json!({"ID": old_id})).await;
    let expected = json!([{
        "ID": id,
        "name": "m1",
        "peerURLs": [cluster.peer_url(1)],
        "clientURLs": [format!("http://{}", new.address)],
    }]);
    assert_eq!(remaining["members"], expected);
    cluster.expect_exit(0, 0).await;
}

#[tokio::test]
async fn login_and_status_work_without_a_quorum() {
    let mut cluster = Cluster::start(2, &[]).await;
    let root = Session::anonymous(cluster.addresses()[0])
        .enable_auth()
        .await;
    cluster.kill(1);
    let root = root.login("root").await;
    let errors = || async {
        root.ok("maintenance/status", "{}")
            .await
            .get("errors")
            .cloned()
    };
    assert_eq!(
        cluster.until("an error", errors).await,
        json!(["etcdserver: no leader"])
    );
    assert!(root.ok("cluster/member/list", "{}").await["members"][1].is_object());
    for path in ["auth/user/list", "auth/role/list"] {
        root.fails(path, "{}", "no leader").await;
    }
}

#[tokio::test]
async fn the_quota_raises_nospace_until_it_is_disarmed_or_keys_are_deleted() {
    let server = TestServer::start(&["--quota-backend-bytes=1MiB"]).await;
    let admin = Session::anonymous(server.address);
    let large = |key| json!({"key": key, "value": b64(&"x".repeat(600_000))});
    let alarm = async || admin.ok("maintenance/alarm", "{}").await["alarms"][0].clone();
    let id = admin.ok("kv/put", large("<a>")).await["header"]["member_id"].take();
    let disarm = json!({"action": "DEACTIVATE", "memberID": id, "alarm": "NOSPACE"});
    for (path, remedy) in [
        ("maintenance/alarm", disarm),
        ("kv/deleterange", json!({"key": "<a>"})),
    ] {
        admin
            .fails("kv/put", large("<b>"), "mvcc: database space exceeded")
            .await;
        assert_eq!(alarm().await, json!({"memberID": id, "alarm": "NOSPACE"}));
        assert_contains(
            &admin.ok("maintenance/status", "{}").await["errors"].to_string(),
            "NOSPACE",
        );
        admin.ok(path, remedy).await;
        assert!(alarm().await.is_null());
    }
    admin.ok("kv/put", large("<b>")).await;
    assert!(alarm().await.is_null());
}

//! Tests of `quoratectl limit`, which sets rules: a quota or a rate for a key prefix, or a rate for
//! a user. They cover enforcement in each API, who may see and set rules, and invalid input.

use futures_util::future::join_all;
use quorate_client::GrpcClient;
use quorate_proto as pb;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::{Code, Status};

use super::Ctl;
use crate::support::assert_contains;
use crate::support::cluster::Cluster;
use crate::support::ctl::with_cluster;
use crate::support::exposition::Exposition;
use crate::support::v3::{
    assert_fails, b64, bytes, connect, delete, get, grant, op, post, put, put_op, put_request,
    range_op, txn_request,
};
use crate::support::wait::eventually;

const NO_SPACE: &str = "mvcc: database space exceeded";

/// Asserts that the rule named `rule` refused the request, with etcd's error `message`.
#[track_caller]
fn assert_refused<T>(result: Result<T, Status>, message: &str, rule: &str) {
    let status = result.map(drop).expect_err(message);
    assert_eq!(status.metadata().get("quorate-rule").expect("a rule"), rule);
    assert_fails::<()>(Err(status), (Code::ResourceExhausted, message));
}

/// Runs `success` if `key` exists.
fn if_exists(key: &str, success: pb::RequestOp, failure: pb::RequestOp) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: vec![pb::Compare {
            key: bytes(key),
            result: pb::compare::CompareResult::Greater.into(),
            target_union: Some(pb::compare::TargetUnion::Version(0)),
            ..Default::default()
        }],
        success: vec![success],
        failure: vec![failure],
    }
}

async fn start(commands: &[&str]) -> (Cluster, Ctl, GrpcClient) {
    let cluster = Cluster::start(1, &["--client-memory-bytes=64MiB"]).await;
    let (ctl, client) = (Ctl::new(&cluster.addresses()), cluster.addresses()[0]);
    for command in commands {
        ctl.ok(command).await;
    }
    (cluster, ctl, connect(client))
}

async fn first_rule(ctl: &Ctl) -> Value {
    ctl.json("limit list").await["limits"][0].take()
}

#[tokio::test]
async fn a_full_quota_refuses_every_write_that_adds_data_and_nothing_else() {
    let (cluster, ctl, client) = start(&["limit set /q/ --keys 10"]).await;
    let puts = (0..50).map(|n| client.put(put_request(&format!("/q/{n}"), "value")));
    let stored = join_all(puts).await.iter().flatten().count();
    assert!((1..=10).contains(&stored), "{stored}");
    ctl.ok("--api v3 del --prefix /q/").await;
    for n in 0..10 {
        put(&client, &format!("/q/{n}"), "value").await;
    }
    let rule = "prefix /q/";
    assert_refused(client.put(put_request("/q/new", "")).await, NO_SPACE, rule);

    for (compared, is_refused) in [("/q/0", true), ("/missing", false)] {
        let read = range_op("/q/0", "");
        for other in [read, put_op("/q/1", "other")] {
            let inner = if_exists(compared, put_op("/q/new", ""), other);
            let nested = op(pb::request_op::Request::RequestTxn(inner.clone()));
            for txn in [inner, txn_request([put_op("/beside", compared), nested])] {
                let result = client.txn(txn).await;
                if is_refused {
                    assert_refused(result, NO_SPACE, rule);
                    assert_eq!(get(&client, "/beside").await, None);
                } else {
                    result.expect("the branch that fits");
                }
            }
        }
    }
    grant(&client, 7, 600).await;
    let name = b64("/q/name");
    for (path, request) in [
        ("kv/put", json!({"key": name})),
        ("lock/lock", json!({"name": name, "lease": 7})),
        ("election/campaign", json!({"name": name, "lease": 7})),
    ] {
        let (status, error) = post(cluster.addresses()[0], path, &[], request).await;
        assert!(
            status == 429 && error.to_string().contains(NO_SPACE),
            "{path}: {error}"
        );
    }
    let import = pb::ImportRequest {
        revision: 1000,
        kvs: vec![pb::KeyValue {
            key: bytes("/q/new"),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            ..Default::default()
        }],
    };
    let imported = client.unary::<_, pb::ImportResponse>("/quoratepb.Migration/Import", import);
    assert_refused(imported.await, NO_SPACE, rule);
    let mut http = cluster.client(0).await;
    for (method, target) in [("PUT", "/v2/keys/q/new"), ("POST", "/v2/keys/q")] {
        let response = http.ask(method, target, "value=1").await;
        assert_eq!(response.status, 403, "{method}");
        assert!(response.body.contains("the quota of prefix /q/"));
        assert_eq!(response.header("quorate-limit"), Some("prefix-quota"));
    }
    ctl.rejects("--api v3 put /q/new 1", "the limit of prefix /q/")
        .await;

    let refused = first_rule(&ctl).await["refused"].as_u64().expect("a count");
    ctl.request_fails("--api v2 set /q/new 1", "quota of prefix /q/")
        .await;
    assert_eq!(first_rule(&ctl).await["refused"], refused + 1);

    // An enclosing rule applies too. It counts ten keys of 4 bytes with values of 5, the directory
    // `/q`, and 128 bytes of overhead for each.
    let outer = ctl.json("limit set /q --bytes 1").await;
    assert_eq!(
        outer["limits"][0]["usedBytes"],
        10 * (4 + 5 + 128) + 2 + 128
    );
    assert_refused(
        client.put(put_request("/q/0", "longer")).await,
        NO_SPACE,
        "prefix /q",
    );
    assert_eq!(http.put("/v2/keys/q/dir", "dir=true").await.status, 403);
    put(&client, "/q/0", "equal").await;
    assert_eq!(http.put("/v2/keys/q/1", "value=less").await.status, 200);
    let removed = ctl.json("limit remove /q").await;
    assert_eq!(removed["limits"][0]["prefix"], "/q");

    assert_eq!(http.get("/health").await.status, 200);
    assert_eq!(ctl.ok("--api v3 alarm list").await, "");
    ctl.ok("status").await;
    let doctor = ctl.json("doctor").await.to_string();
    assert_contains(&doctor, "prefix /q/ uses 10 of its 10 keys");
    for command in ["du", "du /q/0", "top", "limit list"] {
        assert!(ctl.ok(command).await.contains("10 / 10"), "{command}");
    }
    let metrics = Exposition::parse(&http.get("/metrics").await.body);
    let labels = [("rule", rule), ("unit", "keys")];
    assert_eq!(metrics.values("quorate_rule_used", &labels), [10.0]);

    delete(&client, "\0", "\0").await;
    put(&client, "/q/new", "value").await;
    assert_eq!(first_rule(&ctl).await["usedKeys"], 1);
}

#[tokio::test]
async fn a_long_queue_under_a_rate_does_not_keep_the_operator_out() {
    let (_cluster, ctl, client) = start(&["limit set /q/ --calls-per-second 2"]).await;
    let patient = client.with_metadata("grpc-timeout", "600S");
    let patient = patient.expect("a header");
    let flood = join_all((0..400).map(|_| patient.put(put_request("/q/job", ""))));
    let operator = async {
        let waiting = async || first_rule(&ctl).await["waiting"].as_u64() > Some(100);
        eventually("a long queue", waiting).await;
        ctl.ok("--api v3 del --prefix /q/").await;
        assert!(waiting().await);
    };
    tokio::select! {
        _ = flood => panic!("the queue has drained"),
        () = operator => {}
    }
}

#[tokio::test]
async fn a_rate_delays_its_prefix_until_the_deadline_and_no_other() {
    let (cluster, ctl, client) = start(&[]).await;
    put(&client, "/slow/large", &"v".repeat(100_000)).await;
    ctl.ok("limit set /slow/ --bytes-per-second 100").await;
    // This response uses up the rule's rate for the next 1,000 seconds.
    get(&client, "/slow/large").await.expect("a key");
    let is_charged = async || first_rule(&ctl).await["admittedBytes"].as_u64() > Some(100_000);
    eventually("the response to be charged", is_charged).await;

    let within = |time| {
        client
            .with_metadata("grpc-timeout", time)
            .expect("a header")
    };
    let (short_deadline, long_deadline) = (within("2500m"), within("600S"));
    let began = std::time::Instant::now();
    let refused = short_deadline.put(put_request("/slow/refused", "")).await;
    // On a busy machine, the deadline itself may come first.
    assert!(
        refused.is_err() && began.elapsed().as_secs() >= 2,
        "{refused:?}"
    );

    let mut http = cluster.client(0).await;
    let (key, value) = ("/slow/late", "v".repeat(1000));
    let waiting = async {
        tokio::join!(
            put(&long_deadline, key, &value),
            get(&long_deadline, "/slow/large")
        )
    };
    let meanwhile = async {
        eventually("two waiters", async || {
            first_rule(&ctl).await["waiting"] == 2
        })
        .await;
        let mut leaving = TcpStream::connect(cluster.addresses()[0])
            .await
            .expect("a socket");
        let request = b"PUT /v2/keys/slow/refused HTTP/1.1\r\nHost: a\r\n\r\n";
        leaving.write_all(request).await.expect("sent");
        let waiters = async |count| first_rule(&ctl).await["waiting"] == count;
        eventually("a third waiter", async || waiters(3).await).await;
        leaving.shutdown().await.expect("half closed");
        let mut response = String::new();
        leaving
            .read_to_string(&mut response)
            .await
            .expect("a response");
        assert!(response.starts_with("HTTP/1.1 503") && !response.contains("quorate: the rate"));
        put(&client, "/fast", "on the same connection").await;
        let too_much = long_deadline
            .put(put_request(key, &"v".repeat(1_500_000)))
            .await;
        assert_refused(too_much, "too many requests", "prefix /slow/");
        assert_eq!(get(&client, "/slower").await, None);
        let refresh = http.put("/v2/keys/slow/large", "refresh=true&ttl=600");
        assert_eq!(refresh.await.status, 200);
        assert_eq!(first_rule(&ctl).await["waiting"], 2);
        let doctor = ctl.json("doctor").await.to_string();
        assert!(doctor.contains("prefix /slow/ delays 2 calls"), "{doctor}");
        ctl.ok("limit remove /slow/").await;
    };
    tokio::join!(waiting, meanwhile);
    assert_eq!(get(&client, "/slow/refused").await, None);

    ctl.ok("limit set /v2/ --calls-per-second 2").await;
    let began = std::time::Instant::now();
    for method in ["PUT", "GET", "DELETE", "PUT", "GET"] {
        assert!(http.ask(method, "/v2/keys/v2/key", "").await.status < 300);
    }
    assert!(began.elapsed().as_millis() >= 1000);
    assert_eq!(first_rule(&ctl).await["admitted"], 5);
}

#[tokio::test]
async fn undo_slows_down_under_a_rate() {
    let (_cluster, ctl, client) = start(&[]).await;
    for n in 0..32 {
        put(&client, &format!("/u/{n}"), "value").await;
    }
    let deleted = ctl.json("--api v3 del --prefix /u/").await;
    let before = deleted["header"]["revision"].as_u64().expect("a revision") - 1;
    ctl.ok("limit set /u/ --calls-per-second 4").await;
    ctl.ok(&format!("undo /u/ --to {before} --yes")).await;
    assert_eq!(ctl.json("du /u/").await["keys"]["count"], 32);
}

#[tokio::test]
async fn only_root_sets_rules_and_a_user_sees_and_meets_only_its_own() {
    let (cluster, ctl, _) = start(&[
        "--api v3 user add root:secret",
        "--api v3 user add app:secret",
        "--api v3 role add app",
        "--api v3 role grant-permission app readwrite /app/ --prefix",
        "--api v3 user grant-role app app",
        "limit set /app/ --calls-per-second 1000",
        "limit set /hidden/ --keys 1 --calls-per-second 1000",
        "limit set --for-user app --calls-per-second 1000",
        "limit set --for-user hidden --calls-per-second 1000",
        "--api v3 auth enable",
        "--api v3 --user root:secret put /hidden/key value",
        "--api v3 --user root:secret put /app/key value",
        "--api v2 -u root:secret set /app/key value",
        "--api v3 --user app:secret put /app/key value",
        "--api v2 -u app:secret get /app/key",
    ])
    .await;
    ctl.rejects(
        "--api v3 --user app:secret put /hidden/a 1",
        "permission denied",
    )
    .await;
    for command in ["limit list", "-u app:secret limit remove /app/"] {
        ctl.request_fails(command, "Insufficient credentials").await;
    }
    ctl.request_fails("-u app:secret limit set /app/ --keys 1", "Insufficient")
        .await;
    let exempt = "-u root:secret limit set --for-user root --calls-per-second 1";
    ctl.request_fails(exempt, "exempt").await;
    // For each rule that the user may see, the number of calls that it has admitted.
    for (user, expected) in [("root", json!([2, 0, 2, 0])), ("app", json!([2, 2]))] {
        let rules = ctl.json(&format!("-u {user}:secret limit list")).await;
        let rules = rules["limits"].as_array().expect("rules").iter();
        assert_eq!(
            Value::from_iter(rules.map(|it| it["admitted"].clone())),
            expected
        );
    }
    let mut shown = ctl.ok("-u app:secret top").await + &ctl.ok("-u app:secret du").await;
    for target in ["/metrics", "/admin/health"] {
        shown += &cluster.client(0).await.get(target).await.body;
    }
    assert!(shown.contains("rule 2 uses 1 of its 1 key"), "{shown}");
    assert!(!shown.contains("hidden"), "{shown}");
    assert_eq!(
        ctl.ok("--api v3 --user root:secret role list").await,
        "app\nroot\n"
    );
}

#[tokio::test]
async fn bad_rules_are_explained_and_names_stay_text() {
    let (cluster, ctl, _) = start(&["limit set /\x1b[2J\"\n\\/ --keys 0 --bytes 1MiB"]).await;
    assert_contains(&ctl.ok("limit list").await, r#"prefix /\x1b[2J"\x0a\\/"#);
    let mut http = cluster.client(0).await;
    let metrics = http.get("/metrics").await.body;
    assert!(metrics.contains(r#"rule="prefix /%1B%5B2J%22%0A%5C/""#));
    let changed = ctl.json("limit set /\x1b[2J\"\n\\/ --keys none").await;
    let rule = &changed["limits"][0];
    assert_eq!(
        (&rule["keys"], &rule["bytes"]),
        (&json!(null), &json!(1 << 20))
    );
    let long = format!("limit set {} --keys 1", "k".repeat(513));
    for (command, message) in [
        ("limit set  --keys 1", "1 to 512 bytes"),
        (&long, "1 to 512 bytes"),
        ("limit set /a --keys none", "needs a quota or a rate"),
        ("limit set /a --calls-per-second 0", "at least 1"),
        ("limit set --for-user a --keys 1", "only have a rate"),
        ("limit remove /a", "there is no rule"),
    ] {
        ctl.request_fails(command, message).await;
    }
    for (query, body) in [
        ("user=a", r#"{"callsPerSecond": -1}"#),
        ("user=a", r#"{"calls": 1}"#),
        ("user=a", "[]"),
        ("user=a&prefix=YQ==", r#"{"callsPerSecond": 1}"#),
        ("prefix=*", r#"{"keys": 1}"#),
    ] {
        let response = http.put(&format!("/admin/limits?{query}"), body).await;
        assert_eq!(response.status, 400, "{query} {body}");
    }
    let most = format!(r#"{{"bytesPerSecond": {}}}"#, u64::MAX);
    // A cluster can have 128 rules, and one exists already.
    for n in 2..=129 {
        let response = http.put(&format!("/admin/limits?user={n}"), &most).await;
        assert_eq!(response.status, if n <= 128 { 200 } else { 400 }, "{n}");
    }
}

#[tokio::test]
async fn a_prefix_that_looks_like_a_pattern_is_reported_at_once_and_by_doctor() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    ctl.warns("limit set /events/* --keys 1", "is not a pattern")
        .await;
    let is_reported = async || {
        let report = ctl.spawn("doctor").finish().await.stdout;
        report.contains("\"/events/\"")
    };
    cluster.eventually("the finding", is_reported).await;
}

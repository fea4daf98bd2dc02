//! Tests of the v3 API: beside v2 clients of other members, over mutual TLS, and in a backup.

use futures_util::stream;
use quorate_client::GrpcClient;
use quorate_proto as pb;
use quorate_proto::compare::{CompareTarget, TargetUnion};
use serde_json::{Value, json};

use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::harness::{Scratch, TestServer};
use crate::support::process::{Process, quoratectl, run};
use crate::support::session::Session;
use crate::support::tls_files::{TlsFiles, borrowed};
use crate::support::v3::{
    Watches, b64, bytes, connect, connect_as_user, delete, put, put_op, put_request, range_request,
    txn_request, watch_request,
};
use crate::support::wait::{ok_unless_unavailable, unless_unavailable};

#[tokio::test]
async fn watchers_of_both_apis_see_the_writes_of_both() {
    let cluster = Cluster::start(3, &[]).await;
    let client = connect(cluster.addresses()[0]);
    let mut v3_watch = Watches::open(&client, watch_request("/app/", "/app0", 0)).await;
    let mut v2_watch = cluster.client(1).await;
    v2_watch
        .open("/v2/keys/app?wait=true&recursive=true&stream=true")
        .await;
    let mut expect = async |action: &str, value: &str| {
        let event: Value = serde_json::from_str(&v2_watch.piece().await.unwrap()).unwrap();
        assert_eq!(event["action"], action);
        assert_eq!(event["node"]["key"], "/app/a");
        assert_eq!(event["node"]["value"].as_str().unwrap_or_default(), value);
        let event = v3_watch.next().await.unwrap().events.remove(0);
        assert_eq!(event.r#type() == pb::event::EventType::Put, action == "set");
        let kv = event.kv.unwrap();
        assert_eq!([kv.key, kv.value], ["/app/a", value]);
    };
    put(&client, "/app/a", "from-v3").await;
    expect("set", "from-v3").await;
    cluster.ask(2, "DELETE", "/v2/keys/app/a", "").await;
    expect("delete", "").await;
    cluster.put(2, "/v2/keys/app/a", "value=from-v2").await;
    expect("set", "from-v2").await;
    delete(&client, "/app/a", "").await;
    expect("delete", "").await;
}

#[tokio::test]
async fn exactly_one_of_two_competing_swaps_wins() {
    let cluster = Cluster::start(3, &[]).await;
    let clients: Vec<_> = cluster.addresses().into_iter().map(connect).collect();
    for round in 0..45 {
        let (v3, v2_member) = (&clients[round % 3], round / 3 % 3);
        let mut attempt = 0;
        let races = || {
            // A write with an unknown outcome may still arrive, so each attempt has its own key.
            attempt += 1;
            let (cluster, key) = (&cluster, format!("/race/{round}-{attempt}"));
            async move {
                let mut v2 = cluster.client(v2_member).await;
                // The first race creates the key, and the second replaces it.
                race(v3, &mut v2, &key).await?;
                race(v3, &mut v2, &key).await
            }
        };
        cluster.until("races with known outcomes", races).await;
    }
}

/// Returns `None` if a member was unavailable, as during an election on a busy machine.
async fn race(v3: &GrpcClient, v2: &mut Client, key: &str) -> Option<()> {
    let target = format!("/v2/keys{key}");
    let old = unless_unavailable(v2.get(&target).await)?;
    let old = old.document();
    let form = match old["node"]["modifiedIndex"].as_u64() {
        Some(index) => format!("value=v2&prevIndex={index}"),
        None => "value=v2&prevExist=false".to_owned(),
    };
    let read = || v3.range(range_request(key, ""));
    let revision = ok_unless_unavailable(read().await)?
        .kvs
        .pop()
        .map_or(0, |kv| kv.mod_revision);
    let mut txn = txn_request([put_op(key, "v3")]);
    txn.compare.push(pb::Compare {
        key: bytes(key),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    });
    let (txn, swap) = tokio::join!(v3.txn(txn), v2.put(&target, &form));
    let (txn, swap) = (ok_unless_unavailable(txn)?, unless_unavailable(swap)?);
    let winner = match (txn.succeeded, swap.status) {
        (true, 412) => "v3",
        (false, 200 | 201) => "v2",
        outcome => panic!("{key}: {outcome:?}"),
    };
    assert_eq!(ok_unless_unavailable(read().await)?.kvs[0].value, winner);
    Some(())
}

#[tokio::test]
async fn kubeadms_flags_serve_grpc_over_mutual_tls() {
    let files = TlsFiles::new();
    let mut flags =
        "--name=node --advertise-client-urls=https://127.0.0.1:1 --client-cert-auth=true
        --experimental-initial-corrupt-check=true --feature-gates=InitialCorruptCheck=true
        --experimental-watch-progress-notify-interval=5s --snapshot-count=10000
        --initial-advertise-peer-urls=https://127.0.0.1:2 --initial-cluster=node=https://127.0.0.1:2
        --listen-client-urls=https://127.0.0.1:0 --listen-metrics-urls=http://127.0.0.1:0
        --listen-peer-urls=https://127.0.0.1:0 --peer-client-cert-auth=true"
            .split_whitespace()
            .map(str::to_owned)
            .collect::<Vec<_>>();
    for (flag, name) in [("cert", "cert"), ("key", "key"), ("trusted-ca", "ca")] {
        flags.extend(["", "peer-"].map(|side| files.flag(&format!("{side}{flag}-file"), name)));
    }
    let server = Process::start(&files.path("data"), &borrowed(&flags));
    let with = |pair| files.grpc_client(server.address, pair);
    assert!(with(None).put(put_request("a", "")).await.is_err());
    let client = with(Some((files.path("cert"), files.path("key"))));
    assert_eq!(put(&client, "a", "").await, 2);
}

#[tokio::test]
async fn a_snapshot_restores_keys_leases_and_grants() {
    let (server, scratch) = (TestServer::start(&[]).await, Scratch::new());
    let client = connect(server.address);
    for key in ["/a", "/a", "/a/b", "\0auth/no-guests"] {
        put(&client, key, &"x".repeat(100_000)).await;
    }
    let root = Session::anonymous(server.address).enable_auth().await;
    root.v2_ok(
        "PUT",
        "auth/roles/guest",
        r#"{"role":"guest","permissions":{"kv":{"read":["*"]}}}"#,
    )
    .await;
    root.add_user("user", &[["READWRITE", "l", "m"]]).await;
    root.ok("lease/grant", r#"{"ID":-7,"TTL":900}"#).await;
    root.ok("kv/put", r#"{"key":"<leased>","lease":-7}"#).await;

    let client = connect_as_user(server.address, "root").await;
    let request = stream::iter([pb::SnapshotRequest {}]);
    let messages = client.streaming::<_, quorate_proto::SnapshotResponse>(
        "/etcdserverpb.Maintenance/Snapshot",
        request,
    );
    let (mut messages, mut file) = (messages.await.expect("a stream"), Vec::new());
    loop {
        let message = messages
            .message()
            .await
            .expect("no error")
            .expect("more data");
        assert_eq!(message.version, "3.7.0");
        file.extend(message.blob);
        if message.remaining_bytes == 0 {
            break;
        }
    }
    assert_eq!(file.len() % 512, 32);
    std::fs::write(scratch.join("file"), file).expect("a file");
    let restore = ["snapshot", "restore", "file", "--data-dir=data"];
    run(quoratectl(&scratch.join("")).args(restore));

    let restored = Process::start(&scratch.join("data"), &[]);
    let guest = Session::anonymous(restored.address);
    assert_eq!(guest.v2("GET", "keys/a/b", "").await.status, 401);
    assert!(guest.login("root").await.dump().await == root.dump().await);
    let user = guest.login("user").await;
    user.fails("kv/range", r#"{"key":"</a>"}"#, "permission denied")
        .await;
    let lease = user
        .ok("lease/timetolive", r#"{"ID":-7,"keys":true}"#)
        .await;
    assert_eq!(lease["grantedTTL"], "900");
    assert_eq!(lease["keys"], json!([b64("leased")]));
    // A backup must not hold the secret with which the live cluster's tokens can be forged.
    let old = guest.with_token(&root.token);
    old.fails("lease/leases", "{}", "invalid auth token").await;
}

//! Tests of v2 and v3 clients on the same keys, connected to different members.

use quorate::proto::compare::{CompareTarget, TargetUnion};

use super::*;
use crate::support::cluster::Cluster;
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
    cluster
        .ask(2, "PUT", "/v2/keys/app/a", "value=from-v2")
        .await;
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
    let old = unless_unavailable(v2.ask("GET", &target, "").await)?;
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
    let (txn, swap) = tokio::join!(v3.txn(txn), v2.ask("PUT", &target, &form));
    let (txn, swap) = (ok_unless_unavailable(txn)?, unless_unavailable(swap)?);
    let winner = match (txn.succeeded, swap.status) {
        (true, 412) => "v3",
        (false, 200 | 201) => "v2",
        outcome => panic!("{key}: {outcome:?}"),
    };
    assert_eq!(ok_unless_unavailable(read().await)?.kvs[0].value, winner);
    Some(())
}

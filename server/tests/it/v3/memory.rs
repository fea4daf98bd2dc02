//! Tests of the client memory budget (`--client-memory-bytes`), of large requests and responses,
//! and of many concurrent changes.

use std::iter::{once, repeat_n};

use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_proto::request_op::Request;

use super::*;
use crate::support::exposition::metric;
use crate::support::harness::TestServer;
use crate::support::session::Session;
use crate::support::wait::eventually;

const SMALL_BUDGET: &str = "--client-memory-bytes=16MiB";
const MIB: u64 = 1 << 20;
const RANGE: &str = "/etcdserverpb.KV/Range";

async fn used_bytes(server: &TestServer) -> u64 {
    metric(server.address, "quorate_client_memory_used_bytes").await
}

async fn wait_for_release(server: &TestServer) {
    let is_released = async || used_bytes(server).await < MIB;
    eventually("memory is released", is_released).await;
}

fn connect_as(session: &Session) -> GrpcClient {
    let client = connect(session.address).with_metadata("token", &session.token);
    client.expect("a valid token")
}

/// Starts a member with the users `greedy` and `other`, and returns their sessions and root's.
async fn with_users() -> (TestServer, [Session; 3]) {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let guest = Session::anonymous(server.address);
    for user in ["greedy", "other"] {
        guest.add_user(user, &[["READWRITE", "a", "b"]]).await;
    }
    let root = guest.enable_auth().await;
    (
        server,
        [
            guest.login("greedy").await,
            guest.login("other").await,
            root,
        ],
    )
}

/// Adds watches with this key until one is rejected. Returns the stream and their number.
async fn watch_until_rejected(client: &GrpcClient, key: &str) -> (Watches, usize) {
    let mut watches = Watches::open(client, watch_request("a", "", 0)).await;
    for accepted in 1.. {
        watches.create(watch_request(key, "", 0)).await;
        let response = watches.next().await.expect("a response");
        if response.canceled {
            assert!(
                response.cancel_reason.ends_with("too many requests"),
                "{response:?}"
            );
            return (watches, accepted);
        }
        assert!(
            accepted * key.len() < 16 << 20,
            "the keys exceed the budget"
        );
    }
    unreachable!()
}

/// Writes `value` to the first `count` keys `a0`, `a1`, …
pub(super) async fn fill(client: &GrpcClient, count: usize, value: &str) {
    for number in 0..count {
        put(client, &format!("a{number}"), value).await;
    }
}

/// Starts a `RangeStream` call for the keys that [`fill`] writes.
pub(super) async fn range_stream(client: &GrpcClient) -> Streaming<pb::RangeStreamResponse> {
    let request = range_request("a", "b");
    let parts = client.streaming("/etcdserverpb.KV/RangeStream", stream::iter([request]));
    parts.await.expect("a stream")
}

async fn add_roles(client: &GrpcClient, count: usize) {
    let add = |number| {
        let name = format!("role-{number}");
        client.unary::<_, ()>(
            "/etcdserverpb.Auth/RoleAdd",
            pb::AuthRoleAddRequest { name },
        )
    };
    try_join_all((0..count).map(add)).await.expect("new roles");
}

/// Replaces the values of the first `count` keys `a0`, `a1`, … with small ones.
fn overwrite(count: usize) -> pb::TxnRequest {
    txn_request((0..count).map(|number| put_op(&format!("a{number}"), "small")))
}

fn nest(inner: pb::TxnRequest, copies: usize) -> pb::TxnRequest {
    txn_request(repeat_n(op(Request::RequestTxn(inner)), copies))
}

#[tokio::test]
async fn one_users_watches_leave_memory_for_others_and_still_get_events() {
    let (server, [greedy, other, root]) = with_users().await;
    let key = "a".repeat(20_000);
    let (mut first, accepted) = watch_until_rejected(&connect_as(&greedy), &key).await;
    let (second, further) = watch_until_rejected(&connect_as(&greedy), &key).await;
    assert!(
        accepted > 150 && further < accepted / 3,
        "{accepted}, {further}"
    );
    assert!(used_bytes(&server).await < 13 * MIB);
    assert_eq!(
        metric(server.address, "quorate_client_memory_refusals_total").await,
        2
    );

    for session in [&other, &root] {
        let client = connect_as(session);
        let _watches = Watches::open(&client, watch_request(&key, "", 0)).await;
        put(&client, "a", &"x".repeat(200_000)).await;
        assert_eq!(first.next().await.unwrap().events.len(), 1);
    }
    drop((first, second));
    wait_for_release(&server).await;
}

#[tokio::test]
async fn idle_streams_without_a_login_leave_memory_for_logins_probes_and_keepalives() {
    let (server, [_, other, _]) = with_users().await;
    let (client, mut streams) = (connect(server.address), Vec::new());
    let refusal = loop {
        match client.watch().await {
            Ok(stream) => streams.push(stream),
            Err(status) => break status,
        }
        assert!(streams.len() < 1000);
    };
    let limit = refusal.metadata().get("quorate-limit");
    assert_eq!(limit.unwrap(), "client-memory");
    // `GrpcClient` declares that it resumes its streams, so the code is one that it retries.
    assert_fails(Err::<(), _>(refusal), errors::TOO_MANY_STREAMS);

    assert_eq!(server.get("/readyz").await.status, 200);
    other.assert_root_can_write().await;
    let lease = other.ok("lease/grant", r#"{"TTL":60}"#).await;
    let renewed = other
        .ok("lease/keepalive", json!({"ID": lease["ID"]}))
        .await;
    assert_eq!(renewed["result"]["TTL"], "60");
}

#[tokio::test]
async fn v2_watches_and_bodies_count_against_the_same_budget() {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let mut watchers = Vec::new();
    for _ in 0..100 {
        watchers.push(server.watch("/v2/keys/a?wait=true").await);
    }
    assert!(used_bytes(&server).await > 2 * MIB);
    let form = format!("value={}", "x".repeat(1 << 20));
    assert_eq!(server.put("/v2/keys/b", &form).await.status, 201);
    let held = watch_until_rejected(&connect(server.address), &"a".repeat(20_000)).await;
    let form = format!("value={}", "x".repeat(1_400_000));
    let refused = server.put("/v2/keys/b", &form).await;
    let headers = ["Retry-After", "Quorate-Limit"].map(|it| refused.header(it));
    assert_eq!(
        (refused.status, headers),
        (503, [Some("1"), Some("client-memory")])
    );
    assert_eq!(server.put("/v2/keys/b", "value=1").await.status, 200);
    drop((watchers, held));
    wait_for_release(&server).await;
}

#[tokio::test]
async fn an_unread_stream_queues_little_and_then_gets_every_event() {
    const WATCHES: usize = 300;
    const PUTS: usize = 300;

    let server = TestServer::start(&[]).await;
    let mut watches = Watches::open(&connect(server.address), watch_request("a", "", 0)).await;
    for _ in 1..WATCHES {
        watches.create(watch_request("a", "", 0)).await;
        assert!(watches.next().await.unwrap().created);
    }
    let (writer, value) = (connect(server.address), "x".repeat(200));
    let first = put(&writer, "a", &value).await;
    for _ in 1..PUTS {
        put(&writer, "a", &value).await;
    }
    // The member counts its slow watches periodically.
    eventually("the events stay in history", async || {
        metric(server.address, "etcd_debugging_mvcc_slow_watcher_total").await == WATCHES as u64
    })
    .await;
    let mut next = [first; WATCHES];
    while next != [first + PUTS as i64; WATCHES] {
        let response = watches.next().await.unwrap();
        let next = &mut next[usize::try_from(response.watch_id).unwrap()];
        for event in response.events {
            assert_eq!(event.kv.unwrap().mod_revision, *next);
            *next += 1;
        }
    }
}

#[tokio::test]
async fn unread_ranges_cost_little_until_their_values_are_overwritten() {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let (client, value) = (connect(server.address), "x".repeat(1 << 20));
    fill(&client, 24, &value).await;
    let (reader, mut unread) = (connect(server.address), Vec::new());
    for _ in 0..2 {
        let request = stream::iter(once(range_request("a", "b")));
        unread.push(
            reader
                .streaming::<_, pb::RangeResponse>(RANGE, request)
                .await
                .unwrap(),
        );
    }
    assert!(used_bytes(&server).await < MIB);
    // Other calls on the same connection do not wait for them.
    put(&reader, "b", "small").await;
    assert_eq!(get(&reader, "b").await.unwrap().value, "small");
    let kvs = unread[0].message().await.unwrap().unwrap().kvs;
    assert!(kvs.len() == 24 && kvs.iter().all(|kv| kv.value == value));

    client.txn(overwrite(24)).await.unwrap();
    let evictions = async || metric(server.address, "quorate_client_memory_evictions_total").await;
    eventually("the response is ended", async || evictions().await == 1).await;
    assert!(unread[1].message().await.is_err());
}

#[tokio::test]
async fn an_unread_range_stream_is_charged_and_ends_beyond_the_budget() {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let (writer, value) = (connect(server.address), "x".repeat(1 << 19));
    fill(&writer, 48, &value).await;
    let reader = connect(server.address);

    // The range exceeds the budget, but shares its values with the store.
    let mut unread = range_stream(&reader).await;
    assert!(used_bytes(&server).await < 4 * MIB);
    writer.txn(overwrite(10)).await.unwrap();
    let is_charged = async || used_bytes(&server).await > 3 * MIB;
    eventually("the overwritten values are charged", is_charged).await;
    let mut kvs = Vec::new();
    while let Some(part) = unread.message().await.unwrap() {
        kvs.extend(part.range_response.unwrap().kvs);
    }
    assert!(kvs.len() == 48 && kvs.iter().all(|kv| kv.value == value));
    wait_for_release(&server).await;

    let unread = range_stream(&reader).await;
    writer.txn(overwrite(48)).await.unwrap();
    let is_evicted =
        async || metric(server.address, "quorate_client_memory_evictions_total").await == 1;
    eventually("the stream is ended", is_evicted).await;
    assert!(unread.try_collect::<Vec<_>>().await.is_err());
    wait_for_release(&server).await;
}

#[tokio::test]
async fn a_range_stream_is_not_charged_for_what_it_has_sent() {
    let server = TestServer::start(&["--client-memory-bytes=512MiB"]).await;
    let (writer, value) = (connect(server.address), "x".repeat(1 << 20));
    fill(&writer, 48, &value).await;
    let reader = connect(server.address);
    let mut parts = range_stream(&reader).await;
    writer.txn(overwrite(48)).await.unwrap();
    let is_charged = async || used_bytes(&server).await > 32 * MIB;
    eventually("the overwritten values are charged", is_charged).await;
    for _ in 0..24 {
        parts.message().await.unwrap().expect("one key");
    }
    let is_halved = async || (8 * MIB..27 * MIB).contains(&used_bytes(&server).await);
    eventually("only the unsent half is charged", is_halved).await;
}

#[tokio::test]
async fn a_response_that_cannot_be_streamed_must_fit_the_budget() {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    put(&connect(server.address), "a", &"x".repeat(1 << 20)).await;
    let guest = Session::anonymous(server.address);
    let reads = |count| vec![r#"{"request_range":{"key":"<a>"}}"#; count].join(",");
    guest
        .ok("kv/txn", format!(r#"{{"success":[{}]}}"#, reads(2)))
        .await;
    let request = format!(r#"{{"success":[{}]}}"#, reads(9));
    guest.fails("kv/txn", request, "too many requests").await;
}

#[tokio::test]
async fn large_json_documents_are_refused_before_they_are_parsed() {
    let server = TestServer::start(&[SMALL_BUDGET]).await;
    let body = format!(r#"{{"peerURLs":[{}""]}}"#, r#"{"":0},"#.repeat(160_000));
    let json = [("Content-Type", "application/json")];
    for (method, path) in [("POST", "/v2/members"), ("PUT", "/v2/auth/users/a")] {
        let mut client = server.client().await;
        let response = client.ask_with(method, path, &json, &body).await;
        assert_eq!(response.status, 400, "{path}");
        assert!(response.body.contains("too large"), "{}", response.body);
    }
}

#[tokio::test]
async fn a_large_request_needs_a_login_and_memory_before_it_is_decoded() {
    let (server, [user, ..]) = with_users().await;
    // As a `TxnRequest`, the key is a malformed comparison.
    let malformed = || pb::PutRequest {
        key: vec![0xff; 100_000].into(),
        ..Default::default()
    };
    let call = async |client: GrpcClient| {
        client
            .unary::<_, ()>("/etcdserverpb.KV/Txn", malformed())
            .await
    };
    assert_fails(call(connect(server.address)).await, errors::EMPTY_USER);
    let status = call(connect_as(&user)).await.unwrap_err();
    assert!(
        status.message().starts_with("grpc: failed to decode"),
        "{status}"
    );

    let reads = txn_request(repeat_n(range_op("a", ""), 40));
    let client = connect_as(&user);
    assert_eq!(
        client
            .txn(nest(reads.clone(), 40))
            .await
            .unwrap()
            .responses
            .len(),
        40
    );
    assert_fails(
        client.txn(nest(nest(reads, 40), 40)).await,
        errors::TOO_MANY_REQUESTS,
    );
}

#[tokio::test]
async fn abandoned_reads_release_their_slots() {
    let (_server, client) = start_with_client(&[]).await;
    for batch in 0..200 {
        let puts = (0..100).map(|number| put_op(&format!("a{batch}-{number}"), ""));
        client.txn(txn_request(puts)).await.unwrap();
    }
    let sorted = pb::RangeRequest {
        limit: 1,
        sort_target: pb::range_request::SortTarget::Create.into(),
        ..range_request("a", "b")
    };
    // Each would sort the keys 64,000 times, which takes far longer than a request may wait.
    let reads = txn_request(repeat_n(op(Request::RequestRange(sorted.clone())), 40));
    let endless = nest(nest(reads, 40), 40);
    let with_timeout = client.with_metadata("grpc-timeout", "4S").unwrap();
    let results = stream::iter(0..8).map(|_| with_timeout.txn(endless.clone()));
    assert!(
        results
            .buffer_unordered(8)
            .all(async |it| it.is_err())
            .await
    );
    assert_eq!(client.range(sorted).await.unwrap().count, 20_000);
}

#[tokio::test]
async fn concurrent_role_changes_write_one_entry_each() {
    let (_server, client) = start_with_client(&[]).await;
    let applied = async || {
        let status = client.unary::<_, pb::StatusResponse>("/etcdserverpb.Maintenance/Status", ());
        status.await.unwrap().raft_applied_index
    };
    let before = applied().await;
    add_roles(&client, 100).await;
    assert!((100..110).contains(&(applied().await - before)));
}

#[tokio::test]
async fn writes_succeed_while_roles_keep_changing() {
    let (_server, client) = start_with_client(&[]).await;

    let puts = async {
        loop {
            put(&client, "key", "value").await;
        }
    };
    tokio::select! {
        () = add_roles(&client, 100) => {}
        () = puts => {}
    }
}

#[tokio::test]
async fn concurrent_contenders_get_the_lock_one_by_one_in_order() {
    let (_server, client) = start_with_client(&[]).await;
    let lock = || {
        let request = pb::LockRequest {
            name: bytes("a"),
            lease: 0,
        };
        client.unary::<_, pb::LockResponse>("/v3lockpb.Lock/Lock", request)
    };
    let oldest = pb::RangeRequest {
        sort_target: pb::range_request::SortTarget::Create.into(),
        ..range_request("a/", "a0")
    };
    let hold = async || {
        let key = lock().await?.key;
        assert_eq!(client.range(oldest.clone()).await?.kvs[0].key, key);
        client
            .unary::<_, ()>("/v3lockpb.Lock/Unlock", pb::UnlockRequest { key })
            .await
    };
    let all = try_join_all((0..100).map(|_| hold()));
    timeout(TIMEOUT, all).await.unwrap().unwrap();
}

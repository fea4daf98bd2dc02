//! Tests of the Watch service over gRPC.

use RequestUnion::{CancelRequest, CreateRequest, ProgressRequest};

use super::*;
use crate::support::harness::TestServer;

#[tokio::test]
async fn pipelined_requests_are_answered_in_order() {
    let server = TestServer::start(&[]).await;
    let mut watches = Watches::open(&connect(server.address), watch_request("a", "", 0)).await;
    let numbered = |watch_id| {
        CreateRequest(pb::WatchCreateRequest {
            watch_id,
            ..watch_request("a", "", 0)
        })
    };
    let duplicate = "mvcc: duplicate watch ID provided on the WatchStream";
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    // Each request, and the `watch_id`, `created`, `canceled` and `cancel_reason` of its response.
    let cases = [
        (numbered(1), (1, true, false, "")),
        (numbered(1), (-1, true, true, duplicate)),
        (
            CreateRequest(watch_request("b", "a", 0)),
            (-1, true, true, "mvcc: watcher range is empty"),
        ),
        (
            CreateRequest(watch_request("a", "", -1)),
            (-1, true, true, compacted),
        ),
        (numbered(0), (2, true, false, "")),
        (
            CancelRequest(pb::WatchCancelRequest { watch_id: 2 }),
            (2, false, true, ""),
        ),
        (numbered(2), (2, true, false, "")),
    ];
    for (request, _) in &cases {
        watches.send(request.clone()).await;
    }
    for (_, expected) in cases {
        let got = watches.next().await.unwrap();
        assert_eq!(
            (got.watch_id, got.created, got.canceled, &*got.cancel_reason),
            expected
        );
    }
}

#[tokio::test]
async fn a_stalled_reader_misses_nothing_and_progress_follows_its_events() {
    let server = TestServer::start(&[]).await;
    let mut watches = Watches::open(&connect(server.address), watch_request("a", "", 0)).await;
    let client = connect(server.address);
    for _ in 0..40 {
        put(&client, "a", &"x".repeat(200 << 10)).await;
    }
    put(&client, "other", "").await;
    watches
        .send(ProgressRequest(pb::WatchProgressRequest {}))
        .await;
    let mut revisions = Vec::new();
    let progress = loop {
        let response = watches.next().await.unwrap();
        if response.events.is_empty() {
            break response;
        }
        revisions.extend(
            response
                .events
                .into_iter()
                .map(|event| event.kv.unwrap().mod_revision),
        );
    };
    assert_eq!(revisions, Vec::from_iter(2..42));
    assert_eq!(
        (progress.watch_id, progress.header.unwrap().revision),
        (-1, 42)
    );
}

#[tokio::test]
async fn headers_have_the_stores_revision_until_a_watch_has_caught_up() {
    let (_server, client) = start_with_client(&[]).await;
    for _ in 2..=9 {
        put(&client, "a", &"x".repeat(200 << 10)).await;
    }
    put(&client, "other", "").await;
    let mut watches = Watches::open(&client, watch_request("a", "", 2)).await;
    let mut events = 0;
    while events < 8 {
        let response = watches.next().await.unwrap();
        assert_eq!(response.header.unwrap().revision, 10);
        events += response.events.len();
    }
    put(&client, "a", "").await;
    put(&client, "other", "").await;
    assert_eq!(watches.next().await.unwrap().header.unwrap().revision, 11);
}

#[tokio::test]
async fn only_watches_that_ask_get_periodic_progress() {
    let server = TestServer::start(&["--watch-progress-notify-interval=100ms"]).await;
    let mut watches = Watches::open(&connect(server.address), watch_request("a", "", 0)).await;
    let request = pb::WatchCreateRequest {
        progress_notify: true,
        ..watch_request("a", "", 0)
    };
    watches.send(CreateRequest(request)).await;
    for created in [true, false, false] {
        let response = watches.next().await.unwrap();
        assert_eq!((response.watch_id, response.created), (1, created));
    }
}

#[tokio::test]
async fn a_revision_is_split_only_on_request() {
    let (_server, client) = start_with_client(&["--max-request-bytes=100000"]).await;
    let keys = ["a", "b", "c", "d", "e"];
    for key in keys {
        put(&client, key, &"x".repeat(40_000)).await;
    }
    client
        .txn(txn_request(keys.map(|key| put_op(key, ""))))
        .await
        .unwrap();
    // Whether the watch allows fragments, and each response's number of events and `fragment` flag.
    for (fragment, parts) in [
        (false, &[(5, false)][..]),
        (true, &[(2, true), (2, true), (1, false)]),
    ] {
        let request = pb::WatchCreateRequest {
            fragment,
            prev_kv: true,
            ..watch_request("a", "z", 7)
        };
        let mut watches = Watches::open(&client, request).await;
        for &part in parts {
            let response = watches.next().await.unwrap();
            assert_eq!((response.events.len(), response.fragment), part);
        }
    }
}

#[tokio::test]
async fn a_compacted_watch_is_created_and_then_canceled() {
    let (_server, client) = start_with_client(&[]).await;
    put(&client, "a", "1").await;
    let revision = put(&client, "a", "2").await;
    compact(&client, revision, false).await;
    let mut watches = Watches::open(&client, watch_request("a", "", revision - 1)).await;
    let response = watches.next().await.unwrap();
    assert_eq!(
        (response.canceled, response.compact_revision),
        (true, revision)
    );
}

#[tokio::test]
async fn a_watch_ends_before_the_first_event_that_it_may_not_see() {
    let server = TestServer::start(&[]).await;
    let mut watches = Watches::open(&connect(server.address), watch_request("/a", "", 0)).await;
    let (json, root) = (
        [("Content-Type", "application/json")],
        r#"{"user":"root","password":"p"}"#,
    );
    let mut v2 = server.client().await;
    v2.ask_with("PUT", "/v2/auth/users/root", &json, root).await;
    let guest = r#"{"role":"guest","permissions":{"kv":{"write":["/a"]}}}"#;
    v2.ask_with("PUT", "/v2/auth/roles/guest", &json, guest)
        .await;
    assert_eq!(v2.put("/v2/auth/enable", "").await.status, 200);
    assert_eq!(v2.put("/v2/keys/a", "value=1").await.status, 201);
    let response = watches.next().await.unwrap();
    assert!(response.canceled && response.events.is_empty());
    assert_eq!(
        response.cancel_reason,
        "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
    );
}

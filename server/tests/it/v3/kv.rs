//! Tests of the KV and Lease services over gRPC.

use futures_util::{TryStreamExt as _, stream};

use super::*;

#[tokio::test]
async fn pages_stay_at_their_revision_until_it_is_compacted() {
    let (_server, client) = start_with_client(&[]).await;
    for (key, revision) in [("a", 2), ("b", 3), ("c", 4), ("b", 5), ("d", 6)] {
        assert_eq!(put(&client, key, &revision.to_string()).await, revision);
    }
    let page = |revision| {
        client.range(pb::RangeRequest {
            limit: 1,
            revision,
            ..range_request("a\0", "z")
        })
    };
    let old = page(4).await.unwrap();
    assert_eq!(
        (old.count, old.more, old.header.unwrap().revision),
        (2, true, 6)
    );
    assert_eq!(old.kvs[0].value, "3");
    compact(&client, 5, true).await;
    assert_eq!(page(5).await.unwrap().kvs[0].version, 2);
    assert_fails(page(4).await, errors::COMPACTED);
    assert_fails(page(7).await, errors::FUTURE_REVISION);
}

#[tokio::test]
async fn a_streamed_range_adds_up_to_the_range_at_its_start() {
    let (_server, client) = start_with_client(&[]).await;
    let open = |request: pb::RangeRequest| {
        let requests = stream::iter([request]);
        client.streaming::<_, pb::RangeStreamResponse>("/etcdserverpb.KV/RangeStream", requests)
    };
    for key in 0..20 {
        put(&client, &format!("k{key}"), &"x".repeat(200 << 10)).await;
    }
    for (key, limit, count_only, messages) in [
        ("k", 0, false, 20),
        ("k", 3, false, 3),
        ("k", 0, true, 1),
        ("kz", 0, false, 1),
    ] {
        let request = pb::RangeRequest {
            limit,
            count_only,
            ..range_request(key, "l")
        };
        let expected = client.range(request.clone()).await.unwrap();
        let responses = open(request).await.unwrap();
        let revision = put(&client, "k9", &"y".repeat(200 << 10)).await;
        compact(&client, revision, true).await;

        let responses: Vec<_> = responses.try_collect().await.unwrap();
        assert_eq!(responses.len(), messages);
        let mut merged = pb::RangeResponse::default();
        for response in responses {
            assert_eq!((merged.header, merged.more, merged.count), (None, false, 0));
            let mut part = response.range_response.unwrap();
            merged.kvs.append(&mut part.kvs);
            merged = pb::RangeResponse {
                kvs: merged.kvs,
                ..part
            };
        }
        assert!(merged == expected, "{key} {limit} {count_only}");
    }
    let compacted = pb::RangeRequest {
        revision: 2,
        ..range_request("k", "l")
    };
    assert_fails(open(compacted).await, errors::COMPACTED);
}

#[tokio::test]
async fn invalid_requests_get_etcds_errors_and_change_nothing() {
    let (_server, client) =
        start_with_client(&["--max-txn-ops=2", "--max-request-bytes=4096"]).await;
    let puts = |keys: &[&str]| client.txn(txn_request(keys.iter().map(|key| put_op(key, ""))));
    assert_fails(puts(&[""]).await, errors::EMPTY_KEY);
    assert_fails(puts(&["a", "a"]).await, errors::DUPLICATE_KEY);
    assert_fails(puts(&["a", "b", "c"]).await, errors::TOO_MANY_OPS);
    let unsorted = pb::RangeRequest {
        sort_target: 9,
        ..range_request("a", "")
    };
    assert_fails(client.range(unsorted).await, errors::INVALID_SORT);
    let sized = |size| client.put(put_request("a", &"x".repeat(size)));
    assert_fails(sized(4096).await, errors::TOO_LARGE);
    for size in [600 << 10, 3 << 20] {
        assert_code(sized(size).await, Code::ResourceExhausted);
    }
    for depth in [40, 60] {
        let nest = |inner, _| op(pb::request_op::Request::RequestTxn(txn_request([inner])));
        let nested = txn_request([(0..depth).fold(put_op("a", ""), nest)]);
        assert_code(client.txn(nested).await, Code::InvalidArgument);
    }
    assert_eq!(puts(&["a", "b"]).await.unwrap().header.unwrap().revision, 2);
}

#[tokio::test]
async fn responses_have_no_size_limit_but_the_store_has_a_quota() {
    let (_server, client) = start_with_client(&["--quota-backend-bytes=6MiB"]).await;
    let value = "x".repeat(1 << 20);
    for key in ["a", "b", "c", "d", "e"] {
        put(&client, key, &value).await;
    }
    let kvs = client.range(range_request("\0", "\0")).await.unwrap().kvs;
    assert_eq!(kvs.iter().filter(|kv| kv.value == value).count(), 5);
    assert_fails(client.put(put_request("f", &value)).await, errors::NO_SPACE);
}

#[tokio::test]
async fn a_lease_is_renewed_in_request_order_and_revoked_with_its_keys() {
    let (_server, client) = start_with_client(&[]).await;
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 600 };
    client.lease_grant(grant).await.unwrap();
    assert_fails(client.lease_grant(grant).await, errors::LEASE_EXISTS);
    for key in ["a", "b"] {
        put_leased(&client, key.as_bytes(), b"", 7).await;
    }
    // Out of order and with repetitions.
    let ids = (0..2000).map(|number| number * 37 % 101);
    let requests = stream::iter(ids.clone().map(|id| pb::LeaseKeepAliveRequest { id }));
    let responses = client
        .streaming::<_, pb::LeaseKeepAliveResponse>("/etcdserverpb.Lease/LeaseKeepAlive", requests)
        .await;
    let responses: Vec<_> = responses.unwrap().try_collect().await.unwrap();
    let expected = ids.map(|id| (id, if id == 7 { 600 } else { 0 }));
    assert!(
        responses
            .iter()
            .map(|lease| (lease.id, lease.ttl))
            .eq(expected)
    );

    let inspect = || client.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 7, keys: true });
    assert_eq!(inspect().await.unwrap().keys, ["a", "b"]);
    let revoked = client.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await;
    assert_eq!(revoked.unwrap().header.unwrap().revision, 4);
    assert_eq!(inspect().await.unwrap().ttl, -1);
    assert_eq!(get(&client, "a").await, None);
}

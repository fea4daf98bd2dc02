//! Tests of the JSON gateway, directly and through a proxy.

use super::*;
use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;

async fn next_line(client: &mut Client) -> Value {
    let chunk = client.piece().await.expect("a message");
    assert!(chunk.ends_with('\n'));
    serde_json::from_str(&chunk).expect("one document per chunk")
}

#[tokio::test]
async fn input_is_parsed_leniently_and_output_matches_etcd() {
    let server = TestServer::start(&[]).await;
    let request = json!({
        "compare": [{"key": b64("a"), "target": 2, "modRevision": "5", "value": null}],
        "success": null,
        "failure": [
            {"requestPut": {"key": b64("a"), "value": b64("1"), "lease": 0, "unknown": [1]}},
            {"request_range": {"key": b64("a"), "sort_order": "DESCEND"}},
        ],
    });
    let (status, response) = post(server.address, "kv/txn", &[], request).await;
    assert_eq!((status, response.get("succeeded")), (200, None));
    let kv = json!({
        "key": "YQ==", "value": "MQ==", "create_revision": "2", "mod_revision": "2", "version": "1",
    });
    let expected = json!([
        {"response_put": {"header": {"revision": "2"}}},
        {"response_range": {"header": {"revision": "2"}, "kvs": [kv], "count": "1"}},
    ]);
    assert_eq!(response["responses"], expected);
}

#[tokio::test]
async fn line_breaks_in_base64_are_skipped() {
    let server = TestServer::start(&[]).await;
    let put = json!({"key": "YQ==\n", "value": "aGVs\r\nbG8=\r\n"});
    let request = json!({"success": [{"request_put": put}]});
    assert_eq!(post(server.address, "kv/txn", &[], request).await.0, 200);
    let stored = get(&connect(server.address), "a").await.unwrap();
    assert_eq!(stored.value, "hello");
}

#[tokio::test]
async fn routes_and_invalid_requests_get_the_expected_status_and_body() {
    let server = TestServer::start(&[]).await;
    let misspelled = r#"{"compare":[{"key":"YQ==","result":"GRATER"}]}"#;
    for (method, path, body, status, text) in [
        ("POST", "/v3beta/kv/lease/leases", "", 200, "cluster_id"),
        ("POST", "/v3alpha/kv/range", "", 404, "not found"),
        ("POST", "/v3/kv/nothing", "{}", 404, "not found"),
        ("GET", "/v3/kv/range", "", 405, "Not Allowed"),
        (
            "POST",
            "/v3/kv/put",
            "{}",
            400,
            r#""error":"etcdserver: key is not provided""#,
        ),
        ("POST", "/v3/kv/range", r#"{"key":"YQ=="}}"#, 200, "header"),
        ("POST", "/v3/kv/put", "{", 400, r#""code":3"#),
        ("POST", "/v3/kv/put", r#"{"key":"!"}"#, 400, "base64"),
        ("POST", "/v3/kv/txn", misspelled, 400, "GRATER"),
        (
            "POST",
            "/v3/lease/revoke",
            r#"{"ID":1}"#,
            404,
            r#""code":5"#,
        ),
        ("POST", "/v3/watch", "{", 400, r#""grpc_code":3"#),
        (
            "POST",
            "/v3/lease/keepalive",
            "{\"ID\":1} {\"ID\":2}\n",
            200,
            "\"ID\":\"2\"}}\n",
        ),
    ] {
        let response = server.ask(method, path, body).await;
        assert!(
            response.status == status && response.body.contains(text),
            "{path} {body}: {response:?}"
        );
    }
}

#[tokio::test]
async fn a_watch_reads_requests_while_it_responds_and_outlives_them() {
    let server = TestServer::start(&[]).await;
    let mut client = server.client().await;
    client
        .send_request("POST", "/v3/watch", &[("Transfer-Encoding", "chunked")], "")
        .await;
    let chunk = |text: &str| format!("{:x}\r\n{text}\r\n", text.len()).into_bytes();
    client
        .send(&chunk(r#"{"create_request":{"key":"YQ=="}}{"create_re"#))
        .await;
    assert_eq!(client.head().await.status, 200);
    assert_eq!(next_line(&mut client).await["result"]["created"], true);
    client
        .send(&[chunk(r#"quest":{"key":"Yg=="}}"#), chunk("")].concat())
        .await;
    assert_eq!(next_line(&mut client).await["result"]["watch_id"], "1");
    put(&connect(server.address), "b", "1").await;
    assert_eq!(
        next_line(&mut client).await["result"]["events"][0]["kv"]["value"],
        b64("1")
    );
    server.stop().await;
    assert_eq!(next_line(&mut client).await["error"]["grpc_code"], 14);
    assert_eq!(client.piece().await, None);
}

#[tokio::test]
async fn foreign_pages_and_hosts_cannot_write() {
    for (flag, origin, status) in [
        ("--cors=http://a.example", "http://a.example", 200),
        ("--cors=http://a.example", "http://test", 200),
        ("--cors=http://a.example", "http://b.example", 403),
        ("--host-whitelist=localhost", "http://test", 421),
        ("--enable-grpc-gateway=false", "http://test", 404),
    ] {
        let server = TestServer::start(&[flag]).await;
        let response = post(
            server.address,
            "kv/put",
            &[("Origin", origin)],
            json!({"key": b64("a")}),
        )
        .await;
        assert_eq!(response.0, status, "{flag} {origin}");
        assert_eq!(
            get(&connect(server.address), "a").await.is_some(),
            status == 200
        );
    }
}

#[tokio::test]
async fn a_proxy_forwards_json_and_refuses_grpc() {
    let cluster = Cluster::start(1, &[]).await;
    for (mode, status) in [("--proxy=on", 200), ("--proxy=readonly", 501)] {
        let proxy = crate::proxy::start(&cluster, &[mode]).await;
        let call = |path| post(proxy.address, path, &[], json!({"key": b64("a")}));
        assert_eq!(call("kv/put").await.0, status);
        assert_eq!(call("kv/range").await.1["kvs"][0]["version"], "1");
        let refusal = connect(proxy.address).range(range_request("a", "")).await;
        assert!(refusal.unwrap_err().message().contains("quorate gateway"));
    }
}

#[tokio::test]
async fn a_watch_request_may_arrive_in_small_pieces() {
    let server = TestServer::start(&[]).await;
    let mut client = server.client().await;
    client
        .send(b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        .await;
    let padding = "1,".repeat(60_000);
    let request = format!(r#"{{"unknown":[{padding}1],"create_request":{{"key":"YQ=="}}}}"#);
    let chunks = request.as_bytes().chunks(4);
    let chunks = chunks.map(|it| [format!("{}\r\n", it.len()).as_bytes(), it, b"\r\n"].concat());
    client.send(&chunks.collect::<Vec<_>>().concat()).await;
    assert_eq!(client.head().await.status, 200);
    client.expect_piece(r#""created":true"#).await;
}

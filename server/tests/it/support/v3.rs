//! Requests and assertions for the v3 API.

use std::net::SocketAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_client::GrpcClient;
use quorate_client::Trust;
use quorate_proto as pb;
use quorate_proto::watch_request::RequestUnion;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use crate::support::client::Client;
use crate::support::cluster::TIMEOUT;
use crate::support::errors;
use crate::support::harness::TestServer;

pub(crate) fn connect(address: SocketAddr) -> GrpcClient {
    GrpcClient::new(&format!("http://{address}"), &Trust::default()).expect("a valid URL")
}

pub(crate) async fn start_with_client(flags: &[&str]) -> (TestServer, GrpcClient) {
    let server = TestServer::start(flags).await;
    let client = connect(server.address);
    (server, client)
}

pub(crate) fn bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

pub(crate) fn b64(text: &str) -> String {
    STANDARD.encode(text)
}

pub(crate) fn put_request(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: bytes(key),
        value: bytes(value),
        ..Default::default()
    }
}

pub(crate) fn range_request(key: &str, range_end: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: bytes(key),
        range_end: bytes(range_end),
        ..Default::default()
    }
}

/// Writes a key and returns the revision.
pub(crate) async fn put(client: &GrpcClient, key: &str, value: &str) -> i64 {
    let response = client.put(put_request(key, value)).await.expect("a put");
    response.header.expect("a header").revision
}

pub(crate) async fn get(client: &GrpcClient, key: &str) -> Option<pb::KeyValue> {
    let response = client.range(range_request(key, "")).await;
    response.expect("a range").kvs.pop()
}

/// Writes a key with this lease, or with none if that is 0.
pub(crate) async fn put_leased(client: &GrpcClient, key: &[u8], value: &[u8], lease: i64) {
    let request = pb::PutRequest {
        key: key.to_vec().into(),
        value: value.to_vec().into(),
        lease,
        ..Default::default()
    };
    client.put(request).await.expect("a put");
}

/// Deletes a range, and returns the number of its keys.
pub(crate) async fn delete(client: &GrpcClient, key: &str, range_end: &str) -> i64 {
    let request = pb::DeleteRangeRequest {
        key: bytes(key),
        range_end: bytes(range_end),
        prev_kv: false,
    };
    client
        .delete_range(request)
        .await
        .expect("a delete")
        .deleted
}

pub(crate) async fn grant(client: &GrpcClient, id: i64, ttl: i64) {
    let request = pb::LeaseGrantRequest { id, ttl };
    client.lease_grant(request).await.expect("a lease");
}

pub(crate) async fn revoke(client: &GrpcClient, id: i64) {
    let request = pb::LeaseRevokeRequest { id };
    client.lease_revoke(request).await.expect("a revocation");
}

pub(crate) async fn compact(client: &GrpcClient, revision: i64, physical: bool) {
    let request = pb::CompactionRequest { revision, physical };
    client.compact(request).await.expect("a compaction");
}

/// Connects as a user whose password is "secret".
pub(crate) async fn connect_as_user(address: SocketAddr, user: &str) -> GrpcClient {
    let mut client = connect(address);
    client.authenticate(user, "secret").await.expect("a token");
    client
}

/// Enables authentication with the users root and `user`, whose passwords are "secret". `user` has
/// this permission: type, key and range end.
pub(crate) async fn enable_auth(address: SocketAddr, user: &str, [kind, key, end]: [&str; 3]) {
    let range = json!({"permType": kind, "key": b64(key), "range_end": b64(end)});
    for (path, request) in [
        ("user/add", json!({"name": "root", "password": "secret"})),
        ("user/grant", json!({"user": "root", "role": "root"})),
        ("role/add", json!({"name": "app"})),
        ("role/grant", json!({"name": "app", "perm": range})),
        ("user/add", json!({"name": user, "password": "secret"})),
        ("user/grant", json!({"user": user, "role": "app"})),
        ("enable", json!({})),
    ] {
        let response = post(address, &format!("auth/{path}"), &[], request).await;
        assert_eq!(response.0, 200, "{path}: {response:?}");
    }
}

/// Calls the JSON gateway, and returns the HTTP status and the document.
pub(crate) async fn post(
    address: SocketAddr,
    path: &str,
    headers: &[(&str, &str)],
    request: Value,
) -> (u16, Value) {
    let mut client = Client::connect(address).await;
    let response = client
        .ask_with(
            "POST",
            &format!("/v3/{path}"),
            headers,
            &request.to_string(),
        )
        .await;
    let document = serde_json::from_str(&response.body).unwrap_or_else(|_| response.body.into());
    (response.status, document)
}

#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T, Status>, (code, message): errors::Error<'_>) {
    let status = result.map(drop).expect_err(message);
    assert_eq!(
        (status.code(), status.message()),
        (code, &*format!("etcdserver: {message}"))
    );
}

#[track_caller]
pub(crate) fn assert_code<T>(result: Result<T, Status>, code: Code) {
    assert_eq!(result.err().map(|status| status.code()), Some(code));
}

pub(crate) fn op(request: pb::request_op::Request) -> pb::RequestOp {
    let request = Some(request);
    pb::RequestOp { request }
}

pub(crate) fn put_op(key: &str, value: &str) -> pb::RequestOp {
    op(pb::request_op::Request::RequestPut(put_request(key, value)))
}

pub(crate) fn range_op(key: &str, range_end: &str) -> pb::RequestOp {
    let request = range_request(key, range_end);
    op(pb::request_op::Request::RequestRange(request))
}

pub(crate) fn txn_request(success: impl IntoIterator<Item = pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest {
        success: success.into_iter().collect(),
        ..Default::default()
    }
}

pub(crate) fn watch_request(
    key: &str,
    range_end: &str,
    start_revision: i64,
) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: bytes(key),
        range_end: bytes(range_end),
        start_revision,
        ..Default::default()
    }
}

pub(crate) fn create_message(request: pb::WatchCreateRequest) -> pb::WatchRequest {
    let request_union = Some(RequestUnion::CreateRequest(request));
    pb::WatchRequest { request_union }
}

pub(crate) struct Watches {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watches {
    /// Opens a stream, and waits until its first watch is created.
    pub(crate) async fn open(client: &GrpcClient, request: pb::WatchCreateRequest) -> Self {
        let (requests, responses) = client.watch().await.expect("a stream");
        let mut watches = Self {
            requests,
            responses,
        };
        watches.create(request).await;
        let response = watches.next().await.expect("a response");
        assert!(response.created && !response.canceled, "{response:?}");
        watches
    }

    pub(crate) async fn create(&self, request: pb::WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(request)).await;
    }

    pub(crate) async fn send(&self, request: RequestUnion) {
        let request_union = Some(request);
        self.requests
            .send(pb::WatchRequest { request_union })
            .await
            .expect("an open stream");
    }

    pub(crate) async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let response = timeout(TIMEOUT, self.responses.message())
            .await
            .expect("a timely response")?;
        Ok(response.expect("a watch stream ends only with an error"))
    }
}

//! Tests of the v3 API over gRPC and JSON, and the helpers that they share.

mod codegen;

use std::net::SocketAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate::client::GrpcClient;
use quorate::config::Trust;
use quorate::proto as pb;
use serde_json::Value;

use crate::client::Client;

pub(crate) fn connect(address: SocketAddr) -> GrpcClient {
    GrpcClient::new(&format!("http://{address}"), &Trust::default()).expect("a valid URL")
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

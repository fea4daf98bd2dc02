//! Tests of gzip compression in gRPC.

use std::io::{Read as _, Write as _};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::HeaderMap;
use http_body_util::{BodyExt as _, Full};
use prost::Message;

use super::*;
use crate::support::harness::TestServer;
use crate::support::http2;
use crate::support::session::Session;

/// A gRPC message with its five-byte prefix. `flag` is 1 if the payload is compressed, or else 0.
fn frame(flag: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a small message");
    [&[flag][..], &length.to_be_bytes(), payload].concat()
}

/// A compressed gRPC message, with its prefix.
fn gzip(message: &impl Message) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let written = encoder.write_all(&message.encode_to_vec());
    frame(1, &written.and_then(|()| encoder.finish()).expect("gzip"))
}

/// Returns the headers together with the trailers, and the body.
async fn call(
    server: &TestServer,
    path: &str,
    encoding: &str,
    body: Vec<u8>,
) -> (HeaderMap, Bytes) {
    let mut sender = http2::connect(server.address).await;
    let request = http::Request::post(format!("http://test/etcdserverpb.{path}"))
        .header("content-type", "application/grpc")
        .header("grpc-encoding", encoding)
        .body(Full::new(Bytes::from(body)));
    let response = sender.send_request(request.expect("a request")).await;
    let (mut head, body) = response.expect("a response").into_parts();
    let body = body.collect().await.expect("a body");
    head.headers
        .extend(body.trailers().cloned().unwrap_or_default());
    (head.headers, body.to_bytes())
}

#[tokio::test]
async fn requests_and_responses_are_compressed() {
    let server = TestServer::start(&[]).await;
    for length in [5000, 1 << 20] {
        let value = "v".repeat(length);
        let (headers, _) = call(&server, "KV/Put", "gzip", gzip(&put_request("a", &value))).await;
        assert_eq!(headers["grpc-status"], "0");
        let (headers, body) =
            call(&server, "KV/Range", "gzip", gzip(&range_request("a", ""))).await;
        assert_eq!(headers["grpc-encoding"], "gzip");
        assert_eq!(body, frame(1, &body[5..]));
        assert!(body.len() < length / 10);
        let mut message = Vec::new();
        GzDecoder::new(&body[5..])
            .read_to_end(&mut message)
            .unwrap();
        assert_eq!(
            pb::RangeResponse::decode(&*message).unwrap().kvs[0].value,
            value
        );
    }

    // Each message of a stream is compressed or not.
    let renewal = |id| pb::LeaseKeepAliveRequest { id };
    let stream = [gzip(&renewal(1)), frame(0, &renewal(2).encode_to_vec())].concat();
    let (headers, body) = call(&server, "Lease/LeaseKeepAlive", "gzip", stream).await;
    assert_eq!(headers["grpc-status"], "0");
    let ids: Vec<_> = body
        .chunks(body.len() / 2)
        .map(|it| pb::LeaseKeepAliveResponse::decode(&it[5..]).unwrap().id)
        .collect();
    assert_eq!(ids, [1, 2]);
}

#[tokio::test]
async fn oversized_corrupt_and_unknown_compression_is_refused() {
    let server = TestServer::start(&[]).await;
    let put = |length| gzip(&put_request("a", &"v".repeat(length)));
    let truncated = frame(1, &put(100)[5..20]);
    for (path, encoding, body, code) in [
        ("KV/Put", "gzip", put(8 << 20), Code::ResourceExhausted),
        ("KV/Put", "gzip", put(1_700_000), Code::InvalidArgument),
        ("Watch/Watch", "gzip", put(200_000), Code::ResourceExhausted),
        ("KV/Put", "gzip", truncated.clone(), Code::Internal),
        ("Watch/Watch", "gzip", truncated, Code::Internal),
        ("KV/Put", "identity", put(1), Code::Internal),
        ("KV/Put", "snappy", put(1), Code::Unimplemented),
    ] {
        let (headers, _) = call(&server, path, encoding, body).await;
        let code = (code as i32).to_string();
        assert_eq!(headers["grpc-status"], code.as_str(), "{path} {headers:?}");
    }
    assert_eq!(get(&connect(server.address), "a").await, None);
}

#[tokio::test]
async fn a_message_that_expands_greatly_needs_a_login() {
    let server = TestServer::start(&[]).await;
    // Decoded as a keepalive, the put's value is an unknown field, which only pads the message.
    let padded = |length| gzip(&put_request("", &"v".repeat(length))).repeat(3);
    let renew = async |body| call(&server, "Lease/LeaseKeepAlive", "gzip", body).await.0;
    assert_eq!(renew(padded(120_000)).await["grpc-status"], "0");

    Session::anonymous(server.address).enable_auth().await;
    let create = create_message(watch_request(&"k".repeat(30_000), "", 0));
    let refused = timeout(TIMEOUT, call(&server, "Watch/Watch", "gzip", gzip(&create))).await;
    let (headers, body) = refused.expect("the stream ends");
    assert_eq!(headers["grpc-status"], "3");
    assert!(body.is_empty());
}

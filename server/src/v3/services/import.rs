//! The Migration service, which stores the keys that `quoratectl import` has read from etcd 3.

use quorate_core::store::{Value, v3};
use quorate_proto as pb;

use crate::v3::call::{Ack, Call};
use crate::v3::execute::acknowledge;

/// More than the revisions, version and lease that accompany one key.
const METADATA_BYTES: usize = 128;

/// How far a request may exceed `--max-request-bytes`, so that every value that a put can store
/// can also be imported.
pub(crate) fn extra_bytes(call: &Call) -> usize {
    match call.head.uri.path() {
        "/quoratepb.Migration/Import" => METADATA_BYTES,
        _ => 0,
    }
}

pub(crate) async fn import(call: &Call, request: pb::ImportRequest) -> Ack {
    acknowledge(call, convert(request)).await
}

pub(crate) fn convert(request: pb::ImportRequest) -> v3::Request {
    let kvs = request.kvs.into_iter().map(|kv| v3::KeyValue {
        key: Value::new(&kv.key),
        value: Value::new(&kv.value),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    });
    v3::Request::Import {
        revision: request.revision,
        kvs: kvs.collect(),
    }
}

//! The headers of the v2 API.

use http::HeaderMap;
use http::header::{HeaderName, HeaderValue};
use quorate_core::V2Index;
use quorate_core::store::Header;

pub(crate) use quorate_client::headers::{AGE_MS, ETCD_INDEX, IDEMPOTENCY_KEY, REQUEST};

/// The cluster ID, in lower-case hexadecimal.
pub(crate) const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// The index of the last applied log entry.
pub(crate) const RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
/// The Raft term.
pub(crate) const RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");
/// With the value `none`, a watch ends after its initial response, without delivering events.
pub(crate) const EVENTS: HeaderName = HeaderName::from_static("x-quorate-events");
/// Why a change was refused, if etcd's error message does not explain it.
pub(crate) const REASON: HeaderName = HeaderName::from_static("x-quorate-reason");

/// Adds the store's index and the Raft index and term to a successful response.
pub(crate) fn position(headers: &mut HeaderMap, index: V2Index, header: &Header) {
    headers.insert(ETCD_INDEX, HeaderValue::from(index.0));
    headers.insert(RAFT_INDEX, HeaderValue::from(header.index().0));
    headers.insert(RAFT_TERM, HeaderValue::from(header.term.0));
}

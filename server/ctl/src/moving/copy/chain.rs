//! Makes the transactions of a wave independent of the order in which etcd receives them.
//!
//! etcd serves each call on its own goroutine, so it reorders most calls that arrive together. A
//! *chain* nests the transactions of several revisions, and runs whichever is next. Sent once for
//! each of them, it applies them all in any order.

use prost::Message as _;
use quorate_client::v3::operation;
use quorate_proto as pb;
use quorate_proto::request_op::Request;
use quorate_proto::response_op::Response;

/// etcd keeps up to 100,000 requests in memory, so each must stay small.
const BYTES_MAX: usize = 8 << 10;

/// The widths of nested transactions add up against `--max-txn-ops`. This allows about eight, since
/// the work for each revision grows with the length of its chain.
const WIDTH_MAX: usize = 24;

/// Returns as many requests as there are transactions, which must be of consecutive revisions.
pub(super) fn join(txns: Vec<pb::TxnRequest>) -> Vec<pb::TxnRequest> {
    let width_of = |txn: &pb::TxnRequest| txn.compare.len().max(txn.success.len());
    let (mut requests, mut txns) = (Vec::new(), txns.into_iter().peekable());
    while let Some(mut chain) = txns.next() {
        let (mut count, mut bytes, mut width) = (1, chain.encoded_len(), width_of(&chain));
        while let Some(mut later) = txns.next_if(|it| {
            bytes + it.encoded_len() <= BYTES_MAX && width + width_of(it) <= WIDTH_MAX
        }) {
            count += 1;
            bytes += later.encoded_len();
            width += width_of(&later);
            // The later one is tried first. Its witness fails until it is due, whereas the
            // comparisons of an applied one can come to hold again.
            later.failure = vec![operation(Request::RequestTxn(chain))];
            chain = later;
        }
        requests.extend(std::iter::repeat_n(chain, count));
    }
    requests
}

/// Whether one of a chain's transactions has run.
pub(super) fn has_applied(response: &pb::TxnResponse) -> bool {
    let nested = response
        .responses
        .first()
        .and_then(|it| it.response.as_ref());
    response.succeeded || matches!(nested, Some(Response::ResponseTxn(it)) if has_applied(it))
}

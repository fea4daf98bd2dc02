//! Finds the limits of a running etcd, wherever it got them from. The requests have no key, so etcd
//! refuses each before executing it, and the error tells whether it is within a limit.

use quorate_client::v3::{CallError, Client, ErrorKind};
use quorate_health::findings::series;
use quorate_proto as pb;

/// etcd's defaults.
pub(in crate::moving) const TXN_OPS_DEFAULT: usize = 128;
pub(in crate::moving) const REQUEST_BYTES_DEFAULT: usize = 3 << 19;
pub(in crate::moving) const QUOTA_DEFAULT: u64 = 2 << 30;

/// The longest probe. A higher limit is reported as this one.
const TXN_OPS_MAX: usize = 1 << 16;

/// etcd lets gRPC receive this much more than `--max-request-bytes`.
const OVERHEAD_BYTES: usize = 512 << 10;

/// `--max-txn-ops`. A learner does not tell.
pub(in crate::moving) async fn txn_ops(member: &Client) -> Result<usize, CallError> {
    let (mut accepted, mut refused, mut count) = (0, TXN_OPS_MAX + 1, TXN_OPS_DEFAULT);
    while accepted + 1 < refused {
        let request = pb::TxnRequest {
            compare: vec![pb::Compare::default(); count],
            ..pb::TxnRequest::default()
        };
        match member.call(request).await {
            Err(error) if error.kind == ErrorKind::TooManyOps => refused = count,
            Err(error) if error.kind != ErrorKind::Invalid => return Err(error),
            Ok(_) | Err(_) => accepted = count,
        }
        count = match accepted {
            // Two requests confirm the default.
            TXN_OPS_DEFAULT => accepted + 1,
            _ => (2 * accepted).max(1).min(accepted.midpoint(refused)),
        };
    }
    Ok(accepted)
}

/// `--max-request-bytes`, or `None` if it is above the most that quorate allows. gRPC refuses the
/// probe by its header, so little of it is sent.
pub(in crate::moving) async fn request_bytes(member: &Client) -> Result<Option<usize>, CallError> {
    let request = pb::RangeRequest {
        range_end: vec![0; quorate_config::BODY_BYTES_MAX + OVERHEAD_BYTES].into(),
        ..pb::RangeRequest::default()
    };
    let error = match member.call(request).await {
        Err(error) if error.kind != ErrorKind::Invalid => error,
        Ok(_) | Err(_) => return Ok(None),
    };
    // The text ends with "(SIZE vs. LIMIT)".
    let text = error.message.rsplit_once(" vs. ");
    match text.and_then(|(_, rest)| rest.strip_suffix(')')?.parse::<usize>().ok()) {
        Some(limit) => Ok(Some(limit.saturating_sub(OVERHEAD_BYTES))),
        None => Err(error),
    }
}

/// The quota in the metrics of either store. `u64::MAX` stands for none.
pub(in crate::moving) fn quota(metrics: &str) -> Option<u64> {
    let (_, bytes) = series(metrics, "etcd_server_quota_backend_bytes").next()?;
    // etcd's negative value is read as 0.
    Some(if bytes == 0 { u64::MAX } else { bytes })
}

/// The value of `--quota-backend-bytes` for a result of [`quota`].
pub(in crate::moving) fn quota_flag(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(-1)
}

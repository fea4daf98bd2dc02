//! Finds the limits of a running etcd, wherever it got them from. The requests have no key, so etcd
//! refuses each before executing it, and the error tells whether it is within a limit.

use quorate_client::v3::{CallError, Client, ErrorKind};
use quorate_health::findings::series;
use quorate_proto as pb;

use crate::moving::activity::Activity;

/// etcd's defaults.
pub(in crate::moving) const TXN_OPS_DEFAULT: usize = 128;
pub(in crate::moving) const REQUEST_BYTES_DEFAULT: usize = 3 << 19;
pub(in crate::moving) const QUOTA_DEFAULT: u64 = 2 << 30;

/// The longest probe. A higher limit is reported as this one.
const TXN_OPS_MAX: usize = 1 << 16;

/// etcd lets gRPC receive this much more than `--max-request-bytes`.
const OVERHEAD_BYTES: usize = 512 << 10;

/// The highest limits of a cluster's members, since a client may be using any of them.
#[derive(Default)]
pub(in crate::moving) struct Probed {
    pub(in crate::moving) txn_ops: usize,
    /// `usize::MAX` if it is above the most that quorate allows.
    pub(in crate::moving) request_bytes: usize,
    /// `None` if no member shows its metrics.
    pub(in crate::moving) quota: Option<u64>,
}

/// Probes the members at the URLs in `grpc`, and reads the metrics at those of `http`.
pub(in crate::moving) async fn probe(
    client: &Client,
    grpc: &[String],
    http: &Activity,
) -> Result<Probed, CallError> {
    let mut found = Probed::default();
    for member in grpc.iter().map(|url| client.at(url)) {
        match txn_ops(&member).await {
            // This is a learner, which serves no such request.
            Err(error) if error.kind == ErrorKind::NotServing => continue,
            ops => found.txn_ops = found.txn_ops.max(ops?),
        }
        found.request_bytes = found.request_bytes.max(request_bytes(&member).await?);
    }
    let pages = http.scrape().await.into_iter();
    found.quota = pages.filter_map(|(_, it)| quota(&it.ok()?)).max();
    Ok(found)
}

async fn txn_ops(member: &Client) -> Result<usize, CallError> {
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

/// gRPC refuses the probe by its header, so little of it is sent.
async fn request_bytes(member: &Client) -> Result<usize, CallError> {
    let request = pb::RangeRequest {
        range_end: vec![0; quorate_config::BODY_BYTES_MAX + OVERHEAD_BYTES].into(),
        ..pb::RangeRequest::default()
    };
    let error = match member.call(request).await {
        Err(error) if error.kind != ErrorKind::Invalid => error,
        Ok(_) | Err(_) => return Ok(usize::MAX),
    };
    // The text ends with "(SIZE vs. LIMIT)".
    let text = error.message.rsplit_once(" vs. ");
    match text.and_then(|(_, rest)| rest.strip_suffix(')')?.parse::<usize>().ok()) {
        Some(limit) => Ok(limit.saturating_sub(OVERHEAD_BYTES)),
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

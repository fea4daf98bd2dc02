//! Finds what an import of v3 keys cannot copy, or leaves behind in the source.

use prost::Message as _;
use quorate_health::status::MemberStatus;
use quorate_proto as pb;
use quorate_util::text::counted;

use crate::client::{Client, Request};
use crate::error::{Error, Result};
use crate::follower::activity::{Activity, open_calls};
use crate::follower::cluster::Cluster;
use crate::follower::name_keys;
use crate::output::errln;

/// How far a member lets an import's request exceed `--max-request-bytes`.
const METADATA_BYTES: usize = 128;

/// Fails if the target would refuse one of the keys for its size.
pub(super) async fn check_sizes(
    target: &Cluster,
    revision: i64,
    kvs: &[&pb::KeyValue],
) -> Result<()> {
    let client = Client::new(&target.options).await?;
    let status = client.send(Request::get("/admin/status")).await;
    let status = status.and_then(|it| it.json::<MemberStatus>());
    let Some((limit, _)) = status.ok().and_then(|it| it.request_limits) else {
        errln!("Note: the cluster does not report its --max-request-bytes, so sizes are unchecked");
        return Ok(());
    };
    let is_too_large = |kv: &pb::KeyValue| {
        let request = pb::ImportRequest {
            revision: revision.saturating_add(1),
            kvs: vec![kv.clone()],
        };
        request.encoded_len() > limit + METADATA_BYTES
    };
    match name_keys(kvs.iter().filter(|it| is_too_large(it)).map(|it| &it.key)) {
        Some(names) => Err(Error::new(format!(
            "the request is too large for {names}, since the cluster allows {limit} bytes; raise \
             quorate's --max-request-bytes to etcd's. Nothing was changed"
        ))),
        None => Ok(()),
    }
}

pub(super) async fn warn_of_v2_keys(source: &Activity) {
    match source.v2_keys().await {
        Ok(None) => {}
        Ok(Some(names)) => errln!(
            "Warning: the source has v2 keys, which this import leaves behind: {names}; \
             `import --from` copies them"
        ),
        Err(error) => errln!("Note: cannot tell whether v2 keys are left behind: {error}"),
    }
}

pub(super) async fn warn_of_keepalives(source: &Activity) {
    for (url, metrics) in source.scrape().await {
        match metrics.map(|it| open_calls(&it, "LeaseKeepAlive")) {
            Ok(0) => {}
            Ok(count) => errln!(
                "Warning: {url} still has {}. Those clients keep their locks there, while their \
                 leases expire here, so a lock can get two holders; stop them or the source now",
                counted(count, "open keepalive stream")
            ),
            Err(error) => errln!("Note: cannot look for keepalive streams at {url}: {error}"),
        }
    }
}

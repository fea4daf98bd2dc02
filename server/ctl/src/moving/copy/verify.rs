//! Compares all keys of both stores, with their values, revisions, versions and leases.

use prost::Message as _;
use quorate_client::v3::{CallError, ErrorKind, KeyRange, Scan};
use quorate_proto as pb;

use super::fault::Fault;
use crate::follower::cluster::Cluster;
use crate::follower::name_keys;
use crate::moving::stores::Stores;

const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 2 << 20;

/// One pass over the keys. It can continue at a later revision after an outage or a compaction,
/// because the replay keeps equal keys equal.
#[derive(Default)]
pub(super) struct Comparison {
    /// The keys before this one are equal.
    next: Vec<u8>,
    pub(super) keys: usize,
}

impl Comparison {
    /// Compares the remaining keys. Returns `false` if a store has compacted the revision.
    pub(super) async fn finish(&mut self, stores: &Stores, revision: i64) -> Result<bool, Fault> {
        let rest = KeyRange::starting_at(&self.next);
        let mut scan = Scan::new(&stores.quorate.client, vec![rest]);
        scan.revision = revision;
        loop {
            let page = match next_page(&mut scan).await {
                Ok(page) => page,
                Err(error) => return interrupted(&stores.quorate, &error),
            };
            // etcd visits every key of a range whatever the limit, so quorate's page sets its end.
            let mut request = KeyRange::starting_at(&self.next).request();
            let end = page.last().map(|kv| [&kv.key[..], b"\0"].concat());
            request.range_end = end.clone().map_or(request.range_end, Into::into);
            (request.revision, request.limit) = (revision, page.len() as i64 + 1);
            let other = match stores.etcd.retry(request).await {
                Ok(response) => response.kvs,
                Err(error) => return interrupted(&stores.etcd, &error),
            };
            if page != other {
                let equal = page.iter().zip(&other).take_while(|(a, b)| a == b).count();
                let differing = page.get(equal).into_iter().chain(other.get(equal));
                let key = name_keys(differing.map(|kv| &kv.key).min()).unwrap_or_default();
                let reason = format!("the stores differ at revision {revision} in {key}");
                return Err(Fault::Broken(reason));
            }
            self.keys += page.len();
            match end {
                Some(end) => self.next = end,
                None => return Ok(true),
            }
        }
    }
}

async fn next_page(scan: &mut Scan<'_>) -> Result<Vec<pb::KeyValue>, CallError> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    while page.len() < PAGE_KEYS
        && bytes < PAGE_BYTES
        && let Some(kv) = scan.next().await?
    {
        bytes += kv.encoded_len();
        page.push(kv);
    }
    Ok(page)
}

fn interrupted(cluster: &Cluster, error: &CallError) -> Result<bool, Fault> {
    match error.kind == ErrorKind::Compacted {
        true => Ok(false),
        false => Err(cluster.explain(error).into()),
    }
}

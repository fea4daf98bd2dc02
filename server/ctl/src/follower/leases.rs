//! Reads, grants, revokes and renews the leases of a copy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::v3::ErrorKind;
use quorate_proto as pb;
use tokio::time::sleep;

use super::CONCURRENCY;
use super::cluster::Cluster;
use crate::error::Result;
use crate::output;

/// The granted TTL in seconds, by lease ID.
pub(crate) type Leases = BTreeMap<i64, i64>;

pub(crate) async fn list(cluster: &Cluster) -> Result<BTreeSet<i64>> {
    let response = cluster.call(pb::LeaseLeasesRequest {}).await?;
    Ok(response.leases.iter().map(|lease| lease.id).collect())
}

pub(crate) async fn read(
    cluster: &Cluster,
    ids: impl ExactSizeIterator<Item = &i64>,
) -> Result<Leases> {
    let progress = output::count_progress("Reading leases", Some(ids.len() as u64));
    let reads = stream::iter(progress.wrap_iter(ids)).map(async |&id| -> Result<_> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        Ok((id, cluster.call(request).await?.granted_ttl))
    });
    let mut leases: Leases = reads.buffer_unordered(CONCURRENCY).try_collect().await?;
    leases.retain(|_, ttl| *ttl > 0);
    Ok(leases)
}

pub(crate) async fn grant(cluster: &Cluster, leases: &Leases) -> Result<()> {
    let progress = output::count_progress("Granting leases", Some(leases.len() as u64));
    let grants = stream::iter(progress.wrap_iter(leases.iter())).map(async |(&id, &ttl)| {
        let request = pb::LeaseGrantRequest { id, ttl };
        match cluster.retry(request).await {
            Ok(_) => Ok(()),
            Err(error) if error.kind == ErrorKind::LeaseExists => Ok(()),
            Err(error) => Err(cluster.explain(&error)),
        }
    });
    grants.buffer_unordered(CONCURRENCY).try_collect().await
}

pub(crate) async fn revoke(cluster: &Cluster, ids: &BTreeSet<i64>) -> Result<()> {
    let revocations = stream::iter(ids).map(async |&id| {
        let request = pb::LeaseRevokeRequest { id };
        match cluster.retry(request).await {
            Ok(_) => Ok(()),
            Err(error) if error.kind == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(cluster.explain(&error)),
        }
    });
    revocations
        .buffer_unordered(CONCURRENCY)
        .try_collect()
        .await
}

/// Renews the leases while `work` runs, since their owners cannot do so yet.
pub(crate) async fn keep_alive_during<T>(
    cluster: &Cluster,
    leases: &Leases,
    work: impl Future<Output = T>,
) -> T {
    let mut by_ttl = BTreeMap::<_, Vec<_>>::new();
    for (&id, &ttl) in leases {
        by_ttl
            .entry(Duration::from_secs(ttl.unsigned_abs()))
            .or_default()
            .push(id);
    }
    let renew = async |&id: &i64| {
        // The final verification reports a lease that is lost.
        let _ = cluster.call(pb::LeaseKeepAliveRequest { id }).await;
    };
    let renewals = join_all(by_ttl.iter().map(async |(&ttl, ids)| {
        loop {
            stream::iter(ids)
                .for_each_concurrent(CONCURRENCY, &renew)
                .await;
            sleep(ttl / 4).await;
        }
    }));
    tokio::select! {
        result = work => result,
        _ = renewals, if !leases.is_empty() => unreachable!("renewals never end"),
    }
}

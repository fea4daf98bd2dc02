//! Gives the copy the primary's leases, without causing a revision.
//!
//! Leases have no history, so only their current TTLs are known. Revoking one deletes its keys, so
//! that waits until their deletion has been replayed.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::v3::KeyRange;
use quorate_proto as pb;

use super::revision::Revision;
use crate::error::{Error, Result};
use crate::follower::CONCURRENCY;
use crate::follower::cluster::Cluster;
use crate::follower::leases::{self, Leases};
use crate::moving::renewal::Renewal;

/// For a lease that has ended in the primary, but that a replayed put still needs.
const ENDED_TTL: i64 = 60;

pub(super) struct LeaseCopy<'a> {
    primary: &'a Cluster,
    copy: &'a Cluster,
    renewal: &'a Renewal,
    /// The copy's leases.
    granted: Leases,
    /// Those that the primary has granted again with this other TTL. Each is replaced when it has
    /// no keys, which holds at the latest before the first put with the new lease.
    outdated: Leases,
}

impl<'a> LeaseCopy<'a> {
    pub(super) async fn read(
        primary: &'a Cluster,
        copy: &'a Cluster,
        renewal: &'a Renewal,
    ) -> Result<Self> {
        Ok(Self {
            primary,
            copy,
            renewal,
            granted: leases::read(copy, list(copy).await?.iter()).await?,
            outdated: Leases::new(),
        })
    }

    /// Grants the leases that the puts of these revisions need.
    pub(super) async fn prepare(
        &mut self,
        revisions: impl Iterator<Item = &Revision>,
    ) -> Result<()> {
        let puts = revisions
            .flat_map(Revision::puts)
            .filter(|kv| kv.lease != 0);
        let mut used = BTreeMap::from_iter(puts.map(|kv| (kv.lease, kv)));
        if used.is_empty() {
            return Ok(());
        }
        let mut wanted = leases::read(self.primary, used.keys()).await?;
        used.retain(|id, _| !wanted.contains_key(id) && !self.granted.contains_key(id));
        let checks = stream::iter(used.values()).map(|kv| self.confirm_ended(kv));
        checks
            .buffer_unordered(CONCURRENCY)
            .try_collect::<()>()
            .await?;
        wanted.extend(used.keys().map(|&id| (id, ENDED_TTL)));
        self.grant(wanted).await
    }

    /// The outdated leases that a revision uses.
    pub(super) fn outdated_in(&self, revision: &Revision) -> BTreeSet<i64> {
        let ids = revision.puts().map(|kv| kv.lease);
        ids.filter(|id| self.outdated.contains_key(id)).collect()
    }

    /// Replaces those of these outdated leases that have no keys.
    pub(super) async fn replace(&mut self, ids: BTreeSet<i64>) -> Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        let unused = self.unused(&ids).await?;
        let wanted = unused.iter().map(|id| (*id, self.outdated[id])).collect();
        self.revoke(&unused).await?;
        self.grant(wanted).await
    }

    pub(super) async fn revoke(&mut self, ids: &BTreeSet<i64>) -> Result<()> {
        leases::revoke(self.copy, ids).await?;
        for id in ids {
            self.granted.remove(id);
            self.outdated.remove(id);
        }
        Ok(())
    }

    /// Copies the leases without keys too, and revokes the ended ones. Returns those that still
    /// differ. Only a thorough pass notices an ID that was granted again and has had no put since.
    pub(super) async fn sync(&mut self, is_thorough: bool) -> Result<BTreeSet<i64>> {
        let (current, copied) = tokio::try_join!(list(self.primary), list(self.copy))?;
        self.granted.retain(|id, _| copied.contains(id));
        self.outdated
            .retain(|id, _| copied.contains(id) && current.contains(id));

        let mut unread = current.clone();
        unread.retain(|id| is_thorough || !self.granted.contains_key(id));
        self.grant(leases::read(self.primary, unread.iter()).await?)
            .await?;
        self.replace(self.outdated.keys().copied().collect())
            .await?;

        let ended = &copied - &current;
        let unused = self.unused(&ended).await?;
        self.revoke(&unused).await?;

        // A longer TTL, as from a higher minimum, ends no lease early.
        let is_short = |id: &i64| match self.granted.get(id) {
            Some(ttl) => self.outdated.get(id) > Some(ttl),
            None => true,
        };
        Ok(current
            .into_iter()
            .filter(is_short)
            .chain(&ended - &unused)
            .collect())
    }

    /// Grants those that the copy lacks, and notes those that it has with another TTL.
    async fn grant(&mut self, mut wanted: Leases) -> Result<()> {
        wanted.retain(|id, ttl| {
            match self.granted.get(id).filter(|it| *it != ttl) {
                Some(_) => self.outdated.insert(*id, *ttl),
                None => self.outdated.remove(id),
            };
            !self.granted.contains_key(id)
        });
        // In small groups, so that the first leases are renewed before they can expire.
        for group in Vec::from_iter(wanted).chunks(CONCURRENCY) {
            let group = Leases::from_iter(group.iter().copied());
            leases::grant(self.copy, &group).await?;
            self.renewal.add(group.keys().copied());
            self.granted.extend(group);
        }
        Ok(())
    }

    /// Those of the copy's leases that have no keys.
    async fn unused(&self, ids: &BTreeSet<i64>) -> Result<BTreeSet<i64>> {
        let reads = stream::iter(ids).map(async |&id| {
            let request = pb::LeaseTimeToLiveRequest { id, keys: true };
            let lease = self.copy.call(request).await?;
            Ok(lease.keys.is_empty().then_some(id))
        });
        let reads = reads.buffer_unordered(CONCURRENCY);
        reads.try_filter_map(async |it| Ok(it)).try_collect().await
    }

    /// etcd's leader reports leases, and may apply a grant later than the watched member does.
    async fn confirm_ended(&self, put: &pb::KeyValue) -> Result<()> {
        let request = pb::RangeRequest {
            keys_only: true,
            ..KeyRange::single(&put.key).request()
        };
        let current = self.primary.call(request).await?.kvs.pop();
        if current.is_some_and(|kv| kv.mod_revision == put.mod_revision) {
            let (label, id) = (&self.primary.label, put.lease);
            return Err(Error::new(format!(
                "{label}: the lease {id:x} of a key is missing"
            )));
        }
        Ok(())
    }
}

/// etcd lists the leases of one member, which is current only after a linearizable read there.
async fn list(cluster: &Cluster) -> Result<BTreeSet<i64>> {
    loop {
        let member = cluster.header(b"").await?.member_id;
        let list = cluster.call(pb::LeaseLeasesRequest {}).await?;
        if list.header.unwrap_or_default().member_id == member {
            return Ok(list.leases.iter().map(|lease| lease.id).collect());
        }
    }
}

//! Mirrors the source's leases, and renews them in the target until the clients that own them have
//! moved there.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_proto as pb;
use tokio::time::{Instant, sleep};

use crate::error::{Error, Result};
use crate::follower::CONCURRENCY;
use crate::follower::cluster::Cluster;
use crate::follower::leases::{self, Leases};
use crate::follower::name_keys;
use crate::output::errln;

/// For a lease that ended in the source before it was read. Its keys' deletions arrive soon after.
const ENDED_TTL: i64 = 60;
const RENEWAL_CHECK: Duration = Duration::from_millis(100);

pub(super) struct TargetLeases<'a> {
    source: &'a Cluster,
    target: &'a Cluster,
    /// If empty, all leases are mirrored, and not only those of the copied keys.
    prefix: &'a [u8],
    held: RefCell<BTreeMap<i64, Held>>,
}

struct Held {
    ttl: i64,
    renew_at: Instant,
    /// False if the source may have granted this ID again, with another TTL.
    is_current: bool,
}

impl<'a> TargetLeases<'a> {
    pub(super) fn new(source: &'a Cluster, target: &'a Cluster, prefix: &'a [u8]) -> Self {
        Self {
            source,
            target,
            prefix,
            held: RefCell::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.held.borrow().len()
    }

    /// Grants those of the leases that the target is not known to have. The TTLs of the known ones
    /// are read again at the next sync.
    pub(super) async fn ensure(&self, mut ids: BTreeSet<i64>) -> Result<()> {
        for id in &ids {
            self.set_current(*id, false);
        }
        ids.retain(|id| *id != 0 && !self.held.borrow().contains_key(id));
        let mut wanted = leases::read(self.source, ids.iter()).await?;
        // The remaining IDs have ended in the source, but the copied keys still need them.
        ids.retain(|id| !wanted.contains_key(id));
        wanted.extend(ids.iter().map(|&id| (id, ENDED_TTL)));
        self.grant(wanted).await?;
        for id in ids {
            self.set_current(id, false);
        }
        Ok(())
    }

    /// Makes the next [`sync`](Self::sync) read every TTL. If an ID is revoked and granted again
    /// between two syncs, neither the events nor the lease list show it.
    pub(super) fn recheck_all(&self) {
        for held in self.held.borrow_mut().values_mut() {
            held.is_current = false;
        }
    }

    fn set_current(&self, id: i64, is_current: bool) {
        if let Some(held) = self.held.borrow_mut().get_mut(&id) {
            held.is_current = is_current;
        }
    }

    /// Makes the target's leases equal to the source's. One that has ended there stays while it is
    /// `used` by a key, because revoking it would delete the key before the watch does.
    pub(super) async fn sync(&self, mut used: BTreeSet<i64>) -> Result<()> {
        used.remove(&0);
        let mut ids: BTreeSet<i64> = self.held.borrow().keys().chain(&used).copied().collect();
        if self.prefix.is_empty() {
            let (source, target) =
                tokio::try_join!(leases::list(self.source), leases::list(self.target))?;
            // The target loses leases that cannot be renewed in time.
            self.held.borrow_mut().retain(|id, _| target.contains(id));
            ids.extend(source.iter().copied().chain(target));
            // The list proves that these still exist, which saves a request for each.
            let held = self.held.borrow();
            ids.retain(|id| !(source.contains(id) && held.get(id).is_some_and(|it| it.is_current)));
        }
        let mut wanted = leases::read(self.source, ids.iter()).await?;
        for id in &ids {
            let ttl = self.held.borrow().get(id).map(|it| it.ttl);
            self.set_current(*id, wanted.get(id).copied() == ttl);
        }
        ids.retain(|id| !wanted.contains_key(id) && !used.contains(id));
        self.check_keys(ids.iter()).await?;
        let foreign = ids.iter().filter(|id| !self.held.borrow().contains_key(id));
        if let Some(names) = name_keys(foreign.map(|id| format!("{id:016x}"))) {
            errln!("Warning: revoking leases that the cluster has and the source lacks: {names}");
        }
        self.held.borrow_mut().retain(|id, _| !ids.contains(id));
        leases::revoke(self.target, &ids).await?;
        wanted.retain(|id, ttl| self.held.borrow().get(id).is_none_or(|it| it.ttl != *ttl));
        self.grant(wanted).await
    }

    /// Forgets the leases that the target has lost, so that they are granted again.
    pub(super) async fn audit(&self) -> Result<()> {
        let existing = leases::list(self.target).await?;
        self.held.borrow_mut().retain(|id, _| existing.contains(id));
        Ok(())
    }

    /// Grants the leases in the target. One that exists there with another TTL is revoked first.
    /// That deletes its keys, which the next audit notices.
    async fn grant(&self, wanted: Leases) -> Result<()> {
        let mut others = leases::read(self.target, wanted.keys()).await?;
        self.check_keys(others.keys()).await?;
        others.retain(|id, ttl| wanted.get(id) != Some(ttl));
        leases::revoke(self.target, &others.into_keys().collect()).await?;
        leases::grant(self.target, &wanted).await?;
        let renew_at = Instant::now();
        let held = wanted.into_iter().map(|(id, ttl)| {
            let lease = Held {
                ttl,
                renew_at,
                is_current: true,
            };
            (id, lease)
        });
        self.held.borrow_mut().extend(held);
        Ok(())
    }

    /// Fails if one of these leases has a key outside the prefix in the target. Revoking the lease
    /// would delete that key, and adopting it would tie the key to the source's lease.
    async fn check_keys(&self, ids: impl Iterator<Item = &i64>) -> Result<()> {
        if self.prefix.is_empty() {
            return Ok(());
        }
        let checks = stream::iter(ids).map(async |&id| -> Result<()> {
            let request = pb::LeaseTimeToLiveRequest { id, keys: true };
            let lease = self.target.call(request).await?;
            let keys = lease.keys.iter().map(|key| &**key);
            if let Some(names) = name_keys(keys.filter(|key| !key.starts_with(self.prefix))) {
                return Err(Error::new(format!(
                    "the source's lease {id:016x} also exists in the cluster, where it has keys \
                     outside the prefix: {names}; move them to another lease first"
                )));
            }
            Ok(())
        });
        checks.buffer_unordered(CONCURRENCY).try_collect().await
    }

    pub(super) async fn keep_alive(&self) -> Infallible {
        loop {
            sleep(RENEWAL_CHECK).await;
            let (now, mut due) = (Instant::now(), Vec::new());
            for (&id, held) in self.held.borrow_mut().iter_mut() {
                if held.renew_at <= now {
                    held.renew_at = now + Duration::from_secs(held.ttl.unsigned_abs()) / 4;
                    due.push(id);
                }
            }
            let renew = async |id| {
                let request = pb::LeaseKeepAliveRequest { id };
                // `sync` and `audit` find a lease that is lost.
                let _ = self.target.call(request).await;
            };
            stream::iter(due)
                .for_each_concurrent(CONCURRENCY, renew)
                .await;
        }
    }
}

//! Mirrors the source's leases, and renews them in the target until their owners have moved.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate::proto as pb;
use tokio::time::{Instant, sleep};

use crate::error::Result;
use crate::import::v3::CONCURRENCY;
use crate::import::v3::cluster::Cluster;
use crate::import::v3::leases::{self, Leases};

/// For a lease that ended in the source before it could be read. The deletion of its keys follows.
const ENDED_TTL: i64 = 60;
const RENEWAL_CHECK: Duration = Duration::from_millis(100);

pub(super) struct TargetLeases<'a> {
    source: &'a Cluster,
    target: &'a Cluster,
    /// Whether all leases are mirrored, and not only those of the copied keys.
    is_complete: bool,
    held: RefCell<BTreeMap<i64, Held>>,
}

struct Held {
    ttl: i64,
    renew_at: Instant,
}

impl<'a> TargetLeases<'a> {
    pub(super) fn new(source: &'a Cluster, target: &'a Cluster, is_complete: bool) -> Self {
        Self {
            source,
            target,
            is_complete,
            held: RefCell::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.held.borrow().len()
    }

    /// Grants those of the leases that the target is not known to have.
    pub(super) async fn ensure(&self, mut ids: BTreeSet<i64>) -> Result<()> {
        ids.retain(|id| *id != 0 && !self.held.borrow().contains_key(id));
        let mut wanted = leases::read(self.source, ids.iter()).await?;
        for id in ids {
            wanted.entry(id).or_insert(ENDED_TTL);
        }
        self.grant(wanted).await
    }

    /// Makes the target's leases equal to the source's. One that has ended there stays while it is
    /// `used` by a key, because revoking it would delete the key before the watch does.
    pub(super) async fn sync(&self, mut used: BTreeSet<i64>) -> Result<()> {
        used.remove(&0);
        let mut ids: BTreeSet<i64> = self.held.borrow().keys().chain(&used).copied().collect();
        if self.is_complete {
            let (source, target) =
                tokio::try_join!(leases::list(self.source), leases::list(self.target))?;
            // The target loses leases that cannot be renewed in time.
            self.held.borrow_mut().retain(|id, _| target.contains(id));
            ids.extend(source.into_iter().chain(target));
        }
        let mut wanted = leases::read(self.source, ids.iter()).await?;
        ids.retain(|id| !wanted.contains_key(id) && !used.contains(id));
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

    /// Replaces a lease that the target has with another TTL. That deletes its keys, which the next
    /// audit notices.
    async fn grant(&self, wanted: Leases) -> Result<()> {
        let mut others = leases::read(self.target, wanted.keys()).await?;
        others.retain(|id, ttl| wanted.get(id) != Some(ttl));
        leases::revoke(self.target, &others.into_keys().collect()).await?;
        leases::grant(self.target, &wanted).await?;
        let renew_at = Instant::now();
        let held = wanted
            .into_iter()
            .map(|(id, ttl)| (id, Held { ttl, renew_at }));
        self.held.borrow_mut().extend(held);
        Ok(())
    }

    /// Renews each lease after a quarter of its TTL.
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
                let path = "/etcdserverpb.Lease/LeaseKeepAlive";
                // `sync` and `audit` find a lease that is lost.
                let _: Result<pb::LeaseKeepAliveResponse> = self.target.call(path, request).await;
            };
            stream::iter(due)
                .for_each_concurrent(CONCURRENCY, renew)
                .await;
        }
    }
}

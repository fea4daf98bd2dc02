//! Counts the v3 leases that each client holds.
//!
//! A lease has no owner in the replicated state, so a member remembers the client whose grant or
//! keepalive it served last. That lease may then expire, or be revoked or renewed through another
//! member. A lookup finds all three in the store: the lease is gone, or its deadline has moved. The
//! first lookup only learns the deadline, so a renewal at another member before then is missed, and
//! both members count the lease until its next renewal.
//!
//! A *sweep* makes that first lookup soon after a grant or renewal. For each new lease it also
//! looks up two old ones, so that dead ones do not pile up. All are looked up only for a report.
//!
//! If the leases do not fit, a random half of their IDs is left out, and each other counts twice.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::mem::{replace, take};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_core::ClusterTime;
use quorate_core::store::v3::{Reply, Request};
use quorate_core::store::{HistoryLost, Store};
use quorate_runtime::Node;
use quorate_util::task::spawn;
use tokio::time::sleep;

use super::facts::Client;
use crate::sync::lock;

const LEASES_MAX: usize = 4096;

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The leases that a sweep looks up in one step of the driver.
const SWEEP_BATCH: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct LeaseHolders(Mutex<Holders>);

#[derive(Debug, Default)]
struct Holders {
    by_lease: BTreeMap<i64, Holder>,
    /// One lease in 2 to the power of this is remembered.
    halvings: u32,
    hasher: RandomState,
    /// The leases that await their first lookup, and how many of them are new.
    unswept: Vec<i64>,
    new_leases: usize,
    /// The last old lease that a sweep has looked up.
    cursor: i64,
    has_sweeper: bool,
}

#[derive(Debug)]
struct Holder {
    client: Arc<Client>,
    /// The `halvings` that this lease has passed, which say how many leases it stands for.
    halvings: u32,
    renewed_at: Instant,
    /// In seconds of cluster time. `None` until the first sweep after `renewed_at`.
    deadline: Option<u64>,
}

impl LeaseHolders {
    /// Records that `client` has been granted these leases, or has renewed them.
    pub(crate) fn add(
        self: &Arc<Self>,
        node: &Node,
        client: &Arc<Client>,
        ids: impl IntoIterator<Item = i64>,
    ) {
        let mut holders = lock(&self.0);
        holders.add(client, ids, Instant::now());
        if !replace(&mut holders.has_sweeper, true) {
            spawn(Arc::clone(self).sweep(node.clone()));
        }
    }

    pub(super) fn counts(&self) -> BTreeMap<Arc<Client>, u64> {
        let mut counts = BTreeMap::new();
        for holder in lock(&self.0).by_lease.values() {
            *counts.entry(Arc::clone(&holder.client)).or_default() += 1 << holder.halvings;
        }
        counts
    }

    /// Drops the leases that have ended, or have been renewed elsewhere.
    pub(crate) async fn refresh(&self, node: &Node) {
        let ids = Vec::from_iter(lock(&self.0).by_lease.keys().copied());
        self.look_up(node, &ids).await;
    }

    /// Runs until an interval has passed without a grant or renewal.
    async fn sweep(self: Arc<Self>, node: Node) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let Some(ids) = lock(&self.0).begin_sweep() else {
                return;
            };
            self.look_up(&node, &ids).await;
        }
    }

    async fn look_up(&self, node: &Node, ids: &[i64]) {
        for batch in ids.chunks(SWEEP_BATCH) {
            let (batch, started) = (batch.to_vec(), Instant::now());
            let read = move |store: &Store| deadlines(store, &batch);
            // If the member is overloaded, the next report looks them up.
            let Ok(deadlines) = node.inspect_store(read).await else {
                return;
            };
            lock(&self.0).update(&deadlines, started);
        }
    }
}

impl Holders {
    fn add(&mut self, client: &Arc<Client>, ids: impl IntoIterator<Item = i64>, now: Instant) {
        let passes = |hasher: &RandomState, id: i64| hasher.hash_one(id).trailing_zeros();
        for id in ids {
            if passes(&self.hasher, id) >= self.halvings {
                let holder = Holder {
                    client: Arc::clone(client),
                    halvings: self.halvings,
                    renewed_at: now,
                    deadline: None,
                };
                let old = self.by_lease.insert(id, holder);
                self.new_leases += usize::from(old.is_none());
                if old.is_none_or(|it| it.deadline.is_some()) {
                    self.unswept.push(id);
                }
            }
            while self.by_lease.len() > LEASES_MAX {
                self.halvings += 1;
                self.by_lease.retain(|&id, holder| {
                    holder.halvings = holder.halvings.max(self.halvings);
                    passes(&self.hasher, id) >= self.halvings
                });
                self.unswept.retain(|id| self.by_lease.contains_key(id));
            }
        }
    }

    /// Returns the leases to look up. If there are none, the sweeper must end.
    #[inline(never)] // `benches/instructions.py` finds periodic work by name.
    fn begin_sweep(&mut self) -> Option<Vec<i64>> {
        if self.by_lease.len() < LEASES_MAX / 4 {
            self.halvings = self.halvings.saturating_sub(1);
        }
        if self.unswept.is_empty() {
            self.has_sweeper = false;
            return None;
        }
        let mut ids = take(&mut self.unswept);
        let later = self.by_lease.range((Excluded(self.cursor), Unbounded));
        let old = later.chain(self.by_lease.range(..=self.cursor));
        for (&id, _) in old.take(2 * take(&mut self.new_leases)) {
            ids.push(id);
            self.cursor = id;
        }
        ids.sort_unstable();
        ids.dedup();
        ids.retain(|id| self.by_lease.contains_key(id));
        Some(ids)
    }

    /// Takes the deadlines from a read of the store, which may lack renewals since it `started`.
    #[inline(never)] // `benches/instructions.py` finds periodic work by name.
    fn update(&mut self, deadlines: &[(i64, Option<u64>)], started: Instant) {
        for (id, deadline) in deadlines {
            let Some(holder) = self.by_lease.get_mut(id) else {
                continue;
            };
            if holder.renewed_at >= started {
                self.unswept.push(*id);
            } else if deadline.is_none_or(|it| holder.deadline.get_or_insert(it).abs_diff(it) > 1) {
                self.by_lease.remove(id);
            }
        }
        if self.by_lease.is_empty() {
            self.halvings = 0;
        }
    }
}

#[inline(never)] // `benches/instructions.py` finds periodic work by name.
fn deadlines(store: &Store, ids: &[i64]) -> Vec<(i64, Option<u64>)> {
    Vec::from_iter(ids.iter().map(|&id| (id, deadline(store, id))))
}

/// The deadline of a lease, if it exists. Two results for one deadline can differ by a second.
fn deadline(store: &Store, id: i64) -> Option<u64> {
    let outcome = store.read_v3(&Request::TimeToLive { id, keys: false }.into());
    let (Ok(Reply::TimeToLive { ttl, .. }), _) = outcome.evaluate(|_| Err(HistoryLost)) else {
        return None;
    };
    Some(store.clock().since(ClusterTime::ZERO).as_secs() + u64::try_from(ttl).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(user: &str) -> Arc<Client> {
        Arc::new(Client {
            user: Some(user.into()),
            address: None,
            library: String::new(),
            hash: 0,
        })
    }

    #[test]
    fn a_sweep_drops_the_leases_that_are_gone_or_renewed_elsewhere() {
        let (mut holders, start) = (Holders::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        holders.add(&client("a"), 1..=5, at(0));
        holders.update(&[1, 2, 3, 4, 5].map(|id| (id, Some(60))), at(1));
        holders.add(&client("b"), [4], at(9));
        // This grant is too recent for the read below.
        holders.add(&client("b"), [5], at(11));
        let deadlines = [
            (1, Some(61)),
            (2, None),
            (3, Some(69)),
            (4, Some(69)),
            (5, None),
        ];
        holders.update(&deadlines, at(10));
        assert_eq!(holders.begin_sweep(), Some(vec![1, 4, 5]));
        assert_eq!(holders.by_lease[&4].client, client("b"));
        holders.add(&client("b"), [4], at(12));
        assert_eq!(holders.begin_sweep(), Some(vec![4]));
        assert_eq!(holders.begin_sweep(), None);
    }

    #[test]
    fn leases_beyond_the_limit_are_estimated_and_fewer_are_exact_again() {
        let (holders, start) = (LeaseHolders::default(), Instant::now());
        lock(&holders.0).add(&client("a"), 0..75_000, start);
        lock(&holders.0).add(&client("b"), 75_000..100_000, start);
        assert!(lock(&holders.0).by_lease.len() <= LEASES_MAX);
        for (user, expected) in [("a", 75_000), ("b", 25_000)] {
            let count = holders.counts()[&client(user)];
            assert!(count.abs_diff(expected) < expected / 4, "{user}: {count}");
        }

        let gone = Vec::from_iter((1000..100_000).map(|id| (id, None)));
        lock(&holders.0).update(&gone, start + SWEEP_INTERVAL);
        for _ in 0..10 {
            lock(&holders.0).begin_sweep();
        }
        lock(&holders.0).add(&client("a"), 0..1000, start);
        assert_eq!(holders.counts(), BTreeMap::from([(client("a"), 1000)]));
    }
}

//! v3 leases, which any number of keys can share. A v2 TTL is separate, and has its own ID space.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::{Call, Error, Reply, Request, TTL_MAX};
use crate::ids::LeaseId;
use crate::protocol::v3::ensure;
use crate::store::SystemTable;
use crate::store::btree::{BTree, ByteSize, SortKey};
use crate::store::keyspace::{Keyspace, NODE_OVERHEAD};
use crate::store::tracker::ChangeTracker;
use crate::store::{
    Auth, Command, Lease, LeaseStats, Operation, Row, RowKey, Store, Value, reserved,
};
use crate::time::{ClusterTime, Duration};
use crate::work;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::store) struct SharedLease {
    pub(in crate::store) ttl: i64,
    pub(in crate::store) deadline: ClusterTime,
}

impl SharedLease {
    /// What a lease counts toward the quota: the overhead of a key, plus its 8-byte ID.
    pub(super) const BYTES: u64 = NODE_OVERHEAD + 8;

    fn starting(ttl: i64, now: ClusterTime) -> Self {
        Self {
            ttl,
            deadline: now + Duration::from_secs(ttl.unsigned_abs()),
        }
    }

    const fn granted(self) -> Duration {
        Duration::from_secs(self.ttl.unsigned_abs())
    }

    /// The TTL that v2 shows for an attached key. ID 0 distinguishes it from a v2 TTL.
    pub(in crate::store) const fn to_v2(self) -> Lease {
        Lease {
            id: LeaseId::ZERO,
            granted: self.granted(),
            deadline: self.deadline,
        }
    }

    pub(in crate::store) fn row_key(id: i64) -> RowKey {
        SystemTable::Leases.key(&id.to_be_bytes())
    }
}

// `BTree` requires these traits of its keys and values. Their default methods suffice here.
impl ByteSize for SharedLease {}
impl ByteSize for i64 {}
impl ByteSize for ClusterTime {}
impl ByteSize for () {}
impl<A, B> ByteSize for (A, B) {}
impl SortKey for i64 {}
impl<A: Ord, B: Ord> SortKey for (A, B) {}

#[derive(Clone, Debug, Default)]
pub(in crate::store) struct SharedLeases {
    rows: BTree<i64, SharedLease>,
    /// Maps deadline and ID to the time of the last renewal.
    due: BTree<(ClusterTime, i64), ClusterTime>,
    /// The keys of each lease. Keys below a removed v2 directory stay here until the deferred
    /// cleanup in `backlog` reaches them.
    attached: BTree<(i64, Value), ()>,
}

impl SharedLeases {
    pub(in crate::store) fn get(&self, id: i64) -> Option<SharedLease> {
        self.rows.get(&id).copied()
    }

    pub(in crate::store) fn iter(&self) -> impl Iterator<Item = (i64, SharedLease)> {
        self.rows.iter().copied()
    }

    pub(super) fn ids_by_expiry(&self) -> impl Iterator<Item = i64> {
        self.due.iter().map(|&((_, id), _)| id)
    }

    /// A copy that supports only [`get`](Self::get), and so keeps no keys alive.
    pub(super) fn without_keys(&self) -> Self {
        Self {
            rows: self.rows.clone(),
            ..Self::default()
        }
    }

    pub(in crate::store) const fn attachments(&self) -> usize {
        self.attached.len()
    }

    pub(in crate::store) const fn bytes(&self) -> u64 {
        self.rows.len() as u64 * SharedLease::BYTES
    }

    pub(in crate::store) fn rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        self.iter()
            .map(|(id, lease)| (SharedLease::row_key(id), reserved::row(&lease)))
    }

    /// Replaces or removes a lease in memory only, and returns the old one.
    pub(in crate::store) fn replace(
        &mut self,
        id: i64,
        new: Option<SharedLease>,
    ) -> Option<SharedLease> {
        let old = match new {
            Some(new) => self.rows.insert(id, new),
            None => self.rows.remove(&id),
        };
        if let Some(old) = old {
            self.due.remove(&(old.deadline, id));
        }
        if let Some(new) = new {
            self.due
                .insert((new.deadline, id), new.deadline - new.granted());
        }
        old
    }

    /// Like [`replace`](Self::replace), but also updates the state hash and the next checkpoint.
    pub(super) fn write(&mut self, tracker: &mut ChangeTracker, id: i64, new: Option<SharedLease>) {
        let [old, new] = [self.replace(id, new), new].map(|it| it.as_ref().map(reserved::row));
        tracker.change(SharedLease::row_key(id), old, new);
    }

    pub(in crate::store) fn reattach(&mut self, key: &Value, from: i64, to: i64) {
        if from != to && from != 0 {
            self.attached.remove(&(from, key.clone()));
        }
        if from != to && to != 0 {
            self.attached.insert((to, key.clone()), ());
        }
    }

    pub(in crate::store) fn detach(&mut self, key: &Value, id: i64) {
        self.reattach(key, id, 0);
    }

    pub(in crate::store) fn restart_since(
        &mut self,
        tracker: &mut ChangeTracker,
        since: ClusterTime,
        now: ClusterTime,
    ) {
        let recent = self
            .iter()
            .filter(|(_, it)| it.deadline >= since + it.granted());
        for (id, lease) in recent.collect::<Vec<_>>() {
            self.write(tracker, id, Some(SharedLease::starting(lease.ttl, now)));
        }
    }

    pub(super) fn first_due(&self, until: ClusterTime) -> Option<i64> {
        let &((deadline, id), _) = self.due.nth(0)?;
        (deadline <= until).then_some(id)
    }

    /// The length of [`attached`](Self::attached).
    pub(super) fn attached_count(&self, id: i64) -> usize {
        let before = |id| self.attached.rank(&(id, Value::default()));
        id.checked_add(1).map_or(self.attached.len(), before) - before(id)
    }

    /// The keys of a lease in order, possibly with some that were just removed.
    pub(super) fn attached(&self, id: i64) -> impl Iterator<Item = &Value> {
        self.attached_from(id, Value::default())
    }

    pub(super) fn attached_from(&self, id: i64, first: Value) -> impl Iterator<Item = &Value> {
        let entries = self.attached.iter_from(self.attached.rank(&(id, first)));
        entries.map_while(move |((lease, key), ())| (*lease == id).then_some(key))
    }
}

impl Keyspace {
    pub(in crate::store) fn lease_of(&self, name: &[u8]) -> i64 {
        self.all().get(name).map_or(0, |key| key.lease())
    }

    pub(super) fn keys_of(&self, id: i64) -> impl Iterator<Item = &Value> {
        self.leases
            .attached(id)
            .filter(move |key| self.lease_of(key) == id)
    }
}

/// A read that lists leases, or the keys of one.
#[derive(Clone, Copy, Debug)]
pub(super) enum LeaseListing {
    Leases,
    Keys { id: i64, ttl: i64, granted: i64 },
}

impl LeaseListing {
    /// The most leases and keys that it visits.
    pub(super) fn cost(self, keyspace: &Keyspace) -> usize {
        let leases = &keyspace.leases;
        match self {
            Self::Leases => leases.rows.len() + leases.attachments(),
            Self::Keys { id, .. } => leases.attached_count(id),
        }
    }

    /// As in etcd, one key that the user may not read denies the whole list.
    pub(super) fn evaluate(
        self,
        keyspace: &Keyspace,
        auth: &Auth,
        user: Option<&str>,
    ) -> Result<Reply, Error> {
        let permissions = auth.permissions(user);
        let check = |&id: &i64| {
            let may_read = |key: &Value| permissions.can_read(key, b"");
            let is_allowed = permissions.is_root() || keyspace.keys_of(id).all(may_read);
            ensure(is_allowed, Error::PermissionDenied)
        };
        match self {
            Self::Leases => {
                let ids: Vec<_> = keyspace.leases.ids_by_expiry().collect();
                ids.iter().try_for_each(check)?;
                Ok(Reply::Leases(ids))
            }
            Self::Keys { id, ttl, granted } => {
                check(&id)?;
                let keys = keyspace.keys_of(id).cloned().collect();
                Ok(Reply::TimeToLive { ttl, granted, keys })
            }
        }
    }
}

impl Store {
    /// The number of v3 leases.
    #[must_use]
    pub const fn v3_lease_count(&self) -> usize {
        self.keyspace.leases.rows.len()
    }

    pub(crate) fn v3_lease(&self, id: i64) -> Option<Lease> {
        self.keyspace.leases.get(id).map(SharedLease::to_v2)
    }

    /// Counts of v3 lease operations since this member started.
    #[must_use]
    pub const fn lease_stats(&self) -> LeaseStats {
        self.lease_stats
    }

    /// The deadlines of v3 leases from `since` on, each with the time of the last renewal.
    pub(crate) fn v3_due_from(
        &self,
        since: ClusterTime,
    ) -> impl Iterator<Item = (ClusterTime, ClusterTime)> {
        let due = &self.keyspace.leases.due;
        // The lowest possible entry with the deadline `since`. Time zero needs no search.
        let first = (since > ClusterTime::ZERO).then_some((since, i64::MIN));
        due.iter_from(first.map_or(0, |it| due.rank(&it)))
            .map(|&((deadline, _), renewed)| (deadline, renewed))
    }

    pub(crate) fn renewed_deadlines(&self, command: &Command) -> impl Iterator<Item = ClusterTime> {
        let ids = if let Operation::V3(call) = &command.operation
            && let Request::Renew(ids) = &call.request
        {
            &ids[..]
        } else {
            &[]
        };
        ids.iter()
            .filter_map(|&id| Some(self.keyspace.leases.get(id)?.deadline))
    }

    pub(super) fn grant_lease(&mut self, id: i64, ttl: i64) -> Result<Reply, Error> {
        ensure(id != 0, Error::LeaseNotFound)?;
        ensure(ttl <= TTL_MAX, Error::TtlTooLarge)?;
        ensure(self.keyspace.leases.get(id).is_none(), Error::LeaseExists)?;
        self.lease_stats.granted += 1;
        Ok(Reply::Lease {
            id,
            ttl: self.start_lease(id, ttl.max(1)),
        })
    }

    /// Restarts a lease. Returns its TTL, or 0 if the lease does not exist.
    pub(super) fn renew_lease(&mut self, call: &Call, id: i64) -> Result<i64, Error> {
        self.work.add(work::ROW);
        self.check_lease_access(call, id)?;
        let lease = self.keyspace.leases.get(id);
        self.lease_stats.renewed += u64::from(lease.is_some());
        Ok(lease.map_or(0, |lease| self.start_lease(id, lease.ttl)))
    }

    /// Restarts up to `budget` leases after the first `done`. Returns whether none is left.
    pub(super) fn restart_leases(&mut self, done: &mut usize, budget: usize) -> bool {
        for _ in 0..budget {
            let Some(&(id, lease)) = self.keyspace.leases.rows.nth(*done) else {
                return true;
            };
            self.work.add(work::ROW);
            self.start_lease(id, lease.ttl);
            *done += 1;
        }
        false
    }

    fn start_lease(&mut self, id: i64, ttl: i64) -> i64 {
        let lease = SharedLease::starting(ttl, self.clock);
        self.keyspace
            .leases
            .write(&mut self.tracker, id, Some(lease));
        ttl
    }
}

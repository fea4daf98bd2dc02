//! Checks a write against the state, before anything changes.

use alloc::collections::BTreeSet;

use super::plan::PlannedOp;
use super::source::check_revision;
use super::{Call, Error, KeyValue, Op, Put, Request, SharedLease};
use crate::ids::V3Revision;
use crate::protocol::v3::{check_key, ensure};
use crate::store::auth::End;
use crate::store::backup::INDEX_MAX;
use crate::store::key::Origin;
use crate::store::space::Size;
use crate::store::tag::Meta;
use crate::store::{Path, Permissions, Store, Value};
use crate::work;

impl Store {
    pub(super) fn permissions(&self, call: &Call) -> Permissions<'_> {
        self.auth.permissions(call.user.as_deref())
    }

    /// Checks the operations of the chosen branches in etcd's order: all puts, then all ranges.
    pub(super) fn check_plan(&mut self, call: &Call, plan: &[PlannedOp]) -> Result<(), Error> {
        let mut permitted_leases = BTreeSet::new();
        for planned in plan {
            let PlannedOp::Put(put) = planned else {
                continue;
            };
            self.work.add(work::LOOKUP);
            check_key(&put.key)?;
            if !self.permissions(call).is_root() {
                self.check_shadowing(call, put)?;
                if permitted_leases.insert(put.lease) {
                    self.check_lease_access(call, put.lease)?;
                }
            }
            let needs_key = put.ignore_value || put.ignore_lease;
            let key = ensure(
                !needs_key || self.keyspace.all().get(&put.key).is_some(),
                Error::KeyNotFound,
            );
            let lease = self.check_lease(put.lease);
            // If both checks fail, a single put reports the lease, and a transaction the key.
            match plan {
                [_] => lease.and(key)?,
                _ => key.and(lease)?,
            }
        }
        for planned in plan {
            if let PlannedOp::Range(range) = planned
                && range.revision > 0
            {
                // All members must reach the same verdict, but the oldest retained revision lags on
                // one that has yet to record the history of earlier entries.
                self.finish_backlog();
                let floor = self.replicated_floor();
                check_revision(range.revision, floor, self.v3.revision)?;
            }
        }
        Ok(())
    }

    pub(crate) fn check_conditional_leases(&mut self, call: &Call) -> Result<(), Error> {
        let mut leases = call.request.conditional_leases().into_iter();
        leases.try_for_each(|lease| self.check_lease_access(call, lease))
    }

    /// Requires write permission on every key of a lease. After a writable key, it skips to the end
    /// of the granted range that contains that key, so the cost depends on the number of grants.
    pub(super) fn check_lease_access(&mut self, call: &Call, lease: i64) -> Result<(), Error> {
        let permissions = self.auth.permissions(call.user.as_deref());
        if permissions.is_root() {
            return Ok(());
        }
        let mut from = Value::default();
        while let Some(key) = self.keyspace.leases.attached_from(lease, from).next() {
            self.work.add(2 * work::LOOKUP);
            from = match permissions.writable_until(key) {
                Some(End::Unbounded) => break,
                Some(End::Before(end)) => Value::new(end),
                None if self.keyspace.lease_of(key) == lease => {
                    return Err(Error::PermissionDenied);
                }
                // The key was removed with a v2 directory, and is not yet detached from its lease.
                None => [&**key, &[0]].concat().into(),
            };
        }
        Ok(())
    }

    /// Checks that imported keys have possible revisions and versions, and that their leases exist.
    pub(super) fn check_import(&self, revision: V3Revision, kvs: &[KeyValue]) -> Result<(), Error> {
        ensure(
            revision.cast_unsigned() <= INDEX_MAX / 2,
            Error::InvalidImport,
        )?;
        kvs.iter().try_for_each(|kv| {
            check_key(&kv.key)?;
            ensure(Meta::of(kv).is_valid_at(revision), Error::InvalidImport)?;
            ensure(
                kv.version.cast_unsigned() <= INDEX_MAX,
                Error::InvalidImport,
            )?;
            self.check_lease(kv.lease)
        })
    }

    fn check_lease(&self, id: i64) -> Result<(), Error> {
        ensure(
            id == 0 || self.keyspace.leases.get(id).is_some(),
            Error::LeaseNotFound,
        )
    }

    /// Putting `/a/b` creates the directory `/a`, which hides a key `/a` from v2 clients. That
    /// needs permission to delete the hidden key.
    fn check_shadowing(&self, call: &Call, put: &Put) -> Result<(), Error> {
        let Some(path) = Path::from_key(put.key.clone()) else {
            return Ok(());
        };
        let is_protected = |above: Path| {
            let key = self.keyspace.keys().get(&*above);
            key.is_some_and(|key| key.origin != Origin::V3)
                && !self.keyspace.is_directory(&above)
                && !self.permissions(call).can_write(&above, b"")
        };
        ensure(!path.ancestors().any(is_protected), Error::PermissionDenied)
    }

    /// An upper bound on the growth of the live data, whichever branches are taken.
    pub(in crate::store) fn v3_growth(&self, request: &Request) -> Size {
        if let Request::Kv(op) = request {
            self.op_growth(op)
        } else if let Request::Import { kvs, .. } = request {
            kvs.iter()
                .map(|kv| self.put_growth(&kv.key, &kv.value, kv.lease))
                .sum()
        } else {
            Size::of(u64::from(matches!(request, Request::Grant { .. })) * SharedLease::BYTES)
        }
    }

    fn op_growth(&self, op: &Op) -> Size {
        let branch = |ops: &[Op]| ops.iter().map(|op| self.op_growth(op)).sum::<Size>();
        match op {
            Op::Range(_) | Op::Delete(_) => Size::default(),
            Op::Put(put) => self.put_growth(&put.key, &put.value, put.lease),
            Op::Txn(txn) => branch(&txn.success).max(branch(&txn.failure)),
        }
    }

    fn put_growth(&self, name: &Value, value: &Value, lease: i64) -> Size {
        let old = self.keyspace.all().get(name);
        let key = self.write_growth(name.len(), value.len(), old) + Size::of_attaching(lease, old);
        if old.is_some() {
            return key;
        }
        let parent = Path::from_key(name.clone()).and_then(|path| path.parent());
        key + parent.map_or_else(Size::default, |it| self.missing_directories(&it))
    }
}

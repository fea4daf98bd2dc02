//! Applies v3 requests, lease expiries and the activation of the v3 API to the model.

use std::time::Duration;

use quorate_core::store::Action;
use quorate_core::store::v3::{
    Call, Error, KeyValue, Op, OpResult, Put, Relation, Reply, Request, Target,
};
use quorate_core::{ClusterTime, Index};

use super::{Lease, Model};
use crate::marks::Mark;

/// The v2 indexes that a new cluster uses up without writing a key.
const RESERVED_V2_INDEXES: u64 = 2;

/// The revision in a response's header, and the response.
pub(crate) type V3Response = (i64, Result<Reply, Error>);

impl Model {
    /// The response to the v3 command at `index`. A retry has the response of the first attempt.
    pub(crate) fn v3_response(&self, index: Index) -> Option<&V3Response> {
        self.v3_responses.get(&index)
    }

    /// The v2 index `i` becomes the revision `i + 1`, because v2 counts from 0 and v3 from 1.
    pub(super) fn activate_v3(&mut self) {
        let keys = self.paths().filter_map(|path| {
            let node = self.node(path)?;
            Some(KeyValue {
                key: path.as_key().clone(),
                value: node.value.clone()?,
                create_revision: node.created.cast_signed() + 1,
                mod_revision: node.modified.cast_signed() + 1,
                version: self.writes_since_creation(path, node).cast_signed(),
                lease: 0,
            })
        });
        let keys: Vec<_> = keys.collect();
        self.marks.add_if(keys.len() > 2, Mark::ActivatedWithKeys);
        // A new cluster starts at revision 1, as in etcd, although its v2 index may be above 0.
        let v2_index = self.revision();
        let is_new = keys.is_empty() && v2_index <= RESERVED_V2_INDEXES;
        let first_revision = if is_new {
            1
        } else {
            v2_index.cast_signed() + 1
        };
        self.v3.restart(self.current_entry(), first_revision);
        keys.into_iter().for_each(|kv| self.v3.insert(kv));
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other requests never enter the log"
    )]
    pub(super) fn v3_request(&mut self, call: &Call) -> Result<Reply, Error> {
        let last_applied = self.applied();
        match call.request {
            _ if self.v3.revision == 0 => Err(Error::NotCapable),
            _ if self.forbids_write(call) => Err(Error::PermissionDenied),
            Request::Kv(ref op) => {
                self.v3.check(last_applied, op)?;
                Ok(Reply::Kv(self.execute(op)))
            }
            Request::Compact(revision) if revision <= self.v3.compacted(last_applied) => {
                Err(Error::Compacted)
            }
            Request::Compact(revision) if revision > self.v3.revision => Err(Error::FutureRevision),
            Request::Compact(revision) => {
                self.v3
                    .compactions
                    .set(self.current_entry(), Some(revision));
                Ok(Reply::Done)
            }
            Request::Purge(revision) => self.purge(revision),
            Request::Move(next) => self.step_move(next),
            Request::Grant { id, .. } if self.v3.lease(last_applied, id).is_some() => {
                Err(Error::LeaseExists)
            }
            Request::Grant { id, ttl } => {
                self.start_lease(
                    id,
                    Duration::from_secs(ttl.cast_unsigned()),
                    self.current_entry(),
                );
                Ok(Reply::Lease { id, ttl })
            }
            Request::Revoke(id) => {
                self.v3
                    .lease(last_applied, id)
                    .ok_or(Error::LeaseNotFound)?;
                self.end_lease(id, Action::Delete);
                Ok(Reply::Done)
            }
            Request::Renew(ref ids) => {
                self.marks.add_if(ids.len() > 1, Mark::KeepalivesBatched);
                let needs_write = true;
                let renew = |&id| {
                    if self.may_use_lease(last_applied, call.user.as_deref(), needs_write, id) {
                        Ok(self.keep_alive(id))
                    } else {
                        Err(Error::PermissionDenied)
                    }
                };
                Ok(Reply::Renewed(ids.iter().map(renew).collect()))
            }
            Request::Import { revision, ref kvs } => {
                if kvs
                    .iter()
                    .any(|kv| kv.lease != 0 && self.v3.lease(last_applied, kv.lease).is_none())
                {
                    return Err(Error::LeaseNotFound);
                }
                // An import makes no watch events. The store therefore skips at least one revision:
                // the gap ends open watches, which would otherwise miss the imported keys.
                let skipped_revision = self.v3.revision + 1;
                let new_revision = skipped_revision.max(revision) + 1;
                self.v3.restart(self.current_entry(), new_revision);
                self.marks.add_if(!kvs.is_empty(), Mark::Imported);
                for kv in kvs {
                    self.v3.insert(kv.clone());
                    let keeps_v2_ttl = false;
                    self.mirror_put_to_v2(&kv.key, keeps_v2_ttl);
                }
                Ok(Reply::Done)
            }
            _ => panic!("{call:?} must not be in the log"),
        }
    }

    fn execute(&mut self, op: &Op) -> OpResult {
        match op {
            Op::Range(range) => self.v3.range(self.v3.revision, range),
            Op::Put(put) => self.put_key(put),
            Op::Delete(delete) => {
                let found = self.v3.scan(self.v3.revision, &delete.keys);
                for kv in &found {
                    self.delete_key(&kv.key, Action::Delete);
                }
                OpResult::Delete {
                    revision: self.v3.revision,
                    deleted: found.len() as i64,
                    prev_kvs: if delete.prev_kv { found } else { Vec::new() },
                }
            }
            Op::Txn(txn) => {
                // As in etcd, even a nested transaction compares with the state before the request.
                let (succeeded, ops) = self.v3.branch(self.v3.revision_at(self.applied()), txn);
                if let ([compare], [Op::Put(put)]) = (&txn.compare[..], &txn.success[..])
                    && let (Relation::Equal, Target::Value(old)) =
                        (compare.relation, &compare.target)
                    && put.key == compare.keys.key
                {
                    self.marks.swap(old, succeeded, Mark::SwapWonByV3);
                }
                OpResult::Txn {
                    succeeded,
                    results: ops.iter().map(|op| self.execute(op)).collect(),
                }
            }
        }
    }

    fn put_key(&mut self, put: &Put) -> OpResult {
        let old = self.v3.get(&put.key).cloned();
        let value = match &old {
            Some(old) if put.ignore_value => &old.value,
            Some(_) | None => &put.value,
        };
        let lease = match &old {
            Some(old) if put.ignore_lease => old.lease,
            Some(_) | None => put.lease,
        };
        self.v3.put(&put.key, value.clone(), lease);
        self.mirror_put_to_v2(&put.key, put.ignore_lease);
        OpResult::Put {
            revision: self.v3.revision,
            prev_kv: old.filter(|_| put.prev_kv),
        }
    }

    /// Renews a lease. Returns its TTL in seconds, or 0 for an unknown lease.
    fn keep_alive(&mut self, id: i64) -> i64 {
        let Some(lease) = self.v3.lease(self.current_entry(), id) else {
            return 0;
        };
        self.marks
            .add_if(lease.deadline < self.clock, Mark::OverdueLeaseRenewed);
        self.start_lease(id, lease.granted, self.current_entry());
        lease.granted.as_secs().cast_signed()
    }

    pub(super) fn restart_leases(&mut self, since: ClusterTime) {
        for (id, lease) in Vec::from_iter(self.v3.leases(self.current_entry())) {
            if lease.deadline >= since + lease.granted {
                self.start_lease(id, lease.granted, lease.by);
            }
        }
    }

    /// Sets a lease's deadline to `granted` from now, as granted `by` that entry.
    fn start_lease(&mut self, id: i64, granted: Duration, by: Index) {
        let (entry, deadline) = (self.current_entry(), self.clock + granted);
        let lease = Lease {
            granted,
            deadline,
            by,
        };
        self.v3
            .leases
            .entry(id)
            .or_default()
            .set(entry, Some(lease));
        for key in self.v3.attached(self.v3.revision, id) {
            self.mirror_lease_to_v2(&key, lease);
        }
    }

    /// Expires up to `limit` leases, each in its own revision, and returns their number.
    pub(super) fn expire_leases(&mut self, until: ClusterTime, limit: usize) -> usize {
        let mut due = Vec::from_iter(
            self.v3
                .leases(self.current_entry())
                .filter(|(_, lease)| lease.deadline <= until),
        );
        due.sort_by_key(|&(id, lease)| (lease.deadline, id));
        due.truncate(limit);
        for &(id, _) in &due {
            self.v3.begin();
            self.end_lease(id, Action::Expire);
        }
        due.len()
    }

    fn end_lease(&mut self, id: i64, action: Action) {
        let (entry, keys) = (self.current_entry(), self.v3.attached(self.v3.revision, id));
        self.marks.add_if(
            action == Action::Expire && keys.len() > 1,
            Mark::SharedLeaseExpired,
        );
        for key in keys {
            self.delete_key(&key, action);
        }
        self.v3.leases.entry(id).or_default().set(entry, None);
    }
}

/// Whether a response is too large to be kept for retries: it has a range or previous keys.
pub(crate) fn returns_keys(reply: &Result<Reply, Error>) -> bool {
    fn visit(result: &OpResult) -> bool {
        match result {
            OpResult::Range { .. } => true,
            OpResult::Put { prev_kv, .. } => prev_kv.is_some(),
            OpResult::Delete { prev_kvs, .. } => !prev_kvs.is_empty(),
            OpResult::Txn { results, .. } => results.iter().any(visit),
        }
    }
    matches!(reply, Ok(Reply::Kv(result)) if visit(result))
}

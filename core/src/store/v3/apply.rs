//! Applies v3 writes and expires leases, in bounded steps.
//!
//! One entry can touch any number of keys, so the replica calls [`Store::prepare`] once per step
//! until the entry is complete. Between steps the store shows its counters from before the entry,
//! and its keys must not be read. The result does not depend on how the work was divided.
//!
//! A `budget` is the work left in this step, in units of one changed key or `BYTES_PER_UNIT` bytes.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;
use core::num::NonZeroUsize;

use super::outcome::{Outcome, Part};
use super::partial::Collected;
use super::plan::{PlannedOp, Planner};
use super::purge::Purging;
use super::source::Source;
use super::{Call, Delete, Error, MoveState, Op, Reply, Request};
use crate::ids::{LogId, V2Index, V3Revision};
use crate::membership::Membership;
use crate::protocol::v3::ensure;
use crate::protocol::{Entry, Payload};
use crate::store::backlog::BYTES_PER_UNIT;
use crate::store::request::CacheLookup;
use crate::store::residency::OPERANDS_LOADED;
use crate::store::{
    Action, Applied, CachedResponse, Command, Operation, Refusal, RequestKey, Store, StoreError,
};
use crate::time::ClusterTime;
use crate::work;

#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    /// Between two steps: the store's counters within the entry, which readers must not see yet.
    suspended: Option<Position>,
    write: Option<Write>,
    result: Option<Result<Applied, StoreError>>,
    /// The number of nodes and leases that the entry has expired so far.
    expired: Option<u32>,
    /// While a lease is being revoked: the revision at which its keys are deleted.
    revoking: Option<i64>,
}

#[derive(Clone, Copy, Debug)]
struct Position {
    applied: LogId,
    clock: ClusterTime,
    index: V2Index,
    revision: V3Revision,
}

#[derive(Clone, Debug, Default)]
struct Write {
    planner: Planner,
    plan: Option<Vec<PlannedOp>>,
    parts: Vec<Part>,
    /// The number of finished operations, imported keys or restarted leases.
    done: usize,
    /// The results of the keepalives in a batch so far.
    renewed: Vec<Result<i64, Error>>,
    /// The state before the write, if one of its ranges reads an explicit revision.
    past: Option<Arc<Source>>,
    purge: Option<Box<Purging>>,
}

impl Store {
    /// Whether an entry is partly applied. The keys must not be read or saved meanwhile.
    #[must_use]
    pub const fn is_mid_entry(&self) -> bool {
        self.v3.progress.suspended.is_some()
    }

    /// Does one step of the work of `entry`, which must be the next one applied. Returns `true` if
    /// the caller can now apply it quickly, and `false` if it must call this again in a later step.
    /// If the store does not divide work into steps, this does nothing and returns `true`.
    pub fn prepare(&mut self, entry: &Entry) -> bool {
        let Some(budget) = self.backlog.units_per_step.map(NonZeroUsize::get) else {
            return true;
        };
        if let Payload::Expire { limit, until } = entry.payload {
            let until = until.min(entry.stamp);
            if !self.is_mid_entry() {
                let is_ready = self.prepare_expiry(until, limit);
                if !is_ready {
                    return false;
                }
            }
            self.within_entry(entry, |store| store.run_expiry(until, limit, budget))
        } else if let Payload::Command(command) = &entry.payload
            && let Operation::V3(call) = &command.operation
        {
            let needs_history = call.request.oldest_read().is_some()
                || matches!(call.request, Request::Import { .. } | Request::Purge(_));
            if needs_history && !self.is_mid_entry() && self.has_backlog() {
                // Starting now would record the whole backlog at once, however large it is.
                return false;
            }
            self.within_entry(entry, |store| store.run_command(command, call, budget))
        } else {
            // A new cluster format may close the open slice, which needs all its records.
            let is_new = |it: &Membership| it.format() > self.cluster_format();
            !self.has_backlog() || !matches!(&entry.payload, Payload::Membership(it) if is_new(it))
        }
    }

    /// Continues a suspended entry, and returns whether there was one.
    pub(in crate::store) fn resume(&mut self, id: LogId) -> bool {
        let Some(position) = self.v3.progress.suspended.take() else {
            return false;
        };
        assert_eq!(position.applied, id, "another entry is partly applied");
        self.move_to(position);
        true
    }

    /// Finishes whatever part of a command `prepare` has not run, and returns its result.
    pub(in crate::store) fn apply_v3(
        &mut self,
        command: &Command,
        call: &Call,
    ) -> Result<Applied, StoreError> {
        self.run_command(command, call, usize::MAX);
        self.v3
            .progress
            .result
            .take()
            .expect("the budget is unlimited")
    }

    pub(in crate::store) fn expire_due(&mut self, until: ClusterTime, limit: u32) -> u32 {
        self.run_expiry(until, limit, usize::MAX);
        self.v3.progress.expired.take().unwrap_or(0)
    }

    /// Begins or continues `entry`, runs `work`, and suspends the entry again. Returns the result
    /// of `work`, which is whether the entry is complete.
    fn within_entry(&mut self, entry: &Entry, work: impl FnOnce(&mut Self) -> bool) -> bool {
        let before = self.position();
        self.begin(entry.id, entry.stamp);
        let is_complete = work(self);
        self.v3.progress.suspended = Some(self.position());
        self.move_to(before);
        is_complete
    }

    const fn position(&self) -> Position {
        Position {
            applied: self.applied,
            clock: self.clock,
            index: self.v2_index,
            revision: self.v3.revision,
        }
    }

    const fn move_to(&mut self, position: Position) {
        (self.applied, self.clock) = (position.applied, position.clock);
        (self.v2_index, self.v3.revision) = (position.index, position.revision);
    }

    /// Runs or continues an expiry entry, and returns whether it is complete.
    fn run_expiry(&mut self, until: ClusterTime, limit: u32, mut budget: usize) -> bool {
        if self.auth.suspends_expiry() {
            // The leader proposed this entry before it applied the suspension.
            return true;
        }
        let mut expired = match self.v3.progress.expired {
            Some(expired) => expired,
            None => self.remove_due(until, limit),
        };
        while expired < limit
            && let Some(id) = self.keyspace.leases.first_due(until)
        {
            let is_revoked = self.revoke(id, Action::Expire, &mut budget);
            if !is_revoked {
                break;
            }
            expired += 1;
        }
        self.v3.progress.expired = Some(expired);
        self.v3.progress.revoking.is_none()
    }

    /// Deletes a lease and its keys in one revision. Returns whether the budget sufficed.
    fn revoke(&mut self, id: i64, action: Action, budget: &mut usize) -> bool {
        let revision = *self
            .v3
            .progress
            .revoking
            .get_or_insert(self.v3.revision + 1);
        loop {
            let Some(name) = self.keyspace.leases.attached(id).next().cloned() else {
                break;
            };
            if *budget == 0 {
                return false;
            }
            charge(budget, &name, 0);
            if self.keyspace.lease_of(&name) == id {
                let record = self.delete_v3(name, revision, action);
                *budget = budget.saturating_sub(record.resident_bytes() / BYTES_PER_UNIT);
            } else {
                // The key was removed with its v2 directory, and only the lease still lists it.
                self.keyspace.leases.detach(&name, id);
            }
        }
        self.keyspace.leases.write(&mut self.tracker, id, None);
        self.lease_stats.revoked += 1;
        self.lease_stats.expired += u64::from(action == Action::Expire);
        self.v3.progress.revoking = None;
        true
    }

    /// Runs a command within `budget`, and returns whether it has its result.
    fn run_command(&mut self, command: &Command, call: &Call, budget: usize) -> bool {
        if self.v3.progress.result.is_none() && self.v3.progress.write.is_none() {
            self.v3.progress.result = self.early_result(command);
        }
        if self.v3.progress.result.is_some() {
            return true;
        }
        let mut write = self.v3.progress.write.take().unwrap_or_default();
        let outcome = match self.run_call(&mut write, call, budget) {
            Ok(Some(outcome)) => outcome,
            Err(error) => Outcome::ready(self.v3.revision, Err(error)),
            Ok(None) => {
                self.v3.progress.write = Some(write);
                return false;
            }
        };
        if let Some(request) = &command.client {
            let response = CachedResponse {
                at: self.applied.index,
                stamp: self.clock,
                revision: self.v2_index,
                outcome: Ok(Some(outcome.to_stored())),
            };
            self.requests
                .store_response(&mut self.tracker, RequestKey::of(request), response);
        }
        self.v3.progress.result = Some(Ok(Applied {
            outcome: Some(outcome),
            ..self.done(None)
        }));
        true
    }

    /// The result of a command that must not run: a retry, or one with outdated permissions.
    fn early_result(&mut self, command: &Command) -> Option<Result<Applied, StoreError>> {
        let (entry, age) = ((self.applied.index, self.clock), self.settings.request_age);
        let request = command.client.as_ref();
        match request.map(|it| self.requests.admit(&mut self.tracker, it, entry, age)) {
            Some(CacheLookup::Expired) => Some(Err(self.refusal(Refusal::Expired))),
            Some(CacheLookup::Answered(response)) => Some(Ok(Applied {
                event: None,
                outcome: Some(Outcome::from_stored(&response)),
                revision: response.revision,
                replay: true,
            })),
            Some(CacheLookup::New) | None => {
                let is_outdated = command.admitted.is_some_and(|at| at != self.auth.changed());
                is_outdated.then(|| Err(self.refusal(Refusal::AuthChanged)))
            }
        }
    }

    /// Runs or continues a request, and returns `None` if the budget ran out. It fails only before
    /// the first change.
    fn run_call(
        &mut self,
        write: &mut Write,
        call: &Call,
        mut budget: usize,
    ) -> Result<Option<Outcome>, Error> {
        ensure(self.has_v3(), Error::NotCapable)?;
        let reply = match call.request {
            Request::Kv(ref op) => return self.run_op(write, call, op, budget),
            Request::Compact(revision) => {
                ensure(revision > self.v3_compacted(), Error::Compacted)?;
                ensure(revision <= self.v3.revision, Error::FutureRevision)?;
                self.v3.compacted = Some(revision);
                Reply::Done
            }
            Request::Purge(revision) => {
                if !self.run_purge(&mut write.purge, revision, budget)? {
                    return Ok(None);
                }
                Reply::Done
            }
            Request::Move(state) => {
                ensure(self.auth.move_state().is_some(), Error::NotCapable)?;
                let resumes_expiry =
                    self.auth.suspends_expiry() && !state.is_some_and(MoveState::suspends_expiry);
                // Their holders may have renewed the leases in etcd a moment ago.
                if resumes_expiry && !self.restart_leases(&mut write.done, budget) {
                    return Ok(None);
                }
                (self.auth).set_move_state(&mut self.tracker, state, self.applied.index);
                Reply::Done
            }
            Request::Grant { id, ttl } => self.grant_lease(id, ttl)?,
            Request::KeepAlive(id) => Reply::Lease {
                id,
                ttl: self.renew_lease(call, id)?,
            },
            Request::Renew(ref ids) => {
                for &id in &ids[write.renewed.len()..] {
                    if budget == 0 {
                        return Ok(None);
                    }
                    let before = self.work.done();
                    write.renewed.push(self.renew_lease(call, id));
                    let rows = (self.work.done() - before) / work::ROW;
                    budget = budget.saturating_sub(usize::try_from(rows).unwrap_or(usize::MAX));
                }
                Reply::Renewed(mem::take(&mut write.renewed))
            }
            Request::Revoke(id) => {
                if self.v3.progress.revoking.is_none() {
                    self.keyspace.leases.get(id).ok_or(Error::LeaseNotFound)?;
                    self.check_lease_access(call, id)?;
                }
                if !self.revoke(id, Action::Delete, &mut budget) {
                    return Ok(None);
                }
                Reply::Done
            }
            Request::Import { revision, ref kvs } => {
                if write.done == 0 {
                    self.check_import(revision, kvs)?;
                    self.finish_backlog();
                    // Imported keys produce no events, so open watches would silently miss them.
                    // Advancing by at least two leaves a gap in the revisions, which ends them.
                    self.skip_to_revision((revision + 1).max(self.v3.revision + 2));
                }
                for kv in &kvs[write.done..] {
                    if budget == 0 {
                        return Ok(None);
                    }
                    charge(&mut budget, &kv.key, kv.value.len());
                    self.import_key(kv);
                    write.done += 1;
                }
                Reply::Done
            }
            // No member proposes these reads.
            Request::TimeToLive { .. } | Request::Leases | Request::HashKv(_) => Reply::Done,
        };
        Ok(Some(Outcome::ready(self.v3.revision, Ok(reply))))
    }

    /// Plans, checks and runs a put, delete or transaction. Returns `None` if the budget ran out.
    fn run_op(
        &mut self,
        write: &mut Write,
        call: &Call,
        op: &Op,
        mut budget: usize,
    ) -> Result<Option<Outcome>, Error> {
        let plan = match write.plan.take() {
            Some(plan) => plan,
            None => {
                let comparisons = budget.saturating_mul(self.thresholds.comparisons_per_unit);
                let plan = write
                    .planner
                    .plan(op, self.keyspace.all(), comparisons, None);
                self.work.add(write.planner.visited * work::VISIT);
                let Some(plan) = plan.expect(OPERANDS_LOADED) else {
                    return Ok(None);
                };
                self.check_plan(call, &plan)?;
                if call.request.oldest_read().is_some() {
                    write.past = Some(Arc::new(self.source_for(&call.request)));
                }
                plan
            }
        };
        while budget > 0
            && let Some(next) = plan.get(write.done)
        {
            let is_finished = self.run_planned(write, next, &mut budget);
            if !is_finished {
                break;
            }
            write.done += 1;
        }
        if write.done < plan.len() {
            write.plan = Some(plan);
            return Ok(None);
        }
        Ok(Some(Outcome::of_write(
            self.v3.revision,
            mem::take(&mut write.parts),
            self.keyspace.all(),
            &self.thresholds,
        )))
    }

    /// Runs one operation of the plan, and returns whether it is finished. Only a delete can stop
    /// halfway.
    fn run_planned(&mut self, write: &mut Write, op: &PlannedOp, budget: &mut usize) -> bool {
        let part = match op {
            &PlannedOp::Branch { succeeded, len } => Part::Branch { succeeded, len },
            PlannedOp::Range(range) => {
                charge(budget, &[], 0);
                self.work.add(work::ROW);
                if range.revision > 0
                    && let Some(past) = &write.past
                {
                    Part::deferred(self.v3.revision, range.clone(), Arc::clone(past))
                } else {
                    self.read_current(range)
                }
            }
            PlannedOp::Put(put) => {
                let revision = self.v3.before + 1;
                let old = self.put_v3(put, revision, None);
                charge(
                    budget,
                    &put.key,
                    put.value.len() + old.as_ref().map_or(0, |it| it.value.len()),
                );
                let mut previous = Collected::default();
                if let Some(old) = old.filter(|_| put.prev_kv) {
                    previous.push(&put.key, &old);
                }
                previous.into_put(revision).into()
            }
            PlannedOp::Delete(delete) => return self.run_delete(write, delete, budget),
        };
        write.parts.push(part);
        true
    }

    /// Deletes keys of a range until the budget is spent, and returns whether none is left.
    fn run_delete(&mut self, write: &mut Write, delete: &Delete, budget: &mut usize) -> bool {
        let revision = self.v3.before + 1;
        let remaining = self.keyspace.all().count(&delete.keys);
        if remaining == 0 {
            charge(budget, &[], 0);
            self.work.add(work::ROW);
        }
        // The first call for this delete adds its result, while all keys can still be counted.
        if write.parts.len() == write.done {
            if remaining >= self.thresholds.detached_keys_min {
                let previous = delete.prev_kv.then(|| self.keyspace.all().clone());
                charge(budget, &delete.keys.key, delete.keys.end.len());
                self.work
                    .add(4 * work::ROW + work::of_parents(&delete.keys.key));
                if self.detach_range(&delete.keys, remaining, revision) {
                    let previous = previous.map(|keys| Box::new((keys, delete.keys.clone())));
                    write.parts.push(Part::Detached {
                        revision,
                        deleted: remaining as i64,
                        previous,
                    });
                    return true;
                }
            }
            write.parts.push(Part::Deleted {
                revision: if remaining > 0 {
                    revision
                } else {
                    self.v3.revision
                },
                deleted: remaining as i64,
                records: Vec::with_capacity(if delete.prev_kv { remaining } else { 0 }),
            });
        }
        for _ in 0..remaining {
            if *budget == 0 {
                return false;
            }
            let (name, key) = self
                .keyspace
                .all()
                .range(&delete.keys)
                .next()
                .expect("the key was counted in this range");
            charge(budget, name, key.value.len());
            let record = self.delete_v3(name.clone(), revision, Action::Delete);
            if delete.prev_kv
                && let Some(Part::Deleted { records, .. }) = write.parts.last_mut()
            {
                records.push(record);
            }
        }
        true
    }
}

/// Takes the cost of changing a key from `budget`: one unit, plus its size, plus a quarter unit for
/// each parent directory, which the change may create or remove in the v2 view.
fn charge(budget: &mut usize, key: &[u8], value_bytes: usize) {
    let parents = key.iter().filter(|&&byte| byte == b'/').count();
    *budget = budget.saturating_sub(1 + parents / 4 + (key.len() + value_bytes) / BYTES_PER_UNIT);
}

//! Sets the work budgets of each step, and refuses writes that are costly enough to delay all
//! others. A write's *cost* is the estimated work of applying it.
//!
//! Entries are applied in order, so a costly one delays every later write even though it is divided
//! into steps. It must be refused before it reaches the log: once there, it must be applied
//! whatever it costs.

use alloc::collections::BTreeMap;

use super::{Replica, ReplyBody};
use crate::ids::RequestId;
use crate::protocol::RequestError;
use crate::store::v3::{Error, Outcome};
use crate::store::{Command, Operation};
use crate::time::Instant;
use crate::work::Meter;

/// Writes below this cost, such as those of a lock, are not counted.
const COUNTED_COST_MIN: u64 = 1024;
/// A write that costs at most `Policy::write_cost_max` divided by this number is admitted until the
/// writes in flight cost twice the limit, so that one client's costly transactions do not fail
/// ordinary ones.
const CHEAP_WRITE_DIVISOR: u64 = 256;

#[derive(Clone, Debug, Default)]
pub(super) struct Budget {
    step: Instant,
    pub(super) reads: Meter,
    /// The work of serving local reads on arrival. Those beyond the budget are queued.
    pub(super) local_reads: Meter,
    /// The estimated costs of this member's costly writes in flight, and their sum.
    costs: BTreeMap<RequestId, u64>,
    pub(super) cost_in_flight: u64,
}

impl Budget {
    pub(super) fn release(&mut self, request: RequestId) {
        self.cost_in_flight -= self.costs.remove(&request).unwrap_or(0);
    }
}

impl Replica {
    /// The work that this replica has done since it was opened, in units of roughly 200 ns. It
    /// covers the work that grows with clients' requests: entries, keys, reads, events and history.
    ///
    /// Under [`Policy::production`](super::Policy::production), it grows by at most
    /// [`Policy::step_work_bound`](super::Policy::step_work_bound) between two readings of the
    /// clock.
    #[must_use]
    pub const fn work_done(&self) -> u64 {
        let reads = self.budget.reads.done() + self.budget.local_reads.done();
        self.store.work.done() + reads + self.watches.work_done()
    }

    /// Whether work is waiting for the next step.
    #[must_use]
    pub fn has_deferred_work(&self) -> bool {
        self.watches.has_work()
            || self.raft.is_trimming()
            || self.raft.is_delivery_paused() && self.can_apply()
            || self.has_cache_work()
            || self.store.has_backlog()
            || self.has_deferred_reads()
    }

    /// Whether reads that could be served may be waiting for the next step.
    #[must_use]
    pub fn has_deferred_reads(&self) -> bool {
        !self.budget.reads.has_budget() && self.requests.reads() > 0
    }

    pub(super) fn begin_step_if_clock_moved(&mut self, now: Instant) {
        if now != self.budget.step && self.policy.removal_step.is_some() {
            self.budget.step = now;
            self.begin_step();
        }
    }

    pub(super) const fn begin_step(&mut self) {
        let budget = self.step_budget();
        self.store.work.begin_step(budget);
        self.budget.reads.begin_step(budget);
        self.budget.local_reads.begin_step(budget);
        self.watches.begin_step(budget);
    }

    /// The work allowed per step. A policy without `removal_step` does not divide work into steps.
    pub(super) const fn step_budget(&self) -> u64 {
        match self.policy.removal_step {
            Some(_) => self.policy.thresholds.step_work_max,
            None => u64::MAX,
        }
    }

    /// Refuses a write that costs too much, alone or with this member's other writes in flight.
    /// Returns whether it did. The estimate comes from this member's keys, which may be stale.
    pub(super) fn refuse_costly(
        &mut self,
        now: Instant,
        request: RequestId,
        command: &Command,
    ) -> bool {
        let (Some(limit), Operation::V3(call)) = (self.policy.write_cost_max, &command.operation)
        else {
            return false;
        };
        let cost = self.store.write_cost(&call.request, limit);
        if cost > limit {
            let outcome = Outcome::ready(self.store.v3_revision(), Err(Error::TooCostly));
            self.reply_applied(now, request, Ok(ReplyBody::V3(outcome)));
            return true;
        }
        if cost >= COUNTED_COST_MIN {
            let is_cheap = cost <= limit / CHEAP_WRITE_DIVISOR;
            let sum_max = if is_cheap {
                limit.saturating_mul(2)
            } else {
                limit
            };
            if self.budget.cost_in_flight + cost > sum_max {
                self.reply(request, Err(RequestError::Busy));
                return true;
            }
            self.budget.cost_in_flight += cost;
            self.budget.costs.insert(request, cost);
        }
        false
    }
}

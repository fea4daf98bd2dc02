//! Evaluates a transaction's comparisons, and lists the operations of the branches that they
//! choose. That list, in pre-order, is the transaction's *plan*.

use alloc::vec::Vec;

use super::{Compare, Delete, KeyRange, Op, Put, Range, Relation, Target};
use crate::store::Value;
use crate::store::key::{Key, Keys};

#[derive(Clone, Debug)]
pub(super) enum PlannedOp {
    Range(Range),
    Put(Put),
    Delete(Delete),
    /// A transaction, whose branch consists of the next `len` operations.
    Branch {
        succeeded: bool,
        len: usize,
    },
}

/// Builds a plan, over several calls if the comparisons cover many keys. Each call walks the
/// transaction from its start, and reuses the results of the finished comparisons.
#[derive(Clone, Debug, Default)]
pub(super) struct Planner {
    verdicts: Vec<bool>,
    used: usize,
    /// Where the interrupted comparison continues.
    resume: Option<Value>,
    pub(super) visited: u64,
}

impl Planner {
    /// Compares about `budget` keys, and returns the plan once all branches are decided. Every call
    /// must get the same operation and keys.
    pub(super) fn plan(
        &mut self,
        op: &Op,
        keys: &Keys,
        mut budget: usize,
    ) -> Option<Vec<PlannedOp>> {
        (self.used, self.visited) = (0, 0);
        let mut plan = Vec::with_capacity(2);
        self.walk(op, keys, &mut budget, &mut plan)?;
        Some(plan)
    }

    /// Appends `op` and its chosen branch to `plan`. `None` if the budget ran out.
    fn walk(
        &mut self,
        op: &Op,
        keys: &Keys,
        budget: &mut usize,
        plan: &mut Vec<PlannedOp>,
    ) -> Option<()> {
        match op {
            Op::Range(range) => plan.push(PlannedOp::Range(range.clone())),
            Op::Put(put) => plan.push(PlannedOp::Put(put.clone())),
            Op::Delete(delete) => plan.push(PlannedOp::Delete(delete.clone())),
            Op::Txn(txn) => {
                let mut succeeded = true;
                for compare in &txn.compare {
                    succeeded = self.verdict(compare, keys, budget)?;
                    if !succeeded {
                        break;
                    }
                }
                let branch = if succeeded {
                    &txn.success
                } else {
                    &txn.failure
                };
                plan.push(PlannedOp::Branch {
                    succeeded,
                    len: branch.len(),
                });
                for op in branch {
                    self.walk(op, keys, budget, plan)?;
                }
            }
        }
        Some(())
    }

    /// The result of the next comparison, which an earlier call may have evaluated already.
    fn verdict(&mut self, compare: &Compare, keys: &Keys, budget: &mut usize) -> Option<bool> {
        if self.used == self.verdicts.len() {
            let verdict = self.evaluate(compare, keys, budget)?;
            self.verdicts.push(verdict);
        }
        self.used += 1;
        Some(self.verdicts[self.used - 1])
    }

    /// Whether `compare` holds for all its keys. `None` if the budget ran out, in which case
    /// `resume` is the next key. Each KiB of a value counts as one more key.
    fn evaluate(&mut self, compare: &Compare, keys: &Keys, budget: &mut usize) -> Option<bool> {
        if compare.keys.end.is_empty() {
            return Some(compare.holds(keys.get(&compare.keys.key)));
        }
        let rest = KeyRange {
            key: self
                .resume
                .take()
                .unwrap_or_else(|| compare.keys.key.clone()),
            end: compare.keys.end.clone(),
        };
        if keys.count(&rest) == 0 {
            return Some(compare.holds(None));
        }
        for (name, key) in keys.range(&rest) {
            if *budget == 0 {
                self.resume = Some(name.clone());
                return None;
            }
            self.visited += 1;
            *budget = budget.saturating_sub(1 + key.value.len() / 1024);
            if !compare.holds(Some(key)) {
                return Some(false);
            }
        }
        Some(true)
    }
}

impl Compare {
    fn holds(&self, key: Option<&Key>) -> bool {
        let meta = key.map(Key::meta).unwrap_or_default();
        let ordering = match (&self.target, key) {
            (Target::Value(_), None) => return false,
            (Target::Value(value), Some(key)) => key.value.cmp(value),
            (Target::Version(version), _) => meta.version.cmp(version),
            (Target::Create(revision), _) => meta.create_revision.cmp(revision),
            (Target::Mod(revision), _) => meta.mod_revision.cmp(revision),
            (Target::Lease(lease), _) => meta.lease.cmp(lease),
        };
        match self.relation {
            Relation::Equal => ordering.is_eq(),
            Relation::Greater => ordering.is_gt(),
            Relation::Less => ordering.is_lt(),
            Relation::NotEqual => ordering.is_ne(),
        }
    }
}

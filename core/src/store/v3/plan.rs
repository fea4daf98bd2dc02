//! Evaluates a transaction's comparisons, and lists the operations of the branches that they
//! choose. That list, in pre-order, is the transaction's *plan*.

use alloc::vec::Vec;

use super::Error;
use super::partial::Loading;
use super::{Compare, Delete, KeyRange, Op, Put, Range, Relation, Target};
use crate::store::ColdKeys;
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

/// One call of [`Planner::plan`].
struct Pass<'a> {
    keys: &'a Keys,
    budget: usize,
    loading: Option<Loading<'a>>,
    error: Option<Error>,
}

impl Pass<'_> {
    /// `None` if the key's value is needed and cannot be read, which ends the pass.
    fn holds(&mut self, compare: &Compare, key: Option<&Key>) -> Option<bool> {
        let Some(key) = key.filter(|key| compare.needs_bytes(key)) else {
            return Some(compare.holds(key, None));
        };
        if let Some(bytes) = key.value.bytes() {
            return Some(compare.holds(Some(key), Some(bytes)));
        }
        let loading = self.loading.ok_or(Error::Unreadable);
        let read = loading.and_then(|it| it.values([key].into_iter()));
        let values = read.map_err(|error| self.error = Some(error)).ok()?;
        Some(compare.holds(Some(key), Some(&values[0])))
    }
}

impl Planner {
    /// Compares about `budget` keys, and returns the plan once all branches are decided. Every call
    /// must get the same operation and keys. Without `loading`, a cold operand is an error.
    pub(super) fn plan(
        &mut self,
        op: &Op,
        keys: &Keys,
        budget: usize,
        loading: Option<Loading<'_>>,
    ) -> Result<Option<Vec<PlannedOp>>, Error> {
        (self.used, self.visited) = (0, 0);
        let mut plan = Vec::with_capacity(2);
        let mut pass = Pass {
            keys,
            budget,
            loading,
            error: None,
        };
        let is_done = self.walk(op, &mut pass, &mut plan).is_some();
        pass.error.map_or(Ok(is_done.then_some(plan)), Err)
    }

    /// Appends `op` and its chosen branch to `plan`. `None` if the budget ran out.
    fn walk(&mut self, op: &Op, pass: &mut Pass<'_>, plan: &mut Vec<PlannedOp>) -> Option<()> {
        match op {
            Op::Range(range) => plan.push(PlannedOp::Range(range.clone())),
            Op::Put(put) => plan.push(PlannedOp::Put(put.clone())),
            Op::Delete(delete) => plan.push(PlannedOp::Delete(delete.clone())),
            Op::Txn(txn) => {
                let mut succeeded = true;
                for compare in &txn.compare {
                    succeeded = self.verdict(compare, pass)?;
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
                    self.walk(op, pass, plan)?;
                }
            }
        }
        Some(())
    }

    /// The result of the next comparison, which an earlier call may have evaluated already.
    fn verdict(&mut self, compare: &Compare, pass: &mut Pass<'_>) -> Option<bool> {
        if self.used == self.verdicts.len() {
            let verdict = self.evaluate(compare, pass)?;
            self.verdicts.push(verdict);
        }
        self.used += 1;
        Some(self.verdicts[self.used - 1])
    }

    /// Whether `compare` holds for all its keys. `None` if the budget ran out, in which case
    /// `resume` is the next key. Each KiB of a value counts as one more key.
    fn evaluate(&mut self, compare: &Compare, pass: &mut Pass<'_>) -> Option<bool> {
        let keys = pass.keys;
        if compare.keys.end.is_empty() {
            return pass.holds(compare, keys.get(&compare.keys.key));
        }
        let rest = KeyRange {
            key: self
                .resume
                .take()
                .unwrap_or_else(|| compare.keys.key.clone()),
            end: compare.keys.end.clone(),
        };
        if keys.count(&rest) == 0 {
            return pass.holds(compare, None);
        }
        for (name, key) in keys.range(&rest) {
            if pass.budget == 0 {
                self.resume = Some(name.clone());
                return None;
            }
            self.visited += 1;
            pass.budget = pass.budget.saturating_sub(1 + key.value.len() / 1024);
            if !pass.holds(compare, Some(key))? {
                return Some(false);
            }
        }
        Some(true)
    }
}

impl Compare {
    /// Adds the cold keys whose bytes this comparison needs to `cold`.
    pub(in crate::store) fn find_operands(&self, keys: &Keys, cold: &mut ColdKeys) {
        if !matches!(self.target, Target::Value(_)) {
            return;
        }
        for (name, key) in keys.range(&self.keys).filter(|it| self.needs_bytes(&it.1)) {
            if let Some(reference) = key.value.cold() {
                cold.push(name, reference);
            }
        }
    }

    /// Values of different lengths are unequal. Equal digests prove nothing, since a client can
    /// construct them.
    pub(super) fn needs_bytes(&self, key: &Key) -> bool {
        let length = key.value.len();
        matches!(&self.target, Target::Value(it) if self.is_ordered() || it.len() == length)
    }

    pub(super) const fn is_ordered(&self) -> bool {
        matches!(self.relation, Relation::Greater | Relation::Less)
    }

    /// `bytes` is the key's value, if the comparison [needs](Self::needs_bytes) it.
    fn holds(&self, key: Option<&Key>, bytes: Option<&[u8]>) -> bool {
        let meta = key.map(Key::meta).unwrap_or_default();
        let ordering = match (&self.target, key) {
            (Target::Value(_), None) => return false,
            (Target::Value(value), Some(key)) => match bytes {
                Some(bytes) => bytes.cmp(value),
                None => key.value.len().cmp(&value.len()),
            },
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
